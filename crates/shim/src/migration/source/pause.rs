//! The pause: stops the job and sends its remaining state (the residual), and then the packets that arrive for it.
//!
//! # The problem
//!
//! The job's state is held by its processes, by the net thread, by the shim's pipes and by the disk, and the target
//! must get all of it as of one instant. Taking the parts one after another is correct, but every step adds to the
//! downtime. Taking them all at once is wrong. If the sockets' image were taken while a thread still ran, that thread
//! could read a request that the image still has in its queue, and the job would execute the request a second time on
//! the target.
//!
//! # The rule
//!
//! The processes are stopped first, because they change all other parts. After that the parts are taken in parallel,
//! and only these orders are kept:
//!
//! ```text
//! main thread   stop threads | streams | last pages, output | dump processes | events | process image | wait | locks
//! net thread                 | freeze the sockets ..........|
//! sender                                                    | sockets' image |
//! daemon                     | last round of files ..........................................................|
//! ```
//!
//! | This step | precedes | because |
//! | --- | --- | --- |
//! | The output | the image of the standard streams | the target continues the log from that image |
//! | The sockets' image | the process image | the target can then rebuild the network during the dump |
//! | The sockets' freeze | reading the pending epoll events | it delivers data, and so raises events. One that the image lacks would leave a request unread on the target |
//! | The last round of files | the end of the image | the target may take the job as soon as it has that end |
//! | All else | releasing the [locks](crate::migration::locks) | they should be free for as short a time as possible |
//!
//! Until the state machine has sent that end, `ResidualEnd`, any failure simply resumes the job. Afterwards the source
//! needs the target's promise or a fence: see [`handoff`].
//!
//! With a limit on the downtime, the image is due early enough for the round trips that must follow it. A step that is
//! cut short by that deadline fails with an error of its own, which [`Driver::unless_overdue`] replaces by the real
//! cause.

use std::io;
use std::net::Shutdown;
use std::time::{Duration, Instant};

use checkpoint::source::DumpedMemory;
use handoff::message::{Message, SectionKind};
use handoff::source::{Event, Extension};

use super::breakdown::Breakdown;
use super::explanation::Timeline;
use super::{Done, Driver, blocked, explanation, failed, gone};
use crate::daemon;
use crate::job::Externals;
use crate::migration::connection::{Arrival, Peer};
use crate::migration::queued_packets::PacketSender;
use crate::migration::time_limit::TimeLimit;
use crate::migration::{error_chain, pack_image};
use crate::stdio::StdioImage;
use api::{DowntimeCause, Obstacle, SocketPlacement};
use netplane::{NetPlane, PendingFreeze};

/// The commit timeout is at least this multiple of the downtime so far. PostgreSQL takes three times as long to restore
/// as to dump.
const COMMIT_TIME_FACTOR: u32 = 8;
/// Sending an image of up to this size takes less time than starting a thread for it.
const SMALL_IMAGE_BYTES: usize = 64 << 10;
/// The source waits for this fraction of a round trip beyond the limit, because the target's abort is due by then, and
/// a fence takes at least a whole one.
const GRACE_DIVISOR: u32 = 4;
/// With more bytes per active connection, the data takes longer than the connections' state.
const STATE_BYTES_MAX: u64 = 4 << 10;

/// The sockets' image, which the net thread takes and encodes.
pub(super) type PendingNet = PendingFreeze<Result<Vec<u8>, codec::Error>>;

/// Why the sockets' image was not sent.
enum Unsent {
    NotEncoded(String),
    /// The connection broke.
    Broken(io::Error),
}

/// The state of the pause, other than the job's.
#[derive(Debug, Default)]
pub(super) struct Pause {
    timeline: Timeline,
    /// The size of the sockets' image, once it has been sent.
    net_bytes: Option<u64>,
    /// If the image isn't complete by then, the round trips that follow would exceed the limit.
    image_due: Option<Instant>,
    /// Set from the freeze until the target requests ownership.
    limit: Option<TimeLimit>,
    packets: Option<PacketSender>,
}

impl Pause {
    /// Ends the pause on the source. Call this before the plane is resumed.
    pub fn abort(&mut self, plane: &NetPlane) {
        self.limit = None;
        if let Some(packets) = self.packets.take() {
            plane.inlet().deliver(packets.into_copies());
        }
    }

    fn is_overdue(&self) -> bool {
        self.limit.as_ref().is_some_and(TimeLimit::has_passed)
    }

    fn is_image_late(&self) -> bool {
        self.image_due.is_some_and(|due| Instant::now() >= due)
    }
}

