//! memfds and other tmpfs files: creation, seals, holes and file capabilities.

use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd};

use rustix::fs::{StatVfsMountFlags, XattrFlags};

use crate::errno::{check, owned};

/// The extended attribute that holds a file's capabilities (capabilities(7)).
const CAPABILITIES: &CStr = c"security.capability";
/// A `struct vfs_cap_data` of revision 2 without any capability.
const NO_CAPABILITIES: [u8; 20] = [0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

/// Creates a memory file (close-on-exec, sealing allowed).
///
/// # Errors
/// As memfd_create(2).
pub fn create(name: &CStr) -> io::Result<File> {
    // SAFETY: the name is a terminated string that outlives the call.
    owned(unsafe { libc::memfd_create(name.as_ptr(), libc::MFD_CLOEXEC | libc::MFD_ALLOW_SEALING) }).map(File::from)
}

/// Like [`create`], backed by huge pages of `page_size` bytes.
///
/// # Errors
/// As memfd_create(2): `ENODEV` or `EINVAL` if the kernel has no such pages.
pub fn create_huge(name: &CStr, page_size: u64) -> io::Result<File> {
    let huge = libc::MFD_HUGETLB | (page_size.trailing_zeros() & libc::MFD_HUGE_MASK) << libc::MFD_HUGE_SHIFT;
    // SAFETY: the name is a terminated string that outlives the call.
    owned(unsafe { libc::memfd_create(name.as_ptr(), libc::MFD_CLOEXEC | libc::MFD_ALLOW_SEALING | huge) })
        .map(File::from)
}

/// A writable shared mapping of a file, for file systems that don't support write(2).
#[derive(Debug)]
pub struct SharedMapping {
    address: usize,
    bytes: usize,
}

impl SharedMapping {
    /// Maps the first `bytes` of a file, which must be a multiple of its page size.
    ///
    /// # Errors
    /// As mmap(2).
    pub fn new(file: impl AsFd, bytes: u64) -> io::Result<SharedMapping> {
        let bytes = usize::try_from(bytes).map_err(io::Error::other)?;
        let (protection, fd) = (libc::PROT_READ | libc::PROT_WRITE, file.as_fd().as_raw_fd());
        // SAFETY: a new mapping at an address of the kernel's choice.
        let start = unsafe { libc::mmap(std::ptr::null_mut(), bytes, protection, libc::MAP_SHARED, fd, 0) };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        Ok(SharedMapping { address: start.expose_provenance(), bytes })
    }

    /// The mapping's length.
    pub fn bytes(&self) -> u64 {
        self.bytes as u64
    }

    /// Writes at an offset. The kernel does the copy, so a failed page allocation gives an error instead of SIGBUS.
    ///
    /// # Errors
    /// `EFAULT` beyond the end of the mapping, or if a page can't be allocated.
    pub fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let fits = offset.checked_add(data.len() as u64).is_some_and(|end| end <= self.bytes());
        let write = || {
            crate::memory::vm::write_vectored(crate::Pid::this(), [(self.address as u64 + offset, data)].into_iter())
        };
        if fits && write()? == data.len() { Ok(()) } else { Err(io::Error::from_raw_os_error(libc::EFAULT)) }
    }
}

impl Drop for SharedMapping {
    fn drop(&mut self) {
        // SAFETY: `new` made the mapping with this length, and no reference into it exists.
        unsafe { libc::munmap(std::ptr::with_exposed_provenance_mut(self.address), self.bytes) };
    }
}

/// The seals (`F_SEAL_*`) of a file; 0 if it doesn't support sealing.
///
/// # Errors
/// As fcntl(2), except for `EINVAL`.
pub fn seals(file: impl AsFd) -> io::Result<u32> {
    // SAFETY: F_GET_SEALS takes no argument.
    let seals = unsafe { libc::fcntl(file.as_fd().as_raw_fd(), libc::F_GET_SEALS) };
    u32::try_from(seals).or_else(|_| match io::Error::last_os_error() {
        error if error.raw_os_error() == Some(libc::EINVAL) => Ok(0),
        error => Err(error),
    })
}

/// Adds seals to a memory file.
///
/// # Errors
/// As fcntl(2): `EBUSY` for `F_SEAL_WRITE` while there are writable shared mappings.
pub fn add_seals(file: impl AsFd, seals: u32) -> io::Result<()> {
    // SAFETY: F_ADD_SEALS takes an integer.
    let result = unsafe { libc::fcntl(file.as_fd().as_raw_fd(), libc::F_ADD_SEALS, seals) };
    check(result).map(drop)
}

