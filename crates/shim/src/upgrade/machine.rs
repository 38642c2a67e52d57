//! The stages of an upgrade. The main thread advances them between its other work.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::exec::ExecCommand;
use api::readiness::NotReady;
use api::upgrade::{UpgradeOptions, UpgradeStage, UpgradeStatus, VersionChange};
use api::{ApiError, ErrorKind, JobDefinition, request, unix_ms};
use checkpoint::{ContainerRoot, ExitStatus, Launch, NewVersion, Version, Versions};
use lifecycle::containers::Member;
use netplane::TakeoverStep;
use nix::libc;
use tokio::runtime::Handle;

use super::readiness::Readiness;
use crate::commands::{CommandSender, UpgradeStart};
use crate::job::{self, Job, setup};
use crate::suspension::Suspension;
use crate::{Shared, mounts};

/// The interval between steps. Held connections wait for up to this long at each stage.
const STEP: Duration = Duration::from_millis(5);
/// Steps may take at most this fraction of the main thread's time. They scan the job's processes or sockets.
const STEP_SHARE: u32 = 10;
/// The delay between attempts to have the daemon store the new command.
const RECORD_DELAY: Duration = Duration::from_millis(200);
/// The default minimum uptime. While connections are held, it applies only if nothing else shows that a version works.
const MIN_UPTIME: Duration = Duration::from_secs(1);
/// The upper limit of all timeouts, which keeps deadlines from overflowing.
const DURATION_MAX: Duration = Duration::from_hours(365 * 24);
/// The remedy for an obstacle to a takeover.
const OBSTACLE_ADVICE: &str = "Stop the job and run it again, or first move it to another node with --tcp user";

/// An upgrade in progress.
#[derive(Debug)]
pub struct Upgrade {
    options: UpgradeOptions,
    /// The old version's definition.
    definition: JobDefinition,
    versions: Versions,
    /// For a container whose image changes, the root that it doesn't have now, and that root's version.
    spare_root: Option<(ContainerRoot, Version)>,
    /// The job's standard streams. Holding them keeps them open while no version runs.
    stdio: [OwnedFd; 3],
    stage: Stage,
    min_uptime: Duration,
    status: UpgradeStatus,
    /// A likely remedy for the failure.
    advice: Option<&'static str>,
    /// Whether the job was told to exit.
    is_stopped: bool,
    begun: Instant,
    next_step: Instant,
    runtime: Handle,
    commands: CommandSender,
    _health: Suspension,
}

#[derive(Debug)]
enum Stage {
    /// The new version starts. After a failure, that is the old command.
    Starting(Readiness),
    Draining {
        until: Instant,
    },
    /// This version has got its stop signal.
    Stopping {
        version: Version,
        kill_at: Instant,
    },
    /// The upgrade ends, and this version remains.
    Ending(Version),
}

impl Upgrade {
    /// Begins an upgrade and responds to its client. Without an upgrade, the job is unchanged.
    pub fn begin(job: &mut Job, UpgradeStart { options, runtime, commands, reply }: UpgradeStart) -> Option<Upgrade> {
        if reply.is_closed() {
            return None;
        }
        let begun = Upgrade::try_begin(job, options, runtime, commands);
        let status = begun.as_ref().map(|upgrade| upgrade.publish(&job.shared));
        // The upgrade goes on without its client.
        let _ = reply.send(status.map_err(ApiError::clone));
        begun.ok()
    }

