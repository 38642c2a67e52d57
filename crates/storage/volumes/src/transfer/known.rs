//! What the source knows about the target's copy of each inode, in about 100 bytes.

use std::num::NonZeroI64;

use indexmap::IndexMap;

use super::model::Inode;
use super::protocol::Summary;
use crate::files::content::Digest;
use crate::files::status::Status;

/// A hash table with the values in its buckets would take up to twice as much.
#[derive(Default)]
pub(super) struct Known(IndexMap<Inode, (Option<Stamp>, Packed)>);

/// The `ctime` and size when an inode was sent, if equal values later prove it unchanged. The size is needed because a
/// long write sets the `ctime` at its start and then keeps extending the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stamp(NonZeroI64, u64);

/// The [`Summary`] of a regular file, once the target's hashes have been fetched.
#[derive(Default)]
enum Packed {
    #[default]
    Unknown,
    /// Most files have at most one block.
    Small {
        size: u32,
        metadata: Digest,
        has_block: bool,
        block: Digest,
    },
    Large(Box<Summary>),
}

impl Stamp {
    pub fn of(status: &Status) -> Option<Stamp> {
        Some(Stamp(NonZeroI64::new(status.changed.as_ns().try_into().ok()?)?, status.size))
    }
}

impl Known {
    pub fn is_unchanged(&self, status: &Status) -> bool {
        self.0.get(&Inode::of(status)).is_some_and(|(stamp, _)| stamp.is_some() && *stamp == Stamp::of(status))
    }

    pub fn has_summary(&self, inode: Inode) -> bool {
        self.0.get(&inode).is_some_and(|(_, packed)| !matches!(packed, Packed::Unknown))
    }

    pub fn insert(&mut self, inode: Inode, stamp: Option<Stamp>, summary: Option<Summary>) {
        self.0.insert(inode, (stamp, summary.map_or(Packed::Unknown, Packed::of)));
    }

    pub fn remove(&mut self, inode: Inode) -> (Option<Stamp>, Option<Summary>) {
        let (stamp, packed) = self.0.swap_remove(&inode).unwrap_or_default();
        (stamp, packed.into_summary())
    }

    /// About how many bytes of data the files have.
    pub fn data_bytes(&self, block_bytes: u64) -> u64 {
        let bytes = self.0.values().map(|(_, packed)| match packed {
            Packed::Small { size, has_block: true, .. } => block_bytes.min((*size).into()),
            Packed::Large(summary) => summary.size.min(summary.hashes.len() as u64 * block_bytes),
            _ => 0,
        });
        bytes.sum()
    }
}

impl Packed {
    fn of(summary: Summary) -> Packed {
        match (u32::try_from(summary.size), summary.metadata, &summary.hashes[..], &summary.preallocated[..]) {
            (Ok(size), Some(metadata), [], []) => Packed::Small { size, metadata, has_block: false, block: metadata },
            (Ok(size), Some(metadata), &[(0, block)], []) => Packed::Small { size, metadata, has_block: true, block },
            _ => Packed::Large(Box::new(summary)),
        }
    }

    fn into_summary(self) -> Option<Summary> {
        match self {
            Packed::Unknown => None,
            Packed::Small { size, metadata, has_block, block } => Some(Summary {
                size: size.into(),
                hashes: Vec::from_iter(has_block.then_some((0, block))),
                metadata: Some(metadata),
                preallocated: Vec::new(),
            }),
            Packed::Large(summary) => Some(*summary),
        }
    }
}
