//! System call injection: a stopped thread of another process executes system calls for its tracer.
//!
//! Much of a process's state can be read or changed only by the process itself. A [`SyscallBatch`] is a list of system
//! calls with their data. A stopped thread executes all of them in one run, using a small [`Region`] mapped into its
//! address space:
//!
//! ```text
//! | code page, r-x | data pages, rw-: calls with arguments and results, then the data they point to |
//! ```
//!
//! An argument is an integer, an address in the batch's data, or the result of an earlier call. If a call added with
//! [`SyscallBatch::require`] fails, the run aborts with that error; a call added with [`SyscallBatch::syscall`] only
//! stores its result. At the end the thread sends itself a signal, which the tracer suppresses. Unlike a breakpoint,
//! this doesn't affect the program's signal handlers.

mod parallel;
mod region;

use std::arch::global_asm;
use std::io;
use std::time::Duration;

use crate::Pid;
use crate::memory::vm::{self, Remote};
use crate::ptrace::{Register, Registers, Stopped};

pub use parallel::{THREADS_AT_ONCE, run_in_processes, run_in_threads};
pub use region::Region;

/// Bytes in a page.
const PAGE: u64 = 4096;
/// Size of an entry: system call number, six arguments, flags, result.
const ENTRY: usize = 72;
const FLAGS_AT: usize = 56;
const RESULT_AT: usize = 64;
/// Entry flag: abort the run if the call fails. Each of the six lower bits marks an argument as indirect: the entry
/// holds the address of its value.
const REQUIRED: u64 = 1 << 6;
/// An entry's result before the call is made. No system call returns this value.
const NOT_RUN: i64 = i64::MIN;

global_asm!(
    ".pushsection .rodata.migd_inject,\"a\",@progbits",
    ".globl migd_inject_begin",
    "migd_inject_begin:",
    // rbx: the next entry, r12: one past the last, r15: the signal that ends the run. No stack is used.
    "2:",
    "cmp rbx, r12",
    "jae 9f",
    "mov r13, [rbx + 56]",
    "mov rax, [rbx]",
    "mov rdi, [rbx + 8]",
    "test r13b, 1",
    "jz 3f",
    "mov rdi, [rdi]",
    "3:",
    "mov rsi, [rbx + 16]",
    "test r13b, 2",
    "jz 3f",
    "mov rsi, [rsi]",
    "3:",
    "mov rdx, [rbx + 24]",
    "test r13b, 4",
    "jz 3f",
    "mov rdx, [rdx]",
    "3:",
    "mov r10, [rbx + 32]",
    "test r13b, 8",
    "jz 3f",
    "mov r10, [r10]",
    "3:",
    "mov r8, [rbx + 40]",
    "test r13b, 16",
    "jz 3f",
    "mov r8, [r8]",
    "3:",
    "mov r9, [rbx + 48]",
    "test r13b, 32",
    "jz 3f",
    "mov r9, [r9]",
    "3:",
    ".globl migd_inject_call",
    "migd_inject_call:",
    "syscall",
    "mov [rbx + 64], rax",
    "test r13b, 64",
    "jz 4f",
    "cmp rax, -4095",
    "jae 9f",
    "4:",
    "add rbx, 72",
    "jmp 2b",
    // rt_tgsigqueueinfo(getpid(), gettid(), r15, info). With SI_KERNEL, which a thread may use only for itself, the call
    // needs no permission. An AppArmor profile can deny tgkill(2), and the run would then never end.
    "9:",
    "mov eax, 39",
    "syscall",
    "mov r14, rax",
    "mov eax, 186",
    "syscall",
    "mov rsi, rax",
    "mov rdi, r14",
    "mov rdx, r15",
    "lea r10, [rip + 7f]",
    "mov eax, 297",
    "syscall",
    "8:",
    "pause",
    "jmp 8b",
    // siginfo_t: the signal, which the kernel fills in, si_errno and si_code.
    "7:",
    ".long 0, 0, 0x80",
    ".zero 116",
    // A second entry: one tile instruction, and then the system call in rax.
    ".globl migd_inject_tiles",
    "migd_inject_tiles:",
    "ldtilecfg [rip + 6f]",
    "tilezero tmm0",
    "syscall",
    // Palette 1, in which tmm0 has rows of 64 bytes, and 16 of them.
    "6:",
    ".quad 1, 0, 64, 0, 0, 0, 16, 0",
    ".globl migd_inject_end",
    "migd_inject_end:",
    ".popsection",
);

