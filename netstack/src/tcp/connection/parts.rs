//! The parts of a connection's state other than its sender and receiver.
//!
//! They are plain data; [`super::Connection`] maintains their invariants.

use serde::{Deserialize, Serialize};

use super::super::seq::Seq;
use super::mtu::Search;
use crate::Instant;

/// The window that the peer advertises.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct SendWindow {
    pub(super) size: usize,
    /// The largest window ever advertised (RFC 9293, 3.8.6.2.1).
    pub(super) largest: usize,
    /// SND.WL1
    pub(super) updated_by_seq: Seq,
    /// SND.WL2
    pub(super) updated_by_ack: Seq,
    pub(super) scale: u8,
}

/// Segment sizes, without options.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct SegmentSize {
    /// The MSS that the peer advertised.
    pub(super) peer: u16,
    /// The MSS advertised to the peer.
    pub(super) own: u16,
    /// The current path MTU.
    pub(super) path_mtu: u32,
    /// The time to start probing for a larger path MTU (RFC 1191, 6.3).
    pub(super) raise_at: Option<Instant>,
    /// The number of suspected MTU black holes since the last completed search.
    pub(super) black_holes: u8,
    /// Largest segment seen from the peer.
    pub(super) received: u16,
    /// The path MTU search in progress.
    pub(super) search: Option<Search>,
}

/// Timestamps (RFC 7323).
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Timestamps {
    pub(super) offset: u32,
    /// TS.Recent
    pub(super) recent: u32,
    pub(super) recent_at: Instant,
    /// Last.ACK.sent
    pub(super) last_ack_sent: Seq,
}

/// The state of ACK scheduling.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Acknowledging {
    /// An ACK must be sent now.
    pub(super) now: bool,
    /// An ACK must be sent at the end of the current batch of packets, or earlier if the peer's window runs low.
    pub(super) soon: bool,
    /// An ACK is pending, but may be delayed.
    pub(super) owed: bool,
    /// Acknowledgments left to send without delay.
    pub(super) quick: u8,
    /// The program replies quickly, so ACKs are delayed to piggyback on its data (Linux: pingpong mode).
    pub(super) interactive: bool,
    pub(super) last_challenge: Option<Instant>,
}

/// Explicit congestion notification (RFC 3168).
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Ecn {
    /// Set ECE on outgoing segments until the peer sends CWR.
    pub(super) echo: bool,
    /// Set CWR on the next segment with new data.
    pub(super) confirm: bool,
}

/// How much of the congestion window was used.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Usage {
    pub(super) limited: bool,
    pub(super) most: usize,
    pub(super) until: Seq,
}

/// The state of zero-window, keepalive and tail loss probes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Probing {
    /// The number of unacknowledged zero-window probes.
    pub(super) window_probes: u8,
    /// When the window closed.
    pub(super) window_closed_at: Option<Instant>,
    /// The number of unacknowledged keepalive probes.
    pub(super) keepalives: u8,
    /// The probe to send now.
    pub(super) due: Option<ProbeKind>,
    /// The persist timer has expired, so send a small segment despite silly window avoidance.
    pub(super) force: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ProbeKind {
    /// An empty segment with an old sequence number, which forces the peer to send an ACK.
    Empty,
    /// Tail loss probe.
    TailLoss,
    /// A segment that announces the urgent pointer despite a zero window, followed by an `Empty` probe.
    Urgent,
}

/// Counters for `TCP_INFO`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Statistics {
    pub(super) bytes_acked: u64,
    pub(super) bytes_received: u64,
    pub(super) bytes_sent: u64,
    pub(super) bytes_retransmitted: u64,
    pub(super) segments_out: u64,
    pub(super) segments_in: u64,
    pub(super) data_segments_out: u64,
    pub(super) data_segments_in: u64,
    pub(super) segments_retransmitted: u64,
    pub(super) duplicates_reported: u64,
    pub(super) out_of_order: u64,
    pub(super) delivered: u64,
    pub(super) delivered_marked: u64,
}

impl Statistics {
    /// Checks that the counters read from an image are far from overflowing.
    pub(super) fn is_consistent(&self) -> bool {
        let Statistics {
            bytes_acked,
            bytes_received,
            bytes_sent,
            bytes_retransmitted,
            segments_out,
            segments_in,
            data_segments_out,
            data_segments_in,
            segments_retransmitted,
            duplicates_reported,
            out_of_order,
            delivered,
            delivered_marked,
        } = *self;
        let all = [
            bytes_acked,
            bytes_received,
            bytes_sent,
            bytes_retransmitted,
            segments_out,
            segments_in,
            data_segments_out,
            data_segments_in,
            segments_retransmitted,
            duplicates_reported,
            out_of_order,
            delivered,
            delivered_marked,
        ];
        all.into_iter().all(|count| count < u64::MAX / 2)
    }
}
