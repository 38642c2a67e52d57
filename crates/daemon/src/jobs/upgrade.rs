//! `migd upgrade` and `migd restart`. The job's shim does the work; the daemon admits the request, and stores the new
//! version afterwards.

use std::sync::Arc;

use api::upgrade::{UpgradeBegun, UpgradeOptions, UpgradeRequest, UpgradeStatus, VersionChange};
use api::{ApiError, ErrorKind};

use super::{launch, locate, redefine};
use crate::containers::{self, own_volumes};
use crate::node::Node;
use crate::peer::protocol::{IMAGES, PeerRequest, SERVICES};
use crate::task;

/// Begins the upgrade of a job on any node.
///
/// # Errors
/// If there is no such job, its node doesn't respond, or its shim refuses.
pub async fn begin(node: &Arc<Node>, selector: &str, options: UpgradeOptions) -> Result<UpgradeBegun, ApiError> {
    let found = locate::find(node, selector).await?;
    let status = if found.node == node.name {
        begin_here(node, &found.id, options).await?
    } else {
        let peer = node.members.find(&found.node).await?.peer;
        let revision = node.peers.revision(peer).await?;
        if revision < IMAGES && options.image.is_some() {
            return Err(launch::too_old(&found.node, containers::NO_CONTAINERS));
        }
        if revision < SERVICES {
            return Err(launch::too_old(&found.node, "can't upgrade or restart jobs"));
        }
        let request = PeerRequest::Upgrade { id: found.id.clone(), options: Box::new(options) };
        node.peers.request_without_timeout(peer, &request).await?
    };
    Ok(UpgradeBegun::new(found.name, found.id, found.node, status))
}

/// As [`begin`], for a job of this node. Returns [`UpgradeBegun::status`].
///
/// # Errors
/// As [`begin`].
pub async fn begin_here(
    owner: &Arc<Node>,
    id: &str,
    mut options: UpgradeOptions,
) -> Result<Result<UpgradeStatus, ApiError>, ApiError> {
    let job = locate::local(&owner.jobs, id)?;
    let (name, node) = (&job.file.spec.name, &job.file.node.name);
    let impossible = |reason: &str, remedy: String| {
        Ok(Err(ApiError::new(ErrorKind::Conflict, format!("job {name} on node {node} {reason}")).hint(remedy)))
    };
    if job.ended().is_some() {
        return impossible("doesn't run", format!("start it first: migd start {name}"));
    }
    if let Some(operation) = job.operation() {
        let message = format!("job {name} on node {node} is being {operation}");
        return Err(ApiError::new(ErrorKind::Conflict, message).hint("try again when that has finished"));
    }
    // From the shim's response on, the shim refuses migrations.
    let _occupied = job.occupy("upgraded or restarted")?;
    let definition = job.definition().ok_or_else(|| redefine::undefined(&job, "upgraded or restarted"))?;
    if let Some(home) = job.view().await.and_then(|view| view.home) {
        let reason = format!("has its sockets on node {}", home.node);
        return impossible(&reason, format!("return it there first: migd move {name} {}", home.node));
    }
    let root = Box::pin(containers::upgrade::prepare(owner, &job, definition, &mut options)).await?;
    let begun = job.request_if_supported::<UpgradeStatus>(&UpgradeRequest::BeginUpgrade(Box::new(options))).await;
    // Without a response, the shim may have begun all the same.
    if let Some(root) = root.filter(|_| !begun.as_ref().is_err_and(|error| error.kind == ErrorKind::Unavailable)) {
        let status = begun.clone().ok().flatten();
        task::spawn(containers::upgrade::clean_up(Arc::clone(owner), Arc::clone(&job), root, status));
    }
    match begun? {
        Some(status) => Ok(Ok(status)),
        None => impossible("has a shim of an older release", format!("migrate it once, or run: migd restart {name}")),
    }
}

/// Stores a job's new version, and that it has just started.
///
/// # Errors
/// As [`redefine::change`].
pub async fn record(node: &Arc<Node>, id: &str, change: &VersionChange) -> Result<(), ApiError> {
    let job = locate::local(&node.jobs, id)?;
    redefine::change(node, &job, |definition| change.apply_to(definition)).await?;
    if let Some(file) = change.container.as_ref().and_then(|version| version.storage.clone()) {
        let (former, storage) = (job.storage(), file.storage.clone());
        job.set_storage_file(file).map_err(|error| redefine::unsaved(&job, &error))?;
        job.state.sync().await;
        let has = |storage: &api::JobStorage, id: &str| storage.volumes().any(|volume| volume.id == id);
        own_volumes::remove(node, |volume| has(&former, &volume.id) && !has(&storage, &volume.id)).await;
    } else if let Some(version) = &change.container {
        // The same image may have been given under another name.
        let mut storage = job.storage();
        storage.image = version.definition.storage.image.clone();
        job.set_storage(storage).map_err(|error| redefine::unsaved(&job, &error))?;
    }
    let spec = api::JobSpec { created_ms: api::unix_ms(), ..job.spec() };
    // The job's age is no reason to keep the upgrade from finishing.
    if let Err(error) = redefine::set_spec(&job, spec) {
        tracing::warn!(job = id, %error, "can't save the start time of the job's new version");
    }
    node.events.emit(job.event("upgrade"));
    Ok(())
}
