//! Jobs whose addresses the cluster has given to others, because it took their node for gone: they leave the addresses to them.
//!
//! The node was expelled then (`migd node forget`), so it can't ask the directory. It asks other nodes as a machine without a certificate
//! does ([`super::newcomers`]).

use std::net::SocketAddr;

use api::{ApiError, ErrorKind, ShimRequest};

use super::registry::{LocalJob, Phase};
use crate::node::Node;
use crate::peer::protocol::PeerRequest;
use crate::pki::enroll;
use crate::store::handle::Store;

/// Most jobs in one question, which must fit into the first message of a machine without a certificate.
const JOBS_MAX: usize = 4000;

/// Those of a node's jobs that have no record any more, if the holder of this key was expelled.
///
/// # Errors
/// When the directory doesn't answer.
pub async fn answer(store: &Store, key: &str, mut jobs: Vec<String>) -> Result<Vec<String>, ApiError> {
    let cluster = store.cluster()?;
    let (membership, _) = cluster.membership().await.map_err(|error| store.report_error(error))?;
    if !membership.expelled.contains_key(key) {
        return Err(ApiError::new(ErrorKind::Conflict, "that node was not expelled"));
    }
    let (records, _) = cluster.jobs().await.map_err(|error| store.report_error(error))?;
    jobs.retain(|job| !records.iter().any(|record| record.id.as_str() == job));
    Ok(jobs)
}

/// Asks these nodes, none of which talks to this one, which jobs of this node have lost their addresses.
pub async fn ask(node: &Node, peers: Vec<SocketAddr>) {
    let Some(credentials) = node.peers.trust.credentials() else { return };
    let running = node.jobs.all().into_iter().filter(|job| job.standing().phase == Phase::Running && !job.is_cut_off());
    let running: Vec<_> = running.take(JOBS_MAX).collect();
    if running.is_empty() {
        return;
    }
    let jobs = running.iter().map(|job| job.id().to_owned()).collect();
    let question = PeerRequest::Released { key: credentials.key().to_string(), jobs };
    for peer in peers {
        let released: Result<Vec<String>, _> = enroll::ask(peer, credentials.authority(), &node.name, &question).await;
        if let Ok(released) = released {
            for job in running.iter().filter(|job| released.iter().any(|id| id == job.id())) {
                cut_off(job, "this node was taken for gone").await;
            }
            return;
        }
    }
}

/// Has a job leave its addresses to others.
pub async fn cut_off(job: &LocalJob, reason: &str) {
    if !job.cut_off() {
        return;
    }
    let id = job.id();
    match job.ask::<()>(&ShimRequest::GiveUpAddresses).await {
        Ok(()) => tracing::error!(
            job = job.label(),
            reason,
            "the job's addresses are others' by now, so nobody reaches it here any more; to end it: migd kill {id}"
        ),
        // A shim of an earlier release doesn't know the request.
        Err(error) => tracing::error!(
            job = job.label(), reason, %error,
            "the job's addresses are others' by now, and it still uses them: end it: migd kill {id}"
        ),
    }
}
