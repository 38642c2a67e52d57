//! The choices of a job whose volume has no available current copy.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::{ApiError, CopyStatus, CopyView, ErrorKind, Event, JobDefinition, Recovery, RequestedSource, unix_ms};
use cluster_addr::{NodeRecord, VolumeRecord};
use daemon_node::task::boxed;
use lifecycle::copies::{ANY_AGE_MS, Refusal, VolumeCopy};

use super::Start;
use crate::context::StorageContext;
use crate::copies::{self, Gap, records};
use crate::upkeep::staleness::{ALTERED, age, is_allowed};
use crate::upkeep::{own_copy, registration, survey};

/// Why the current copy of a volume is unavailable.
#[derive(Debug)]
pub struct Absence {
    pub situation: String,
    /// Whether its node was forgotten, or doesn't have it. A node that is down has lost nothing.
    pub is_lost: bool,
    /// This node's old copy.
    pub copy: Option<VolumeCopy>,
    /// The state of this node's directory, if that should be the current copy.
    pub gap: Option<Gap>,
}

impl Absence {
    /// The record that makes this node's old copy the current one, if its age is allowed.
    ///
    /// # Errors
    /// If a job runs on that copy, or a node that hasn't registered in a restored store may have the current one.
    pub(crate) async fn use_stale(
        &self,
        node: &Arc<StorageContext>,
        volume: &VolumeRecord,
        allowed_ms: Option<u64>,
    ) -> Result<Option<VolumeRecord>, ApiError> {
        let Some((copy, allowed_ms)) = self.copy.as_ref().zip(allowed_ms) else { return Ok(None) };
        match copy.fork(&copies::seen_from(&node.name, volume), allowed_ms, unix_ms()) {
            Ok(lineage) => {
                registration::require_complete(node).await?;
                tracing::warn!(volume = volume.name(), ?copy.mark, "a stale copy is to become the current one");
                Ok(Some(copies::forked(volume, &node.name, lineage)))
            }
            Err(Refusal::InUse) => own_copy::refuse_if_mounted(node, volume).map(|()| None),
            Err(_) => Ok(None),
        }
    }