unsafe extern "C" {
    static migd_inject_begin: u8;
    static migd_inject_call: u8;
    static migd_inject_tiles: u8;
    static migd_inject_end: u8;
}

/// The machine code that executes a batch.
fn code() -> &'static [u8] {
    let (begin, end) = ((&raw const migd_inject_begin), (&raw const migd_inject_end));
    // SAFETY: both symbols delimit one read-only block of the assembly above.
    unsafe { std::slice::from_raw_parts(begin, end.addr() - begin.addr()) }
}

/// Offset of the `syscall` instruction in the code.
fn call_offset() -> u64 {
    ((&raw const migd_inject_call).addr() - (&raw const migd_inject_begin).addr()) as u64
}

/// Offset of the entry that uses AMX.
fn tiles_offset() -> u64 {
    ((&raw const migd_inject_tiles).addr() - (&raw const migd_inject_begin).addr()) as u64
}

fn succeed(result: i64) -> io::Result<u64> {
    match i32::try_from(result) {
        Ok(errno @ -4095..=-1) => Err(io::Error::from_raw_os_error(-errno)),
        _ => Ok(result.cast_unsigned()),
    }
}

/// Identifies a call in a batch, and later its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Slot(usize);

/// An offset into a batch's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Address(usize);

impl Address {
    /// This offset plus `bytes`.
    #[must_use]
    pub fn plus(self, bytes: usize) -> Address {
        Address(self.0 + bytes)
    }
}

/// An argument of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Argument {
    /// An integer, or an address in the traced process.
    Value(u64),
    /// A pointer into the batch's data.
    Data(Address),
    /// The result of an earlier call.
    Result(Slot),
}

impl From<u64> for Argument {
    fn from(value: u64) -> Argument {
        Argument::Value(value)
    }
}

impl From<u32> for Argument {
    fn from(value: u32) -> Argument {
        Argument::Value(value.into())
    }
}

impl From<usize> for Argument {
    fn from(value: usize) -> Argument {
        Argument::Value(value as u64)
    }
}

impl From<i64> for Argument {
    fn from(value: i64) -> Argument {
        Argument::Value(value.cast_unsigned())
    }
}

impl From<i32> for Argument {
    fn from(value: i32) -> Argument {
        Argument::Value(i64::from(value).cast_unsigned())
    }
}

impl From<Address> for Argument {
    fn from(address: Address) -> Argument {
        Argument::Data(address)
    }
}

impl From<Slot> for Argument {
    fn from(slot: Slot) -> Argument {
        Argument::Result(slot)
    }
}

/// Why a batch failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A required call failed. The calls after it weren't made.
    #[error("system call {number} (call {} of the injected batch): {source}", .slot.0)]
    Call {
        /// The call that failed.
        slot: Slot,
        /// The number of the system call.
        number: i64,
        /// The error of the call.
        source: io::Error,
    },
    /// A pointer added with [`SyscallBatch::link`] lies outside the data, which has this length.
    #[error("a system call batch has a pointer outside its {0} bytes of data")]
    TooLong(usize),
    /// A call refers to the result of a later call.
    #[error("call {} of a system call batch uses the result of a later call", .0.0)]
    Order(Slot),
    /// The thread can't run the batch.
    #[error("injecting system calls: {0}")]
    Thread(#[source] io::Error),
}

