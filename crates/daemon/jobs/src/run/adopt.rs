//! Resumes the jobs that an earlier daemon left in the state directory.

use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use api::{Connection, ErrorKind, JobDefinition, JobFile, JobId, Reply, RestartPolicy, ShimRequest};
use daemon_node::node::files::{self, Saved};
use daemon_node::node::registry::LocalJob;
use daemon_node::node::{Node, locate};
use daemon_node::store::manifests::Records;
use daemon_node::store::stored_definition::StoredDefinition;
use daemon_node::task;
use daemon_node::task::{Backoff, boxed};
use daemon_storage::upkeep::crashes;
use host::paths::JobPaths;
use lifecycle::{Durability, Intent, Machine, Request};

use super::driver::Driver;
use super::live_settings;
use super::supervise::{self, Origin};
use crate::context::JobContext;

/// How long a shim may take to send the job's file.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts a driver for each job's directory. `restore` is the store's latest restore that this node knows of.
///
/// # Errors
/// If the directory of the jobs can't be read.
#[boxed]
pub async fn all(node: &Arc<JobContext>, restore: u64) -> anyhow::Result<()> {
    let mut found = Vec::new();
    for entry in fs::read_dir(node.paths.jobs())? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let paths = node.paths.job(&name);
        let Some(file) = read_file(node, &paths, name.parse().ok()).await else { continue };
        let id = file.spec.id;
        let Saved { state, description } = Saved::read(&paths, file, restore);
        let job = LocalJob::new(Driver::new(node, Machine::resume(state, description)).spawn()?, &node.paths)?;
        // Before any request is served, so that clients that follow events don't take an old exit for a new one.
        let ended = files::read_exit(&paths).inspect(|ended| node.events.emit(supervise::exit_event(&job, ended)));
        // Before a peer can ask to overwrite the job's copies.
        if ended.is_none() && connect_shim(&paths).await.is_ok_and(|shim| shim.is_none()) {
            crashes::note(&node.storage, job.storage()).await;
        }
        node.jobs.set_run(id, Some(Arc::clone(&job)));
        found.push((job, ended.is_some()));
    }
    // Only now, because the cleanup after one job checks the others.
    for (job, has_exited) in found {
        tracing::info!(job = job.label(), "found");
        let state = job.handle.state();
        let was_stopped = state.version.intent == Intent::Stop && state.stop_signal.is_none() && has_exited;
        supervise::spawn(node, &job, Origin::Found { is_announced: has_exited }, None);
        live_settings::resume(&job);
        if job.definition().is_none() && JobDefinition::path(&job.paths).exists() {
            task::spawn(restore_definition(Arc::clone(node), Arc::clone(&job), state.version.generation));
        }
        if was_stopped && job.handle.description().policy() == RestartPolicy::Always {
            task::spawn(start_stopped(Arc::clone(node), job, state.version.starts));
        }
    }
    Ok(())
}

/// Replaces the unreadable definition of a job with automatic failover by the store's, with which it would fail over.
async fn restore_definition(node: Arc<Node>, job: Arc<LocalJob>, generation: u64) {
    let (id, mut backoff) = (job.handle.description().id, Backoff::default());
    let (stored, records) = loop {
        match tokio::try_join!(StoredDefinition::read(&node.store, &id), Records::read(&node.store, &id)) {
            Err(error) if error.kind == ErrorKind::Unavailable => backoff.wait().await,
            Err(error) => return tracing::warn!(job = job.label(), %error, "can't read the job's stored definition"),
            Ok(found) => break found,
        }
    };
    let is_current = records.manifest().is_some_and(|manifest| manifest.version.generation == generation);
    let Some(stored) = stored.filter(|it| is_current && it.is_whole && !it.definition.failover.is_manual()) else {
        return;
    };
    let definition = Some(Arc::new(stored.definition));
    match job.handle.redefine(Durability::Disk, |description| description.definition = definition).await {
        Ok(()) => tracing::warn!(job = job.label(), "restored the job's definition from the store"),
        Err(error) => tracing::warn!(job = job.label(), %error, "can't restore the job's definition"),
    }
}

/// Starts a stopped job with the policy `always`, unless a later job has its name or an operator has been faster.
async fn start_stopped(node: Arc<Node>, job: Arc<LocalJob>, starts: u64) {
    job.handle.wait(Duration::MAX, |status| status.is_released).await;
    if locate::find(&node, &job.file.spec.name).await.is_ok_and(|found| found.id == job.id())
        && job.handle.state().version.starts == starts
        && let Err(error) = job.handle.request(Request::Start(Default::default()), "started").await
    {
        tracing::warn!(job = job.label(), error = error.full_message(), "can't start the stopped job");
    }
}

/// Reads a job's file, or else asks its shim for it. A running job must not count as gone, because its address would be
/// assigned to another job. `id` is the name of the directory, if that is an ID.
async fn read_file(node: &Node, paths: &JobPaths, id: Option<JobId>) -> Option<JobFile> {
    let path = paths.root().display();
    let error = match JobFile::read(paths) {
        Ok(file) if id == Some(file.spec.id) => return Some(file),
        Ok(_) => io::Error::other("it has another job's file"),
        Err(error) => error,
    };
    match ask_shim(paths).await {
        Ok(Some(file)) if id == Some(file.spec.id) => {
            tracing::warn!(%path, %error, "the job's file is unusable, and is restored from its shim");
            return Some(file);
        }
        Err(_) if let Some(id) = id => {
            tracing::error!(
                %path, %error,
                "the job's file is unusable and its shim doesn't respond, so the job can't be listed or moved; \
                 restart the daemon once the shim responds, or kill the shim"
            );
            node.jobs.add_stray(id);
        }
        _ if id.is_some() && is_unwritten(paths) || paths.root().extension().is_some_and(|it| it == files::DELETED) => {
            if let Err(error) = fs::remove_dir_all(paths.root()) {
                tracing::warn!(%path, %error, "can't remove the remains of a job");
            }
        }
        _ => tracing::warn!(%path, %error, "not the directory of a job, ignored"),
    }
    None
}

/// Whether a crash interrupted the creation of a directory. That includes a dangling link, which the takeover of a
/// hand-started daemon's state leaves after a reboot.
fn is_unwritten(paths: &JobPaths) -> bool {
    match fs::read(paths.spec()) {
        Ok(bytes) => bytes.iter().all(|byte| *byte == 0),
        Err(error) => error.kind() == io::ErrorKind::NotFound && !paths.shim_log().exists(),
    }
}

/// The job's file from its shim; `None` if there is no shim.
async fn ask_shim(paths: &JobPaths) -> io::Result<Option<JobFile>> {
    let Some(mut connection) = connect_shim(paths).await? else { return Ok(None) };
    let exchange = async {
        connection.send(&ShimRequest::File).await?;
        connection.receive::<Reply<JobFile>>().await
    };
    match tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await?? {
        Some(Reply::Ok(file)) => Ok(Some(file)),
        _ => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

/// Connects to a job's shim; `None` if there is none.
async fn connect_shim(paths: &JobPaths) -> io::Result<Option<Connection>> {
    match Connection::connect(&paths.socket()).await {
        Err(error) if matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound) => Ok(None),
        connection => connection.map(Some),
    }
}