    /// The refusal, with the remedies for the existing job of this name, or else for a new one.
    pub(crate) async fn explain(
        self,
        node: &Arc<StorageContext>,
        volume: &VolumeRecord,
        job: Option<&str>,
    ) -> ApiError {
        let (mut message, mut remedies) = (self.situation, Vec::new());
        if let Some(Gap::Unmounted(_) | Gap::Unexplained) = self.gap {
            remedies.push(format!("mount its disk on node {}", node.name));
        } else if !self.is_lost {
            remedies.push(format!("repair node {0}, or if it is permanently down: migd node forget {0}", volume.node));
        }
        let stale = match self.copy.and_then(|copy| copy.complete_until_ms(&copies::seen_from(&node.name, volume))) {
            Some(since_ms) => Some((node.name.clone(), Some(since_ms))),
            None => {
                let found = survey::one(node, volume).await;
                let best = found.newest_stale().or_else(|| found.copies.iter().find(|copy| copy.altered));
                best.map(|copy| (copy.node.clone(), copy.since_ms))
            }
        };
        if let Some((holder, since_ms)) = &stale {
            let (state, enough, loss) = match since_ms.map(age) {
                Some((age, enough)) => (format!("is {age} old"), enough, "and lose all later changes"),
                None => (ALTERED.to_owned(), "any".to_owned(), "although files may be missing or wrong"),
            };
            message += &format!(", and the stale copy on node {holder} {state}");
            let command = match (job, *holder == node.name) {
                (Some(job), true) => format!(": migd start {job} --allow-stale {enough}"),
                // A job that waits to be restarted can't change its node.
                (Some(job), false) => {
                    format!(": migd stop {job} && migd start {job} --allow-stale {enough} --on {holder}")
                }
                (None, true) => format!(", add: --allow-stale {enough}"),
                (None, false) => format!(", add: --allow-stale {enough} --node {holder}"),
            };
            remedies.push(format!("to start on that copy {loss}{command}"));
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

/// The event for a start that replaces a volume's record, if it begins a generation.
pub(super) fn stale_start(start: &Start<'_>, before: &VolumeRecord, after: &VolumeRecord) -> Option<Event> {
    let (replaced, forked) = (copies::lineage(before), copies::lineage(after));
    let since_ms = replaced.shared_until_ms(&forked, unix_ms()).filter(|_| forked != replaced)?;
    let event = Event::of_job("stale_start", &start.node.name, start.name, start.id.as_str());
    let age_ms = event.time_ms.saturating_sub(since_ms);
    Some(event.with("volume", after.name()).with("source", &before.node).with("data_age_ms", age_ms))
}

/// The remedy for a job whose volume is lost or removed.
pub(crate) fn start_empty(job: &str) -> String {
    format!("to start without the data: migd start {job} --empty-volumes")
}

/// Whether a volume is a writable layer that an empty one may replace, as a copy from the time of its creation.
pub(crate) fn is_new_layer(volume: &VolumeRecord, allowed_ms: Option<u64>) -> bool {
    records::is_layer(volume) && is_allowed(Some(volume.created_ms), allowed_ms)
}

/// Nodes that are equally good for a lost job.
#[derive(Debug)]
pub struct Rank {
    pub nodes: Vec<String>,
    /// When the oldest of their stale copies was current; `None` if they need none.
    pub since_ms: Option<u64>,
}

/// The nodes with allowed copies of the volumes that a lost job can't fetch. Those with copies of the most volumes come
/// first, and among them those with the newest data.
///
/// # Errors
/// If the store doesn't respond.
#[boxed]
pub async fn best_nodes(
    node: &Arc<StorageContext>,
    definition: &JobDefinition,
    recovery: Recovery,
) -> Result<Vec<Rank>, ApiError> {
    let allowed_ms @ Some(_) = recovery.allow_stale_ms.or(definition.storage.allow_stale_ms) else {
        return Ok(Vec::new());
    };
    let volumes = volumes_of(node, definition).await?;
    let may_fetch = definition.failover.is_manual();
    let found = if may_fetch { survey::all(node, volumes).await } else { survey::of_live_nodes(node, volumes).await };
    // For each node: the number of its copies, and the time of the oldest. A current copy is later than any other.
    let mut sets = BTreeMap::<&str, (usize, u64)>::new();
    let members = node.members.filter_map(|member| Some(member.record.name.clone()));
    for found in found.iter().filter(|found| !(may_fetch && found.has_current())) {
        for name in &members {
            let (added, since_ms) = match found.copies.iter().find(|it| it.node == *name && is_usable(it, allowed_ms)) {
                Some(copy) if copy.altered => (1, 0),
                Some(copy) => (1, copy.since_ms.unwrap_or(u64::MAX)),
                None if is_new_layer(&found.record, allowed_ms) => (0, found.record.created_ms),
                None => continue,
            };
            let (count, oldest_ms) = sets.entry(name).or_insert((0, u64::MAX));
            (*count, *oldest_ms) = (*count + added, since_ms.min(*oldest_ms));
        }
    }
    let mut ranks = BTreeMap::<_, Vec<String>>::new();
    for (name, set) in sets {
        ranks.entry(set).or_default().push(name.to_owned());
    }
    let rank = |((_, oldest_ms), nodes)| Rank { nodes, since_ms: (oldest_ms < u64::MAX).then_some(oldest_ms) };
    Ok(ranks.into_iter().rev().map(rank).collect())
}

/// Checks that a job could fail over to the copies on node `target`.
///
/// # Errors
/// If one is missing or older than the definition allows, or that node or the store doesn't respond.
#[boxed]
pub async fn check_copies(
    node: &Arc<StorageContext>,
    definition: &JobDefinition,
    target: &NodeRecord,
) -> Result<(), ApiError> {
    let (volumes, allowed_ms) = (volumes_of(node, definition).await?, definition.storage.allow_stale_ms);
    let job = definition.request.name.as_deref().unwrap_or_default();
    for (volume, reply) in volumes.iter().zip(survey::on(node, target, volumes.clone()).await?) {
        let copy: Option<CopyView> = Result::from(reply)?;
        if copy.as_ref().is_some_and(|copy| is_usable(copy, allowed_ms)) || is_new_layer(volume, allowed_ms) {
            continue;
        }
        let (name, holder) = (volume.name(), &target.name);
        return Err(match copy.as_ref().and_then(|copy| copy.since_ms).map(age) {
            Some((age, enough)) => ApiError::new(
                ErrorKind::Conflict,
                format!("the copy of volume {name} on node {holder} is {age} old, which is too old for --allow-stale"),
            )
            .hint(format!("accept older copies: migd update --allow-stale {enough} {job}")),
            None => {
                let message = match copy.is_some_and(|copy| copy.altered) {
                    true => format!("the copy of volume {name} on node {holder} {ALTERED}"),
                    false => format!("node {holder} has no complete copy of volume {name}"),
                };
                ApiError::new(ErrorKind::Conflict, message)
                    .hint(format!("wait for the standby copy, whose state this shows: migd inspect {job}"))
            }
        });
    }
    Ok(())
}

/// Whether this node has the current copies of all volumes of a job.
///
/// # Errors
/// If the store doesn't respond.
#[boxed]
pub async fn has_current_copies(node: &Arc<StorageContext>, definition: &JobDefinition) -> Result<bool, ApiError> {
    let copies = survey::here(node, volumes_of(node, definition).await?).await;
    Ok(copies.iter().all(|reply| matches!(reply, api::Reply::Ok(Some(copy)) if copy.state == CopyStatus::Current)))
}

fn is_usable(copy: &CopyView, allowed_ms: Option<u64>) -> bool {
    copy.state == CopyStatus::Current
        || is_allowed(copy.since_ms, allowed_ms)
        || copy.altered && allowed_ms == Some(ANY_AGE_MS)
}

async fn volumes_of(node: &StorageContext, definition: &JobDefinition) -> Result<Vec<VolumeRecord>, ApiError> {
    let mut volumes = Vec::from_iter(records::list(&node.store).await?.into_iter().map(|stored| stored.record));
    volumes.retain(|it| {
        definition.storage.mounts.iter().any(|mount| mount.source == RequestedSource::Volume(it.id.clone()))
    });
    Ok(volumes)
}
