//! Opens a link on the job's node.

use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, NodeAddress};
use daemon_node::node::registry::LocalJob;
use daemon_node::obstacles::{self, NO_STANDBY, Participants};
use daemon_node::peer::{Feature, request};
use daemon_node::task::boxed;

use super::link::StandbyLink;
use crate::context::StorageContext;
use crate::{resize, send};

const GATE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Connects to the standby node, and registers the link for the job's migrations.
///
/// # Errors
/// If that node doesn't respond, or can't take the copy.
#[boxed]
pub async fn open(
    node: &Arc<StorageContext>,
    job: &LocalJob,
    target: &NodeAddress,
) -> Result<Arc<StandbyLink>, ApiError> {
    if !node.peers.supports(target.peer, Feature::Standby).await? {
        return Err(obstacles::too_old(&target.name, NO_STANDBY));
    }
    let gate = node.transfers.gate(job.id(), &target.name);
    // A waiting writer would block dry runs for as long as a migration lasts.
    let _alone = loop {
        match gate.try_write() {
            Ok(alone) => break alone,
            Err(_) => tokio::time::sleep(GATE_POLL_INTERVAL).await,
        }
    };
    let volumes = Vec::from_iter(resize::for_transfer(node, target, job.storage()).await?.volumes().cloned());
    let ids = volumes.iter().map(|volume| volume.id.clone()).collect();
    let request = request::Standby { id: job.id().to_owned(), from: node.name.clone(), volumes: ids };
    let connection = send::open(&node.peers, target, request).await?;
    let participants =
        Participants { job: job.file.spec.name.clone(), source: node.name.clone(), target: target.name.clone() };
    super::release_memory().await;
    let link = Arc::new(StandbyLink::new(connection, Arc::clone(&node.volumes), participants, volumes).await?);
    node.transfers.add_standby_link(job.id(), &link);
    Ok(link)
}
