//! Pre-copy: sends memory, idle sockets and files while the job still runs.

use std::time::{Duration, Instant};

use api::{Channel, DowntimeCause, MigrationEvent, MigrationLimits};
use checkpoint::ExternalKey;
use handoff::message::{Message, SectionKind};
use handoff::source::Event;
use tokio::sync::mpsc::UnboundedSender;

use super::breakdown::Breakdown;
use super::convergence::{Convergence, Round, Step};
use super::file_rounds::FileRounds;
use super::progress::{Outlook, Progress};
use super::shape::{Path, Shape};
use super::watchdog::Watchdog;
use super::{Done, Driver, blocked, explanation, failed, gone};
use crate::daemon;
use crate::migration::connection::extension;
use crate::migration::connection::lanes::Outgoing;
use crate::migration::{error_chain, pack};
use netplane::SocketKey;

/// Sockets per preview message. The target has this many open in both its shim and the process at a time.
const PREVIEW_SLOTS: usize = 256;
/// Smaller jobs are copied before parallel connections would pay off.
const LANES_MIN_BYTES: u64 = 128 << 20;
/// The default number of connections is one per two CPUs, up to this.
const LANES_DEFAULT_MAX: usize = 4;
/// The bounds of a throttled thread's longest pause, which is otherwise a third of the downtime goal.
const THROTTLE_PAUSE_MIN: Duration = Duration::from_millis(2);
const THROTTLE_PAUSE_MAX: Duration = Duration::from_millis(20);
/// The last round of files may be shorter than the one before it by this fraction.
const FILES_UNCERTAINTY: f64 = 0.75;

/// The state of pre-copy.
pub(super) struct Precopy {
    pub shape: Shape,
    pub lanes: Outgoing,
    pub progress: Progress,
    pub watchdog: Watchdog,
    pub convergence: Convergence,
    /// The round that the target has yet to acknowledge.
    sent: Option<SentRound>,
    /// When throttling began, and for how long it lasted.
    throttled_since: Option<Instant>,
    pub throttled: Option<Duration>,
    /// The downtime that was predicted when pre-copy ended.
    pub predicted: Breakdown,
    /// When the latest `RoundAck` arrived.
    pub acknowledged: Instant,
    files: FileRounds,
}

struct SentRound {
    begun: Instant,
    ended: Instant,
    bytes: u64,
    sending: Duration,
}

impl Precopy {
    pub fn new(
        limits: MigrationLimits,
        tree: &checkpoint::Source,
        events: UnboundedSender<MigrationEvent>,
        watchdog: Watchdog,
    ) -> Precopy {
        Precopy {
            shape: Shape::default(),
            lanes: Outgoing::default(),
            progress: Progress::new(events, tree.throttle_meter()),
            watchdog,
            convergence: Convergence::new(limits),
            sent: None,
            throttled_since: None,
            throttled: None,
            predicted: Breakdown::default(),
            acknowledged: Instant::now(),
            files: FileRounds::new(limits.downtime_goal),
        }
    }
}

impl Driver {
    pub(super) fn copy_round(&mut self, number: u32) -> Done {
        let Some(mut tree) = self.tree.take() else { return gone() };
        let copied = self.copy_round_of(&mut tree, number);
        self.tree = Some(tree);
        // `after_round` decides whether another round follows.
        copied.err().unwrap_or(Done::With(Event::RoundCopied { again: true }))
    }

    fn copy_round_of(&mut self, tree: &mut checkpoint::Source, number: u32) -> Result<(), Done> {
        if number == 1 {
            self.stats.enter("precopy", self.peer.sent_bytes());
            self.peer.limit_rate(self.limits.bandwidth).map_err(Done::Broken)?;
            self.open_lanes().and_then(|()| self.outputs.send(&mut self.peer)).map_err(Done::Broken)?;
            if verifies_idle_state() {
                tree.verify_idle_state();
                self.job.plane.verify_idle_state();
            }
            tree.track_idle_processes().map_err(|error| blocked(&error))?;
            // Post-copy selects the pages of the pause by the registers of all threads.
            if self.peer.counterpart().is_shim() && !self.limits.post_copy {
                tree.dump_sleepers().map_err(|error| blocked(&error))?;
            }
        }
        // After the switch to post-copy, a round sends no memory, and waits for the target to free its stale pages.
        if self.page_server.is_some() {
            self.precopy.shape.connections = self.copy_socket_data()?;
            return Ok(());
        }
        let Precopy { progress, convergence, shape, .. } = &mut self.precopy;
        let bytes = if number == 1 { shape.memory_bytes } else { convergence.latest().dirty };
        let bytes = (bytes as f64 / (1.0 - convergence.expected_ratio())) as u64;
        progress.begin_round(Outlook { round: number, bytes, dirty_bytes_per_second: convergence.dirty_rate() });
        let begun = Instant::now();
        let (bytes, sending) = self.copy_memory(tree, Some(number))?;
        if number == 1 {
            self.precopy.shape.count(&self.job, tree).map_err(|error| blocked(&error))?;
            self.send_preview(tree)?;
            self.send_early_files(tree)?;
        }
        self.precopy.shape.connections = self.copy_socket_data()?;
        self.precopy.sent = Some(SentRound { begun, ended: Instant::now(), bytes, sending });
        Ok(())
    }

