//! Forwards the packets that queued up in the old TUN device while the job was paused.

use std::io;
use std::time::{Duration, Instant};

use sys::net::tun::Tun;

use crate::migration::error_chain;
use netplane::NetPlane;

/// Buffer size for one packet from the TUN device: 64 KiB and the headers.
const PACKET_BYTES: usize = 80 << 10;
/// Maximum number of packets forwarded after a commit. It exceeds the device's queue length.
const MAX_QUEUED_PACKETS: usize = 20_000;
/// How long after a commit queued packets are still forwarded. Later, their senders have retransmitted them (RFC 6298,
/// 2.1: initially after a second), and they could disturb connections that have closed since.
const MAX_PACKET_AGE: Duration = Duration::from_secs(1);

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