    fn try_begin(
        job: &mut Job,
        options: UpgradeOptions,
        runtime: Handle,
        commands: CommandSender,
    ) -> Result<Upgrade, ApiError> {
        let definition = refuse_or_define(job, &options)?;
        let failed = |error| not_started(&job.shared, error);
        let stdio = job.stdio.program_ends().map_err(ApiError::internal)?;
        let new = options.change.container.as_ref().and_then(|new| Some((&new.definition, new.storage.as_ref()?)));
        let mount = |files| setup::mount_root(&job.shared, &job.sandbox, files, None);
        let spare_root = new
            .map_or(Ok(None), mount)
            .map_err(|error| not_started(&job.shared, error))?
            .map(|root| (root, Version::New));
        let launch = launch(job, &definition, &options.change, &stdio)?;
        if spare_root.is_none() {
            Versions::check(&job.sandbox, &launch).map_err(failed)?;
        }
        let versions = Versions::new(&job.sandbox).map_err(failed)?;
        let [init, ancestor] = [job.sandbox.init_pid(), versions.ancestor()].map(|pid| pid.as_raw().cast_unsigned());
        let step = TakeoverStep::Begin { init, ancestor, hold: options.hold, ports: options.ports.clone() };
        let takeover = job.plane.take_over(step);
        if let Some(obstacle) = takeover.obstacle {
            job.plane.take_over(TakeoverStep::End);
            let (name, node) = (&job.shared.file.spec.name, &job.shared.file.node.name);
            let error = ApiError::new(ErrorKind::Conflict, format!("job {name} on node {node}: {obstacle}"));
            return Err(error.hint(OBSTACLE_ADVICE));
        }
        let has_ports = !takeover.closed_ports.is_empty();
        let is_observable = has_ports || definition.health.is_some() || job.notifications.is_some();
        let default_uptime = if options.hold && is_observable { Duration::ZERO } else { MIN_UPTIME };
        let min_uptime = options.min_uptime_ms.map_or(default_uptime, duration);
        let begun = Instant::now();
        let status = UpgradeStatus { begun_ms: unix_ms(), ..Default::default() };
        let mut upgrade = Upgrade {
            stage: Stage::Draining { until: begun + duration(options.grace_ms) },
            options,
            definition,
            versions,
            spare_root,
            stdio,
            min_uptime,
            status,
            advice: None,
            is_stopped: false,
            begun,
            next_step: begun,
            runtime,
            commands,
            _health: job.shared.health.suspend(),
        };
        if !upgrade.options.hold {
            upgrade.stage = upgrade.start(job).inspect_err(|_| drop(job.plane.take_over(TakeoverStep::End)))?;
        }
        tracing::info!(options = ?upgrade.options, "an upgrade begins");
        Ok(upgrade)
    }

    /// When [`Upgrade::step`] is due.
    pub fn next_step(&self) -> Instant {
        if matches!(self.stage, Stage::Ending(_)) { self.begun } else { self.next_step }
    }

    /// Advances the upgrade, if that is due. Returns it unless it has ended.
    pub fn step(mut self, job: &mut Job) -> Option<Upgrade> {
        let now = Instant::now();
        // The end is a step of its own, so that the caller handles the exit of the old main process before.
        if let Stage::Ending(survivor) = self.stage {
            self.end(job, survivor);
            return None;
        }
        if now < self.next_step {
            return Some(self);
        }
        match self.next_stage(job) {
            Ok(stage) => self.stage = stage.unwrap_or(self.stage),
            Err(error) => {
                self.fail(&job.shared, format!("its processes were killed ({error})"));
                self.stage = Stage::Ending(Version::Old);
            }
        }
        self.publish(&job.shared);
        self.next_step = now + STEP.max(now.elapsed() * STEP_SHARE);
        Some(self)
    }

    /// Sends a signal to the version that serves. One that terminates the job also cuts the upgrade short.
    pub fn signal(&mut self, job: &Job, signal: i32) -> checkpoint::Result<()> {
        if signal == libc::SIGKILL {
            return job.sandbox.signal(signal);
        }
        let hold = self.options.hold;
        let terminates =
            [libc::SIGTERM, libc::SIGINT, libc::SIGQUIT, self.definition.lifecycle.stop_signal].contains(&signal);
        let serving = match (&self.stage, hold) {
            (Stage::Starting(_) | Stage::Stopping { version: Version::New, .. }, false) => Version::Old,
            (Stage::Draining { .. } | Stage::Stopping { version: Version::Old, .. }, true) => Version::Old,
            (Stage::Ending(survivor), _) => *survivor,
            _ => Version::New,
        };
        // Some programs skip their cleanup on a second request to exit.
        if !(terminates && matches!(self.stage, Stage::Stopping { version, .. } if version == serving)) {
            self.versions.signal(&job.sandbox, serving, signal)?;
        }
        if terminates {
            if !std::mem::replace(&mut self.is_stopped, true) {
                self.fail(&job.shared, "the job was stopped meanwhile".to_owned());
            }
            match self.stage {
                _ if hold => self.stage = Stage::Ending(serving),
                Stage::Starting(_) => self.stage = self.stop(job, Version::New)?,
                Stage::Draining { .. } => self.stage = self.stop(job, Version::Old)?,
                _ => {}
            }
        }
        Ok(())
    }

