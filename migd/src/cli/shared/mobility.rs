//! Tells early that a job could not leave its node, while there is time to change that.

use std::time::Duration;

use api::{Client, Finding, JobState, JobView, Obstacle, request};
use tokio::task::JoinSet;

use crate::cli::shared::output;

/// The check compares the job's files with another node's, so it takes longer for a job with many.
const RUN_TIMEOUT: Duration = Duration::from_secs(1);
const DOCTOR_TIMEOUT: Duration = Duration::from_secs(10);
/// How many jobs `migd doctor` checks at once.
const CONCURRENT_CHECKS: usize = 4;
/// The obstacles that the operator has chosen, or that describe the cluster rather than the job.
const OTHER_CAUSES: [&str; 8] = [
    "pinned",
    "missing_label",
    "anti_affinity",
    "no_memory",
    "target_drained",
    "target_reclaimed",
    "node_fault",
    "node_unavailable",
];

/// Warns if no other node would take a job that has just started.
pub async fn warn(client: &Client, job: &JobView) {
    if let Ok(Some(Finding { what, remedy, .. })) = tokio::time::timeout(RUN_TIMEOUT, check(client, job)).await {
        output::warning(&format!("{what}; remedy: {remedy}"));
    }
}

/// The findings for the running jobs of a node, and a note if there was no time to check all.
pub async fn examine(client: &Client, node: &str) -> (Vec<Finding>, Option<String>) {
    // The report covers a store or a node that doesn't respond.
    let mut waiting = client.call(&request::Jobs::new(false)).await.map(|it| it.jobs).unwrap_or_default();
    waiting.retain(|job| job.node == node && job.state == JobState::Running);
    let (mut findings, mut running) = (Vec::new(), JoinSet::new());
    let check_all = async {
        loop {
            while running.len() < CONCURRENT_CHECKS
                && let Some(job) = waiting.pop()
            {
                let client = client.clone();
                running.spawn(async move { check(&client, &job).await });
            }
            let Some(checked) = running.join_next().await else { break };
            findings.extend(checked.ok().flatten());
        }
    };
    let note = tokio::time::timeout(DOCTOR_TIMEOUT, check_all).await.is_err().then(|| {
        let count = waiting.len() + running.len();
        format!("{count} of the node's jobs weren't checked in time; this checks all: migd drain {node} --dry-run")
    });
    findings.sort_by(|one, other| one.what.cmp(&other.what));
    (findings, note)
}

async fn check(client: &Client, job: &JobView) -> Option<Finding> {
    let mut detail = client.call(&request::Inspect::new(job.id.to_string())).await.ok()?.detail?;
    let obstacles: Vec<Obstacle> = serde_json::from_value(detail.get_mut("obstacles")?.take()).ok()?;
    let Obstacle { message, remedy, .. } = obstacles
        .into_iter()
        .find(|obstacle| !obstacle.transient && !OTHER_CAUSES.contains(&obstacle.code.as_str()))?;
    let JobView { name, node, .. } = job;
    Some(Finding::new(
        format!("job {name} can't leave node {node}: {message}"),
        format!("a drain leaves it behind, and it ends when node {node} shuts down"),
        remedy
            .unwrap_or_else(|| format!("restart it on another node: migd stop {name} && migd start {name} --on NODE")),
    ))
}