impl From<Error> for io::Error {
    fn from(error: Error) -> io::Error {
        match &error {
            Error::Call { source, .. } | Error::Thread(source) => match source.raw_os_error() {
                // Preserve errno, because callers match on it.
                Some(errno) => io::Error::from_raw_os_error(errno),
                None => io::Error::new(source.kind(), error),
            },
            _ => io::Error::other(error),
        }
    }
}

/// A list of system calls with their data.
#[derive(Clone, Debug, Default)]
pub struct SyscallBatch {
    calls: Vec<Call>,
    data: Vec<u8>,
    /// Pointers within `data`, as (location of the pointer, its target).
    links: Vec<(Address, Address)>,
}

#[derive(Clone, Debug)]
struct Call {
    number: i64,
    arguments: [Argument; 6],
    required: bool,
}

impl SyscallBatch {
    /// An empty batch.
    pub fn new() -> SyscallBatch {
        SyscallBatch::default()
    }

    /// Whether it has no calls.
    pub fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    /// Adds a call that may fail. Omitted arguments are 0.
    pub fn syscall(&mut self, number: i64, arguments: &[Argument]) -> Slot {
        self.add(number, arguments, false)
    }

    /// Adds a call whose failure aborts the batch.
    pub fn require(&mut self, number: i64, arguments: &[Argument]) -> Slot {
        self.add(number, arguments, true)
    }

    fn add(&mut self, number: i64, given: &[Argument], required: bool) -> Slot {
        let mut arguments = [Argument::Value(0); 6];
        for (place, argument) in arguments.iter_mut().zip(given) {
            *place = *argument;
        }
        self.calls.push(Call { number, arguments, required });
        Slot(self.calls.len() - 1)
    }

    /// Adds data; it is aligned to 16 bytes.
    pub fn data(&mut self, bytes: &[u8]) -> Address {
        let at = self.data.len().next_multiple_of(16);
        self.data.resize(at, 0);
        self.data.extend_from_slice(bytes);
        Address(at)
    }

    /// Adds a zero-terminated string.
    pub fn string(&mut self, text: &[u8]) -> Address {
        let address = self.data(text);
        self.data.push(0);
        address
    }

    /// Reserves a zeroed buffer for a call's output.
    pub fn reserve(&mut self, bytes: usize) -> Address {
        let at = self.data.len().next_multiple_of(16);
        self.data.resize(at + bytes, 0);
        Address(at)
    }

    /// Stores a pointer to `to` in the data word at `place`.
    pub fn link(&mut self, place: Address, to: Address) {
        self.links.push((place, to));
    }

    /// Adds the calls and data of another batch. Its slots and addresses aren't valid in this one.
    pub fn append(&mut self, other: &SyscallBatch) {
        let (slots, Address(data)) = (self.calls.len(), self.data(&other.data));
        let relocate = |argument| match argument {
            Argument::Value(_) => argument,
            Argument::Data(address) => Argument::Data(address.plus(data)),
            Argument::Result(Slot(slot)) => Argument::Result(Slot(slots + slot)),
        };
        self.calls.extend(other.calls.iter().map(|call| Call { arguments: call.arguments.map(relocate), ..*call }));
        self.links.extend(other.links.iter().map(|(place, to)| (place.plus(data), to.plus(data))));
    }

    /// A copy of the data with its pointers relocated for the address `base`.
    fn linked(&self, base: u64) -> Result<Vec<u8>, Error> {
        let mut data = self.data.clone();
        for &(place, to) in &self.links {
            let word = (base + to.0 as u64).to_ne_bytes();
            let Some(bytes) = data.get_mut(place.0..place.0 + 8) else { return Err(Error::TooLong(data.len())) };
            bytes.copy_from_slice(&word);
        }
        Ok(data)
    }

    /// Runs the batch on a thread of the process in which `region` is mapped.
    pub fn run(&self, thread: &mut Stopped, region: Region) -> Result<Results, Error> {
        parallel::Run::start(self, thread, region)?.finish(self, thread, region)
    }

