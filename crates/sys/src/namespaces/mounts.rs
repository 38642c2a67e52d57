//! Mounts by descriptor: file systems that are mounted nowhere yet, copies of mounts, and what joins them (open_tree(2), move_mount(2),
//! fsopen(2), mount_setattr(2)).

use std::ffi::{CStr, CString};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use bitflags::bitflags;
use serde::{Deserialize, Serialize};

use crate::errno::{check, owned};

bitflags! {
    /// Attributes of a mount (linux/mount.h). Those of times of access are a number: neither is "relatime".
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
    pub struct Attributes: u64 {
        /// Nothing can be written through it.
        const READ_ONLY = 0x1;
        /// Set-user-id bits have no effect.
        const NO_SUID = 0x2;
        /// Device nodes can't be opened.
        const NO_DEVICES = 0x4;
        /// Programs can't be executed.
        const NO_EXEC = 0x8;
        /// Times of access aren't noted.
        const NO_ATIME = 0x10;
        /// All of them are.
        const STRICT_ATIME = 0x20;
        /// Those of directories aren't noted.
        const NO_DIRECTORY_ATIME = 0x80;
        /// Symbolic links aren't followed.
        const NO_SYMLINK_FOLLOW = 0x20_0000;
    }
}

/// The bits that are one number.
const ATIME_BITS: u64 = 0x70;

/// How a mount shares what is mounted below it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Propagation {
    /// With nobody.
    Private,
    /// With its peers.
    Shared,
    /// It only receives.
    Slave,
    /// With nobody, and it can't be bound.
    Unbindable,
}

fn path_of(path: &[u8]) -> io::Result<CString> {
    CString::new(path).map_err(|_| io::ErrorKind::InvalidInput.into())
}

/// Copies the mount that a path leads to, from there on, perhaps with all below; the copy is mounted nowhere. An empty path is the
/// directory's own. The mount must be in the calling thread's mount namespace.
///
/// # Errors
/// The kernel's; `EINVAL` for a mount elsewhere, and one without what is below when that is locked.
pub fn copy(directory: BorrowedFd<'_>, path: &[u8], with_all_below: bool) -> io::Result<OwnedFd> {
    const OPEN_TREE_CLONE: libc::c_int = 1;
    const AT_RECURSIVE: libc::c_int = 0x8000;
    let path = path_of(path)?;
    let mut flags = OPEN_TREE_CLONE | libc::O_CLOEXEC | libc::AT_EMPTY_PATH | libc::AT_SYMLINK_NOFOLLOW;
    if with_all_below {
        flags |= AT_RECURSIVE;
    }
    // SAFETY: the path ends in a zero byte.
    owned(unsafe { libc::syscall(libc::SYS_open_tree, directory.as_raw_fd(), path.as_ptr(), flags) })
}

/// Mounts a copy or a new file system at a path, over whatever is mounted there.
///
/// # Errors
/// The kernel's.
pub fn attach(mount: BorrowedFd<'_>, directory: BorrowedFd<'_>, path: &[u8]) -> io::Result<()> {
    const MOVE_MOUNT_F_EMPTY_PATH: libc::c_uint = 0x4;
    const MOVE_MOUNT_T_EMPTY_PATH: libc::c_uint = 0x40;
    let path = path_of(path)?;
    let flags = MOVE_MOUNT_F_EMPTY_PATH | MOVE_MOUNT_T_EMPTY_PATH;
    let (from, to) = (mount.as_raw_fd(), directory.as_raw_fd());
    // SAFETY: both paths end in a zero byte.
    check(unsafe { libc::syscall(libc::SYS_move_mount, from, c"".as_ptr(), to, path.as_ptr(), flags) }).map(drop)
}

/// Has a private mount share with whom another shares: both are of one file system.
///
/// # Errors
/// The kernel's.
pub fn join_peer_group(other: BorrowedFd<'_>, mount: BorrowedFd<'_>) -> io::Result<()> {
    const FLAGS: libc::c_uint = 0x4 | 0x40 | 0x100;
    let (from, to) = (other.as_raw_fd(), mount.as_raw_fd());
    // SAFETY: both paths end in a zero byte.
    check(unsafe { libc::syscall(libc::SYS_move_mount, from, c"".as_ptr(), to, c"".as_ptr(), FLAGS) }).map(drop)
}

