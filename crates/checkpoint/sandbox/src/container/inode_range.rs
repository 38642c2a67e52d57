//! Chooses the high bits of the inode numbers that an image's files have in a container's root.
//!
//! overlayfs numbers its lower file systems from the top, beginning with 1, and adds that number to each inode number.
//! So empty layers on file systems of their own select a range. Where the number goes depends on all layers:
//!
//! * If they are on ext4, whose inode numbers have 32 bits, it begins at bit 33. The result fits into the 53 bits of
//!   JavaScript's numbers. The empty layers must then be on ext4 too, and each needs a loop device.
//! * Otherwise it takes the highest bits, as many as the last one needs. Layers above and below the image select a prefix:
//!   1, 01, 11, 001, 011 and so on. Each ends with a set bit, so no two are equal when they are padded with zeros.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;

use sys::fs::loop_device::LoopDevice;
use sys::libc;
use sys::namespaces::mounts;

/// The empty layers for one range.
pub(super) struct Padding {
    layers: Vec<OwnedFd>,
    above: usize,
}

impl Padding {
    /// Mounts them on the image's `top` layer, in a mount namespace that is about to end.
    pub fn mount(range: u8, top: BorrowedFd<'_>, writable: BorrowedFd<'_>) -> io::Result<Padding> {
        let is_ext4 = |layer| sys::fd::file_system(layer).is_ok_and(|kind| kind == libc::EXT4_SUPER_MAGIC);
        let attach = |layer: OwnedFd| mounts::attach(layer.as_fd(), top, b"").map(|()| layer);
        if range > 0 && is_ext4(top) && is_ext4(writable) {
            let image = empty_ext4()?;
            let empty = |_| {
                let device = LoopDevice::attach(image.as_fd())?;
                attach(mounts::make("ext4", device.path().as_os_str().as_bytes(), b"ro")?)
            };
            return Ok(Padding { layers: (0..range).map(empty).collect::<io::Result<_>>()?, above: range.into() });
        }
        let ordinal = usize::from(range) + 1;
        let first_of_length = 1 << ordinal.ilog2();
        let above = 2 * (ordinal - first_of_length);
        let empty = |_| attach(mounts::make("tmpfs", b"padding", b"")?);
        Ok(Padding { layers: (0..above.max(first_of_length - 1)).map(empty).collect::<io::Result<_>>()?, above })
    }

    /// All lower layers, bottom first.
    pub fn around<'a>(&'a self, image: &'a [impl AsFd]) -> Vec<BorrowedFd<'a>> {
        let (above, below) = self.layers.split_at(self.above);
        let [above, below] = [above, below].map(|layers| layers.iter().map(AsFd::as_fd));
        below.chain(image.iter().map(AsFd::as_fd)).chain(above).collect()
    }
}

/// The smallest image that can be mounted read-only: revision 0, with 8 blocks of 1 KiB and 16 inodes. The layout is that of
/// Linux's Documentation/filesystems/ext4.
fn empty_ext4() -> io::Result<File> {
    const BLOCK: u32 = 1024;
    let (block_bitmap, inode_bitmap, inodes, entries) = (3, 4, 5, 7);
    let parts: [(u32, &[u32]); 7] = [
        // The superblock: the numbers of inodes and blocks, the first data block, and the sizes of the only group.
        (BLOCK, &[16, 8, 0, 0, 0, 1, 0, 0, 8 * BLOCK, 8 * BLOCK, 16]),
        // Its magic number, and the state "clean". overlayfs wants a UUID.
        (BLOCK + 0x38, &[0x0001_ef53]),
        (BLOCK + 0x68, &[u32::from_le_bytes(*b"migd")]),
        // The group's descriptor.
        (2 * BLOCK, &[block_bitmap, inode_bitmap, inodes]),
        // Inode 2, the root: its mode, size, two links, sectors and block.
        (inodes * BLOCK + 128, &[libc::S_IFDIR | 0o755, BLOCK, 0, 0, 0, 0, 2 << 16, 2, 0, 0, entries]),
        // Its entries: the inode, the lengths of the entry and of its name, and the name.
        (entries * BLOCK, &[2, 12 | 1 << 16, u32::from_le_bytes(*b".\0\0\0")]),
        (entries * BLOCK + 12, &[2, (BLOCK - 12) | 2 << 16, u32::from_le_bytes(*b"..\0\0")]),
    ];
    let image = sys::memory::memfd::create(c"padding")?;
    image.set_len((8 * BLOCK).into())?;
    for (at, words) in parts {
        image.write_all_at(&Vec::from_iter(words.iter().flat_map(|word| word.to_le_bytes())), at.into())?;
    }
    Ok(image)
}
