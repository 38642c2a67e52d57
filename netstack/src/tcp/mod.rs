//! The TCP protocol for a single connection, independent of packet I/O and of other connections.
//!
//! * [`connection`], [`half_open`], [`time_wait`], [`listener`], [`cookie`]: the state machine.
//! * [`send`], [`receive`], [`ring`], [`urgent`]: the two byte streams.
//! * [`congestion`], [`pacer`], [`recovery`], [`rtt`], [`timers`]: congestion control and loss recovery.
//! * [`segment`], [`seq`]: the wire format.

pub(crate) mod congestion;
pub(crate) mod connection;
pub(crate) mod cookie;
pub(crate) mod half_open;
pub(crate) mod listener;
pub(crate) mod pacer;
pub mod portable;
pub(crate) mod receive;
pub(crate) mod recovery;
pub(crate) mod ring;
pub(crate) mod rtt;
pub(crate) mod segment;
pub(crate) mod send;
pub(crate) mod seq;
pub(crate) mod time_wait;
pub(crate) mod timers;
pub(crate) mod urgent;

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::{Config, Instant, TcpOptions};

/// The context of a call on a connection: the time, the stack's configuration and the socket's options.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Env<'a> {
    pub(crate) now: Instant,
    pub(crate) config: &'a Config,
    /// See [`crate::Stack::set_lean_sending`].
    pub(crate) is_lean: bool,
    pub(crate) options: &'a TcpOptions,
}

/// The timestamp clock: milliseconds plus a secret per-peer offset.
pub(crate) const fn timestamp(now: Instant, offset: u32) -> u32 {
    ((now.as_millis() & 0xffff_ffff) as u32).wrapping_add(offset)
}

/// The age at which TS.Recent becomes invalid (RFC 7323, 5.5).
pub(crate) const TIMESTAMP_AGE_MAX: std::time::Duration = std::time::Duration::from_secs(24 * 24 * 3600);

/// The options negotiated in the handshake.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Agreed {
    pub(crate) timestamps: bool,
    pub(crate) sack: bool,
    pub(crate) scaling: bool,
    pub(crate) ecn: bool,
}

/// Assumed when the peer's SYN has no MSS option (RFC 9293, 3.7.1).
//= https://www.rfc-editor.org/rfc/rfc9293#section-3.7.1
//# If an MSS Option is not received at connection setup, TCP implementations MUST assume a default send MSS of 536 (576
//# - 40) for IPv4 or 1220 (1280 - 60) for IPv6 (MUST-15).
pub(crate) const fn default_mss(local: IpAddr) -> u16 {
    match local {
        IpAddr::V4(_) => 536,
        IpAddr::V6(_) => 1220,
    }
}

/// The minimum MSS accepted from a peer, against resource exhaustion by tiny segments (Linux: `tcp_min_snd_mss`).
pub(crate) const MSS_MIN: u16 = 48;
