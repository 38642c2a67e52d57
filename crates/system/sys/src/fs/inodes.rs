//! Creating directories, device nodes and links; timestamps and extended attributes.

use std::ffi::{CStr, OsStr};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use crate::errno::{check, counted};
use crate::fd::{self, c_string};

/// The longest value of an extended attribute (XATTR_SIZE_MAX), and the longest list of names (XATTR_LIST_MAX).
const ATTRIBUTE_BYTES: usize = 64 << 10;

/// `mkdir(2)`.
pub fn make_directory(path: &OsStr) -> io::Result<()> {
    let path = c_string(path)?;
    // SAFETY: the path is NUL-terminated.
    check(unsafe { libc::mkdir(path.as_ptr(), 0o700) }).map(drop)
}

/// `mknod(2)`: `kind` is S_IFREG, S_IFCHR, S_IFIFO or S_IFSOCK. The device number is used only for S_IFCHR.
pub fn make_node(path: &OsStr, kind: u32, (major, minor): (u32, u32)) -> io::Result<()> {
    let path = c_string(path)?;
    // SAFETY: the path is NUL-terminated.
    check(unsafe { libc::mknod(path.as_ptr(), kind | 0o600, libc::makedev(major, minor)) }).map(drop)
}

/// Creates a hard link to an open file (`linkat(2)` with AT_EMPTY_PATH).
pub fn link(file: BorrowedFd<'_>, path: &OsStr) -> io::Result<()> {
    let path = c_string(path)?;
    // SAFETY: both paths are NUL-terminated; an empty path refers to the fd itself.
    let result =
        unsafe { libc::linkat(file.as_raw_fd(), c"".as_ptr(), libc::AT_FDCWD, path.as_ptr(), libc::AT_EMPTY_PATH) };
    check(result).map(drop)
}

/// `renameat2(2)` with RENAME_NOREPLACE, inside one directory. `EINVAL` on a file system that doesn't support it.
pub fn rename_no_replace(directory: BorrowedFd<'_>, from: &OsStr, to: &OsStr) -> io::Result<()> {
    let (from, to, directory) = (c_string(from)?, c_string(to)?, directory.as_raw_fd());
    let flags = libc::RENAME_NOREPLACE;
    // SAFETY: both paths are NUL-terminated.
    check(unsafe { libc::syscall(libc::SYS_renameat2, directory, from.as_ptr(), directory, to.as_ptr(), flags) })
        .map(drop)
}

/// The target of the symbolic link that an `O_PATH` descriptor refers to.
pub fn link_target(link: BorrowedFd<'_>) -> io::Result<Vec<u8>> {
    let mut buffer = vec![0; libc::PATH_MAX as usize];
    let length = fd::read_link_at(link, c"", &mut buffer)?.len();
    buffer.truncate(length);
    Ok(buffer)
}

/// A file's timestamps, in nanoseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Times {
    /// Access time.
    pub accessed_ns: i64,
    /// Modification time.
    pub modified_ns: i64,
}

const SECOND_NS: i64 = 1_000_000_000;

/// A file's access and modification times.
pub fn times(fd: BorrowedFd<'_>) -> io::Result<Times> {
    let raw = fd::raw_status(fd)?;
    let time = |seconds: i64, rest: i64| seconds.saturating_mul(SECOND_NS).saturating_add(rest);
    Ok(Times { accessed_ns: time(raw.st_atime, raw.st_atime_nsec), modified_ns: time(raw.st_mtime, raw.st_mtime_nsec) })
}

fn timespec(ns: i64) -> libc::timespec {
    libc::timespec { tv_sec: ns.div_euclid(SECOND_NS), tv_nsec: ns.rem_euclid(SECOND_NS) }
}

/// `futimens(2)`.
pub fn set_times(fd: BorrowedFd<'_>, times: Times) -> io::Result<()> {
    let both = [timespec(times.accessed_ns), timespec(times.modified_ns)];
    // SAFETY: the kernel reads two timespecs, and the array has two.
    check(unsafe { libc::futimens(fd.as_raw_fd(), both.as_ptr()) }).map(drop)
}

/// All extended attributes that can be read, by name. Empty on a file system without any.
pub fn attributes(fd: BorrowedFd<'_>) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let fd = fd.as_raw_fd();
    // SAFETY: the kernel writes at most the buffer's length into it.
    let list = |into: &mut [u8]| counted(unsafe { libc::flistxattr(fd, into.as_mut_ptr().cast(), into.len()) });
    read_attributes(list, |name, into| {
        // SAFETY: the name is NUL-terminated; the kernel writes at most the buffer's length into it.
        counted(unsafe { libc::fgetxattr(fd, name.as_ptr(), into.as_mut_ptr().cast(), into.len()) })
    })
}

