//! Namespaces, the standard mounts inside them, and a thread's root and working directory.
//!
//! [`mounts`] wraps the fd-based mount API, [`netns`] manages named network namespaces, and [`helper_process`] handles
//! the namespaces that a thread can't enter.

pub mod helper_process;
pub mod mounts;
pub mod netns;

use std::ffi::CStr;
use std::fs;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

use nix::mount::MsFlags;

use crate::errno::{check, owned};

bitflags::bitflags! {
    /// Kinds of namespaces (unshare(2)).
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Namespaces: i32 {
        /// Mounts.
        const MOUNT = libc::CLONE_NEWNS;
        /// Network.
        const NETWORK = libc::CLONE_NEWNET;
        /// Host name.
        const HOSTNAME = libc::CLONE_NEWUTS;
        /// System V IPC and POSIX message queues.
        const IPC = libc::CLONE_NEWIPC;
        /// PIDs; applies to future children.
        const PID = libc::CLONE_NEWPID;
        /// Clock offsets; applies to future children.
        const TIME = 0x80;
        /// The root of the cgroup hierarchy.
        const CGROUP = libc::CLONE_NEWCGROUP;
    }
}

/// Moves the calling process into new namespaces (for [`Namespaces::PID`] and [`Namespaces::TIME`]: its future
/// children).
pub fn unshare(namespaces: Namespaces) -> io::Result<()> {
    // SAFETY: unshare takes one integer; none of these flags affects memory.
    check(unsafe { libc::unshare(namespaces.bits()) }).map(drop)
}

/// Like [`unshare`], with raw `CLONE_NEW*` flags.
pub(crate) fn unshare_kinds(kinds: i32) -> io::Result<()> {
    // SAFETY: unshare takes one integer; flags of namespaces affect no memory.
    check(unsafe { libc::unshare(kinds) }).map(drop)
}

/// `chroot(2)` and `chdir("/")` for the calling thread only, which must have called [`unshare_fs`].
pub fn change_root(directory: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: fchdir takes one integer.
    check(unsafe { libc::fchdir(directory.as_raw_fd()) })?;
    // SAFETY: the path is a NUL-terminated literal.
    check(unsafe { libc::chroot(c".".as_ptr()) })?;
    // SAFETY: the path is a NUL-terminated literal.
    check(unsafe { libc::chdir(c"/".as_ptr()) }).map(drop)
}

/// `unshare(CLONE_FS)`: gives the calling thread its own root, working directory and umask.
pub fn unshare_fs() -> io::Result<()> {
    // SAFETY: unshare takes one integer; CLONE_FS touches no memory.
    check(unsafe { libc::unshare(libc::CLONE_FS) }).map(drop)
}

/// `setns(2)` for the calling thread: `CLONE_NEW*` bits with a pidfd, or one bit with a namespace's descriptor.
pub fn enter_namespaces(of: BorrowedFd<'_>, kinds: i32) -> io::Result<()> {
    // SAFETY: setns takes two integers.
    check(unsafe { libc::setns(of.as_raw_fd(), kinds) }).map(drop)
}

/// Sets the offsets that a new time namespace adds to the clocks, in nanoseconds. Must come after [`unshare`] and
/// before the first child.
pub fn set_clock_offsets(monotonic_ns: i64, boottime_ns: i64) -> io::Result<()> {
    const SECOND_NS: i64 = 1_000_000_000;
    // The kernel expects seconds of either sign and nanoseconds that aren't negative.
    let line =
        |name, offset: i64| format!("{name} {} {}\n", offset.div_euclid(SECOND_NS), offset.rem_euclid(SECOND_NS));
    fs::write("/proc/self/timens_offsets", line("monotonic", monotonic_ns) + &line("boottime", boottime_ns))
}

/// Makes all mounts `MS_SLAVE`: mount events propagate into this namespace, but not out of it.
pub fn make_mounts_slave() -> io::Result<()> {
    const NOTHING: Option<&str> = None;
    nix::mount::mount(NOTHING, "/", NOTHING, MsFlags::MS_REC | MsFlags::MS_SLAVE, NOTHING)?;
    Ok(())
}

