//! The commands that may choose a running job's target: `migd move`, its dry run, and `migd inspect`.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`upgrade_shim`] | replaces the shim of the previous release by migrating the job away and back |

pub mod upgrade_shim;

use std::sync::Arc;

use api::{ApiError, JobInspection, MigrationCheck, MigrationEvent, MigrationOptions, MigrationOutcome, Obstacle};
use daemon_cluster::network::gateway;
use daemon_cluster::placement::search::means_best;
use daemon_jobs::commands::query;
use daemon_node::node::locate::{self, Located};
use daemon_node::task::boxed;
use daemon_node::{obstacles, task};
use serde_json::Value;
use tokio::sync::mpsc;

use super::context::MigrationContext;
use super::preflight::prediction;
use super::preflight::targets::{self, Targets};
use super::source;

/// As [`upgrade_shim::begin`], but `to` may ask for the best other node.
///
/// # Errors
/// If the migration can't begin.
#[boxed]
pub async fn migrate(
    node: &Arc<MigrationContext>,
    job: &Located,
    to: &str,
    options: &MigrationOptions,
) -> Result<mpsc::UnboundedReceiver<MigrationEvent>, ApiError> {
    if !means_best(&node.placement, to) {
        return upgrade_shim::begin(node, job, to, options).await;
    }
    let (events, receiver) = mpsc::unbounded_channel();
    let targets = find_targets(node, job, options).await?;
    match Box::pin(async { targets?.reserve().await }).await {
        Ok(choice) => {
            let mut progress = source::begin(node, job, &choice.name, options).await?;
            task::spawn(async move {
                let _reserved = choice;
                while let Some(event) = progress.recv().await {
                    // The client may have disconnected.
                    let _ = events.send(event);
                }
            });
        }
        Err(found) => drop(events.send(MigrationEvent::Done(MigrationOutcome::refused(or_no_target(found))))),
    }
    Ok(receiver)
}

/// A dry run of [`migrate`].
///
/// # Errors
/// As [`prediction::dry_run`].
#[boxed]
pub async fn dry_run(
    node: &Arc<MigrationContext>,
    job: &Located,
    to: &str,
    options: &MigrationOptions,
) -> Result<MigrationCheck, ApiError> {
    if !means_best(&node.placement, to) {
        source::refuse_pointless(job, to)?;
        return prediction::dry_run(node, job, to, options).await;
    }
    let targets = find_targets(node, job, options).await?;
    match Box::pin(async { targets?.plan(&Vec::new()).await }).await {
        Ok(target) => prediction::dry_run(node, job, &target, options).await,
        Err(found) => {
            let report = MigrationCheck {
                job: job.name.clone(),
                from: job.node.clone(),
                to: to.to_owned(),
                obstacles: or_no_target(found),
                ..MigrationCheck::default()
            };
            Ok(report)
        }
    }
}

async fn find_targets<'a>(
    node: &'a Arc<MigrationContext>,
    job: &'a Located,
    options: &'a MigrationOptions,
) -> Result<Result<Targets<'a>, Vec<Obstacle>>, ApiError> {
    if job.ended {
        return Err(source::has_ended(&job.label()));
    }
    let applicant = targets::applicant(&query::inspect_located(&node.lifecycle, job).await?);
    Ok(Targets::new(node, job, applicant, options, None).await)
}

fn or_no_target(found: Vec<Obstacle>) -> Vec<Obstacle> {
    if found.is_empty() { vec![obstacles::no_target()] } else { found }
}

/// A job's details, from its daemon and its shim, with the node that `migd drain` would choose or why none takes the
/// job.
///
/// # Errors
/// As [`query::forward`].
#[boxed]
pub async fn inspect(node: &Arc<MigrationContext>, selector: &str) -> Result<JobInspection, ApiError> {
    let found = locate::find(node, selector).await?;
    let mut inspection = query::inspect_located(&node.lifecycle, &found).await?;
    let applicant = targets::applicant(&inspection);
    if let Some(detail) = &mut inspection.detail {
        gateway::commands::add_details(node, found.id, detail).await;
    }
    let is_free = |detail: &&mut Value| detail["stay_reasons"].as_array().is_some_and(Vec::is_empty);
    if let Some(detail) = inspection.detail.as_mut().filter(is_free) {
        let options = MigrationOptions::default();
        let plan = async { Targets::new(node, &found, applicant, &options, None).await?.plan(&Vec::new()).await };
        match Box::pin(plan).await {
            Ok(target) => detail["can_move_to"] = target.into(),
            Err(obstacles) if obstacles.is_empty() => {}
            Err(obstacles) => {
                detail["stay_reasons"] = obstacles.iter().map(ToString::to_string).collect();
                detail["obstacles"] = host::json::to_value(obstacles).map_err(ApiError::internal)?;
            }
        }
    }
    Ok(inspection)
}
