//! Describes the job's tmpfs mounts in an offer.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use checkpoint_model::error::Result;
use checkpoint_model::sparse;
use checkpoint_sandbox::mounts::TMPFS_RESERVED_INODES;
use checkpoint_sandbox::mounts::tmpfs::mounted::OwnTmpfs;
use checkpoint_sandbox::mounts::tmpfs::walk;
use serde_bytes::ByteBuf;
use sys::fd;

use crate::files::tmpfs::OfferedTmpfs;
use crate::files::tmpfs::dump::unreadable;
use crate::preflight::offer::Offer;

/// Adds each configured tmpfs to the offer, and the memory that its small files use.
pub(crate) fn offer(systems: &[OwnTmpfs], offer: &mut Offer) -> Result<()> {
    for own in systems.iter().filter(|own| !own.is_shm()) {
        let mut inodes = BTreeSet::new();
        let walked = walk(&own.top, Path::new(""), &mut |_, _, metadata| {
            if metadata.is_file() && inodes.insert(metadata.ino()) && !sparse::is_large(metadata) {
                offer.memory_bytes += metadata.blocks() * 512;
            }
            Ok(())
        });
        walked.map_err(unreadable(own))?;
        offer.tmpfs.push(OfferedTmpfs {
            place: ByteBuf::from(own.place.as_os_str().as_bytes()),
            device: fd::device_numbers(own.device),
            inodes: inodes.range(TMPFS_RESERVED_INODES + 1..).take(OFFERED_INODES).copied().collect(),
        });
    }
    Ok(())
}

/// The maximum number of inode numbers per tmpfs in an offer.
const OFFERED_INODES: usize = 16 << 10;