/// The first run of data at or after `offset`: its start and end. `None` when there is none.
///
/// # Errors
/// As lseek(2).
pub fn next_data(file: impl AsFd, offset: u64) -> io::Result<Option<(u64, u64)>> {
    let fd = file.as_fd().as_raw_fd();
    let Some(start) = seek(fd, offset, libc::SEEK_DATA)? else { return Ok(None) };
    let Some(end) = seek(fd, start, libc::SEEK_HOLE)? else { return Ok(None) };
    Ok(Some((start, end)))
}

fn seek(fd: libc::c_int, offset: u64, whence: libc::c_int) -> io::Result<Option<u64>> {
    let offset = i64::try_from(offset).map_err(|_| io::Error::from_raw_os_error(libc::EOVERFLOW))?;
    // SAFETY: lseek takes integers only.
    let result = unsafe { libc::lseek(fd, offset, whence) };
    match u64::try_from(result) {
        Ok(position) => Ok(Some(position)),
        Err(_) => match io::Error::last_os_error() {
            error if error.raw_os_error() == Some(libc::ENXIO) => Ok(None),
            error => Err(error),
        },
    }
}

/// Allocates the pages of a range, without changing the file's size or content.
///
/// # Errors
/// As fallocate(2).
pub fn allocate(file: impl AsFd, offset: u64, length: u64) -> io::Result<()> {
    Ok(rustix::fs::fallocate(file, rustix::fs::FallocateFlags::KEEP_SIZE, offset, length)?)
}

/// Turns `start..end` of the file into a hole that reads as zeros.
///
/// # Errors
/// As fallocate(2).
pub fn punch_hole(file: impl AsFd, start: u64, end: u64) -> io::Result<()> {
    let overflow = |_| io::Error::from_raw_os_error(libc::EOVERFLOW);
    let (offset, length) = (i64::try_from(start).map_err(overflow)?, i64::try_from(end - start).map_err(overflow)?);
    let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
    // SAFETY: fallocate takes integers only.
    let result = unsafe { libc::fallocate(file.as_fd().as_raw_fd(), mode, offset, length) };
    check(result).map(drop)
}

/// Gives a file an empty set of capabilities. It waits for a write(2) that is in progress.
///
/// # Errors
/// As fsetxattr(2): `EEXIST` if the file has capabilities.
pub fn set_empty_capabilities(file: impl AsFd) -> io::Result<()> {
    Ok(rustix::fs::fsetxattr(file, CAPABILITIES, &NO_CAPABILITIES, XattrFlags::CREATE)?)
}

/// Whether a file has a set of capabilities, and that is empty.
pub fn has_empty_capabilities(file: impl AsFd) -> bool {
    // The kernel may convert them to revision 3, which appends a user ID.
    let mut value = [0; NO_CAPABILITIES.len() + 4];
    let sets = 4..NO_CAPABILITIES.len();
    rustix::fs::fgetxattr(file, CAPABILITIES, &mut value[..]).is_ok() && value[sets.clone()] == NO_CAPABILITIES[sets]
}

/// Removes a file's capabilities.
///
/// # Errors
/// As fremovexattr(2).
pub fn remove_capabilities(file: impl AsFd) -> io::Result<()> {
    Ok(rustix::fs::fremovexattr(file, CAPABILITIES)?)
}

/// Whether the file's mount records access times.
///
/// # Errors
/// As fstatvfs(3).
pub fn has_access_times(file: impl AsFd) -> io::Result<bool> {
    Ok(!rustix::fs::fstatvfs(file)?.f_flag.contains(StatVfsMountFlags::NOATIME))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    #[test]
    fn holes_and_seals() {
        let file = create(c"test").unwrap();
        file.set_len(5 << 12).unwrap();
        assert_eq!(next_data(&file, 0).unwrap(), None);
        file.write_all_at(b"x", 2 << 12).unwrap();
        file.write_all_at(b"x", 3 << 12).unwrap();
        assert_eq!(next_data(&file, 0).unwrap(), Some((2 << 12, 4 << 12)));
        punch_hole(&file, 2 << 12, 3 << 12).unwrap();
        assert_eq!(next_data(&file, 0).unwrap(), Some((3 << 12, 4 << 12)));
        assert_eq!(seals(&file).unwrap(), 0);
        add_seals(&file, libc::F_SEAL_GROW as u32).unwrap();
        assert_eq!(seals(&file).unwrap(), libc::F_SEAL_GROW as u32);
        assert!(file.set_len(6 << 12).is_err());
    }
}
