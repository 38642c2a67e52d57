//! The source's side of a migration.
//!
//! [`Driver`] performs the actions of `handoff`'s state machine: [`precopy`] while the job runs, and [`pause`] once it
//! is stopped. [`sink`] sends memory in both phases, and [`postcopy`] leaves some for after the commit.
//! [`output`] sends the job's logs.
//! [`shape`] and [`convergence`] predict the downtime, also for a dry run's [`prediction`], and [`explanation`] measures it.

mod breakdown;
mod convergence;
mod explanation;
mod file_rounds;
mod last_pass;
mod output;
mod pace;
mod pause;
mod postcopy;
mod precopy;
mod prediction;
mod progress;
mod shape;
mod sink;
mod sockets;
mod watchdog;

use std::io;
use std::sync::Arc;
use std::time::Instant;

use api::{
    ApiError, ErrorKind, IN_FILE, MigrationEvent, MigrationOutcome, NodeAddress, Obstacle, ShimEvent, ShimState,
    SocketPlacement,
};
use handoff::message::{Claim, Message, Offer};
use handoff::source::{Action, Event, Outcome as Ended};
use handoff::{Source, Timer};
use tokio::sync::mpsc::UnboundedSender;

use crate::commands::Departure;
use crate::job::{Announced, Externals, Job, Leftovers, Stopped};
use crate::migration::connection::{Arrival, Frame, Peer, extension};
use crate::migration::files::{self, Files};
use crate::migration::home::{Home, Left};
use crate::migration::locks::Handover;
use crate::migration::postcopy::PageServer;
use crate::migration::stats::Stats;
use crate::migration::{SocketsOffer, error_chain, forward_queued_packets, pack};
use crate::stdio::StdioImage;
use crate::stdio::exec::Phase;
use crate::{daemon, obstacles};
use output::Outputs;
use precopy::Precopy;
use shape::Shape;
use watchdog::Watchdog;

pub use prediction::predict;

/// The outcome of a migration for the source.
#[derive(Debug)]
pub enum Outcome {
    /// The job keeps running on this node.
    Stayed(Box<Job>),
    /// The job runs at the target.
    Left(Left),
}

/// Migrates the job.
pub fn move_out(job: Job, departure: Departure) -> anyhow::Result<Outcome> {
    let progress = departure.progress.clone();
    job.stdio.execs().begin_migration();
    let outcome = match Driver::new(job, departure) {
        Ok(driver) => driver.run()?,
        Err((job, event)) => {
            // The client may have disconnected.
            let _ = progress.send(event);
            Outcome::Stayed(job)
        }
    };
    if let Outcome::Stayed(job) = &outcome {
        job.stdio.execs().enter(&Phase::Running);
    }
    Ok(outcome)
}

struct Driver {
    job: Job,
    target: NodeAddress,
    sockets: SocketPlacement,
    files: Files,
    udp_sessions: netplane::UdpSessionSurvey,
    limits: api::MigrationLimits,
    /// The causes of the migration's failure, once they are known.
    obstacles: Vec<Obstacle>,
    tree: Option<checkpoint::Source>,
    // Dropped after the tree, which takes its locks again.
    locks: Handover,
    machine: Source,
    peer: Peer,
    /// The error with which sending the hello failed.
    hello_error: Option<io::Error>,
    /// The target's hello, until the state machine has it.
    greeting: Option<Arrival>,
    /// The job's clocks at its arrival. The target adds all the time since it has sent it.
    clocks: checkpoint::Clocks,
    progress: UnboundedSender<MigrationEvent>,
    stats: Stats,
    outputs: Outputs,
    precopy: Precopy,
    frozen: Option<(pause::PendingNet, StdioImage, Externals)>,
    pause: pause::Pause,
    /// Whether idle sockets were pre-copied.
    precopied: bool,
    /// Set by the switch to post-copy.
    page_server: Option<PageServer>,
    /// The dirty pages that the latest step of that switch gave up.
    given_up_bytes: u64,
    outcome: Option<Ended>,
    over: Option<Instant>,
}

