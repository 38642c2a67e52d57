//! Chooses the high bits of the inode numbers that an image's files have in a container's root.
//!
//! overlayfs numbers its lower file systems from the top, beginning with 1. It puts that number into the highest bits
//! of each inode number, and uses as many bits as the last one needs. So empty layers above and below the image select
//! a prefix: 1, 01, 11, 001, 011 and so on. Each ends with a set bit, so no two are equal when they are padded with zeros.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use sys::namespaces::mounts;

/// The empty layers for one range.
pub(super) struct Padding {
    layers: Vec<OwnedFd>,
    above: usize,
}

impl Padding {
    /// Mounts them on `place`, in a mount namespace that is about to end.
    pub fn mount(range: u8, place: BorrowedFd<'_>) -> io::Result<Padding> {
        let ordinal = usize::from(range) + 1;
        let first_of_length = 1 << ordinal.ilog2();
        let above = 2 * (ordinal - first_of_length);
        let empty = |_| {
            let layer = mounts::make("tmpfs", b"padding", b"")?;
            mounts::attach(layer.as_fd(), place, b"").map(|()| layer)
        };
        Ok(Padding { layers: (0..above.max(first_of_length - 1)).map(empty).collect::<io::Result<_>>()?, above })
    }

    /// All lower layers, bottom first.
    pub fn around<'a>(&'a self, image: &'a [impl AsFd]) -> Vec<BorrowedFd<'a>> {
        let (above, below) = self.layers.split_at(self.above);
        let [above, below] = [above, below].map(|layers| layers.iter().map(AsFd::as_fd));
        below.chain(image.iter().map(AsFd::as_fd)).chain(above).collect()
    }
}
