//! The source's side of a move.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use checkpoint::memory::{Budget, Next, Policy};
use checkpoint::{ExternalKey, MemoryChunk, MemorySink};
use handoff::message::{Claim, Message, Offer, SectionKind};
use handoff::source::{Action, Event, Outcome as Ended};
use handoff::{Limits, Source, Timer};
use sys::tun::Tun;
use tokio::sync::mpsc::UnboundedSender;

use super::connection::{Arrival, Frame, Peer};
use super::files::{self, Files};
use super::stats::Stats;
use super::{SocketsOffer, in_words, pack, pack_image};
use crate::commands::Departure;
use crate::home::{Home, Left};
use crate::job::{Announced, Externals, Job, Remains, Stopped};
use crate::output::Reader;
use crate::stdio::StdioImage;
use crate::{daemon, obstacles};
use api::{
    ApiError, ErrorKind, IN_FILE, MigrationEvent, MigrationOutcome, NodeAddress, Obstacle, ShimEvent, ShimState,
    SocketPlace,
};
use netplane::{Freezing, NetPlane, SocketKey};

/// The largest packet that a TUN hands out: header and 64 KiB.
const PACKET_BYTES: usize = 80 << 10;
/// Most packets that are written back after a commit; the queue holds fewer.
const MAX_STRAYS: usize = 20_000;
/// How long after a commit waiting packets are still forwarded. Later their senders have retransmitted them (RFC 6298,
/// 2.1: at first after a second), and they would disturb connections that have ended since.
const STRAYS_LAST: Duration = Duration::from_secs(1);
/// Sockets in one part of a preview: this many are open in both the target's shim and the process at a time.
const PREVIEW_SLOTS: usize = 256;
/// To make more sockets than this takes longer than a round of pre-copy should.
const MANY_SOCKETS: usize = 500;
/// The target has this many times the time that the job has stood still by then to complete it, or the usual limit if that is longer. A
/// PostgreSQL takes three times as long to put together as to take apart.
const COMMIT_SHARE: u32 = 8;
/// After a copy of the memory that took longer than this, the files get another round before the pause.
const LONG_PRECOPY: Duration = Duration::from_millis(100);
/// How often progress is reported within a round.
const PROGRESS: Duration = Duration::from_millis(100);

/// How a move ended for the source.
#[derive(Debug)]
pub enum Outcome {
    /// The job runs on here.
    Stayed(Box<Job>),
    /// The job runs at the target.
    Left(Left),
}

/// Migrates the job.
pub fn move_out(job: Job, departure: Departure) -> anyhow::Result<Outcome> {
    let progress = departure.progress.clone();
    match Driver::new(job, departure) {
        Ok(driver) => driver.run(),
        Err((job, event)) => {
            // The client may have disconnected.
            let _ = progress.send(event);
            Ok(Outcome::Stayed(job))
        }
    }
}

struct Driver {
    job: Job,
    target: NodeAddress,
    sockets: SocketPlace,
    files: Files,
    /// When the files had their last round, until they get one more before the pause.
    files_copied: Option<Instant>,
    /// Why the migration fails, once that is known here.
    obstacles: Vec<Obstacle>,
    tree: Option<checkpoint::Source>,
    machine: Source,
    peer: Peer,
    /// Why the greeting didn't reach the target.
    ungreeted: Option<io::Error>,
    progress: UnboundedSender<MigrationEvent>,
    stats: Stats,
    output: Reader,
    output_bytes: u64,
    policy: Policy,
    frozen: Option<(Freezing, StdioImage, Externals)>,
    wants_early_files: bool,
    /// Copies of idle sockets went to the target before the freeze.
    precopied: bool,
    memory_bytes: u64,
    outcome: Option<Ended>,
    over: Option<Instant>,
}

