//! Enters this node's volumes in a store that lacks them or, after a restore, has them on other nodes.
//!
//! Suppose that the store is backed up while a volume is on node A, the volume then moves to node B, and the store is
//! restored. The record names A, whose copy is marked as stale, so no job can use the volume. B finds a complete copy on
//! its disk that the store doesn't list, and *registers* it as the current one.
//!
//! An interrupted transfer or a failover can leave complete copies on both nodes, and the nodes register in any order.
//! If the last one won, the order of their reboots would decide which writes survive. So a node replaces a record only
//! if its copy [wins](lifecycle::copies::VolumeCopy::register): by its generation, and within one by its rank, for which
//! it asks the other node. The losing copy is kept.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::{ApiError, ErrorKind, JobStorage};
use cluster_addr::{JobId, StoredVolume, VolumeRecord};
use daemon_node::node::Node;
use daemon_node::peer::request;
use daemon_node::store::census::Census;
use daemon_node::store::handle::Store;
use daemon_node::task::boxed;
use lifecycle::copies::{LastJob, Rank, Reclaim, Reclaimed, Registration};

use super::own_copy::{self, Scan};
use super::users::Users;
use super::{leaving, survey};
use crate::blocking;
use crate::context::StorageContext;
use crate::copies::{self, inventory, records};

/// Refuses while a node may have volumes that a restored store doesn't know.
///
/// # Errors
/// As [`Census::require_complete`].
pub(crate) async fn require_complete(node: &Node) -> Result<(), ApiError> {
    Census::read(&node.store).await?.require_complete()
}

/// Refuses this node's current copy while it [is in doubt](lifecycle::copies::VolumeCopy::is_in_doubt).
///
/// # Errors
/// As [`require_complete`].
pub(crate) async fn confirm(
    node: &Arc<StorageContext>,
    volume: &VolumeRecord,
    job: Option<&JobId>,
) -> Result<(), ApiError> {
    if node.store.last_restore().at_ms() == 0 {
        return Ok(());
    }
    let Err(incomplete) = require_complete(node).await else { return Ok(()) };
    let (is_for_own_job, volume) = (job.is_some() && volume.job.as_ref() == job, volume.clone());
    let copy = blocking(node, move |node| own_copy::examine(node, &volume, Scan::Never)).await?;
    if copy.is_some_and(|copy| copy.is_in_doubt(is_for_own_job)) { Err(incomplete) } else { Ok(()) }
}

/// Compares the node's disk with the store.
///
/// # Errors
/// If the store doesn't respond, or a record changes meanwhile.
#[boxed]
pub async fn register(node: &Arc<StorageContext>, census: &Census) -> Result<(), ApiError> {
    static REGISTERING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let _alone = REGISTERING.lock().await;
    let all = records::list(&node.store).await?;
    let mut own = Vec::from_iter(all.iter().map(|stored| stored.record.clone()).filter(|it| it.node == node.name));
    for job in node.jobs.all() {
        own.extend(job.storage().volumes().cloned());
    }
    for volume in blocking(node, move |node| Ok(take_stock(node, own))).await? {
        if census.awaits(&node.name) || all.iter().all(|stored| stored.record.id != volume.id) {
            register_one(node, census, volume).await?;
        }
    }
    leaving::settle(node).await;
    Ok(())
}

/// Removes the records of directories that a backup has revived after their replacement: no node has a copy, no job
/// uses them, and a younger volume has their path. It leaves no tombstone, so a forgotten node that returns registers
/// its copy again.
///
/// # Errors
/// If the store doesn't respond.
#[boxed]
pub async fn remove_superseded(node: &Arc<StorageContext>) -> Result<(), ApiError> {
    let all = records::list(&node.store).await?;
    let has_successor = |old: &VolumeRecord| {
        all.iter().any(|new| new.record.name() == old.name() && new.record.created_ms > old.created_ms)
    };
    for stored in all.iter().filter(|stored| has_successor(&stored.record)) {
        if survey::one(node, &stored.record).await.is_nowhere()
            && Users::read(node).await?.of(&stored.record).is_empty()
        {
            node.store.cluster()?.remove_volume(stored).await.map_err(|error| node.store.report_error(error))?;
        }
    }
    Ok(())
}

