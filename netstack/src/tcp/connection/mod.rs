//! A TCP connection, from SYN-SENT or ESTABLISHED until it closes.
//!
//! A listener's half-open connections and connections in TIME-WAIT use smaller records instead ([`super::half_open`],
//! [`super::time_wait`]).
//!
//! * [`parts`]: the state other than the sender and receiver.
//! * [`open`]: construction and MSS negotiation.
//! * [`calls`]: send, receive, shutdown and socket options.
//! * [`buffers`]: buffer sizes and memory accounting.
//! * [`input`]: segment processing.
//! * [`acknowledge`]: ACK processing and loss recovery.
//! * [`output`]: the choice of the next segment.
//! * [`timeout`]: timer handlers.
//! * [`mtu`]: path MTU discovery.
//! * [`portable`]: conversion for another TCP implementation.
//! * [`inspect`]: accessors, `TCP_INFO`, and the hooks for freeze and thaw.
//!
//! A connection is plain data and contains all of its state, so it is frozen by serializing it.

mod acknowledge;
mod buffers;
mod calls;
mod input;
mod inspect;
mod mtu;
mod open;
mod output;
mod parts;
mod portable;
mod timeout;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use self::parts::{Acknowledging, Ecn, ProbeKind, Probing, SegmentSize, SendWindow, Statistics, Timestamps, Usage};
use super::Agreed;
use super::congestion::Controller;
use super::pacer::Pacer;
use super::receive::Receiver;
use super::recovery::Recovery;
use super::rtt::RttEstimator;
use super::send::Sender;
use super::seq::Seq;
use super::timers::Timers;
use crate::tuple::Tuple;
use crate::{Charge, Instant, SocketError, State};

pub(crate) use self::input::Verdict;
pub(crate) use self::inspect::AfterThaw;
pub(crate) use self::open::{Parameters, mss_of, own_mss, path_mtu, receive_limit};
pub(crate) use self::output::Emission;

/// Empty buffers up to this size are freed at once, larger ones when the connection has been idle for a while.
const KEEP_SMALL: usize = 16 << 10;
/// Idle time after which unused buffer space is freed.
const RELEASE_AFTER: Duration = Duration::from_secs(2);
/// The number of undelayed ACKs at the start, which let the peer's cwnd grow quickly (Linux: `TCP_MAX_QUICKACKS`).
const QUICK_ACKS: u8 = 16;
/// The delayed ACK timeout (Linux: `TCP_DELACK_MIN`).
//= https://www.rfc-editor.org/rfc/rfc9293#section-3.8.6.3
//# A TCP endpoint SHOULD implement a delayed ACK (SHLD-18), but an ACK should not be excessively delayed; in
//# particular, the delay MUST be less than 0.5 seconds (MUST-40).
const DELAYED_ACK_MAX: Duration = Duration::from_millis(40);

/// A connection.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Connection {
    pub(crate) tuple: Tuple,
    pub(crate) state: State,
    /// This side opened it.
    active: bool,
    /// The program has closed the socket, so neither data nor errors can be delivered.
    pub(crate) orphan: bool,
    /// `shutdown(SHUT_RD)` was called: received data is discarded.
    read_shut: bool,
    /// The peer is this host.
    pub(crate) looped: bool,
    snd: Sender,
    rcv: Receiver,
    window: SendWindow,
    size: SegmentSize,
    agreed: Agreed,
    timestamps: Timestamps,
    rtt: RttEstimator,
    congestion: Controller,
    recovery: Recovery,
    usage: Usage,
    timers: Timers,
    #[serde(default)]
    pacer: Option<Box<Pacer>>,
    acking: Acknowledging,
    ecn: Ecn,
    probing: Probing,
    /// A SYN or SYN-ACK must be sent now.
    syn_due: bool,
    /// The number of SYN or SYN-ACK retransmissions.
    syn_repeated: u8,
    syn_sent_at: Instant,
    opened_at: Instant,
    /// End of the last segment that wasn't full (Minshall's variant of Nagle's algorithm).
    small_end: Seq,
    /// Data up to this point is sent despite `TCP_CORK` and Nagle's algorithm.
    uncorked: Seq,
    /// The ends of the last two writes with `MSG_MORE`. The later one may not have arrived yet. A migration forgets
    /// them, and so sends their data early.
    #[serde(skip)]
    awaits_more: [Option<Seq>; 2],
    /// Error reported by ICMP, which matters only if the connection times out (RFC 1122, 4.2.3.9).
    soft_error: Option<SocketError>,
    last_data_sent: Instant,
    last_data_received: Instant,
    last_ack_received: Instant,
    last_received: Instant,
    flow_label: u32,
    identification: u16,
    statistics: Statistics,
    #[serde(skip)]
    charge: Charge,
}