/// The result of an action.
enum Done {
    Quietly,
    With(Event<'static>),
    /// A step failed here.
    Failed(Vec<Obstacle>),
    /// The connection broke.
    Broken(io::Error),
}

/// Why the sockets' image was not sent.
enum Unsent {
    Unmade(String),
    /// The connection broke.
    Broken(io::Error),
}

impl Driver {
    fn new(job: Job, departure: Departure) -> Result<Driver, (Box<Job>, MigrationEvent)> {
        let Departure { target, epoch, sockets, plan, stream, progress } = departure;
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
        let claim = Claim {
            job: job.shared.file.spec.id.clone(),
            epoch,
            source: job.shared.file.node.name.clone(),
            target: target.name.clone(),
        };
        let mut machine = Source::new(claim);
        let peer = Peer::new(stream.client(), Limits::default()).and_then(|peer| Ok((peer.connection()?, peer)));
        let (connection, mut peer) = match peer {
            Ok(peer) => peer,
            Err(error) => return fail(job, ErrorKind::Internal, in_words(&error)),
        };
        job.shared.set_transfer(Some(connection));
        // To look through a large job may take longer than the target waits for a greeting.
        let greeted = greet(&mut machine, &mut peer);
        let mut tree = match checkpoint::Source::attach(&job.sandbox) {
            Ok(tree) => tree,
            Err(error) => return fail(job, ErrorKind::Internal, in_words(&error)),
        };
        let files = Files::new(plan, &job.shared.file, &mut tree);
        let blockers = match tree.blockers(&job.externals()) {
            Ok(blockers) => blockers,
            Err(error) => return fail(job, ErrorKind::Internal, in_words(&error)),
        };
        if !blockers.is_empty() {
            job.shared.set_transfer(None);
            let refusal = MigrationOutcome::refused(blockers.iter().map(obstacles::of_blocker).collect());
            return Err((Box::new(job), MigrationEvent::Done(refusal)));
        }
        // That time isn't the target's.
        let greeted = greeted.and_then(|()| peer.arm(Timer::Hello));
        let output = Reader::new(job.stdio.log_path(), 0);
        Ok(Driver {
            job,
            target,
            sockets,
            files_copied: files.are_copied().then(Instant::now),
            files,
            obstacles: Vec::new(),
            tree: Some(tree),
            machine,
            peer,
            ungreeted: greeted.err(),
            progress,
            stats: Stats::new(),
            output,
            output_bytes: 0,
            policy: Policy::new(Budget::default()),
            frozen: None,
            wants_early_files: false,
            precopied: false,
            memory_bytes: 0,
            outcome: None,
            over: None,
        })
    }

    fn run(mut self) -> anyhow::Result<Outcome> {
        let to = self.target.name.clone();
        tracing::info!(to, "the move begins");
        self.job.shared.set_status(|status| status.state = ShimState::Moving { to: to.clone() });
        self.job.shared.publish(ShimEvent::Moving { to });
        self.stats.enter("offer", 0);
        let mut actions = match self.ungreeted.take() {
            Some(error) => self.handle_broken(&error),
            None => Vec::new(),
        };
        loop {
            self.perform_all(actions);
            if self.outcome.is_some() {
                break;
            }
            actions = match self.peer.next() {
                Arrival::Frame(frame) => {
                    self.note_obstacles(&frame);
                    let actions = match frame.message() {
                        Ok(Message::Wanted(wanted)) => {
                            self.wants_early_files = wanted.takes_early_files;
                            if let Some(tree) = &mut self.tree {
                                tree.send_files(wanted.files);
                                if wanted.shares_memory {
                                    tree.share_memory();
                                }
                            }
                            Vec::new()
                        }
                        Ok(message) => self.handle(Event::Message(&message)),
                        Err(error) => self.handle(Event::Disconnected(in_words(&error))),
                    };
                    self.peer.recycle(frame);
                    actions
                }
                Arrival::Timeout(timer) => self.handle(Event::Timeout(timer)),
                Arrival::End(reason) => self.handle(Event::Disconnected(reason)),
            };
        }
        self.finish()
    }

