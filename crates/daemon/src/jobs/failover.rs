//! Starts jobs anew that were lost with their node, if they were run with `--restart`.
//!
//! What such a job was started with is in the directory. `migd node forget` starts it on another node, under its name and with its
//! addresses. If that fails, one node tries again and again ([`keep`]). It can't run twice, because only one job can have its name.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use api::{RestartedJob, RunRequest, WaitingJob, unix_ms};
use cluster_addr::records::LostJob;
use cluster_addr::{ClusterError, JobId};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::launch;
use super::restart_record::Restart;
use crate::membership::heartbeat;
use crate::migration::placement;
use crate::node::Node;
use crate::store::handle::Store;

/// Pause between two looks at the lost jobs.
const PAUSE: Duration = Duration::from_secs(10);
/// Longest pause before a job is tried again that can't start.
const RETRY_MAX: Duration = Duration::from_secs(600);
/// How long lost jobs are listed.
const KEPT: Duration = Duration::from_hours(7 * 24);

/// Held while this daemon starts lost jobs, so that none is tried twice at a time.
static LOCK: Mutex<()> = Mutex::const_new(());

/// Starts those of the lost jobs with these names that were run with `--restart`.
pub async fn start_lost(node: &Arc<Node>, names: &[String]) -> (Vec<RestartedJob>, Vec<WaitingJob>) {
    let (mut restarted, mut waiting) = (Vec::new(), Vec::new());
    let _alone = LOCK.lock().await;
    for (lost, with) in find(&node.store).await.unwrap_or_default() {
        let name = lost.job.name.clone();
        if names.contains(&name) {
            match start(node, &lost, &with).await {
                Ok(node) => restarted.push(RestartedJob { name, node }),
                Err(reason) => waiting.push(WaitingJob { name, reason }),
            }
        }
    }
    (restarted, waiting)
}

/// A job that could not start, and when it is tried again.
struct Attempt {
    next: Instant,
    pause: Duration,
}

/// Starts lost jobs that could not start before, for ever. One node does this for all.
pub async fn keep(node: Arc<Node>) {
    let mut attempts: HashMap<JobId, Attempt> = HashMap::new();
    loop {
        tokio::time::sleep(PAUSE).await;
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
            if let Err(reason) = start(&node, &lost, &with).await {
                let pause = attempts.get(id).map_or(PAUSE, |attempt| (attempt.pause * 2).min(RETRY_MAX));
                attempts.insert(id.clone(), Attempt { next: Instant::now() + pause, pause });
                tracing::warn!(job = %id, name = lost.job.name, reason, "the lost job can't start anew yet");
            }
        }
    }
}

/// The lost jobs that are to start anew, with their requests. What has no use any more is removed from the directory.
async fn find(store: &Store) -> Result<Vec<(LostJob, Vec<u8>)>, ClusterError> {
    let Ok(cluster) = store.cluster() else { return Ok(Vec::new()) };
    let restarts = cluster.restarts().await?;
    // In this order: a job that is lost meanwhile is in one of the two lists.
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
            // It has ended on a node of an earlier release.
            None => cluster.forget_restart(&id).await?,
        }
    }
    Ok(found)
}

/// Starts a lost job on one of the nodes that take jobs, and returns that.
async fn start(node: &Arc<Node>, lost: &LostJob, with: &[u8]) -> Result<String, String> {
    let Restart { request, storage } = Restart::decode(with).map_err(|error| error.to_string())?;
    let mut candidates = heartbeat::candidates(node).await;
    let mut failures = Vec::new();
    while let Some(target) = placement::choose(&candidates, 0).map(|target| target.name.clone()) {
        candidates.retain(|candidate| candidate.name != target);
        let (at, of) = (Some(target.clone()), Some(lost.job.id.to_string()));
        match launch::run(node, RunRequest { node: at, in_place_of: of, ..request.clone() }, storage.clone()).await {
            Ok(job) => {
                tracing::warn!(job = job.id, name = job.name, on = target, "a lost job was started anew");
                if let Ok(cluster) = node.store.cluster()
                    && let Err(error) = cluster.forget_lost(&lost.job.id).await
                {
                    drop(node.store.report_error(error));
                }
                return Ok(target);
            }
            Err(error) => failures.push(format!("node {target}: {}", error.in_full())),
        }
    }
    Err(if failures.is_empty() { "no node takes jobs".to_owned() } else { failures.join("; ") })
}
