//! bpf(2).

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use aya_obj::generated::bpf_cmd;

use crate::errno::{check, owned};

/// Runs a command with the leading fields of its `union bpf_attr`, which the kernel may update.
///
/// # Safety
/// Each address in the attributes must be valid for the command's access.
pub(super) unsafe fn call<T>(command: bpf_cmd, attributes: &mut T) -> io::Result<libc::c_long> {
    // SAFETY: the kernel accesses the attributes only within their size, and the caller vouches for the rest.
    check(unsafe { libc::syscall(libc::SYS_bpf, command as libc::c_int, &raw mut *attributes, size_of::<T>()) })
}

/// Runs a command that returns a new descriptor.
///
/// # Safety
/// As [`call`].
pub(super) unsafe fn create<T>(command: bpf_cmd, mut attributes: T) -> io::Result<OwnedFd> {
    // SAFETY: the contracts are the same.
    owned(unsafe { call(command, &mut attributes) }?)
}

pub(super) fn address<T: ?Sized>(pointer: *const T) -> u64 {
    pointer.expose_provenance() as u64
}

pub(super) fn number(fd: impl AsFd) -> u32 {
    fd.as_fd().as_raw_fd().cast_unsigned()
}
