//! Sets birth times in an unmounted image, because no system call can.
//!
//! The layout is that of the kernel's Documentation/filesystems/ext4, with the parameters that `image` formats with.
//! An inode lies within one sector, so a power failure leaves it whole.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use super::backing::Backing;
use crate::files::status::Time;

/// The position of `s_uuid` on the device.
const UUID_AT: u64 = 1024 + 0x68;
// The members of `struct ext4_inode`.
const GENERATION: usize = 0x64;
const CHECKSUM_HALVES: [usize; 2] = [0x7c, 0x82];
const CRTIME: usize = 0x90;
const CRTIME_EXTRA: usize = 0x94;

type Inode = [u8; 256];

/// Durably sets the birth times of these inodes, which must be in use.
pub(crate) fn set(device: &File, times: &[(u64, Time)]) -> io::Result<()> {
    let (position_of, mut uuid) = (Backing::read(device)?.inode_positions(device)?, [0; 16]);
    device.read_exact_at(&mut uuid, UUID_AT)?;
    for (number, Time(seconds, nanoseconds)) in times {
        let invalid = || io::Error::new(io::ErrorKind::InvalidData, format!("inode {number} is damaged"));
        let (at, number) = position_of(*number).zip(u32::try_from(*number).ok()).ok_or_else(invalid)?;
        let mut inode: Inode = [0; _];
        device.read_exact_at(&mut inode, at)?;
        if with_checksum(inode, number, &uuid) != inode {
            return Err(invalid());
        }
        // The seconds are a signed 32-bit number, and two bits beside the nanoseconds count its overflows.
        let epoch = (seconds.wrapping_add(1 << 31) >> 32) & 3;
        inode[CRTIME..][..4].copy_from_slice(&seconds.to_le_bytes()[..4]);
        inode[CRTIME_EXTRA..][..4].copy_from_slice(&((i64::from(*nanoseconds) << 2) | epoch).to_le_bytes()[..4]);
        device.write_all_at(&with_checksum(inode, number, &uuid), at)?;
    }
    device.sync_all()
}

fn with_checksum(mut inode: Inode, number: u32, uuid: &[u8]) -> Inode {
    CHECKSUM_HALVES.into_iter().for_each(|at| inode[at..][..2].fill(0));
    // ext4 omits the final inversion of CRC-32C.
    let checksum = !crc32c::crc32c(&[uuid, &number.to_le_bytes(), &inode[GENERATION..][..4], &inode].concat());
    for (at, half) in CHECKSUM_HALVES.into_iter().zip(checksum.to_le_bytes().chunks(2)) {
        inode[at..][..2].copy_from_slice(half);
    }
    inode
}
