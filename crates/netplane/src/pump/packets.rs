//! The packet path: reads packets from the TUN device into the stack, and writes outgoing packets to the device.

use std::io;

use netstack::{Checksum, Handled, Instant, RxPacket};
use sys::net::tun;

use super::{BULK_LEN, Pump};
use crate::bridge::Bridge;
use crate::bridge::zero_copy::BATCH;
use crate::capture::pcapng::Direction;
use crate::eth0::forwarder::{self, Amount, Eth0Forwarder, MirrorTo, WHOLE};
use crate::filters::syn_limiter::is_syn;

/// Bytes of packets read per round before sockets are served: enough for batching, but small enough for low latency and
/// for the CPU cache.
const BYTES_PER_ROUND: usize = 512 << 10;
/// Maximum number of consecutive rounds for which ACKs of in-order data are delayed while more packets are queued.
const ROUNDS_PER_ACK: u32 = 4;
/// Minimum size that a packet counts against the round's budget. A round must be able to read more ACKs than it sends
/// packets, or they pile up.
const PACKET_WEIGHT: usize = 2 << 10;

impl Pump {
    pub(super) fn receive_packets(&mut self) {
        if self.slots.is_short() {
            self.bridge.reclaim_slots();
        }
        let mut budget = BYTES_PER_ROUND;
        while budget > 0 && self.tun_readable {
            let count = self.read_batch(&mut budget);
            (0..count).for_each(|place| self.handle_packet(place));
        }
    }

    /// Reads packets until there is none or the batch is full; returns how many.
    fn read_batch(&mut self, budget: &mut usize) -> usize {
        for place in 0..BATCH {
            let buffer = self.slots.buffer(place);
            let received = match self.delivered.pop_front() {
                // Like the device, this truncates a packet that is too long, and the stack then drops it.
                Some(packet) => io::Read::read(&mut packet.as_slice(), buffer),
                None => self.tun.receive(buffer),
            };
            match received {
                Ok(length) => {
                    self.slots.set_length(place, length);
                    *budget = budget.saturating_sub(length.max(PACKET_WEIGHT));
                }
                Err(error) => {
                    self.tun_readable = false;
                    if error.kind() != io::ErrorKind::WouldBlock {
                        tracing::warn!(%error, "can't read the TUN device");
                    }
                    return place;
                }
            }
        }
        BATCH
    }

    /// Handles one packet of the batch.
    fn handle_packet(&mut self, place: usize) {
        let Pump {
            bridge,
            edge,
            forwarder,
            slots,
            captures,
            busy_poll,
            packet_steering,
            cpu_pinning,
            syn_limiter,
            is_flooded,
            clock,
            ..
        } = self;
        let (whole, zero_copy) = slots.packet(place);
        let Some((header_bytes, data)) = whole.split_first_chunk() else {
            return;
        };
        let header = tun::Header::decode(header_bytes);
        let checksum = match header.checksum {
            tun::Checksum::Full => Checksum::Verify,
            tun::Checksum::Partial { .. } | tun::Checksum::Verified => Checksum::Verified,
        };
        let is_bulk = whole.len() >= BULK_LEN;
        if is_bulk {
            busy_poll.note_bulk();
            cpu_pinning.note_bulk();
        }
        let gso_size = header.segmentation.map(|segmentation| segmentation.size);
        if captures.is_on() {
            captures.packet(Direction::In, &[data]);
        }
        if !edge.admits(data, || clock.now()) {
            return;
        }
        if !syn_limiter.admits(data, || clock.now()) {
            *is_flooded = true;
            return;
        }
        if is_syn(data) {
            bridge.sweep_for_syn();
        }
        let handled = bridge.handle_packet(RxPacket { data, checksum, gso_size }, zero_copy);
        if is_bulk && bridge.has_several_zero_copy_sockets() {
            packet_steering.note_bulk();
        }
        if handled == Handled::Foreign {
            pass_to_job(forwarder.as_mut(), bridge, header_bytes, data);
        } else if bridge.packet_sockets.any()
            && let Some(forwarder) = forwarder
        {
            let to =
                if bridge.packet_sockets.any_raw() { forwarder::mirror_target(data) } else { MirrorTo::PacketSockets };
            forwarder.mirror(&[data], to);
        }
        while let Some(packet) = bridge.stack.poll_foreign() {
            pass_to_job(forwarder.as_mut(), bridge, &WHOLE, &packet);
        }
        slots.advance(place);
    }

