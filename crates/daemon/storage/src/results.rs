//! `migd fetch`: brings the files that a job has written on other nodes to this one.

use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, FetchReport};
use daemon_node::node::locate;
use daemon_node::peer::request;
use daemon_node::release::Feature;
use daemon_node::task::boxed;
use tokio::time::Instant;

use crate::attach::fetch;
use crate::context::StorageContext;
use crate::copies::records;
use crate::upkeep::users::Users;

/// How long the store may take to learn of a job's exit, and the time between two looks at it.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
const RELEASE_STEP: Duration = Duration::from_millis(20);

/// Copies the job's files outside its volumes. If it has exited, its directory volumes move here too. With `started_on`, nothing
/// happens unless that is this node.
///
/// # Errors
/// If this node has conflicting files, or another doesn't respond.
#[boxed]
pub async fn fetch(
    node: &Arc<StorageContext>,
    selector: &str,
    started_on: Option<String>,
) -> Result<FetchReport, ApiError> {
    let job = locate::find(node, selector).await?;
    let mut report =
        FetchReport { job: job.name.clone(), from: job.node.clone(), to: node.name.clone(), ..FetchReport::default() };
    if started_on.is_some_and(|name| name != node.name) {
        return Ok(report);
    }
    if job.node != node.name {
        let peer = node.members.find(&job.node).await?.peer;
        // A job that has been on a node of release 0.5 has no record.
        if node.peers.features(peer).await?.has(Feature::VerifiedCopies) {
            let request = request::SendResults { id: job.id, to: node.address() };
            report.files = node.peers.request_without_timeout(peer, request).await?;
        }
    }
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    loop {
        let Some(user) = Users::read(node).await?.jobs.into_iter().find(|user| user.job.id == job.id) else {
            return Ok(report);
        };
        let volumes = records::list(&node.store).await?.into_iter().map(|stored| stored.record);
        let volumes = Vec::from_iter(
            volumes.filter(|it| user.has(it) && it.directory().is_some() && !it.is_current_on(&node.name)),
        );
        if !volumes.is_empty() && job.ended && !user.job.ended && Instant::now() < deadline {
            tokio::time::sleep(RELEASE_STEP).await;
            continue;
        }
        for volume in volumes {
            if user.job.ended {
                fetch::bring(node, &volume.id).await?;
            }
            if user.job.ended { &mut report.directories } else { &mut report.in_use }.push(volume.name().to_owned());
        }
        return Ok(report);
    }
}
