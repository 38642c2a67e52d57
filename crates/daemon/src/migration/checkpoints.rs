//! Jobs in files: `migd checkpoint` and `migd restore`.
//!
//! A file takes the place of a node. A checkpoint is a move into it and a restoration a move out of it, with the command line in the
//! place of the other shim. In between the directory names the file as the job's owner ([`IN_FILE`]), so that the job keeps its name and
//! addresses, and only one node can get it out.

use std::sync::Arc;
use std::time::Duration;

use api::{
    ApiError, ErrorKind, HeldFile, JobStorage, MigrationEvent, NodeAddress, Obstacle, RestoreBegun, RestoreRequest,
    StorageSnapshot, unix_ms,
};
use cluster_addr::cluster::Restored;
use cluster_addr::records::IN_FILE;
use cluster_addr::{JobRecord, Owner};
use tokio::sync::mpsc;

use super::obstacles;
use super::shim_link::Link;
use super::source::{self, Destination};
use super::waiting_clients::ClientLink;
use crate::jobs::locate::{self, Located};
use crate::jobs::registry::{LocalJob, Registry};
use crate::jobs::{launch, supervise};
use crate::node::Node;
use crate::peer::Peers;
use crate::peer::protocol::{CHECKPOINT, MoveOffer, PeerRequest, STORAGE};
use crate::storage::{attach, snapshot};
use crate::store::handle::Store;
use crate::store::job_cache::JobCache;

/// How long a job's node may take to connect to the one with the file.
const ARRIVAL: Duration = Duration::from_secs(20);

/// A job that is on its way into a file.
pub struct Begun {
    /// Its record.
    pub record: JobRecord,
    /// The connection to its shim; `None` if the move has ended already.
    pub link: Option<ClientLink>,
    /// The progress of the move.
    pub events: mpsc::UnboundedReceiver<MigrationEvent>,
}

/// Begins to move a job into a file of a client of this daemon.
///
/// # Errors
/// When the move can't begin; the job is not affected then.
pub async fn begin(node: &Arc<Node>, job: &Located) -> Result<Begun, ApiError> {
    if job.ended {
        return Err(source::has_ended(&job.label()));
    }
    let owner = node.members.find(&job.node).await?;
    if node.peers.revision(owner.peer).await? < CHECKPOINT {
        return Err(launch::too_old(&job.node, "puts no jobs into files"));
    }
    refuse_old_directory(node).await?;
    let record =
        node.store.cluster()?.job(&source::parse(&job.id)?).await.map_err(|error| node.store.report_error(error))?;
    let record = record.ok_or_else(|| locate::not_found(&job.id))?;
    let (ticket, mut arrival) = node.migrations.waiting_clients().expect()?;
    let mut events = if job.node == node.name {
        let to = Destination::File { at: node.address(), ticket };
        source::depart(node, &locate::here(&node.jobs, &job.id)?, to).await?
    } else {
        let request = PeerRequest::Checkpoint { id: job.id.clone(), to: node.address(), ticket };
        source::relay_request(&node.members, &node.peers, job, &request).await?
    };
    let (sender, receiver) = mpsc::unbounded_channel();
    let link = tokio::select! {
        link = tokio::time::timeout(ARRIVAL, &mut arrival) => {
            let late = || ApiError::new(ErrorKind::Unavailable, format!("node {} did not connect", job.node));
            Some(link.ok().and_then(Result::ok).ok_or_else(late)?)
        }
        // Nothing but its end can come before the connection.
        event = events.recv() => {
            let lost = || MigrationEvent::Failed(ApiError::internal("the move ended without a word"));
            // The receiver is in this function.
            let _ = sender.send(event.unwrap_or_else(lost));
            None
        }
    };
    let events = if link.is_some() { events } else { receiver };
    Ok(Begun { record, link, events })
}

/// A node of an earlier release that serves the directory lets nobody leave a job to a file.
async fn refuse_old_directory(node: &Node) -> Result<(), ApiError> {
    match node.store.server_address().filter(|server| *server != node.peer) {
        Some(server) if node.peers.revision(server).await? < CHECKPOINT => {
            Err(launch::too_old(&format!("at {server}, which serves the directory,"), "knows no jobs in files"))
        }
        _ => Ok(()),
    }
}