/// The volumes in the inventory, after adding those of `own` that an earlier release has brought to the node, or
/// whose entries could not be written.
fn take_stock(node: &StorageContext, own: Vec<VolumeRecord>) -> Vec<VolumeRecord> {
    let storage = &node.volumes;
    let entries = inventory::ids(storage, inventory::ENTRY).into_iter().filter_map(|id| inventory::entry(storage, &id));
    let mut known: BTreeMap<_, _> = entries.map(|entry| (entry.record.id.clone(), entry.record)).collect();
    for volume in own {
        if known.get(&volume.id).is_none_or(|entry| entry.generation < volume.generation) && has_copy(node, &volume) {
            inventory::note(storage, &volume);
            known.insert(volume.id.clone(), volume);
        }
    }
    known.into_values().collect()
}

fn has_copy(node: &StorageContext, volume: &VolumeRecord) -> bool {
    let Ok(path) = node.volumes.path(&copies::location(volume)) else { return false };
    match volume.directory() {
        None => path.exists(),
        // A file server that doesn't respond must not hang the registration.
        Some(_) if volumes::remote_mounts().is_ok_and(|all| all.iter().any(|mount| path.starts_with(mount))) => false,
        Some(_) => node.volumes.look_up(&path).is_ok_and(|it| it.mark.is_some_and(|(_, mark)| mark.owner == volume.id)),
    }
}

/// The record of one of a job's volumes that another job has got since its last run, if any.
///
/// # Errors
/// If the store doesn't respond.
#[boxed]
pub async fn find_taken(
    store: &Store,
    reclaim: Reclaim,
    storage: &JobStorage,
) -> Result<Option<VolumeRecord>, ApiError> {
    for own in storage.volumes() {
        if let Some(stored) = records::find(store, &own.id).await?
            && judge(store, reclaim, own, &stored.record).await? == Reclaimed::Taken
        {
            return Ok(Some(stored.record));
        }
    }
    Ok(None)
}

/// Rewrites the records of the volumes of a job that this node has claimed again, as far as they are still its own.
#[boxed]
pub async fn restore_records(store: &Store, reclaim: Reclaim, node_name: &str, storage: &JobStorage) {
    for own in storage.volumes() {
        let restored = async {
            let stored = records::find(store, &own.id).await?;
            if let Some(StoredVolume { record, .. }) = &stored
                && judge(store, reclaim, own, record).await? != Reclaimed::Rewritten
            {
                return Ok(());
            }
            records::put(store, stored.as_ref(), &own.moved_to(node_name)).await.map(drop)
        };
        if let Err(error) = restored.await {
            tracing::error!(volume = own.name(), %error, "can't restore the record of a volume");
        }
    }
}

async fn judge(
    store: &Store,
    reclaim: Reclaim,
    own: &VolumeRecord,
    stored: &VolumeRecord,
) -> Result<Reclaimed, ApiError> {
    let user = match records::user_of(store, stored).await? {
        _ if stored.job == own.job => LastJob::Same,
        Some(job) => {
            let census = Census::read(store).await?;
            let is_unconfirmed =
                job.started_ms < census.restore && (census.awaits(&job.owner.node) || job.is_in_file());
            if is_unconfirmed { LastJob::Idle } else { LastJob::Claimed }
        }
        None => LastJob::Idle,
    };
    Ok(reclaim.judge(&copies::lineage(own), &copies::lineage(stored), user))
}