/// The result of an action.
enum Done {
    NoEvent,
    With(Event<'static>),
    /// A local step failed.
    Failed(Vec<Obstacle>),
    /// The connection broke.
    Broken(io::Error),
}

impl Driver {
    fn new(job: Job, departure: Departure) -> Result<Driver, (Box<Job>, MigrationEvent)> {
        let Departure { target, epoch, sockets, plan, stream, progress, limits, cancel } = departure;
        let name = job.shared.file.spec.name.clone();
        let fail = |job: Job, kind, message: String| {
            job.shared.set_transfer(None);
            Err((
                Box::new(job),
                MigrationEvent::Failed(ApiError::new(kind, format!("can't move job {name}: {message}"))),
            ))
        };
        if epoch != job.epoch {
            let message = format!("its epoch is {}, but the daemon expects {epoch}", job.epoch);
            return fail(job, ErrorKind::Conflict, message);
        }
        if let Some(obstacle) = job.shared.obstacle() {
            job.shared.set_transfer(None);
            return Err((Box::new(job), MigrationEvent::Done(MigrationOutcome::refused(vec![obstacle]))));
        }
        let claim = Claim {
            job: job.shared.file.spec.id.to_string(),
            epoch,
            source: job.shared.file.node.name.clone(),
            target: target.name.clone(),
        };
        let mut machine = Source::new(claim);
        let peer = Peer::of_shim(stream.client()).and_then(|peer| Ok((peer.connection()?, peer)));
        let (connection, mut peer) = match peer {
            Ok(peer) => peer,
            Err(error) => return fail(job, ErrorKind::Internal, error_chain(&error)),
        };
        let watchdog = match connection.try_clone().and_then(|copy| Watchdog::start(cancel, limits.timeout, copy)) {
            Ok(watchdog) => watchdog,
            Err(error) => return fail(job, ErrorKind::Internal, error_chain(&error)),
        };
        job.shared.set_transfer(Some(connection));
        // Send the hello first: inspecting a large job may take longer than the target waits for it.
        let hello_sent = send_hello(&mut machine, &mut peer);
        let mut tree = match checkpoint::Source::attach(&job.sandbox) {
            Ok(tree) => tree,
            Err(error) => return fail(job, ErrorKind::Internal, error_chain(&error)),
        };
        let greeting = hello_sent.is_ok().then(|| peer.next());
        let clocks = tree.clocks();
        let locks = Handover::new(plan.clone(), &job.shared.file, &target.name);
        let files = Files::new(plan, &job.shared.file, &mut tree);
        let blockers = match tree.blockers(&job.externals()) {
            Ok(blockers) => blockers,
            Err(error) => return fail(job, ErrorKind::Internal, error_chain(&error)),
        };
        if !blockers.is_empty() {
            job.shared.set_transfer(None);
            let refusal = MigrationOutcome::refused(blockers.iter().map(obstacles::of_blocker).collect());
            return Err((Box::new(job), MigrationEvent::Done(refusal)));
        }
        let (init, network) = (job.sandbox.init_pid().as_raw(), job.sandbox.net_namespace());
        let udp_sessions = match job.shared.udp_sessions.survey(init, network) {
            Ok(survey) => survey,
            Err(error) => return fail(job, ErrorKind::Internal, error_chain(&error)),
        };
        // Restart the timer, so that the inspection doesn't count against the target.
        let hello_sent = hello_sent.and_then(|()| peer.arm(Timer::Hello));
        let outputs = Outputs::new(&job.stdio);
        Ok(Driver {
            job,
            target,
            sockets,
            limits,
            precopy: Precopy::new(limits, &tree, progress.clone(), watchdog),
            files,
            udp_sessions,
            obstacles: Vec::new(),
            tree: Some(tree),
            locks,
            machine,
            peer,
            hello_error: hello_sent.err(),
            greeting,
            clocks,
            progress,
            stats: Stats::new(),
            outputs,
            frozen: None,
            pause: pause::Pause::default(),
            precopied: false,
            page_server: None,
            given_up_bytes: u64::MAX,
            outcome: None,
            over: None,
        })
    }

