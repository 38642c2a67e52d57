//! File descriptors: kcmp, fcntl, stat, files and pipes.
//!
//! | module | subject |
//! | --- | --- |
//! | [`events`] | creating and restoring eventfd, timerfd, signalfd, epoll and inotify descriptors |
//! | [`epoll`] | epoll and eventfd for migd's own event loops |
//! | [`tty`] | pseudo-terminals |
//!
//! Flags and masks keep the kernel's representation, because dump and restore should interpret as little as possible.

pub mod epoll;
pub mod events;
pub mod tty;

use std::cmp::Ordering;
use std::ffi::{CStr, CString, OsStr, OsString};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use crate::Pid;
use crate::errno::{check, counted, owned};

pub(crate) fn c_string(text: &OsStr) -> io::Result<CString> {
    CString::new(text.as_bytes()).map_err(|_| io::Error::from_raw_os_error(libc::EINVAL))
}

/// Duplicates a descriptor to the first free number from `lowest` on, close-on-exec.
pub fn duplicate_from(fd: BorrowedFd<'_>, lowest: RawFd) -> io::Result<OwnedFd> {
    // SAFETY: F_DUPFD_CLOEXEC takes an integer, and returns a new descriptor.
    owned(unsafe { libc::fcntl(fd.as_raw_fd(), libc::F_DUPFD_CLOEXEC, lowest) })
}

/// The kind of kernel object that `kcmp(2)` compares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compare {
    /// Open file descriptions: the indexes are descriptor numbers.
    File,
    /// Descriptor tables; the indexes are ignored.
    Table,
    /// Address spaces; the indexes are ignored.
    Memory,
    /// Root, working directory and umask; the indexes are ignored.
    Directories,
}

fn kcmp_order(result: i64) -> io::Result<Ordering> {
    match check(result)? {
        0 => Ok(Ordering::Equal),
        1 => Ok(Ordering::Less),
        2 => Ok(Ordering::Greater),
        // The objects differ, and the kernel has no order for the kinds compared here.
        _ => Err(io::Error::from_raw_os_error(libc::EINVAL)),
    }
}

/// `kcmp(2)`: orders two kernel objects. The order is stable until the next reboot.
pub fn kcmp(what: Compare, one: (Pid, RawFd), other: (Pid, RawFd)) -> io::Result<Ordering> {
    // From linux/kcmp.h.
    let kind = match what {
        Compare::File => 0,
        Compare::Memory => 1,
        Compare::Table => 2,
        Compare::Directories => 3,
    };
    // SAFETY: kcmp takes five integers with these two types.
    kcmp_order(unsafe { libc::syscall(libc::SYS_kcmp, one.0.as_raw(), other.0.as_raw(), kind, one.1, other.1) })
}

/// Whether two threads share their list of System V semaphore adjustments, or both have none.
pub fn kcmp_semaphore_adjustments(one: Pid, other: Pid) -> io::Result<bool> {
    const KCMP_SYSVSEM: i32 = 6;
    // SAFETY: kcmp takes five integers with this type.
    Ok(check(unsafe { libc::syscall(libc::SYS_kcmp, one.as_raw(), other.as_raw(), KCMP_SYSVSEM, 0, 0) })? == 0)
}

/// Whether an epoll instance watches `file` (a PID and an fd) under the fd number `target`. Several files can be
/// watched under one number; the first `skip` of them are skipped.
pub fn kcmp_epoll_target(file: (Pid, RawFd), epoll: (Pid, RawFd), target: RawFd, skip: u32) -> io::Result<bool> {
    const KCMP_EPOLL_TFD: i32 = 7;
    let number = |fd: RawFd| u32::try_from(fd).map_err(|_| io::Error::from_raw_os_error(libc::EBADF));
    // `struct kcmp_epoll_slot`.
    let slot = [number(epoll.1)?, number(target)?, skip];
    // SAFETY: the kernel reads 12 bytes from the address, which is that of an array of three u32.
    let result = unsafe {
        libc::syscall(
            libc::SYS_kcmp,
            file.0.as_raw(),
            epoll.0.as_raw(),
            KCMP_EPOLL_TFD,
            i64::from(file.1),
            slot.as_ptr(),
        )
    };
    Ok(check(result)? == 0)
}