    /// Tells the stack whether more packets are queued, so that it can delay ACKs. Reports `false` every
    /// [`ROUNDS_PER_ACK`] rounds, so that no sender is starved of ACKs by others.
    pub(super) fn note_more_packets(&mut self) {
        self.rounds_held = if self.tun_readable { (self.rounds_held + 1) % ROUNDS_PER_ACK } else { 0 };
        if let Some(stack) = self.bridge.stack.as_here() {
            stack.set_more_queued(self.rounds_held > 0);
        }
    }

    pub(super) fn transmit(&mut self, now: Instant) {
        while let Some(packet) = self.bridge.stack.poll_transmit(now) {
            if self.captures.is_on() {
                self.captures.packet(Direction::Out, &[packet.header, packet.payload[0], packet.payload[1]]);
            }
            if crate::resolver::is_to_resolver(packet.header) {
                self.resolver.inbox.push_back(packet.to_vec());
                continue;
            }
            if self.bridge.packet_sockets.any()
                && let Some(forwarder) = &mut self.forwarder
            {
                forwarder.mirror(&[packet.header, packet.payload[0], packet.payload[1]], MirrorTo::PacketSockets);
            }
            if packet.payload[0].len() >= BULK_LEN {
                self.busy_poll.note_bulk();
                self.packet_steering.note_bulk();
            }
            self.is_flooded |= self.flood_filter.note_sent(now, packet.header);
            let header = tun::Header {
                checksum: packet.checksum.map_or(tun::Checksum::Full, |checksum| tun::Checksum::Partial {
                    start: checksum.start,
                    offset: checksum.offset,
                }),
                segmentation: packet.gso.map(|gso| tun::Segmentation {
                    size: gso.size,
                    header_len: gso.header_len,
                    v6: gso.v6,
                    ecn: gso.ecn,
                }),
            }
            .encode();
            let parts = [packet.header, packet.payload[0], packet.payload[1]];
            // A write error is treated as packet loss, which TCP retransmits.
            if let Err(error) = self.edge.send(&self.tun, &header, parts, now) {
                if self.refused_packets.is_power_of_two() || self.refused_packets == 0 {
                    tracing::warn!(%error, count = self.refused_packets + 1, "the node refuses the job's packets");
                }
                self.refused_packets += 1;
            }
        }
    }

    /// Forwards packets from the job's `eth0` to the TUN device, or to the home node.
    pub(super) fn send_from_job(&mut self, amount: Amount) {
        let Pump { bridge, forwarder, tun, edge, captures, clock, .. } = self;
        let Some(forwarder) = forwarder else { return };
        forwarder.sends_tcp = bridge.packet_sockets.any();
        match bridge.stack.as_remote() {
            Some(remote) => forwarder.send_outward(amount, captures, &mut |header, packet| {
                remote.send_packet(header, packet);
                Ok(())
            }),
            None => forwarder.send_outward(amount, captures, &mut |header, packet| {
                edge.send(tun, header, [packet, &[], &[]], clock.now())
            }),
        }
    }

    /// Attaches the flood filter if a flood was detected, and rotates its bitmaps when due.
    pub(super) fn update_flood_filter(&mut self, now: Instant) {
        let Pump { bridge, flood_filter, is_flooded, tun, .. } = self;
        let due = flood_filter.due().is_some_and(|due| due <= now);
        if !due && !*is_flooded {
            return;
        }
        let stack = bridge.stack.as_here();
        let flows = stack.as_deref().into_iter().flat_map(|stack| {
            stack.sockets().filter_map(|id| {
                let (local, remote) = stack.tcp_endpoints(id);
                local.zip(remote)
            })
        });
        *is_flooded = false;
        if due {
            flood_filter.rotate(now, tun, flows);
        } else {
            flood_filter.begin(now, tun, flows);
        }
    }
}

/// Passes a non-TCP packet to the job's kernel, through `eth0` or the relay connection.
fn pass_to_job(
    forwarder: Option<&mut Eth0Forwarder>,
    bridge: &mut Bridge,
    header: &[u8; tun::HEADER_LEN],
    packet: &[u8],
) {
    match forwarder {
        Some(forwarder) => forwarder.receive(header, packet),
        None => {
            if let Some((home, _)) = bridge.stack.as_home() {
                home.send_packet(header, packet);
            }
        }
    }
}
