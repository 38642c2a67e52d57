//! Machine code for another process, which calls clock_gettime(2), getrusage(2) or times(2), and adds the usage in a
//! table to the result.
//!
//! It is called in place of a `syscall` instruction, and changes the same registers. Its table begins one page after it:
//!
//! | offset | content |
//! | --- | --- |
//! | 0 | any word |
//! | 8 | a number that changes with the table. A call is repeated if that happens while it runs |
//! | 16 | the clock ticks to add to the result of times(2) |
//! | 24 | the number of entries |
//! | 32 | an entry of zeros, and then the entries, sorted by their keys |
//!
//! An entry consists of its [`key`], the CPU time in nanoseconds, the user and the system time in clock ticks, and a
//! `struct rusage`. Stopped threads may be within this code, so its instructions must keep their places in later releases.

use std::arch::global_asm;

/// The distance from the code to the table.
pub const TABLE_AT: u64 = 4096;
pub const HEADER_BYTES: usize = 32;
pub const ENTRY_BYTES: usize = 176;
/// The sixth argument of its system calls, by which a seccomp filter can recognize them. It lacks this mark when it asks
/// for the clock of a process that isn't in the table.
pub const MARK: i32 = 0x6d69_6764;

/// The key of a thread's or a process's entry. `who` is as for getrusage(2), and `number` the ID in its own PID namespace.
pub fn key(who: i32, number: u32) -> u64 {
    u64::from(who.cast_unsigned() & 3) << 32 | u64::from(number)
}