    /// The stage that follows now, if the current one is over.
    fn next_stage(&mut self, job: &mut Job) -> checkpoint::Result<Option<Stage>> {
        let new = self.versions.poll()?;
        let (hold, now) = (self.options.hold, Instant::now());
        let stage = match self.stage {
            Stage::Starting(ref readiness) => {
                let waited = readiness.since.elapsed();
                let lack = readiness.lack(job);
                self.judge_start(job, new, lack, waited)?
            }
            Stage::Draining { until } => {
                if !hold && let Some(reason) = failure(new) {
                    self.fail(&job.shared, format!("the new version {reason} after it had become ready"));
                    return self.stop(job, Version::New).map(Some);
                }
                self.status.unfinished_connections = job.plane.take_over(TakeoverStep::Look).old_connections;
                let is_over = self.status.unfinished_connections == 0 || until <= now;
                is_over.then(|| self.stop(job, Version::Old)).transpose()?
            }
            Stage::Stopping { version: Version::Old, .. } if !self.versions.has_old(&job.sandbox)? => {
                if !hold && let Some(reason) = failure(new) {
                    self.fail(&job.shared, format!("the new version {reason} after the old one was told to stop"));
                }
                Some(if hold { self.start_or_roll_back(job) } else { Stage::Ending(Version::New) })
            }
            Stage::Stopping { version: Version::New, .. } if new.is_empty => {
                let is_first_failure = self.status.output_until.is_none();
                self.status.output_until.get_or_insert(job.stdio.flush());
                let can_roll_back = is_first_failure && !self.options.change.is_empty();
                Some(match hold {
                    true if can_roll_back => self.start_or_roll_back(job),
                    true => Stage::Ending(Version::New),
                    false => Stage::Ending(Version::Old),
                })
            }
            Stage::Stopping { version, kill_at } if kill_at <= now && !extends_timeout(job, version) => {
                self.status.killed |= version == Version::Old;
                self.versions.signal(&job.sandbox, version, libc::SIGKILL)?;
                None
            }
            Stage::Stopping { .. } | Stage::Ending(_) => None,
        };
        Ok(stage)
    }

    fn judge_start(
        &mut self,
        job: &Job,
        new: NewVersion,
        lack: Option<NotReady>,
        waited: Duration,
    ) -> checkpoint::Result<Option<Stage>> {
        let hold = self.options.hold;
        let is_last_resort = hold && (self.status.error.is_some() || self.options.change.is_empty());
        let subject = match (&self.status.error, is_last_resort) {
            (Some(_), _) => "the old command then",
            (None, true) => "its program",
            (None, false) => "the new version",
        };
        if let Some(reason) = failure(new) {
            self.fail(&job.shared, format!("{subject} {reason} before it was ready"));
            self.advice =
                (!hold).then_some("If the program can't run twice, as with a UDP port or a locked file, add --hold");
            return self.stop(job, Version::New).map(Some);
        }
        let timeout = duration(self.options.timeout_ms);
        let Some(lack) = lack else {
            if let Some(obstacle) = job.plane.take_over(TakeoverStep::Look).obstacle {
                self.fail(&job.shared, obstacle);
                self.advice = Some(OBSTACLE_ADVICE);
                return self.abandon_start(job, is_last_resort).map(Some);
            }
            // Once the new version has clients, a power failure must not bring back the old one.
            if self.status.error.is_none()
                && let Err(error) = self.options.change.save(&job.shared.paths)
            {
                self.fail(&job.shared, format!("the new version can't be saved ({error})"));
                return self.stop(job, Version::New).map(Some);
            }
            job.plane.take_over(TakeoverStep::Switch);
            self.status.ready_after_ms = Some(millis(waited));
            let until = Instant::now() + duration(self.options.grace_ms);
            return Ok(Some(if hold { Stage::Ending(Version::New) } else { Stage::Draining { until } }));
        };
        if waited < timeout || extends_timeout(job, Version::New) {
            return Ok(None);
        }
        self.fail(&job.shared, format!("{subject} was not ready within {timeout:?}: {lack}"));
        self.advice = Some(match lack {
            NotReady::Listener(_) => {
                "If the ports change, list the new ones with --ports; to wait longer, raise --timeout"
            }
            _ => "To wait longer, raise --timeout",
        });
        self.abandon_start(job, is_last_resort).map(Some)
    }