fn fcntl(fd: BorrowedFd<'_>, command: i32, argument: i32) -> io::Result<i32> {
    // SAFETY: callers pass commands that take an integer or nothing.
    let result = unsafe { libc::fcntl(fd.as_raw_fd(), command, argument) };
    check(result).map(|_| result)
}

/// Grows this process's fd table to `descriptors` entries, or to RLIMIT_NOFILE, by briefly duplicating `any`.
///
/// Otherwise the kernel doubles the table when it is full. In a multithreaded process this blocks the thread that needs
/// the new fd for an RCU grace period: tens of milliseconds.
///
/// # Errors
/// As dup(2).
pub fn grow_table(any: BorrowedFd<'_>, descriptors: u32) -> io::Result<()> {
    let (limit, _) = nix::sys::resource::getrlimit(nix::sys::resource::Resource::RLIMIT_NOFILE)?;
    let last = u64::from(descriptors).min(limit).saturating_sub(1);
    // SAFETY: this only duplicates the descriptor.
    owned(unsafe { libc::fcntl(any.as_raw_fd(), libc::F_DUPFD_CLOEXEC, last) }).map(drop)
}

/// `F_GETFL`: access mode and status flags.
pub fn status_flags(fd: BorrowedFd<'_>) -> io::Result<i32> {
    fcntl(fd, libc::F_GETFL, 0)
}

/// `F_SETFL`. Flags that can't be changed are ignored by the kernel.
pub fn set_status_flags(fd: BorrowedFd<'_>, flags: i32) -> io::Result<()> {
    fcntl(fd, libc::F_SETFL, flags).map(drop)
}

/// `F_SETFD`.
pub(crate) fn set_close_on_exec(fd: BorrowedFd<'_>, on: bool) -> io::Result<()> {
    fcntl(fd, libc::F_SETFD, if on { libc::FD_CLOEXEC } else { 0 }).map(drop)
}

/// `F_GETSIG`: the signal sent when I/O is possible; 0 means SIGIO without siginfo.
pub fn io_signal(fd: BorrowedFd<'_>) -> io::Result<i32> {
    // F_GETSIG; libc doesn't have it for every target.
    fcntl(fd, 11, 0)
}

/// `F_SETSIG`.
pub fn set_io_signal(fd: BorrowedFd<'_>, signal: i32) -> io::Result<()> {
    fcntl(fd, 10, signal).map(drop)
}

/// The recipient of a descriptor's I/O signals (`F_GETOWN_EX`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// One thread.
    Thread(Pid),
    /// A process.
    Process(Pid),
    /// A process group.
    Group(Pid),
}

#[repr(C)]
struct OwnerEx {
    kind: i32,
    pid: i32,
}

/// `F_GETOWN_EX`; `None` when no owner is set.
pub fn io_owner(fd: BorrowedFd<'_>) -> io::Result<Option<Owner>> {
    let mut owner = OwnerEx { kind: 0, pid: 0 };
    // SAFETY: F_GETOWN_EX (16) writes a struct f_owner_ex, which OwnerEx is.
    check(unsafe { libc::fcntl(fd.as_raw_fd(), 16, &raw mut owner) })?;
    let pid = Pid::from_raw(owner.pid);
    Ok(match (owner.pid, owner.kind) {
        (0, _) => None,
        (_, 0) => Some(Owner::Thread(pid)),
        (_, 1) => Some(Owner::Process(pid)),
        _ => Some(Owner::Group(pid)),
    })
}

/// `F_SETOWN_EX`.
pub fn set_io_owner(fd: BorrowedFd<'_>, owner: Owner) -> io::Result<()> {
    let (kind, pid) = match owner {
        Owner::Thread(pid) => (0, pid),
        Owner::Process(pid) => (1, pid),
        Owner::Group(pid) => (2, pid),
    };
    let owner = OwnerEx { kind, pid: pid.as_raw() };
    // SAFETY: F_SETOWN_EX (15) reads a struct f_owner_ex, which OwnerEx is.
    check(unsafe { libc::fcntl(fd.as_raw_fd(), 15, &raw const owner) }).map(drop)
}