impl Driver {
    pub(super) fn freeze(&mut self) -> Done {
        let done = self.stop_job();
        self.unless_overdue(done)
    }

    pub(super) fn send_residual(&mut self) -> Done {
        self.stats.enter("dump", self.peer.sent_bytes());
        let (Some(mut tree), Some((net, stdio, externals))) = (self.tree.take(), self.frozen.take()) else {
            return gone();
        };
        let done = self.send_residual_of(&mut tree, net, &stdio, &externals);
        self.tree = Some(tree);
        self.unless_overdue(done)
    }

    /// Waits for the target, and during the commit sends it the packets that arrive for the job. Returns `None` if the
    /// limit on the downtime passes first.
    pub(super) fn next_arrival(&mut self) -> Option<Arrival> {
        if self.machine.is_prepared() {
            self.pause.limit = None;
        }
        if !self.machine.is_committing() {
            return Some(self.peer.next());
        }
        let deadline = self.pause.limit.as_ref().map(|limit| limit.deadline);
        loop {
            let device = self.pause.packets.as_mut().and_then(|packets| packets.send_queued(&mut self.peer));
            match self.peer.next_unless(device, deadline) {
                Some(Arrival::Frame(frame)) => {
                    // The target knows neither the limit nor the time used.
                    if frame.obstacles().iter().any(|obstacle| obstacle.code == Obstacle::DOWNTIME_LIMIT) {
                        self.obstacles = self.overdue();
                    }
                    return Some(Arrival::Frame(frame));
                }
                None | Some(Arrival::End(_)) if self.pause.is_overdue() => return None,
                Some(arrival) => return Some(arrival),
                None => {}
            }
        }
    }

    /// The obstacles for a pause that has exceeded its limit.
    pub(super) fn overdue(&self) -> Vec<Obstacle> {
        let (limit, measured) =
            (self.limits.max_downtime.unwrap_or_default(), self.measured_downtime(Instant::now(), &[]));
        vec![explanation::aborted(&measured, limit, self.stats.phase())]
    }

    /// See [`Timeline::finish`].
    pub(super) fn measured_downtime(&self, end: Instant, steps: &[(String, u64)]) -> Breakdown {
        self.pause.timeline.finish(end, self.path(), steps, self.socket_cause())
    }

    /// Whether the work on the sockets is mostly for their data, which is sent or written into kernel sockets.
    fn socket_cause(&self) -> DowntimeCause {
        let (sockets, predicted) = (self.precopy.shape.connections, &self.precopy.predicted);
        let state_bytes = STATE_BYTES_MAX * u64::from(sockets.active_connections) + SMALL_IMAGE_BYTES as u64;
        let is_data = self.pause.net_bytes.is_some_and(|bytes| bytes > state_bytes && sockets.queued_bytes > 0)
            || predicted.part(DowntimeCause::SocketData) > predicted.part(DowntimeCause::Sockets);
        if is_data { DowntimeCause::SocketData } else { DowntimeCause::Sockets }
    }

    /// Replaces the result of a step if the image is late, which may be why the step failed. A permanent obstacle of
    /// the job's is kept.
    fn unless_overdue(&self, done: Done) -> Done {
        let may_be_timeout =
            |obstacle: &Obstacle| obstacle.transient || ["failed", "files_too_slow"].contains(&obstacle.code.as_str());
        match done {
            Done::Failed(obstacles) if !obstacles.iter().all(may_be_timeout) => Done::Failed(obstacles),
            _ if self.pause.is_image_late() => Done::Failed(self.overdue()),
            done => done,
        }
    }

    /// Starts the limit on the downtime. Each side's deadline leaves time for the round trips that follow its work.
    fn begin_limit(&mut self) -> io::Result<()> {
        let Some(max_downtime) = self.limits.max_downtime else { return Ok(()) };
        let (begun, rtt) = (Instant::now(), self.peer.rtt());
        let grace = rtt / GRACE_DIVISOR;
        let limit = TimeLimit::begin(max_downtime.saturating_add(grace), self.peer.connection()?, Shutdown::Write)?;
        let until_request =
            (limit.deadline - begun).saturating_sub(grace + self.limits.store_latency.unwrap_or_default());
        let image_due = begun + until_request.saturating_sub(rtt);
        (self.pause.limit, self.pause.image_due) = (Some(limit), Some(image_due));
        self.files.set_deadline(image_due);
        self.job.plane.set_deadline(image_due);
        self.tree.iter_mut().for_each(|tree| tree.set_deadline(image_due));
        if self.peer.counterpart().is_shim() {
            // The target counts from sending its acknowledgement, which leaves half a round trip for its response.
            self.peer.send(&Extension::TimeLimit(begun - self.precopy.acknowledged + until_request).message())?;
        }
        Ok(())
    }

