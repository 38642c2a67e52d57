//! The fd-based mount API: open_tree(2), move_mount(2), fsopen(2) and mount_setattr(2). A *detached* mount is one that
//! exists only as a descriptor and is not yet attached to a mount point.

use std::ffi::{CStr, CString};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use crate::errno::{check, owned};
pub use crate::mountinfo::Attributes;

// linux/mount.h
const FSCONFIG_SET_FLAG: libc::c_int = 0;
const FSCONFIG_SET_STRING: libc::c_int = 1;

/// `MOUNT_ATTR__ATIME`: the bits that together select the access time mode.
const ATIME_BITS: u64 = 0x70;

/// A mount's propagation type (mount_namespaces(7)).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Propagation {
    /// Mount events neither enter nor leave.
    Private,
    /// Mount events are shared with the peer group.
    Shared,
    /// Mount events are received from the master, but not sent.
    Slave,
    /// Private, and can't be bind-mounted.
    Unbindable,
}

fn path_of(path: &[u8]) -> io::Result<CString> {
    CString::new(path).map_err(|_| io::ErrorKind::InvalidInput.into())
}

/// Creates a detached bind mount of `path`, including its submounts if `recursive`. An empty path means `directory`
/// itself. The source must be in the calling thread's mount namespace.
///
/// # Errors
/// As open_tree(2); `EINVAL` for a mount in another namespace, or for a non-recursive copy with locked submounts.
pub fn copy(directory: BorrowedFd<'_>, path: &[u8], recursive: bool) -> io::Result<OwnedFd> {
    const OPEN_TREE_CLONE: libc::c_int = 1;
    const AT_RECURSIVE: libc::c_int = 0x8000;
    let path = path_of(path)?;
    let mut flags = OPEN_TREE_CLONE | libc::O_CLOEXEC | libc::AT_EMPTY_PATH | libc::AT_SYMLINK_NOFOLLOW;
    if recursive {
        flags |= AT_RECURSIVE;
    }
    // SAFETY: the path is NUL-terminated.
    owned(unsafe { libc::syscall(libc::SYS_open_tree, directory.as_raw_fd(), path.as_ptr(), flags) })
}

/// Attaches a detached mount at a path, on top of any existing mount.
///
/// # Errors
/// As move_mount(2).
pub fn attach(mount: BorrowedFd<'_>, directory: BorrowedFd<'_>, path: &[u8]) -> io::Result<()> {
    const MOVE_MOUNT_F_EMPTY_PATH: libc::c_uint = 0x4;
    const MOVE_MOUNT_T_EMPTY_PATH: libc::c_uint = 0x40;
    let path = path_of(path)?;
    let flags = MOVE_MOUNT_F_EMPTY_PATH | MOVE_MOUNT_T_EMPTY_PATH;
    let (from, to) = (mount.as_raw_fd(), directory.as_raw_fd());
    // SAFETY: both paths are NUL-terminated.
    check(unsafe { libc::syscall(libc::SYS_move_mount, from, c"".as_ptr(), to, path.as_ptr(), flags) }).map(drop)
}