global_asm!(
    ".pushsection .rodata.migd_usage,\"a\",@progbits",
    ".globl migd_usage_begin",
    "migd_usage_begin:",
    ".Lusage_begin:",
    "push rbx",
    "push rbp",
    "push rdx",
    "push r8",
    "push r9",
    "push r10",
    // ebx: the call, rbp: the table, r10: its number, r8d: the subject's ID, r9d: its `who`.
    "mov ebx, eax",
    "lea rbp, [rip + .Lusage_begin + {TABLE_AT}]",
    ".Lusage_again:",
    "mov r10, [rbp + 8]",
    "xor r9d, r9d",
    "cmp ebx, {TIMES}",
    "je .Lusage_caller",
    "mov r9d, edi",
    "and r9d, 3",
    "cmp ebx, {GETRUSAGE}",
    "je .Lusage_caller",
    // CLOCK_PROCESS_CPUTIME_ID is 2, and CLOCK_THREAD_CPUTIME_ID 3.
    "lea eax, [rdi - 2]",
    "xchg eax, r9d",
    "cmp r9d, 1",
    "jbe .Lusage_caller",
    // A negative clock is `!ID << 3`, plus 4 for a thread. Its lowest two bits are set if it is a device's.
    "test edi, edi",
    "jns .Lusage_plain",
    "cmp eax, 3",
    "je .Lusage_plain",
    "mov r9d, edi",
    "shr r9d, 2",
    "and r9d, 1",
    "mov r8d, edi",
    "not r8d",
    "shr r8d, 3",
    "jz .Lusage_caller",
    "shl r9, 32",
    "or r8, r9",
    "call .Lusage_entry",
    // The clock of another process.
    "or r9, [rdx]",
    "jz .Lusage_unchanged",
    "jmp .Lusage_call",
    ".Lusage_caller:",
    "mov eax, {GETPID}",
    "mov ecx, {GETTID}",
    "cmp r9d, 1",
    "cmove eax, ecx",
    "syscall",
    "mov r8d, eax",
    "shl r9, 32",
    "or r8, r9",
    "call .Lusage_entry",
    ".Lusage_call:",
    "mov r9d, {MARK}",
    "mov eax, ebx",
    "syscall",
    "cmp rax, -4095",
    "jae .Lusage_done",
    "cmp ebx, {TIMES}",
    "je .Lusage_times",
    "cmp ebx, {GETRUSAGE}",
    "je .Lusage_rusage",
    "mov rax, [rdx + 8]",
    "add rax, [rsi + 8]",
    "xor edx, edx",
    "mov ecx, 1000000000",
    "div rcx",
    "add [rsi], rax",
    "mov [rsi + 8], rdx",
    "xor eax, eax",
    "jmp .Lusage_check",
    // Each word is a sum, except for ru_maxrss.
    ".Lusage_rusage:",
    "mov r8, [rsi + 32]",
    "cmp r8, [rdx + 64]",
    "cmovb r8, [rdx + 64]",
    "mov ecx, 17",
    ".Lusage_word:",
    "mov r11, [rdx + rcx * 8 + 32]",
    "add [rsi + rcx * 8], r11",
    "dec ecx",
    "jns .Lusage_word",
    "mov [rsi + 32], r8",
    "mov ecx, 16",
    ".Lusage_timeval:",
    "cmp qword ptr [rsi + rcx + 8], 1000000",
    "jb .Lusage_normal",
    "sub qword ptr [rsi + rcx + 8], 1000000",
    "inc qword ptr [rsi + rcx]",
    ".Lusage_normal:",
    "sub ecx, 16",
    "jns .Lusage_timeval",
    "jmp .Lusage_check",
    ".Lusage_times:",
    "add rax, [rbp + 16]",
    "test rdi, rdi",
    "jz .Lusage_check",
    "mov r9, rax",
    "mov rax, [rdx + 16]",
    "add [rdi], rax",
    "mov rax, [rdx + 24]",
    "add [rdi + 8], rax",
    "bts r8, 32",
    "bts r8, 33",
    "call .Lusage_entry",
    "mov rax, [rdx + 16]",
    "add [rdi + 16], rax",
    "mov rax, [rdx + 24]",
    "add [rdi + 24], rax",
    "mov rax, r9",
    ".Lusage_check:",
    "cmp r10, [rbp + 8]",
    "jne .Lusage_again",
    "jmp .Lusage_done",
    ".Lusage_plain:",
    "mov r9d, {MARK}",
    ".Lusage_unchanged:",
    "mov eax, ebx",
    "syscall",
    ".Lusage_done:",
    "pop r10",
    "pop r9",
    "pop r8",
    "pop rdx",
    "pop rbp",
    "pop rbx",
    "ret",
    // A binary search for the key in r8. It returns the entry, or the one of zeros, in rdx.
    ".Lusage_entry:",
    "lea rdx, [rbp + {HEADER_BYTES} + {ENTRY_BYTES}]",
    "mov rcx, [rbp + 24]",
    ".Lusage_halve:",
    "test rcx, rcx",
    "jz .Lusage_missing",
    "mov r11, rcx",
    "shr rcx, 1",
    "imul rax, rcx, {ENTRY_BYTES}",
    "add rax, rdx",
    "cmp r8, [rax]",
    "je .Lusage_found",
    "jb .Lusage_halve",
    "lea rdx, [rax + {ENTRY_BYTES}]",
    "not rcx",
    "add rcx, r11",
    "jmp .Lusage_halve",
    ".Lusage_missing:",
    "lea rax, [rbp + {HEADER_BYTES}]",
    ".Lusage_found:",
    "mov rdx, rax",
    "ret",
    ".globl migd_usage_end",
    "migd_usage_end:",
    ".popsection",
    TABLE_AT = const TABLE_AT,
    HEADER_BYTES = const HEADER_BYTES,
    ENTRY_BYTES = const ENTRY_BYTES,
    MARK = const MARK,
    TIMES = const libc::SYS_times,
    GETRUSAGE = const libc::SYS_getrusage,
    GETPID = const libc::SYS_getpid,
    GETTID = const libc::SYS_gettid,
);

unsafe extern "C" {
    static migd_usage_begin: u8;
    static migd_usage_end: u8;
}

pub fn code() -> &'static [u8] {
    let (begin, end) = ((&raw const migd_usage_begin), (&raw const migd_usage_end));
    // SAFETY: both symbols delimit one read-only block of the assembly above.
    unsafe { std::slice::from_raw_parts(begin, end.addr() - begin.addr()) }
}

/// The result of times(2) on this machine: clock ticks since an arbitrary moment.
pub fn elapsed_ticks() -> i64 {
    // SAFETY: Linux accepts a null pointer.
    unsafe { libc::times(std::ptr::null_mut()) }
}
