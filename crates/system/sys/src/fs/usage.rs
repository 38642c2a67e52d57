//! Queries and discards the free space of a file system.

use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd};

use crate::errno::check;

/// The free blocks and inodes of a file system.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Free {
    /// `f_bfree` of statfs(2), modulo 2^32.
    pub blocks: u64,
    /// `f_ffree` of statfs(2).
    pub inodes: u64,
}

/// `struct ustat`.
#[repr(C)]
#[derive(Default)]
struct Ustat {
    blocks: u32,
    inodes: u64,
    names: [u8; 12],
}

/// Queries the file system on a device, in whichever namespace it is mounted. Unlike statfs(2), this needs no
/// descriptor, which would keep it mounted.
///
/// # Errors
/// As ustat(2): `EINVAL` if the device isn't mounted.
pub fn free(device: u64) -> io::Result<Free> {
    let mut found = Ustat::default();
    // SAFETY: the kernel writes a `struct ustat`, whose layout `Ustat` has.
    check(unsafe { libc::syscall(libc::SYS_ustat, device, &raw mut found) })?;
    Ok(Free { blocks: found.blocks.into(), inodes: found.inodes })
}

/// Discards the free blocks in a byte range of the file system that contains `file`.
///
/// # Errors
/// As the `FITRIM` ioctl.
pub fn trim(file: BorrowedFd<'_>, bytes: Range<u64>) -> io::Result<()> {
    // linux/fs.h
    const FITRIM: libc::Ioctl = 0xc018_5879;
    let mut range = [bytes.start, bytes.end.saturating_sub(bytes.start), 0];
    // SAFETY: the kernel reads and writes a `struct fstrim_range`, which is three `u64`.
    check(unsafe { libc::ioctl(file.as_raw_fd(), FITRIM, &raw mut range) }).map(drop)
}

const _: () = assert!(size_of::<Ustat>() == 32);
