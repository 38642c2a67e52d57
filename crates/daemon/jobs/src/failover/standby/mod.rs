//! Keeps a standby copy of each job that asks for one, for as long as the job runs on this node.
//!
//! | module | purpose |
//! | --- | --- |
//! | this one | one task for each job, which opens a link and refreshes the copy |
//! | [`choice`] | the node of the copy |
//!
//! The link and its receiver are in [`daemon_storage::transfer::standby`], because migrations and starts use them too. A standby
//! copy is a stale copy with a time of its own, so the store has no record of it.

mod choice;

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::{ApiError, ErrorKind, NodeAddress, Standby, StandbyStatus};
use daemon_node::node::registry::{LocalJob, Phase};
use daemon_node::peer::request;
use daemon_node::task::boxed;
use daemon_node::timing::TIMING;
use daemon_storage::containers::distribution;
use daemon_storage::copies;
use daemon_storage::link::standby_link::{Pauses, Refresh};
use daemon_storage::transfer::standby::{last_refresh, sender};
use daemon_storage::upkeep::staleness::ALTERED;

use crate::context::JobContext;

/// Interval between checks for new jobs, and for changes of a job.
const TICK: Duration = Duration::from_millis(250);
/// The delays before a new link is opened after a failure. Each link first compares both copies in full.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(60);
/// How long a failure's report waits for the standby node to examine its copies.
const EXAMINE_TIMEOUT: Duration = Duration::from_secs(10);
/// The least interval between comparisons of a job's binds with their copies, each of which walks both trees.
const BINDS_INTERVAL: Duration = Duration::from_secs(30);

/// Starts the jobs' tasks.
#[boxed]
pub async fn run(node: Arc<JobContext>) -> ! {
    loop {
        for job in node.jobs.all().into_iter().filter(|job| job.status().phase == Phase::Running) {
            if let Some(setting) = setting_of(&job).filter(|_| job.standby().is_none()) {
                job.standby().insert(StandbyStatus::default()).interval_ms = setting.interval_ms;
                node.tasks.spawn("standby", Keeper { node: Arc::clone(&node), job, failing: None }.run());
            }
        }
        tokio::time::sleep(TICK * 2).await;
    }
}

/// The job's setting, while this node can serve it.
fn setting_of(job: &LocalJob) -> Option<Standby> {
    let setting = job.handle.status().description.definition.as_ref()?.standby.clone()?;
    let is_here = matches!(job.status().phase, Phase::Running | Phase::Moving { .. } | Phase::Ended(_));
    (is_here && !job.is_cut_off()).then_some(setting)
}

struct Keeper {
    node: Arc<JobContext>,
    job: Arc<LocalJob>,
    /// The node with which refreshes fail, and since when.
    failing: Option<(String, Instant)>,
}

impl Keeper {
    async fn run(mut self) {
        let (job, mut delay) = (Arc::clone(&self.job), RETRY_MIN);
        while let Some(setting) = setting_of(&job).filter(|_| job.ended().is_none()) {
            let inputs = || {
                let volumes = Vec::from_iter(job.storage().volumes().map(copies::location));
                let is_sound = job.storage_health().failed_volumes.is_empty();
                (setting_of(&job).map(|it| it.node), volumes, Vec::from_iter(job.storage().images().cloned()), is_sound)
            };
            let before = inputs();
            let has_changed = async {
                while inputs() == before {
                    tokio::time::sleep(TICK).await;
                }
            };
            let attempt = async {
                // A migration to the standby's node closes the link.
                let failure =
                    self.keep(&setting).await.err().filter(|_| !job.is_departing() && setting_of(&job).is_some());
                let failure = match failure {
                    Some(error) => Some(self.examine_copy(error).await),
                    None => None,
                };
                let is_repeated = failure.is_some_and(|error| !self.note_failure(&error));
                delay = if is_repeated { RETRY_MAX.min(delay * 2) } else { RETRY_MIN };
                job.wait(delay, |phase| matches!(phase, Phase::Ended(_))).await;
            };
            tokio::select! {
                () = attempt => {}
                () = has_changed => last_refresh::cancel(&job.paths),
            }
        }
        *job.standby() = None;
    }

