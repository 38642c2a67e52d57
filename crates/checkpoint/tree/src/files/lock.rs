//! A lock that a job holds on a file that has a path.

use std::os::fd::RawFd;
use std::path::PathBuf;

use sys::Pid;

/// A flock(2) lock, a POSIX or OFD lock, or a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileLock {
    /// The path as the job's init sees it.
    pub path: PathBuf,
    /// Whether the file is on one of the node's file systems, rather than on a tmpfs of the job's.
    pub is_on_node: bool,
    /// Whether it is a write lock.
    pub is_exclusive: bool,
    /// Whether it is a lease.
    pub is_lease: bool,
    /// The host PID of a process that holds it, and the fd.
    pub(crate) fd: (Pid, RawFd),
}

impl FileLock {
    /// A path that leads this process to the file, for as long as the job has it open.
    pub fn link(&self) -> PathBuf {
        format!("/proc/{}/fd/{}", self.fd.0, self.fd.1).into()
    }

    /// Whether the job holds an exclusive lock through the same fd now.
    pub fn is_still_exclusive(&self) -> bool {
        checkpoint_descriptors::locks_of_fd(self.fd.0, self.fd.1).iter().any(|lock| lock.write)
    }
}
