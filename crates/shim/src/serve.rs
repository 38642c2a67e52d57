//! The main thread's loop while the job runs here.

use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use checkpoint::{Event, ExitStatus};

use super::commands::{Command, Commands};
use super::job::{Job, wait_for};
use super::migration::{self, Outcome};
use super::queries;
use super::upgrade::machine::Upgrade;
use crate::job::notify::Notifications;
use crate::migration::home::Left;

/// The longest stop timeout that applies when the machine shuts down.
const SHUTDOWN_TIMEOUT_MAX: Duration = Duration::from_secs(40);
/// How long a job may take to exit after SIGKILL. It then counts as exited, because a process that is stuck in the
/// kernel never returns to user space.
const SIGKILL_TIMEOUT: Duration = Duration::from_secs(3);
/// Polling interval for detaching from threads that didn't stop in time for a migration.
const LATE_STEP: Duration = Duration::from_millis(5);

impl Job {
    /// Serves the job until it exits or migrates away.
    pub fn serve(mut self, queue: &mut Commands) -> anyhow::Result<Left> {
        let mut status = None;
        let mut kill_at: Option<Instant> = None;
        let mut upgrade: Option<Upgrade> = None;
        let (mut is_shutting_down, mut is_asked_to_exit) = (false, false);
        let is_container = super::mounts::read(&self.shared).is_ok_and(|file| file.storage.has_images());
        self.report_containers();
        loop {
            self.notifications.iter_mut().for_each(Notifications::receive);
            if let Some(current) = upgrade {
                upgrade = current.step(&mut self);
                // The status of the version that was replaced isn't the job's.
                status = status.filter(|_| upgrade.is_some() || self.sandbox.root_pid().is_none());
            }
            while let Some(event) = self.sandbox.next_event()? {
                match event {
                    Event::RootExited { status: how } => {
                        // The event may be about the main process that an upgrade has just replaced.
                        let root = self.sandbox.root_pid();
                        status = root.is_none().then_some(how);
                        // The PID may be reused from now on.
                        self.shared.set_status(|status| status.root = root);
                        // The workers of a crashed server would keep it from being restarted. After status 0 the
                        // program may have daemonized.
                        let definition = self.definition();
                        let restarts = definition.as_ref().is_some_and(|it| it.restart_policy().is_local());
                        let is_over = is_shutting_down || (restarts && !matches!(how, ExitStatus::Code(0)));
                        if is_over && root.is_none() && upgrade.is_none() && !is_container {
                            let lifecycle = definition.map(|definition| definition.lifecycle).unwrap_or_default();
                            kill_at = kill_at.or(Instant::now().checked_add(lifecycle.stop_timeout()));
                            // This fails if no process is left.
                            let _ = self.sandbox.signal(lifecycle.stop_signal);
                        }
                    }
                    // One of its containers may be about to restart.
                    Event::JobEmpty if is_container && upgrade.is_none() => {}
                    Event::JobEmpty => return self.end(status, is_asked_to_exit, queue).map(|()| Left::Gone(None)),
                    // The job's init was killed.
                    Event::Gone => {
                        let status = status.unwrap_or(ExitStatus::Signal(nix::libc::SIGKILL));
                        return self.end(Some(status), is_asked_to_exit, queue).map(|()| Left::Gone(None));
                    }
                }
            }
            loop {
                // Before each command, and after the last.
                if is_container && upgrade.is_none() && self.supervise(&mut status) {
                    return self.end(status, is_asked_to_exit, queue).map(|()| Left::Gone(None));
                }
                let Some(command) = queue.take() else { break };
                match command {
                    Command::Query { query, reply } => {
                        // The client may have disconnected.
                        let _ = reply.send(queries::handle(&self, query));
                    }
                    Command::RepairLinks { announce } => {
                        self.plane.set_gateways(self.shared.gateways());
                        if self.home.is_none() {
                            self.links.repair(announce);
                        }
                    }
                    Command::SetPolicy(policy, reply) => drop(reply.send(self.set_policy(policy))),
                    Command::RelinquishAddresses => self.links.relinquish(),
                    Command::Capture { number, snap_length, reply } => {
                        let _ = reply.send(self.plane.capture(number, snap_length));
                    }
                    Command::Survey { plan, reply } => {
                        let pending = self.shared.obstacle();
                        let mut survey = migration::files::survey(&self, &plan);
                        if let (Ok(survey), Some(obstacle)) = (&mut survey, pending) {
                            survey.obstacles = vec![obstacle];
                        }
                        // The client may have disconnected.
                        let _ = reply.send(survey.map_err(|error| api::ApiError::internal(format!("{error:#}"))));
                    }
                    Command::Predict { link, limits, reply } => {
                        // The client may have disconnected.
                        let _ = reply.send(migration::predict(&self, link, limits).map_err(api::ApiError::internal));
                    }
                    Command::SocketMemory(reply) => drop(reply.send(Ok(self.plane.socket_memory()))),
                    Command::Rebind(reply) => {
                        drop(reply.send(super::mounts::rebind(&self.shared, &self.sandbox, None)))
                    }
                    Command::Container(member, _, reply) if upgrade.is_some() => {
                        let message = format!("{} is part of a job that is being upgraded", self.label(&member));
                        let error = api::ApiError::new(api::ErrorKind::Conflict, message);
                        drop(reply.send(Err(error.hint("try again when that has finished"))));
                    }
                    Command::Container(member, action, reply) => {
                        drop(reply.send(self.act(&member, &action, &mut status)))
                    }
                    Command::Pause(pause) => super::pause::hold(&self.sandbox, &pause),
                    Command::Exec(start) => self.start_exec(*start),
                    Command::Upgrade(start) if kill_at.is_none() => {
                        upgrade = Upgrade::begin(&mut self, *start).or(upgrade);
                    }
                    Command::MoveOut(departure) => {
                        match migration::move_out(self, *departure)? {
                            Outcome::Stayed(job) => self = *job,
                            Outcome::Left(left) => return Ok(left),
                        }
                        self.relays.clear();
                        sys::heap::trim();
                    }
                    Command::Relay { relay, peer, reply } if self.home.is_none() => {
                        self.relays.push((relay, peer));
                        let _ = reply.send(());
                    }
                    Command::Shutdown => {
                        tracing::info!("shutting down on request; terminating the job");
                        (is_shutting_down, is_asked_to_exit) = (true, true);
                        let lifecycle = self.definition().map(|definition| definition.lifecycle).unwrap_or_default();
                        kill_at = Some(Instant::now() + lifecycle.stop_timeout().min(SHUTDOWN_TIMEOUT_MAX));
                        // If the job has already exited, its exit event follows.
                        let _ = self.signal(upgrade.as_mut(), lifecycle.stop_signal);
                    }
                    Command::Signal { signal, reply } => {
                        is_asked_to_exit |= self.asks_to_exit(&lifecycle::containers::Member::First, signal);
                        let sent = self.signal(upgrade.as_mut(), signal);
                        if signal == nix::libc::SIGKILL && sent.is_ok() {
                            // The status of a version that was stopped isn't the job's.
                            status = status.filter(|_| upgrade.is_none());
                            let at = Instant::now() + SIGKILL_TIMEOUT;
                            kill_at = Some(kill_at.map_or(at, |other| other.min(at)));
                        }
                        // The client may have disconnected.
                        let _ = reply.send(sent);
                    }
                    // These commands don't apply while the job runs on this node.
                    Command::Upgrade(_) | Command::Relay { .. } | Command::Receive { .. } | Command::Cancel => {}
                }
            }
            if kill_at.is_some_and(|at| at <= Instant::now()) {
                return self.end(status, is_asked_to_exit, queue).map(|()| Left::Gone(None));
            }
            self.repeat_announcement();
            let timeout = self.sandbox.expire_timeouts();
            let late = sys::ptrace::detach_pending().then(|| Instant::now() + LATE_STEP);
            let announcement = self.announced.next().filter(|_| self.home.is_none());
            let step = upgrade.as_ref().map(Upgrade::next_step);
            let wake_at = [announcement, kill_at, late, timeout, step, self.shared.containers.next_step()]
                .into_iter()
                .flatten()
                .min();
            let mains = self.shared.containers.mains();
            let mut watched = vec![self.sandbox.events(), queue.as_fd()];
            watched.extend(mains.iter().map(AsFd::as_fd));
            watched.extend(self.notifications.as_ref().map(AsFd::as_fd));
            wait_for(&watched, wake_at)?;
        }
    }

    fn signal(&self, upgrade: Option<&mut Upgrade>, signal: i32) -> checkpoint::Result<()> {
        self.note_signal(signal);
        match upgrade {
            Some(upgrade) => upgrade.signal(self, signal),
            None if signal != nix::libc::SIGKILL && !self.runs(&lifecycle::containers::Member::First) => {
                self.signal_without_first(signal);
                Ok(())
            }
            None => self.sandbox.signal(signal),
        }
    }

    fn set_policy(&self, policy: api::NetworkPolicy) -> Result<(), api::ApiError> {
        if self.home.is_some() {
            let error = api::ApiError::new(api::ErrorKind::Conflict, "its sockets are on another node");
            return Err(error.hint("migrate it together with its sockets first"));
        }
        self.plane.set_policy(policy).map_err(api::ApiError::internal)
    }

    fn definition(&self) -> Option<api::JobDefinition> {
        api::JobDefinition::read(&self.shared.paths).ok().flatten()
    }
}
