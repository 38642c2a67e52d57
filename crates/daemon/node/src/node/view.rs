//! A job of this node as listings show it.
//!
//! A request to each shim would take most of the time of a long listing. So the shim of a job that has been running
//! for a while sends its report whenever that changes.

use std::io;
use std::time::Duration;

use api::{Connection, HealthState, JobState, JobView, ShimRequest, ShimState, ShimStatus, StorageHealth};
use lifecycle::Intent;

use super::events::Events;
use super::handle::Status;
use super::registry::{JobStatus, LocalJob, Phase};
use super::shim_client::SHIM_TIMEOUT;
use super::shim_client::shim_version;
use crate::release;
use crate::task::boxed;

/// How long a job runs before its shim is asked to send its reports, which keeps them out of starts and migrations.
const FOLLOW_AFTER: Duration = Duration::from_secs(1);

impl LocalJob {
    /// Waits for the shim's event if a job that is being received already runs. The source learns that first, so
    /// `migd move` may have returned.
    #[boxed]
    pub async fn await_arrival(&self) {
        if self.status().phase == Phase::Receiving
            && let Ok(status) = self.shim().status().await
            && status.state == ShimState::Running
        {
            self.wait(SHIM_TIMEOUT, |phase| *phase != Phase::Receiving).await;
        }
    }

    /// The job as listings show it; `None` if it is not, or no longer, a job of this node.
    #[boxed]
    pub async fn view(&self) -> Option<JobView> {
        self.await_arrival().await;
        let JobStatus { phase, epoch } = self.status();
        let Status { state: job, description, restart_at_ms, start_error, has_exited, .. } =
            self.handle.status().clone();
        let epoch = if has_exited { epoch.max(job.version.epoch) } else { epoch };
        // The exit of the run that is about to be followed by another.
        let last_run = match &phase {
            Phase::Ended(ended) if restart_at_ms.is_some() || !has_exited => Some(ended.exit),
            _ => None,
        };
        let (state, moving_to, ended) = match phase {
            Phase::Ended(_) if last_run.is_some() => (JobState::Starting, None, None),
            Phase::Starting => (JobState::Starting, None, None),
            // The daemon checks the job and copies its files before the shim learns of a migration.
            Phase::Running => (JobState::Running, self.destination(), None),
            Phase::Moving { to } => (JobState::Moving, Some(to), None),
            Phase::Unclear => (JobState::Unreachable, None, None),
            Phase::Ended(ended) => (JobState::Exited, None, Some(ended)),
            Phase::Receiving | Phase::Unstarted | Phase::Home { .. } | Phase::Failed(_) | Phase::MovedAway { .. } => {
                return None;
            }
        };
        let has_check = || description.definition.as_ref().is_some_and(|definition| definition.health.is_some());
        let mut report = match state == JobState::Running || state == JobState::Moving && has_check() {
            true => match self.known_report(epoch).filter(|_| state == JobState::Running) {
                None => self.shim().status().await.ok(),
                known => known,
            },
            false => None,
        };
        let health = report.as_mut().and_then(|report| report.health.take());
        let report = report.filter(|_| state == JobState::Running);
        let (state, moving_to) = match report.as_ref().is_some_and(|report| report.pages_at.is_some()) {
            true => (JobState::Moving, Some(self.file.node.name.clone())),
            false => (state, moving_to),
        };
        let release = report.as_ref().map(|status| shim_version(status).to_owned());
        let (pid, home) = report.map_or((None, None), |status| (status.pid, status.home));
        let spec = &self.file.spec;
        let definition = description.definition.as_ref();
        Some(JobView {
            id: spec.id.into(),
            name: spec.name.clone(),
            argv: self.current_file().spec.argv.clone(),
            created_ms: spec.created_ms,
            address: self.file.address,
            address6: self.file.address6,
            node: self.file.node.name.clone(),
            epoch,
            state,
            home,
            moving_to,
            exit: ended.as_ref().map(|ended| ended.exit),
            out_of_memory: ended.as_ref().is_some_and(|ended| ended.out_of_memory),
            finished_ms: ended.map(|ended| ended.finished_ms),
            pid,
            cut_off: self.is_cut_off(),
            shim_release: release.filter(|release| release != release::VERSION),
            restart_policy: description.policy(),
            restarts: job.restarts,
            last_exit: last_run.or(description.last_exit),
            restart_at_ms: last_run.and(restart_at_ms),
            start_error: start_error.filter(|_| !job.is_retired).map(|error| error.message),
            stopped: job.version.intent == Intent::Stop,
            replaced: job.is_retired,
            health,
            constraints: self.constraints(),
            storage_health: self.storage_health(),
            tcp: Some(self.tcp_engine()),
            standby: self.standby().clone(),
            failover: definition.map(|it| it.failover).unwrap_or_default(),
            witness: self.witness(),
            labels: definition.map(|it| it.labels.clone()).unwrap_or_default(),
            containers: super::containers::statuses(self),
        })
    }

    /// The problems of the job's storage, until it exits.
    pub fn storage_health(&self) -> StorageHealth {
        match self.ended() {
            None => self.storage_health.lock().clone(),
            Some(_) => StorageHealth::default(),
        }
    }

    /// The shim's latest report, unless it has fields that change without notice.
    fn known_report(&self, epoch: u64) -> Option<ShimStatus> {
        let report = self.report.lock().clone()?;
        let is_steady = report.state == ShimState::Running && report.home.is_none() && report.pages_at.is_none();
        (is_steady && report.epoch == epoch && !self.is_busy()).then_some(report)
    }
}

/// Keeps the report of a job's shim up to date while the job runs, and emits the changes of its health. `is_launched` is
/// whether the job has no earlier health. Never returns.
#[boxed]
pub async fn follow_reports(job: &LocalJob, events: &Events, is_launched: bool) -> ! {
    let mut known = is_launched.then_some(HealthState::Starting);
    let mut on_report = |report: &ShimStatus| {
        if let Some(health) = &report.health
            && known.replace(health.state).is_some_and(|before| before != health.state)
        {
            events.emit(job.event("health").with("status", health.state));
        }
    };
    loop {
        job.wait(Duration::MAX, |phase| *phase == Phase::Running).await;
        tokio::time::sleep(FOLLOW_AFTER).await;
        if job.status().phase == Phase::Running
            && let Ok(false) = receive_reports(job, &mut on_report).await
            && job.status().phase == Phase::Running
        {
            // An outdated shim may not know the request.
            return std::future::pending().await;
        }
    }
}

/// Receives reports until the job's phase changes. Returns whether there were any.
async fn receive_reports(job: &LocalJob, on_report: &mut impl FnMut(&ShimStatus)) -> io::Result<bool> {
    let set = |report| std::mem::replace(&mut *job.report.lock(), report);
    let mut connection = Connection::connect(&job.paths.socket()).await?;
    connection.send(&ShimRequest::WatchStatus).await?;
    while let Ok(Some(report)) = connection.receive::<ShimStatus>().await {
        on_report(&report);
        set(Some(report));
    }
    Ok(set(None).is_some())
}