/// `F_GETPIPE_SZ` in bytes.
pub fn pipe_capacity(fd: BorrowedFd<'_>) -> io::Result<usize> {
    let bytes = fcntl(fd, libc::F_GETPIPE_SZ, 0)?;
    usize::try_from(bytes).map_err(|_| io::Error::from_raw_os_error(libc::EINVAL))
}

/// `F_SETPIPE_SZ`.
pub fn set_pipe_capacity(fd: BorrowedFd<'_>, bytes: usize) -> io::Result<()> {
    let bytes = i32::try_from(bytes).map_err(|_| io::Error::from_raw_os_error(libc::EINVAL))?;
    fcntl(fd, libc::F_SETPIPE_SZ, bytes).map(drop)
}

/// Takes a shared or exclusive `flock(2)` lock without blocking.
pub fn flock(fd: BorrowedFd<'_>, exclusive: bool) -> io::Result<()> {
    let operation = if exclusive { libc::LOCK_EX } else { libc::LOCK_SH } | libc::LOCK_NB;
    // SAFETY: flock takes two integers.
    check(unsafe { libc::flock(fd.as_raw_fd(), operation) }).map(drop)
}

pub(crate) fn lock_record(write: bool, start: i64, length: i64) -> libc::flock {
    libc::flock {
        l_type: if write { libc::F_WRLCK } else { libc::F_RDLCK } as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: start,
        l_len: length,
        l_pid: 0,
    }
}

/// Encodes a `struct flock` that locks a range, for an injected system call.
pub fn lock_record_bytes(write: bool, start: i64, length: i64) -> [u8; size_of::<libc::flock>()] {
    record_bytes(lock_record(write, start, length))
}

/// Encodes a `struct flock` that unlocks a range.
pub fn unlock_record_bytes(start: i64, length: i64) -> [u8; size_of::<libc::flock>()] {
    record_bytes(libc::flock { l_type: libc::F_UNLCK as libc::c_short, ..lock_record(false, start, length) })
}

fn record_bytes(lock: libc::flock) -> [u8; size_of::<libc::flock>()] {
    let mut bytes = [0; size_of::<libc::flock>()];
    // l_type and l_whence are two shorts; l_start, l_len and l_pid follow at the alignment of off_t.
    bytes[0..2].copy_from_slice(&lock.l_type.to_ne_bytes());
    bytes[2..4].copy_from_slice(&lock.l_whence.to_ne_bytes());
    bytes[8..16].copy_from_slice(&lock.l_start.to_ne_bytes());
    bytes[16..24].copy_from_slice(&lock.l_len.to_ne_bytes());
    bytes
}

/// The fields of `stat(2)` that are needed here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status {
    /// Device that the inode is on.
    pub device: u64,
    /// Inode number.
    pub inode: u64,
    /// Type and permissions.
    pub mode: u32,
    /// Hard links.
    pub links: u64,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// The device number of a device file (`st_rdev`).
    pub special: u64,
    /// Size in bytes.
    pub size: u64,
    /// Allocated bytes, which exclude holes.
    pub allocated: u64,
    /// Modification time in nanoseconds since the Unix epoch.
    pub modified_ns: i64,
}

impl Status {
    /// The file type bits of `mode`.
    pub fn file_type(&self) -> u32 {
        self.mode & libc::S_IFMT
    }

    fn from_raw(raw: &libc::stat) -> Status {
        Status {
            device: raw.st_dev,
            inode: raw.st_ino,
            mode: raw.st_mode,
            links: raw.st_nlink,
            uid: raw.st_uid,
            gid: raw.st_gid,
            special: raw.st_rdev,
            size: u64::try_from(raw.st_size).unwrap_or(0),
            allocated: u64::try_from(raw.st_blocks).unwrap_or(0) * 512,
            modified_ns: raw.st_mtime.saturating_mul(1_000_000_000).saturating_add(raw.st_mtime_nsec),
        }
    }
}

