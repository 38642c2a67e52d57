//! The commands that take a job or one of its containers, on the node that gets them.
//!
//! The job's node never waits for a container's exit. This node does, and follows the job if it migrates meanwhile.

use std::sync::Arc;
use std::time::Duration;

use api::added_containers::{ContainerAction, ContainerState, split_selector};
use api::{ApiError, AttachEvent, ErrorKind, JobId, LifecycleReport, LifecycleRequest, PartId, StopOptions};
use daemon_node::node::{Node, locate};
use daemon_node::task::boxed;
use daemon_storage::binds::classify;
use tokio::time::Instant;

use crate::commands;
use crate::context::JobContext;
use crate::streams::attach;

/// How long a command waits for a job that is migrating, and how often it tries.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// As [`commands::handle`], also for a container.
///
/// # Errors
/// As [`commands::handle`].
#[boxed]
pub async fn handle(
    node: &Arc<JobContext>,
    selector: &str,
    mut request: LifecycleRequest,
) -> Result<LifecycleReport, ApiError> {
    if let LifecycleRequest::AddContainer(own) = &mut request {
        let is_elsewhere = locate::find(node, selector).await?.node != node.name;
        classify::on_client_node(node, &mut own.storage, is_elsewhere);
    }
    let Some(container) = Selected::find(node, selector).await? else {
        return commands::handle(node, split_selector(selector).0, request).await;
    };
    match request {
        // The last one that runs stands for its job.
        LifecycleRequest::Stop(_) | LifecycleRequest::Restart(_) if container.is_last => {
            commands::handle(node, container.job.as_str(), request).await
        }
        LifecycleRequest::Stop(options) => container.stop(options).await,
        LifecycleRequest::Restart(options) => {
            container.stop(options).await?;
            container.act(ContainerAction::Start).await
        }
        LifecycleRequest::Start { node: None } => container.act(ContainerAction::Start).await,
        LifecycleRequest::Update(changes) if !container.is_first => {
            container.act(ContainerAction::Update(changes)).await
        }
        LifecycleRequest::Update(_) => commands::handle(node, container.job.as_str(), request).await,
        _ => {
            let message = format!("this applies to a whole job, and not to its container {selector}");
            Err(ApiError::new(ErrorKind::Invalid, message).hint(format!("give {}", split_selector(selector).0)))
        }
    }
}

/// As [`commands::remove`], also for a container.
///
/// # Errors
/// As [`commands::remove`].
#[boxed]
pub async fn remove(node: &Arc<JobContext>, selector: &str) -> Result<(), ApiError> {
    match Selected::find(node, selector).await? {
        Some(container) if !container.is_only => container.act(ContainerAction::Remove).await.map(drop),
        _ => commands::remove(node, split_selector(selector).0).await,
    }
}

/// Checks that the job has the container, if the ID names one.
///
/// # Errors
/// [`ErrorKind::NotFound`], or if the job's node doesn't respond.
#[boxed]
pub async fn require(node: &Arc<JobContext>, id: &PartId) -> Result<(), ApiError> {
    Selected::find(node, &id.to_string()).await.map(drop)
}

/// One of a job's several containers.
struct Selected<'a> {
    node: &'a Arc<JobContext>,
    job: JobId,
    name: &'a str,
    is_first: bool,
    /// Whether the job has no other one.
    is_only: bool,
    /// Whether it is the only one that runs.
    is_last: bool,
}

impl<'a> Selected<'a> {
    /// `None` for a whole job, and for a first container without others.
    async fn find(node: &'a Arc<JobContext>, selector: &'a str) -> Result<Option<Selected<'a>>, ApiError> {
        let (job, Some(name)) = split_selector(selector) else { return Ok(None) };
        let LifecycleReport { job, definition, .. } = send(node, job, LifecycleRequest::Describe).await?;
        let all = &job.containers;
        let Some(index) = all.iter().position(|container| container.name == name) else {
            if name == job.name && all.is_empty() {
                return Ok(None);
            }
            let message = format!("job {} on node {} has no container {name:?}", job.name, job.node);
            let hint = format!("`migd inspect {}` lists its containers", job.name);
            return Err(ApiError::new(ErrorKind::NotFound, message).hint(hint));
        };
        let is_last = all.iter().all(|container| container.state.is_active() == (container.name == name));
        let is_first = index == 0 && definition.is_none_or(|definition| definition.has_first());
        Ok(Some(Selected { node, job: job.id.job, name, is_first, is_only: all.len() == 1, is_last }))
    }

    async fn act(&self, action: ContainerAction) -> Result<LifecycleReport, ApiError> {
        send(self.node, self.job.as_str(), LifecycleRequest::Container(self.name.to_owned(), action)).await
    }

    /// Returns when the container has exited.
    async fn stop(&self, options: StopOptions) -> Result<LifecycleReport, ApiError> {
        let report = self.act(ContainerAction::Stop(options)).await?;
        let own = report.job.containers.iter().find(|container| container.name == self.name);
        if own.is_none_or(|own| own.state != ContainerState::Running) {
            return Ok(report);
        }
        let id = PartId { job: self.job, container: Some(self.name.to_owned()) };
        let request = attach::Request { id, from_offset: u64::MAX, follow: true, tail: None, input: false };
        let node: &Arc<Node> = self.node;
        let mut attachment = attach::following(Arc::clone(node), report.job.node.clone(), request);
        while let Some(event) = attachment.events.recv().await {
            if let AttachEvent::Failed(error) = event {
                return Err(error);
            }
        }
        send(self.node, self.job.as_str(), LifecycleRequest::Describe).await.map(|it| LifecycleReport::new(it.job))
    }
}

/// Sends a request that can be repeated, until the job has stopped migrating.
async fn send(node: &Arc<JobContext>, job: &str, request: LifecycleRequest) -> Result<LifecycleReport, ApiError> {
    let deadline = Instant::now() + MIGRATION_TIMEOUT;
    loop {
        let before = locate::find(node, job).await?.node;
        let error = match Box::pin(commands::handle(node, job, request.clone())).await {
            Err(error) if Instant::now() < deadline => error,
            result => return result,
        };
        if error.kind != ErrorKind::Unavailable && locate::find(node, job).await?.node == before {
            return Err(error);
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