    /// Sends the dirty pages. Returns their size, and the time spent sending.
    pub(super) fn copy_memory(
        &mut self,
        tree: &mut checkpoint::Source,
        round: Option<u32>,
    ) -> Result<(u64, Duration), Done> {
        let mut sink = self.sink(round);
        let result = tree.copy_round(&mut sink);
        let sending = sink.sending;
        if let Some(error) = sink.broken.take() {
            return Err(Done::Broken(error));
        }
        let bytes = result.map_err(|error| blocked(&error))?.bytes;
        self.peer.flush().map(|()| (bytes, sending)).map_err(Done::Broken)
    }

    /// Decides what follows the round that the target has just acknowledged. Returns whether that is another round.
    pub(super) fn after_round(&mut self) -> Result<bool, Done> {
        self.precopy.acknowledged = Instant::now();
        let (path, sockets) = (self.path(), self.precopy.shape.connections);
        if self.page_server.is_some() {
            let awaits_sockets = self.precopy.convergence.awaits_sockets(sockets);
            let again = awaits_sockets | self.files_are_behind() | self.switch_to_post_copy()?;
            return if again { Ok(true) } else { self.end_precopy().map(|()| false) };
        }
        // The state machine rejects an unexpected acknowledgement.
        let (Some(sent), Some(tree)) = (self.precopy.sent.take(), &mut self.tree) else { return Ok(true) };
        let sending = sent.sending + sockets.sending + sent.ended.elapsed().saturating_sub(path.rtt);
        let shape = &mut self.precopy.shape;
        let dirty = shape.scan(tree).map_err(|error| blocked(&error))?;
        let round = Round {
            sent: sent.bytes,
            duration: sent.begun.elapsed(),
            sending,
            dirty: dirty + shape.untracked.private_bytes,
            sockets,
            path,
            fixed: shape.fixed_downtime(path).total(),
            avoidable: shape.avoidable_downtime(),
        };
        let step = self.precopy.convergence.after_round(round);
        tracing::info!(?round, ?step, "round copied");
        match step {
            Step::Copy => Ok(true),
            Step::Throttle { bytes_per_second } => {
                let longest = (self.limits.downtime_goal / 3).clamp(THROTTLE_PAUSE_MIN, THROTTLE_PAUSE_MAX);
                tree.throttle(bytes_per_second, longest).map_err(|error| blocked(&error))?;
                self.precopy.throttled_since.get_or_insert_with(Instant::now);
                Ok(true)
            }
            Step::Pause if self.files_are_behind() => Ok(true),
            Step::Pause => self.last_pass().and_then(|()| self.end_precopy()).map(|()| false),
            Step::PostCopy => self.switch_to_post_copy().map(|_| true),
            Step::Refuse => Err(self.refusal(&self.predict_downtime())),
        }
    }

    fn end_precopy(&mut self) -> Result<(), Done> {
        let mut predicted = self.predict_downtime();
        // The last round of files runs beside the dump, which is about half of the work on the processes.
        let dump = predicted.part(DowntimeCause::Processes) / 2;
        let least = if self.files.are_copied() { self.peer.rtt() } else { Duration::ZERO };
        let files = self.precopy.files.predicted().max(least).saturating_sub(dump);
        predicted.add(DowntimeCause::Files, files);
        // The time of a sync varies too much to refuse a migration by one sample.
        let uncertain = files.saturating_sub(least).mul_f64(FILES_UNCERTAINTY);
        if self.precopy.convergence.exceeds_limit(predicted.total() - uncertain) {
            return Err(self.refusal(&predicted));
        }
        tracing::info!(shape = ?self.precopy.shape, ?predicted, "pre-copy ends");
        let precopy = &mut self.precopy;
        if let Some(reason) = precopy.watchdog.stop() {
            return Err(Done::Failed(vec![reason]));
        }
        precopy.throttled = precopy.throttled_since.map(|since| since.elapsed());
        precopy.predicted = predicted;
        self.peer.lift_limits().map_err(Done::Broken)
    }

    /// Has the daemon copy recent file changes. Returns whether the pause should wait for that.
    fn files_are_behind(&mut self) -> bool {
        let Precopy { files, convergence, .. } = &mut self.precopy;
        // The rounds after the switch to post-copy send no memory.
        let memory_round = if self.page_server.is_some() { Duration::ZERO } else { convergence.latest().duration };
        let are_behind = files.catch_up(&self.files, memory_round);
        if are_behind {
            convergence.excuse_round();
        }
        are_behind
    }

    /// The path as the pause will find it.
    pub(super) fn path(&self) -> Path {
        // A limited connection says nothing about the link.
        let bytes_per_second = self.peer.link_rate().filter(|_| self.limits.bandwidth.is_none());
        Path { rtt: self.peer.rtt(), store_latency: self.limits.store_latency, bytes_per_second }
    }