    /// Stops a version that runs but has failed, unless no other can replace it.
    fn abandon_start(&self, job: &Job, is_last_resort: bool) -> checkpoint::Result<Stage> {
        if is_last_resort { Ok(Stage::Ending(Version::New)) } else { self.stop(job, Version::New) }
    }

    /// Starts the new version or, after a failure, the old command.
    fn start(&mut self, job: &mut Job) -> Result<Stage, ApiError> {
        let change = if self.status.error.is_none() { &self.options.change } else { &VersionChange::default() };
        let mut launch = launch(job, &self.definition, change, &self.stdio)?;
        let mut definition = self.definition.clone();
        change.apply_to(&mut definition);
        let mut base = ExecCommand::new(Vec::new());
        if change.container.is_some() {
            (base.env, base.cwd) = (definition.request.env.clone(), Some(definition.request.cwd.clone()));
        }
        let (wanted, other) =
            if self.status.error.is_none() { (Version::New, Version::Old) } else { (Version::Old, Version::New) };
        if let Some((root, _)) = self.spare_root.take_if(|(_, version)| *version == wanted) {
            let former = job.sandbox.container(None).replace_root(root).map_err(|error| {
                // Neither version may start on what is left of the mounts.
                let _ = job.sandbox.signal(libc::SIGKILL);
                not_started(&job.shared, error)
            })?;
            self.spare_root = Some((former, other));
        }
        if self.options.hold {
            mounts::rebind(&job.shared, &job.sandbox, Some(&Member::First))?;
        }
        let emptied = definition.storage.image.as_ref().map_or(Ok(()), |_| job.sandbox.container(None).empty_tmpfs());
        emptied
            .and_then(|()| setup::prepare_launch(&job.sandbox.container(None), &job.stdio, &definition, &mut launch))
            .map_err(|error| not_started(&job.shared, error))?;
        self.status.output_from.get_or_insert(job.stdio.flush());
        if let Some(notifications) = &mut job.notifications {
            notifications.expect_ready((!self.options.hold).then(|| self.versions.ancestor()));
        }
        let store = job.notifications.as_ref().filter(|store| !store.inodes().is_empty());
        launch.env.extend(store.map(|store| ("LISTEN_FDNAMES".into(), store.names().into())));
        job.plane.take_over(TakeoverStep::Start(store.map(|store| store.inodes()).unwrap_or_default()));
        let descriptors = store.map(|store| store.descriptors()).unwrap_or_default();
        self.status.inherited_descriptors = descriptors.len();
        // A terminal can control only one session.
        let (identity, terminal) =
            (job::identity(&job.shared.file.spec), self.definition.terminal && self.options.hold);
        let spawned = self.versions.spawn(&job.sandbox, &launch, identity, terminal, &descriptors);
        spawned.map_err(|error| not_started(&job.shared, error))?;
        let check = definition.health.map(|check| (check, &self.runtime, self.commands.clone()));
        Ok(Stage::Starting(Readiness::new(job, self.min_uptime, base, check)))
    }

    /// Starts a version while none runs.
    fn start_or_roll_back(&mut self, job: &mut Job) -> Stage {
        self.start(job).unwrap_or_else(|error| {
            self.fail(&job.shared, error.message);
            Stage::Stopping { version: Version::New, kill_at: Instant::now() }
        })
    }