    /// Performs actions and those that follow from them. New actions from an event replace the remaining ones.
    fn perform_all(&mut self, actions: Vec<Action>) {
        let mut actions = actions.into_iter();
        while let Some(action) = actions.next() {
            let more = match self.perform(action) {
                Done::Quietly => continue,
                Done::With(event) => self.handle(event),
                Done::Failed(obstacles) => self.handle_failure(obstacles),
                Done::Broken(error) => self.handle_broken(&error),
            };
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

    /// Passes an event to the machine. If it is the first sign of a failure, notes of which kind that is.
    fn handle(&mut self, event: Event<'_>) -> Vec<Action> {
        let kind = match &event {
            Event::Disconnected(_) => Some(("connection_lost", true)),
            Event::Timeout(timer) if *timer != Timer::Retry => Some(("timeout", true)),
            Event::Message(Message::Refuse(_)) => Some(("target_refused", false)),
            Event::Message(Message::Abort(_)) => Some(("target_failed", false)),
            _ => None,
        };
        if let (Some((code, is_transient)), []) = (kind, self.obstacles.as_slice()) {
            // The machine has the words.
            self.obstacles.push(Obstacle::new(code, "").transient(is_transient).at(&self.target.name));
        }
        self.machine.handle_event(event)
    }

    /// Keeps the obstacles with which the target ends the migration.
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

    /// The obstacles of a migration that the machine has ended for this reason.
    fn take_obstacles(&mut self, reason: String) -> Vec<Obstacle> {
        let mut obstacles = std::mem::take(&mut self.obstacles);
        match obstacles.as_mut_slice() {
            [] => return vec![obstacles::failed(reason)],
            [only] if only.message.is_empty() => only.message = format!("node {}: {reason}", self.target.name),
            _ => {}
        }
        obstacles
    }

    /// Handles a broken connection. The target may have sent the reason before.
    fn handle_broken(&mut self, error: &io::Error) -> Vec<Action> {
        if let Some(frame) = self.peer.last_words()
            && let Ok(message) = frame.message()
        {
            self.note_obstacles(&frame);
            let actions = self.handle(Event::Message(&message));
            if !actions.is_empty() {
                return actions;
            }
        }
        self.handle(Event::Disconnected(error.to_string()))
    }

    fn perform(&mut self, action: Action) -> Done {
        if !matches!(action, Action::Send(_) | Action::Arm(_)) {
            tracing::debug!(?action, "source");
        }
        match action {
            Action::Send(message) => sent(self.peer.send(&message)),
            Action::SendOffer => self.send_offer(),
            Action::Arm(timer) => match self.peer.flush().and_then(|()| self.peer.arm(timer)) {
                Ok(()) => Done::Quietly,
                Err(error) => Done::Broken(error),
            },
            Action::CopyRound { number } => self.copy_round(number),
            Action::Freeze => self.freeze(),
            Action::SendResidual => self.send_residual(),
            Action::Fence => {
                tracing::warn!("the move aborts after the residual was sent: asking the directory who owns the job");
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
                Done::Quietly
            }
            Action::Discard => {
                self.over = Some(Instant::now());
                self.stats.leave(self.peer.sent_bytes());
                Done::Quietly
            }
            Action::Finish(outcome) => {
                self.outcome = Some(outcome);
                Done::Quietly
            }
        }
    }

    fn send_offer(&mut self) -> Done {
        let Some(tree) = &mut self.tree else { return gone() };
        let offer = match files::offer(&self.job, tree) {
            Ok(offer) => offer,
            Err(error) => return blocked(&error),
        };
        self.memory_bytes = offer.memory_bytes;
        let packed = pack(&offer).and_then(|process| {
            let spec = serde_json::to_vec(&self.job.shared.file.spec)?;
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
        SocketsOffer { at: node.clone(), sockets_stay: self.sockets == SocketPlace::Home }
    }

    fn copy_round(&mut self, number: u32) -> Done {
        let Some(mut tree) = self.tree.take() else { return gone() };
        if number == 1 {
            self.stats.enter("precopy", self.peer.sent_bytes());
        }
        let done = self.copy_round_of(&mut tree, number);
        self.tree = Some(tree);
        done
    }

    fn copy_round_of(&mut self, tree: &mut checkpoint::Source, number: u32) -> Done {
        if number == 1
            && let Err(error) = self.send_output()
        {
            return Done::Broken(error);
        }
        let begun = Instant::now();
        let mut sink = self.sink(Some(number));
        let result = tree.copy_round(&mut sink);
        if let Some(error) = sink.broken.take() {
            return Done::Broken(error);
        }
        let stats = match result {
            Ok(stats) => stats,
            Err(error) => return blocked(&error),
        };
        if let Err(error) = self.peer.flush() {
            return Done::Broken(error);
        }
        let next = self.policy.after_round(stats, begun.elapsed());
        tracing::info!(round = number, bytes = stats.bytes, left = stats.dirty_left, ?next, "round copied");
        let sockets = match (number == 1).then(|| self.send_preview(tree)).transpose() {
            Ok(sockets) => sockets.unwrap_or(0),
            Err(done) => return done,
        };
        if number == 1
            && self.wants_early_files
            && let Err(done) = self.send_early_files(tree)
        {
            return done;
        }
        // The job keeps writing to its memory while the target makes many sockets.
        let again = matches!(next, Next::Round) || sockets > MANY_SOCKETS;
        let is_behind = !again && self.files_copied.take_if(|copied| copied.elapsed() > LONG_PRECOPY).is_some();
        if is_behind {
            self.files.catch_up();
        }
        Done::With(Event::RoundCopied { again: again || is_behind })
    }

    /// Announces the job's sockets to the target. Returns their number.
    fn send_preview(&mut self, tree: &mut checkpoint::Source) -> Result<usize, Done> {
        let parts = tree.preview(&self.job.externals(), PREVIEW_SLOTS).map_err(|error| blocked(&error))?;
        for part in &parts {
            let data = pack(part).map_err(|error| failed(error.to_string()))?;
            let message = Message::Section { kind: SectionKind::Preview, data: &data };
            self.peer.send(&message).map_err(Done::Broken)?;
            self.precopy_sockets(part)?;
        }
        self.peer.flush().map_err(Done::Broken)?;
        Ok(parts.iter().map(|part| part.slots.len()).sum())
    }

    fn send_early_files(&mut self, tree: &mut checkpoint::Source) -> Result<(), Done> {
        let mut broken = None;
        let sent = tree.early_files(&mut |data| {
            self.peer.send(&Message::Section { kind: SectionKind::EarlyFiles, data }).map_err(|error| {
                let kind = error.kind();
                broken = Some(error);
                kind.into()
            })
        });
        match (broken, sent) {
            (Some(error), _) => Err(Done::Broken(error)),
            (None, sent) => sent.map_err(|error| blocked(&error)),
        }
    }

    /// Whether this shim sends the sockets: they are here and move with the process.
    fn sends_sockets(&self) -> bool {
        self.sockets == SocketPlace::Along && self.job.home.is_none()
    }

    /// Sends images of these sockets.
    fn precopy_sockets(&mut self, part: &checkpoint::Preview) -> Result<(), Done> {
        if !self.sends_sockets() {
            return Ok(());
        }
        let key = |&(_, key): &(_, ExternalKey)| match key {
            ExternalKey::Socket(number) => Some(SocketKey(number)),
            ExternalKey::Stdio(_) => None,
        };
        let keys = part.slots.iter().filter_map(key).collect();
        let precopied = self.job.plane.preview(keys, !self.precopied).map_err(|error| failed(in_words(&error)))?;
        self.precopied = true;
        if precopied.is_empty() {
            return Ok(());
        }
        let data = precopied.to_bytes().map_err(|error| failed(error.to_string()))?;
        let message = Message::Section { kind: SectionKind::NetPreview, data: &data };
        self.peer.send(&message).map_err(Done::Broken)
    }

    fn freeze(&mut self) -> Done {
        if let Err(reason) = daemon::check(&self.job.shared.file.control) {
            let remedy = "repeat the command when the daemon and the cluster store respond again; see migd doctor";
            return Done::Failed(vec![Obstacle::new("store_unavailable", reason).remedy(remedy.to_owned())]);
        }
        if let Err(error) = self.peer.flush() {
            return Done::Broken(error);
        }
        self.stats.enter("freeze", self.peer.sent_bytes());
        if let Some(group) = self.job.shared.group.get() {
            group.hurry();
        }
        self.stats.stop(self.peer.sent_bytes());
        let Some(tree) = &mut self.tree else { return gone() };
        if let Err(error) = tree.freeze() {
            return blocked(&error);
        }
        self.files.begin_last_round();
        // This must come first: the net thread is about to freeze the sockets while this thread dumps the processes,
        // and can't answer meanwhile.
        let externals = self.job.externals();
        let net = match self.job.plane.begin_freeze(self.sockets == SocketPlace::Home, self.precopied) {
            Ok(net) => net,
            Err(error) => return failed(in_words(&error)),
        };
        let stdio = match self.job.stdio.freeze() {
            Ok(stdio) => stdio,
            Err(error) => return failed(format!("the job's standard input: {error}")),
        };
        self.frozen = Some((net, stdio, externals));
        Done::With(Event::Frozen)
    }

    fn send_residual(&mut self) -> Done {
        self.stats.enter("dump", self.peer.sent_bytes());
        let (Some(mut tree), Some((net, stdio, externals))) = (self.tree.take(), self.frozen.take()) else {
            return gone();
        };
        let done = self.send_residual_of(&mut tree, net, &stdio, &externals);
        self.tree = Some(tree);
        done
    }

    fn send_residual_of(
        &mut self,
        tree: &mut checkpoint::Source,
        net: Freezing,
        stdio: &StdioImage,
        externals: &Externals,
    ) -> Done {
        let mut sink = self.sink(None);
        let memory = tree.dump_memory(&mut sink);
        if let Some(error) = sink.broken.take() {
            return Done::Broken(error);
        }
        let memory = match memory {
            Ok(memory) => memory,
            Err(error) => return blocked(&error),
        };
        // All output must arrive before the streams' image, with which the target continues.
        if let Err(error) = self.send_output() {
            return Done::Broken(error);
        }
        // The sockets' image is ready first: the target uses it while the processes are dumped.
        let sends_sockets = self.sends_sockets();
        let peer = &mut self.peer;
        let (image, sent) = std::thread::scope(|scope| {
            let sent = scope.spawn(|| {
                let net = net.finish().map_err(|error| Unsent::Unmade(in_words(&error)))?;
                let in_words = |error: io::Error| Unsent::Unmade(error.to_string());
                let stdio = pack_image(stdio).map_err(in_words)?;
                let net = net.to_bytes().map_err(|error| Unsent::Unmade(error.to_string()))?;
                peer.send_section(SectionKind::Shim, &stdio).map_err(Unsent::Broken)?;
                peer.send_section(SectionKind::Net, &net).map_err(Unsent::Broken)?;
                if sends_sockets {
                    let whole = Message::Section { kind: SectionKind::Net, data: &[] };
                    peer.send(&whole).and_then(|()| peer.flush()).map_err(Unsent::Broken)?;
                }
                Ok([(SectionKind::Shim, stdio.len() as u64), (SectionKind::Net, net.len() as u64)])
            });
            let image = tree.dump_rest(externals, memory);
            let panicked = |_| Err(Unsent::Unmade("the thread that packs the sockets panicked".to_owned()));
            (image, sent.join().unwrap_or_else(panicked))
        });
        self.stats.enter("residual", self.peer.sent_bytes());
        let mut sections = match sent {
            Ok(sections) => sections.to_vec(),
            Err(Unsent::Broken(error)) => return Done::Broken(error),
            Err(Unsent::Unmade(reason)) => return failed(reason),
        };
        let (late, image) = match image.and_then(|image| Ok((self.files.late(tree, &image)?, image.to_bytes()))) {
            Ok((late, Ok(image))) => (late, image),
            Ok((_, Err(error))) => return failed(error.to_string()),
            Err(error) => return blocked(&error),
        };
        let sent = self.peer.send_section(SectionKind::Tree, &image);
        if let Err(error) = sent.and_then(|()| self.peer.flush()) {
            return Done::Broken(error);
        }
        sections.extend([(SectionKind::Tree, image.len() as u64), (SectionKind::Output, self.output_bytes)]);
        if self.files.are_copied() || late.is_some() {
            self.stats.enter("files", self.peer.sent_bytes());
            if let Err(obstacles) = self.files.finish(late) {
                return Done::Failed(obstacles);
            }
        }
        // What took long to take apart takes long to put together: giving up then would leave the job a longer pause for nothing.
        self.peer.allow_commit(COMMIT_SHARE * self.stats.stood_still());
        self.stats.enter("commit", self.peer.sent_bytes());
        Done::With(Event::ResidualSent { sections })
    }

    /// Sends the output that the log has got since the last call.
    fn send_output(&mut self) -> io::Result<()> {
        // If the log can't be read, old output is lost, but the job still moves.
        let next = |driver: &mut Driver| match driver.output.next_frame() {
            Ok(frame) => frame,
            Err(error) => {
                tracing::error!(%error, "a part of the job's output is lost in the move");
                None
            }
        };
        while let Some(frame) = next(self) {
            let data = frame.encode();
            self.output_bytes += data.len() as u64;
            self.peer.send(&Message::Section { kind: SectionKind::Output, data: &data })?;
        }
        Ok(())
    }

    fn sink(&mut self, round: Option<u32>) -> PeerSink<'_> {
        PeerSink {
            peer: &mut self.peer,
            broken: None,
            progress: &self.progress,
            phase: self.stats.phase(),
            round,
            total: self.memory_bytes,
            reported: Instant::now(),
        }
    }

    /// Resumes the job here.
    fn resume(&mut self) {
        self.job.plane.resume();
        if let Some(tree) = self.tree.take()
            && let Err(error) = tree.resume()
        {
            tracing::error!(error = in_words(&error), "the job did not resume cleanly after a move that was aborted");
        }
        self.job.stdio.resume();
        if let Err(error) = self.job.shared.limit() {
            tracing::error!(error = format!("{error:#}"), "the job has no limits after a move that was aborted");
        }
    }

    fn finish(mut self) -> anyhow::Result<Outcome> {
        let phase = self.stats.phase();
        // If the connection is missing, SIGKILL has ended the move and is about to end the job.
        let is_killed = self.job.shared.set_transfer(None).is_none();
        let outcome = self.outcome.take().expect("the loop ends with an outcome");
        let done = match outcome {
            Ended::Moved { epoch, committed } => {
                if let Some(committed) = committed {
                    for (name, duration_us) in committed.steps {
                        self.stats.target_step(&name, duration_us);
                    }
                }
                return self.depart(epoch).map(Outcome::Left);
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
            let message = format!("job {} ended before it could move", self.job.shared.file.spec.name);
            MigrationEvent::Failed(ApiError::new(ErrorKind::Conflict, message))
        } else {
            MigrationEvent::Done(done)
        });
        Ok(Outcome::Stayed(Box::new(self.job)))
    }

    /// Ends what is left here of a job that runs at the target, after its address or its sockets were taken care of.
    fn depart(self, epoch: u64) -> anyhow::Result<Left> {
        let Job { shared, sandbox, mut links, plane, stdio, home, lines, .. } = self.job;
        let target = self.target;
        let tree = self.tree.map(Stopped::new);
        let over = self.over.unwrap_or_else(Instant::now);
        let (left, stopped) = match (home, self.sockets) {
            // The sockets moved with the job: send its packets after it.
            (None, SocketPlace::Along) => {
                if target.name == IN_FILE {
                    links.hush()
                } else {
                    links.hand_over(&target)
                }
                forward_strays(&plane, over);
                links.stop_answering();
                (Left::Gone(Some(Box::new(Remains { tree, sandbox, plane, links }))), None)
            }
            (None, SocketPlace::Home) => {
                let home = Home::new(Arc::clone(&shared), links, plane, target.clone(), epoch)?;
                for (line, peer) in lines {
                    home.add_line(line, peer);
                }
                // In this order: the tree is in the sandbox.
                (Left::Home(Box::new(home)), Some((tree, sandbox)))
            }
            // The sockets are on another node, which forwards their packets.
            (Some(_), _) => {
                if let Err(error) = plane.retire() {
                    tracing::warn!(error = in_words(&error), "the job's net thread has ended before the job left");
                }
                (Left::Gone(Some(Box::new(Remains { tree, sandbox, plane, links }))), None)
            }
        };
        let sent = self.peer.sent_bytes();
        let summary = self.stats.summary(&shared.file.node.name, &target.name, epoch, over, sent);
        tracing::info!(?summary, "the job has moved");
        // The client may have disconnected.
        let _ = self.progress.send(MigrationEvent::Done(MigrationOutcome::Moved(summary)));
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

/// Begins the move: the target hears that the source is there.
fn greet(machine: &mut Source, peer: &mut Peer) -> io::Result<()> {
    for action in machine.handle_event(Event::Start) {
        match action {
            Action::Send(message) => peer.send(&message)?,
            Action::Arm(timer) => peer.flush().and_then(|()| peer.arm(timer))?,
            other => unreachable!("a move doesn't begin with {other:?}"),
        }
    }
    Ok(())
}

fn sent(result: io::Result<()>) -> Done {
    match result {
        Ok(()) => Done::Quietly,
        Err(error) => Done::Broken(error),
    }
}

fn failed(message: String) -> Done {
    Done::Failed(vec![obstacles::failed(message)])
}

fn blocked(error: &checkpoint::Error) -> Done {
    Done::Failed(obstacles::of_error(error, || in_words(error)))
}

fn gone() -> Done {
    failed("the job's processes are no longer attached".to_owned())
}

/// Ends the net thread of a job that left at `left`, and writes the packets that waited in its TUN device back into the
/// device: the kernel routes them like new ones, to the job's new node. Packets that have waited too long are dropped.
pub fn forward_strays(plane: &NetPlane, left: Instant) {
    let tun = match plane.retire() {
        Ok(tun) => Tun::from(tun),
        Err(error) => return tracing::warn!(error = in_words(&error), "packets in the old TUN are lost"),
    };
    let waited = left.elapsed();
    if waited >= STRAYS_LAST {
        return tracing::warn!(?waited, "packets in the old TUN are too old to be sent after the job");
    }
    let mut packets = Vec::new();
    let mut buffer = vec![0; PACKET_BYTES];
    while packets.len() < MAX_STRAYS
        && let Ok(count) = tun.receive(&mut buffer)
    {
        packets.push(buffer[..count].to_vec());
    }
    let total = packets.len();
    let lost = packets.iter().filter(|packet| tun.send(&[io::IoSlice::new(packet)]).is_err()).count();
    tracing::info!(total, lost, "packets that waited were sent after the job");
}

/// Sends memory to the peer.
struct PeerSink<'a> {
    peer: &'a mut Peer,
    /// Kept here, because the tree's errors don't distinguish the connection's failures from the job's.
    broken: Option<io::Error>,
    progress: &'a UnboundedSender<MigrationEvent>,
    phase: &'static str,
    round: Option<u32>,
    total: u64,
    reported: Instant,
}

impl PeerSink<'_> {
    fn keep(&mut self, result: io::Result<()>) -> io::Result<()> {
        result.map_err(|error| {
            let kind = error.kind();
            self.broken = Some(error);
            io::Error::new(kind, "the connection to the target broke")
        })
    }
}

impl MemorySink for PeerSink<'_> {
    fn layout(&mut self, layout: checkpoint::Layout) -> io::Result<()> {
        let data = pack(&layout)?;
        let result = self.peer.send(&Message::Layout(&data));
        self.keep(result)
    }

    fn pages(&mut self, chunk: MemoryChunk<'_>) -> io::Result<()> {
        let MemoryChunk { process, address, data } = chunk;
        if self.round.is_some() && self.reported.elapsed() >= PROGRESS {
            self.reported = Instant::now();
            let event = MigrationEvent::progress(self.phase, self.round, self.peer.sent_bytes(), Some(self.total));
            // The client may have disconnected.
            let _ = self.progress.send(event);
        }
        let result = self.peer.send_pages(process, address, data);
        self.keep(result)
    }
}
