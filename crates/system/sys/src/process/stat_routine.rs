//! Machine code for another process, which calls stat(2), fstat(2), lstat(2) or fstatat(2), and replaces the device and
//! inode number in the result if a table has them.
//!
//! It runs in place of a `syscall` instruction and changes the same registers. It is entered by a jump, with the address
//! at which it continues in `rcx`. Its table begins at [`TABLE_AT`]:
//!
//! | offset | content |
//! | --- | --- |
//! | 0 | a number that changes with the table, and is never 0. A call is repeated if that happens while it runs |
//! | 8 | the size of the entries in bytes |
//! | 16 | the entries: the kernel's device and inode number, and then their replacements |
//!
//! Stopped threads may be within this code, so its instructions must keep their places in later releases.

use std::arch::global_asm;

/// The distance from the code to the table.
pub const TABLE_AT: u64 = 240;
pub const HEADER_BYTES: usize = 16;
pub const ENTRY_BYTES: usize = 32;
/// The system calls that it makes.
pub const CALLS: [i64; 4] = [libc::SYS_stat, libc::SYS_fstat, libc::SYS_lstat, libc::SYS_newfstatat];

global_asm!(
    ".pushsection .rodata.migd_stat,\"a\",@progbits",
    ".globl migd_stat_begin",
    "migd_stat_begin:",
    ".Lstat_begin:",
    // The caller may use the red zone.
    "lea rsp, [rsp - 128]",
    "push rcx",
    "push rbx",
    "push rbp",
    "push r12",
    "push r13",
    // ebx: the call, rbp: the table, r12: its number, r13: the `struct stat`, which begins with both numbers.
    "mov ebx, eax",
    "lea rbp, [rip + .Lstat_begin + {TABLE_AT}]",
    "mov r13, rsi",
    "cmp ebx, {FSTATAT}",
    "cmove r13, rdx",
    ".Lstat_again:",
    "mov r12, [rbp]",
    "mov eax, ebx",
    "syscall",
    "test rax, rax",
    "jnz .Lstat_done",
    "mov rcx, [rbp + 8]",
    ".Lstat_next:",
    "sub rcx, {ENTRY_BYTES}",
    "jb .Lstat_check",
    "mov r11, [rbp + rcx + {HEADER_BYTES} + 8]",
    "cmp r11, [r13 + 8]",
    "jne .Lstat_next",
    "mov r11, [rbp + rcx + {HEADER_BYTES}]",
    "cmp r11, [r13]",
    "jne .Lstat_next",
    "mov r11, [rbp + rcx + {HEADER_BYTES} + 16]",
    "mov [r13], r11",
    "mov r11, [rbp + rcx + {HEADER_BYTES} + 24]",
    "mov [r13 + 8], r11",
    ".Lstat_check:",
    "cmp r12, [rbp]",
    "jne .Lstat_again",
    ".Lstat_done:",
    "pop r13",
    "pop r12",
    "pop rbp",
    "pop rbx",
    "pop rcx",
    "lea rsp, [rsp + 128]",
    "jmp rcx",
    // The assembler fails if the code is longer.
    ".org .Lstat_begin + {TABLE_AT}",
    ".popsection",
    TABLE_AT = const TABLE_AT,
    HEADER_BYTES = const HEADER_BYTES,
    ENTRY_BYTES = const ENTRY_BYTES,
    FSTATAT = const libc::SYS_newfstatat,
);

unsafe extern "C" {
    safe static migd_stat_begin: [u8; TABLE_AT as usize];
}

/// The code, padded to the beginning of the table.
pub fn code() -> &'static [u8] {
    &migd_stat_begin
}
