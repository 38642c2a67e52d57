//! Passes on the packets that queue up in the source's TUN device while the job is paused.
//!
//! Once the image is sent, a [`PacketSender`] sends them over the shims' connection, and a [`PacketReceiver`] delivers
//! them when the job runs. That saves the round trip for which [`forward_queued_packets`] has to wait; it forwards only
//! the packets that are still in the device after the commit, so none arrives twice.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use handoff::Timer;
use handoff::source::Extension;
use sys::net::tun::Tun;

use crate::migration::connection::{Arrival, Peer};
use crate::migration::error_chain;
use netplane::{NetPlane, PacketInlet};

/// Buffer size for one packet from the TUN device: 64 KiB and the headers.
const PACKET_BYTES: usize = 80 << 10;
/// Maximum number of packets forwarded after a commit. It exceeds the device's queue length.
const MAX_QUEUED_PACKETS: usize = 20_000;
/// How long after a commit queued packets are still forwarded. Later, their senders have retransmitted them (RFC 6298,
/// 2.1: initially after a second), and they could disturb connections that have closed since.
const MAX_PACKET_AGE: Duration = Duration::from_secs(1);
/// No more packets are sent over the connection once they amount to this many bytes. It is well below the size of the
/// socket buffers, because the target doesn't read while it restores the job.
const MAX_SENT_BYTES: usize = 1 << 20;

/// The source's end: sends packets from a parked plane's TUN device, and keeps copies for an abort.
#[derive(Debug)]
pub struct PacketSender {
    tun: Tun,
    buffer: Vec<u8>,
    copies: Vec<Vec<u8>>,
    /// The number of bytes that may still be sent.
    room: usize,
    first_call: Option<Instant>,
}

impl PacketSender {
    /// Creates a sender for a duplicate of the plane's TUN device.
    pub fn new(tun: OwnedFd) -> PacketSender {
        let buffer = vec![0; PACKET_BYTES];
        PacketSender { tun: tun.into(), buffer, copies: Vec::new(), room: MAX_SENT_BYTES, first_call: None }
    }

    /// Sends the packets that are queued. Returns the device, unless later packets are to stay in it.
    pub fn send_queued(&mut self, peer: &mut Peer) -> Option<BorrowedFd<'_>> {
        // Each frame restarts the target's timer, which must expire to repeat a request to the cluster store.
        if self.first_call.get_or_insert_with(Instant::now).elapsed() >= MAX_PACKET_AGE || self.send(peer).is_err() {
            self.room = 0;
        }
        (self.room > 0).then(|| self.tun.as_fd())
    }

    fn send(&mut self, peer: &mut Peer) -> io::Result<()> {
        let before = self.copies.len();
        while self.room > 0 {
            let packet = match self.tun.receive(&mut self.buffer) {
                Ok(length) => &self.buffer[..length],
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return peer.flush().and(Err(error)),
            };
            self.room = self.room.saturating_sub(packet.len().max(1));
            self.copies.push(packet.to_vec());
            peer.send(&Extension::Packet(packet).message())?;
        }
        if self.copies.len() > before { peer.flush() } else { Ok(()) }
    }

    /// The packets that were taken from the device, in order.
    pub fn into_copies(self) -> Vec<Vec<u8>> {
        self.copies
    }
}

/// The target's end: collects the packets from a [`PacketSender`].
#[derive(Debug, Default)]
pub struct PacketReceiver {
    packets: Vec<Vec<u8>>,
    bytes: usize,
}

impl PacketReceiver {
    /// Keeps a packet, unless the source has sent more than it may.
    pub fn add(&mut self, packet: &[u8]) {
        self.bytes = self.bytes.saturating_add(packet.len().max(1));
        if self.bytes <= MAX_SENT_BYTES + PACKET_BYTES {
            self.packets.push(packet.to_vec());
        }
    }

    /// Delivers the packets that have arrived. Call this after the commit, when no other message matters.
    pub fn deliver_arrived(&mut self, peer: &mut Peer, inlet: &PacketInlet) {
        // The last timer may have expired during the commit.
        if peer.arm(Timer::Commit).is_ok() {
            while self.receive(peer, Instant::now()) {}
        }
        inlet.deliver(std::mem::take(&mut self.packets));
    }

    /// Delivers, in a new thread, the packets that the source sends until it learns of the commit.
    pub fn deliver_rest(mut self, mut peer: Peer, inlet: PacketInlet) {
        let until = Instant::now() + MAX_PACKET_AGE;
        let deliver = move || {
            while self.receive(&mut peer, until) {
                inlet.deliver(std::mem::take(&mut self.packets));
            }
        };
        if let Err(error) = std::thread::Builder::new().name("packets".into()).spawn(deliver) {
            tracing::warn!(%error, "the last packets from the job's former node are lost");
        }
    }

    /// Waits for a packet. Returns `false` if none has come.
    fn receive(&mut self, peer: &mut Peer, until: Instant) -> bool {
        let Some(Arrival::Frame(frame)) = peer.next_unless(None, Some(until)) else { return false };
        let Some(Extension::Packet(packet)) = frame.message().ok().as_ref().and_then(Extension::of) else {
            return false;
        };
        self.add(packet);
        peer.recycle(frame);
        self.bytes <= MAX_SENT_BYTES + PACKET_BYTES
    }
}

/// Retires the net plane of a job that migrated at the time `left`, and writes the packets queued in its TUN device
/// back into the device. The kernel then routes them to the job's new node. Packets that are too old are dropped.
pub fn forward_queued_packets(plane: &NetPlane, left: Instant) {
    let tun = match plane.retire() {
        Ok(tun) => Tun::from(tun),
        Err(error) => {
            return tracing::warn!(error = error_chain(&error), "packets queued in the old TUN device are lost");
        }
    };
    let waited = left.elapsed();
    if waited >= MAX_PACKET_AGE {
        return tracing::warn!(?waited, "packets queued in the old TUN device are too old to be forwarded");
    }
    let mut packets = Vec::new();
    let mut buffer = vec![0; PACKET_BYTES];
    while packets.len() < MAX_QUEUED_PACKETS
        && let Ok(count) = tun.receive(&mut buffer)
    {
        packets.push(buffer[..count].to_vec());
    }
    let total = packets.len();
    let lost = packets.iter().filter(|packet| tun.send(&[io::IoSlice::new(packet)]).is_err()).count();
    tracing::info!(total, lost, "forwarded the queued packets to the job's new node");
}
