//! Records a migration in the history, the events, the counters and the log.
//!
//! The source records the start, and passes the record to the target with its offer. After the end it sends the
//! completed record, which so outlives either node. A daemon that doesn't see the end infers it from the job's state.
//! Nothing here happens during the pause.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::{
    ApiError, Event, MigrationEvent, MigrationOptions, MigrationOutcome, MigrationRecord, RecordedOutcome, unix_ms,
};
use daemon_node::node::registry::{LocalJob, Phase};
use daemon_node::node::{Node, locate};
use daemon_node::peer::client::REQUEST_TIMEOUT;
use daemon_node::peer::request;
use daemon_node::{ids, task};

use super::context::MonitorContext;
use super::peers;

/// How long the result of a migration waits for its record to be saved.
const SAVE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between attempts to infer an outcome.
const INFER_INTERVAL: Duration = Duration::from_secs(2);

/// A migration from this node that has started.
pub(crate) struct Recording {
    record: MigrationRecord,
    begun: Instant,
}

impl Recording {
    /// Records the start of a job's migration to node `to`.
    pub(crate) fn start(node: &MonitorContext, job: &LocalJob, to: &str, options: &MigrationOptions) -> Recording {
        let record = MigrationRecord {
            id: format!("{:016x}", ids::number()),
            started_ms: unix_ms(),
            job: job.file.spec.name.clone(),
            job_id: job.id().into(),
            epoch: job.status().epoch,
            source: node.name.clone(),
            target: to.to_owned(),
            initiator: options.initiator.clone(),
            user: options.user.clone(),
            outcome: RecordedOutcome::InProgress,
            ..MigrationRecord::default()
        };
        tracing::info!(job = job.label(), to, by = record.initiator.kind(), "migration started");
        drop(node.history.keep(record.clone()));
        node.events.emit(Event::of_migration("start", &record));
        Recording { record, begun: Instant::now() }
    }

    /// The record so far.
    pub(crate) fn record(&self) -> &MigrationRecord {
        &self.record
    }

    /// Records the end. If the job has moved, also waits for the target to keep the record, because a drained node may
    /// be switched off next.
    pub(crate) async fn finish(self, node: &Arc<MonitorContext>, end: &MigrationEvent) {
        let record = complete(self.record, self.begun.elapsed(), end);
        let has_moved = record.outcome == RecordedOutcome::Moved;
        let saved = conclude(node, &record);
        let sent = task::spawn(send_to_target(Arc::clone(node), record));
        let both = async {
            saved.await;
            if has_moved {
                let _ = sent.await;
            }
        };
        let _ = tokio::time::timeout(SAVE_TIMEOUT, both).await;
    }
}

/// Follows a migration to this node, in case its source never reports the end.
pub(crate) fn receive(node: &Arc<MonitorContext>, job: &Arc<LocalJob>, record: MigrationRecord) {
    if record.target == node.name && record.job_id == job.id().as_str() && record.outcome == RecordedOutcome::InProgress
    {
        drop(node.history.keep(record.clone()));
        task::spawn(settle(Arc::clone(node), Some(Arc::clone(job)), record));
    }
}

/// Follows the migrations that were in progress when the last daemon stopped. Call this once the jobs are adopted, and
/// before any request is served.
pub fn resume(node: &Arc<MonitorContext>) {
    for record in node.history.in_progress() {
        let job = record.job_id.parse().ok().and_then(|id| node.jobs.get(id));
        task::spawn(settle(Arc::clone(node), job, record));
    }
}

fn complete(mut record: MigrationRecord, duration: Duration, end: &MigrationEvent) -> MigrationRecord {
    record.duration_us = Some(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX));
    let MigrationEvent::Done(outcome) = end else {
        record.outcome = RecordedOutcome::Failed;
        if let MigrationEvent::Failed(ApiError { message, .. }) = end {
            record.cause = Some(message.clone());
        }
        return record;
    };
    let obstacles = outcome.obstacles();
    let causes: Vec<_> = obstacles.iter().map(|obstacle| obstacle.message.as_str()).collect();
    record.code = obstacles.first().map(|obstacle| obstacle.code.clone());
    record.cause = (!causes.is_empty()).then(|| causes.join("; "));
    record.outcome = match outcome {
        MigrationOutcome::Moved(summary) => {
            let post_copied = summary.post_copy.map_or(0, |post_copy| post_copy.bytes);
            record.bytes = Some(summary.precopy_bytes.saturating_add(summary.freeze_bytes).saturating_add(post_copied));
            record.downtime_us = Some(summary.downtime_us);
            RecordedOutcome::Moved
        }
        MigrationOutcome::Refused { .. } => RecordedOutcome::Refused,
        MigrationOutcome::Aborted { .. } => RecordedOutcome::Aborted,
    };
    record
}