/// Size of a `struct stat`.
pub const STATUS_BYTES: usize = size_of::<libc::stat>();

/// Extracts mode and inode from a `struct stat` filled by an injected fstat(2); zeros if `bytes` is too short.
pub fn mode_and_inode(bytes: &[u8]) -> (u32, u64) {
    let part = |at: usize| bytes.get(at..);
    let inode = part(std::mem::offset_of!(libc::stat, st_ino)).and_then(|rest| rest.first_chunk::<8>());
    let mode = part(std::mem::offset_of!(libc::stat, st_mode)).and_then(|rest| rest.first_chunk::<4>());
    (mode.map_or(0, |mode| u32::from_ne_bytes(*mode)), inode.map_or(0, |inode| u64::from_ne_bytes(*inode)))
}

/// `fstat(2)`.
pub fn status(fd: BorrowedFd<'_>) -> io::Result<Status> {
    raw_status(fd).map(|raw| Status::from_raw(&raw))
}

pub(crate) fn raw_status(fd: BorrowedFd<'_>) -> io::Result<libc::stat> {
    let mut raw = MaybeUninit::<libc::stat>::zeroed();
    // SAFETY: the kernel fills a struct stat, and the pointer refers to one.
    check(unsafe { libc::fstat(fd.as_raw_fd(), raw.as_mut_ptr()) })?;
    // SAFETY: the struct was zeroed and then filled by the kernel.
    Ok(unsafe { raw.assume_init() })
}

/// `fstatat(2)`. An empty name means the directory descriptor itself.
pub fn status_at(directory: BorrowedFd<'_>, name: &CStr, follow: bool) -> io::Result<Status> {
    let mut raw = MaybeUninit::<libc::stat>::zeroed();
    let flags = if follow { 0 } else { libc::AT_SYMLINK_NOFOLLOW } | libc::AT_EMPTY_PATH;
    // SAFETY: the name is NUL-terminated; the kernel fills a struct stat, and the pointer refers to one.
    check(unsafe { libc::fstatat(directory.as_raw_fd(), name.as_ptr(), raw.as_mut_ptr(), flags) })?;
    // SAFETY: the struct was zeroed and then filled by the kernel.
    Ok(Status::from_raw(unsafe { raw.assume_init_ref() }))
}

/// `readlinkat(2)`: returns the part of `buffer` that holds the link's target.
pub fn read_link_at<'b>(directory: BorrowedFd<'_>, name: &CStr, buffer: &'b mut [u8]) -> io::Result<&'b [u8]> {
    // SAFETY: the name is NUL-terminated; the kernel writes at most the buffer's length into it.
    let result =
        unsafe { libc::readlinkat(directory.as_raw_fd(), name.as_ptr(), buffer.as_mut_ptr().cast(), buffer.len()) };
    let length = counted(result)?;
    Ok(&buffer[..length])
}

/// The type of the file system that a file is on (`f_type` of statfs(2)).
pub fn file_system(fd: BorrowedFd<'_>) -> io::Result<i64> {
    let mut raw = MaybeUninit::<libc::statfs>::zeroed();
    // SAFETY: the kernel fills a struct statfs, and the pointer refers to one.
    check(unsafe { libc::fstatfs(fd.as_raw_fd(), raw.as_mut_ptr()) })?;
    // SAFETY: the struct was zeroed and then filled by the kernel.
    Ok(unsafe { raw.assume_init_ref() }.f_type)
}

/// `fchmod(2)`.
pub fn set_mode(fd: BorrowedFd<'_>, mode: u32) -> io::Result<()> {
    // SAFETY: fchmod takes two integers.
    check(unsafe { libc::fchmod(fd.as_raw_fd(), mode & 0o7777) }).map(drop)
}

