//! `migd status` and `migd version`.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::process::ExitCode;
use std::time::Duration;

use serde_json::json;

use crate::cli::Target;
use crate::cli::examine::inspect::{self, InspectArgs};
use crate::cli::examine::listing::{print_nodes, state_name};
use crate::cli::shared::output::{self, warn};
use crate::cli::shared::single_points;
use api::{DaemonStatus, HealthState, JobListing, JobView, NodeList, StoreHealth, request};
use host::stdout::{print, print_json};

/// How long `migd version` waits for the daemon.
const VERSION_TIMEOUT: Duration = Duration::from_secs(5);

/// Arguments of `migd status`.
#[derive(Debug, Default, clap::Args)]
pub struct StatusArgs {
    /// Show these jobs instead, as `migd inspect` does
    #[arg(value_name = "JOB")]
    jobs: Vec<String>,
}

/// `migd status`.
pub async fn status(target: &Target, args: StatusArgs) -> anyhow::Result<ExitCode> {
    if let Some((job, more)) = args.jobs.split_first() {
        let args = InspectArgs {
            run_command: false,
            job: job.clone(),
            more: more.to_vec(),
            sockets: false,
            json: output::is_json(),
        };
        return inspect::inspect(target, args).await;
    }
    let client = target.client()?;
    let requests = (request::Status::new(), request::Nodes::new(), request::Jobs::new(true));
    let points = async { Ok(single_points::fetch(&client).await) };
    let (daemon, NodeList { nodes, mut warnings }, jobs, points): (DaemonStatus, _, JobListing, _) =
        tokio::try_join!(client.call(&requests.0), client.call(&requests.1), client.call(&requests.2), points)?;
    let nodes = crate::cli::run::placement::with_labels(&client, nodes).await?;
    warnings.extend(jobs.warnings);
    warnings.dedup();
    warn(&warnings);
    let job_counts = count(jobs.jobs.iter().map(state_name));
    let is_unhealthy = |job: &&JobView| job.health.as_ref().is_some_and(|it| it.state == HealthState::Unhealthy);
    let unhealthy: Vec<_> = jobs.jobs.iter().filter(is_unhealthy).map(|job| job.name.as_str()).collect();
    if output::is_json() {
        print_json(&json!({
            "daemon": daemon, "nodes": nodes, "jobs": job_counts, "unhealthy": unhealthy, "warnings": warnings,
            "single_points_of_failure": points
        }))?;
        return Ok(ExitCode::SUCCESS);
    }
    let node_counts = count(nodes.iter().map(|node| match (node.view.alive, node.view.drained) {
        (false, _) => "down",
        (true, true) => "drained",
        (true, false) => "up",
    }));
    let mut text = String::new();
    for (key, value) in [
        ("cluster", daemon.cluster.clone().unwrap_or_else(|| "not joined yet".into())),
        ("daemon", format!("node {}, version {}", daemon.node, daemon.version)),
        ("store", store(&daemon)),
        ("addresses", daemon.prefix.clone().unwrap_or_else(|| "-".into())),
        ("nodes", summary(&node_counts)),
        ("jobs", summary(&job_counts)),
        ("unhealthy", unhealthy.join(", ")),
    ] {
        if !value.is_empty() {
            let _ = writeln!(text, "{key:<10} {value}");
        }
    }
    print(&(text + "\n"))?;
    print_nodes(&nodes)?;
    print(&single_points::describe(&points))?;
    Ok(ExitCode::SUCCESS)
}

fn count(states: impl Iterator<Item = &'static str>) -> BTreeMap<&'static str, usize> {
    let mut counts = BTreeMap::new();
    states.for_each(|state| *counts.entry(state).or_default() += 1);
    counts
}

/// Formats counts such as `3 running, 1 exited`, with the largest first.
fn summary(counts: &BTreeMap<&str, usize>) -> String {
    let mut counts = Vec::from_iter(counts);
    counts.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
    let parts: Vec<_> = counts.iter().map(|(state, count)| format!("{count} {state}")).collect();
    if parts.is_empty() { "none".into() } else { parts.join(", ") }
}

fn store(daemon: &DaemonStatus) -> String {
    match &daemon.directory {
        StoreHealth::Local => format!("available, on node {}", daemon.node),
        StoreHealth::Remote { peer } => format!("available, at {peer}"),
        StoreHealth::Etcd { place } => format!("available, at {place}"),
        StoreHealth::EtcdUnreachable { place, reason } => format!("unreachable, at {place}: {reason}"),
        StoreHealth::Unreachable { peer, reason } => format!("unreachable, at {peer}: {reason}"),
    }
}

/// `migd version`. It succeeds without a daemon.
pub async fn version(target: &Target) -> anyhow::Result<ExitCode> {
    let (own, client) = (env!("CARGO_PKG_VERSION"), target.client()?);
    let daemon = tokio::time::timeout(VERSION_TIMEOUT, client.call(&request::Status::new())).await;
    let daemon = daemon.map_err(|_| anyhow::anyhow!("no response")).and_then(|status| Ok(status?));
    let text = match &daemon {
        Ok(daemon) => format!("migd {own}\ndaemon {} on node {}\n", daemon.version, daemon.node),
        Err(error) => format!("migd {own}\ndaemon unknown: {error:#}\n"),
    };
    let daemon = daemon.ok().map(|daemon| json!({ "node": daemon.node, "version": daemon.version }));
    output::result(&json!({ "version": own, "daemon": daemon }), &text)?;
    Ok(ExitCode::SUCCESS)
}