/// Mounts a file system that needs no device.
pub fn mount_virtual(kind: &str, mount_point: &Path, options: &str) -> io::Result<()> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    nix::mount::mount(Some(kind), mount_point, Some(kind), flags, Some(options))?;
    Ok(())
}

/// Mounts an empty, world-writable tmpfs.
pub fn mount_tmpfs(mount_point: &Path) -> io::Result<()> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    nix::mount::mount(Some("tmpfs"), mount_point, Some("tmpfs"), flags, Some("mode=1777"))?;
    Ok(())
}

/// Hides a directory's content under an empty, read-only tmpfs. Does nothing if the directory doesn't exist.
pub fn hide(mount_point: &Path) -> io::Result<()> {
    if !mount_point.is_dir() {
        return Ok(());
    }
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC | MsFlags::MS_RDONLY;
    nix::mount::mount(Some("tmpfs"), mount_point, Some("tmpfs"), flags, Some("size=4k,mode=0555"))?;
    Ok(())
}

/// Mounts a new devpts instance. Any user may create terminals; each belongs to its creator and is writable by the
/// group `tty`.
pub fn mount_devpts(mount_point: &Path) -> io::Result<()> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC;
    // The group "tty" has number 5 on all usual systems, and grantpt(3) expects it.
    let options = "newinstance,ptmxmode=0666,mode=0620,gid=5";
    nix::mount::mount(Some("devpts"), mount_point, Some("devpts"), flags, Some(options))?;
    Ok(())
}

/// Bind-mounts a file over another.
pub fn bind_mount(file: &Path, mount_point: &Path) -> io::Result<()> {
    const NOTHING: Option<&str> = None;
    nix::mount::mount(Some(file), mount_point, NOTHING, MsFlags::MS_BIND, NOTHING)?;
    Ok(())
}

/// Lazily unmounts the topmost mount at `mount_point` (`MNT_DETACH`); processes that use it keep it.
pub fn detach(mount_point: &Path) -> io::Result<()> {
    nix::mount::umount2(mount_point, nix::mount::MntFlags::MNT_DETACH)?;
    Ok(())
}

/// Unmounts the topmost mount at a path.
///
/// # Errors
/// As umount(2): `EBUSY` while it is in use, or has another mount on it.
pub fn unmount(mount_point: &Path) -> io::Result<()> {
    Ok(nix::mount::umount(mount_point)?)
}

/// A detached mount of this cgroup namespace's cgroup v2 root.
///
/// # Errors
/// As fsmount(2).
pub fn root_cgroup() -> io::Result<OwnedFd> {
    mount_detached(c"cgroup2")
}

/// Creates a detached mount of a virtual file system, which lives as long as the descriptor. `ENODEV` if the kernel
/// lacks this type.
pub(crate) fn mount_detached(kind: &CStr) -> io::Result<OwnedFd> {
    // linux/mount.h
    const FSOPEN_CLOEXEC: libc::c_int = 1;
    const FSCONFIG_CMD_CREATE: libc::c_int = 6;
    const FSMOUNT_CLOEXEC: libc::c_int = 1;
    // SAFETY: the name is NUL-terminated.
    let context = owned(unsafe { libc::syscall(libc::SYS_fsopen, kind.as_ptr(), FSOPEN_CLOEXEC) })?;
    let none = std::ptr::null::<libc::c_char>();
    // SAFETY: this command takes neither key nor value.
    check(unsafe { libc::syscall(libc::SYS_fsconfig, context.as_raw_fd(), FSCONFIG_CMD_CREATE, none, none, 0) })?;
    // SAFETY: fsmount takes three integers.
    owned(unsafe { libc::syscall(libc::SYS_fsmount, context.as_raw_fd(), FSMOUNT_CLOEXEC, 0) })
}

/// Sets the host name of this namespace.
pub fn set_hostname(name: &str) -> io::Result<()> {
    nix::unistd::sethostname(name)?;
    Ok(())
}