/// `fchown(2)`.
pub fn set_owner(fd: BorrowedFd<'_>, uid: u32, gid: u32) -> io::Result<()> {
    // SAFETY: fchown takes three integers.
    check(unsafe { libc::fchown(fd.as_raw_fd(), uid, gid) }).map(drop)
}

/// `ftruncate(2)`.
pub fn set_size(fd: BorrowedFd<'_>, size: u64) -> io::Result<()> {
    let size = i64::try_from(size).map_err(|_| io::Error::from_raw_os_error(libc::EFBIG))?;
    // SAFETY: ftruncate takes two integers.
    check(unsafe { libc::ftruncate(fd.as_raw_fd(), size) }).map(drop)
}

/// Major and minor number of a device.
pub fn device_numbers(device: u64) -> (u32, u32) {
    (libc::major(device), libc::minor(device))
}

/// The target of `/proc/self/fd/FD`.
pub fn link_of(fd: BorrowedFd<'_>) -> io::Result<OsString> {
    std::fs::read_link(format!("/proc/self/fd/{}", fd.as_raw_fd())).map(|path| path.into_os_string())
}

/// `openat(2)` with raw flags; `O_CLOEXEC` is added. Relative paths start at `directory` if there is one.
pub fn open_at(directory: Option<BorrowedFd<'_>>, path: &OsStr, flags: i32, mode: u32) -> io::Result<OwnedFd> {
    let path = c_string(path)?;
    let directory = directory.map_or(libc::AT_FDCWD, |fd| fd.as_raw_fd());
    // SAFETY: the path is NUL-terminated.
    owned(unsafe { libc::openat(directory, path.as_ptr(), flags | libc::O_CLOEXEC, mode) })
}

/// Reopens a descriptor's file, which creates a new open file description.
pub fn reopen(fd: BorrowedFd<'_>, flags: i32) -> io::Result<OwnedFd> {
    open_at(None, OsStr::new(&format!("/proc/self/fd/{}", fd.as_raw_fd())), flags, 0)
}

/// `renameat(2)` inside one directory.
pub fn rename_at(directory: BorrowedFd<'_>, from: &OsStr, to: &OsStr) -> io::Result<()> {
    let (from, to, directory) = (c_string(from)?, c_string(to)?, directory.as_raw_fd());
    // SAFETY: both paths are NUL-terminated.
    check(unsafe { libc::renameat(directory, from.as_ptr(), directory, to.as_ptr()) }).map(drop)
}

/// `mkfifo(3)` with mode 0600.
pub fn make_fifo(path: &Path) -> io::Result<()> {
    nix::unistd::mkfifo(path, nix::sys::stat::Mode::S_IRUSR | nix::sys::stat::Mode::S_IWUSR)?;
    Ok(())
}

/// `unlinkat(2)`: removes a file or an empty directory.
pub fn remove_at(directory: BorrowedFd<'_>, path: &OsStr, is_directory: bool) -> io::Result<()> {
    let path = c_string(path)?;
    let flags = if is_directory { libc::AT_REMOVEDIR } else { 0 };
    // SAFETY: the path is NUL-terminated.
    check(unsafe { libc::unlinkat(directory.as_raw_fd(), path.as_ptr(), flags) }).map(drop)
}

/// `mkdirat(2)`.
pub fn make_directory_at(directory: BorrowedFd<'_>, path: &OsStr, mode: u32) -> io::Result<()> {
    let path = c_string(path)?;
    // SAFETY: the path is NUL-terminated.
    check(unsafe { libc::mkdirat(directory.as_raw_fd(), path.as_ptr(), mode) }).map(drop)
}

