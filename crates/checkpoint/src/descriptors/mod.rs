//! Dumps and restores a job's file descriptors (fds).
//!
//! | module | contents |
//! | --- | --- |
//! | [`image`] | the image format: fd tables, open files and their objects |
//! | `scan`, `fd_query` | listing the fds, and finding those that share an open file description |
//! | `kinds` | one handler for each kind of file: obstacles, dump and restore |
//! | `epoll_info` | reading epoll fdinfo in parallel during the pause |
//! | `in_flight` | fds in flight over Unix sockets |
//! | `held_paths` | the paths that a restore requires |
//! | `pending_accept`, `unaccepted` | connections that a Unix server hasn't accepted |
//! | `dump` | running the handlers |
//! | `preview` | predicting the external sockets before the freeze |
//! | `baseline`, `incremental` | omitting the unchanged external sockets from the image |
//! | `readiness` | finding lost wake-ups in the checking mode |
//! | `namespace` | running code in the job's namespaces |
//! | `stub_pair` | the socket pair over which a stub receives its fds |
//! | `restore` | recreating the files and installing them in the stubs |
//!
//! An *external* fd is one whose other end the caller holds, such as a TCP socket or a standard stream; the caller
//! migrates it. A *job PID* is a PID in the job's namespace, and a *host PID* one in the caller's. A *stub* is the
//! process on the target into which a process is restored.
//!
//! Invariants:
//! - A dump has no effect that the job could notice: queues are peeked, and pipes are copied with tee(2). After an
//!   abort, `unaccepted` recreates the connections that it had to accept.
//! - Open files shared on the source (by dup, fork or CLONE_FILES) are shared on the target.
//! - Resources that only one node can hold (locks, and Unix socket paths on a shared file system) are taken in
//!   [`Restorer::finish`], after the commit.

pub(crate) mod baseline;
mod dump;
mod epoll_info;
mod fd_query;
pub(crate) mod held_paths;
pub mod image;
mod in_flight;
mod incremental;
mod kinds;
pub(crate) mod namespace;
pub(crate) mod pending_accept;
mod preview;
pub(crate) mod readiness;
mod restore;
mod scan;
mod stub_pair;
pub(crate) mod unaccepted;

use std::io;
use std::os::fd::{BorrowedFd, RawFd};

use sys::Pid;
use sys::inject::{Results, SyscallBatch};

use crate::error::{Error, Result};

pub use epoll_info::EpollInfo;
pub(crate) use fd_query::table_size;

pub(crate) use dump::{Known, adjust_timer_clocks, blockers, dump_for};
pub use dump::{dump, obstacles, required_files};
pub use image::TreeDescriptors;
pub(crate) use incremental::Incremental;
pub(crate) use kinds::hard_linked::{names as names_for_the_move, remove_names};
pub(crate) use kinds::locks::{HeldLock, held as held_locks};
pub(crate) use kinds::message_queues::{QueueDirectory, make as make_queues, named as named_queues};
pub(crate) use kinds::unix::{
    loggers::reconnect as reconnect_loggers, outside_peers::NodeConnections, scratch::Scratches,
};
pub(crate) use kinds::{
    events::advance,
    paths::open_flags,
    unlinked::{DELETED, add as add_removed},
    unnamed_files::{make_deleted_beside, program as program_content},
};
pub(crate) use preview::Early;
pub use preview::{EpollPreview, Preview, preview};
pub use restore::Restorer;
pub(crate) use restore::hand_over;
pub(crate) use restore::{create_early_pair, place_early, take_baseline};
pub(crate) use restore::{make_programs, make_removed};
pub(crate) use scan::sharing;

#[doc(hidden)]
#[allow(deprecated)]
pub use crate::compat::descriptors::in_descriptors::*;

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
    fn pid_of(&self, process: u32) -> Option<Pid> {
        self.processes.iter().find(|candidate| candidate.process == process).map(|candidate| candidate.pid)
    }

    /// Translates a host PID into a job PID.
    fn job_pid_of_host(&self, pid: Pid) -> Option<u32> {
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