/// Has a node wait for a job that comes out of a file.
///
/// # Errors
/// When the job runs, when others have its name or addresses, or when the node doesn't take it.
pub async fn restore(
    node: &Arc<Node>,
    request: RestoreRequest,
    snapshot: StorageSnapshot,
    allow_stale_ms: Option<u64>,
) -> Result<(RestoreBegun, Link), ApiError> {
    let RestoreRequest { record, cluster, spec, node: target } = request;
    let own = node.store.cluster()?.record().id.clone();
    if cluster != own {
        let message = format!("the file is of cluster {cluster}, and node {} belongs to cluster {own}", node.name);
        return Err(ApiError::new(ErrorKind::Conflict, message)
            .hint("restore it on a node of its own cluster, where its address is kept for it"));
    }
    if spec.id != record.id.as_str() {
        return Err(ApiError::new(ErrorKind::Invalid, "the file has the records of two jobs"));
    }
    let target = node.members.find(target.as_ref().unwrap_or(&node.name)).await?;
    if node.peers.revision(target.peer).await? < CHECKPOINT {
        return Err(launch::too_old(&target.name, "takes no jobs out of files"));
    }
    refuse_old_directory(node).await?;
    let (record, is_new) = settle(node, &record).await?;
    let target = NodeAddress { name: target.name, peer: target.peer, hops: target.hops };
    let offered = async {
        let storage = prepare_files(&node.peers, &target, &record, snapshot, allow_stale_ms).await?;
        let offer = MoveOffer { spec, record: record.clone(), source: node.address(), line_to: None, storage };
        let refused = |found: Vec<Obstacle>| {
            obstacles::into_error(&format!("node {} doesn't take job {}", target.name, record.name), &found)
        };
        source::offer(&node.peers, &target, offer).await?.map_err(refused)
    };
    match offered.await {
        Ok(link) => Ok((RestoreBegun { record, node: target.name, is_new, key: None }, link)),
        Err(error) => {
            if is_new {
                supervise::release(&node.store, &node.job_cache, &record).await;
            }
            Err(error)
        }
    }
}

/// Has the target get the job's volumes, and check that its files are as they were.
async fn prepare_files(
    peers: &Peers,
    target: &NodeAddress,
    record: &JobRecord,
    snapshot: StorageSnapshot,
    allow_stale_ms: Option<u64>,
) -> Result<JobStorage, ApiError> {
    if snapshot == StorageSnapshot::default() {
        return Ok(JobStorage::default());
    }
    if peers.revision(target.peer).await? < STORAGE {
        return Err(launch::too_old(&target.name, "can't check the job's files"));
    }
    Ok(peers
        .ask_patiently(target.peer, &PeerRequest::PrepareRestore { id: record.id.clone(), snapshot, allow_stale_ms })
        .await?)
}

/// Records the state of the files of a job that is paused for a checkpoint, and holds these besides its volumes.
///
/// # Errors
/// When a file can't be read.
pub async fn take_snapshot(node: &Arc<Node>, job: &LocalJob, files: Vec<HeldFile>) -> Result<(), ApiError> {
    let storage = job.storage();
    let taken = attach::blocking(node, |node| snapshot::take(&node.storage, storage, files)).await?;
    *job.snapshot() = Some(taken);
    Ok(())
}

/// The state of a job's files when it was last paused for a checkpoint; none for a shim or a node of an earlier release.
///
/// # Errors
/// When the job's node doesn't respond, or the job has volumes that weren't recorded.
pub async fn snapshot_of(node: &Arc<Node>, id: &str) -> Result<Option<StorageSnapshot>, ApiError> {
    let found = locate::find(node, id).await?;
    if found.node == node.name {
        return snapshot_here(&node.jobs, &node.name, id);
    }
    let owner = node.members.find(&found.node).await?;
    if node.peers.revision(owner.peer).await? < STORAGE {
        return Ok(None);
    }
    Ok(node.peers.ask(owner.peer, &PeerRequest::CheckpointStorage { id: found.id }).await?)
}

