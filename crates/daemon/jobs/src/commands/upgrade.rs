//! `migd upgrade` and `migd restart`. The job's shim does the work; the daemon admits the request, and stores the new
//! version afterwards.

use std::sync::Arc;

use api::upgrade::{UpgradeBegun, UpgradeOptions, UpgradeStatus, VersionChange};
use api::{ApiError, ErrorKind, FilePlan, HeldFile, JobId, Source, Usage};
use daemon_node::node::containers::{qualify, statuses};
use daemon_node::node::locate;
use daemon_node::node::registry::LocalJob;
use daemon_node::peer::request;
use daemon_node::task::{self, boxed};
use daemon_storage::files::paths;
use lifecycle::Durability;

use crate::context::JobContext;
use crate::run::{containers, refresh};

/// Begins the upgrade of a job on any node.
///
/// # Errors
/// If there is no such job, its node doesn't respond, or its shim refuses.
#[boxed]
pub async fn begin(node: &Arc<JobContext>, selector: &str, options: UpgradeOptions) -> Result<UpgradeBegun, ApiError> {
    let (found, id) = locate::find_part(node, selector).await?;
    if id.container.is_some() {
        let (job, name) = (&found.name, qualify(&found.name, selector));
        let message = format!("container {name} on node {} can't be upgraded singly", found.node);
        let hint =
            format!("replace it: migd rm -f {name} && migd run --job {job} ...; for the first one: migd upgrade {job}");
        return Ok(UpgradeBegun {
            job: name,
            id,
            node: found.node,
            status: Err(ApiError::new(ErrorKind::Conflict, message).hint(hint)),
        });
    }
    let status = if locate::without_node(&node.store, &found).await.is_some_and(|it| it.lost().is_some()) {
        let (name, former) = (&found.name, &found.node);
        Err(ApiError::new(ErrorKind::Conflict, format!("job {name} was lost with node {former}"))
            .hint(format!("start it first: migd start {name}")))
    } else if found.node == node.name {
        begin_here(node, found.id, options).await?
    } else {
        let peer = node.members.find(&found.node).await?.peer;
        let request = request::Upgrade { id: found.id, options: Box::new(options) };
        node.peers.request_without_timeout(peer, request).await?
    };
    Ok(UpgradeBegun { job: found.name, id, node: found.node, status })
}

/// As [`begin`], for a job of this node. Returns [`UpgradeBegun::status`].
///
/// # Errors
/// As [`begin`].
#[boxed]
pub async fn begin_here(
    owner: &Arc<JobContext>,
    id: JobId,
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
    // An upgrade keeps the shim.
    if let Err(outdated) = job.shim().require_supported().await {
        return Ok(Err(outdated.into()));
    }
    // Only a new mount repairs a volume, and an upgrade keeps the mounts.
    if !job.storage_health().failed_volumes.is_empty() {
        return impossible("has a failed volume", format!("repair it first: migd restart {name}"));
    }
    // From the shim's response on, the shim refuses migrations.
    let (_reservation, job) = locate::reserve(&owner.jobs, &job, "upgraded or restarted").await?;
    if !job.handle.description().require_definition("upgraded or restarted")?.has_first() {
        let remedy = format!("replace a container instead: migd run --job {name} ... && migd rm -f {name}/NAME");
        return impossible("has no first container", remedy);
    }
    // Only the end of a run writes such a file back, so that it can be read again.
    let is_restart = options.hold && options.image.is_none() && options.change.is_empty();
    if is_restart && job.storage().binds().any(|(mount, bind)| !mount.read_only && bind.copy.is_some()) {
        return impossible("has the copy of a writable file", format!("migd restart {name}"));
    }
    let added = Vec::from_iter(statuses(&job).into_iter().skip(1));
    if is_restart && !added.is_empty() {
        return impossible("has several containers", format!("migd restart {name}"));
    }
    let active = Vec::from_iter(added.iter().filter(|it| it.state.is_active()).map(|it| format!("{name}/{}", it.name)));
    if !active.is_empty() {
        let all = active.join(" ");
        return impossible("has other containers that run", format!("migd stop {all}; afterwards: migd start {all}"));
    }
    if let Some(home) = job.view().await.and_then(|view| view.home) {
        let reason = format!("has its sockets on node {}", home.node);
        return impossible(&reason, format!("return it there first: migd move {name} {}", home.node));
    }
    let is_decided = options.hold || options.side_by_side || job.storage().has_images();
    let hold_reason = if is_decided { None } else { Box::pin(written_data(&job)).await };
    if hold_reason.is_some() {
        options.impose_hold();
    }
    let warnings = Box::pin(refresh::before_upgrade(owner, &job, options.hold)).await?;
    let definition = job.handle.description().require_definition("upgraded or restarted")?;
    let root = Box::pin(containers::upgrade::prepare(owner, &job, definition, &mut options)).await?;
    let begun = job.shim().begin_upgrade(options).await;
    // Without a response, the shim may have begun all the same.
    if let Some(root) = root.filter(|_| !begun.as_ref().is_err_and(|error| error.kind == ErrorKind::Unavailable)) {
        let status = begun.clone().ok();
        task::spawn(containers::upgrade::clean_up(Arc::clone(owner), Arc::clone(&job), root, status));
    }
    let mut status = begun?;
    (status.warnings, status.hold_reason) = (warnings, hold_reason);
    Ok(Ok(status))
}

/// Describes a sign that the job writes data, which a second version would write at the same time. Logs don't count.
async fn written_data(job: &LocalJob) -> Option<String> {
    let storage = job.storage();
    let is_lasting = |source: &Source| !matches!(source, Source::Tmpfs | Source::Scratch(_));
    if let Some(mount) = storage.mounts.iter().find(|mount| !mount.read_only && is_lasting(&mount.source)) {
        return Some(format!("it can write to its mount {:?}", mount.target));
    }
    let Ok(survey) = job.shim().survey(FilePlan::default()).await else {
        return Some("its open files are unknown".to_owned());
    };
    if let Some(lock) = survey.locks.first() {
        return Some(format!("it has locked {:?}", lock.path.0));
    }
    let is_data = |file: &HeldFile| match file.usage {
        Usage::Append => !paths::is_log(&file.path),
        Usage::Write => !paths::is_system_log(&file.path),
        _ => false,
    };
    let written = tokio::task::spawn_blocking(move || survey.files.into_iter().find(is_data)).await;
    written.ok()?.map(|file| format!("it writes to {:?}", file.path.0))
}

/// Saves a job's new version, and that it has just started. This needs no store.
///
/// # Errors
/// If the node's disk fails.
#[boxed]
pub async fn record(node: &Arc<JobContext>, id: JobId, change: VersionChange) -> Result<(), ApiError> {
    let job = locate::local(&node.jobs, id)?;
    let before = job.handle.description();
    job.handle.redefine(Durability::Disk, |description| description.upgrade(change)).await?;
    node.events.emit(job.event("upgrade"));
    let (mut former_layers, mounted) = (before.volumes(), job.handle.description().volumes());
    former_layers.retain(|id| !mounted.contains(id));
    containers::upgrade::remove_layers(node, &job, former_layers).await;
    Ok(())
}