/// Sets owner (user, group) and permissions of the file that an O_PATH descriptor refers to; not for symbolic links.
pub fn set_owner_and_mode(node: BorrowedFd<'_>, owner: Option<(u32, u32)>, mode: u32) -> io::Result<()> {
    let number = node.as_raw_fd();
    if let Some((uid, gid)) = owner {
        // SAFETY: the path is a NUL-terminated literal; an empty path refers to the fd itself.
        check(unsafe { libc::fchownat(number, c"".as_ptr(), uid, gid, libc::AT_EMPTY_PATH) })?;
    }
    // fchmodat2(2), which takes AT_EMPTY_PATH; libc doesn't have its number on every target.
    const SYS_FCHMODAT2: libc::c_long = 452;
    // SAFETY: the path is a NUL-terminated literal; an empty path refers to the fd itself.
    let result = unsafe { libc::syscall(SYS_FCHMODAT2, number, c"".as_ptr(), mode & 0o7777, libc::AT_EMPTY_PATH) };
    match check(result) {
        Err(error) if error.raw_os_error() == Some(libc::ENOSYS) => set_mode_through_proc(node, mode),
        result => result.map(drop),
    }
}

/// Before Linux 6.6, only its link in proc leads from an O_PATH descriptor to chmod(2). The caller may be in a job's
/// mount namespace, whose /proc doesn't list it, so this makes a detached mount.
fn set_mode_through_proc(node: BorrowedFd<'_>, mode: u32) -> io::Result<()> {
    // linux/mount.h
    const CLOEXEC: libc::c_uint = 1;
    const FSCONFIG_CMD_CREATE: libc::c_uint = 6;
    // SAFETY: the name is a NUL-terminated literal.
    let context = owned(unsafe { libc::syscall(libc::SYS_fsopen, c"proc".as_ptr(), CLOEXEC) })?;
    let none = std::ptr::null::<libc::c_char>();
    // SAFETY: this command takes neither a key nor a value.
    check(unsafe { libc::syscall(libc::SYS_fsconfig, context.as_raw_fd(), FSCONFIG_CMD_CREATE, none, none, 0) })?;
    // SAFETY: fsmount takes three integers.
    let proc = owned(unsafe { libc::syscall(libc::SYS_fsmount, context.as_raw_fd(), CLOEXEC, 0) })?;
    let link = c_string(OsStr::new(&format!("thread-self/fd/{}", node.as_raw_fd())))?;
    // SAFETY: the path is NUL-terminated.
    check(unsafe { libc::fchmodat(proc.as_raw_fd(), link.as_ptr(), mode & 0o7777, 0) }).map(drop)
}

/// Whether the caller may create files in a directory.
pub fn is_writable(path: &CStr) -> bool {
    // SAFETY: the path is NUL-terminated.
    unsafe { libc::access(path.as_ptr(), libc::W_OK | libc::X_OK) == 0 }
}

/// `lseek(2)` with SEEK_SET.
pub fn seek(fd: BorrowedFd<'_>, offset: i64) -> io::Result<()> {
    // SAFETY: lseek takes three integers.
    check(unsafe { libc::lseek(fd.as_raw_fd(), offset, libc::SEEK_SET) }).map(drop)
}

/// `pipe2(2)`: read end, write end. `O_CLOEXEC` is added.
pub fn pipe(flags: i32) -> io::Result<(OwnedFd, OwnedFd)> {
    let mut ends = [-1; 2];
    // SAFETY: the kernel writes two descriptor numbers into an array of two.
    check(unsafe { libc::pipe2(ends.as_mut_ptr(), flags | libc::O_CLOEXEC) })?;
    Ok((owned(ends[0])?, owned(ends[1])?))
}

/// `tee(2)`: copies up to `length` bytes from one pipe to another, without consuming them or blocking.
pub fn tee(from: BorrowedFd<'_>, to: BorrowedFd<'_>, length: usize) -> io::Result<usize> {
    // SAFETY: tee takes integers only.
    let result = unsafe { libc::tee(from.as_raw_fd(), to.as_raw_fd(), length, libc::SPLICE_F_NONBLOCK) };
    counted(result)
}

/// `FIONREAD`: bytes that can be read.
pub fn bytes_waiting(fd: BorrowedFd<'_>) -> io::Result<usize> {
    let mut count: libc::c_int = 0;
    // SAFETY: FIONREAD writes an int, and the pointer refers to one.
    check(unsafe { libc::ioctl(fd.as_raw_fd(), libc::FIONREAD, &raw mut count) })?;
    Ok(usize::try_from(count).unwrap_or(0))
}

