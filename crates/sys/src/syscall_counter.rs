//! Counts the system calls of selected processes, with an eBPF program on the tracepoint `sys_exit`.
//!
//! A call counts when it returns, so the count of a stopped process includes all that have had an effect.

use std::io;
use std::sync::atomic::Ordering::Relaxed;

use crate::Pid;
use crate::net::ebpf::Arithmetic::{Add, Set, ShiftLeft, ShiftRight};
use crate::net::ebpf::Condition::{AtLeast, Equal, NotEqual};
use crate::net::ebpf::Register::{R0, R1, R6, R7, R8, R9, R10};
use crate::net::ebpf::tracepoint::{GET_CURRENT_PID_TGID, Tracepoint};
use crate::net::ebpf::{Assembler, Map, SharedWords, Width};

/// Calls with a higher number always count.
const NUMBERS: u16 = 512;
const PROCESSES_MAX: u32 = 1 << 14;
/// The inode of the initial PID namespace (linux/nsfs.h), whose PIDs the program sees.
const PID_NS_INIT_INO: u64 = 0xefff_fffc;

/// Counts until it is dropped.
#[derive(Debug)]
pub struct SyscallCounter {
    tracepoint: Tracepoint,
    /// By PID.
    counts: Map<4>,
}

impl SyscallCounter {
    /// Creates a counter of all calls but those with the `ignored` x86-64 numbers.
    ///
    /// # Errors
    /// In a nested PID namespace, or if the kernel is locked down; EPERM without CAP_BPF and CAP_PERFMON.
    pub fn attach(ignored: &[i64]) -> io::Result<SyscallCounter> {
        if crate::proc::namespace(Pid::this(), "pid")? != PID_NS_INIT_INO {
            return Err(io::Error::new(io::ErrorKind::Unsupported, "the process is in a nested PID namespace"));
        }
        let (counts, weights) = (Map::hash(PROCESSES_MAX)?, SharedWords::new(NUMBERS.into())?);
        for (number, weight) in (0..).zip(weights.words()) {
            weight.store(u64::from(!ignored.contains(&number)), Relaxed);
        }
        Ok(SyscallCounter { tracepoint: Tracepoint::attach(c"sys_exit", &program(&counts, &weights))?, counts })
    }

    /// Counts a process's calls from zero.
    pub fn reset(&self, pid: Pid) -> io::Result<()> {
        self.counts.insert(&pid.as_raw().to_ne_bytes(), 0)
    }

    /// The calls of all threads of a process since its [`SyscallCounter::reset`].
    ///
    /// # Errors
    /// If the kernel has ever skipped the program.
    pub fn count(&self, pid: Pid) -> io::Result<u64> {
        match self.tracepoint.misses()? {
            0 => self.counts.get(&pid.as_raw().to_ne_bytes()),
            misses => Err(io::Error::other(format!("{misses} system calls were not traced"))),
        }
    }
}

/// `R6` points to the saved registers, `R7` to the count, and `R9` is the amount to add.
fn program(counts: &Map<4>, weights: &SharedWords) -> Assembler {
    let mut code = Assembler::new();
    code.call_by_id(GET_CURRENT_PID_TGID);
    code.apply(ShiftRight, R0, 32);
    code.store_memory(Width::Word, R10, -4, R0);
    code.look_up(counts, -4);
    let is_other = code.jump_if(Equal, R0, 0);
    code.apply(Set, R7, R0);
    code.apply(Set, R9, 1);
    code.load(R6, R6, 0);
    // `syscall` copies the return address to RCX. `int 0x80` doesn't, and its numbers mean other calls.
    code.read_kernel(R8, R6, 8 * libc::RCX);
    code.read_kernel(R0, R6, 8 * libc::RIP);
    let is_i386 = code.jump_if(NotEqual, R0, R8);
    code.read_kernel(R0, R6, 8 * libc::ORIG_RAX);
    let is_unknown = code.jump_if(AtLeast, R0, i32::from(NUMBERS));
    code.apply(ShiftLeft, R0, 3);
    code.address(R1, weights, 0);
    code.apply(Add, R1, R0);
    code.load(R9, R1, 0);
    code.patch_jumps([is_i386, is_unknown]);
    code.add_to(R7, 0, R9);
    code.patch_jumps([is_other]);
    code.finish(0);
    code
}
