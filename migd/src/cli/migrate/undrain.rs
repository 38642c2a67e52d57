//! `migd undrain`.

use std::process::ExitCode;

use api::{
    ApiError, Client, DisplacedJob, ErrorKind, Initiator, MigrationEvent, MigrationOptions, MigrationOutcome, Obstacle,
    request,
};
use host::stdout::{print, print_json};
use serde_json::json;

use super::limits::LimitOverrides;
use super::move_job::{describe, report_refusal};
use crate::cli::Target;
use crate::cli::shared::target::node_name;
use crate::cli::shared::{failure, output};

/// Arguments of `migd undrain`.
#[derive(Debug, clap::Args)]
pub struct UndrainArgs {
    /// Drained node
    #[arg(value_name = "NODE", id = "to_use")]
    pub to_use: String,
    /// Migrate back the jobs that the node's last drain moved, except those that `migd move` has moved since. Also
    /// works if the node is no longer drained
    #[arg(long = "return")]
    bring_back: bool,
    #[command(flatten)]
    limits: LimitOverrides,
}

/// `migd undrain`.
pub async fn undrain(target: &Target, args: UndrainArgs) -> anyhow::Result<ExitCode> {
    let client = target.client()?;
    let node = node_name(&client, args.to_use);
    // First, so that a daemon that doesn't support this changes nothing.
    let jobs: Vec<DisplacedJob> = match args.bring_back {
        true => client.call(&request::Displaced::new(node.clone())).await?,
        false => Vec::new(),
    };
    let was_drained = client.call(&request::Undrain::new(Some(node.clone()))).await?;
    let text = format!("node {node} {}\n", if was_drained { "accepts jobs again" } else { "was not drained" });
    let mut result = json!({ "node": node, "was_drained": was_drained });
    if !args.bring_back {
        output::result(&result, &text)?;
        return Ok(ExitCode::SUCCESS);
    }
    let show = |text: &str| if output::is_json() { Ok(()) } else { print(text) };
    show(&text)?;
    let options = MigrationOptions {
        limits: args.limits.to_limits(),
        initiator: Initiator::Return,
        ..MigrationOptions::default()
    };
    let (mut returned, mut remaining) = (Vec::new(), Vec::new());
    for job in jobs {
        match migrate(&client, &job, &node, &options).await {
            Ok(MigrationOutcome::Moved(summary)) => {
                show(&describe(&job.name, &summary))?;
                returned.push(
                    json!({ "id": job.id, "name": job.name, "from": summary.from, "downtime_us": summary.downtime_us }),
                );
            }
            Ok(outcome) => {
                // The remaining jobs determine the exit status.
                let _ = report_refusal(&format!("job {} can't return to node {node}", job.name), &outcome);
                remaining.push(json!({ "id": job.id, "name": job.name, "obstacles": outcome.obstacles() }));
            }
            Err(_) if !is_displaced(&client, &job, &node).await => {}
            Err(error) => {
                failure::show(&error);
                let obstacles = [Obstacle::new("node_unavailable", error.to_string())];
                remaining.push(json!({ "id": job.id, "name": job.name, "obstacles": obstacles }));
            }
        }
    }
    let left = remaining.len();
    if returned.is_empty() && left == 0 {
        show(&format!("no job has to return to node {node}\n"))?;
    }
    if output::is_json() {
        (result["returned"], result["remaining"]) = (returned.into(), remaining.into());
        print_json(&result)?;
    }
    if left == 0 {
        return Ok(ExitCode::SUCCESS);
    }
    let message = format!("{left} of the jobs did not return to node {node}");
    let hint = format!("fix the obstacles, then run: migd undrain --return {node}");
    Ok(failure::report(failure::REMAINING, &message, Some(&hint)))
}

async fn migrate(
    client: &Client,
    job: &DisplacedJob,
    node: &str,
    options: &MigrationOptions,
) -> anyhow::Result<MigrationOutcome> {
    let request = request::Migrate::new(job.id.to_string(), node.to_owned(), options.clone());
    let (_, mut connection) = client.stream(&request).await?;
    loop {
        match connection.receive::<MigrationEvent>().await {
            Ok(Some(MigrationEvent::Progress { .. })) => {}
            Ok(Some(MigrationEvent::Done(outcome))) => return Ok(outcome),
            Ok(Some(MigrationEvent::Failed(error))) => return Err(error.into()),
            _ => {
                let message = format!("lost the connection to the daemon while job {} was migrating", job.name);
                return Err(ApiError::new(ErrorKind::Unavailable, message).into());
            }
        }
    }
}

/// Whether a job still has to return. It may have exited or moved meanwhile.
async fn is_displaced(client: &Client, job: &DisplacedJob, node: &str) -> bool {
    let request = request::Displaced::new(node.to_owned());
    !client.call(&request).await.is_ok_and(|jobs| !jobs.contains(job))
}