    fn stop_job(&mut self) -> Done {
        self.job.shared.pauses.forbid();
        self.locks.begin_pause();
        if let Err(reason) = daemon::check(&self.job.shared.file.control) {
            let remedy = "repeat the command when the daemon and the cluster store respond again; see migd doctor";
            return Done::Failed(vec![
                Obstacle::new("store_unavailable", reason).remedy(remedy.to_owned()).transient(true),
            ]);
        }
        if self.sends_sockets() && self.peer.counterpart().is_shim() {
            // Without it, the packets are forwarded after the commit.
            self.pause.packets = self.job.plane.tun().ok().map(PacketSender::new);
        }
        if let Err(error) = self.begin_limit().and_then(|()| self.peer.flush()) {
            return Done::Broken(error);
        }
        self.stats.enter("freeze", self.peer.sent_bytes());
        self.job.shared.each_cgroup(host::cgroups::JobCgroup::lift_cpu_limit);
        self.stats.stop(self.peer.sent_bytes());
        self.pause.timeline.enter(DowntimeCause::Freeze);
        let Some(tree) = &mut self.tree else { return gone() };
        if let Err(error) = tree.freeze() {
            return blocked(&error);
        }
        self.files.begin_last_round(self.job.shared.files.get().as_deref());
        // Query the net thread first: it can't respond while it freezes the sockets.
        self.pause.timeline.enter(DowntimeCause::Sockets);
        let externals = self.job.externals();
        if self.pause.is_image_late() {
            return Done::Failed(self.overdue());
        }
        let (stays, due) = (self.sockets == SocketPlacement::Home, self.pause.image_due);
        let net = match self.job.plane.begin_freeze(stays, self.precopied, move |image| image.encode_before(due)) {
            Ok(net) => net,
            Err(error) => return failed(error_chain(&error)),
        };
        self.pause.timeline.enter(DowntimeCause::Processes);
        let frozen = self.job.stdio.freeze(&self.job.sandbox).and_then(|mut image| {
            image.containers = self.job.shared.containers.freeze(&self.job.sandbox)?;
            image.udp_sessions = self.udp_sessions.image()?;
            if self.target.name == api::IN_FILE {
                image.forget_readers();
            }
            Ok(image)
        });
        let stdio = match frozen {
            Ok(stdio) => stdio,
            Err(error) => return failed(format!("the job's standard streams: {error}")),
        };
        self.frozen = Some((net, stdio, externals));
        Done::With(Event::Frozen)
    }

    fn send_last_pages(&mut self, tree: &mut checkpoint::Source) -> Result<DumpedMemory, Done> {
        let larger = |one, other| std::cmp::max_by_key(other, one, |cause| self.precopy.predicted.part(*cause));
        let copying = larger(DowntimeCause::DirtyMemory, DowntimeCause::UntrackedMemory);
        // The pass alternates between finding and reading pages, so they can't be timed separately.
        self.pause.timeline.enter(larger(larger(DowntimeCause::PageTables, DowntimeCause::SharedMemory), copying));
        let before = self.peer.sent_bytes();
        let mut sink = self.sink(None);
        let memory = tree.dump_memory(&mut sink);
        let (sending, broken) = (sink.sending, sink.broken);
        self.pause.timeline.reassign(copying, sending);
        self.pause.timeline.note_sent(copying, self.peer.sent_bytes() - before);
        if let Some(error) = broken {
            return Err(Done::Broken(error));
        }
        let memory = memory.map_err(|error| blocked(&error))?;
        self.leave_pages(tree, &memory).map(|()| memory)
    }

