//! Forwards the packets that queued up in the old TUN device while the job was paused.

use std::io;
use std::time::{Duration, Instant};

use sys::net::tun::Tun;

use crate::migration::error_chain;
use netplane::NetPlane;

/// The largest packet that a TUN hands out: header and 64 KiB.
const PACKET_BYTES: usize = 80 << 10;
/// Most packets that are written back after a commit; the queue holds fewer.
const MAX_QUEUED_PACKETS: usize = 20_000;
/// How long after a commit waiting packets are still forwarded. Later their senders have retransmitted them (RFC 6298,
/// 2.1: at first after a second), and they would disturb connections that have ended since.
const MAX_PACKET_AGE: Duration = Duration::from_secs(1);

/// Ends the net thread of a job that left at `left`, and writes the packets that waited in its TUN device back into the
/// device: the kernel routes them like new ones, to the job's new node. Packets that have waited too long are dropped.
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
