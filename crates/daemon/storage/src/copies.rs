//! Reads this node's copy of a volume for the rules in [`lifecycle::copies`], and changes it. All functions block.
//!
//! The store records which copy is current. Each copy's mark (an extended attribute) records its own state, and its entry
//! in the [inventory](crate::inventory) its lineage.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::{CopyStatus, CopyView};
use cluster_addr::{VolumeKind, VolumeRecord};
use daemon_node::node::registry::{LocalJob, Phase};
use daemon_node::peer::protocol::storage::{Deletion, Options, Verdict};
use lifecycle::copies::{self as rules, Lineage, Record, Standing, VolumeCopy};
use volumes::{Baseline, CopyState, ImageSpec, Location, Lock, Mark, Root, Selection, Storage, StorageError, Time};

use crate::context::StorageContext;
use crate::inventory::{self, LEAVING};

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

/// Which copies [`examine`] scans for [modifications](VolumeCopy::is_modified).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scan {
    Never,
    UnlessCurrent,
    Always,
}

/// This node's copy, if it has one.
///
/// A current copy whose disk isn't mounted is unknown rather than absent, and so an error.
pub(crate) fn examine(node: &StorageContext, volume: &VolumeRecord, scan: Scan) -> Result<Option<VolumeCopy>> {
    let (storage, record) = (&node.volumes, seen_from(&node.name, volume));
    match record.is_here.then(|| gap(storage, volume)).transpose()?.flatten() {
        Some(Gap::Unmounted(path)) => {
            let source = std::io::Error::other("its file system is not mounted");
            return Err(StorageError::File { side: volumes::Side::Local, path, source });
        }
        Some(_) => return Ok(None),
        None => {}
    }
    let Some(root) = storage.open(&location(volume))? else { return Ok(None) };
    let own = root.mark()?.filter(|mark| mark.owner == volume.id);
    let as_of_ms = own.as_ref().and_then(Mark::current_at).map_or(0, Time::unix_ms);
    let mark = match own.as_ref().map(|mark| (mark.state, mark.node.as_deref() == Some(&node.name))) {
        None | Some((CopyState::Complete, _)) if record.is_here => rules::Mark::Complete(as_of_ms),
        // An image is created before its first mark.
        None if root.image().is_some() => rules::Mark::Partial,
        // The latter is another node's copy, visible through shared storage.
        None | Some((CopyState::Complete, false)) => return Ok(None),
        Some((CopyState::Complete, true)) => rules::Mark::Complete(as_of_ms),
        Some((CopyState::Stale, _)) => rules::Mark::Stale(as_of_ms),
        Some(_) => rules::Mark::Partial,
    };
    let mut copy = VolumeCopy {
        mark,
        lineage: inventory::entry(storage, &volume.id).map(|entry| lineage(&entry.record)),
        is_modified: false,
        is_leaving: inventory::read::<u64>(storage, &volume.id, LEAVING).is_some(),
        is_in_use: running_user(node, volume).is_some(),
    };
    if scan == Scan::Always || scan == Scan::UnlessCurrent && !copy.is_current(&record) {
        // A copy that can't be marked has never been the target of a transfer.
        copy.is_modified = match own {
            Some(mark) => mark.first_change(&[], &root.scan(&Selection::all())?).is_some(),
            None => record.is_here,
        };
    }
    Ok(Some(copy))
}

/// As [`examine`], in the form for other nodes and for users.
pub(crate) fn describe(node: &StorageContext, volume: &VolumeRecord) -> Result<Option<CopyView>> {
    examine(node, volume, Scan::UnlessCurrent)?.map(|copy| view(node, volume, &copy)).transpose()
}

pub(crate) fn view(node: &StorageContext, volume: &VolumeRecord, copy: &VolumeCopy) -> Result<CopyView> {
    let record = seen_from(&node.name, volume);
    let state = match copy.standing(&record) {
        Standing::Current => CopyStatus::Current,
        Standing::Stale => CopyStatus::Stale,
        Standing::Diverged => CopyStatus::Diverged,
        Standing::Partial => CopyStatus::Partial,
    };
    let since_ms = copy.complete_until_ms(&record).filter(|_| state != CopyStatus::Current);
    Ok(CopyView::new(node.name.clone(), state, node.volumes.path(&location(volume))?.display().to_string(), since_ms))
}

/// The job of this node that runs on its copy, or is about to.
pub(crate) fn running_user(node: &StorageContext, volume: &VolumeRecord) -> Option<Arc<LocalJob>> {
    let is_active = |phase| matches!(phase, Phase::Starting | Phase::Receiving | Phase::Running | Phase::Moving { .. });
    let has_it = |job: &LocalJob| job.storage().volumes().any(|own| own.id == volume.id);
    node.jobs.all().into_iter().find(|job| is_active(job.status().phase) && has_it(job))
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
        return Ok(());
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

/// Deletes this node's copy if `deletion` selects it. The caller has checked that it isn't the last.
pub(crate) fn delete(
    node: &StorageContext,
    volume: &VolumeRecord,
    deletion: Deletion,
    options: Options,
    _: &Lock,
) -> Result<Verdict> {
    let (storage, location, is_removed) = (&node.volumes, location(volume), deletion == Deletion::Removed);
    let mut verdict = Verdict::Kept;
    if let (Some(copy), Some(root)) = (examine(node, volume, Scan::UnlessCurrent)?, storage.open(&location)?) {
        let is_image = root.image().is_some();
        // A directory with writes of its own is never emptied.
        let with_diverged = is_image && deletion != Deletion::Stale;
        if is_image && is_removed || copy.prune(&seen_from(&node.name, volume), with_diverged).is_ok() {
            let is_allowed = is_image || options.empties_any_directory || storage.has_created(&volume.id, &root);
            let copy = view(node, volume, &copy)?;
            verdict = if is_allowed { Verdict::Deleted(copy) } else { Verdict::Protected(copy) };
        }
        // Only file systems that bear the volume's mark are its own. Others are mounted here from elsewhere.
        let own = root.own_selection(&volume.id)?;
        match verdict {
            _ if options.is_dry_run => {}
            Verdict::Deleted(_) => {
                if !is_image {
                    // After a power failure, the remaining files must not pass for a consistent copy.
                    root.set_mark(&volume.id, CopyState::Partial, &[])?;
                }
                drop(root);
                storage.delete(&location, &own)?;
                storage.set_baseline(&volume.id, &Baseline::default())?;
            }
            _ if is_removed => root.remove_marks(&root.scan(&own)?)?,
            _ => {}
        }
    }
    if is_removed && !options.is_dry_run {
        inventory::forget(storage, &volume.id);
    }
    Ok(verdict)
}
