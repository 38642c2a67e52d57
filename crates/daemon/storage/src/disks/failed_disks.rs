//! Finds out whether a file system has shut down or become read-only after I/O errors. A full one has not failed.
//!
//! The checks change nothing. They wait for a disk that hangs.

use std::path::Path;
use std::sync::Arc;

use api::{JobStorage, Source};
use daemon_node::task::boxed;
use rustix::io::Errno;

use crate::context::StorageContext;
use crate::{blocking, copies};

/// Whether the disk of the state directory has failed.
#[boxed]
pub async fn of_state(node: &Arc<StorageContext>) -> bool {
    blocking(node, |node| Ok(probe(&node.paths.jobs()).is_some())).await.unwrap_or(false)
}

/// Whether the disk of one of a job's writable volumes has failed. Shared storage would fail on every node.
#[boxed]
pub async fn of_volumes(node: &Arc<StorageContext>, storage: JobStorage) -> bool {
    let has_failed = move |node: &StorageContext| {
        Ok(storage.mounts.iter().any(|mount| {
            let Source::Volume(volume) = &mount.source else { return false };
            let is_marked = || {
                let root = node.volumes.open(&copies::location(volume));
                matches!(root, Ok(Some(root)) if matches!(root.mark(), Ok(Some(_))))
            };
            match volume.directory() {
                _ if mount.read_only || !volume.shared_with.is_empty() => false,
                // Without a mark, the directory may always have been read-only.
                Some(path) => probe(Path::new(path)).is_some_and(|error| error == Errno::IO || is_marked()),
                None => probe(&node.paths.volumes()).is_some(),
            }
        }))
    };
    blocking(node, has_failed).await.unwrap_or(false)
}

/// The removal of an attribute that doesn't exist is refused as any write is, but needs no space and leaves no trace.
fn probe(directory: &Path) -> Option<Errno> {
    rustix::fs::removexattr(directory, "user.migd.probe").err().filter(|error| [Errno::IO, Errno::ROFS].contains(error))
}
