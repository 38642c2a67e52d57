//! Predicts the duration, size and downtime of a migration, for `--dry-run`. The job's shim predicts the migration of
//! its processes, and the daemon adds the files.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::{ApiError, DowntimeCause, JobId, MigrationCheck, MigrationLimits, MigrationOptions, Prediction};
use daemon_node::node::locate::{self, Located};
use daemon_node::node::registry::LocalJob;
use daemon_node::peer::request;
use daemon_node::task::boxed;

use super::Checked;
use crate::migration::context::MigrationContext;
use crate::migration::preflight;
use crate::migration::source::limits::transfer_time;

/// The time that the target takes to sync the last round of files, during the pause.
const FILE_SYNC_TIME: Duration = Duration::from_millis(15);
/// The round trips of the files' transfer before the pause: locking the copies, TCP's slow start and the rounds.
const FILE_ROUND_TRIPS: u32 = 12;

/// As [`preflight::dry_run`], with a prediction if the job can migrate.
///
/// # Errors
/// As [`preflight::dry_run`]. A failed prediction only adds a note.
pub(crate) async fn dry_run(
    node: &Arc<MigrationContext>,
    job: &Located,
    to: &str,
    options: &MigrationOptions,
) -> Result<MigrationCheck, ApiError> {
    if job.node == node.name {
        return dry_run_here(node, job.id, to, options).await;
    }
    let owner = node.members.find(&job.node).await?;
    let request = request::PredictMigration { id: job.id, node: to.to_owned(), options: options.clone() };
    Ok(node.peers.request_without_timeout(owner.peer, request).await?)
}

/// As [`dry_run`], for a job of this node.
///
/// # Errors
/// As [`dry_run`].
#[boxed]
pub async fn dry_run_here(
    node: &Arc<MigrationContext>,
    id: JobId,
    to: &str,
    options: &MigrationOptions,
) -> Result<MigrationCheck, ApiError> {
    let job = locate::local(&node.jobs, id)?;
    let target = preflight::find_target(node, to).await?;
    let begun = Instant::now();
    let Checked { mut report, departure, store_latency, .. } = preflight::check(node, &job, &target, options).await?;
    let checking = begun.elapsed();
    if !report.obstacles.is_empty() {
        return Ok(report);
    }
    let file_bytes = match departure {
        Some(departure) => {
            departure.with(|planner| planner.copies_anything().then(|| planner.estimated_bytes())).await?
        }
        None => None,
    };
    let mut limits = node.limits(options);
    limits.store_latency = store_latency;
    match predict_processes(node, &job, &target, limits).await {
        Ok(mut prediction) => {
            // A migration begins with the same checks.
            prediction.duration += checking;
            if let Some(bytes) = file_bytes {
                add_files(&mut prediction, bytes);
            }
            report.notes.extend(warnings(&prediction, &limits));
            report.notes.extend(missed_goal(&prediction, limits.downtime_goal));
            report.prediction = Some(prediction);
        }
        Err(error) => report.notes.push(format!("can't predict the migration of job {}: {error}", report.job)),
    }
    Ok(report)
}

async fn predict_processes(
    node: &MigrationContext,
    job: &LocalJob,
    target: &api::NodeAddress,
    limits: MigrationLimits,
) -> Result<Prediction, ApiError> {
    let link = node.link_probes().measure(&node.peers, target).await?;
    job.shim().predict(link, limits).await
}

fn add_files(prediction: &mut Prediction, bytes: u64) {
    let last_round = FILE_SYNC_TIME + prediction.rtt;
    prediction.bytes = prediction.bytes.saturating_add(bytes);
    prediction.duration +=
        transfer_time(bytes, prediction.link_bytes_per_second) + prediction.rtt * FILE_ROUND_TRIPS + last_round;
    if last_round > prediction.downtime {
        prediction.downtime_cause = Some(DowntimeCause::Files);
    }
    prediction.downtime += last_round;
}

/// Says why the downtime is expected to exceed its goal, which is never above its limit.
fn missed_goal(prediction: &Prediction, goal: Duration) -> Option<String> {
    let cause = prediction.downtime_cause.filter(|_| prediction.downtime > goal)?;
    Some(format!("the predicted downtime exceeds the goal of {goal:?}; its largest part is {cause}"))
}

/// Notes about the limits that the migration is expected to exceed.
fn warnings(prediction: &Prediction, limits: &MigrationLimits) -> impl Iterator<Item = String> {
    [("downtime", prediction.downtime, limits.max_downtime), ("duration", prediction.duration, limits.timeout)]
        .into_iter()
        .filter_map(|(what, predicted, limit)| {
            let limit = limit.filter(|limit| predicted > *limit)?;
            Some(format!("the predicted {what} exceeds the limit of {limit:?}, so the migration may be aborted"))
        })
}
