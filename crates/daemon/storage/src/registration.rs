//! Enters this node's volumes in a store that lacks them or, after a restore, has them on other nodes.
//!
//! Of two complete copies, that of the higher [generation](VolumeRecord::generation) wins, in whichever order their nodes
//! register.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use api::{ApiError, CopyStatus, JobStorage, Reply};
use cluster_addr::{StoredVolume, VolumeRecord};
use daemon_node::node::Node;
use daemon_node::store::census::Census;
use daemon_node::store::handle::Store;
use daemon_node::task::boxed;

use crate::context::StorageContext;
use crate::users::Users;
use crate::{blocking, copies, inventory, leaving, records, survey};

/// Refuses while a node may have volumes that a restored store doesn't know.
///
/// # Errors
/// As [`Census::require_complete`].
pub(crate) async fn require_complete(node: &Node) -> Result<(), ApiError> {
    Census::read(&node.store).await?.require_complete(&node.peers).await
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

/// How a node comes to claim a job again.
#[derive(Debug, Clone, Copy)]
pub struct Reclaim {
    /// Whether the job has processes on the node.
    pub is_running: bool,
    /// Whether the store was restored since it last agreed with the node, and so may be wrong.
    pub is_after_restore: bool,
}

impl Reclaim {
    /// The record of one of the job's volumes that another job has got since, if any.
    ///
    /// # Errors
    /// If the store doesn't respond.
    #[boxed]
    pub async fn find_taken(self, store: &Store, storage: &JobStorage) -> Result<Option<VolumeRecord>, ApiError> {
        for own in storage.volumes() {
            if let Some(stored) = records::find(store, &own.id).await?
                && self.is_taken(store, own, &stored.record).await?
            {
                return Ok(Some(stored.record));
            }
        }
        Ok(None)
    }

    /// Rewrites the records of the job's volumes, except those that another job has got since.
    #[boxed]
    pub async fn restore_records(self, store: &Store, node_name: &str, storage: &JobStorage) {
        for own in storage.volumes() {
            let restored = async {
                let (stored, mut volume) = (records::find(store, &own.id).await?, own.moved_to(node_name));
                if let Some(StoredVolume { record, .. }) = &stored {
                    if !(self.is_running || self.is_after_restore) || self.is_taken(store, own, record).await? {
                        return Ok(());
                    }
                    volume.generation = volume.generation.max(record.generation);
                }
                records::put(store, stored.as_ref(), &volume).await.map(drop)
            };
            if let Err(error) = restored.await {
                tracing::error!(volume = own.name(), %error, "can't restore the record of a volume");
            }
        }
    }

    /// Shared storage keeps its generation when it gets another job, and so does any volume on a node of release 0.4.
    async fn is_taken(self, store: &Store, own: &VolumeRecord, stored: &VolumeRecord) -> Result<bool, ApiError> {
        Ok(stored.job != own.job
            && (stored.generation > own.generation
                || !self.is_after_restore && records::user_of(store, stored).await?.is_some()))
    }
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
    let own = volume.clone();
    let copy = blocking(node, move |node| copies::describe(&node.volumes, &node.name, &own)).await;
    let transaction = match (stored, copy.map(|copy| copy.map(|copy| copy.state))) {
        (None, Ok(None | Some(CopyStatus::Partial))) => return Ok(()),
        // A stale copy is registered too, because it may be the last. Its mark keeps it from passing for current.
        (None, _) => match all.iter().find(|other| other.record.key() == volume.key()) {
            None => volume.replace(None),
            Some(other) if other.record.created_ms < volume.created_ms && census.awaits(&node.name) => {
                volume.replace(Some(other)).and(&records::renamed(&other.record).replace(None))
            }
            Some(_) => records::renamed(&volume).replace(None),
        },
        (Some(stored), Ok(Some(CopyStatus::Current))) if prevails(node, census, &volume, stored).await => {
            volume.kind = stored.record.kind.clone();
            volume.replace(Some(stored))
        }
        _ => return Ok(()),
    };
    tracing::warn!(volume = volume.name(), "the store doesn't list the volume on this node; registering it");
    records::commit(store, &volume, &transaction).await
}

/// Whether this node's complete copy is to be the current one, rather than the one that the store names.
async fn prevails(node: &Arc<StorageContext>, census: &Census, own: &VolumeRecord, stored: &StoredVolume) -> bool {
    match own.generation.cmp(&stored.record.generation) {
        Ordering::Greater => true,
        Ordering::Less => false,
        Ordering::Equal => !is_confirmed(node, census, stored).await,
    }
}

/// Whether the node that the store names has the current copy. While it is silent, only its registration counts.
async fn is_confirmed(node: &Arc<StorageContext>, census: &Census, stored: &StoredVolume) -> bool {
    let Ok(holder) = node.members.find(&stored.record.node).await else { return false };
    match survey::on(node, &holder, vec![stored.record.clone()]).await.as_deref() {
        Ok([Reply::Ok(copy)]) => copy.as_ref().is_some_and(|copy| copy.state == CopyStatus::Current),
        _ => !census.awaits(&holder.name),
    }
}
