//! Half-open connections: the entries of a listener's SYN queue.
//!
//! An entry is much smaller than a full connection, because a SYN flood creates many (Linux: `request_sock`).

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::rtt::{RTO_INITIAL, RTO_MAX};
use super::segment::{Flags, Header, Segment};
use super::seq::wire_before;
use super::{Agreed, MSS_MIN, TIMESTAMP_AGE_MAX, cookie, default_mss, timestamp};
use crate::Instant;
use crate::tuple::Tuple;

/// The number of SYN-ACK retransmissions before an entry is dropped (Linux: `tcp_synack_retries`).
//= https://www.rfc-editor.org/rfc/rfc4987#section-3.4
//# A half-open connection is dropped after five SYN-ACK retransmissions.
pub(crate) const RETRIES_MAX: u8 = 5;

/// The minimum interval between replies to unacceptable segments (Linux: `tcp_invalid_ratelimit`).
const REPLY_INTERVAL: Duration = Duration::from_millis(500);

/// Converts a `TCP_DEFER_ACCEPT` duration into a number of SYN-ACK timeouts (Linux: `secs_to_retrans`).
fn deferred_timeouts(defer: Duration) -> u8 {
    if defer.is_zero() {
        return 0;
    }
    let (mut timeouts, mut timeout, mut waited) = (1u8, RTO_INITIAL, RTO_INITIAL);
    while defer > waited && timeouts < u8::MAX {
        timeouts += 1;
        timeout = (timeout * 2).min(RTO_MAX);
        waited += timeout;
    }
    timeouts
}

/// The parameters of this host's SYN-ACK.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Offer {
    pub(crate) iss: u32,
    pub(crate) mss: u16,
    pub(crate) scale: u8,
    pub(crate) window: usize,
    pub(crate) timestamp_offset: u32,
}

/// A half-open connection.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct HalfOpen {
    pub(crate) tuple: Tuple,
    /// Slot of the listener.
    pub(crate) listener: u32,
    pub(crate) iss: u32,
    pub(crate) irs: u32,
    pub(crate) agreed: Agreed,
    pub(crate) peer_mss: u16,
    pub(crate) own_mss: u16,
    pub(crate) snd_scale: u8,
    pub(crate) rcv_scale: u8,
    /// The window advertised in the SYN-ACK.
    pub(crate) offered: u16,
    pub(crate) timestamp_offset: u32,
    pub(crate) timestamp_recent: u32,
    pub(crate) timestamp_recent_at: Instant,
    pub(crate) timeouts: u8,
    pub(crate) created_at: Instant,
    pub(crate) sent_at: Instant,
    /// The final ACK came but the accept queue was full, or no data came with it (`TCP_DEFER_ACCEPT`).
    pub(crate) acked: bool,
    /// The time of the last reply to an unacceptable segment, for rate limiting.
    #[serde(rename = "answered_at")]
    pub(crate) replied_at: Option<Instant>,
}

/// The action to take for a segment that matches a half-open connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disposition {
    /// Ignore the segment.
    Drop,
    /// The SYN was retransmitted, so resend the SYN-ACK.
    SendSynAck,
    /// The segment is unacceptable, so send an ACK.
    SendAck,
    /// Reply with an RST, but keep the entry (RFC 9293, 3.10.7.4).
    Reject,
    /// The peer sent a valid RST, so drop the entry.
    Remove,
    /// The handshake is complete.
    Complete,
}

/// The action to take when the SYN-ACK timer expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnTimeout {
    SendSynAck,
    /// Send nothing until the next deadline.
    Wait,
    Remove,
}