/// `struct mount_attr`.
#[repr(C)]
struct Change {
    set: u64,
    clear: u64,
    propagation: u64,
    user_namespace: u64,
}

fn change(mount: BorrowedFd<'_>, change: &Change, with_all_below: bool) -> io::Result<()> {
    const AT_RECURSIVE: libc::c_int = 0x8000;
    let flags = libc::AT_EMPTY_PATH | if with_all_below { AT_RECURSIVE } else { 0 };
    let (fd, length) = (mount.as_raw_fd(), size_of::<Change>());
    let change: *const Change = change;
    // SAFETY: the kernel reads `length` bytes, which is the structure's size; the path ends in a zero byte.
    check(unsafe { libc::syscall(libc::SYS_mount_setattr, fd, c"".as_ptr(), flags, change, length) }).map(drop)
}

/// Gives a mount these attributes and no others.
///
/// # Errors
/// The kernel's; `EPERM` for what is locked.
pub fn set_attributes(mount: BorrowedFd<'_>, attributes: Attributes) -> io::Result<()> {
    let clear = Attributes::all().bits() & !attributes.bits() | ATIME_BITS;
    change(mount, &Change { set: attributes.bits(), clear, propagation: 0, user_namespace: 0 }, false)
}

/// Adds attributes to a mount and to all below it.
///
/// # Errors
/// As [`set_attributes`].
pub fn add_attributes(mount: BorrowedFd<'_>, attributes: Attributes) -> io::Result<()> {
    let clear = if attributes.bits() & ATIME_BITS == 0 { 0 } else { ATIME_BITS };
    change(mount, &Change { set: attributes.bits(), clear, propagation: 0, user_namespace: 0 }, true)
}

/// Says how a mount, perhaps with all below it, shares what is mounted below it.
///
/// # Errors
/// The kernel's.
pub fn set_propagation(mount: BorrowedFd<'_>, propagation: Propagation, with_all_below: bool) -> io::Result<()> {
    let propagation = match propagation {
        Propagation::Private => libc::MS_PRIVATE,
        Propagation::Shared => libc::MS_SHARED,
        Propagation::Slave => libc::MS_SLAVE,
        Propagation::Unbindable => libc::MS_UNBINDABLE,
    };
    change(mount, &Change { set: 0, clear: 0, propagation, user_namespace: 0 }, with_all_below)
}

/// Makes a file system that needs no device, with options as /proc/mounts shows them; it is mounted nowhere. Options that the kernel
/// shows and doesn't take are left out.
///
/// # Errors
/// The kernel's; `ENODEV` when it hasn't this kind.
pub fn make(kind: &str, source: &[u8], options: &[u8]) -> io::Result<OwnedFd> {
    // linux/mount.h
    const FSCONFIG_SET_FLAG: libc::c_int = 0;
    const FSCONFIG_SET_STRING: libc::c_int = 1;
    const FSCONFIG_CMD_CREATE: libc::c_int = 6;
    let kind = path_of(kind.as_bytes())?;
    // SAFETY: the name ends in a zero byte.
    let context = owned(unsafe { libc::syscall(libc::SYS_fsopen, kind.as_ptr(), 1) })?;
    let configure = |command: libc::c_int, key: Option<&CStr>, value: Option<&CStr>| {
        let key = key.map_or(std::ptr::null(), CStr::as_ptr);
        let value = value.map_or(std::ptr::null(), CStr::as_ptr);
        // SAFETY: key and value are null or end in a zero byte, as the command wants it.
        check(unsafe { libc::syscall(libc::SYS_fsconfig, context.as_raw_fd(), command, key, value, 0) }).map(drop)
    };
    configure(FSCONFIG_SET_STRING, Some(c"source"), Some(&path_of(source)?))?;
    for option in options.split(|byte| *byte == b',').filter(|option| !option.is_empty()) {
        let split = option.iter().position(|byte| *byte == b'=');
        let (key, value) = split.map_or((option, None), |at| (&option[..at], Some(&option[at + 1..])));
        let (key, value) = (path_of(key)?, value.map(path_of).transpose()?);
        let command = if value.is_some() { FSCONFIG_SET_STRING } else { FSCONFIG_SET_FLAG };
        match configure(command, Some(&key), value.as_deref()) {
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {}
            other => other?,
        }
    }
    configure(FSCONFIG_CMD_CREATE, None, None)?;
    // SAFETY: fsmount takes three integers.
    owned(unsafe { libc::syscall(libc::SYS_fsmount, context.as_raw_fd(), 1, 0) })
}

