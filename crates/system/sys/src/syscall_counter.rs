//! Counts the system calls of selected processes, with an eBPF program on the tracepoint `sys_exit`.
//!
//! A call counts when it returns, so the count of a stopped process includes all that have had an effect.

use std::io;

use crate::net::ebpf::{Map, Tracepoint};
use crate::{Pid, bpf_loader};

/// Calls with a higher number always count.
const NUMBERS: usize = 512;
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
        let is_ignored: [bool; NUMBERS] = std::array::from_fn(|number| ignored.contains(&(number as i64)));
        let object = bpf_loader!("syscall_counter").set("is_ignored", is_ignored).load()?;
        let tracepoint = Tracepoint::attach(c"sys_exit", object.program("count_call")?)?;
        Ok(SyscallCounter { tracepoint, counts: object.map("counts")? })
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
            0 => self.counts.0.get(&pid.as_raw().to_ne_bytes()),
            misses => Err(io::Error::other(format!("{misses} system calls were not traced"))),
        }
    }
}