    /// Runs a batch that is too large for the region. The data stays at the region's end, and the calls use the rest in
    /// chunks. If less than a page would remain, the data gets a temporary mapping.
    fn run_in_parts(&self, thread: &mut Stopped, region: Region) -> Result<Results, Error> {
        let data_at = region.capacity().saturating_sub(self.data.len()) & !15;
        if data_at >= PAGE as usize {
            return self.run_with_data_at(thread, region, region.data() + data_at as u64, data_at / ENTRY);
        }
        let length = self.data.len() as u64;
        let (protection, flags) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
        let map = [0, length, protection as u64, flags as u64, u64::MAX, 0];
        let base = thread.call_at(region.call(), libc::SYS_mmap, map).and_then(succeed).map_err(Error::Thread)?;
        let results = self.run_with_data_at(thread, region, base, region.capacity() / ENTRY);
        thread.call_at(region.call(), libc::SYS_munmap, [base, length, 0, 0, 0, 0]).map_err(Error::Thread)?;
        results
    }

    /// Copies the data to `base` and runs the calls in chunks of `chunk_len`.
    fn run_with_data_at(
        &self,
        thread: &mut Stopped,
        region: Region,
        base: u64,
        chunk_len: usize,
    ) -> Result<Results, Error> {
        let mut data = self.linked(base)?;
        let pid = thread.thread();
        write(pid, base, &data).map_err(Error::Thread)?;

        let mut values: Vec<i64> = Vec::with_capacity(self.calls.len());
        for calls in self.calls.chunks(chunk_len) {
            let first = values.len();
            let bytes = encode(calls, &values, base, region.data())?;
            write(pid, region.data(), &bytes).map_err(Error::Thread)?;
            let registers = start_registers(thread, region, region.data(), calls.len()).map_err(Error::Thread)?;
            thread.run(&registers).map_err(Error::Thread)?;
            let mut back = vec![0; bytes.len()];
            read(pid, region.data(), &mut back).map_err(Error::Thread)?;
            for (index, (entry, call)) in back.as_chunks::<ENTRY>().0.iter().zip(calls).enumerate() {
                let value = i64::from_ne_bytes(std::array::from_fn(|byte| entry[RESULT_AT + byte]));
                if call.required
                    && let Err(source) = succeed(value)
                {
                    return Err(Error::Call { slot: Slot(first + index), number: call.number, source });
                }
                values.push(value);
            }
        }
        read(pid, base, &mut data).map_err(Error::Thread)?;
        Ok(Results { values, data })
    }
}

fn encode(calls: &[Call], earlier: &[i64], data: u64, entries: u64) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::with_capacity(calls.len() * ENTRY);
    let first = earlier.len();
    for (index, call) in calls.iter().enumerate() {
        let mut flags = if call.required { REQUIRED } else { 0 };
        bytes.extend_from_slice(&call.number.to_ne_bytes());
        for (position, argument) in call.arguments.iter().enumerate() {
            let word = match *argument {
                Argument::Value(value) => value,
                Argument::Data(address) => data + address.0 as u64,
                Argument::Result(slot) if slot.0 < first => earlier[slot.0].cast_unsigned(),
                Argument::Result(slot) if slot.0 < first + index => {
                    flags |= 1 << position;
                    entries + ((slot.0 - first) * ENTRY + RESULT_AT) as u64
                }
                Argument::Result(_) => return Err(Error::Order(Slot(first + index))),
            };
            bytes.extend_from_slice(&word.to_ne_bytes());
        }
        debug_assert_eq!(bytes.len() % ENTRY, FLAGS_AT);
        bytes.extend_from_slice(&flags.to_ne_bytes());
        bytes.extend_from_slice(&NOT_RUN.to_ne_bytes());
    }
    Ok(bytes)
}

