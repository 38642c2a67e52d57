//! Restarts jobs that were run with `--restart` and were lost with their node.
//!
//! The store keeps such a job's run request. `migd node forget` starts the job on another node, with the same name and
//! addresses. If that fails, one node keeps retrying ([`retry_lost_jobs`]). The job can't run twice, because job names
//! are unique.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use api::{JobView, RestartedJob, WaitingJob, unix_ms};
use cluster_addr::records::LostJob;
use cluster_addr::{ClusterError, JobId};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{launch, restart_record};
use crate::node::Node;
use crate::placement::search;
use crate::store::handle::Store;

/// Interval between checks for lost jobs.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Maximum delay before a job that failed to start is retried.
const RETRY_MAX: Duration = Duration::from_secs(600);
/// How long lost jobs stay listed.
const KEPT: Duration = Duration::from_hours(7 * 24);

/// Held while this daemon restarts lost jobs, so that no job is tried twice concurrently.
static LOCK: Mutex<()> = Mutex::const_new(());

/// Restarts the named lost jobs, if they were run with `--restart`.
pub async fn start_lost(node: &Arc<Node>, names: &[String]) -> (Vec<RestartedJob>, Vec<WaitingJob>) {
    let (mut restarted, mut waiting) = (Vec::new(), Vec::new());
    let _alone = LOCK.lock().await;
    for (lost, with) in find(&node.store).await.unwrap_or_default() {
        let name = lost.job.name.clone();
        if names.contains(&name) {
            match start(node, &lost, &with, None).await {
                Ok(job) => restarted.push(RestartedJob { name, node: job.node }),
                Err(reason) => waiting.push(WaitingJob { name, reason }),
            }
        }
    }
    (restarted, waiting)
}

/// Restarts one lost job without waiting for its next attempt; `None` if the store doesn't have its definition.
pub async fn start_now(node: &Arc<Node>, id: &JobId, target: Option<&str>) -> Option<Result<JobView, String>> {
    let _alone = LOCK.lock().await;
    let (lost, with) = match find(&node.store).await {
        Ok(found) => found.into_iter().find(|(lost, _)| lost.job.id == *id)?,
        Err(error) => return Some(Err(error.to_string())),
    };
    Some(Box::pin(start(node, &lost, &with, target)).await)
}

/// The retry schedule of a job that failed to start.
struct Attempt {
    next: Instant,
    pause: Duration,
}

/// Retries lost jobs that failed to start. Only the first live node by name does this. Never returns.
pub async fn retry_lost_jobs(node: Arc<Node>) {
    let mut attempts: HashMap<JobId, Attempt> = HashMap::new();
    loop {
        tokio::time::sleep(RETRY_DELAY).await;
        let alive = node.members.all().into_iter().filter(|member| member.is_alive()).map(|member| member.record.name);
        if alive.min().is_none_or(|first| first != node.name) {
            attempts.clear();
            continue;
        }
        let _alone = LOCK.lock().await;
        let lost = match find(&node.store).await {
            Ok(lost) => lost,
            Err(error) => {
                drop(node.store.report_error(error));
                continue;
            }
        };
        attempts.retain(|id, _| lost.iter().any(|(lost, _)| lost.job.id == *id));
        for (lost, with) in lost {
            let id = &lost.job.id;
            if attempts.get(id).is_some_and(|attempt| attempt.next > Instant::now()) {
                continue;
            }
            if let Err(reason) = start(&node, &lost, &with, None).await {
                let pause = attempts.get(id).map_or(RETRY_DELAY, |attempt| (attempt.pause * 2).min(RETRY_MAX));
                attempts.insert(id.clone(), Attempt { next: Instant::now() + pause, pause });
                tracing::warn!(job = %id, name = lost.job.name, reason, "can't restart the lost job yet");
            }
        }
    }
}

/// The lost jobs to restart, with their encoded requests. Also removes obsolete records from the store.
async fn find(store: &Store) -> Result<Vec<(LostJob, Vec<u8>)>, ClusterError> {
    let Ok(cluster) = store.cluster() else { return Ok(Vec::new()) };
    let restarts = cluster.restarts().await?;
    // List running jobs before lost ones, so that a job that is lost in between appears in at least one list.
    let jobs = if restarts.is_empty() { Vec::new() } else { cluster.jobs().await?.0 };
    let mut lost = cluster.lost_jobs().await?;
    let is_old = |lost: &LostJob| u128::from(unix_ms().saturating_sub(lost.since_ms)) > KEPT.as_millis();
    for old in lost.extract_if(.., |lost| is_old(lost)) {
        cluster.forget_lost(&old.job.id).await?;
    }
    let mut found = Vec::new();
    for (id, with) in restarts {
        match lost.iter().find(|lost| lost.job.id == id) {
            Some(lost) => found.push((lost.clone(), with)),
            None if jobs.iter().any(|job| job.id == id) => {}
            // The job exited on a node of an earlier release, which left the request behind.
            None => cluster.forget_restart(&id).await?,
        }
    }
    Ok(found)
}

/// Starts a lost job on node `only`, or on the best node that accepts it.
async fn start(node: &Arc<Node>, lost: &LostJob, with: &[u8], only: Option<&str>) -> Result<JobView, String> {
    let mut definition = restart_record::decode(with).map_err(|error| error.to_string())?;
    definition.request.in_place_of = Some(lost.job.id.to_string());
    let only = only.filter(|only| !search::means_best(node, only));
    let mut search = launch::search(node, &definition, |name| only.is_none_or(|only| name == only)).await;
    let mut failures = Vec::new();
    while let Some(choice) = search.reserve_next().await {
        let target = &choice.name;
        match launch::run_on(node, target, definition.clone()).await {
            Ok(job) => {
                tracing::warn!(job = job.id, name = job.name, on = target, "restarted a lost job");
                if let Ok(cluster) = node.store.cluster()
                    && let Err(error) = cluster.forget_lost(&lost.job.id).await
                {
                    drop(node.store.report_error(error));
                }
                return Ok(job);
            }
            Err(error) => failures.push(format!("node {target}: {}", error.full_message())),
        }
    }
    failures.extend(search.into_obstacles().iter().map(ToString::to_string));
    Err(match only {
        _ if !failures.is_empty() => failures.join("; "),
        Some(only) => format!("node {only} is unknown, drained or down"),
        None => "no node takes jobs".to_owned(),
    })
}
