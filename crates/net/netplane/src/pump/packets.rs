//! The packet path: reads packets from the TUN device into the stack, and writes outgoing packets to the device.

use std::io;

use netstack::{Handled, Instant};
use sys::net::tun;

use super::Pump;
use crate::bridge::Bridge;
use crate::bridge::socket::zero_copy::RoundBudget;
use crate::capture::pcapng::Direction;
use crate::device::{self, BULK_LEN};
use crate::eth0::forwarder::{self, Amount, Eth0Forwarder, MirrorTo, WHOLE};
use crate::filters::syn_limiter::is_syn;

/// Maximum number of consecutive rounds for which ACKs of in-order data are delayed while more packets are queued.
const ROUNDS_PER_ACK: u32 = 4;

impl Pump {
    pub(super) fn receive_packets(&mut self) {
        if self.slots.is_short() {
            self.bridge.reclaim_slots();
        }
        let mut budget = RoundBudget::default();
        while self.tun_readable && !budget.is_spent() {
            let count;
            (count, self.tun_readable) =
                self.slots.read_batch(&mut budget, |buffer| match self.delivered.pop_front() {
                    // Like the device, this truncates a packet that is too long, and the stack then drops it.
                    Some(packet) => io::Read::read(&mut packet.as_slice(), buffer),
                    None => self.tun.receive(buffer),
                });
            for place in 0..count {
                let is_admitted = self.edge.receive(self.slots.packet_mut(place), || self.clock.now());
                self.handle_packet(place, is_admitted);
            }
        }
    }

    /// Handles the packets that the edge has returned to the job.
    pub(super) fn receive_returned(&mut self) {
        while !self.edge.returned.is_empty() {
            if self.slots.is_short() {
                self.bridge.reclaim_slots();
            }
            let (count, _) = self.slots.read_batch(&mut RoundBudget::default(), |buffer| {
                let packet = self.edge.returned.pop_front().ok_or(io::ErrorKind::WouldBlock)?;
                io::Read::read(&mut packet.as_slice(), buffer)
            });
            (0..count).for_each(|place| self.handle_packet(place, true));
        }
    }

    /// Handles one packet of the batch. One that isn't admitted is only captured.
    fn handle_packet(&mut self, place: usize, is_admitted: bool) {
        let Pump {
            bridge,
            kernel,
            forwarder,
            slots,
            captures,
            busy_poll,
            packet_steering,
            cpu_pinning,
            syn_limiter,
            flood_filter,
            cookies,
            is_flooded,
            clock,
            ..
        } = self;
        let (whole, zero_copy) = slots.packet(place);
        let Some((header_bytes, packet)) = device::received(whole) else {
            return;
        };
        let data = packet.data;
        let is_bulk = whole.len() >= BULK_LEN;
        if is_bulk {
            busy_poll.note_bulk();
            cpu_pinning.note_bulk();
        }
        if captures.is_on() {
            captures.packet(Direction::In, &[data]);
        }
        if !is_admitted {
            return;
        }
        if kernel.is_none() && !syn_limiter.admits(data, || clock.now()) {
            *is_flooded = true;
            return;
        }
        if is_syn(data) {
            cookies.note_syn(data);
            bridge.sweep_for_syn();
        }
        let connections = |bridge: &mut Bridge| bridge.stack.as_here().map(|stack| stack.connection_count());
        let before = connections(bridge);
        let handled = bridge.handle_packet(packet, zero_copy);
        if connections(bridge) > before {
            syn_limiter.refund();
            flood_filter.refund();
        }
        if is_bulk && bridge.has_several_zero_copy_sockets() {
            packet_steering.note_bulk();
        }
        if handled == Handled::Foreign {
            if kernel.iter_mut().zip(bridge.stack.as_here()).all(|(kernel, stack)| kernel.adopt_handshake(stack)) {
                pass_to_job(forwarder.as_mut(), bridge, header_bytes, data);
            }
        } else if bridge.packet_sockets.any()
            && let Some(forwarder) = forwarder
        {
            let to =
                if bridge.packet_sockets.any_raw() { forwarder::mirror_target(data) } else { MirrorTo::PacketSockets };
            forwarder.mirror(&[data], to);
        }
        slots.advance(place);
        self.pass_foreign();
    }

    /// Passes the non-TCP packets that the stack has queued to the job's kernel.
    pub(super) fn pass_foreign(&mut self) {
        while let Some(packet) = self.bridge.stack.poll_foreign() {
            pass_to_job(self.forwarder.as_mut(), &mut self.bridge, &WHOLE, &packet);
        }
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
            let (header, parts) = device::to_send(&packet);
            // A write error is treated as packet loss, which TCP retransmits.
            if let Err(error) = self.edge.send(&self.tun, &header, parts, now) {
                if self.refused_packets.is_power_of_two() || self.refused_packets == 0 {
                    tracing::warn!(%error, count = self.refused_packets + 1, "the node refuses the job's packets");
                }
                self.refused_packets += 1;
            }
            self.is_flooded |=
                self.kernel.is_none() && self.flood_filter.note_sent(now, self.edge.as_sent(packet.header));
        }
    }

    /// Forwards packets from the job's `eth0` to the TUN device, or to the home node.
    pub(super) fn send_from_job(&mut self, amount: Amount) {
        let Pump { bridge, forwarder, tun, edge, kernel, captures, clock, .. } = self;
        let Some(forwarder) = forwarder else { return };
        forwarder.sends_tcp = kernel.is_some() || bridge.packet_sockets.any();
        match bridge.stack.as_remote() {
            Some(remote) => forwarder.send_outward(amount, captures, &mut |header, packet| {
                remote.send_packet(header, packet);
                Ok(())
            }),
            None => forwarder.send_outward(amount, captures, &mut |header, packet| {
                let now = clock.now();
                if let (Some(kernel), Some(stack)) = (&mut *kernel, bridge.stack.as_here())
                    && !super::shortcut::note_outgoing(kernel, stack, edge, packet, now)
                {
                    return Ok(());
                }
                edge.send(tun, header, [packet, &[], &[]], now)
            }),
        }
    }

    /// Lets eBPF programs respond to SYNs during a flood, unless a capture or a packet socket would miss those packets.
    /// They know neither the ingress policy nor the node's firewall.
    pub(super) fn update_cookies(&mut self, now: Instant, is_observed: bool) {
        if self.edge.judges_syns_itself() {
            return self.cookies.detach();
        }
        if let Some(stack) = self.bridge.stack.as_here()
            && !is_observed
            && self.syn_limiter.suspects_flood(now)
            && self.cookies.has_candidate(now, stack)
        {
            self.flood_filter.track(now, stack.flows().chain(self.edge.outer_connections()));
        }
        match (self.flood_filter.known_flows(), self.bridge.stack.as_here()) {
            (Some(_), _) if is_observed => self.cookies.suspend(),
            (Some(flows), Some(stack)) => self.cookies.update(now, stack, &self.tun, flows, &self.edge.rules),
            _ => self.cookies.detach(),
        }
    }

    /// Attaches the flood filter if a flood was detected, and rotates its bitmaps when due.
    pub(super) fn update_flood_filter(&mut self, now: Instant) {
        let Pump { bridge, flood_filter, is_flooded, tun, edge, .. } = self;
        let due = flood_filter.due().is_some_and(|due| due <= now);
        if !due && !*is_flooded {
            return;
        }
        let stack = bridge.stack.as_here();
        let flows = stack.as_deref().into_iter().flat_map(netstack::Stack::flows).chain(edge.outer_connections());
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