    /// Opens a link and refreshes the copy, until the job has exited or left, or the copy should be elsewhere.
    async fn keep(&mut self, setting: &Standby) -> Result<(), ApiError> {
        let (node, job) = (Arc::clone(&self.node), Arc::clone(&self.job));
        if let Some(volume) = job.storage_health().failed_volumes.first() {
            last_refresh::cancel(&job.paths);
            let message = format!("volume {volume} has failed, so the copy stays as it is");
            return Err(ApiError::new(ErrorKind::Conflict, message));
        }
        let target = self.choose(setting).await?;
        for image in job.storage().images() {
            distribution::send(&node.storage, image, &target, |_| Ok(())).await?;
        }
        let link = sender::open(&node.storage, &job, &target).await?;
        let (mut is_pausable, mut binds_due) = (true, Instant::now());
        loop {
            if binds_due <= Instant::now() && job.storage().binds().next().is_some() {
                let request =
                    request::KeepBinds { id: job.id(), storage: Box::new(job.storage()), from: node.name.clone() };
                node.peers.request_without_timeout(target.peer, request).await?;
                binds_due = Instant::now() + BINDS_INTERVAL;
            }
            let (begun, was_running) = (Instant::now(), job.ended().is_none());
            // Rounds without a point would only fill the journal.
            if is_pausable || job.paused(async {}).await.is_ok() {
                let refreshed = loop {
                    match link.refresh(&job, Pauses::Short).await? {
                        // A burst of writes is no failure, as long as the next refresh isn't due.
                        Refresh::Behind(_) if begun.elapsed() < setting.interval() => {}
                        Refresh::Behind(error) => drop(self.note_failure(&error)),
                        Refresh::Postponed(error) => break Err(error),
                        Refresh::Done => break Ok(()),
                    }
                };
                is_pausable = refreshed.is_ok();
                for place in link.take_rescued().await? {
                    let event = job.event("standby").with("status", "repaired").with("to", &target.name);
                    node.events.emit(event.with("kept_as", place.display()));
                }
                match refreshed {
                    Ok(()) => self.note_success(&target),
                    // A migration has paused the job.
                    Err(_) if job.is_departing() || job.ended().is_some() => {}
                    Err(error) => drop(self.note_failure(&error)),
                }
            }
            if !was_running || choice::should_leave(&node, &job, setting, &target.name).await {
                return Ok(());
            }
            while let Some(setting) = setting_of(&job).filter(|_| job.ended().is_none()) {
                self.update(|status| status.interval_ms = setting.interval_ms);
                let Some(left) = setting.interval().checked_sub(begun.elapsed()) else { break };
                link.require_open()?;
                job.wait(left.min(TICK), |phase| matches!(phase, Phase::Ended(_))).await;
            }
            // The next run has a task of its own, as has the node to which the job has migrated.
            if job.restart_at_ms().is_some() || setting_of(&job).is_none() {
                return Ok(());
            }
        }
    }

    async fn choose(&mut self, setting: &Standby) -> Result<NodeAddress, ApiError> {
        let name = match &self.failing {
            Some((name, since)) if since.elapsed() < TIMING.replace_after => name.clone(),
            failing => choice::choose(&self.node, &self.job, setting, failing.as_ref().map(|it| &*it.0)).await?,
        };
        let held = choice::held_by(&self.node, &self.job, &name).await;
        self.update(|status| {
            let is_same = status.node.replace(name.clone()).is_some_and(|former| former == name);
            status.since_ms = held.map_or(status.since_ms.filter(|_| is_same), |held| held.since_ms);
        });
        let member = self.node.members.find(&name).await?;
        Ok(NodeAddress { name, peer: member.peer, hops: member.hops })
    }

    /// Asks the standby node what a link that has failed with this error has left. Returns the cause of the failure.
    async fn examine_copy(&self, error: ApiError) -> ApiError {
        let Some(name) = self.job.standby().as_ref().and_then(|status| status.node.clone()) else { return error };
        let asked = tokio::time::timeout(EXAMINE_TIMEOUT, choice::held_by(&self.node, &self.job, &name)).await;
        let Ok(Some(held)) = asked else { return error };
        let had_age = self.job.standby().as_ref().is_some_and(|status| status.since_ms.is_some());
        self.update(|status| status.since_ms = held.since_ms);
        match held.is_altered && had_age {
            true => {
                ApiError::new(ErrorKind::Conflict, format!("the copy on node {name} {ALTERED}, and is being repaired"))
            }
            false => error,
        }
    }

    fn note_success(&mut self, target: &NodeAddress) {
        if self.failing.take().is_some() {
            self.node.events.emit(self.job.event("standby").with("status", "current").with("to", &target.name));
        }
    }

    /// Returns whether this is the first failure with the present node.
    fn note_failure(&mut self, error: &ApiError) -> bool {
        let (name, reason) = (self.job.standby().as_ref().and_then(|it| it.node.clone()), error.full_message());
        let is_first = self.failing.as_ref().map(|(name, _)| name) != name.as_ref();
        if is_first {
            tracing::warn!(job = self.job.label(), node = name, reason, "can't refresh the standby copy");
            let event = self.job.event("standby").with("status", "failed").with("reason", &error.message);
            self.node.events.emit(event.with("to", name.as_deref().unwrap_or_default()));
            self.failing = name.map(|name| (name, Instant::now()));
        }
        self.update(|status| status.error = Some(reason));
        is_first
    }

    fn update(&self, change: impl FnOnce(&mut StandbyStatus)) {
        self.job.standby().as_mut().map(change).unwrap_or_default()
    }
}
