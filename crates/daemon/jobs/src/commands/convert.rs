//! `migd volume convert`: stops a job, gives it a managed volume in place of a directory, and starts it again.
//!
//! One change of the job's definition switches it to the volume, after the copy is durable. So a crash leaves a
//! stopped job with either the directory or the complete volume.

use std::sync::Arc;

use api::{ApiError, ErrorKind, JobStorage, LifecycleReport, VolumeConversion};
use daemon_node::node::description::StartOptions;
use daemon_node::node::handle::JobHandle;
use daemon_node::node::locate;
use daemon_node::node::registry::LocalJob;
use daemon_node::task;
use daemon_storage::attach::Conversion;
use lifecycle::{Definition, Durability, Operation, Request};

use crate::context::JobContext;
use crate::run::launch;

/// Converts a directory of a job of this node. It goes on if the client disconnects.
///
/// # Errors
/// If the directory can't be converted, in which case the job keeps it, or the job doesn't start again.
pub async fn convert(
    node: &Arc<JobContext>,
    job: &Arc<LocalJob>,
    wanted: VolumeConversion,
) -> Result<LifecycleReport, ApiError> {
    task::spawn(conduct(Arc::clone(node), Arc::clone(job), wanted)).await.map_err(ApiError::internal)?
}

async fn conduct(
    node: Arc<JobContext>,
    job: Arc<LocalJob>,
    wanted: VolumeConversion,
) -> Result<LifecycleReport, ApiError> {
    let (description, storage) = (job.handle.description(), job.storage());
    let context = format!("can't convert {} of job {} on node {}", wanted.directory, job.label(), node.name);
    let refused = |error: ApiError| ApiError { message: format!("{context}: {}", error.message), ..error };
    let definition = description.require_definition("given a volume")?;
    if definition.lifecycle.remove_after_ms.is_some() {
        let error = ApiError::new(ErrorKind::Conflict, "stopping a job with --rm removes it");
        return Err(refused(error.hint("start it again with a managed volume: migd run -v NAME:DIR ...")));
    }
    let conversion = Conversion::begin(&node.storage, (&description.id, &description.name), &storage, wanted);
    let conversion = conversion.await.map_err(refused)?;
    let was_running = is_active(&job.handle);
    let switched = switch(&node, &job.handle, &conversion, storage).await;
    let has_volume = job.handle.description().volumes().contains(&conversion.volume.id);
    if let Err(error) = conversion.end(&node.storage, has_volume).await {
        tracing::warn!(job = job.label(), %error, "a volume that the job doesn't use stays listed as its own");
    }
    let entry = if was_running {
        let reply = job.handle.request(Request::Start(StartOptions::default()), "started");
        launch::await_start(&node.jobs, job.id(), reply).await
    } else {
        job.view().await.ok_or_else(|| locate::not_found(job.id().as_str()))
    };
    switched.map_err(refused)?;
    let mut report = LifecycleReport::new(entry?);
    report.volume = Some(conversion.volume.name().to_owned());
    report.warnings.extend(conversion.directory.map(|directory| {
        let is_mount_point = directory == conversion.target && !definition.storage.has_images();
        let sequel = if is_mount_point { "; keep the directory itself, which is the volume's mount point" } else { "" };
        format!("{directory} on node {} still has the old files, which the job no longer uses{sequel}", node.name)
    }));
    Ok(report)
}

async fn switch(
    node: &JobContext,
    job: &JobHandle,
    conversion: &Conversion,
    storage: JobStorage,
) -> Result<(), ApiError> {
    job.request(Request::Stop(job.description().termination()), "stopped").await?;
    // The job can't start while it is reserved.
    let _reservation = job.request(Request::Begin(Operation::Update), "given a volume").await?;
    if is_active(job) || job.description().requested_storage().mounts != storage.to_request().mounts {
        return Err(
            ApiError::new(ErrorKind::Conflict, "another command has changed the job").hint("repeat the command")
        );
    }
    let storage = conversion.fill(&node.storage, storage).await?;
    job.redefine(Durability::Store, |description| description.set_storage(storage)).await
}

fn is_active(job: &JobHandle) -> bool {
    let status = job.status();
    !status.has_exited || status.restart_at_ms.is_some()
}