impl HalfOpen {
    /// Creates the entry for a SYN, negotiating its options.
    pub(crate) fn new(tuple: Tuple, listener: u32, now: Instant, syn: &Segment<'_>, offer: Offer, ecn: bool) -> Self {
        let options = &syn.options;
        let scaling = options.window_scale.is_some();
        HalfOpen {
            tuple,
            listener,
            iss: offer.iss,
            irs: syn.seq,
            agreed: Agreed { timestamps: options.timestamps.is_some(), sack: options.sack_permitted, scaling, ecn },
            peer_mss: options.mss.unwrap_or(default_mss(tuple.local)).max(MSS_MIN),
            own_mss: offer.mss,
            //= https://www.rfc-editor.org/rfc/rfc7323#section-2.3
            //# A window scale above 14 is treated as 14.
            snd_scale: options.window_scale.unwrap_or(0).min(super::receive::SCALE_MAX),
            rcv_scale: if scaling { offer.scale } else { 0 },
            offered: u16::try_from(offer.window).unwrap_or(u16::MAX),
            timestamp_offset: offer.timestamp_offset,
            timestamp_recent: options.timestamps.map_or(0, |(value, _)| value),
            timestamp_recent_at: now,
            timeouts: 0,
            created_at: now,
            sent_at: now,
            acked: false,
            replied_at: None,
        }
    }

    /// Reconstructs the entry from a final ACK with a valid SYN cookie, which encoded `mss`.
    pub(crate) fn from_cookie(
        tuple: Tuple,
        listener: u32,
        now: Instant,
        segment: &Segment<'_>,
        offer: Offer,
        mss: u16,
    ) -> Self {
        let (agreed, snd_scale) = match segment.options.timestamps {
            Some((_, echo)) => cookie::decode_options(echo),
            None => (Agreed::default(), 0),
        };
        HalfOpen {
            tuple,
            listener,
            iss: offer.iss,
            irs: segment.seq.wrapping_sub(1),
            agreed,
            peer_mss: mss,
            own_mss: offer.mss,
            snd_scale,
            rcv_scale: if agreed.scaling { offer.scale } else { 0 },
            offered: u16::try_from(offer.window).unwrap_or(u16::MAX),
            timestamp_offset: offer.timestamp_offset,
            timestamp_recent: segment.options.timestamps.map_or(0, |(value, _)| value),
            timestamp_recent_at: now,
            timeouts: 0,
            created_at: now,
            sent_at: now,
            acked: true,
            replied_at: None,
        }
    }

    /// The SYN-ACK.
    pub(crate) fn syn_ack(&self, now: Instant) -> Header {
        Header {
            source_port: self.tuple.local_port,
            destination_port: self.tuple.remote_port,
            seq: self.iss,
            ack: self.irs.wrapping_add(1),
            flags: Flags::SYN.with(Flags::ACK).with_if(self.agreed.ecn, Flags::ECE),
            window: self.offered,
            //= https://www.rfc-editor.org/rfc/rfc9293#section-3.7.1
            //# TCP implementations SHOULD send an MSS Option in every SYN segment when its receive MSS differs from the
            //# default 536 for IPv4 or 1220 for IPv6 (SHLD-5), and MAY send it always (MAY-3).
            mss: Some(self.own_mss),
            window_scale: self.agreed.scaling.then_some(self.rcv_scale),
            //= https://www.rfc-editor.org/rfc/rfc2018#section-2
            //# SACK-permitted is sent only in SYNs, and SACK blocks only if the peer sent that option.
            sack_permitted: self.agreed.sack,
            timestamps: self.timestamps(now),
            ..Header::default()
        }
    }

    /// A plain ACK of what has been received, for segments outside the window.
    pub(crate) fn ack(&self, now: Instant) -> Header {
        Header {
            source_port: self.tuple.local_port,
            destination_port: self.tuple.remote_port,
            seq: self.iss.wrapping_add(1),
            ack: self.irs.wrapping_add(1),
            flags: Flags::ACK,
            window: self.offered.div_ceil(1 << self.rcv_scale),
            timestamps: self.timestamps(now),
            ..Header::default()
        }
    }

    fn timestamps(&self, now: Instant) -> Option<(u32, u32)> {
        self.agreed.timestamps.then(|| (timestamp(now, self.timestamp_offset), self.timestamp_recent))
    }

    /// When the SYN-ACK is to be sent again.
    pub(crate) fn deadline(&self) -> Instant {
        self.sent_at + RTO_INITIAL.saturating_mul(1 << self.timeouts.min(7)).min(RTO_MAX)
    }