async fn register_one(node: &Arc<StorageContext>, census: &Census, volume: VolumeRecord) -> Result<(), ApiError> {
    let (store, mut volume) = (&*node.store, volume.moved_to(&node.name));
    // A removal deletes the record, then the inventory's entry, and then the tombstone.
    let (all, removed) = (records::list(store).await?, records::tombstones(store).await?);
    let stored = all.iter().find(|stored| stored.record.id == volume.id);
    if stored.is_some_and(|it| it.record.is_current_on(&node.name) && it.record.generation >= volume.generation)
        || removed.iter().any(|removed| removed.id == volume.id)
        || inventory::entry(&node.volumes, &volume.id).is_none() && !has_copy(node, &volume)
    {
        return Ok(());
    }
    let (own, lineage) = (volume.clone(), stored.map(|stored| copies::lineage(&stored.record)));
    let scan = if stored.is_some_and(|it| it.record.generation == own.generation) { Scan::Always } else { Scan::Never };
    let copy = blocking(node, move |node| own_copy::examine(node, &own, scan)).await;
    let awaits_rival = matches!(&copy, Ok(Some(copy)) if copy.awaits_rival());
    let registration = match copy {
        Ok(copy) => copy.map_or(Registration::No, |copy| copy.register(lineage.as_ref())),
        // Its disk may not be mounted yet.
        Err(_) if stored.is_none() => Registration::Yes,
        Err(_) => Registration::No,
    };
    let _lock = match registration {
        Registration::UnlessOutranked(_) => Some(node.volumes.try_lock(&volume.id).ok_or_else(|| {
            ApiError::new(ErrorKind::Conflict, format!("node {} is transferring volume {}", node.name, volume.name()))
        })?),
        _ => None,
    };
    let transaction = match (stored, registration) {
        (_, Registration::No) => return Ok(()),
        (Some(stored), Registration::UnlessOutranked(rank))
            if is_outranked(node, census, stored, rank, awaits_rival).await? =>
        {
            return Ok(());
        }
        (None, _) => match all.iter().find(|other| other.record.key() == volume.key()) {
            None => volume.replace(None),
            Some(other) if other.record.created_ms < volume.created_ms && census.awaits(&node.name) => {
                volume.replace(Some(other)).and(&records::renamed(&other.record).replace(None))
            }
            Some(_) => records::renamed(&volume).replace(None),
        },
        (Some(stored), _) => {
            volume.kind = stored.record.kind.clone();
            volume.replace(Some(stored))
        }
    };
    tracing::warn!(volume = volume.name(), "the store doesn't list the volume on this node; registering it");
    records::commit(store, &volume, &transaction).await
}

/// Whether the node that the store names has a current copy of at least this rank. While it is silent, only its
/// registration counts, unless this node's copy [`awaits_rival`](lifecycle::copies::VolumeCopy::awaits_rival).
async fn is_outranked(
    node: &Arc<StorageContext>,
    census: &Census,
    stored: &StoredVolume,
    own: Rank,
    awaits_rival: bool,
) -> Result<bool, ApiError> {
    let Ok(holder) = node.members.find(&stored.record.node).await else { return Ok(false) };
    let theirs = node.peers.request_without_timeout(holder.peer, request::RankCopy(stored.record.clone()));
    match theirs.await.map_err(ApiError::from) {
        Ok(theirs) => Ok(theirs >= Some(own)),
        Err(_) if census.awaits(&holder.name) => Ok(false),
        Err(error) if awaits_rival => Err(ApiError {
            message: format!(
                "node {} has another copy of volume {}: {}",
                holder.name,
                stored.record.name(),
                error.message
            ),
            ..error
        }),
        Err(_) => Ok(true),
    }
}

/// The rank of this node's copy, if it is the current one.
///
/// # Errors
/// If it can't be read.
#[boxed]
pub async fn rank(node: &Arc<StorageContext>, volume: VolumeRecord) -> Result<Option<Rank>, ApiError> {
    let record = copies::seen_from(&node.name, &volume);
    let copy = blocking(node, move |node| own_copy::examine(node, &volume, Scan::Always)).await?;
    Ok(copy.filter(|copy| copy.is_current(&record)).map(|copy| copy.rank()))
}