/// Reports the end of a migration from this node. The future completes once the record is saved.
fn conclude(node: &MonitorContext, record: &MigrationRecord) -> impl Future<Output = ()> + use<> {
    let time = |us: u64| tracing::field::display(format!("{:.1}ms", us as f64 / 1e3));
    tracing::info!(
        job = record.job,
        to = record.target,
        outcome = record.outcome.name(),
        duration = record.duration_us.map(time),
        downtime = record.downtime_us.map(time),
        bytes = record.bytes,
        cause = record.cause.as_deref(),
        by = record.initiator.kind(),
        user = record.user.as_deref(),
        reason = record.initiator.reason(),
        "migration finished"
    );
    node.counters.count(record);
    node.events.emit(Event::of_migration("end", record).with("outcome", record.outcome.name()));
    node.history.keep(record.clone())
}

async fn send_to_target(node: Arc<Node>, record: MigrationRecord) {
    let Some(target) = node.members.all().into_iter().find(|member| member.record.name == record.target) else {
        return;
    };
    if let Err(error) = peers::ask(&node, &target, request::KeepRecord(Box::new(record)), REQUEST_TIMEOUT).await {
        tracing::debug!(error, "the target has no record of a migration");
    }
}

/// Completes the record of a migration whose end this daemon may not be told.
async fn settle(node: Arc<MonitorContext>, job: Option<Arc<LocalJob>>, mut record: MigrationRecord) {
    let is_source = record.source == node.name;
    record.outcome = loop {
        let is_undecided = |phase: &Phase| match phase {
            Phase::Starting | Phase::Receiving | Phase::Unstarted | Phase::Unclear => true,
            Phase::Moving { .. } => is_source,
            Phase::Home { .. } => !is_source,
            _ => false,
        };
        if let Some(job) = &job {
            job.wait(INFER_INTERVAL, |phase| !is_undecided(phase)).await;
        }
        if !node.history.is_open(&record.id) {
            return;
        }
        match job.as_ref().map(|job| job.status()).map(|status| (status.phase, status.epoch > record.epoch)) {
            Some((Phase::Running | Phase::Moving { .. }, true)) if !is_source => break RecordedOutcome::Moved,
            Some((Phase::Running, _)) if is_source => break RecordedOutcome::Aborted,
            Some((Phase::Failed(_), _)) => break RecordedOutcome::Aborted,
            // A home node's shim stays as it is if the job doesn't arrive.
            Some((Phase::Home { .. }, _)) if !is_source => match job_record(&node, &record).await {
                Some(job) if job.owner.epoch <= record.epoch || job.owner.node == node.name => {}
                _ => break RecordedOutcome::Unknown,
            },
            Some((phase, _)) if is_undecided(&phase) => {}
            _ => break infer_from_store(&node, &record).await,
        }
    };
    if record.outcome != RecordedOutcome::Moved {
        record.cause = Some(format!("the daemon of node {} did not see the end of the migration", record.source));
    }
    if is_source { conclude(&node, &record).await } else { node.history.keep(record).await }
}

async fn job_record(node: &Node, migration: &MigrationRecord) -> Option<cluster_addr::JobRecord> {
    locate::record_with_retry(&node.store, migration.job_id.parse().ok()?).await
}

/// The outcome of a migration whose job no longer runs on this node.
async fn infer_from_store(node: &Node, record: &MigrationRecord) -> RecordedOutcome {
    match job_record(node, record).await.map(|job| job.owner) {
        Some(owner) if owner.node == record.target && owner.epoch == record.epoch.saturating_add(1) => {
            RecordedOutcome::Moved
        }
        Some(owner) if owner.node == record.source && record.target == node.name => RecordedOutcome::Aborted,
        _ => RecordedOutcome::Unknown,
    }
}