fn start_registers(thread: &mut Stopped, region: Region, entries: u64, calls: usize) -> io::Result<Registers> {
    let mut registers = thread.registers()?;
    registers.set(Register::Rip, region.start);
    registers.set(Register::Rbx, entries);
    registers.set(Register::R12, entries + (calls * ENTRY) as u64);
    registers.set(Register::R15, thread.end_signal()?.unsigned_abs().into());
    // Keeps the kernel from restarting a system call when the thread continues.
    registers.set(Register::OrigRax, u64::MAX);
    // Clear the trap flag, in case the program single-steps itself.
    const TRAP_FLAG: u64 = 1 << 8;
    registers.set(Register::Eflags, registers.get(Register::Eflags) & !TRAP_FLAG);
    Ok(registers)
}

fn write(pid: Pid, address: u64, bytes: &[u8]) -> io::Result<()> {
    if bytes.is_empty() {
        return Ok(());
    }
    let written = vm::write_vectored(pid, std::iter::once((address, bytes)))?;
    if written == bytes.len() { Ok(()) } else { Err(io::Error::from_raw_os_error(libc::EFAULT)) }
}

fn read(pid: Pid, address: u64, bytes: &mut [u8]) -> io::Result<()> {
    if bytes.is_empty() {
        return Ok(());
    }
    let length = bytes.len();
    let read = vm::read_vectored(pid, bytes, &[Remote { address, length }])?;
    if read == length { Ok(()) } else { Err(io::Error::from_raw_os_error(libc::EFAULT)) }
}

/// The results of a batch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Results {
    values: Vec<i64>,
    data: Vec<u8>,
}

impl Results {
    /// A call's return value or error.
    pub fn get(&self, slot: Slot) -> io::Result<u64> {
        succeed(self.values.get(slot.0).copied().unwrap_or(-i64::from(libc::ENOSYS)))
    }

    /// A call's raw return value, which is a negative errno on failure.
    pub fn raw(&self, slot: Slot) -> i64 {
        self.values.get(slot.0).copied().unwrap_or(-i64::from(libc::ENOSYS))
    }

    /// All results in the order of the calls, errors as negative numbers.
    pub fn values(&self) -> &[i64] {
        &self.values
    }

    /// Part of the batch's data after the run.
    pub fn data(&self, address: Address, bytes: usize) -> &[u8] {
        self.data.get(address.0..address.0 + bytes).unwrap_or_default()
    }

    /// The 64-bit word at `address` after the run.
    pub fn word(&self, address: Address) -> u64 {
        self.data(address, 8).try_into().map(u64::from_ne_bytes).unwrap_or_default()
    }
}

/// Makes a thread enter a blocking system call and interrupts it there. The kernel then holds the call's restart state,
/// exactly as if the program had made the call. `pointed` gives the index and data of one pointer argument.
///
/// Returns the call's result: [`crate::ptrace::restart::BLOCK`] when the call was interrupted in this way, and its real
/// result when it didn't block.
pub fn enter_call(
    thread: &mut Stopped,
    region: Region,
    number: i64,
    arguments: [u64; 6],
    pointed: Option<(usize, &[u8])>,
) -> io::Result<i64> {
    let mut registers = start_registers(thread, region, region.data(), 0)?;
    registers.set(Register::Rip, region.start + call_offset());
    registers.set(Register::Rax, number.cast_unsigned());
    let places = [Register::Rdi, Register::Rsi, Register::Rdx, Register::R10, Register::R8, Register::R9];
    for (register, value) in places.into_iter().zip(arguments) {
        registers.set(register, value);
    }
    if let Some((index, bytes)) = pointed {
        write(thread.thread(), region.data(), bytes)?;
        if let Some(place) = places.get(index) {
            registers.set(*place, region.data());
        }
    }
    // The code stores the call's result in the entry at this address, which nothing reads.
    registers.set(Register::Rbx, region.data() + PAGE);
    let after = thread.start_and_interrupt(&registers, Duration::from_secs(2))?;
    Ok(after.result())
}
