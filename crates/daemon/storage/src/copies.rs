//! The state of this node's copy of a volume. The store records which copy is current, and each copy's mark (an
//! extended attribute) records its own state. All functions block.

use std::path::{Path, PathBuf};

use api::{CopyStatus, CopyView};
use cluster_addr::{VolumeKind, VolumeRecord};
use daemon_node::peer::protocol::storage::{Deletion, Options, Verdict};
use volumes::{Baseline, CopyState, ImageSpec, Location, Lock, Mark, Root, Selection, Storage, StorageError, Time};

use crate::inventory;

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

/// This node's copy, if it has one. Finding out whether an old copy has diverged takes a scan.
///
/// A current copy whose disk isn't mounted is unknown rather than absent, and so an error.
pub(crate) fn describe(storage: &Storage, node: &str, volume: &VolumeRecord) -> Result<Option<CopyView>> {
    let location = location(volume);
    match volume.is_current_on(node).then(|| gap(storage, volume)).transpose()?.flatten() {
        Some(Gap::Unmounted(path)) => {
            let source = std::io::Error::other("its file system is not mounted");
            return Err(StorageError::File { side: volumes::Side::Local, path, source });
        }
        Some(_) => return Ok(None),
        None => {}
    }
    let Some(root) = storage.open(&location)? else { return Ok(None) };
    let path = storage.path(&location)?.display().to_string();
    let view = |state, since: Option<Time>| {
        Ok(Some(CopyView::new(node.to_owned(), state, path.clone(), since.map(Time::unix_ms))))
    };
    let mark = root.mark()?.filter(|mark| mark.owner == volume.id);
    match mark {
        _ if is_current(node, volume, mark.as_ref()) => view(CopyStatus::Current, None),
        // An image is created before its first mark.
        None if root.image().is_some() => view(CopyStatus::Partial, None),
        None => Ok(None),
        // This is another node's copy, visible through shared storage.
        Some(mark) if mark.state == CopyState::Complete && mark.node.as_deref() != Some(node) => Ok(None),
        Some(mark) if mark.first_change(&[], &root.scan(&Selection::all())?).is_some() => {
            view(CopyStatus::Diverged, mark.current_at().filter(|_| mark.state != CopyState::Partial))
        }
        Some(mark) if mark.state == CopyState::Partial => view(CopyStatus::Partial, None),
        Some(mark) => view(CopyStatus::Stale, mark.current_at()),
    }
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

/// Whether `node` has marked its copy as the volume's current one.
pub(crate) fn is_completed_by(mark: &Mark, node: &str, volume: &VolumeRecord) -> bool {
    mark.owner == volume.id && mark.state == CopyState::Complete && mark.node.as_deref() == Some(node)
}

/// The store can be wrong, as after its restore from a backup, so a mark that says otherwise wins.
fn is_current(node: &str, volume: &VolumeRecord, mark: Option<&Mark>) -> bool {
    volume.is_current_on(node) && mark.is_none_or(|mark| mark.state == CopyState::Complete)
}

/// Whether this node has an old or partial copy of a directory volume.
pub(crate) fn has_old_directory(storage: &Storage, node: &str, volume: &VolumeRecord) -> bool {
    let mark = volume.directory().and_then(|_| storage.open(&location(volume)).ok()??.mark().ok()?);
    mark.filter(|mark| mark.owner == volume.id).is_some_and(|mark| {
        !is_current(node, volume, Some(&mark))
            && (mark.state != CopyState::Complete || mark.node.as_deref() == Some(node))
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
    storage: &Storage,
    node: &str,
    volume: &VolumeRecord,
    deletion: Deletion,
    options: Options,
    _: &Lock,
) -> Result<Verdict> {
    let (location, is_removed) = (location(volume), deletion == Deletion::Removed);
    let mut verdict = Verdict::Kept;
    if let (Some(copy), Some(root)) = (describe(storage, node, volume)?, storage.open(&location)?) {
        let is_image = root.image().is_some();
        // A copy that is marked as complete may be the current one on shared storage, or of a migration that is about
        // to commit.
        let is_complete = root.mark()?.is_some_and(|mark| mark.state == CopyState::Complete);
        if deletion.selects(volume, &copy) && (!is_complete || is_image && deletion != Deletion::Stale) {
            let is_allowed = is_image || options.empties_any_directory || storage.has_created(&volume.id, &root);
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