/// Adds a private mount to the peer group of `other` (`MOVE_MOUNT_SET_GROUP`). Both must be of the same file system.
///
/// # Errors
/// As move_mount(2).
pub fn join_peer_group(other: BorrowedFd<'_>, mount: BorrowedFd<'_>) -> io::Result<()> {
    const FLAGS: libc::c_uint = 0x4 | 0x40 | 0x100;
    let (from, to) = (other.as_raw_fd(), mount.as_raw_fd());
    // SAFETY: both paths are NUL-terminated.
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

fn change(mount: BorrowedFd<'_>, change: &Change, recursive: bool) -> io::Result<()> {
    const AT_RECURSIVE: libc::c_int = 0x8000;
    let flags = libc::AT_EMPTY_PATH | if recursive { AT_RECURSIVE } else { 0 };
    let (fd, length) = (mount.as_raw_fd(), size_of::<Change>());
    let change: *const Change = change;
    // SAFETY: the kernel reads `length` bytes, which is the structure's size; the path is NUL-terminated.
    check(unsafe { libc::syscall(libc::SYS_mount_setattr, fd, c"".as_ptr(), flags, change, length) }).map(drop)
}

/// Sets exactly these attributes on a mount.
///
/// # Errors
/// As mount_setattr(2); `EPERM` for a locked attribute.
pub fn set_attributes(mount: BorrowedFd<'_>, attributes: Attributes) -> io::Result<()> {
    let clear = Attributes::all().bits() & !attributes.bits() | ATIME_BITS;
    change(mount, &Change { set: attributes.bits(), clear, propagation: 0, user_namespace: 0 }, false)
}

/// Adds attributes to a mount and its submounts.
///
/// # Errors
/// As [`set_attributes`].
pub fn add_attributes(mount: BorrowedFd<'_>, attributes: Attributes) -> io::Result<()> {
    let clear = if attributes.bits() & ATIME_BITS == 0 { 0 } else { ATIME_BITS };
    change(mount, &Change { set: attributes.bits(), clear, propagation: 0, user_namespace: 0 }, true)
}

/// Makes one mount read-only or writable.
///
/// # Errors
/// As [`set_attributes`]; `EINVAL` unless `mount` is the root of a mount.
pub fn set_read_only(mount: BorrowedFd<'_>, is_read_only: bool) -> io::Result<()> {
    let clear = Attributes::READ_ONLY.bits();
    change(
        mount,
        &Change { set: if is_read_only { clear } else { 0 }, clear, propagation: 0, user_namespace: 0 },
        false,
    )
}

/// Sets the propagation type of a mount, and of its submounts if `recursive`.
///
/// # Errors
/// As mount_setattr(2).
pub fn set_propagation(mount: BorrowedFd<'_>, propagation: Propagation, recursive: bool) -> io::Result<()> {
    let propagation = match propagation {
        Propagation::Private => libc::MS_PRIVATE,
        Propagation::Shared => libc::MS_SHARED,
        Propagation::Slave => libc::MS_SLAVE,
        Propagation::Unbindable => libc::MS_UNBINDABLE,
    };
    change(mount, &Change { set: 0, clear: 0, propagation, user_namespace: 0 }, recursive)
}

/// Creates a detached mount of a new virtual file system. `options` has the format of /proc/mounts; those that the
/// kernel displays but doesn't accept are skipped.
///
/// # Errors
/// As fsopen(2) and fsconfig(2); `ENODEV` if the kernel lacks this file system type.
pub fn make(kind: &str, source: &[u8], options: &[u8]) -> io::Result<OwnedFd> {
    let context = make_superblock(kind, source, options)?;
    // SAFETY: fsmount takes three integers.
    owned(unsafe { libc::syscall(libc::SYS_fsmount, context.as_raw_fd(), 1, 0) })
}

/// Creates a file system without mounting it. It lasts until the descriptor is closed.
pub(crate) fn make_superblock(kind: &str, source: &[u8], options: &[u8]) -> io::Result<OwnedFd> {
    // linux/mount.h
    const FSCONFIG_CMD_CREATE: libc::c_int = 6;
    let kind = path_of(kind.as_bytes())?;
    // SAFETY: the name is NUL-terminated.
    let context = owned(unsafe { libc::syscall(libc::SYS_fsopen, kind.as_ptr(), 1) })?;
    let configure = |command: libc::c_int, key: Option<&CStr>, value: Option<&CStr>| {
        let key = key.map_or(std::ptr::null(), CStr::as_ptr);
        let value = value.map_or(std::ptr::null(), CStr::as_ptr);
        // SAFETY: key and value are null or NUL-terminated, as the command requires.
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
    Ok(context)
}

/// Makes a file system's superblock read-only, which affects all its mounts.
///
/// # Errors
/// As fspick(2) and fsconfig(2).
pub fn make_read_only(mount: BorrowedFd<'_>) -> io::Result<()> {
    reconfigure(mount, c"ro", None)
}

/// Sets the size of a tmpfs.
///
/// # Errors
/// As fspick(2) and fsconfig(2); `EINVAL` if its files take more.
pub fn set_size(mount: BorrowedFd<'_>, bytes: u64) -> io::Result<()> {
    reconfigure(mount, c"size", Some(&path_of(bytes.to_string().as_bytes())?))
}

fn reconfigure(mount: BorrowedFd<'_>, key: &CStr, value: Option<&CStr>) -> io::Result<()> {
    // linux/mount.h: FSPICK_CLOEXEC and FSPICK_EMPTY_PATH
    const FLAGS: libc::c_uint = 0x1 | 0x8;
    const FSCONFIG_CMD_RECONFIGURE: libc::c_int = 7;
    // SAFETY: the path is NUL-terminated.
    let context = owned(unsafe { libc::syscall(libc::SYS_fspick, mount.as_raw_fd(), c"".as_ptr(), FLAGS) })?;
    let (number, none) = (context.as_raw_fd(), std::ptr::null::<libc::c_char>());
    let (command, value) = value.map_or((FSCONFIG_SET_FLAG, none), |value| (FSCONFIG_SET_STRING, value.as_ptr()));
    // SAFETY: the key is NUL-terminated, as is the value unless this is a flag.
    check(unsafe { libc::syscall(libc::SYS_fsconfig, number, command, key.as_ptr(), value, 0) })?;
    // SAFETY: this command takes neither key nor value.
    check(unsafe { libc::syscall(libc::SYS_fsconfig, number, FSCONFIG_CMD_RECONFIGURE, none, none, 0) }).map(drop)
}

/// Makes `mount` the root of the calling thread's mount namespace, and unmounts the old root, whose directory is `old`.
/// `mount` must already be attached on top of the old root.
///
/// # Errors
/// As pivot_root(2) and umount2(2).
pub fn pivot_root(mount: BorrowedFd<'_>, old: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: fchdir takes one integer.
    check(unsafe { libc::fchdir(mount.as_raw_fd()) })?;
    // SAFETY: both paths are NUL-terminated.
    check(unsafe { libc::syscall(libc::SYS_pivot_root, c".".as_ptr(), c".".as_ptr()) })?;
    // SAFETY: fchdir takes one integer.
    check(unsafe { libc::fchdir(old.as_raw_fd()) })?;
    // SAFETY: the path is NUL-terminated.
    check(unsafe { libc::umount2(c".".as_ptr(), libc::MNT_DETACH) })?;
    // SAFETY: the path is NUL-terminated.
    check(unsafe { libc::chdir(c"/".as_ptr()) }).map(drop)
}

/// Lazily unmounts the topmost mount at a path (`MNT_DETACH`). Changes the calling thread's working directory to
/// `directory`.
///
/// # Errors
/// As umount2(2); `EINVAL` if the path is not a mount point.
pub fn detach(directory: BorrowedFd<'_>, path: &[u8]) -> io::Result<()> {
    let path = path_of(if path.is_empty() { b"." } else { path })?;
    // SAFETY: fchdir takes one integer.
    check(unsafe { libc::fchdir(directory.as_raw_fd()) })?;
    // SAFETY: the path is NUL-terminated.
    check(unsafe { libc::umount2(path.as_ptr(), libc::MNT_DETACH | libc::UMOUNT_NOFOLLOW) }).map(drop)
}

/// The complete `mountinfo` of a mount namespace, and an O_PATH descriptor of its root directory.
///
/// # Errors
/// As setns(2) and open(2).
pub fn mountinfo(namespace: BorrowedFd<'_>) -> io::Result<(Vec<u8>, OwnedFd)> {
    crate::helper_thread::run("mountinfo", || {
        let own = crate::fd::open_at(None, "/proc/thread-self".as_ref(), libc::O_PATH | libc::O_DIRECTORY, 0)?;
        crate::namespaces::unshare_fs()?;
        crate::namespaces::enter_namespaces(namespace, libc::CLONE_NEWNS)?;
        let table = crate::fd::open_at(Some(own.as_fd()), "mountinfo".as_ref(), libc::O_RDONLY, 0)?;
        let root = crate::fd::open_at(None, "/".as_ref(), libc::O_PATH | libc::O_DIRECTORY, 0)?;
        let mut text = Vec::new();
        std::fs::File::from(table).read_to_end(&mut text)?;
        Ok((text, root))
    })
}
