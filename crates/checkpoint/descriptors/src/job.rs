//! The processes whose descriptors are dumped or restored.

use std::io;
use std::os::fd::{BorrowedFd, RawFd};

use checkpoint_model::error::{Error, Result};
use sys::Pid;
use sys::inject::{Results, SyscallBatch};

/// A process of the job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Process {
    /// The PID in the job's namespace.
    pub process: u32,
    /// The PID in the caller's namespace.
    pub pid: Pid,
}

/// The processes whose fds are dumped or restored.
#[derive(Clone, Copy, Debug)]
pub struct Job<'a> {
    /// The job's init process, which is in the job's mount and network namespaces.
    pub init: Pid,
    /// The other processes, parents first.
    pub processes: &'a [Process],
}

impl Job<'_> {
    /// Translates a job PID into a host PID.
    pub(crate) fn pid_of(&self, process: u32) -> Option<Pid> {
        self.processes.iter().find(|candidate| candidate.process == process).map(|candidate| candidate.pid)
    }

    /// Translates a host PID into a job PID.
    pub(crate) fn job_pid_of_host(&self, pid: Pid) -> Option<u32> {
        self.processes.iter().find(|candidate| candidate.pid == pid).map(|candidate| candidate.process)
    }
}

/// Injects syscalls into the stopped processes of a job.
pub trait SyscallInjector {
    /// Runs a batch of syscalls in the process with this job PID.
    ///
    /// # Errors
    /// A required syscall failed, or the process can't run the batch.
    fn run(&mut self, process: u32, batch: &SyscallBatch) -> io::Result<Results>;

    /// Runs one batch in each of these distinct processes, possibly in parallel. Returns the results in the same order.
    ///
    /// # Errors
    /// The first failure, with `what` as its context.
    fn run_each(&mut self, batches: &[(u32, SyscallBatch)], what: &'static str) -> Result<Vec<Results>> {
        let run = |(process, batch): &(u32, SyscallBatch)| {
            self.run(*process, batch).map_err(|error| Error::process(*process, what, error))
        };
        batches.iter().map(run).collect()
    }

    /// Duplicates one of the caller's fds into a stub, close-on-exec, and returns the new fd number.
    ///
    /// # Errors
    /// The process isn't a stub, or can't receive the fd.
    fn import(&mut self, process: u32, descriptor: BorrowedFd<'_>) -> io::Result<RawFd>;
}