    fn run(mut self) -> anyhow::Result<Outcome> {
        let to = self.target.name.clone();
        tracing::info!(to, "the migration begins");
        self.job.shared.set_status(|status| status.state = ShimState::Moving { to: to.clone() });
        self.job.shared.publish(ShimEvent::Moving { to });
        self.job.shared.pauses.allow(&self.job.sandbox);
        self.stats.enter("offer", 0);
        let mut actions = match self.hello_error.take() {
            Some(error) => self.handle_broken(&error),
            None => Vec::new(),
        };
        loop {
            self.perform_all(actions);
            if self.outcome.is_some() {
                break;
            }
            let Some(arrival) = self.greeting.take().or_else(|| self.next_arrival()) else {
                actions = self.handle_failure(self.overdue());
                continue;
            };
            actions = match arrival {
                Arrival::Frame(frame) => {
                    self.note_obstacles(&frame);
                    let actions = match frame.message() {
                        Ok(Message::Wanted(wanted)) => {
                            if let Some(tree) = &mut self.tree {
                                tree.send_files(wanted.files);
                                tree.share_memory();
                            }
                            Vec::new()
                        }
                        // Its arrival has restarted the timer.
                        Ok(Message::Pages { process: extension::HEARTBEAT, .. }) => Vec::new(),
                        Ok(message @ Message::RoundAck(_)) => match self.after_round() {
                            Ok(again) => {
                                self.machine.copy_again(again);
                                self.handle(Event::Message(&message))
                            }
                            Err(done) => self.handle_result(done),
                        },
                        Ok(message) => self.handle(Event::Message(&message)),
                        Err(error) => self.handle(Event::Disconnected(error_chain(&error))),
                    };
                    self.peer.recycle(frame);
                    actions
                }
                Arrival::Timeout(timer) => self.handle(Event::Timeout(timer)),
                Arrival::End(reason) => self.handle(Event::Disconnected(reason)),
            };
        }
        self.job.shared.pauses.forbid();
        self.finish()
    }

    /// Performs the actions and any that result from them. If an event produces new actions, they replace the remaining
    /// ones.
    fn perform_all(&mut self, actions: Vec<Action>) {
        let mut actions = actions.into_iter();
        while let Some(action) = actions.next() {
            let done = self.perform(action);
            let more = self.handle_result(done);
            if !more.is_empty() {
                actions = more.into_iter();
            }
        }
        if let Err(error) = self.peer.flush() {
            let more = self.handle_broken(&error);
            if !more.is_empty() {
                self.perform_all(more);
            }
        }
    }

    fn handle_result(&mut self, done: Done) -> Vec<Action> {
        match done {
            Done::NoEvent => Vec::new(),
            Done::With(event) => self.handle(event),
            Done::Failed(obstacles) => self.handle_failure(obstacles),
            Done::Broken(error) => self.handle_broken(&error),
        }
    }

    /// Passes an event to the state machine. If it is the first sign of a failure, records an obstacle for it.
    fn handle(&mut self, event: Event<'_>) -> Vec<Action> {
        let kind = match &event {
            Event::Disconnected(_) => Some(("connection_lost", true)),
            Event::Timeout(timer) if *timer != Timer::Retry => Some(("timeout", true)),
            Event::Message(Message::Refuse(_)) => Some(("target_refused", false)),
            Event::Message(Message::Abort(_)) => Some(("target_failed", false)),
            _ => None,
        };
        if let (Some((code, is_transient)), []) = (kind, self.obstacles.as_slice()) {
            // `take_obstacles` fills in the message from the state machine's reason.
            self.obstacles.push(Obstacle::new(code, "").transient(is_transient).at(&self.target.name));
        }
        self.machine.handle_event(event)
    }

