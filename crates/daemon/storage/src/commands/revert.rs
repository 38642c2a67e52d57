//! Makes the copies that this node has set aside the current ones again.
//!
//! The records change first, so that no copy has its volume's place while it could be pruned as a stale one. Repeating
//! the request after a crash completes the rest.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use api::{ApiError, ErrorKind, unix_ms};
use cluster_addr::store::Transaction;
use cluster_addr::{StoredVolume, VolumeRecord};
use daemon_node::ids;
use daemon_node::peer::protocol::storage::{Deletion, KeptCopy, Options};
use daemon_node::task::boxed;
use volumes::StorageError;

use crate::attach::directory;
use crate::blocking;
use crate::context::StorageContext;
use crate::copies::{self, inventory, records};
use crate::transfer::standby::receiver;
use crate::upkeep::superseded::{DIRECTORY_INFIX, RUN_DIGITS};
use crate::upkeep::{own_copy, registration, survey};

/// The copies of these volumes that this node has set aside.
///
/// # Errors
/// If the store doesn't respond.
#[boxed]
pub async fn find(node: &Arc<StorageContext>, volumes: Vec<String>) -> Result<Vec<KeptCopy>, ApiError> {
    let all = records::list(&node.store).await?;
    blocking(node, move |node| {
        let wanted = all.iter().map(|stored| &stored.record).filter(|volume| volumes.contains(&volume.id));
        let found = wanted.flat_map(|volume| {
            let describe = |(run, kept): (String, VolumeRecord)| KeptCopy {
                volume: volume.id.clone(),
                run,
                name: kept.name().to_owned(),
            };
            kept_of(node, volume, &all).into_iter().map(describe)
        });
        Ok(found.collect())
    })
    .await
}

/// Begins a new generation of each volume on its kept copy. This node's other copies of them are set aside, unless they
/// are merely stale. Returns the new names of those that were current.
///
/// # Errors
/// If a volume or a kept copy is in use or gone, or the store doesn't respond.
#[boxed]
pub async fn revert(node: &Arc<StorageContext>, wanted: Vec<KeptCopy>) -> Result<Vec<String>, ApiError> {
    registration::require_complete(node).await?;
    let mut locks = Vec::new();
    for id in wanted.iter().map(|copy| copy.volume.clone()) {
        receiver::end(node, &id).await;
        locks.push(blocking(node, move |node| node.volumes.lock(&id)).await?);
    }
    let (all, mut pairs) = (records::list(&node.store).await?, Vec::new());
    for copy in wanted {
        let run = copy.run.clone();
        let (stored, kept) = check(node, copy, &all).await?;
        let volume = stored.record.clone();
        let origin =
            blocking(node, move |node| Ok(crate::upkeep::superseded::origins(&node.volumes, &volume).remove(&run)))
                .await?;
        pairs.push((stored, kept, origin.unwrap_or_default()));
    }
    let (run, mut transaction) = (ids::new_job().map_err(ApiError::internal)?, Transaction::default());
    let (mut reverted, mut replaced) = (Vec::new(), Vec::new());
    for ((stored, kept, origin), lock) in pairs.into_iter().zip(locks) {
        let (lock, name) = clear_place(node, &stored.record, run.as_str(), lock).await?;
        replaced.extend(name.filter(|_| stored.record.is_current_on(&node.name)));
        let lineage = origin.revert(&copies::lineage(&stored.record), unix_ms());
        let volume = copies::forked(&stored.record, &node.name, lineage);
        transaction = transaction.and(&volume.replace(Some(&stored)));
        reverted.push((volume, kept, lock));
    }
    let Some((first, ..)) = reverted.first() else { return Ok(replaced) };
    records::commit(&node.store, first, &transaction).await?;
    for (volume, kept, _lock) in reverted {
        // A link may have checked the record before it changed, and wait for the lock.
        node.transfers.incoming(&volume.id).iter().for_each(|link| link.close());
        let id = kept.id.clone();
        blocking(node, move |node| rename_back(node, &kept, &volume)).await?;
        if let Some(stored) = records::find(&node.store, &id).await? {
            node.store.cluster()?.remove_volume(&stored).await.map_err(|error| node.store.report_error(error))?;
        }
    }
    Ok(replaced)
}

