//! The placement requests of the command line.

use std::sync::Arc;

use api::{
    ApiError, ErrorKind, MigrationCheck, MigrationEvent, MigrationOptions, MigrationOutcome, Obstacle, PlacementRequest,
};
use serde_json::Value;
use tokio::sync::mpsc;

use super::search::means_best;
use super::targets::{self, Targets};
use super::{labels, returns};
use crate::jobs::locate::Located;
use crate::jobs::{launch, query, upgrade_shim};
use crate::migration::{obstacles, prediction, source};
use crate::node::Node;
use crate::task;

/// Carries out a request.
///
/// # Errors
/// If it is invalid, or the store is unreachable.
pub async fn handle(node: &Arc<Node>, request: PlacementRequest) -> Result<Value, ApiError> {
    let response = match request {
        PlacementRequest::Run(definition) => host::json::to_value(Box::pin(launch::run(node, *definition)).await?),
        PlacementRequest::Labels => host::json::to_value(node.placement.all_labels()),
        PlacementRequest::Label { node: name, add, remove } => {
            host::json::to_value(labels::change(node, &name, &add, &remove).await?)
        }
        PlacementRequest::Displaced { node: name } => {
            host::json::to_value(returns::displaced(&node.store, &name).await?)
        }
        _ => return Err(ApiError::new(ErrorKind::Invalid, "the daemon doesn't support this request")),
    };
    response.map_err(ApiError::internal)
}

/// As [`upgrade_shim::begin`], but `to` may ask for the best other node.
///
/// # Errors
/// If the migration can't begin.
pub async fn migrate(
    node: &Arc<Node>,
    job: &Located,
    to: &str,
    options: &MigrationOptions,
) -> Result<mpsc::UnboundedReceiver<MigrationEvent>, ApiError> {
    if !means_best(node, to) {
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
pub async fn dry_run(
    node: &Arc<Node>,
    job: &Located,
    to: &str,
    options: &MigrationOptions,
) -> Result<MigrationCheck, ApiError> {
    if !means_best(node, to) {
        source::refuse_pointless(job, to)?;
        return prediction::dry_run(node, job, to, options).await;
    }
    let targets = find_targets(node, job, options).await?;
    match Box::pin(async { targets?.plan(&Vec::new()).await }).await {
        Ok(target) => prediction::dry_run(node, job, &target, options).await,
        Err(found) => {
            let mut report = MigrationCheck::default();
            (report.job, report.from, report.to) = (job.name.clone(), job.node.clone(), to.to_owned());
            report.obstacles = or_no_target(found);
            Ok(report)
        }
    }
}

async fn find_targets<'a>(
    node: &'a Arc<Node>,
    job: &'a Located,
    options: &'a MigrationOptions,
) -> Result<Result<Targets<'a>, Vec<Obstacle>>, ApiError> {
    if job.ended {
        return Err(source::has_ended(&job.label()));
    }
    let applicant = targets::applicant(&query::entry_of(node, job).await?);
    Ok(Targets::new(node, job, applicant, options, None).await)
}

fn or_no_target(found: Vec<Obstacle>) -> Vec<Obstacle> {
    if found.is_empty() { vec![obstacles::no_target()] } else { found }
}
