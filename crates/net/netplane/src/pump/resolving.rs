//! Passes packets between the job and its resolver.

use netstack::{Checksum, Instant, RxPacket};

use super::Pump;
use crate::capture::pcapng::Direction;
use crate::eth0::forwarder::{Eth0Forwarder, WHOLE};
use crate::home::Packet;
use crate::resolver::{Resolver, ResolverImage, is_segment_of_resolver, is_to_resolver};

/// Delivers a packet that the job's home node has relayed.
pub(super) fn from_home(forwarder: &mut Eth0Forwarder, resolver: &mut Resolver, (header, packet): Packet) {
    if is_to_resolver(&packet) { resolver.inbox.push_back(packet) } else { forwarder.receive(&header, &packet) }
}

/// A packet of the resolver, for the job's stack.
pub(super) fn received(data: &[u8]) -> RxPacket<'_> {
    RxPacket { data, checksum: Checksum::Verified, gso_size: None }
}

impl Pump {
    /// Serves the resolver if it has work.
    pub(super) fn serve_resolver(&mut self, now: Instant) {
        self.collect_queries();
        if self.resolver.due().is_none_or(|due| due > now) {
            return;
        }
        // The resolver forwards queries, so it would be a path around an egress policy.
        self.resolver.inbox.retain(|packet| self.edge.may_leave(packet, now));
        if let Some((home, _)) = self.bridge.stack.as_home() {
            self.resolver.inbox.drain(..).for_each(|packet| home.send_packet(&WHOLE, &packet));
        }
        for packet in self.resolver.serve(now) {
            if self.captures.is_on() {
                self.captures.packet(Direction::In, &[&packet]);
            }
            if !is_segment_of_resolver(&packet) || self.kernel.is_some() {
                self.forwarder.iter_mut().for_each(|forwarder| forwarder.receive(&WHOLE, &packet));
            } else if let Some(remote) = self.bridge.stack.as_remote() {
                remote.send_packet(&WHOLE, &packet);
            } else if let Some(stack) = self.bridge.stack.as_here() {
                stack.handle_packet(now, received(&packet));
            }
        }
        if self.captures.is_on() {
            self.captures.flush();
        }
        self.serve(now);
        self.transmit(now);
    }

    pub(super) fn freeze_resolver(&mut self, now: Instant) -> ResolverImage {
        self.collect_queries();
        self.resolver.freeze(now)
    }

    fn collect_queries(&mut self) {
        if let Some(forwarder) = &mut self.forwarder {
            self.resolver.inbox.extend(forwarder.to_resolver.drain(..));
        }
    }
}