fn read_attributes(
    list: impl Fn(&mut [u8]) -> io::Result<usize>,
    get: impl Fn(&CStr, &mut [u8]) -> io::Result<usize>,
) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
    // Most files have no attributes, so query the size before allocating a buffer.
    match list(&mut []) {
        Err(error) if error.raw_os_error() != Some(libc::EOPNOTSUPP) => return Err(error),
        Ok(0) | Err(_) => return Ok(Vec::new()),
        Ok(_) => {}
    }
    let mut names = vec![0u8; ATTRIBUTE_BYTES];
    let length = list(&mut names)?;
    let mut found = Vec::new();
    for name in names[..length].split_inclusive(|byte| *byte == 0) {
        let Ok(name) = CStr::from_bytes_with_nul(name) else { continue };
        let mut value = vec![0u8; ATTRIBUTE_BYTES];
        // Some attributes are listed but not readable, even by root.
        let Ok(length) = get(name, &mut value) else { continue };
        value.truncate(length);
        found.push((name.to_bytes().to_vec(), value));
    }
    Ok(found)
}

/// `fsetxattr(2)`.
pub fn set_attribute(fd: BorrowedFd<'_>, name: &[u8], value: &[u8]) -> io::Result<()> {
    let name = std::ffi::CString::new(name).map_err(|_| io::Error::from_raw_os_error(libc::EINVAL))?;
    // SAFETY: the name is NUL-terminated; the kernel reads as many bytes as the slice has.
    let result = unsafe { libc::fsetxattr(fd.as_raw_fd(), name.as_ptr(), value.as_ptr().cast(), value.len(), 0) };
    check(result).map(drop)
}

/// `utimensat(2)` without following a symbolic link. `None` leaves the access time unchanged.
pub fn set_times_at(path: &OsStr, accessed_ns: Option<i64>, modified_ns: i64) -> io::Result<()> {
    let path = c_string(path)?;
    let both =
        [accessed_ns.map_or(libc::timespec { tv_sec: 0, tv_nsec: libc::UTIME_OMIT }, timespec), timespec(modified_ns)];
    // SAFETY: the path is NUL-terminated; the kernel reads two timespecs, and the array has two.
    check(unsafe { libc::utimensat(libc::AT_FDCWD, path.as_ptr(), both.as_ptr(), libc::AT_SYMLINK_NOFOLLOW) }).map(drop)
}

/// Like [`attributes`], for a path. A symbolic link is not followed.
pub fn attributes_at(path: &OsStr) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let path = c_string(path)?;
    // SAFETY: the path is NUL-terminated; the kernel writes at most the buffer's length into it.
    let list =
        |into: &mut [u8]| counted(unsafe { libc::llistxattr(path.as_ptr(), into.as_mut_ptr().cast(), into.len()) });
    read_attributes(list, |name, into| {
        // SAFETY: path and name are NUL-terminated; the kernel writes at most the buffer's length into it.
        counted(unsafe { libc::lgetxattr(path.as_ptr(), name.as_ptr(), into.as_mut_ptr().cast(), into.len()) })
    })
}

/// `lsetxattr(2)`.
pub fn set_attribute_at(path: &OsStr, name: &[u8], value: &[u8]) -> io::Result<()> {
    let (path, name) = (c_string(path)?, std::ffi::CString::new(name)?);
    // SAFETY: path and name are NUL-terminated; the kernel reads as many bytes as the slice has.
    check(unsafe { libc::lsetxattr(path.as_ptr(), name.as_ptr(), value.as_ptr().cast(), value.len(), 0) }).map(drop)
}

const ACL: &str = "system.posix_acl_access";

/// The access ACL of a file, which may be opened with `O_PATH`; empty if it has none.
pub fn acl(fd: BorrowedFd<'_>) -> io::Result<Vec<u8>> {
    let path = format!("/proc/self/fd/{}", fd.as_raw_fd());
    let mut value = Vec::with_capacity(ATTRIBUTE_BYTES);
    match rustix::fs::getxattr(path, ACL, rustix::buffer::spare_capacity(&mut value)) {
        Ok(_) | Err(rustix::io::Errno::NODATA | rustix::io::Errno::OPNOTSUPP) => Ok(value),
        Err(error) => Err(error.into()),
    }
}

/// Gives a file the result of [`acl`]. A symbolic link is not followed.
pub fn set_acl_at(path: &OsStr, acl: &[u8]) -> io::Result<()> {
    match set_attribute_at(path, ACL.as_bytes(), acl) {
        Err(error) if acl.is_empty() && error.raw_os_error() == Some(libc::EOPNOTSUPP) => Ok(()),
        set => set,
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn times_are_kept_before_and_after_1970() {
        let file = crate::memory::memfd::create(c"times").expect("a file");
        for ns in [-1_500_000_001, 0, 1_700_000_000_123_456_789] {
            let times = Times { accessed_ns: ns, modified_ns: ns - 7 };
            set_times(file.as_fd(), times).expect("it is ours");
            assert_eq!(super::times(file.as_fd()).expect("it is there"), times);
        }
    }
}
