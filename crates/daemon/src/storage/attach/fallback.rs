//! The choices of a job whose volume has no available current copy.

use std::sync::Arc;

use api::{ApiError, ErrorKind, JobDefinition, Recovery, RequestedSource, unix_ms};
use cluster_addr::VolumeRecord;

use crate::storage::context::StorageContext;
use crate::storage::copies::Gap;
use crate::storage::{records, survey};

/// Why the current copy of a volume is unavailable.
#[derive(Debug)]
pub struct Absence {
    pub situation: String,
    /// Whether its node was forgotten, or doesn't have it. A node that is down has lost nothing.
    pub is_lost: bool,
    /// When this node's stale copy was current, if it has one.
    pub since_ms: Option<u64>,
    /// The state of this node's directory, if that should be the current copy.
    pub gap: Option<Gap>,
}

impl Absence {
    /// The record that makes the stale copy on `node` the current one, if its age is allowed.
    pub fn use_stale(&self, node: &str, volume: &VolumeRecord, allowed_ms: Option<u64>) -> Option<VolumeRecord> {
        is_allowed(self.since_ms, allowed_ms).then(|| {
            tracing::warn!(volume = volume.name(), self.since_ms, "a stale copy is to become the current one");
            let mut record = volume.moved_to(node);
            record.shared_with.clear();
            record
        })
    }

    /// The refusal, with the remedies for the existing job of this name, or else for a new one.
    pub async fn explain(self, node: &Arc<StorageContext>, volume: &VolumeRecord, job: Option<&str>) -> ApiError {
        let (mut message, mut remedies) = (self.situation, Vec::new());
        if let Some(Gap::Unmounted(_) | Gap::Unexplained) = self.gap {
            remedies.push(format!("mount its disk on node {}", node.name));
        } else if !self.is_lost {
            remedies.push(format!("repair node {0}, or if it is permanently down: migd node forget {0}", volume.node));
        }
        let stale = match self.since_ms {
            Some(since_ms) => Some((node.name.clone(), since_ms)),
            None => survey::one(node, volume).await.newest_stale().and_then(|it| Some((it.node.clone(), it.since_ms?))),
        };
        if let Some((holder, since_ms)) = &stale {
            let (age, enough) = age(*since_ms);
            message += &format!(", and the stale copy on node {holder} is {age} old");
            let command = match (job, *holder == node.name) {
                (Some(job), true) => format!(": migd start {job} --allow-stale {enough}"),
                // A job that waits to be restarted can't change its node.
                (Some(job), false) => {
                    format!(": migd stop {job} && migd start {job} --allow-stale {enough} --on {holder}")
                }
                (None, true) => format!(", add: --allow-stale {enough}"),
                (None, false) => format!(", add: --allow-stale {enough} --node {holder}"),
            };
            remedies.push(format!("to start on that copy and lose all later changes{command}"));
        } else if self.gap.is_none() {
            message += &format!(", and node {} has no complete copy", node.name);
        }
        if self.is_lost {
            remedies.push(match job {
                Some(job) => start_empty(job),
                None => format!("to discard the volume: migd volume rm --force {}", records::selector(volume)),
            });
        }
        ApiError::new(ErrorKind::Conflict, message).hint(remedies.join("; or "))
    }
}

/// The remedy for a job whose volume is lost or removed.
pub fn start_empty(job: &str) -> String {
    format!("to start without the data: migd start {job} --empty-volumes")
}

/// Whether a copy that was current at `since_ms` has at most the allowed age.
pub fn is_allowed(since_ms: Option<u64>, allowed_ms: Option<u64>) -> bool {
    since_ms.zip(allowed_ms).is_some_and(|(since_ms, allowed_ms)| unix_ms().saturating_sub(since_ms) <= allowed_ms)
}

/// The age of a copy, and a value for `--allow-stale` with a margin for the time that it takes to repeat the command.
pub fn age(since_ms: u64) -> (String, String) {
    match unix_ms().saturating_sub(since_ms) / 1000 {
        seconds @ ..120 => (format!("{seconds} s"), "5m".to_owned()),
        seconds @ ..7200 => (format!("{} min", seconds / 60), format!("{}m", seconds / 60 + 5)),
        seconds => (format!("{} h", seconds / 3600), format!("{}h", seconds / 3600 + 2)),
    }
}

/// The nodes with the newest allowed stale copies of a lost job's volumes.
///
/// # Errors
/// If the store doesn't respond.
pub async fn best_nodes(
    node: &Arc<StorageContext>,
    definition: &JobDefinition,
    recovery: Recovery,
) -> Result<Vec<String>, ApiError> {
    let allowed_ms @ Some(_) = recovery.allow_stale_ms.or(definition.storage.allow_stale_ms) else {
        return Ok(Vec::new());
    };
    let mut volumes = Vec::from_iter(records::list(&node.store).await?.into_iter().map(|stored| stored.record));
    volumes.retain(|it| {
        definition.storage.mounts.iter().any(|mount| mount.source == RequestedSource::Volume(it.id.clone()))
    });
    let found = survey::all(node, volumes).await;
    let copies = found.iter().filter(|found| !found.has_current()).filter_map(survey::Found::newest_stale);
    Ok(copies.filter(|copy| is_allowed(copy.since_ms, allowed_ms)).map(|copy| copy.node.clone()).collect())
}
