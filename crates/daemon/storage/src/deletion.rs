//! Deletes copies of volumes, on this node and on all others.

use std::sync::Arc;

use api::{ApiError, Reply};
use cluster_addr::{NodeRecord, StoredVolume, VolumeRecord};
use daemon_node::peer::protocol::storage::{Deletion, Options, Verdict};
use daemon_node::peer::request;
use daemon_node::task::boxed;
use volumes::{Location, Selection, Storage};

use crate::bind_files::copies::Name;
use crate::blocking;
use crate::context::StorageContext;
use crate::copies::records;
use crate::upkeep::own_copy;
use crate::upkeep::survey::{self, Found};

/// Removes a volume with its copies. If it `is_named` by a job, its tombstone stays.
///
/// # Errors
/// If its record has changed, or the store doesn't respond.
pub(crate) async fn remove(
    node: &Arc<StorageContext>,
    volume: StoredVolume,
    is_named: bool,
    is_dry_run: bool,
) -> Result<Found<Verdict>, ApiError> {
    if !is_dry_run {
        records::bury(&node.store, &volume).await?;
    }
    finish_removal(node, volume.record, is_named, is_dry_run).await
}

/// As [`remove`], for a volume that has a tombstone already.
///
/// # Errors
/// If the store doesn't respond.
pub(crate) async fn finish_removal(
    node: &Arc<StorageContext>,
    volume: VolumeRecord,
    is_named: bool,
    is_dry_run: bool,
) -> Result<Found<Verdict>, ApiError> {
    let options = Options { is_dry_run, empties_any_directory: false };
    let found = everywhere(node, vec![volume], Deletion::Removed, options, &[]).await.pop();
    let found = found.expect("each volume has a result");
    if found.unknown.is_empty() && !is_named && !is_dry_run {
        records::delete_tombstone(&node.store, &found.record).await?;
    }
    Ok(found)
}

/// Deletes copies on all nodes but the `spared` ones. The caller has checked that they aren't the last.
pub(crate) async fn everywhere(
    node: &Arc<StorageContext>,
    volumes: Vec<VolumeRecord>,
    deletion: Deletion,
    options: Options,
    spared: &[String],
) -> Vec<Found<Verdict>> {
    survey::gather(node, volumes, |node, member, volumes| {
        let is_spared = spared.contains(&member.name);
        async move {
            let verdicts = if is_spared { Vec::new() } else { on(&node, &member, volumes, deletion, options).await? };
            Ok(verdicts.into_iter().map(|verdict| Result::from(verdict).map(Some).into()).collect())
        }
    })
    .await
}

/// Deletes this node's copies.
///
/// # Errors
/// If the store doesn't respond.
#[boxed]
pub async fn here(
    node: &Arc<StorageContext>,
    volumes: Vec<VolumeRecord>,
    deletion: Deletion,
    options: Options,
) -> Result<Vec<Reply<Verdict>>, ApiError> {
    let mut verdicts = Vec::new();
    for volume in volumes {
        verdicts.push(delete(node, volume, deletion, options).await.into());
    }
    if !options.is_dry_run {
        delete_orphaned_scratch(node).await?;
    }
    Ok(verdicts)
}

async fn on(
    node: &Arc<StorageContext>,
    member: &NodeRecord,
    volumes: Vec<VolumeRecord>,
    deletion: Deletion,
    options: Options,
) -> Result<Vec<Reply<Verdict>>, ApiError> {
    if member.name == node.name {
        return here(node, volumes, deletion, options).await;
    }
    Ok(node.peers.request_without_timeout(member.peer, request::DeleteCopies(volumes, deletion, options)).await?)
}

async fn delete(
    node: &Arc<StorageContext>,
    volume: VolumeRecord,
    deletion: Deletion,
    options: Options,
) -> Result<Verdict, ApiError> {
    if deletion == Deletion::Removed && !options.is_dry_run {
        crate::transfer::standby::receiver::end(node, &volume.id).await;
    } else if node.transfers.incoming(&volume.id).is_some() {
        return Ok(Verdict::Kept);
    }
    let id = volume.id.clone();
    // Only a removal deletes the current copy, which is the one that has writers.
    let lock =
        if deletion == Deletion::Removed && !options.is_dry_run { Storage::lock } else { Storage::lock_beside_writers };
    let lock = blocking(node, move |node| lock(&node.volumes, &id)).await?;
    // With the lock, no transfer to this node is under way, so a record that is read now says whether the copy is
    // current.
    let volume = match (records::find(&node.store, &volume.id).await?, deletion) {
        (now, Deletion::Removed) if now.is_none() || options.is_dry_run => volume,
        (Some(now), Deletion::Stale | Deletion::Diverged) if now.record.node == volume.node => now.record,
        _ => return Ok(Verdict::Kept),
    };
    if deletion == Deletion::Removed || !volume.is_current_on(&node.name) {
        own_copy::refuse_if_mounted(node, &volume)?;
    }
    if deletion == Deletion::Removed && crate::upkeep::replaced::keep(node, &volume.id, options.is_dry_run).await? {
        return Ok(Verdict::Kept);
    }
    blocking(node, move |node| own_copy::delete(node, &volume, deletion, options, &lock)).await
}

/// Deletes the scratch directories of jobs that no longer exist. Their names begin with the job's ID.
async fn delete_orphaned_scratch(node: &Arc<StorageContext>) -> Result<(), ApiError> {
    let mut names = node.volumes.scratch_names();
    let (jobs, _) = node.store.cluster()?.jobs().await.map_err(|error| node.store.report_error(error))?;
    names.retain(|name| !jobs.iter().any(|job| name.starts_with(job.id.as_str())));
    names.retain(|name| Name::parse(name).is_none());
    // A restored store may not know them yet.
    names.retain(|name| {
        !name.split_once('-').is_some_and(|(job, _)| job.parse().is_ok_and(|job| node.jobs.is_here(job)))
    });
    blocking(node, |node| {
        names.into_iter().try_for_each(|name| node.volumes.delete(&Location::Scratch(name), &Selection::all()))
    })
    .await
}
