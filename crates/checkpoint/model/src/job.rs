//! The processes of a running job, as all layers name them.

use sys::Pid;

/// Init's PID in the job.
pub const INIT: u32 = 1;

/// Preferred address of the region for injected syscalls: below the usual link addresses of programs.
pub const REGION_AT: u64 = 0x10_0000;

/// A process with its own address space. List only one of several processes that share one (vfork, CLONE_VM).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TrackedProcess {
    /// The PID in the job's namespace.
    pub process: u32,
    /// The parent's job PID; 1 is init.
    pub parent: u32,
    /// Its session.
    pub session: u32,
    /// The index of its controlling pseudo-terminal.
    pub terminal: Option<u32>,
    /// The PID in the caller's namespace.
    pub pid: Pid,
}
