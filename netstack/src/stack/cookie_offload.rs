//! Lets a driver respond to SYNs with the stack's cookies, without passing them to the stack.

use std::net::{IpAddr, SocketAddr};

use super::Stack;
use super::receive::offer;
use super::socket::{Kind, Socket};
use crate::tcp::{Env, cookie, default_mss, timestamp};
use crate::tuple::Tuple;
use crate::{Instant, TcpOptions};

/// The parameters of a listener's stateless SYN-ACKs. They contain secrets of the stack.
///
/// `H(key, local port, remote port, extra)` is SipHash-2-4 of these little-endian 64-bit words: for the local and then
/// the remote end, 0 for IPv4 or 1 for IPv6, the address's bytes padded with zeros, and the port; and finally `extra`.
///
/// - The sequence number is `tick << 24 | (H(cookie_key, ports, IRS << 32 | tick) + index) & 0xff_ffff`. The index is
///   that of the largest of `sizes` within the peer's MSS, or 0. The stack accepts this tick and the one before.
/// - The timestamp is at most `clock_ms + H(timestamp_key, 0, 0, 0)`. Its bits 0 to 3 are the peer's window scale or 15
///   for none, bit 4 means SACK, and bit 5 ECN. Without timestamps, none of these may be negotiated.
#[derive(Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct CookieOffer {
    /// The key for sequence numbers.
    pub cookie_key: [u64; 2],
    /// The key for timestamps.
    pub timestamp_key: [u64; 2],
    /// The peer's MSS values that a cookie can encode, in ascending order.
    pub sizes: [u16; 4],
    /// The MSS of a peer that sends none.
    pub default_mss: u16,
    /// The listener's MSS.
    pub mss: u16,
    /// Its initial window in bytes.
    pub window: u16,
    /// Its window scale.
    pub scale: u8,
    /// Its TTL or hop limit.
    pub ttl: u8,
    /// Its traffic class.
    pub tos: u8,
}

impl Stack {
    /// Returns the parameters for responding to SYNs for `local`, and makes its listeners accept such cookies for two
    /// minutes. `None` means that the stack must see these SYNs: nothing listens there, the SYN queue hasn't overflowed,
    /// the accept queue is full, or the response depends on the peer.
    ///
    /// Ask again whenever the stack has run, and stop responding before it is frozen. SYNs of existing
    /// [flows](Stack::flows) must always reach the stack.
    pub fn offload_cookies(&mut self, now: Instant, local: SocketAddr) -> Option<CookieOffer> {
        let now = self.clock.enter(now);
        let tuple = Tuple { local: local.ip(), local_port: local.port(), remote: local.ip(), remote_port: 0 };
        if !self.is_own(tuple.local) || self.takeover.is_some() {
            return None;
        }
        let slots = self.listeners_of(*self.parties_for(&tuple).first()?, &tuple);
        let offer = self.cookie_offer(now, *slots.first()?, &tuple)?;
        if slots[1..].iter().any(|slot| self.cookie_offer(now, *slot, &tuple) != Some(offer)) {
            return None;
        }
        for slot in slots {
            self.sockets.get_mut(slot)?.listener_mut()?.cookie_sent_at = Some(now);
        }
        Some(offer)
    }

    /// The parameters for a listener with the default options, with which a [foreign TCP](Stack::set_foreign_tcp) can send
    /// and check this stack's cookies. The `tick` counts units of 64 s on the [stack's own clock](Stack::own_time).
    #[must_use]
    pub fn foreign_cookies(&self, local: IpAddr) -> CookieOffer {
        let tuple = Tuple { local, local_port: 0, remote: local, remote_port: 0 };
        self.offer_with(self.clock.latest(), &TcpOptions::default(), &tuple)
    }

    /// The `tick` and the `clock_ms` of a [`CookieOffer`].
    #[must_use]
    pub fn cookie_clocks(&self, now: Instant) -> (u32, u32) {
        let now = self.clock.peek(now);
        (cookie::tick(now), timestamp(now, 0))
    }

    /// The local and remote ends of all connections, including half-open ones and those in TIME-WAIT.
    pub fn flows(&self) -> impl Iterator<Item = (SocketAddr, SocketAddr)> + '_ {
        self.flows.keys().map(|tuple| (tuple.local_address(), tuple.remote_address()))
    }

    fn cookie_offer(&self, now: Instant, slot: u32, tuple: &Tuple) -> Option<CookieOffer> {
        let Socket { kind: Kind::Listener(queue), options, policy, .. } = self.sockets.get(slot)? else { return None };
        if !queue.expects_cookies(now) || queue.accept_queue_is_full() || policy.iter().any(|it| it.min_ttl > 0) {
            return None;
        }
        Some(self.offer_with(now, options, tuple))
    }

    fn offer_with(&self, now: Instant, options: &TcpOptions, tuple: &Tuple) -> CookieOffer {
        let offer =
            offer(&Env { now, config: &self.config, is_lean: self.is_lean, options }, &self.keys, tuple, false, 0);
        let [cookie_key, timestamp_key] = self.keys.of_cookies();
        CookieOffer {
            cookie_key,
            timestamp_key,
            sizes: cookie::sizes(tuple.local),
            default_mss: default_mss(tuple.local),
            mss: offer.mss,
            window: u16::try_from(offer.window).unwrap_or(u16::MAX),
            scale: offer.scale,
            ttl: options.ttl,
            tos: options.tos,
        }
    }
}