    fn stop(&self, job: &Job, version: Version) -> checkpoint::Result<Stage> {
        let is_new = version == Version::New && self.status.output_until.is_none();
        let new = self.options.change.container.as_ref().filter(|_| is_new);
        let lifecycle = &new.map_or(&self.definition, |new| &new.definition).lifecycle;
        self.versions.signal(&job.sandbox, version, lifecycle.stop_signal)?;
        let timeout = duration(self.options.stop_timeout_ms.unwrap_or(lifecycle.stop_timeout_ms));
        Ok(Stage::Stopping { version, kill_at: Instant::now() + timeout })
    }

    /// Records a reason for the upgrade's failure.
    fn fail(&mut self, shared: &Shared, reason: String) {
        tracing::warn!(reason, "the upgrade fails");
        let verb = if self.options.change.is_empty() && self.options.hold { "restart" } else { "upgrade" };
        let message = match self.status.error.take() {
            Some(earlier) => format!("{}; {reason}", earlier.message),
            None => format!("can't {verb} job {} on node {}: {reason}", shared.file.spec.name, shared.file.node.name),
        };
        self.status.error = Some(ApiError::new(ErrorKind::Conflict, message));
    }

    fn end(self, job: &Job, survivor: Version) {
        let Upgrade { options, versions, mut status, begun, .. } = self;
        job.plane.take_over(TakeoverStep::End);
        if status.error.is_some() && matches!(self.spare_root, Some((_, Version::Old))) {
            // The daemon removes the new version's writable layer, so nothing may keep running on it.
            let _ = job.sandbox.signal(libc::SIGKILL);
        }
        status.held_ms = options.hold.then(|| millis(begun.elapsed()));
        if survivor == Version::New {
            // This fails only if the job has exited, which the main thread learns next.
            let _ = versions.promote(&job.sandbox);
            job.shared.set_status(|status| status.root = job.sandbox.root_pid());
            job.shared.health.reset();
        }
        let shared = Arc::clone(&job.shared);
        if let Some(error) = status.error.take() {
            status.output_until.get_or_insert(job.stdio.flush());
            let name = &shared.file.spec.name;
            let outcome = match (survivor, options.hold) {
                _ if self.is_stopped => None,
                (Version::Old, false) => Some("the old version was not touched"),
                (Version::New, true) if status.ready_after_ms.is_some() => Some("the old version runs again"),
                _ => None,
            };
            let hint = match (outcome, self.advice) {
                (Some(outcome), Some(advice)) => format!("{outcome}. {advice}"),
                (Some(outcome), None) => outcome.to_owned(),
                (None, _) => format!("see `migd ps -a {name}` and `migd logs {name}`"),
            };
            status.error = Some(error.hint(hint));
        }
        if status.error.is_some() {
            return finish(&shared, status);
        }
        status.stage = UpgradeStage::Recording;
        shared.upgrades.status.send_replace(Some(status.clone()));
        self.runtime.spawn(async move {
            record(&shared, options.change).await;
            finish(&shared, status);
        });
    }

    fn publish(&self, shared: &Shared) -> UpgradeStatus {
        let mut status = self.status.clone();
        status.stage = match self.stage {
            Stage::Starting(_) if status.error.is_some() => UpgradeStage::RollingBack,
            Stage::Starting(_) => UpgradeStage::Starting,
            Stage::Draining { .. } => UpgradeStage::Draining,
            Stage::Stopping { version: Version::New, .. } => UpgradeStage::Discarding,
            Stage::Stopping { .. } => UpgradeStage::Stopping,
            Stage::Ending(_) => shared.upgrades.status.borrow().as_ref().map(|known| known.stage).unwrap_or_default(),
        };
        shared.upgrades.status.send_if_modified(|known| known.replace(status.clone()).as_ref() != Some(&status));
        status
    }
}