/// The records of a volume and of its kept copy, if nothing uses either.
async fn check(
    node: &Arc<StorageContext>,
    wanted: KeptCopy,
    all: &[StoredVolume],
) -> Result<(StoredVolume, VolumeRecord), ApiError> {
    let conflict =
        |state: &str| ApiError::new(ErrorKind::Conflict, format!("{} on node {} {state}", wanted.name, node.name));
    let stored = all.iter().find(|stored| stored.record.id == wanted.volume).ok_or_else(|| conflict("is gone"))?;
    records::refuse_if_used(&node.store, &stored.record).await?;
    own_copy::refuse_if_mounted(node, &stored.record)?;
    let (volume, others) = (stored.record.clone(), all.to_vec());
    let kept = blocking(node, move |node| Ok(kept_of(node, &volume, &others))).await?;
    let (_, kept) = kept.into_iter().find(|(run, _)| *run == wanted.run).ok_or_else(|| conflict("is gone"))?;
    if let Some(own) = all.iter().find(|other| other.record.name() == kept.name()) {
        records::refuse_if_used(&node.store, &own.record).await?;
        if kept.directory().is_some() {
            let hint = format!("forget that volume, which keeps its files: migd volume rm {:.12}", own.record.id);
            return Err(conflict("has become a volume of its own").hint(hint));
        }
    }
    Ok((stored.clone(), kept))
}

/// Frees the volume's name on this node. Returns the new name of the copy that had it, if that is kept.
async fn clear_place(
    node: &Arc<StorageContext>,
    volume: &VolumeRecord,
    run: &str,
    lock: volumes::Lock,
) -> Result<(volumes::Lock, Option<String>), ApiError> {
    let (has_current, own) = (survey::one(node, volume).await.has_current(), volume.clone());
    let (copy, lock) = blocking(node, move |node| {
        if has_current {
            own_copy::delete(node, &own, Deletion::Stale, Options::default(), &lock)?;
        }
        Ok((own_copy::describe(node, &own)?, lock))
    })
    .await?;
    let name = if copy.is_some() { Some(crate::upkeep::superseded::keep(node, volume, run).await?) } else { None };
    if let Some(path) = volume.directory().filter(|path| fs::read_dir(path).is_ok_and(|mut it| it.next().is_some())) {
        return Err(ApiError::new(ErrorKind::Conflict, format!("{path} on node {} has other files", node.name))
            .hint(directory::move_away(node, path)));
    }
    Ok((lock, name))
}

/// The copies of a volume that this node has set aside, each with the first digits of its run's ID.
fn kept_of(node: &StorageContext, volume: &VolumeRecord, all: &[StoredVolume]) -> Vec<(String, VolumeRecord)> {
    let Some(path) = volume.directory().map(Path::new) else {
        let exists = |kept: &VolumeRecord| node.volumes.path(&copies::location(kept)).is_ok_and(|path| path.exists());
        let here = all.iter().map(|stored| &stored.record).filter(|kept| kept.node == node.name);
        let kept = here.filter_map(|kept| Some((crate::upkeep::superseded::run_of(volume, kept)?, kept.clone())));
        return kept.filter(|(_, kept)| exists(kept)).collect();
    };
    let prefix = format!("{}{DIRECTORY_INFIX}", volume.name());
    let siblings = path.parent().into_iter().flat_map(fs::read_dir).flatten().flatten();
    let runs = siblings.filter_map(|entry| Some(entry.path().to_str()?.strip_prefix(&prefix)?.to_owned()));
    let runs = runs.filter(|run| run.len() == RUN_DIGITS);
    runs.map(|run| (run.clone(), crate::upkeep::superseded::kept_as(&node.name, &run, volume, all))).collect()
}

fn rename_back(node: &StorageContext, kept: &VolumeRecord, volume: &VolumeRecord) -> Result<(), StorageError> {
    let storage = &node.volumes;
    inventory::note(storage, volume);
    crate::upkeep::superseded::rename(storage, kept, volume)?;
    inventory::forget(storage, &kept.id);
    let missing = || crate::upkeep::superseded::failure(Path::new(volume.name()), io::ErrorKind::NotFound.into());
    copies::adopt(storage, volume, &storage.open(&copies::location(volume))?.ok_or_else(missing)?)
}
