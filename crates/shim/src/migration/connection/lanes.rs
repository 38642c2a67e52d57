//! Lanes: parallel connections for memory, so that several CPUs read, compress, encrypt and write it.
//!
//! For each batch that it gives to a lane, the source sends a marker on the main connection. The target replaces each
//! marker by that lane's next frame, so it sees all messages in the order in which they were sent. It checks each
//! batch, and has the lane's [placer](super::placers) write it. A message on the main connection waits for those writes.

use std::net::{Shutdown, TcpStream};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{io, thread};

use checkpoint::MemoryChunk;
use checkpoint_memory::{Placement, UnreadBatch};
use checkpoint_model::ranges::Span;
use crossbeam::channel::{self, Receiver, RecvTimeoutError, SendTimeoutError, Sender};
use handoff::message::Message;
use handoff::{Limits, Timer};
use identity::LinkEnd;

use super::batch::{self, Batch};
use super::extension::{LANES, ON_LANE};
use super::placers::Placers;
use super::{Arrival, Frame, Peer};

/// The most lanes that a target accepts.
const LANES_MAX: u64 = 16;
/// The batches that may wait for each lane, on either side.
const DEPTH: usize = 1;
/// Smaller amounts are quicker on the main connection.
const LANE_BYTES_MIN: usize = 128 << 10;
/// How often a wait for a lane checks whether the main connection has ended.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// Several BBR flows overflow a short queue, so an idle connection beside them loses many keepalive probes.
const DISTANT_KEEPALIVE_PROBES: u32 = 15;

/// Shuts a lane's connection down when it is dropped, which ends the lane's thread.
#[derive(Debug)]
struct Closer(Arc<TcpStream>);

impl Drop for Closer {
    fn drop(&mut self) {
        // The connection may already be broken.
        let _ = self.0.shutdown(Shutdown::Both);
    }
}

/// The source's lanes. Without any, all memory takes the main connection.
#[derive(Debug, Default)]
pub struct Outgoing {
    lanes: Vec<Lane>,
    next: usize,
}

#[derive(Debug)]
struct Lane {
    queue: Sender<Work>,
    /// The batches that it has sent, for reuse.
    spent: Receiver<Batch>,
    /// One message for each [`Work::Read`] whose pages it has read, and the number of those still to come.
    reads: (Receiver<()>, usize),
    _closer: Closer,
}

/// The content of one frame.
enum Work {
    Send(Batch),
    Read(UnreadBatch),
}

impl Outgoing {
    /// Starts a lane on each link, and announces them on the main connection.
    ///
    /// # Errors
    /// As write(2), or a thread can't be started.
    pub fn open(links: Vec<LinkEnd>, main: &mut Peer) -> io::Result<Outgoing> {
        let mut lanes = Vec::new();
        let peers = links.into_iter().map(|link| Peer::new(link.client(), Limits::default()));
        for (index, (peer, closer)) in (0..).zip(join(peers.collect::<io::Result<_>>()?, main)?) {
            let ((queue, batches), (recycle, spent)) = (channel::bounded(DEPTH), channel::unbounded());
            let (sent_bytes, (has_read, reads)) = (Arc::clone(&main.lane_bytes), channel::unbounded());
            thread::Builder::new().name("lane".into()).spawn(move || {
                if let Err(error) = send_all(peer, index, &batches, (&recycle, &has_read), &sent_bytes) {
                    tracing::debug!(%error, index, "a parallel connection has ended");
                }
            })?;
            lanes.push(Lane { queue, spent, reads: (reads, 0), _closer: closer });
        }
        if !lanes.is_empty() {
            main.send_pages(LANES, lanes.len() as u64, &[]).and_then(|()| main.flush())?;
        }
        Ok(Outgoing { lanes, next: 0 })
    }

