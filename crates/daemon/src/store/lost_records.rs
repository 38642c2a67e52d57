//! Gives the directory back the records of jobs that run here: it may have been put back from an older copy, or somebody
//! took this node for gone.

use std::sync::Arc;

use api::{ErrorKind, JobInspection, ShimRequest, ShimStatus};
use cluster_addr::cluster::Restored;
use cluster_addr::{JobRecord, Owner};

use crate::jobs::registry::{LocalJob, Phase};
use crate::jobs::{reassigned_addresses, supervise, truncate};
use crate::membership::view::Members;
use crate::node::Node;
use crate::peer::protocol::PeerRequest;
use crate::peer::{PeerError, Peers};
use crate::storage::attach;

/// Records the jobs that run here and that these records don't have, or only with an earlier owner. What this node knows of
/// the directory is enough: it is asked again before it is changed.
pub fn restore_all(node: &Arc<Node>, known: &[JobRecord]) {
    for job in node.jobs.all() {
        let known = known.iter().find(|record| record.id.as_str() == job.id());
        if known.is_none_or(|record| record.owner.epoch < job.standing().epoch) {
            restore(node, job);
        }
    }
}

fn restore(node: &Arc<Node>, job: Arc<LocalJob>) {
    let standing = job.standing();
    // A job on its way may run at its target by now, or have ended there.
    if standing.phase != Phase::Running || job.is_departing() {
        return;
    }
    let node = Arc::clone(node);
    tokio::spawn(async move {
        let Some(record) = record(&node, &job, standing.epoch).await else { return };
        let Ok(cluster) = node.store.cluster() else { return };
        match cluster.restore_job(&record).await {
            Ok(Restored::Recorded(record)) => {
                let name = &record.name;
                tracing::warn!(job = job.label(), name, "the directory had lost the job's record, and has it again");
                attach::restore_records(&node.store, &node.name, &job).await;
                // It may have ended meanwhile, when there was no record to remove.
                if matches!(job.standing().phase, Phase::Ended(_)) {
                    supervise::release(&node.store, &node.job_cache, &record).await;
                }
            }
            Ok(Restored::Known(_)) => {}
            Ok(Restored::Taken { address, job: other }) => {
                reassigned_addresses::cut_off(&job, &format!("job {} has {address}", other.short())).await;
            }
            Err(error) => drop(node.store.report_error(error)),
        }
    });
}

/// The record that a job of this node should have.
async fn record(node: &Node, job: &LocalJob, epoch: u64) -> Option<JobRecord> {
    let home = job.ask::<ShimStatus>(&ShimRequest::Status).await.ok().and_then(|status| status.home);
    Some(JobRecord {
        id: job.id().parse().ok()?,
        name: job.file.spec.name.clone(),
        address: job.file.address,
        address6: job.file.address6,
        reservation: None,
        owner: Owner { node: node.name.clone(), epoch },
        home: home.map(|home| home.node),
        command: truncate::command(&job.file.spec.argv, truncate::COMMAND_BYTES),
        started_ms: job.file.spec.created_ms,
    })
}

/// Where a job is that has no record while its move is given up.
#[derive(Debug, PartialEq, Eq)]
pub enum Found {
    /// It has ended.
    Ended,
    /// It runs at the target of its move.
    At(Owner),
    /// Here alone. It has its record again, with this node as its owner at the epoch before the move.
    Here,
}

/// Finds out where a job is that has no record while its move is given up: it has ended at its target, or the directory has lost the
/// record. Then only the target's node can say whether the job runs there.
///
/// # Errors
/// Why that is not certain yet.
pub async fn find(node: &Node, job: &LocalJob, epoch: u64) -> Result<Found, String> {
    let in_words = |error: &dyn std::fmt::Display| error.to_string();
    let Some(record) = record(node, job, epoch).await else { return Ok(Found::Ended) };
    let cluster = node.store.cluster().map_err(|error| in_words(&error))?;
    if cluster.has_ended(&record).await.map_err(|error| in_words(&error))? {
        return Ok(Found::Ended);
    }
    if let Some(target) = job.destination()
        && let Some(owner) = look_at(&node.members, &node.peers, &target, job.id()).await?
    {
        return if owner.epoch > epoch {
            Ok(Found::At(owner))
        } else {
            Err(format!("node {target} still receives it"))
        };
    }
    match cluster.restore_job(&record).await.map_err(|error| in_words(&error))? {
        Restored::Recorded(_) | Restored::Known(_) => Ok(Found::Here),
        Restored::Taken { address, job } => Err(format!("its address {address} is that of job {} by now", job.short())),
    }
}

/// The owner of a job by what a node has of it; at epoch 0 if that is no whole job.
async fn look_at(members: &Members, peers: &Peers, name: &str, id: &str) -> Result<Option<Owner>, String> {
    let peer = members.find(name).await.map_err(|error| error.to_string())?.peer;
    let owner = |epoch| Some(Owner { node: name.to_owned(), epoch });
    let inspect = PeerRequest::Inspect { id: id.to_owned() };
    match peers.ask::<JobInspection>(peer, &inspect).await {
        Ok(found) => return Ok(owner(found.job.epoch)),
        Err(PeerError::Api(error)) if error.kind == ErrorKind::NotFound => {}
        Err(error) => return Err(error.to_string()),
    }
    // A job that is being received is not shown as one, but has a shim. Every release understands this question.
    match peers.ask::<serde_json::Value>(peer, &PeerRequest::Sockets { id: id.to_owned() }).await {
        Err(PeerError::Api(error)) if error.kind == ErrorKind::NotFound => Ok(None),
        Err(error @ (PeerError::Unreachable { .. } | PeerError::NotListening { .. } | PeerError::NoAnswer { .. })) => {
            Err(error.to_string())
        }
        Ok(_) | Err(PeerError::Api(_)) => Ok(owner(0)),
    }
}
