//! Lanes: parallel connections for memory, so that several CPUs compress and encrypt it.
//!
//! For each batch that it gives to a lane, the source sends a marker on the main connection. The target replaces each
//! marker by that lane's next frame, so it sees all messages in the order in which they were sent.

use std::io;
use std::net::{Shutdown, TcpStream};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use checkpoint::MemoryChunk;
use crossbeam::channel::{self, Receiver, RecvTimeoutError, SendTimeoutError, Sender};
use handoff::message::Message;
use handoff::{Limits, Timer};
use identity::LinkEnd;

use super::batch::{self, Batch};
use super::extension::{LANES, ON_LANE};
use super::{Arrival, Frame, Peer};

/// The most lanes that a target accepts.
const LANES_MAX: u64 = 16;
/// The batches that may wait for each lane, on either side.
const DEPTH: usize = 1;
/// Smaller amounts are quicker on the main connection.
const LANE_BYTES_MIN: usize = 128 << 10;
/// How often a wait for a lane checks whether the main connection has ended.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// Shuts a lane's connection down when it is dropped, which ends the lane's thread.
#[derive(Debug)]
struct Closer(TcpStream);

impl Drop for Closer {
    fn drop(&mut self) {
        // The connection may already be broken.
        let _ = self.0.shutdown(Shutdown::Both);
    }
}

/// The source's lanes. Without any, all memory takes the main connection.
#[derive(Debug, Default)]
pub struct Outgoing {
    /// Each lane's queue, and the batches that it has sent, for reuse.
    lanes: Vec<(Sender<Batch>, Receiver<Batch>, Closer)>,
    next: usize,
}

impl Outgoing {
    /// Starts a lane on each link, and announces them on the main connection.
    ///
    /// # Errors
    /// As write(2), or a thread can't be started.
    pub fn open(links: Vec<LinkEnd>, main: &mut Peer) -> io::Result<Outgoing> {
        let mut lanes = Vec::new();
        for (index, link) in (0..).zip(links) {
            let peer = Peer::new(link.client(), Limits::default())?;
            let closer = Closer(peer.connection()?);
            let ((queue, batches), (recycle, spent)) = (channel::bounded(DEPTH), channel::unbounded());
            let sent_bytes = Arc::clone(&main.lane_bytes);
            thread::Builder::new().name("lane".into()).spawn(move || {
                if let Err(error) = send_all(peer, index, &batches, &recycle, &sent_bytes) {
                    tracing::debug!(%error, index, "a parallel connection has ended");
                }
            })?;
            lanes.push((queue, spent, closer));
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
            self.next = (self.next + 1) % self.lanes.len();
            let (queue, spent, _) = &self.lanes[self.next];
            let mut batch = spent.try_recv().unwrap_or_default();
            batch.fill(&group);
            loop {
                batch = match queue.send_timeout(batch, CHECK_INTERVAL) {
                    Ok(()) => break,
                    Err(SendTimeoutError::Timeout(batch)) if !has_ended(main) => batch,
                    Err(_) => return Err(broken()),
                };
            }
            main.send_pages(ON_LANE, self.next as u64, &[]).and_then(|()| main.flush())?;
        }
        Ok(())
    }
}

fn send_all(
    mut peer: Peer,
    index: u64,
    batches: &Receiver<Batch>,
    recycle: &Sender<Batch>,
    sent_bytes: &AtomicU64,
) -> io::Result<()> {
    peer.send_pages(LANES, index, &[])?;
    peer.flush()?;
    peer.arm(Timer::Precopy)?;
    for batch in batches {
        let is_link_limited = peer.queue.regulate(peer.link.get_ref())?;
        peer.write_batch(&batch, is_link_limited).and_then(|()| peer.flush())?;
        sent_bytes.fetch_add(std::mem::take(&mut peer.sent_bytes), Ordering::Relaxed);
        // The migration may have ended.
        let _ = recycle.send(batch);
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
                (Some(count), _) => self.open(count, &accept).map(|()| None),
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

    /// Reuses the buffer of the latest frame.
    pub fn recycle(&mut self, frame: Frame, main: &mut Peer) {
        match self.origin {
            Some(lane) => drop(self.lanes[lane].1.send(frame)),
            None => main.recycle(frame),
        }
    }

    fn open(&mut self, count: u64, accept: &dyn Fn() -> Option<LinkEnd>) -> io::Result<()> {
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
        for (expected, (index, peer)) in (0..).zip(peers) {
            if index != Some(expected) {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "a parallel connection has the wrong index"));
            }
            let closer = Closer(peer.connection()?);
            let ((queue, frames), (recycle, spent)) = (channel::bounded(DEPTH), channel::unbounded());
            thread::Builder::new().name("lane".into()).spawn(move || receive_all(peer, &queue, &spent))?;
            self.lanes.push((frames, recycle, closer));
        }
        Ok(())
    }

    fn take(&mut self, index: u64, main: &Peer) -> io::Result<Frame> {
        let index = usize::try_from(index).ok().filter(|index| *index < self.lanes.len()).ok_or_else(broken)?;
        loop {
            match self.lanes[index].0.recv_timeout(CHECK_INTERVAL) {
                Ok(frame) => {
                    self.origin = Some(index);
                    return Ok(frame);
                }
                Err(RecvTimeoutError::Timeout) if !has_ended(main) && main.deadline > std::time::Instant::now() => {}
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

/// Whether either side has shut the main connection down, in either direction.
fn has_ended(main: &Peer) -> bool {
    !sys::fd::readiness(main.link.get_ref().as_fd(), sys::libc::POLLRDHUP).is_ok_and(|events| events == 0)
}

fn broken() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "a parallel connection for memory has failed")
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::os::fd::OwnedFd;
    use std::sync::Mutex;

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
            let mut next = |lanes: &mut Incoming| lanes.next(&mut target, || accepted.lock().unwrap().pop());
            for number in 0..40 {
                let Arrival::Frame(frame) = next(&mut lanes) else { panic!("frame {number} is missing") };
                assert!(frame.payload().ends_with(&vec![number; size(number)]), "frame {number}");
            }
            drop(sender.join().unwrap());
            assert!(lanes.take(0, &target).is_err() && lanes.take(3, &target).is_err());
        });
    }
}