/// [`snapshot_of`] a job of this node.
///
/// # Errors
/// As [`snapshot_of`].
pub fn snapshot_here(jobs: &Registry, node_name: &str, id: &str) -> Result<Option<StorageSnapshot>, ApiError> {
    let job = locate::here(jobs, id)?;
    let snapshot = job.snapshot().clone();
    if snapshot.is_none() && !job.storage().mounts.is_empty() {
        let message = format!("the shim of job {} is too old to record its volumes", job.label());
        return Err(ApiError::new(ErrorKind::Conflict, message)
            .hint(format!("renew it: migd move {} {}", job.file.spec.name, node_name)));
    }
    Ok(snapshot)
}

/// Makes sure that the file owns the job. Returns the job's record, and whether there was none.
async fn settle(node: &Arc<Node>, filed: &JobRecord) -> Result<(JobRecord, bool), ApiError> {
    let cluster = node.store.cluster()?;
    let label = format!("{} ({})", filed.name, filed.id.short());
    let conflict = |message: String| ApiError::new(ErrorKind::Conflict, message);
    loop {
        let (jobs, _) = cluster.jobs().await.map_err(|error| node.store.report_error(error))?;
        match jobs.iter().find(|job| job.id == filed.id) {
            Some(record) if record.is_in_file() => return Ok((record.clone(), false)),
            Some(record) => {
                let owner = &record.owner.node;
                let is_alive = *owner == node.name
                    || node.members.all().iter().any(|member| member.record.name == *owner && member.is_alive());
                let hint = match is_alive {
                    true => format!("to go back to the file, end the job first: migd kill -s KILL {}", record.name),
                    false => format!("node {owner} doesn't answer; if it is off for good: migd node forget {owner}"),
                };
                return Err(conflict(format!("job {label} runs on node {owner}")).hint(hint));
            }
            None => {}
        }
        if let Some(other) = jobs.iter().find(|job| job.name == filed.name) {
            let message = format!("job {label} can't have its name again: job {} has it by now", other.id.short());
            return Err(conflict(message).hint(format!("end that job first: migd kill {}", other.name)));
        }
        if let Some(address) = filed.addresses().find(|address| cluster.prefix_of(*address).is_none()) {
            return Err(conflict(format!("the address {address} of job {label} is no longer the cluster's")));
        }
        // Beyond the epochs of its former life, however often it has moved.
        let owner = Owner { node: IN_FILE.to_owned(), epoch: unix_ms() / 1000 };
        let wanted = JobRecord { owner, home: None, reservation: None, ..filed.clone() };
        match cluster.restore_job(&wanted).await.map_err(|error| node.store.report_error(error))? {
            Restored::Recorded(record) if record.name == filed.name => {
                cluster.forget_lost(&record.id).await.map_err(|error| node.store.report_error(error))?;
                return Ok((record, true));
            }
            // Another job got its name, or another file the job, since the jobs were listed.
            Restored::Recorded(record) => supervise::release(&node.store, &node.job_cache, &record).await,
            Restored::Known(_) => {}
            Restored::Taken { address, job } => {
                let message =
                    format!("job {label} can't have its address {address} again: job {} has it by now", job.short());
                return Err(conflict(message).hint(format!("end that job first: migd kill {}", job.short())));
            }
        }
    }
}

/// Gives up the name and the addresses of a job that is in a file. The file can still be restored as long as nobody else has them.
///
/// # Errors
/// [`ErrorKind::Conflict`] when the job is not, or no longer, in a file.
pub async fn give_up(store: &Store, job_cache: &JobCache, id: &str) -> Result<(), ApiError> {
    let record = store.cluster()?.job(&source::parse(id)?).await.map_err(|error| store.report_error(error))?;
    match record {
        Some(record) if record.is_in_file() => {
            supervise::release(store, job_cache, &record).await;
            Ok(())
        }
        Some(record) => {
            Err(ApiError::new(ErrorKind::Conflict, format!("job {} runs on node {}", record.name, record.owner.node)))
        }
        None => Ok(()),
    }
}