    /// Sends runs of pages.
    ///
    /// # Errors
    /// A connection has failed.
    pub fn send(&mut self, chunks: &[MemoryChunk<'_>], main: &mut Peer) -> io::Result<()> {
        if self.lanes.is_empty() || chunks.iter().map(|chunk| chunk.data.len()).sum::<usize>() < LANE_BYTES_MIN {
            return main.send_memory(chunks);
        }
        for group in batch::groups(chunks) {
            let mut batch = self.lanes[self.next].spent.try_recv().unwrap_or_default();
            batch.fill(&group);
            self.queue(Work::Send(batch), main)?;
        }
        Ok(())
    }

    /// See [`checkpoint::MemorySink::delegate`].
    ///
    /// # Errors
    /// A connection has failed.
    pub fn delegate(&mut self, batch: UnreadBatch, main: &mut Peer) -> io::Result<Option<UnreadBatch>> {
        if self.lanes.is_empty() || batch.bytes() < LANE_BYTES_MIN {
            return Ok(Some(batch));
        }
        self.lanes[self.next].reads.1 += 1;
        self.queue(Work::Read(batch), main).map(|()| None)
    }

    /// See [`checkpoint::MemorySink::await_reads`].
    ///
    /// # Errors
    /// A connection has failed.
    pub fn await_reads(&mut self, main: &Peer) -> io::Result<()> {
        for Lane { reads: (reads, awaited), .. } in &mut self.lanes {
            while *awaited > 0 {
                match reads.recv_timeout(CHECK_INTERVAL) {
                    Ok(()) => *awaited -= 1,
                    Err(RecvTimeoutError::Timeout) if !has_ended(main) => {}
                    Err(_) => return Err(broken()),
                }
            }
        }
        Ok(())
    }

    fn queue(&mut self, mut work: Work, main: &mut Peer) -> io::Result<()> {
        let lane = self.next;
        self.next = (lane + 1) % self.lanes.len();
        loop {
            work = match self.lanes[lane].queue.send_timeout(work, CHECK_INTERVAL) {
                Ok(()) => return main.send_pages(ON_LANE, lane as u64, &[]).and_then(|()| main.flush()),
                Err(SendTimeoutError::Timeout(work)) if !has_ended(main) => work,
                Err(_) => return Err(broken()),
            };
        }
    }
}

fn send_all(
    mut peer: Peer,
    index: u64,
    queue: &Receiver<Work>,
    (recycle, has_read): (&Sender<Batch>, &Sender<()>),
    sent_bytes: &AtomicU64,
) -> io::Result<()> {
    peer.send_pages(LANES, index, &[])?;
    peer.flush()?;
    peer.arm(Timer::Precopy)?;
    let (mut buffer, mut batch) = (Vec::new(), Batch::default());
    for work in queue {
        // The responses fail only if the migration has ended.
        match work {
            Work::Send(next) => drop(recycle.send(std::mem::replace(&mut batch, next))),
            Work::Read(unread) => {
                // Even an empty batch is sent, because its marker has been.
                batch.fill(&unread.read(&mut buffer));
                let _ = has_read.send(());
            }
        }
        let is_link_limited = peer.queue.regulate(peer.link.get_ref())? && batch.runs() > 0;
        peer.write_batch(&batch, is_link_limited).and_then(|()| peer.flush())?;
        sent_bytes.fetch_add(std::mem::take(&mut peer.sent_bytes), Ordering::Relaxed);
    }
    Ok(())
}

/// The target's lanes.
#[derive(Debug, Default)]
pub struct Incoming {
    /// Each lane's frames, and the path on which their buffers return.
    lanes: Vec<(Receiver<Frame>, Sender<Frame>, Closer)>,
    /// The lane of the latest frame.
    origin: Option<usize>,
    placers: Placers,
}

impl Incoming {
    /// Waits for the source's next frame, on whichever connection. `accept` waits for the connection of a lane.
    pub fn next(&mut self, main: &mut Peer, accept: impl Fn() -> Option<LinkEnd>) -> Arrival {
        self.origin = None;
        loop {
            let frame = match main.next() {
                Arrival::Frame(frame) => frame,
                other => return other,
            };
            let result = match (frame.pages_address(LANES), frame.pages_address(ON_LANE)) {
                (Some(count), _) => self.open(count, main, &accept).map(|()| None),
                (_, Some(index)) => self.take(index, main).map(Some),
                _ => return Arrival::Frame(frame),
            };
            main.recycle(frame);
            match result {
                Ok(Some(frame)) => return Arrival::Frame(frame),
                Ok(None) => {}
                Err(error) => return Arrival::End(error.to_string()),
            }
        }
    }

    /// Whether the latest frame has come on a lane.
    pub fn has_carried_latest(&self) -> bool {
        self.origin.is_some()
    }

    /// Has the latest frame's lane write its batch, whose pages lie within `extent`.
    ///
    /// # Errors
    /// An earlier write has failed.
    pub fn place(&mut self, frame: Frame, placement: Placement, extent: Span) -> io::Result<()> {
        self.placers.place(self.origin.ok_or_else(broken)?, frame, placement, extent)
    }

    /// Waits for the writes of [`Incoming::place`].
    ///
    /// # Errors
    /// One has failed.
    pub fn await_writes(&mut self) -> io::Result<()> {
        self.placers.finish()
    }

    /// Reuses the buffer of the latest frame.
    pub fn recycle(&mut self, frame: Frame, main: &mut Peer) {
        match self.origin {
            Some(lane) => drop(self.lanes[lane].1.send(frame)),
            None => main.recycle(frame),
        }
    }

