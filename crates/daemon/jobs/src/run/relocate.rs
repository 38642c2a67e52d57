//! Hands a job that doesn't run to another node, with its ID, definition, image, log and files. Its volumes move separately.
//!
//! Both nodes save a [`Transit`] mark, and the first of their drivers to raise the job's epoch holds the job.

use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use api::{ApiError, ErrorKind, JobId, StorageFile};
use daemon_cluster::placement::admission;
use daemon_node::node::description::Description;
use daemon_node::node::files::{self, Saved};
use daemon_node::node::registry::{LocalJob, Registry};
use daemon_node::node::{Node, containers, locate};
use daemon_node::peer::protocol::jobs::Offer;
use daemon_node::peer::request;
use daemon_node::task::boxed;
use daemon_storage::binds;
use daemon_storage::containers::distribution;
use daemon_storage::context::StorageContext;
use daemon_storage::transfer::idle_files;
use host::durable;
use lifecycle::{Event, Operation, Request, Transit};
use serde_bytes::ByteBuf;

use super::driver::{Driver, shim};
use super::supervise::{self, Origin};
use crate::context::JobContext;

/// How long a driver may take to learn which node holds its job.
const DECISION_TIMEOUT: Duration = Duration::from_secs(10);

/// Hands the job with this ID from node `from` to node `to`.
///
/// # Errors
/// If the job runs, `to` refuses it, or a node or the store doesn't respond. One of the two holds the job then.
#[boxed]
pub async fn between(node: &Arc<StorageContext>, id: JobId, from: &str, to: &str) -> Result<(), ApiError> {
    if from != node.name {
        return ask(node, from, request::Relocate { id, to: to.to_owned() }).await;
    }
    let handle = locate::local(&node.jobs, id)?.handle.clone();
    let reservation = handle.request(Request::Begin(Operation::Relocation), "moved").await?;
    let (job, state, description) = (locate::local(&node.jobs, id)?, handle.state(), handle.description());
    let offer = Offer {
        job: description.claim(state.version.epoch).ok_or_else(|| locate::not_found(id.as_str()))?,
        state,
        spec: job.spec(),
        definition: job.definition(),
        storage: job.storage(),
        exit: job.ended().ok_or_else(|| locate::not_found(id.as_str()))?,
        last_exit: description.last_exit,
    };
    let (files, received) = match idle_files::send_with_job(node, &job, to).await {
        Ok(files) => (files, ask(node, to, request::Receive(Box::new(offer))).await),
        Err(error) => (None, Err(error)),
    };
    drop(reservation);
    handle.wait(DECISION_TIMEOUT, |status| status.state.transit.is_none()).await;
    match (files, &received) {
        (Some(files), Ok(())) => files.commit().await,
        // After any other error the target may have the job, so it keeps the copies.
        (Some(files), Err(error)) if error.kind != ErrorKind::Unavailable => files.abort().await,
        _ => {}
    }
    received
}

/// The target's side of [`between`].
///
/// # Errors
/// As [`between`].
#[boxed]
pub async fn receive(node: &Arc<JobContext>, offer: Offer) -> Result<(), ApiError> {
    let Offer { job, state, spec, definition, storage, exit, last_exit } = offer;
    node.members.refuse_if_drained().await?;
    if let Some(definition) = &definition {
        admission::check_new(&node.placement, definition).await?;
    }
    let _images = distribution::ensure_all(&node.storage, &storage).await?;
    let log: Vec<ByteBuf> = ask(node, &job.owner.node, request::ReadLog(spec.id)).await?;
    if let Some(leftover) = node.jobs.handle(spec.id) {
        leftover.notify(Event::StoreChanged);
        // After a timeout the job is refused below.
        let _ = tokio::time::timeout(DECISION_TIMEOUT, leftover.closed()).await;
    }
    // The source may be the origin, and is often shut down next.
    let storage = binds::transfer::fetch_all(&node.storage, spec.id, storage, &job.owner.node).await?;
    let mounts = StorageFile { storage, ..Default::default() };
    let output = containers::output_files(&node.paths.job(spec.id.as_str()), definition.as_ref());
    let description =
        Description { last_exit, ..Description::of(shim::job_file(node, spec, &job)?, definition, mounts) };
    let handle = Driver::receive(node, Saved { state: state.offered(Transit::Arriving), description }, move |paths| {
        files::create_directory(paths)?;
        let parts = output.into_iter().zip(log).filter(|(_, content)| !content.is_empty());
        parts.into_iter().try_for_each(|(path, content)| durable::replace(&path, &content))?;
        durable::replace(&paths.exit(), &host::json::to_vec(&exit)?)
    });
    let job = LocalJob::new(handle.await?, &node.paths)?;
    node.jobs.set_run(job.id(), Some(Arc::clone(&job)));
    supervise::spawn(node, &job, Origin::Found { is_announced: true }, None);
    if job.handle.wait(DECISION_TIMEOUT, |status| status.state.transit.is_none()).await {
        return Ok(());
    }
    let message = format!("node {} could not record in the cluster store that it has job {}", node.name, job.label());
    Err(ApiError::new(ErrorKind::Unavailable, message).hint("`migd ps -a` shows where the job is"))
}

/// The files of a job's logs. A missing one is empty.
///
/// # Errors
/// If there is no such job, or a file can't be read.
#[boxed]
pub async fn read_log(jobs: &Registry, id: JobId) -> Result<Vec<ByteBuf>, ApiError> {
    let read = |path| match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(ByteBuf::new()),
        content => content.map(ByteBuf::from).map_err(ApiError::internal),
    };
    let job = locate::local(jobs, id)?;
    let paths = containers::output_files(&job.paths, job.definition().as_ref());
    tokio::task::spawn_blocking(move || paths.into_iter().map(read).collect()).await.map_err(ApiError::internal)?
}

async fn ask<Q: daemon_node::peer::Request>(node: &Node, name: &str, request: Q) -> Result<Q::Response, ApiError> {
    let peer = node.members.find(name).await?.peer;
    Ok(node.peers.request_without_timeout(peer, request).await?)
}
