//! Runs code in the job's namespaces.
//!
//! A temporary thread enters the namespaces and creates files and sockets there. It shares the process's fd table, so
//! its fds are directly usable. The thread exits afterwards and is never reused.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use sys::{Pid, helper_thread, libc, namespaces};

/// The namespace kinds that can be recreated: the name in `/proc/PID/ns`, and the flag for unshare(2).
pub const KINDS: [(&str, i32); 4] = [
    ("uts", libc::CLONE_NEWUTS),
    ("ipc", libc::CLONE_NEWIPC),
    ("cgroup", libc::CLONE_NEWCGROUP),
    ("net", libc::CLONE_NEWNET),
];

/// Runs `work` in a thread in the mount and network namespaces of the job's init, at its root directory.
pub fn enter<T: Send>(init: Pid, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    enter_kinds(init, libc::CLONE_NEWNS | libc::CLONE_NEWNET, work)
}

/// Like [`enter`], in a thread that may be started already. The calling thread runs `meanwhile`.
pub fn enter_with<T: Send + 'static>(
    thread: helper_thread::Spare,
    init: Pid,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
    meanwhile: impl FnOnce(),
) -> io::Result<T> {
    let init = sys::process::pidfd_open(init)?;
    let result = thread.call(move || {
        namespaces::unshare_fs()?;
        namespaces::enter_namespaces(init.as_fd(), libc::CLONE_NEWNS | libc::CLONE_NEWNET)?;
        work()
    })?;
    meanwhile();
    result.recv().map_err(|_| io::Error::other("the thread in the job's namespaces panicked"))?
}

/// Runs `work` in a thread in these namespaces (`CLONE_NEW*`) of a process.
pub fn enter_kinds<T: Send>(process: Pid, kinds: i32, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let process = sys::process::pidfd_open(process)?;
    enter_namespace(process.as_fd(), kinds, work)
}

/// Like [`enter_kinds`], with a pidfd or a namespace fd.
pub fn enter_namespace<T: Send>(
    of: BorrowedFd<'_>,
    kinds: i32,
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    helper_thread::run("in the job", || {
        namespaces::unshare_fs()?;
        namespaces::enter_namespaces(of, kinds)?;
        work()
    })
}

/// Like [`enter_kinds`] for a subset of [`KINDS`], but switches the calling thread and back, because a new thread adds
/// 0.2 ms to the pause. `work` must not change other thread state.
pub fn visit<T>(process: Pid, kinds: i32, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let _visit = NamespaceGuard::begin(process, kinds)?;
    work()
}

/// A thread's original namespaces, to which it returns on drop.
struct NamespaceGuard(Vec<File>);

impl NamespaceGuard {
    fn begin(process: Pid, kinds: i32) -> io::Result<NamespaceGuard> {
        let left = KINDS.iter().filter(|(_, kind)| kinds & kind != 0);
        let own =
            left.map(|(name, _)| File::open(format!("/proc/thread-self/ns/{name}"))).collect::<io::Result<_>>()?;
        namespaces::enter_namespaces(sys::process::pidfd_open(process)?.as_fd(), kinds)?;
        Ok(NamespaceGuard(own))
    }
}

impl Drop for NamespaceGuard {
    fn drop(&mut self) {
        for own in &self.0 {
            namespaces::enter_namespaces(own.as_fd(), 0).expect("root can return to its own namespace");
        }
    }
}
