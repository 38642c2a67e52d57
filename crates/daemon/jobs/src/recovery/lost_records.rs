//! Running jobs whose claims are missing, because the store was restored from an older backup or an operator has
//! declared this node lost.

use api::{ErrorKind, ShimRequest};
use cluster_addr::cluster::RestoreOutcome;
use cluster_addr::{JobId, JobRecord, Owner};
use daemon_node::node::Node;
use daemon_node::node::members::Members;
use daemon_node::node::registry::{LocalJob, Phase, Registry};
use daemon_node::peer::{PeerError, Peers, request};
use daemon_node::store::job_cache::JobCache;
use daemon_node::task::boxed;
use lifecycle::Event;

/// Wakes the drivers of the running jobs whose claims the cache lacks, or has with an older epoch.
pub fn notify_drivers(jobs: &Registry, job_cache: &JobCache) {
    for job in jobs.all().iter().filter(|job| job.status().phase == Phase::Running) {
        if job_cache.get(job.id()).is_none_or(|claim| claim.owner.epoch < job.status().epoch) {
            job.handle.notify(Event::StoreChanged);
        }
    }
}

/// The claim that a job of this node should have.
async fn record(job: &LocalJob, epoch: u64) -> Option<JobRecord> {
    let home = job.shim().status().await.ok().and_then(|status| status.home);
    Some(JobRecord { home: home.map(|home| home.node), ..job.handle.description().claim(epoch)? })
}

/// The location of a job that has no record while its migration is being aborted.
#[derive(Debug, PartialEq, Eq)]
pub enum Found {
    /// The job has exited.
    Ended,
    /// The job runs on the migration's target.
    At(Owner),
    /// The job is only on this node. Its record is restored, with this node as the owner at the epoch before the
    /// migration.
    Here,
}

/// Locates a job that has no record while its migration is being aborted. Either it has exited on the target, or the
/// store has lost the record, in which case only the target knows whether the job runs there.
///
/// # Errors
/// Why the location is not certain yet.
#[boxed]
pub async fn find(node: &Node, job: &LocalJob, epoch: u64) -> Result<Found, String> {
    let describe = |error: &dyn std::fmt::Display| error.to_string();
    let Some(record) = record(job, epoch).await else { return Ok(Found::Ended) };
    let cluster = node.store.cluster().map_err(|error| describe(&error))?;
    if cluster.has_ended(&record).await.map_err(|error| describe(&error))? {
        return Ok(Found::Ended);
    }
    if let Some(target) = job.destination()
        && let Some(owner) = owner_according_to(&node.members, &node.peers, &target, job.id()).await?
    {
        return if owner.epoch > epoch {
            Ok(Found::At(owner))
        } else {
            Err(format!("node {target} is still receiving it"))
        };
    }
    match cluster.restore_job(&record).await.map_err(|error| describe(&error))? {
        RestoreOutcome::Recorded(_) | RestoreOutcome::Known(_) => Ok(Found::Here),
        RestoreOutcome::Taken { address, job } => {
            Err(format!("its address {address} now belongs to job {}", job.short()))
        }
    }
}

/// The job's owner according to node `name`, if that node has the job. The epoch is 0 if it has only a shim for it.
async fn owner_according_to(members: &Members, peers: &Peers, name: &str, id: JobId) -> Result<Option<Owner>, String> {
    let peer = members.find(name).await.map_err(|error| error.to_string())?.peer;
    let owner = |epoch| Some(Owner { node: name.to_owned(), epoch });
    let inspect = request::Inspect { id };
    match peers.request(peer, inspect).await {
        Ok(found) => return Ok(owner(found.job.epoch)),
        Err(PeerError::Api(error)) if error.kind == ErrorKind::NotFound => {}
        Err(error) => return Err(error.to_string()),
    }
    // A job that is being received can't be inspected yet, but has a shim.
    match peers.request(peer, request::Ask { id, question: serde_json::json!(ShimRequest::Sockets) }).await {
        Err(PeerError::Api(error)) if error.kind == ErrorKind::NotFound => Ok(None),
        Ok(_) | Err(PeerError::Api(_)) => Ok(owner(0)),
        Err(error) => Err(error.to_string()),
    }
}