    /// The downtime if the job were paused after the latest round, without its files.
    fn predict_downtime(&self) -> Breakdown {
        let Precopy { shape, convergence, .. } = &self.precopy;
        let fixed = shape.fixed_downtime(self.path());
        if convergence.exceeds_limit(fixed.total()) {
            // The refusal comes before further rounds have shortened the rest.
            return fixed;
        }
        convergence.downtime(fixed, shape.untracked.private_bytes, self.page_server.is_some())
    }

    /// Refuses the migration before anything is copied if its round trips alone exceed the limit.
    pub(super) fn check_latency(&self) -> Result<(), Done> {
        let is_too_far = self.limits.max_downtime.is_some_and(|limit| self.path().latency() > limit);
        if is_too_far { Err(self.refusal(&self.predict_downtime())) } else { Ok(()) }
    }

    fn refusal(&self, predicted: &Breakdown) -> Done {
        let limit = self.limits.max_downtime.unwrap_or_default();
        Done::Failed(vec![explanation::refused(predicted, limit, self.limits.throttle)])
    }

    /// Opens parallel connections for memory, where they can help.
    fn open_lanes(&mut self) -> std::io::Result<()> {
        let default = || match self.precopy.shape.memory_bytes {
            ..LANES_MIN_BYTES => 1,
            // Lanes would leave the main connection in slow start until the pause.
            _ if self.peer.is_distant() => 1,
            _ => (std::thread::available_parallelism().map_or(1, usize::from) / 2).min(LANES_DEFAULT_MAX),
        };
        let count = self.limits.connections.map_or_else(default, usize::from);
        // A home node's shim outlives a migration, so it could mistake an earlier one's connections for these.
        if count < 2 || !self.peer.counterpart().is_shim() || self.limits.bandwidth.is_some() || self.job.home.is_some()
        {
            return Ok(());
        }
        let connect = |_| {
            let link = daemon::connect(&self.job.shared, &self.target.name, Channel::Bulk);
            link.inspect_err(|error| tracing::warn!(%error, "can't open a parallel connection; using fewer")).ok()
        };
        self.precopy.lanes = Outgoing::open((0..count).map_while(connect).collect(), &mut self.peer)?;
        self.job.shared.liveness.watch_lanes(self.peer.lane_traffic());
        Ok(())
    }

    /// Sends the job's sockets and threads, so that the target can create them during pre-copy.
    fn send_preview(&mut self, tree: &mut checkpoint::Source) -> Result<(), Done> {
        let parts = tree.preview(&self.job.externals(), PREVIEW_SLOTS).map_err(|error| blocked(&error))?;
        for part in &parts {
            self.precopy_sockets(part)?;
            let data = pack(part).map_err(|error| failed(error.to_string()))?;
            let message = Message::Section { kind: SectionKind::Preview, data: &data };
            self.peer.send(&message).map_err(Done::Broken)?;
        }
        if self.peer.counterpart().is_shim() {
            self.send_idle_state(extension::BASELINE, tree.baseline(&parts))?;
            self.send_idle_state(extension::SIGNAL_ACTIONS, tree.signal_actions())?;
            self.send_idle_state(extension::SLEEPERS, tree.sleeper_images())?;
        }
        self.peer.flush().map_err(Done::Broken)
    }

    fn send_idle_state(&mut self, kind: u32, messages: checkpoint::Result<Vec<Vec<u8>>>) -> Result<(), Done> {
        for data in &messages.map_err(|error| blocked(&error))? {
            self.peer.send(&Message::Pages { process: kind, address: 0, data }).map_err(Done::Broken)?;
        }
        Ok(())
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

    /// Pre-copies the idle sockets in `part`.
    fn precopy_sockets(&mut self, part: &checkpoint::Preview) -> Result<(), Done> {
        if !self.sends_sockets() {
            return Ok(());
        }
        let key = |&(_, key): &(_, ExternalKey)| match key {
            ExternalKey::Socket(number) => Some(SocketKey(number)),
            ExternalKey::Stdio(_) => None,
        };
        let keys = part.slots.iter().filter_map(key).collect();
        let first_for = (!self.precopied).then(|| self.peer.counterpart().features().sockets);
        let precopied = self.job.plane.preview(keys, first_for).map_err(|error| failed(error_chain(&error)))?;
        self.precopied = true;
        if precopied.is_empty() {
            return Ok(());
        }
        let data = precopied.to_bytes().map_err(|error| failed(error.to_string()))?;
        let message = Message::Section { kind: SectionKind::NetPreview, data: &data };
        self.peer.send(&message).map_err(Done::Broken)
    }
}

/// Whether the pause compares the state that it regards as unchanged with a full dump.
fn verifies_idle_state() -> bool {
    std::env::var_os("MIGD_VERIFY_IDLE_STATE").is_some_and(|value| value != "0")
}
