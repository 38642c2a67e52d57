//! Reads this node's copy of a volume for the rules in [`lifecycle::copies`], and deletes it. All functions block.
//!
//! The store records which copy is current. Each copy's mark (an extended attribute) records its own state, and its entry
//! in the [inventory] its lineage.

use std::sync::Arc;

use api::{ApiError, CopyStatus, CopyView, ErrorKind};
use cluster_addr::VolumeRecord;
use daemon_node::node::registry::{LocalJob, Phase};
use daemon_node::peer::protocol::storage::{Deletion, Options, Verdict};
use lifecycle::copies::{self as rules, Relation, VolumeCopy};
use volumes::{Baseline, CopyState, Lock, Mark, Selection, StorageError, Time};

use super::crashes;
use crate::context::StorageContext;
use crate::copies::inventory::{self, LEAVING};
use crate::copies::{Gap, gap, lineage, location, seen_from};

type Result<T> = std::result::Result<T, StorageError>;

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
        is_altered: false,
        is_leaving: inventory::read::<u64>(storage, &volume.id, LEAVING).is_some(),
        is_in_use: running_user(node, volume).is_some(),
    };
    if crashes::may_hide_writes(storage, &volume.id, &copy, &record) && !root.is_empty()? {
        copy.is_modified = true;
    } else if scan == Scan::Always || scan == Scan::UnlessCurrent && !copy.is_current(&record) {
        // A copy that can't be marked has never been the target of a transfer.
        copy.is_modified = match own {
            Some(mark) => mark.first_change(&[], root.scan(&Selection::all())?.iter()).is_some(),
            None => record.is_here,
        };
        copy.is_altered = root.is_altered(&volume.id)?;
    }
    Ok(Some(copy))
}

/// As [`examine`], in the form for other nodes and for users.
pub(crate) fn describe(node: &StorageContext, volume: &VolumeRecord) -> Result<Option<CopyView>> {
    examine(node, volume, Scan::UnlessCurrent)?.map(|copy| view(node, volume, &copy)).transpose()
}

pub(crate) fn view(node: &StorageContext, volume: &VolumeRecord, copy: &VolumeCopy) -> Result<CopyView> {
    let record = seen_from(&node.name, volume);
    let state = match copy.relation(&record) {
        Relation::Current => CopyStatus::Current,
        Relation::Stale => CopyStatus::Stale,
        Relation::Diverged => CopyStatus::Diverged,
        Relation::Partial => CopyStatus::Partial,
    };
    let since_ms = copy.complete_until_ms(&record).filter(|_| state != CopyStatus::Current);
    let path = node.volumes.place_of(&node.volumes.path(&location(volume))?).display().to_string();
    let mut view = CopyView::new(node.name.clone(), state, path, since_ms);
    view.altered = copy.is_altered;
    view.sending = node.transfers.progress_of(&volume.id);
    Ok(view)
}

/// Marks this node's copy as stale if it [must yield](VolumeCopy::must_yield) to the current one.
pub(crate) fn yield_to(node: &StorageContext, volume: &VolumeRecord) -> Result<()> {
    let must_yield =
        |scan| examine(node, volume, scan).map(|copy| copy.is_some_and(|it| it.must_yield(&lineage(volume))));
    let generation = inventory::entry(&node.volumes, &volume.id).map_or(0, |entry| entry.record.generation);
    if generation != volume.generation
        && must_yield(Scan::Never)?
        && must_yield(Scan::Always)?
        && let Some(root) = node.volumes.open(&location(volume))?
    {
        root.mark_stale_unchanged(&volume.id)?;
    }
    Ok(())
}

/// The job of this node that runs on its copy, or is about to.
pub(crate) fn running_user(node: &StorageContext, volume: &VolumeRecord) -> Option<Arc<LocalJob>> {
    let is_active = |phase| matches!(phase, Phase::Starting | Phase::Receiving | Phase::Running | Phase::Moving { .. });
    let has_it = |job: &LocalJob| job.storage().volumes().any(|own| own.id == volume.id);
    node.jobs.all().into_iter().find(|job| is_active(job.status().phase) && has_it(job))
}

/// Explains [`lifecycle::copies::Refusal::InUse`].
pub(crate) fn refuse_if_mounted(node: &StorageContext, volume: &VolumeRecord) -> std::result::Result<(), ApiError> {
    let Some(job) = running_user(node, volume) else { return Ok(()) };
    let message =
        format!("node {} keeps its copy of {}, because job {} is running on it", node.name, volume.name(), job.label());
    Err(ApiError::new(ErrorKind::Conflict, message).hint(format!("stop that job first: migd stop {:.12}", job.id())))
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
                    root.set_mark(&volume.id, CopyState::Partial, &Default::default())?;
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
        inventory::write(storage, &volume.id, inventory::ORIGINS, None);
        inventory::forget(storage, &volume.id);
    }
    Ok(verdict)
}
