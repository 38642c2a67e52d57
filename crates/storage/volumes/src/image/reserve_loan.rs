//! Lets the copy of a full image use a part of the blocks that ext4 reserves for its own metadata.
//!
//! The same files need a few blocks more or less on another node, because their extents and directories are laid out
//! differently. Without a loan, a volume that its job has filled might not fit into its copy.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::image::Image;
use crate::image::backing::BLOCK_BYTES;

/// Half of the reserve of a large file system, in blocks.
const LOAN_MAX: u64 = 2048;

/// Lasts until it is dropped.
pub(crate) struct Loan {
    attribute: PathBuf,
    reserved: u64,
}

impl Loan {
    pub fn take(image: &Image) -> io::Result<Loan> {
        let attribute = attribute(image);
        let reserved = read(&attribute)?;
        fs::write(&attribute, (reserved - lent(reserved)).to_string())?;
        Ok(Loan { attribute, reserved })
    }

    /// The bytes that [`Loan::take`] would add to the free space.
    pub fn available_bytes(image: &Image) -> u64 {
        read(&attribute(image)).map_or(0, lent) * BLOCK_BYTES
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        // The `SpaceGuard` may have set a new limit meanwhile.
        if read(&self.attribute).is_ok_and(|now| now == self.reserved - lent(self.reserved))
            && let Err(error) = fs::write(&self.attribute, self.reserved.to_string())
        {
            tracing::warn!(%error, "can't reset a volume's reserved_clusters");
        }
    }
}

fn lent(reserved: u64) -> u64 {
    LOAN_MAX.min(reserved / 2)
}

fn attribute(image: &Image) -> PathBuf {
    Path::new("/sys/fs/ext4").join(image.device().file_name().unwrap_or_default()).join("reserved_clusters")
}

fn read(attribute: &Path) -> io::Result<u64> {
    fs::read_to_string(attribute)?.trim().parse().map_err(io::Error::other)
}
