//! Lets the node of a lost job take it back before it fails over.
//!
//! An expired lease only shows that the job is dead. After an outage of the network its node is up, and has writes that
//! no copy has. That node restarts the job, or else [hands it over](super::handover) with those writes.

use std::time::Duration;

use api::{ApiError, ErrorKind, JobInspection};
use cluster_addr::JobRecord;
use daemon_node::node::Node;
use daemon_node::peer::client::REQUEST_TIMEOUT;
use daemon_node::peer::request;
use daemon_node::store::manifests::Records;
use daemon_node::timing::TIMING;
use tokio::time::{Instant, sleep, timeout};

/// How long connections to the node are tried. A node that is down delays a failover by this.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The result of [`ask`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Response {
    /// The job is no longer lost.
    Resolved,
    /// The node lacks the job, or hasn't taken it back in time, as if it can't reach the store.
    Declined,
    Silent,
}

/// Waits while a lost job's node responds and has the job. Heartbeats are ignored, because they lag behind an outage.
///
/// # Errors
/// If the store is unreachable.
pub(crate) async fn ask(node: &Node, job: &JobRecord) -> Result<Response, ApiError> {
    let (began, mut heard) = (Instant::now(), None);
    while Records::read(&node.store, &job.id).await?.lost().is_some() {
        let Some(owner) = node.members.get(&job.owner.node) else { return Ok(Response::Silent) };
        let inspected = async {
            // A pooled connection may not have survived the outage.
            let mut connection = node.peers.connect(owner.peer).await.ok()?;
            if heard.is_none() {
                connection.request(request::Sweep).await.ok()?;
            }
            let reply = connection.request(request::Inspect { id: job.id }).await.ok()?;
            Some(Result::<JobInspection, ApiError>::from(reply))
        };
        let inspected = timeout(REQUEST_TIMEOUT, inspected).await.ok().flatten();
        match inspected {
            Some(entry) => {
                node.members.mark_seen(&owner.name);
                // A daemon that has just started refuses all requests.
                let may_have_it = entry.map_or_else(|it| it.kind != ErrorKind::NotFound, |it| !it.job.replaced);
                if !may_have_it || began.elapsed() >= TIMING.replace_after {
                    return Ok(Response::Declined);
                }
                heard = Some(Instant::now());
            }
            None if heard.unwrap_or(began).elapsed() >= SILENCE_TIMEOUT => return Ok(Response::Silent),
            None => {}
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(Response::Resolved)
}