    fn send_residual_of(
        &mut self,
        tree: &mut checkpoint::Source,
        net: PendingNet,
        stdio: &StdioImage,
        externals: &Externals,
    ) -> Done {
        let memory = match self.send_last_pages(tree) {
            Ok(memory) => memory,
            Err(done) => return done,
        };
        self.pause.timeline.enter(DowntimeCause::Processes);
        // All output must arrive before the image of the standard streams, from which the target continues the log.
        if let Err(error) = self.outputs.send(&mut self.peer) {
            return Done::Broken(error);
        }
        // The sockets' image goes first, so that the target can thaw it while the processes are dumped. A second
        // thread sends it, unless it is ready and small.
        let (ready, pending) = if net.is_finished() { (Some(encoded(net)), None) } else { (None, Some(net)) };
        let is_quick = matches!(&ready, Some(Ok(image)) if image.len() <= SMALL_IMAGE_BYTES);
        let sends_sockets = self.sends_sockets();
        let peer = &mut self.peer;
        let send = || {
            let image = ready.or_else(|| pending.map(encoded)).expect("the image is ready or pending")?;
            send_network(peer, &image, stdio, sends_sockets)
        };
        let mut dumped = None;
        let (sent, image) = if is_quick {
            (send(), tree.dump_rest(externals, memory))
        } else {
            std::thread::scope(|scope| {
                let sent = scope.spawn(send);
                let image = tree.dump_rest(externals, memory);
                dumped = Some(Instant::now());
                let panicked = |_| Err(Unsent::NotEncoded("the thread that sends the sockets panicked".to_owned()));
                (sent.join().unwrap_or_else(panicked), image)
            })
        };
        self.pause.net_bytes = sent.as_ref().ok().map(|[_, (_, bytes)]| *bytes);
        let sockets = self.socket_cause();
        self.pause.timeline.reassign(sockets, dumped.map_or(Duration::ZERO, |dumped| dumped.elapsed()));
        self.pause.timeline.note_sent(sockets, self.pause.net_bytes.unwrap_or(0));
        if image.is_ok() {
            self.stats.enter("residual", self.peer.sent_bytes());
        }
        let mut sections = match sent {
            Ok(sections) => sections.to_vec(),
            Err(Unsent::Broken(error)) => return Done::Broken(error),
            Err(Unsent::NotEncoded(reason)) => return failed(reason),
        };
        if image.is_ok() && self.pause.is_image_late() {
            return Done::Failed(self.overdue());
        }
        let readable = self.peer.counterpart().features().image_version;
        let complete = |mut image| {
            tree.add_pending_events(&mut image)?;
            let late = self.files.late(tree, &image)?;
            self.files.keep_numbers(tree, &mut image, late.as_deref().unwrap_or_default())?;
            Ok((late, image.into_bytes(readable)))
        };
        let (late, image) = match image.and_then(complete) {
            Ok((late, Ok(image))) => (late, image),
            Ok((_, Err(error))) => return failed(error.to_string()),
            Err(error) => return blocked(&error),
        };
        self.pause.timeline.note_sent(DowntimeCause::Processes, image.len() as u64);
        let sent = self.peer.send_section(SectionKind::Tree, &image);
        if let Err(error) = sent.and_then(|()| self.peer.flush()) {
            return Done::Broken(error);
        }
        sections.extend([(SectionKind::Tree, image.len() as u64), (SectionKind::Output, self.outputs.sent_bytes)]);
        if self.files.are_copied() || late.is_some() {
            self.pause.timeline.enter(DowntimeCause::Files);
            self.stats.enter("files", self.peer.sent_bytes());
            if let Err(obstacles) = self.files.finish(late, &mut self.peer) {
                return Done::Failed(obstacles);
            }
        }
        // As late as possible. The target takes the locks after the commit.
        if let Err(obstacles) = self.locks.release(tree) {
            return Done::Failed(obstacles);
        }
        // A slow dump predicts a slow restore. Timing out then would only lengthen the pause.
        self.peer.allow_commit(COMMIT_TIME_FACTOR * self.stats.downtime());
        self.pause.timeline.enter(DowntimeCause::Restore);
        self.stats.enter("commit", self.peer.sent_bytes());
        Done::With(Event::ResidualSent { sections })
    }
}

/// Waits for the sockets' image.
fn encoded(net: PendingNet) -> Result<Vec<u8>, Unsent> {
    let image = net.finish().map_err(|error| Unsent::NotEncoded(error_chain(&error)))?;
    image.map_err(|error| Unsent::NotEncoded(error.to_string()))
}

/// Sends the images of the standard streams and the network, and returns their lengths.
fn send_network(
    peer: &mut Peer,
    net: &[u8],
    stdio: &StdioImage,
    has_sockets: bool,
) -> Result<[(SectionKind, u64); 2], Unsent> {
    let stdio = pack_image(stdio).map_err(|error| Unsent::NotEncoded(error.to_string()))?;
    peer.send_section(SectionKind::Shim, &stdio).map_err(Unsent::Broken)?;
    peer.send_section(SectionKind::Net, net).map_err(Unsent::Broken)?;
    if has_sockets {
        let whole = Message::Section { kind: SectionKind::Net, data: &[] };
        peer.send(&whole).and_then(|()| peer.flush()).map_err(Unsent::Broken)?;
    }
    Ok([(SectionKind::Shim, stdio.len() as u64), (SectionKind::Net, net.len() as u64)])
}