    /// Records the obstacles that the target sent with a refusal or an abort.
    fn note_obstacles(&mut self, frame: &Frame) {
        if self.obstacles.is_empty() {
            self.obstacles = frame.obstacles().into_iter().map(|obstacle| obstacle.at(&self.target.name)).collect();
            for obstacle in &mut self.obstacles {
                obstacle.message = format!("node {}: {}", self.target.name, obstacle.message);
            }
        }
    }

    fn handle_failure(&mut self, obstacles: Vec<Obstacle>) -> Vec<Action> {
        let reason = obstacles.iter().map(|obstacle| obstacle.message.as_str()).collect::<Vec<_>>().join("; ");
        if self.obstacles.is_empty() {
            self.obstacles = obstacles;
        }
        self.machine.handle_event(Event::Cancel(reason))
    }

    /// Returns the obstacles of a failed migration, using `reason` where no message is known.
    fn take_obstacles(&mut self, reason: String) -> Vec<Obstacle> {
        // The watchdog breaks the connection, so any other obstacle is a consequence.
        if let Some(reason) = self.precopy.watchdog.stop() {
            return vec![reason];
        }
        let mut obstacles = std::mem::take(&mut self.obstacles);
        match obstacles.as_mut_slice() {
            [] => return vec![obstacles::failed(reason)],
            [only] if only.message.is_empty() => only.message = format!("node {}: {reason}", self.target.name),
            _ => {}
        }
        obstacles
    }

    /// Handles a broken connection, preferring a reason that the target sent before it closed.
    fn handle_broken(&mut self, error: &io::Error) -> Vec<Action> {
        if let Some(frame) = self.peer.final_frame()
            && let Ok(message) = frame.message()
        {
            self.note_obstacles(&frame);
            let actions = self.handle(Event::Message(&message));
            if !actions.is_empty() {
                return actions;
            }
        }
        self.handle(Event::Disconnected(match error.kind() {
            io::ErrorKind::WouldBlock => "timed out sending to the job's shim".to_owned(),
            _ => error.to_string(),
        }))
    }

    fn perform(&mut self, action: Action) -> Done {
        if !matches!(action, Action::Send(_) | Action::Arm(_)) {
            tracing::debug!(?action, "source");
        }
        match action {
            Action::Send(message) => sent(self.peer.send(&message)),
            Action::SendOffer => self.send_offer(),
            Action::Arm(timer) => match self.peer.flush().and_then(|()| self.peer.arm(timer)) {
                Ok(()) => Done::NoEvent,
                Err(error) => Done::Broken(error),
            },
            Action::CopyRound { number } => self.copy_round(number),
            Action::Freeze => self.freeze(),
            Action::SendResidual => self.send_residual(),
            Action::Fence => {
                tracing::warn!(
                    "aborting the migration after the final image was sent; fencing the job in the cluster store"
                );
                let claim = self.machine.claim();
                let home = self.job.home.as_deref();
                let control = &self.job.shared.file.control;
                Done::With(Event::Fenced(match self.machine.has_promise() {
                    true => daemon::reclaim(control, claim, home),
                    false => daemon::transfer(control, claim, &claim.source, home),
                }))
            }
            Action::Resume => {
                self.resume();
                Done::NoEvent
            }
            Action::Discard => {
                self.over = Some(Instant::now());
                self.stats.leave(self.peer.sent_bytes());
                self.tree.iter_mut().for_each(|tree| self.locks.commit(tree));
                Done::NoEvent
            }
            Action::Finish(outcome) => {
                self.outcome = Some(outcome);
                Done::NoEvent
            }
        }
    }

