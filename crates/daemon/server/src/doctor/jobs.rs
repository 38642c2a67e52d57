//! Reports the jobs of a node that were lost, have lost their sockets, or that keep failing.

use api::{Exit, Finding, unix_ms};
use daemon_node::node::Node;
use daemon_node::node::registry::LocalJob;

/// A job is in a crash loop once its back-off has reached this delay, after three short runs in a row.
const LOOP_DELAY_MS: u64 = 400;

/// One finding for each such job, unless another job has taken over its name.
pub async fn check(node: &Node) -> Vec<Finding> {
    let (jobs, records) = (node.jobs.all(), node.job_cache.all());
    let is_replaced = |job: &LocalJob| {
        let spec = &job.file.spec;
        records.iter().any(|record| record.name == spec.name && record.id != spec.id)
            || jobs
                .iter()
                .any(|other| other.file.spec.name == spec.name && other.file.spec.created_ms > spec.created_ms)
    };
    let mut findings =
        Vec::from_iter(jobs.iter().filter_map(|job| examine(job, &node.name).filter(|_| !is_replaced(job))));
    for record in records.iter().filter(|record| record.home.is_some() && record.owner.node == node.name) {
        if let Some(job) = node.jobs.get(record.id) {
            findings.extend(examine_home(&job, &node.name).await);
        }
    }
    findings
}

async fn examine_home(job: &LocalJob, node: &str) -> Option<Finding> {
    let (name, home) = (&job.file.spec.name, job.view().await?.home?);
    let what = format!("job {name} on node {node} has lost its sockets on node {}: {}", home.node, home.lost?);
    Some(Finding::new(what, "its clients are not served", format!("migd stop {name} && migd start {name}")))
}

fn examine(job: &LocalJob, node: &str) -> Option<Finding> {
    let (name, status, ended) = (&job.file.spec.name, job.handle.status().clone(), job.ended());
    let is_waiting = job.restart_at_ms().is_some();
    let ran_ms =
        ended.as_ref().map_or_else(unix_ms, |ended| ended.finished_ms).saturating_sub(job.file.spec.created_ms);
    let is_looping = status.state.delay_ms >= LOOP_DELAY_MS && ran_ms < lifecycle::STABLE_AFTER_MS;
    let (what, remedy) = match (ended.as_ref().map(|ended| ended.exit), status.start_error) {
        (Some(Exit::Lost), _) if !is_waiting && !status.state.is_retired => {
            let again = match status.description.definition {
                Some(_) => format!("migd update --restart=unless-stopped {name} && migd start {name}"),
                None => format!("migd run --name {name} --restart=unless-stopped ..."),
            };
            (
                format!("job {name} was lost when node {node} went down or the job's shim died"),
                format!("{again}; if it is no longer needed: migd rm {name}"),
            )
        }
        (_, Some(error)) if is_waiting => (
            format!("job {name} can't be restarted on node {node}: {error}"),
            match &error.hint {
                Some(hint) => format!("{hint}; or stop the attempts: migd stop {name}"),
                None => format!("fix that, and then: migd start {name}; or stop the attempts: migd stop {name}"),
            },
        ),
        (exit, _) if is_looping && (is_waiting || exit.is_none()) => (
            format!(
                "job {name} on node {node} exits again and again, and was restarted {} times",
                status.state.restarts
            ),
            format!("find the cause: migd logs --tail 20 {name}; or stop the attempts: migd stop {name}"),
        ),
        _ => return None,
    };
    Some(Finding::new(what, "its clients are not served", remedy))
}
