//! The pause: stops the job and sends its remaining state (the residual), and then the packets that arrive for it.

use std::io;
use std::time::{Duration, Instant};

use handoff::message::{Message, SectionKind};
use handoff::source::{Event, Extension};

use super::time_limit::{self, TimeLimit};
use super::{Done, Driver, blocked, explanation, failed, gone};
use crate::daemon;
use crate::job::Externals;
use crate::migration::connection::{Arrival, Peer};
use crate::migration::queued_packets::PacketSender;
use crate::migration::{error_chain, pack_image};
use crate::stdio::StdioImage;
use api::{Obstacle, SocketPlacement};
use netplane::{NetPlane, PendingFreeze};

/// The commit timeout is at least this multiple of the downtime so far. PostgreSQL takes three times as long to restore
/// as to dump.
const COMMIT_TIME_FACTOR: u32 = 8;
/// Sending an image of up to this size takes less time than starting a thread for it.
const SMALL_IMAGE_BYTES: usize = 64 << 10;

/// The sockets' image, which the net thread takes and encodes.
pub(super) type PendingNet = PendingFreeze<Result<Vec<u8>, codec::Error>>;

/// Why the sockets' image was not sent.
enum Unsent {
    NotEncoded(String),
    /// The connection broke.
    Broken(io::Error),
}

/// The state of the pause, other than the job's.
#[derive(Debug)]
pub(super) struct Pause {
    max_downtime: Option<Duration>,
    /// Set from the freeze until the target requests ownership.
    limit: Option<TimeLimit>,
    packets: Option<PacketSender>,
}

impl Pause {
    pub fn new(max_downtime: Option<Duration>) -> Pause {
        Pause { max_downtime, limit: None, packets: None }
    }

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
        let limit = self.pause.max_downtime.unwrap_or_default();
        // The limit begins slightly before the freeze.
        let used = self.stats.downtime().max(if self.pause.is_overdue() { limit } else { Duration::ZERO });
        let mut obstacle = time_limit::exceeded(limit, used, self.stats.phase());
        obstacle.message += &explanation::predicted(self.precopy.largest_part);
        vec![obstacle]
    }

    /// Replaces the result of a step if the limit has passed, which may be why the step failed. A permanent obstacle of
    /// the job's is kept.
    fn unless_overdue(&self, done: Done) -> Done {
        let may_be_timeout =
            |obstacle: &Obstacle| obstacle.transient || ["failed", "files_too_slow"].contains(&obstacle.code.as_str());
        match done {
            Done::Failed(obstacles) if !obstacles.iter().all(may_be_timeout) => Done::Failed(obstacles),
            _ if self.pause.is_overdue() => Done::Failed(self.overdue()),
            done => done,
        }
    }

    /// Starts the limit on the downtime. `acknowledged` is no earlier than the arrival of the last `RoundAck`.
    fn begin_limit(&mut self, acknowledged: Instant) -> io::Result<()> {
        let Some(max_downtime) = self.pause.max_downtime else { return Ok(()) };
        let limit = TimeLimit::begin(max_downtime, self.peer.connection()?)?;
        let deadline = self.pause.limit.insert(limit).deadline;
        self.files.set_deadline(deadline);
        self.tree.iter_mut().for_each(|tree| tree.set_deadline(deadline));
        if self.peer.features().takes_packets {
            self.peer.send(&Extension::TimeLimit(deadline - acknowledged).message())?;
        }
        Ok(())
    }

    fn stop_job(&mut self) -> Done {
        let acknowledged = Instant::now();
        if let Err(reason) = daemon::check(&self.job.shared.file.control) {
            let remedy = "repeat the command when the daemon and the cluster store respond again; see migd doctor";
            return Done::Failed(vec![Obstacle::new("store_unavailable", reason).remedy(remedy.to_owned())]);
        }
        if self.sends_sockets() && self.peer.features().takes_packets {
            // Without it, the packets are forwarded after the commit.
            self.pause.packets = self.job.plane.tun().ok().map(PacketSender::new);
        }
        if let Err(error) = self.begin_limit(acknowledged).and_then(|()| self.peer.flush()) {
            return Done::Broken(error);
        }
        self.stats.enter("freeze", self.peer.sent_bytes());
        self.job.shared.each_cgroup(host::cgroups::JobCgroup::lift_cpu_limit);
        self.stats.stop(self.peer.sent_bytes());
        let Some(tree) = &mut self.tree else { return gone() };
        if let Err(error) = tree.freeze() {
            return blocked(&error);
        }
        self.files.begin_last_round();
        // Query the net thread first: it can't respond while it freezes the sockets.
        let externals = self.job.externals();
        let stays = self.sockets == SocketPlacement::Home;
        let net = match self.job.plane.begin_freeze_with(stays, self.precopied, |image| image.to_bytes()) {
            Ok(net) => net,
            Err(error) => return failed(error_chain(&error)),
        };
        let frozen = self.job.stdio.freeze(&self.job.sandbox).and_then(|mut image| {
            image.containers = self.job.shared.containers.freeze(&self.job.sandbox)?;
            Ok(image)
        });
        let stdio = match frozen {
            Ok(stdio) => stdio,
            Err(error) => return failed(format!("the job's standard streams: {error}")),
        };
        self.frozen = Some((net, stdio, externals));
        Done::With(Event::Frozen)
    }

    fn send_residual_of(
        &mut self,
        tree: &mut checkpoint::Source,
        net: PendingNet,
        stdio: &StdioImage,
        externals: &Externals,
    ) -> Done {
        // These flags decide what a child sees; random number generators detect a fork by them.
        if externals.fork_advice_calls != self.precopy.fork_advice_calls {
            tree.forget_mapping_flags();
        }
        let mut sink = self.sink(None);
        let memory = tree.dump_memory(&mut sink);
        if let Some(error) = sink.broken.take() {
            return Done::Broken(error);
        }
        let memory = match memory {
            Ok(memory) => memory,
            Err(error) => return blocked(&error),
        };
        if let Err(done) = self.leave_pages(tree, &memory) {
            return done;
        }
        // All output must arrive before the image of the standard streams, from which the target continues the log.
        if let Err(error) = self.send_output() {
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
        let (sent, image) = if is_quick {
            (send(), tree.dump_rest(externals, memory))
        } else {
            std::thread::scope(|scope| {
                let sent = scope.spawn(send);
                let image = tree.dump_rest(externals, memory);
                let panicked = |_| Err(Unsent::NotEncoded("the thread that sends the sockets panicked".to_owned()));
                (sent.join().unwrap_or_else(panicked), image)
            })
        };
        if image.is_ok() {
            self.stats.enter("residual", self.peer.sent_bytes());
        }
        let mut sections = match sent {
            Ok(sections) => sections.to_vec(),
            Err(Unsent::Broken(error)) => return Done::Broken(error),
            Err(Unsent::NotEncoded(reason)) => return failed(reason),
        };
        let image = image.and_then(|mut image| tree.add_pending_events(&mut image).map(|()| image));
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
        // A slow dump predicts a slow restore. Timing out then would only lengthen the pause.
        self.peer.allow_commit(COMMIT_TIME_FACTOR * self.stats.downtime());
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
