//! Work inside the job's namespaces.
//!
//! A thread of ours enters them and makes files and sockets there; descriptors belong to the whole process, so they are ours
//! at once. The thread ends afterwards: it is never handed out to anything else.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use sys::{Pid, libc, namespaces, own_thread};

/// What can be made anew: the name in `/proc/PID/ns`, and the flag of unshare(2).
pub(crate) const KINDS: [(&str, i32); 4] = [
    ("uts", libc::CLONE_NEWUTS),
    ("ipc", libc::CLONE_NEWIPC),
    ("cgroup", libc::CLONE_NEWCGROUP),
    ("net", libc::CLONE_NEWNET),
];

/// Runs something in a thread that is in the mount and network namespace of the job's init, at its root directory.
pub(crate) fn enter<T: Send>(init: Pid, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    enter_kinds(init, libc::CLONE_NEWNS | libc::CLONE_NEWNET, work)
}

/// Runs something in a thread that is in these namespaces (`CLONE_NEW*`) of a process.
pub(crate) fn enter_kinds<T: Send>(
    process: Pid,
    kinds: i32,
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    let process = sys::process::pidfd_open(process)?;
    enter_namespace(process.as_fd(), kinds, work)
}

/// The same by a pidfd, or by the descriptor of a single namespace.
pub(crate) fn enter_namespace<T: Send>(
    of: BorrowedFd<'_>,
    kinds: i32,
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    own_thread::run("in the job", || {
        namespaces::leave_shared_directory()?;
        namespaces::enter_namespaces(of, kinds)?;
        work()
    })
}

/// Like [`enter_kinds`] for some of [`KINDS`], but in the calling thread, which then returns: a new one costs a freeze 0.2 ms. `work`
/// must change nothing else of its thread.
pub(crate) fn visit<T>(process: Pid, kinds: i32, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let _visit = Visit::begin(process, kinds)?;
    work()
}

/// The namespaces that a thread came from.
struct Visit(Vec<File>);

impl Visit {
    fn begin(process: Pid, kinds: i32) -> io::Result<Visit> {
        let left = KINDS.iter().filter(|(_, kind)| kinds & kind != 0);
        let own =
            left.map(|(name, _)| File::open(format!("/proc/thread-self/ns/{name}"))).collect::<io::Result<_>>()?;
        namespaces::enter_namespaces(sys::process::pidfd_open(process)?.as_fd(), kinds)?;
        Ok(Visit(own))
    }
}

impl Drop for Visit {
    fn drop(&mut self) {
        for own in &self.0 {
            namespaces::enter_namespaces(own.as_fd(), 0).expect("root can return to its own namespace");
        }
    }
}
