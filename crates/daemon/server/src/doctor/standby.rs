//! Reports standby copies that are outdated.

use std::time::Duration;

use api::{Finding, unix_ms};
use daemon_node::node::Node;

/// A copy is outdated once it has missed two refreshes, and by at least this long.
const LATE_MIN: Duration = Duration::from_secs(30);

pub fn check(node: &Node) -> Vec<Finding> {
    let findings = node.jobs.all().into_iter().filter_map(|job| {
        let (status, name, here) = (job.standby().clone()?, &job.file.spec.name, &node.name);
        let interval = Duration::from_millis(status.interval_ms);
        let age = status.since_ms.map(|since_ms| Duration::from_millis(unix_ms().saturating_sub(since_ms)));
        let is_late = age.is_some_and(|age| age > interval.saturating_add(interval.saturating_mul(2).max(LATE_MIN)));
        if status.error.is_none() && !is_late {
            return None;
        }
        let problem = match (&status.node, status.since_ms) {
            (Some(to), Some(ms)) => {
                format!(
                    "the standby copy of job {name} on node {to} is {} old",
                    daemon_storage::upkeep::staleness::age(ms).0
                )
            }
            _ => format!("job {name} on node {here} has no standby copy"),
        };
        Some(Finding::new(
            status.error.as_ref().map_or(problem.clone(), |error| format!("{problem}: {error}")),
            format!("if node {here} is lost, so is all newer data"),
            match status.error {
                Some(_) => format!("remove the cause, or choose another node: migd update --standby NODE {name}"),
                None => "the job writes faster than the link or a disk takes it, or is migrating".to_owned(),
            },
        ))
    });
    findings.collect()
}
