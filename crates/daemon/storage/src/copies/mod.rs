//! Where a volume's copies are, their marks, and the lineage in its record. All functions block.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`records`] | the volumes in the store |
//! | [`inventory`] | this node's own list of its volumes |
//! | [`devices`] | the device numbers that are reserved for a volume |

pub(crate) mod devices;
pub(crate) mod inventory;
pub mod records;

use std::path::{Path, PathBuf};

use cluster_addr::{VolumeKind, VolumeRecord};
use lifecycle::copies::{Lineage, Record};
use volumes::{Baseline, CopyState, ImageSpec, Location, Root, Selection, Storage, StorageError};

type Result<T> = std::result::Result<T, StorageError>;

/// Where a volume is on each node.
pub fn location(volume: &VolumeRecord) -> Location {
    match &volume.kind {
        VolumeKind::Managed { size_bytes, device, .. } => {
            let mut spec = ImageSpec::new(volume.id.clone(), *size_bytes, *device);
            (spec.preallocated, spec.group_inodes) = (volume.preallocated, volume.group_inodes);
            Location::Image(spec)
        }
        _ => Location::directory(Path::new(volume.name())),
    }
}

/// The lineage of the current copy.
pub(crate) fn lineage(volume: &VolumeRecord) -> Lineage {
    Lineage { generation: volume.generation, ancestors: volume.ancestors.clone() }
}

pub(crate) fn seen_from(node: &str, volume: &VolumeRecord) -> Record {
    Record { is_here: volume.is_current_on(node), lineage: lineage(volume) }
}

/// The record after a new generation has begun on the copy of `node`.
pub(crate) fn forked(volume: &VolumeRecord, node: &str, lineage: Lineage) -> VolumeRecord {
    let mut forked = volume.clone();
    (forked.node, forked.shared_with) = (node.to_owned(), Vec::new());
    (forked.generation, forked.ancestors) = (lineage.generation, lineage.ancestors);
    forked
}

/// Why the path of a directory volume doesn't lead to its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Gap {
    /// The volume had a file system at this mount point.
    Unmounted(PathBuf),
    /// The directory was deleted from a file system that is still mounted.
    Deleted,
    /// The directory is missing, empty or another volume's, for an unknown reason.
    Unexplained,
}

impl Gap {
    pub(crate) fn message(&self, node: &str, volume: &VolumeRecord) -> String {
        let cause = match self {
            Gap::Unmounted(point) => format!("no file system is mounted at {}", point.display()),
            Gap::Deleted => "its directory was deleted".to_owned(),
            Gap::Unexplained => "its directory was deleted or replaced, or its disk is not mounted".to_owned(),
        };
        format!("volume {} is missing on node {node}: {cause}", volume.name())
    }
}

/// Checks a volume that this node should have. A directory that the user has replaced with other files, as from a
/// backup, has lost its mark and still counts.
pub(crate) fn gap(storage: &Storage, volume: &VolumeRecord) -> Result<Option<Gap>> {
    let Some(path) = volume.directory().map(Path::new) else { return Ok(None) };
    let root = storage.open(&location(volume))?;
    let mark = root.as_ref().map(Root::mark).transpose()?.flatten();
    let own = mark.as_ref().filter(|mark| mark.owner == volume.id);
    let points = inventory::entry(storage, &volume.id).map(|entry| entry.mount_points).unwrap_or_default();
    for point in points.iter().filter(|_| own.is_none_or(|mark| mark.state == CopyState::Complete)) {
        let is_missed = match path.starts_with(point) {
            true => own.is_none(),
            false => storage.children(point).is_ok_and(|entries| entries.is_empty()),
        };
        if is_missed && storage.look_up(point)?.mount_depth + 1 < point.components().count() {
            return Ok(Some(Gap::Unmounted(point.clone())));
        }
    }
    let space = storage.look_up(path)?.space;
    let is_markable = space.supports_marks && space.is_local && !space.is_read_only;
    Ok(match (root, mark) {
        // Release 0.2 marked copies with the job's ID, which is shorter.
        (_, Some(mark)) => (mark.owner != volume.id && mark.owner.len() == volume.id.len()).then_some(Gap::Unexplained),
        (Some(root), None) if !is_markable || !root.is_empty()? => None,
        _ if points.is_empty() => Some(Gap::Unexplained),
        _ => Some(Gap::Deleted),
    })
}

/// Whether this node has an old or partial copy of a directory volume.
pub(crate) fn has_old_directory(storage: &Storage, node: &str, volume: &VolumeRecord) -> bool {
    let mark = volume.directory().and_then(|_| storage.open(&location(volume)).ok()??.mark().ok()?);
    mark.filter(|mark| mark.owner == volume.id).is_some_and(|mark| {
        mark.state != CopyState::Complete || !volume.is_current_on(node) && mark.node.as_deref() == Some(node)
    })
}

/// Marks a tree as the current copy of a volume. A directory that wasn't one of its copies gives the volume its
/// baseline.
pub(crate) fn adopt(storage: &Storage, volume: &VolumeRecord, root: &Root) -> Result<()> {
    let mark = root.mark()?.filter(|mark| mark.owner == volume.id);
    if mark.as_ref().is_some_and(|mark| mark.state == CopyState::Complete) {
        // The daemon may have been killed right after the marking.
        return root.reinstate();
    }
    let items = root.scan(&Selection::all())?;
    if mark.is_none() && root.image().is_none() {
        storage.set_baseline(&volume.id, &Baseline::of(&items))?;
    }
    match root.set_mark(&volume.id, CopyState::Complete, &items) {
        // Such a file system serves as shared storage or as a source, never as the target of a copy.
        Err(StorageError::File { source, .. }) if is_unmarkable(&source) => Ok(()),
        marked => marked,
    }
}

fn is_unmarkable(error: &std::io::Error) -> bool {
    use std::io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem, Unsupported};
    matches!(error.kind(), Unsupported | PermissionDenied | ReadOnlyFilesystem)
}

/// Undoes the creation of a volume that has no record, and that no job has used.
pub(crate) fn discard_new(storage: &Storage, volume: &VolumeRecord) -> Result<()> {
    let location = location(volume);
    if volume.directory().is_none() {
        storage.delete(&location, &Selection::all())?;
    } else if let Some(root) = storage.open(&location)?
        && root.mark()?.is_some_and(|mark| mark.owner == volume.id)
    {
        root.remove_marks(&root.scan(&root.own_selection(&volume.id)?)?)?;
    }
    inventory::forget(storage, &volume.id);
    Ok(())
}