/// `read(2)`.
pub fn read(fd: BorrowedFd<'_>, buffer: &mut [u8]) -> io::Result<usize> {
    // SAFETY: the kernel writes at most the buffer's length into it.
    let result = unsafe { libc::read(fd.as_raw_fd(), buffer.as_mut_ptr().cast(), buffer.len()) };
    counted(result)
}

/// `write(2)`.
pub fn write(fd: BorrowedFd<'_>, data: &[u8]) -> io::Result<usize> {
    // SAFETY: the kernel reads at most the slice's length from it.
    let result = unsafe { libc::write(fd.as_raw_fd(), data.as_ptr().cast(), data.len()) };
    counted(result)
}

/// A descriptor's current events (`poll(2)` with a zero timeout).
pub fn readiness(fd: BorrowedFd<'_>, events: i16) -> io::Result<i16> {
    let mut entry = libc::pollfd { fd: fd.as_raw_fd(), events, revents: 0 };
    // SAFETY: the pointer refers to one valid pollfd, and the count is 1.
    check(unsafe { libc::poll(&raw mut entry, 1, 0) })?;
    Ok(entry.revents)
}

/// `getdents64(2)`: reads the next entries of a directory, and returns their length in bytes; 0 at the end.
pub fn read_directory(directory: BorrowedFd<'_>, buffer: &mut [u8]) -> io::Result<usize> {
    // SAFETY: the kernel writes at most the buffer's length into it.
    let result =
        unsafe { libc::syscall(libc::SYS_getdents64, directory.as_raw_fd(), buffer.as_mut_ptr(), buffer.len()) };
    Ok(usize::try_from(check(result)?).unwrap_or(0))
}

/// The numeric names in a directory such as /proc/PID/fd or /proc/PID/task, unsorted.
pub fn numeric_entries(directory: BorrowedFd<'_>) -> io::Result<Vec<RawFd>> {
    let mut numbers = Vec::new();
    let mut buffer = vec![0u8; 1 << 16];
    // An earlier listing may have left the descriptor's position at the end.
    seek(directory, 0)?;
    loop {
        let length = read_directory(directory, &mut buffer)?;
        if length == 0 {
            return Ok(numbers);
        }
        let mut rest = &buffer[..length];
        // struct linux_dirent64: ino u64, off i64, reclen u16, type u8, name with its zero byte.
        while rest.len() > 19 {
            let size = usize::from(u16::from_ne_bytes([rest[16], rest[17]]));
            if size <= 19 || size > rest.len() {
                return Err(io::Error::from_raw_os_error(libc::EIO));
            }
            let name = &rest[19..size];
            let digits = name.iter().position(|byte| *byte == 0).unwrap_or(name.len());
            if let Some(number) = std::str::from_utf8(&name[..digits]).ok().and_then(|text| text.parse().ok()) {
                numbers.push(number);
            }
            rest = &rest[size..];
        }
    }
}

/// Sets the effective UID and GID of the calling thread only. The real and saved IDs stay, so it can switch back.
pub fn set_thread_identity(uid: u32, gid: u32) -> io::Result<()> {
    let keep = u32::MAX;
    if uid == 0 {
        // Back to root first: only root may change the group.
        // SAFETY: setresuid takes three integers; the raw call changes this thread only.
        check(unsafe { libc::syscall(libc::SYS_setresuid, keep, uid, keep) })?;
    }
    // SAFETY: setresgid takes three integers; the raw call changes this thread only.
    check(unsafe { libc::syscall(libc::SYS_setresgid, keep, gid, keep) })?;
    // SAFETY: setresuid takes three integers; the raw call changes this thread only.
    check(unsafe { libc::syscall(libc::SYS_setresuid, keep, uid, keep) }).map(drop)
}

/// Restores root's file access permissions after [`set_thread_identity`] (setfsuid(2)).
pub fn set_fsuid_root() {
    // SAFETY: setfsuid takes an integer, and changes this thread only.
    unsafe { libc::setfsuid(0) };
}

#[cfg(test)]
mod tests;
