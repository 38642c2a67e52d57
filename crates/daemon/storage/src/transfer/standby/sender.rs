//! Opens a link on the job's node.

use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, JobId, NodeAddress};
use daemon_node::node::registry::LocalJob;
use daemon_node::task::boxed;

use super::last_refresh;
use crate::context::StorageContext;
use crate::files::job_root::JobRoot;
use crate::link::standby_link::{LinkSpec, StandbyLink};
use crate::upkeep::resize;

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
    let gate = node.transfers.gate(job.id().as_str(), &target.name);
    // A waiting writer would block dry runs for as long as a migration lasts.
    let _alone = loop {
        match gate.try_write() {
            Ok(alone) => break alone,
            Err(_) => tokio::time::sleep(GATE_POLL_INTERVAL).await,
        }
    };
    let spec = LinkSpec {
        id: job.id(),
        name: job.file.spec.name.clone(),
        source: node.name.clone(),
        target: target.clone(),
        storage: resize::for_transfer(node, job.storage()).await?,
    };
    let root = if job.ended().is_none() { JobRoot::of(job).await? } else { None };
    crate::link::standby_link::release_memory().await;
    let link = Arc::new(StandbyLink::open(&node.peers, Arc::clone(&node.volumes), spec, root).await?);
    last_refresh::arrange(&job.paths, link.spec());
    node.transfers.add_standby_link(job.id(), &link);
    Ok(link)
}

/// Opens a link for a migration to the node of the job's standby copy, if that has none. A transfer without one would make
/// the copy partial.
pub(crate) async fn reopen(
    node: &Arc<StorageContext>,
    id: JobId,
    target: &NodeAddress,
) -> Result<Option<Arc<StandbyLink>>, ApiError> {
    let has_copy = |job: &Arc<LocalJob>| {
        job.standby().as_ref().is_some_and(|it| it.node.as_ref() == Some(&target.name) && it.since_ms.is_some())
    };
    let has_link = || node.transfers.standby_link(id).is_some_and(|link| link.leads_to(&target.name));
    // A dry run changes nothing, so it needs none.
    let Some(job) = node.jobs.get(id).filter(|job| job.is_departing() && has_copy(job)) else { return Ok(None) };
    let gate = node.transfers.gate(id.as_str(), &target.name);
    // The job's own task may be opening one.
    drop(gate.read().await);
    if has_link() {
        return Ok(None);
    }
    let also = if job.handle.description().has_failover() { " --failover manual" } else { "" };
    let remedy =
        format!("to migrate without the standby copy, run: migd update --standby none{also} {}", job.file.spec.name);
    open(node, &job, target).await.map(Some).map_err(|error| {
        let hint = error.hint.as_ref().map(|hint| format!("{hint}; ")).unwrap_or_default() + &remedy;
        error.hint(hint)
    })
}