    fn send_offer(&mut self) -> Done {
        if let Err(done) = self.check_post_copy() {
            return done;
        }
        let Some(tree) = &mut self.tree else { return gone() };
        let offer = match files::offer(&self.job, tree) {
            Ok(offer) => checkpoint::Offer { clocks: self.clocks, excludes_post_copy: !self.limits.post_copy, ..offer },
            Err(error) => return blocked(&error),
        };
        if let Err(obstacles) = self.locks.prepare(tree) {
            return Done::Failed(obstacles);
        }
        self.precopy.shape = Shape::of(&self.job, &offer);
        if let Err(done) = self.check_latency() {
            return done;
        }
        let packed = pack(&offer).and_then(|process| {
            let Job { shared, sandbox, stdio, .. } = &self.job;
            let spec =
                shared.health.offer(shared.containers.offer(shared.current_spec(), sandbox, stdio.added_names()))?;
            let net = pack(&self.net_offer())?;
            Ok(Offer { claim: self.machine.claim().clone(), spec, process, net })
        });
        match packed {
            Ok(offer) => sent(self.peer.send(&Message::Offer(offer))),
            Err(error) => failed(error.to_string()),
        }
    }

    fn net_offer(&self) -> SocketsOffer {
        let node = self.job.home.as_ref().unwrap_or(&self.job.shared.file.node.name);
        SocketsOffer { at: node.clone(), sockets_stay: self.sockets == SocketPlacement::Home }
    }

    /// Whether this shim sends the stack, because it is local and migrates with the process.
    fn sends_sockets(&self) -> bool {
        self.sockets == SocketPlacement::Along && self.job.home.is_none()
    }

    /// Resumes the job on the source after an abort.
    fn resume(&mut self) {
        self.pause.abort(&self.job.plane);
        self.page_server = None;
        self.job.plane.resume();
        if let Some(tree) = self.tree.take()
            && let Err(error) = tree.resume()
        {
            tracing::error!(error = error_chain(&error), "the job did not resume cleanly after an aborted migration");
            self.job
                .stdio
                .append_notice(&format!("the job can't resume after an aborted migration: {}", error_chain(&error)));
        }
        self.locks.end();
        self.job.stdio.resume();
        tracing::info!(downtime = ?self.stats.downtime(), "the job runs on the source");
        if let Err(error) = self.job.shared.limit() {
            tracing::error!(
                error = format!("{error:#}"),
                "can't restore the job's resource limits after an aborted migration"
            );
        }
    }

    fn finish(mut self) -> anyhow::Result<Outcome> {
        let phase = self.stats.phase();
        // A missing connection means that SIGKILL has aborted the migration and is about to kill the job.
        let is_killed = self.job.shared.set_transfer(None).is_none();
        let outcome = self.outcome.take().expect("the loop ends with an outcome");
        let done = match outcome {
            Ended::Moved { epoch, committed } => {
                let steps = committed.map(|committed| committed.steps).unwrap_or_default();
                steps.iter().for_each(|(name, duration_us)| self.stats.target_step(name, *duration_us));
                return self.depart(epoch, &steps).map(Outcome::Left);
            }
            Ended::Refused { reason } => MigrationOutcome::refused(self.take_obstacles(reason)),
            Ended::Aborted { reason, epoch } => {
                self.job.epoch = epoch;
                MigrationOutcome::aborted(phase, self.take_obstacles(reason))
            }
        };
        tracing::warn!(?done, "the job did not move");
        self.job.shared.publish_running(self.job.epoch, self.job.sandbox.root_pid());
        self.job.announced = Announced::now();
        let has_ended = is_killed || matches!(self.job.sandbox.signal(0), Err(checkpoint::Error::Gone));
        // The client may have disconnected.
        let _ = self.progress.send(if has_ended {
            let message = format!("job {} exited before it could migrate", self.job.shared.file.spec.name);
            MigrationEvent::Failed(ApiError::new(ErrorKind::Conflict, message))
        } else {
            MigrationEvent::Done(done)
        });
        Ok(Outcome::Stayed(Box::new(self.job)))
    }

