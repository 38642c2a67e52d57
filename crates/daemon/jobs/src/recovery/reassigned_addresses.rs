//! Makes jobs stop using addresses that the cluster reassigned after it declared their node lost.
//!
//! `migd node forget` has expelled such a node, so it can't read the store. It queries other nodes without a client
//! certificate instead (`daemon::server::join_requests`).

use std::net::SocketAddr;

use api::{ApiError, ErrorKind, JobId};
use daemon_cluster::pki::enroll;
use daemon_node::node::Node;
use daemon_node::node::registry::{LocalJob, Phase};
use daemon_node::peer::request;
use daemon_node::store::handle::Store;
use daemon_node::task::boxed;

/// Maximum number of jobs in one query, which must fit the size limit for unauthenticated requests.
const JOBS_MAX: usize = 4000;

/// Returns the `jobs` that no longer have a record, provided that `key` was expelled.
///
/// # Errors
/// If the store is unreachable.
#[boxed]
pub async fn released_jobs(store: &Store, key: &str, mut jobs: Vec<JobId>) -> Result<Vec<JobId>, ApiError> {
    let cluster = store.cluster()?;
    let (membership, _) = cluster.membership().await.map_err(|error| store.report_error(error))?;
    if !membership.expelled.contains_key(key) {
        return Err(ApiError::new(ErrorKind::Conflict, "that node was not expelled"));
    }
    let (records, _) = cluster.jobs().await.map_err(|error| store.report_error(error))?;
    jobs.retain(|job| !records.iter().any(|record| record.id == *job));
    Ok(jobs)
}

/// Asks `peers`, none of which accepts this node's heartbeats, which local jobs have lost their addresses.
#[boxed]
pub async fn query_peers(node: &Node, peers: Vec<SocketAddr>) {
    let Some(credentials) = node.peers.trust.credentials() else { return };
    let running = node.jobs.all().into_iter().filter(|job| job.status().phase == Phase::Running && !job.is_cut_off());
    let running: Vec<_> = running.take(JOBS_MAX).collect();
    if running.is_empty() {
        return;
    }
    let jobs = running.iter().map(|job| job.id()).collect();
    let request = request::Released { key: credentials.key().to_string(), jobs };
    for peer in peers {
        let released: Result<Vec<JobId>, _> =
            enroll::request_anonymously(peer, credentials.ca_fingerprint(), &node.name, &request).await;
        if let Ok(released) = released {
            for job in running.iter().filter(|job| released.contains(&job.id())) {
                cut_off(job, "the cluster declared this node lost").await;
            }
            return;
        }
    }
}

/// Tells a job's shim to stop using the job's addresses.
pub(crate) async fn cut_off(job: &LocalJob, reason: &str) {
    if !job.cut_off() {
        return;
    }
    let id = job.id();
    match job.shim().give_up_addresses().await {
        Ok(()) => tracing::error!(
            job = job.label(),
            reason,
            "the job's IP addresses were reassigned, so it is unreachable on this node; to stop it: migd \
             kill {id}"
        ),
        Err(error) => tracing::error!(
            job = job.label(), reason, %error,
            "the job's IP addresses were reassigned, but it still uses them; stop it: migd kill {id}"
        ),
    }
}