/// Returns the job's definition, or the reason why it can't be upgraded now.
fn refuse_or_define(job: &mut Job, options: &UpgradeOptions) -> Result<JobDefinition, ApiError> {
    let (name, node) = (&job.shared.file.spec.name, &job.shared.file.node.name);
    let refuse = |reason: String, remedy: String| {
        Err(ApiError::new(ErrorKind::Conflict, format!("job {name} on node {node} {reason}")).hint(remedy))
    };
    if job.shared.upgrades.is_active() {
        return refuse("is already being upgraded or restarted".into(), "try again when that has finished".into());
    }
    // The takeover would hold their ports too.
    if job.shared.containers.lock().group.has_other_than(&Member::First) {
        return refuse(
            "has other containers that run".into(),
            format!("stop each of them first: migd stop {name}/NAME"),
        );
    }
    if let Some(source) = job.shared.pages_at() {
        return refuse(format!("is still migrating from node {source}"), "try again after the migration".into());
    }
    if let Some(home) = &job.home {
        return refuse(
            format!("has its sockets on node {home}"),
            format!("return it there first: migd move {name} {home}"),
        );
    }
    job.notifications.iter_mut().for_each(crate::job::notify::Notifications::begin_upgrade);
    if !options.hold && job.notifications.as_ref().is_some_and(|store| !store.inodes().is_empty()) {
        return refuse("has stored descriptors, which only one version can use".into(), "add --hold".into());
    }
    let definition = JobDefinition::read(&job.shared.paths).map_err(ApiError::internal)?;
    definition.ok_or_else(|| ApiError::internal(format!("node {node} has no definition of job {name}")))
}

fn launch(
    job: &Job,
    definition: &JobDefinition,
    change: &VersionChange,
    stdio: &[OwnedFd; 3],
) -> Result<Launch, ApiError> {
    let mut definition = definition.clone();
    change.apply_to(&mut definition);
    let api::RunRequest { argv, mut env, cwd, .. } = definition.request;
    if let Some(baseline) = job.shared.file.spec.cpu_baseline {
        baseline.add_to(&mut env);
    }
    if argv.first().is_none_or(String::is_empty) || !cwd.starts_with('/') {
        return Err(ApiError::new(
            ErrorKind::Invalid,
            "the program is empty, or the working directory is not absolute",
        ));
    }
    let [input, output, error] = stdio.each_ref().map(|end| end.try_clone().map_err(ApiError::internal));
    Ok(Launch {
        argv: argv.into_iter().map(Into::into).collect(),
        env: env.into_iter().map(|(name, value)| (name.into(), value.into())).collect(),
        cwd: cwd.into(),
        stdio: [input?, output?, error?],
    })
}

fn extends_timeout(job: &Job, version: Version) -> bool {
    job.notifications.as_ref().is_some_and(|notifications| notifications.extends_timeout(version))
}

fn not_started(shared: &Shared, error: impl Into<anyhow::Error>) -> ApiError {
    let (name, node) = (&shared.file.spec.name, &shared.file.node.name);
    crate::api_error(&error.into().context(format!("job {name} on node {node}")))
}

/// How a started version has failed, if it has. A main process that exits with status 0 may have daemonized.
fn failure(new: NewVersion) -> Option<String> {
    match new.exit? {
        ExitStatus::Code(0) if !new.is_empty => None,
        ExitStatus::Code(code) => Some(format!("exited with status {code}")),
        ExitStatus::Signal(signal) => Some(format!("was {}", api::Exit::Signal(signal))),
    }
}

/// Has the daemon store the change and the time, so that they apply to listings and later starts. Waits for the daemon.
async fn record(shared: &Shared, change: VersionChange) {
    let client = api::Client::new(shared.file.control.clone());
    let request = request::Upgraded::new(shared.file.spec.id, change);
    let mut is_reported = false;
    while let Err(error) = client.call(&request).await {
        if !std::mem::replace(&mut is_reported, true) {
            tracing::warn!(%error, "the daemon can't store the job's new command yet");
        }
        tokio::time::sleep(RECORD_DELAY).await;
    }
}

fn finish(shared: &Shared, mut status: UpgradeStatus) {
    if let Err(error) = VersionChange::delete(&shared.paths) {
        tracing::error!(%error, "can't delete the upgrade's file, so the next start applies it");
    }
    status.stage = UpgradeStage::Finished;
    tracing::info!(?status, "the upgrade has finished");
    shared.upgrades.status.send_replace(Some(status));
}

fn duration(ms: u64) -> Duration {
    Duration::from_millis(ms).min(DURATION_MAX)
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