/// Makes a whole file system read-only, wherever it is mounted.
///
/// # Errors
/// The kernel's.
pub fn make_read_only(mount: BorrowedFd<'_>) -> io::Result<()> {
    // linux/mount.h: FSPICK_CLOEXEC and FSPICK_EMPTY_PATH
    const FLAGS: libc::c_uint = 0x1 | 0x8;
    const FSCONFIG_SET_FLAG: libc::c_int = 0;
    const FSCONFIG_CMD_RECONFIGURE: libc::c_int = 7;
    // SAFETY: the path ends in a zero byte.
    let context = owned(unsafe { libc::syscall(libc::SYS_fspick, mount.as_raw_fd(), c"".as_ptr(), FLAGS) })?;
    let (number, none) = (context.as_raw_fd(), std::ptr::null::<libc::c_char>());
    // SAFETY: the key ends in a zero byte, and a flag has no value.
    check(unsafe { libc::syscall(libc::SYS_fsconfig, number, FSCONFIG_SET_FLAG, c"ro".as_ptr(), none, 0) })?;
    // SAFETY: this command takes neither key nor value.
    check(unsafe { libc::syscall(libc::SYS_fsconfig, number, FSCONFIG_CMD_RECONFIGURE, none, none, 0) }).map(drop)
}

/// Makes a mount, which is mounted over the root directory, the root of the calling thread's mount namespace, and unmounts the old one.
/// `old` is that one's root directory.
///
/// # Errors
/// The kernel's.
pub fn pivot_root(mount: BorrowedFd<'_>, old: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: fchdir takes one integer.
    check(unsafe { libc::fchdir(mount.as_raw_fd()) })?;
    // SAFETY: both paths end in a zero byte.
    check(unsafe { libc::syscall(libc::SYS_pivot_root, c".".as_ptr(), c".".as_ptr()) })?;
    // SAFETY: fchdir takes one integer.
    check(unsafe { libc::fchdir(old.as_raw_fd()) })?;
    // SAFETY: the path ends in a zero byte.
    check(unsafe { libc::umount2(c".".as_ptr(), libc::MNT_DETACH) })?;
    // SAFETY: the path ends in a zero byte.
    check(unsafe { libc::chdir(c"/".as_ptr()) }).map(drop)
}

/// Unmounts the newest mount at a path; who uses it keeps it. The directory becomes the calling thread's working directory.
///
/// # Errors
/// The kernel's; `EINVAL` when nothing is mounted there.
pub fn detach(directory: BorrowedFd<'_>, path: &[u8]) -> io::Result<()> {
    let path = path_of(if path.is_empty() { b"." } else { path })?;
    // SAFETY: fchdir takes one integer.
    check(unsafe { libc::fchdir(directory.as_raw_fd()) })?;
    // SAFETY: the path ends in a zero byte.
    check(unsafe { libc::umount2(path.as_ptr(), libc::MNT_DETACH | libc::UMOUNT_NOFOLLOW) }).map(drop)
}

/// The table of mounts (`mountinfo`) of a mount namespace, all of it, and its root directory (O_PATH).
///
/// # Errors
/// The kernel's.
pub fn mountinfo(namespace: BorrowedFd<'_>) -> io::Result<(Vec<u8>, OwnedFd)> {
    crate::namespaces::helper_process::run(|| {
        let own = crate::fd::open_at(None, "/proc/self".as_ref(), libc::O_PATH | libc::O_DIRECTORY, 0)?;
        crate::namespaces::enter_namespaces(namespace, libc::CLONE_NEWNS)?;
        let table = crate::fd::open_at(Some(own.as_fd()), "mountinfo".as_ref(), libc::O_RDONLY, 0)?;
        let root = crate::fd::open_at(None, "/".as_ref(), libc::O_PATH | libc::O_DIRECTORY, 0)?;
        let mut text = Vec::new();
        std::fs::File::from(table).read_to_end(&mut text)?;
        Ok((text, root))
    })
}
