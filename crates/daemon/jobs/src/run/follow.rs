//! Keeps the copies of read-only binds equal to their origins while their jobs run.
//!
//! A job is reserved only for the moment in which the [changes](daemon_storage::binds::changes) take their places, so no
//! migration waits for a transfer. Kubernetes updates the binds of its pods itself, which are the volatile ones.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, Bind, JobStorage};
use daemon_node::node::registry::{LocalJob, Phase};
use daemon_node::peer::protocol::storage::OriginState;
use daemon_node::task::boxed;
use daemon_storage::binds::changes;
use daemon_storage::blocking;
use lifecycle::{Operation, Request};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use super::refresh;
use crate::context::JobContext;

/// The least time between two looks at an origin.
const INTERVAL: Duration = Duration::from_secs(2);
/// That time is at least this multiple of a look's duration, which limits the load of a large or busy origin.
const SPACING: u32 = 10;
/// A slow transfer or an unreachable node delays the next look by at most this.
const INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Follows the origins for as long as the daemon runs.
#[boxed]
pub async fn run(node: Arc<JobContext>) -> ! {
    let (mut tasks, mut followers) = (JoinSet::new(), HashMap::<String, AbortHandle>::new());
    loop {
        while tasks.try_join_next().is_some() {}
        followers.retain(|_, task| !task.is_finished());
        for job in node.jobs.all().into_iter().filter(|job| job.status().phase == Phase::Running) {
            for copy in followed(&job.storage()).filter_map(|(_, bind)| bind.copy.clone()) {
                let follow = follow(Arc::clone(&node), Arc::clone(&job), copy.clone());
                followers.entry(copy).or_insert_with(|| tasks.spawn(follow));
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// The binds to follow, with their targets.
fn followed(storage: &JobStorage) -> impl Iterator<Item = (&str, &Bind)> {
    let binds = storage.binds().filter(|(mount, bind)| mount.read_only && bind.copy.is_some() && !bind.is_volatile);
    binds.map(|(mount, bind)| (mount.target.as_str(), bind))
}

/// The target and the bind of a copy, for as long as the job runs with it.
fn find(job: &LocalJob, copy: &str) -> Option<(String, Bind)> {
    let (storage, runs) = (job.storage(), matches!(job.status().phase, Phase::Running | Phase::Moving { .. }));
    let (target, bind) = followed(&storage).find(|(_, bind)| runs && bind.copy.as_deref() == Some(copy))?;
    Some((target.to_owned(), bind.clone()))
}

async fn follow(node: Arc<JobContext>, job: Arc<LocalJob>, copy: String) {
    let (mut known, mut has_failed) = (None, false);
    while let Some((_, bind)) = find(&job, &copy) {
        let begun = Instant::now();
        if job.status().phase == Phase::Running {
            let updated = update(&node, &job, &bind, known, has_failed).await;
            if let Some(error) = updated.as_ref().err().filter(|_| !has_failed) {
                tracing::info!(job = %job.id(), %bind, %error, "the job keeps its copy until it can be updated");
            }
            (has_failed, known) = (updated.is_err(), updated.ok().or(known));
        }
        tokio::time::sleep((begun.elapsed() * SPACING).clamp(INTERVAL, INTERVAL_MAX)).await;
    }
}

async fn update(
    node: &Arc<JobContext>,
    job: &LocalJob,
    bind: &Bind,
    known: Option<OriginState>,
    has_failed: bool,
) -> Result<OriginState, ApiError> {
    let (state, changes) = changes::fetch(&node.storage, job.id().as_str(), bind, known).await?;
    // A file that has arrived can't be mounted while the job has the former one open.
    if changes.is_none() && bind.outdated.is_none() && !(has_failed && bind.is_file) {
        return Ok(state);
    }
    let _reservation = job.handle.request(Request::Begin(Operation::Update), "refreshed").await?;
    let Some((target, bind)) = bind.copy.as_ref().and_then(|copy| find(job, copy)) else { return Ok(state) };
    let mut storage = job.storage();
    let targets = Vec::from_iter(storage.mounts.iter().map(|mount| mount.target.clone()));
    let (own, mount_points) = (bind.clone(), refresh::inside(&targets, &target));
    blocking(&node.storage, move |_| changes.map_or(Ok(()), |changes| changes.apply(&own, &mount_points))).await?;
    if bind.is_file || bind.outdated.is_some() {
        for mount in storage.mounts.iter_mut().filter(|mount| mount.target == target) {
            mount.source = api::Source::Bind(Bind { outdated: None, ..bind.clone() });
        }
        refresh::record(node, job, storage).await?;
        job.shim().rebind().await?;
    }
    Ok(state)
}
