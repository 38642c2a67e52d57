//! The state of this node's copy of a volume. The store records which copy is current, and each copy's mark (an
//! extended attribute) records its own state. All functions block.

use std::path::Path;

use api::{CopyStatus, CopyView};
use cluster_addr::{VolumeKind, VolumeRecord};
use volumes::{Baseline, CopyState, ImageSpec, Location, Lock, Mark, Root, Selection, Storage, StorageError, Time};

type Result<T> = std::result::Result<T, StorageError>;

/// Where a volume is on each node.
pub fn location(volume: &VolumeRecord) -> Location {
    match &volume.kind {
        VolumeKind::Managed { size_bytes, device, .. } => {
            Location::Image(ImageSpec::new(volume.id.clone(), *size_bytes, *device))
        }
        _ => Location::directory(Path::new(volume.name())),
    }
}

/// This node's copy, if it has one. Finding out whether an old copy has diverged takes a scan.
pub fn describe(storage: &Storage, node: &str, volume: &VolumeRecord) -> Result<Option<CopyView>> {
    let location = location(volume);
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
            view(CopyStatus::Diverged, mark.since.filter(|_| mark.state != CopyState::Partial))
        }
        Some(mark) if mark.state == CopyState::Partial => view(CopyStatus::Partial, None),
        Some(mark) => view(CopyStatus::Stale, mark.since),
    }
}

/// The store can be wrong, as after its restore from a backup, so a mark that says otherwise wins.
fn is_current(node: &str, volume: &VolumeRecord, mark: Option<&Mark>) -> bool {
    volume.is_current_on(node) && mark.is_none_or(|mark| mark.state == CopyState::Complete)
}

/// Whether this node has an old or partial copy of a directory volume.
pub fn has_old_directory(storage: &Storage, node: &str, volume: &VolumeRecord) -> bool {
    let mark = volume.directory().and_then(|_| storage.open(&location(volume)).ok()??.mark().ok()?);
    mark.filter(|mark| mark.owner == volume.id).is_some_and(|mark| {
        !is_current(node, volume, Some(&mark))
            && (mark.state != CopyState::Complete || mark.node.as_deref() == Some(node))
    })
}

/// Marks a tree as the current copy of a volume. A directory that wasn't one of its copies gives the volume its
/// baseline.
pub fn adopt(storage: &Storage, volume: &VolumeRecord, root: &Root) -> Result<()> {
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

/// Which copies to delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Deletion {
    /// Stale and partial ones.
    Stale,
    /// Every image but the current one, and stale or partial directories.
    Diverged,
    /// The volume was removed: every image, and stale or partial directories. The current directory only loses its
    /// marks.
    Removed,
}

/// Deletes this node's copy if `deletion` selects it, and returns its previous state. Keeps a directory that may hold
/// the only copy of its files.
pub fn delete(
    storage: &Storage,
    node: &str,
    volume: &VolumeRecord,
    deletion: Deletion,
    _: &Lock,
) -> Result<Option<CopyView>> {
    let Some(copy) = describe(storage, node, volume)? else { return Ok(None) };
    let location = location(volume);
    let Some(root) = storage.open(&location)? else { return Ok(None) };
    // A directory that is marked as complete may be the current one on shared storage, or of a migration that is about
    // to commit.
    let may_be_current =
        volume.is_current_on(node) || root.mark()?.is_some_and(|mark| mark.state == CopyState::Complete);
    let is_deleted = match (copy.state, deletion, root.image().is_some()) {
        (_, Deletion::Removed, true) => true,
        (_, Deletion::Diverged, true) => !volume.is_current_on(node),
        (CopyStatus::Stale | CopyStatus::Partial, ..) => !may_be_current,
        _ => false,
    };
    // Only file systems that bear the volume's mark are its own. Others are mounted here from elsewhere.
    let own = root.own_selection(&volume.id)?;
    if deletion == Deletion::Removed && !is_deleted {
        root.remove_marks(&root.scan(&own)?)?;
    }
    drop(root);
    if is_deleted {
        storage.delete(&location, &own)?;
    }
    if is_deleted || deletion == Deletion::Removed {
        storage.set_baseline(&volume.id, &Baseline::default())?;
    }
    Ok(is_deleted.then_some(copy))
}
