//! Stops or replaces a job whose node doesn't respond, but is still in the cluster.
//!
//! Normally only a job's own node changes the job. Two commands can't wait for that node, and act on the job's records
//! instead. The node learns of the change before it can start the job again, because a start needs the store.
//!
//! **Stop.** A job with `--failover auto` runs on node A, which goes silent, and an operator stops the job. If the command
//! just failed, the witness would restart the job on another node a few seconds later. If it just wrote "stopped" and
//! returned, the job might still be running on A. So [`stop`] first writes the intent and deletes the restart record, which
//! calls the failover off. Then it waits until the ownership record is gone. Either A has read the intent and stopped the
//! job, or the lease has expired and the witness has declared the job lost, and both prove that it is dead. A job without
//! a lease has no such proof, so the command fails.
//!
//! **Start.** A stopped job is on node A, which is down, and an operator starts it with `--allow-stale`. The job has no
//! ownership record, so it doesn't run, and A can't start it without a transaction. So [`start`] marks the job as lost,
//! provided that its records are unchanged, and replaces it as a failover would. Of this transaction and a start on A,
//! only one can succeed.

use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, ErrorKind, JobView, Recovery};
use cluster_addr::ClusterError;
use cluster_addr::records::restart_key;
use daemon_node::node::Node;
use daemon_node::node::locate::{self, Located};
use daemon_node::store::leases::Basis;
use daemon_node::store::manifests::{self, Records, Status};
use daemon_node::timing::TIMING;
use lifecycle::{Custody, Intent};
use tokio::time::{Instant, sleep};

use crate::context::JobContext;
use crate::failover;
use crate::recovery::{receipts, sweep_request};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a witness may take to declare a job lost after its lease has expired.
const DECLARATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether a job runs under a lease, and so ends even if its node stays silent.
pub(crate) async fn has_lease(node: &Node, job: &Located) -> bool {
    read(node, job).await.is_ok_and(|basis| has_witness(&basis))
}

/// Keeps a job with automatic failover from being restarted, and waits until its node has stopped it or its lease has
/// expired. `failure` is the error of the request to its node.
/// It is returned if the job has no lease, or the store is unreachable.
pub(crate) async fn stop(node: &Arc<Node>, job: &Located, failure: ApiError) -> Result<JobView, ApiError> {
    let (name, owner) = (&job.name, &job.node);
    let Some(mut basis) = read(node, job).await.ok().filter(|it| it.records.has_failover()) else {
        return Err(failure);
    };
    let has_left = || {
        ApiError::new(ErrorKind::Conflict, format!("job {} has just left node {owner}", job.label()))
            .hint(format!("stop it where it is now: migd stop {name}"))
    };
    let deadline = Instant::now() + Duration::from_millis(TIMING.lease.expiry_ms()) + DECLARATION_TIMEOUT;
    while let Some(claim) = basis.records.claim() {
        if claim.owner.node != *owner {
            return Err(has_left());
        } else if !basis.records.is_stopped() && (!has_witness(&basis) || Instant::now() >= deadline) {
            return Err(failure);
        } else if !basis.records.is_stopped() {
            let stopped = basis.records.mark(Status::Claimed, |manifest| manifest.version.raise(Intent::Stop));
            match manifests::commit(&node.store, &stopped.delete(restart_key(&claim.id))).await {
                Ok(()) | Err(ClusterError::Contended) => {}
                Err(error) => return Err(node.store.report_error(error)),
            }
        } else if Instant::now() >= deadline {
            let message = format!("job {name} won't fail over, but may still run on node {owner}: {}", failure.message);
            return Err(
                ApiError::new(ErrorKind::Unavailable, message).hint(format!("on node {owner}: migd stop {name}"))
            );
        } else {
            sweep_request::send(node, owner).await;
        }
        sleep(POLL_INTERVAL).await;
        basis = read(node, job).await?;
    }
    receipts::stop_lost(node, &basis.records).await?;
    // The replacement gets its claim before the lost job gets its tombstone.
    if locate::find(node, name).await.is_ok_and(|found| found.id != job.id && !found.ended) {
        return Err(has_left());
    }
    locate::entry_of(&basis.records).ok_or_else(has_left)
}

/// Replaces a job that doesn't run, on node `only` or on the best. `failure` is the error of the request to its node.
/// It is returned if the node responds after all, or the job has a claim.
pub(crate) async fn start(
    node: &Arc<JobContext>,
    job: &Located,
    only: Option<&str>,
    recovery: Recovery,
    failure: ApiError,
) -> Result<JobView, ApiError> {
    let Some(owner) = node.members.get(&job.node).filter(|_| job.ended) else { return Err(failure) };
    if node.peers.connect(owner.peer).await.is_ok() {
        return Err(failure);
    }
    let records: Records = read(node, job).await?.records;
    let is_idle = records.claim.is_none() && records.custody() == Some(Custody::Held);
    let Some(last) = records.job().filter(|last| is_idle && last.owner.node == job.node) else { return Err(failure) };
    // If this fails, the job's records stay as they are.
    failover::read_definition(node, last).await.map_err(|error| ApiError {
        message: format!("can't start job {} without node {}: {}", job.label(), job.node, error.message),
        ..error
    })?;
    records.release_with(&node.store, &records.lose(false)).await?;
    failover::start(node, last, only, recovery).await
}

async fn read(node: &Node, job: &Located) -> Result<Basis, ApiError> {
    Basis::read(&node.store, &job.id).await
}

fn has_witness(basis: &Basis) -> bool {
    basis.appointment().is_some_and(|appointment| appointment.witness.is_some())
}
