//! Acts on the jobs of this node once they have exited: restarts them as their policies say, and applies `--rm`.
//!
//! A job that waits to be restarted keeps its record, and so its name, addresses, ports and volumes.

use std::sync::Arc;
use std::time::Duration;

use api::{ErrorKind, ExitFile, RestartPolicy, unix_ms};
use tokio::time::Instant;

use super::registry::LocalJob;
use super::state::{DELAY_MAX, DELAY_MIN, History, Intent, millis};
use super::{held_addresses, lifecycle, locate, relaunch, supervise};
use crate::node::Node;
use crate::task;

/// Maximum delay between attempts that fail because the store or another node doesn't respond.
const UNAVAILABLE_DELAY_MAX: Duration = Duration::from_secs(3);

/// Returns the task that follows the exits, which never completes. Call this before the daemon serves any request, so
/// that it finds only the jobs that were stopped before the daemon started.
pub fn watch(node: Arc<Node>) -> impl Future<Output = ()> {
    let mut stopped = node.jobs.all();
    stopped.retain(|job| job.state.policy() == RestartPolicy::Always && is_stopped(job));
    async move {
        for job in stopped {
            task::spawn(start_stopped(Arc::clone(&node), job));
        }
        loop {
            for job in node.jobs.next_settled().await {
                task::spawn(follow(Arc::clone(&node), job));
            }
        }
    }
}

fn is_stopped(job: &LocalJob) -> bool {
    let history = job.state.history();
    history.intent == Intent::Stop && history.released.is_some()
}

/// Starts a stopped job with the policy `always`, unless a later job has its name.
async fn start_stopped(node: Arc<Node>, job: Arc<LocalJob>) {
    job.wait_until(Duration::MAX, |after| after.is_settled).await;
    let is_latest = locate::find(&node, &job.file.spec.name).await.is_ok_and(|found| found.id == job.id());
    if is_latest
        && node.jobs.is_current(&job)
        && is_stopped(&job)
        && let Err(error) = lifecycle::start(&node, job.id(), None).await
    {
        tracing::warn!(job = job.label(), error = error.full_message(), "can't start the stopped job");
        job.state.change_history(|history| history.error = Some(error.message));
    }
}

async fn follow(node: Arc<Node>, job: Arc<LocalJob>) {
    let Some(ended) = job.ended() else { return };
    if job.restart_at_ms().is_some() {
        if restart_when_due(&node, &job, &ended).await {
            return;
        }
        supervise::release_ended(&node, &job).await;
    }
    if job.state.intent() == Intent::Stop {
        supersede_namesakes(&node, &job).await;
    }
    if let Some(delay_ms) = job.state.lifecycle().remove_after_ms {
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        if node.jobs.is_current(&job)
            && let Err(error) = lifecycle::remove_here(&node, job.id()).await
        {
            tracing::debug!(job = job.label(), %error, "the job was not removed");
        }
    }
}

/// Restarts a job after its delay. Returns `false` if the restart is called off instead.
async fn restart_when_due(node: &Arc<Node>, job: &Arc<LocalJob>, ended: &ExitFile) -> bool {
    let left = Duration::from_millis(job.restart_at_ms().unwrap_or(0).saturating_sub(unix_ms()));
    let (mut due, mut retry) = (Instant::now() + left.min(DELAY_MAX), DELAY_MIN);
    loop {
        let alone = job.transition.lock().await;
        if !node.jobs.is_current(job) {
            return node.jobs.get(job.id()).is_some();
        }
        let Some(delay) = job.state.restart_delay(ended) else {
            if job.state.intent() != Intent::Stop {
                job.state.set_intent(Intent::Exit);
            }
            return false;
        };
        if due <= Instant::now() {
            match relaunch::in_place(node, job, next_history(job, ended, delay)).await {
                Ok(Some(_)) => {
                    tracing::info!(job = job.label(), exit = %ended.exit, ?delay, "restarted");
                    return true;
                }
                Ok(None) => {
                    tracing::warn!(job = job.label(), "the job is not restarted, because this node no longer owns it");
                    job.state.set_intent(Intent::Exit);
                    return false;
                }
                Err(error) => {
                    tracing::warn!(job = job.label(), error = error.full_message(), "can't restart the job yet");
                    let most = if error.kind == ErrorKind::Unavailable { UNAVAILABLE_DELAY_MAX } else { DELAY_MAX };
                    retry = (retry * 2).min(most);
                    due = Instant::now() + retry;
                    job.set_restart_at(unix_ms() + millis(retry));
                    job.state.change_history(|history| {
                        history.error = Some(error.message);
                        if history.intent == Intent::Restart {
                            history.intent = Intent::Run;
                        }
                    });
                }
            }
        }
        drop(alone);
        // A timeout means that the restart is due.
        let _ = tokio::time::timeout_at(due, job.reconsider.notified()).await;
    }
}

/// The history with which a job's next run begins. A restart without a delay follows a request or a shutdown, and so
/// doesn't count.
fn next_history(job: &LocalJob, ended: &ExitFile, delay: Duration) -> History {
    let restarts = job.state.history().restarts.saturating_add((!delay.is_zero()).into());
    History { restarts, delay_ms: millis(delay), last_exit: Some(ended.exit), ..History::default() }
}

/// Turns the jobs that were stopped earlier under the name of a stopped job into ordinary exited ones, so that
/// alternating `stop` and `run` don't use up addresses.
async fn supersede_namesakes(node: &Node, job: &LocalJob) {
    let spec = &job.file.spec;
    for other in node.jobs.all() {
        if other.file.spec.name == spec.name && other.file.spec.created_ms < spec.created_ms {
            let _alone = other.transition.lock().await;
            if node.jobs.is_current(&other)
                && is_stopped(&other)
                && held_addresses::release(&node.store, &other).await.is_ok()
            {
                other.state.set_intent(Intent::Exit);
            }
        }
    }
}
