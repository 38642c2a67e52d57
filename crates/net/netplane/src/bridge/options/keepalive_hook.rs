//! The [hook](sys::net::option_hook) that takes the keepalive options, which servers such as redis and those in Go set on
//! every connection, without a trap.
//!
//! The hook belongs to the cgroup in which this process creates its sockets, so there is one per process.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use sys::net::option_hook::OptionHook;

use crate::bridge::abi::KEEPALIVE_OPTIONS;

static HOOK: OnceLock<Mutex<OptionHook>> = OnceLock::new();

/// Lets the jobs of this process set their keepalive options without waiting for the net thread. Call it before
/// [`crate::filter`], once the process is in a cgroup of its own, which it must not leave.
///
/// # Errors
/// The kernel lacks cgroup v2 or eBPF. The options are then trapped.
pub fn hook_keepalive_options() -> io::Result<()> {
    let [own, mounts] = ["cgroup", "mountinfo"].map(|file| std::fs::read_to_string(format!("/proc/self/{file}")));
    let cgroup = File::open(sys::proc::cgroup_directory(&own?, &mounts?).ok_or(io::ErrorKind::Unsupported)?)?;
    let hook = OptionHook::attach(cgroup.as_fd(), &KEEPALIVE_OPTIONS)?;
    HOOK.set(Mutex::new(hook)).map_err(|_| io::ErrorKind::AlreadyExists.into())
}

pub(crate) fn get() -> Option<MutexGuard<'static, OptionHook>> {
    HOOK.get().map(|hook| hook.lock().unwrap_or_else(PoisonError::into_inner))
}

/// Hooks a socket that a program will get, and returns its inode, under which its calls are reported.
pub(in crate::bridge) fn add(socket: BorrowedFd<'_>) -> io::Result<u64> {
    let inode = sys::socket::unix::inode(socket)?;
    get().map_or(Ok(()), |hook| hook.add(socket, inode)).map(|()| inode)
}