    /// Handles the SYN-ACK timer. `defer` is the listener's `TCP_DEFER_ACCEPT` (Linux: `syn_ack_recalc`).
    pub(crate) fn on_timeout(&mut self, now: Instant, defer: Duration) -> OnTimeout {
        let deferred = deferred_timeouts(defer);
        let waits_for_data = self.acked && deferred > 0;
        if self.timeouts >= RETRIES_MAX && (!waits_for_data || self.timeouts >= deferred) {
            return OnTimeout::Remove;
        }
        // If the peer has sent its ACK, resend the SYN-ACK only when the deferral ends, to elicit another ACK.
        let next = self.timeouts.saturating_add(1);
        let quiet = waits_for_data && next < deferred;
        self.timeouts = next;
        self.sent_at = now;
        if quiet { OnTimeout::Wait } else { OnTimeout::SendSynAck }
    }

    /// Whether `TCP_DEFER_ACCEPT` still requires data to complete the handshake.
    pub(crate) fn waits_for_data(&self, defer: Duration) -> bool {
        self.timeouts < deferred_timeouts(defer)
    }

    /// Applies the rate limit for replies to unacceptable segments. Data segments are exempt: they can't cause an ACK
    /// loop.
    pub(crate) fn may_reply(&mut self, now: Instant, segment: &Segment<'_>) -> bool {
        if segment.len() > 0 && !segment.has(Flags::SYN) {
            return true;
        }
        let may = self.replied_at.is_none_or(|at| now.since(at) >= REPLY_INTERVAL);
        if may {
            self.replied_at = Some(now);
        }
        may
    }

    /// Checks the invariants of an entry read from an image.
    pub(crate) fn is_consistent(&self) -> bool {
        self.snd_scale <= super::receive::SCALE_MAX
            && self.rcv_scale <= super::receive::SCALE_MAX
            && self.peer_mss >= MSS_MIN
            && self.tuple.local.is_ipv4() == self.tuple.remote.is_ipv4()
    }

    /// The handshake's RTT, unless the SYN-ACK was retransmitted.
    pub(crate) fn round_trip(&self, now: Instant) -> Option<Duration> {
        (self.timeouts == 0).then(|| now.since(self.sent_at))
    }

    /// RFC 9293 (3.10.7.4) for SYN-RECEIVED, with RFC 5961 and PAWS.
    pub(crate) fn classify(&self, now: Instant, segment: &Segment<'_>) -> Disposition {
        let expected = self.irs.wrapping_add(1);
        let stale = self.agreed.timestamps
            && segment.options.timestamps.is_some_and(|(value, _)| wire_before(value, self.timestamp_recent))
            && now.since(self.timestamp_recent_at) < TIMESTAMP_AGE_MAX;
        if segment.has(Flags::SYN)
            && !segment.has(Flags::ACK)
            && !segment.has(Flags::RST)
            && segment.seq == self.irs
            && !stale
        {
            return Disposition::SendSynAck;
        }
        let window = u32::from(self.offered).max(1);
        let start = segment.seq.wrapping_sub(expected);
        let end = start.wrapping_add(u32::try_from(segment.len()).unwrap_or(u32::MAX));
        let inside = start < window || (segment.len() > 0 && end.wrapping_sub(1) < window);
        if !inside || stale {
            return if segment.has(Flags::RST) { Disposition::Drop } else { Disposition::SendAck };
        }
        if segment.has(Flags::RST) {
            // RFC 5961 (3.2): an RST is valid only at exactly RCV.NXT.
            return if segment.seq == expected { Disposition::Remove } else { Disposition::SendAck };
        }
        if segment.has(Flags::SYN) {
            return Disposition::SendAck;
        }
        if !segment.has(Flags::ACK) {
            return Disposition::Drop;
        }
        if segment.ack != self.iss.wrapping_add(1) {
            return Disposition::Reject;
        }
        Disposition::Complete
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defer_accept_is_converted_to_syn_ack_timeouts() {
        let counts = [0, 1, 2, 3, 5, 7, 8].map(|seconds| deferred_timeouts(Duration::from_secs(seconds)));
        assert_eq!(counts, [0, 1, 2, 2, 3, 3, 4]);
    }
}
