//! Says why a downtime misses its goal or its limit.

use std::time::Duration;

use api::MigrationSummary;

use super::prediction::Part;

/// The phases of the pause, and their work.
const PHASES: [(&str, &str); 5] = [
    ("freeze", "waiting for the job's threads to stop"),
    ("dump", "copying the last dirty pages and dumping the processes"),
    ("residual", "sending the image"),
    ("files", "copying and syncing the last changes of the job's files"),
    ("commit", "restoring the job on the target and writing to the cluster store"),
];

/// A message suffix that names the largest part of a predicted downtime.
pub fn predicted(part: Option<Part>) -> String {
    part.map(|(time, cause)| format!("; the largest predicted part is {time:.0?} for {cause}")).unwrap_or_default()
}

/// A note for a migration whose downtime has exceeded the goal.
pub fn missed_goal(summary: &MigrationSummary, goal: Duration, part: Option<Part>) -> Option<String> {
    let downtime = Some(Duration::from_micros(summary.downtime_us)).filter(|downtime| *downtime > goal)?;
    let measured = summary.phases.iter().filter_map(|phase| {
        let (_, work) = PHASES.iter().find(|(name, _)| *name == phase.name)?;
        Some((Duration::from_micros(phase.duration_us), work))
    });
    let (time, work) = measured.max()?;
    let prediction = match summary.predicted_downtime {
        Some(expected) if expected <= goal && 2 * expected < downtime => {
            format!("; only {expected:.0?} was predicted, so a node's CPUs or disks may be busy")
        }
        _ => predicted(part),
    };
    Some(format!("the downtime exceeded the goal of {goal:?}, with {time:.1?} spent {work}{prediction}"))
}