    /// Finishes a committed migration on the source: reroutes the job's address or becomes its home, and reports the
    /// result.
    fn depart(self, epoch: u64, steps: &[(String, u64)]) -> anyhow::Result<Left> {
        let over = self.over.unwrap_or_else(Instant::now);
        let measured = self.measured_downtime(over, steps);
        let Job { shared, sandbox, mut links, plane, stdio, home, relays, .. } = self.job;
        let target = self.target;
        // Before the processes are killed, and without waiting for post-copy.
        stdio.leave(&target.name);
        let tree = self.tree.map(Stopped::new);
        let (left, stopped) = match (home, self.sockets) {
            // The sockets migrated with the job, so forward its packets to the target.
            (None, SocketPlacement::Along) => {
                if target.name == IN_FILE {
                    links.blackhole()
                } else {
                    links.hand_over(&target)
                }
                forward_queued_packets(&plane, over);
                links.remove_proxy_entries();
                (Left::Gone(Some(Box::new(Leftovers { tree, sandbox, plane, links }))), None)
            }
            (None, SocketPlacement::Home) => {
                let home = Home::new(Arc::clone(&shared), links, plane, target.clone(), epoch)?;
                for (relay, peer) in relays {
                    home.add_relay(relay, peer);
                }
                // Order matters: the processes must be gone before their sandbox.
                (Left::Home(Box::new(home)), Some((tree, sandbox)))
            }
            // The sockets are on another node, which forwards their packets.
            (Some(_), _) => {
                if let Err(error) = plane.retire() {
                    tracing::warn!(error = error_chain(&error), "the job's net thread has exited before the job left");
                }
                (Left::Gone(Some(Box::new(Leftovers { tree, sandbox, plane, links }))), None)
            }
        };
        shared.files.stop();
        let sent = self.peer.sent_bytes();
        let mut summary = self.stats.summary(&shared.file.node.name, &target.name, epoch, over, sent);
        (summary.throttled, summary.predicted_downtime) =
            (self.precopy.throttled, Some(self.precopy.predicted.total()));
        let missed = explanation::missed_goal(&measured, self.limits.downtime_goal);
        let tree = match &left {
            Left::Gone(Some(leftovers)) => leftovers.tree.as_ref(),
            _ => stopped.as_ref().and_then(|(tree, _)| tree.as_ref()),
        };
        for note in tree.into_iter().flat_map(Stopped::warnings).chain(missed.filter(|_| target.name != IN_FILE)) {
            tracing::info!("{note}");
            // The client may have disconnected.
            let _ = self.progress.send(MigrationEvent::progress("commit", None, sent, None).with_notes(vec![note]));
        }
        let last = postcopy::finish(self.page_server, &shared.file.spec.name, summary, &self.progress);
        // The client may have disconnected.
        let _ = self.progress.send(last);
        shared.set_home(None);
        stdio.finish();
        if matches!(left, Left::Gone(_)) {
            shared.set_status(|status| status.root = None);
            shared.publish(ShimEvent::Moved { to: target.name, epoch });
        }
        drop(stopped);
        Ok(left)
    }
}

/// Starts the state machine and sends the hello to the target.
fn send_hello(machine: &mut Source, peer: &mut Peer) -> io::Result<()> {
    for action in machine.handle_event(Event::Start) {
        match action {
            Action::Send(message) => peer.send(&message)?,
            Action::Arm(timer) => peer.flush().and_then(|()| peer.arm(timer))?,
            other => unreachable!("a migration doesn't begin with {other:?}"),
        }
    }
    Ok(())
}

fn sent(result: io::Result<()>) -> Done {
    match result {
        Ok(()) => Done::NoEvent,
        Err(error) => Done::Broken(error),
    }
}

fn failed(message: String) -> Done {
    Done::Failed(vec![obstacles::failed(message)])
}

fn blocked(error: &checkpoint::Error) -> Done {
    Done::Failed(obstacles::of_error(error, || error_chain(error)))
}

fn gone() -> Done {
    failed("the job's processes are no longer attached".to_owned())
}
