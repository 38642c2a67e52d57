//! [Retires](volumes::Root::retire) the directories whose volumes have left this node.
//!
//! A directory stays at its path if it has writes of its own, if another job of the node uses it, or if the node needs
//! it, as it does a home directory. A standby copy stays too, because its link holds the volume's lock.

use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cluster_addr::VolumeRecord;
use daemon_node::node::registry::{LocalJob, Phase};
use daemon_node::task::boxed;
use file_record::places;
use volumes::{CopyState, Selection, StorageError, Time};

use crate::blocking;
use crate::context::StorageContext;
use crate::copies::{self, inventory};

/// After a transfer, the job's former processes exit, and a link may begin to keep the directory as its standby copy.
const DELAY: Duration = Duration::from_secs(2);
/// The time between two passes without a transfer.
const INTERVAL: Duration = Duration::from_secs(30);

/// The copies that are known to have writes of their own, by their volumes and the times of their marks.
type Modified = HashSet<(String, Option<Time>)>;

/// Retires directories for as long as the daemon runs.
#[boxed]
pub async fn run(node: Arc<StorageContext>) -> ! {
    let mut modified = Modified::new();
    loop {
        tokio::time::sleep(DELAY).await;
        let pass = blocking(&node, move |node| {
            for id in inventory::ids(&node.volumes, inventory::ENTRY) {
                let had = inventory::entry(&node.volumes, &id).filter(|it| it.record.node == node.name);
                if let Some(Err(error)) = had.map(|entry| retire(node, &entry.record, &mut modified)) {
                    tracing::debug!(%error, "a stale directory stays at its path");
                }
            }
            Ok(modified)
        });
        modified = pass.await.unwrap_or_default();
        let _ = tokio::time::timeout(INTERVAL, node.transfers.ended.notified()).await;
    }
}

fn retire(node: &StorageContext, volume: &VolumeRecord, modified: &mut Modified) -> Result<(), StorageError> {
    let Some(path) = volume.directory().filter(|path| !places::is_common_directory(Path::new(path))) else {
        return Ok(());
    };
    // Another node may use a directory on a file server, which also may not respond.
    let is_remote = volumes::remote_mounts().unwrap_or_default().iter().any(|it| Path::new(path).starts_with(it));
    let is_used = node.jobs.all().iter().any(|job| uses(job, path));
    if is_remote || is_used || node.volumes.place_of(Path::new(path)) != Path::new(path) {
        return Ok(());
    }
    let Some(root) = node.volumes.open(&copies::location(volume))? else { return Ok(()) };
    let Some(mark) = root.mark()?.filter(|it| it.owner == volume.id && it.state == CopyState::Stale) else {
        return Ok(());
    };
    let key = (volume.id.clone(), mark.since);
    if modified.contains(&key) || node.volumes.try_lock(&volume.id).is_none() {
        return Ok(());
    }
    // A migration back to this node needn't wait for the walk.
    if mark.first_change(&[], root.scan(&Selection::all())?.iter()).is_some() {
        modified.insert(key);
        return Ok(());
    }
    node.volumes.try_lock(&volume.id).map_or(Ok(()), |_lock| root.retire())
}

fn uses(job: &LocalJob, directory: &str) -> bool {
    let is_origin = |bind: &api::Bind| bind.copy.is_none() && overlap(&bind.resolved, directory);
    let storage = job.storage();
    let works_there = !storage.has_images() && Path::new(&job.spec().cwd).starts_with(directory);
    matches!(job.status().phase, Phase::Starting | Phase::Receiving | Phase::Running | Phase::Moving { .. })
        && (works_there || storage.binds().any(|(_, bind)| is_origin(bind)))
}

/// Whether one directory is or contains the other.
pub(crate) fn overlap(one: &str, other: &str) -> bool {
    Path::new(one).starts_with(other) || Path::new(other).starts_with(one)
}
