//! The target daemon's side of a file transfer.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, ErrorKind, JobId};
use cluster_addr::VolumeRecord;
use daemon_node::node::Node;
use daemon_node::node::registry::Phase;
use daemon_node::obstacles;
use daemon_node::peer::PeerStream;
use daemon_node::peer::protocol::Arriving;
use daemon_node::task::boxed;
use lifecycle::copies::Refusal;
use tokio::time::Instant;
use volumes::transfer::Undecided;

use crate::blocking;
use crate::context::StorageContext;
use crate::copies::{self, inventory};
use crate::link::connection::accept;
use crate::upkeep::own_copy::{self, Scan};

/// How long to wait for the processes that a job has left on this node. After that their files are obstacles.
const REMAINS_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay between two checks for them.
const REMAINS_STEP: Duration = Duration::from_millis(2);
/// How long the outcome of a migration may be unknown before its copies are simply kept.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(600);

/// Serves a source until its transfer ends.
///
/// # Errors
/// If the stream fails before the transfer begins.
#[boxed]
pub async fn take(node: &Arc<StorageContext>, mut stream: PeerStream, arriving: Arriving) -> io::Result<()> {
    await_leftovers(node, &arriving).await;
    for volume in &arriving.volumes {
        if let Err(error) = admit(node, volume, arriving.job).await {
            return stream.refuse(error).await;
        }
    }
    let (link, storage) = (accept(stream).await?, Arc::clone(&node.volumes));
    let served = tokio::task::spawn_blocking(move || volumes::transfer::serve(link, &storage)).await;
    let concluded = conclude(node, served.map_err(io::Error::other)?, &arriving).await;
    node.transfers.ended.notify_one();
    // The lists of a large tree have left many small holes.
    tokio::task::spawn_blocking(sys::heap::trim);
    concluded
}

/// Waits until nothing that earlier transfers have left stands in the way of a job's files.
pub(crate) async fn await_leftovers(node: &Arc<StorageContext>, arriving: &Arriving) {
    if let Some(job) = arriving.job.filter(|_| arriving.needs_files_closed) {
        let deadline = Instant::now() + REMAINS_TIMEOUT;
        let is_leaving = || {
            node.jobs.get(job).is_some_and(|job| !matches!(job.status().phase, Phase::Home { .. } | Phase::Ended(_)))
        };
        while (is_leaving() || node.transfers.is_busy_with(job)) && Instant::now() < deadline {
            tokio::time::sleep(REMAINS_STEP).await;
        }
    }
    crate::upkeep::leaving::settle(node).await;
    crate::upkeep::unclaimed::settle(node).await;
}

/// Whether this node's copy may be updated from the one that the source has under this record.
///
/// # Errors
/// If the copy can't be read.
pub(crate) async fn judge(
    node: &Arc<StorageContext>,
    volume: &VolumeRecord,
    scan: Scan,
) -> Result<Result<(), Refusal>, ApiError> {
    let (volume, lineage) = (volume.clone(), copies::lineage(volume));
    blocking(node, move |node| {
        // Within one generation only a job or a modification stands in the way, and the transfer finds the latter.
        let is_alike =
            inventory::entry(&node.volumes, &volume.id).is_none_or(|it| copies::lineage(&it.record) == lineage);
        if volume.is_current_on(&node.name) || is_alike && own_copy::running_user(node, &volume).is_none() {
            return Ok(Ok(()));
        }
        Ok(own_copy::examine(node, &volume, scan)?.map_or(Ok(()), |copy| copy.receive(&lineage)))
    })
    .await
}

/// Records the lineage of the data that a copy is about to get.
///
/// # Errors
/// If the copy can't be read or marked.
pub(crate) async fn expect(node: &Arc<StorageContext>, volume: &VolumeRecord) -> Result<(), ApiError> {
    let volume = volume.clone();
    blocking(node, move |node| {
        if !volume.is_current_on(&node.name) {
            own_copy::yield_to(node, &volume)?;
            inventory::note(&node.volumes, &volume);
        }
        Ok(())
    })
    .await
}

/// A transfer for a `job` may be a dry run, so the lineage is recorded only when that job arrives.
async fn admit(node: &Arc<StorageContext>, volume: &VolumeRecord, job: Option<JobId>) -> Result<(), ApiError> {
    let (name, own) = (volume.name(), &node.name);
    match judge(node, volume, if job.is_some() { Scan::Never } else { Scan::UnlessCurrent }).await? {
        Ok(()) if job.is_some() => Ok(()),
        Ok(()) => expect(node, volume).await,
        // The job's last migration may not have ended on this node yet.
        Err(Refusal::InUse) if own_copy::running_user(node, volume).is_some_and(|user| Some(user.id()) == job) => {
            Ok(())
        }
        Err(Refusal::InUse) => own_copy::refuse_if_mounted(node, volume),
        Err(_) => {
            let message = format!("the copy of {name} on node {own} has writes of another run, and is not overwritten");
            Err(ApiError::new(ErrorKind::Conflict, message).hint(match volume.directory() {
                Some(path) => {
                    let command = obstacles::move_away(&node.volumes.place_of(path.as_ref()));
                    format!("to set that data aside, run on node {own}: {command}")
                }
                None => format!("to discard that copy: migd volume prune --diverged {name}"),
            }))
        }
    }
}

/// Keeps or rolls back the copies of a transfer that has ended without a decision.
///
/// # Errors
/// If the rollback panics.
pub(crate) async fn conclude(node: &Node, undecided: Option<Undecided>, arriving: &Arriving) -> io::Result<()> {
    if let Some(copies) = undecided
        && has_stayed_at_source(node, arriving).await
    {
        tokio::task::spawn_blocking(move || copies.roll_back()).await.map_err(io::Error::other)?;
    }
    Ok(())
}

/// Whether the job is certain to have stayed on its source, so that the received copies can be rolled back. Used when
/// the source sent neither commit nor abort.
async fn has_stayed_at_source(node: &Node, arriving: &Arriving) -> bool {
    // Without a job the source's write to the store may still be under way, and a complete copy does no harm.
    let (Some(id), Ok(cluster)) = (&arriving.job, node.store.cluster()) else { return false };
    if let Some(job) = node.jobs.get(*id) {
        let is_decided =
            |phase: &Phase| !matches!(phase, Phase::Starting | Phase::Receiving | Phase::Unstarted | Phase::Unclear);
        let status = job.wait(OUTCOME_TIMEOUT, is_decided).await;
        if !status.is_some_and(|status| matches!(status.phase, Phase::Failed(_))) {
            return false;
        }
    }
    matches!(cluster.job(id).await, Ok(Some(record)) if record.owner.node != node.name)
}