    fn open(&mut self, count: u64, main: &mut Peer, accept: &dyn Fn() -> Option<LinkEnd>) -> io::Result<()> {
        if count > LANES_MAX || !self.lanes.is_empty() {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "too many parallel connections"));
        }
        let mut peers = Vec::new();
        for _ in 0..count {
            let mut peer = Peer::new(accept().ok_or_else(broken)?.server(), Limits::default())?;
            let Arrival::Frame(first) = peer.next() else { return Err(broken()) };
            peers.push((first.pages_address(LANES), peer));
        }
        peers.sort_by_key(|(index, _)| *index);
        if (0..).zip(&peers).any(|(expected, (index, _))| *index != Some(expected)) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "a parallel connection has the wrong index"));
        }
        for (peer, closer) in join(peers.into_iter().map(|(_, peer)| peer).collect(), main)? {
            let ((queue, frames), (recycle, spent)) = (channel::bounded(DEPTH), channel::unbounded());
            thread::Builder::new().name("lane".into()).spawn(move || receive_all(peer, &queue, &spent))?;
            self.placers.add_lane(recycle.clone())?;
            self.lanes.push((frames, recycle, closer));
        }
        Ok(())
    }

    fn take(&mut self, index: u64, main: &mut Peer) -> io::Result<Frame> {
        let index = usize::try_from(index).ok().filter(|index| *index < self.lanes.len()).ok_or_else(broken)?;
        loop {
            match self.lanes[index].0.recv_timeout(CHECK_INTERVAL) {
                Ok(frame) => {
                    self.origin = Some(index);
                    return Ok(frame);
                }
                Err(RecvTimeoutError::Timeout) if !has_ended(main) && !main.has_timed_out() => {}
                Err(_) => return Err(broken()),
            }
        }
    }
}

fn receive_all(mut peer: Peer, queue: &Sender<Frame>, spent: &Receiver<Frame>) {
    // A lane may be idle for any time. The main connection has the timeouts.
    while peer.arm(Timer::Precopy).is_ok() {
        if let Ok(frame) = spent.try_recv() {
            peer.recycle(frame);
        }
        match peer.next() {
            Arrival::Frame(frame) => {
                if queue.send(frame).is_err() {
                    return;
                }
            }
            Arrival::Timeout(_) => {}
            Arrival::End(_) => return,
        }
    }
}

impl Frame {
    /// The address, if this is a `Pages` frame with this process number.
    pub(super) fn pages_address(&self, process: u32) -> Option<u64> {
        // Test the number first, so that other frames aren't checksummed twice.
        match self.payload().starts_with(&process.to_be_bytes()).then(|| self.message())? {
            Ok(Message::Pages { address, .. }) => Some(address),
            _ => None,
        }
    }
}

/// Makes the progress of any lane count for all connections. Returns each lane with its closer.
fn join(mut lanes: Vec<Peer>, main: &mut Peer) -> io::Result<Vec<(Peer, Closer)>> {
    let closers = lanes.iter().map(|lane| Ok(Closer(Arc::new(lane.connection()?)))).collect::<io::Result<Vec<_>>>()?;
    for peer in lanes.iter_mut().chain([main]) {
        if peer.is_distant() {
            rustix::net::sockopt::set_tcp_keepcnt(peer.link.get_ref(), DISTANT_KEEPALIVE_PROBES)?;
        }
        peer.traffic.lanes.0 = closers.iter().map(|closer| Arc::downgrade(&closer.0)).collect();
    }
    Ok(lanes.into_iter().zip(closers).collect())
}

/// Whether either side has shut the main connection down, in either direction.
fn has_ended(main: &Peer) -> bool {
    !sys::fd::readiness(main.link.get_ref().as_fd(), sys::libc::POLLRDHUP).is_ok_and(|events| events == 0)
}

fn broken() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "a parallel connection for memory has failed")
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use std::net::TcpListener;
    use std::os::fd::OwnedFd;

    use super::*;

    fn ends() -> (LinkEnd, LinkEnd) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let source = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        (OwnedFd::from(source).into(), OwnedFd::from(listener.accept().unwrap().0).into())
    }

    #[test]
    fn messages_keep_their_order_across_lanes_and_a_broken_lane_ends_the_connection() {
        let (source, target) = ends();
        let [mut source, mut target] = [source, target].map(|end| Peer::new(end.client(), Limits::default()).unwrap());
        let (opened, accepted): (Vec<_>, Vec<_>) = (0..3).map(|_| ends()).unzip();
        // The target accepts the lanes in reverse order.
        let accepted = Mutex::new(accepted);
        let size = |number: u8| if number.is_multiple_of(4) { 4096 } else { LANE_BYTES_MIN };
        thread::scope(|scope| {
            let sender = scope.spawn(|| {
                let mut lanes = Outgoing::open(opened, &mut source).unwrap();
                for number in 0..40 {
                    let chunk = MemoryChunk { process: 2, address: 0, data: &vec![number; size(number)] };
                    lanes.send(&[chunk], &mut source).unwrap();
                }
                lanes
            });
            let mut lanes = Incoming::default();
            let mut next = |lanes: &mut Incoming| lanes.next(&mut target, || accepted.lock().pop());
            for number in 0..40 {
                let Arrival::Frame(frame) = next(&mut lanes) else { panic!("frame {number} is missing") };
                assert!(frame.payload().ends_with(&vec![number; size(number)]), "frame {number}");
            }
            drop(sender.join().unwrap());
            assert!(lanes.take(0, &mut target).is_err() && lanes.take(3, &mut target).is_err());
        });
    }
}
