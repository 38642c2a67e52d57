//! The choice of the next segment to send.
//!
//! The stack calls [`Connection::poll_output`] until it returns `None`. Each call yields one packet, in this order of
//! priority: SYN, retransmissions, probes, new data, FIN, and a pure ACK if no other segment carried it.

use std::num::NonZeroU64;
use std::time::Duration;

use super::super::pacer::Pacer;
use super::super::recovery::{DUPLICATE_THRESHOLD, Frto, Phase, Probe};
use super::super::segment::{Flags, Header};
use super::super::send::Chunk;
use super::super::seq::Seq;
use super::super::timers::Timer;
use super::super::{Env, timestamp};
use super::{Connection, ProbeKind, RELEASE_AFTER, own_mss, receive_limit};
use crate::tcp::receive::{INITIAL_LIMIT, Receiver};
use crate::{State, ip};

/// Longest time a corked partial segment waits (Linux: 200 ms).
const CORK_MAX: Duration = Duration::from_millis(200);

/// During a batch of received packets, an ACK is sent early once the unacknowledged data reaches 1/N of the window
/// left.
const UNACKED_SHARE: usize = 4;

/// As on Linux, a connection's initial window isn't paced.
const UNPACED_SEGMENTS: u64 = 10;

/// A packet to send: its header, and the offset and length of its payload in the send buffer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Emission {
    pub(crate) header: Header,
    pub(crate) payload: (usize, usize),
    /// The payload size of each segment, if this is a GSO packet.
    pub(crate) segment_size: Option<u16>,
    /// The two ECN bits of the IP header.
    pub(crate) ecn: u8,
    /// The IPv4 Identification, which increases by one per segment.
    pub(crate) identification: u16,
}

impl Connection {
    /// The window shift this side's SYN offers.
    pub(super) fn scale_offered(&self, env: &Env<'_>) -> u8 {
        Receiver::scale_to_offer(receive_limit(env).max(env.config.receive_buffer))
    }

    /// The window to advertise in the SYN, which is never scaled.
    pub(super) fn syn_window(&self, env: &Env<'_>) -> usize {
        receive_limit(env).min(INITIAL_LIMIT).min(usize::from(u16::MAX))
    }

    /// Decides whether a deferred ACK of in-order data is now due. `more` means that received packets are still queued.
    //= https://www.rfc-editor.org/rfc/rfc9293#section-3.10.7.4
    //# For example, if the TCP endpoint is processing a series of queued segments, it MUST process them all before
    //# sending any ACK segments (MUST-59).
    // The exception is a batch so long that the peer would run out of window.
    pub(crate) fn update_deferred_ack(&mut self, more: bool) {
        let unacked = self.rcv.nxt().since(self.timestamps.last_ack_sent);
        if self.acking.soon && (!more || unacked >= self.rcv.window() / UNACKED_SHARE) {
            self.acking.now = true;
        }
    }

    /// Limits the following output to this many bytes per second.
    pub(crate) fn pace(&mut self, env: &Env<'_>, rate: Option<NonZeroU64>) {
        if self.pacer.as_ref().map(|pacer| pacer.rate) != rate {
            self.pacer = rate.map(|rate| Box::new(Pacer::new(env.now, rate)));
        }
    }

    /// The next packet of this connection, if there is one to send now.
    pub(crate) fn poll_output(&mut self, env: &Env<'_>) -> Option<Emission> {
        match self.state {
            State::SynSent => return self.poll_syn(env),
            State::SynReceived => return self.poll_syn(env).or_else(|| self.poll_acknowledgment(env)),
            State::Closed | State::Listen | State::TimeWait => return None,
            _ => {}
        }
        //= https://www.rfc-editor.org/rfc/rfc5682#section-3.1
        //# After a timeout new data is sent first; an ACK of data that wasn't retransmitted shows a spurious timeout.
        if self.recovery.frto == Frto::Probing
            && let Some(held) = self.poll_instead_of_retransmission(env)
        {
            return held;
        }
        self.poll_retransmission(env)
            .or_else(|| self.poll_probe(env))
            .or_else(|| self.poll_new_data(env))
            .or_else(|| self.poll_acknowledgment(env))
    }

    /// F-RTO, step 2b: sends new data, and defers retransmissions until the next ACK. Returns `None` if there is no new
    /// data, in which case normal recovery continues.
    fn poll_instead_of_retransmission(&mut self, env: &Env<'_>) -> Option<Option<Emission>> {
        if let Some(fresh) = self.poll_new_data(env) {
            return Some(Some(fresh));
        }
        if self.snd.nxt() > self.recovery.point {
            return Some(self.poll_acknowledgment(env));
        }
        self.recovery.frto = Frto::Settled;
        None
    }

    fn poll_syn(&mut self, env: &Env<'_>) -> Option<Emission> {
        if !self.syn_due {
            return None;
        }
        self.syn_due = false;
        self.syn_sent_at = env.now;
        self.last_data_sent = env.now;
        self.snd.syn_sent();
        self.timers.set(Timer::Retransmit, env.now + self.rtt.rto());
        let first = self.state == State::SynSent;
        // RFC 3168 (6.1.1.1): a retransmitted SYN doesn't request ECN, because the request may have caused the loss.
        //= https://www.rfc-editor.org/rfc/rfc9293#section-3.8.2
        //# A TCP endpoint SHOULD implement ECN as described in RFC 3168 (SHLD-8).
        //= https://www.rfc-editor.org/rfc/rfc3168#section-6.1.1.1
        //# A retransmitted SYN doesn't request ECN.
        let ask_ecn = first && env.config.ecn && self.syn_repeated == 0;
        //= https://www.rfc-editor.org/rfc/rfc3168#section-6.1.1
        //# A SYN requests ECN with ECE and CWR; the SYN-ACK accepts with ECE alone, and only if ECN was requested.
        let echo_ecn = !first && self.agreed.ecn;
        let window = self.syn_window(env);
        let header = Header {
            source_port: self.tuple.local_port,
            destination_port: self.tuple.remote_port,
            seq: self.snd.iss().wire(),
            ack: if first { 0 } else { self.rcv.nxt().wire() },
            flags: Flags::SYN
                .with_if(!first, Flags::ACK)
                .with_if(ask_ecn, Flags::ECE.with(Flags::CWR))
                .with_if(echo_ecn, Flags::ECE),
            window: u16::try_from(window).unwrap_or(u16::MAX),
            //= https://www.rfc-editor.org/rfc/rfc9293#section-3.1
            //# A given TCP implementation can support any currently defined options, but the following options MUST be
            //# supported (MUST-4 --note Maximum Segment Size Option support is also part of MUST-14 in Section 3.7.1):
            //= https://www.rfc-editor.org/rfc/rfc9293#section-3.2
            //# This field may be sent in the initial connection request (i.e., in segments with the SYN control bit
            //# set) and MUST NOT be sent in other segments (MUST-65).
            //= https://www.rfc-editor.org/rfc/rfc9293#section-3.7.1
            //# TCP implementations SHOULD send an MSS Option in every SYN segment when its receive MSS differs from the
            //# default 536 for IPv4 or 1220 for IPv6 (SHLD-5), and MAY send it always (MAY-3).
            mss: Some(own_mss(env, &self.tuple, self.looped)),
            //= https://www.rfc-editor.org/rfc/rfc7323#section-2.2
            //# Windows are scaled only if both SYNs carried the option.
            window_scale: (first || self.agreed.scaling).then(|| self.scale_offered(env)),
            sack_permitted: first || self.agreed.sack,
            timestamps: (first || self.agreed.timestamps)
                .then(|| (timestamp(env.now, self.timestamps.offset), self.timestamps.recent)),
            ..Header::default()
        };
        self.statistics.segments_out += 1;
        Some(self.emission(header, (0, 0), None, 0))
    }

    fn emission(&mut self, header: Header, payload: (usize, usize), segment_size: Option<u16>, ecn: u8) -> Emission {
        let identification = self.identification;
        let segments = segment_size.map_or(1, |size| payload.1.div_ceil(usize::from(size.max(1))));
        self.identification = identification.wrapping_add(u16::try_from(segments).unwrap_or(1));
        Emission { header, payload, segment_size, ecn, identification }
    }

    /// Builds a header with the ACK flag, and clears any pending ACK.
    fn acknowledging_header(&mut self, env: &Env<'_>, seq: Seq, flags: Flags) -> Header {
        let window = self.rcv.advertise(usize::from(self.size.own));
        let most = if self.agreed.timestamps { 3 } else { 4 };
        let sack =
            if self.agreed.sack && self.rcv.has_sack() { self.rcv.sack_blocks(most) } else { Default::default() };
        self.rcv.sack_sent();
        self.acking.now = false;
        self.acking.soon = false;
        self.acking.owed = false;
        self.timers.stop(Timer::DelayedAck);
        self.timestamps.last_ack_sent = self.rcv.nxt();
        let urgent = self.snd.urgent_pointer(seq);
        Header {
            source_port: self.tuple.local_port,
            destination_port: self.tuple.remote_port,
            seq: seq.wire(),
            ack: self.rcv.nxt().wire(),
            flags: flags.with(Flags::ACK).with_if(self.ecn.echo, Flags::ECE).with_if(urgent.is_some(), Flags::URG),
            window,
            urgent: urgent.unwrap_or(0),
            //= https://www.rfc-editor.org/rfc/rfc7323#section-3.2
            //# Once both SYNs carried timestamps, every segment but an RST carries them.
            timestamps: self
                .agreed
                .timestamps
                .then(|| (timestamp(env.now, self.timestamps.offset), self.timestamps.recent)),
            sack,
            ..Header::default()
        }
    }

    /// The payload size of a segment sent now, after subtracting the SACK option.
    pub(super) fn segment_size(&self) -> usize {
        let blocks = if self.agreed.sack && self.rcv.has_sack() {
            let most = if self.agreed.timestamps { 3 } else { 4 };
            self.rcv.blocks_len().min(most)
        } else {
            0
        };
        self.mss().saturating_sub(Header::options_len(false, blocks)).max(16)
    }

    /// The maximum payload of one packet, which is several segments with TSO.
    fn packet_limit(&self, env: &Env<'_>, segment: usize) -> usize {
        // TSO would copy the urgent pointer to every segment, but it is relative to each segment's sequence number.
        if self.looped || !env.config.offload.tso || self.snd.is_urgent() {
            return segment;
        }
        let headers = ip::header_len(self.tuple.remote) + 60;
        let device = env.config.offload.max_size.min(65_535).saturating_sub(headers);
        // Linux's TSO autosizing: about one millisecond of data, or more if the RTT is short. This keeps large bursts
        // from delaying other flows on a slow path.
        let goal = match (self.rtt.smoothed(), self.rtt.minimum()) {
            (Some(smoothed), Some(minimum)) => {
                let smoothed_us = smoothed.as_micros().max(1);
                let rate_share = 2 * self.congestion.cwnd() as u128 * 1000 / smoothed_us;
                let bonus = 65_536u128 >> (minimum.as_micros() >> 9).min(64);
                usize::try_from(rate_share + bonus).unwrap_or(usize::MAX)
            }
            _ => usize::MAX,
        };
        let goal = self.pacer.as_ref().map_or(goal, |pacer| goal.min(pacer.burst_bytes()));
        let limit = device.min(goal.max(2 * segment));
        (limit / segment).max(1) * segment
    }

    /// Builds the packet for `start..end` of the stream, and updates timers and statistics. `fresh` means new data.
    pub(super) fn emit_stream(&mut self, env: &Env<'_>, start: Seq, end: Seq, segment: usize, fresh: bool) -> Emission {
        let payload = self.snd.payload_span(start, end);
        let fin = self.snd.covers_fin(end);
        let drains = end.since(self.snd.una())
            >= self.snd.end().since(self.snd.una()) - usize::from(self.snd.fin_queued() && !fin);
        //= https://www.rfc-editor.org/rfc/rfc3168#section-6.1.2
        //# CWR is set on the first new data segment after any window reduction.
        let confirm = fresh && self.ecn.confirm && payload.1 > 0;
        if confirm {
            self.ecn.confirm = false;
        }
        let flags = Flags::NONE
            .with_if(fin, Flags::FIN)
            //= https://www.rfc-editor.org/rfc/rfc9293#section-3.9.1.2
            //# (1) MUST NOT buffer data indefinitely (MUST-60), and (2) MUST set the PSH bit in the last buffered
            //# segment (i.e., when there is no more queued data to be sent) (MUST-61).
            //= https://www.rfc-editor.org/rfc/rfc9293#section-3.9.1.2
            //# The transmitter SHOULD collapse successive bits when it packetizes data, to send the largest possible
            //# segment (SHLD-27).
            .with_if(payload.1 > 0 && drains, Flags::PSH)
            .with_if(confirm, Flags::CWR);
        let header = self.acknowledging_header(env, start, flags);
        let segment_size = (payload.1 > segment).then(|| u16::try_from(segment).unwrap_or(u16::MAX));
        let segments = payload.1.div_ceil(segment).max(1) as u64;
        self.statistics.segments_out += segments;
        if payload.1 > 0 {
            self.statistics.data_segments_out += segments;
        }
        self.statistics.bytes_sent += payload.1 as u64;
        if !fresh {
            self.statistics.bytes_retransmitted += payload.1 as u64;
            self.statistics.segments_retransmitted += segments;
        }
        self.last_data_sent = env.now;
        if let Some(pacer) = self.pacer.as_mut().filter(|_| self.statistics.data_segments_out >= UNPACED_SEGMENTS) {
            pacer.on_sent(env.now, payload.1);
        }
        self.recovery.reduction.on_sent(end.since(start));
        self.timers.start(Timer::Retransmit, env.now + self.rtt.rto());
        // RFC 3168 (6.1.5): retransmissions aren't ECN-capable, so that an old duplicate can't signal congestion.
        //= https://www.rfc-editor.org/rfc/rfc3168#section-6.1.2
        //# New data is marked as ECN-capable.
        //= https://www.rfc-editor.org/rfc/rfc3168#section-6.1.5
        //# Retransmissions are not marked as ECN-capable.
        //= https://www.rfc-editor.org/rfc/rfc3168#section-6.1.4
        //# Segments without data are not marked as ECN-capable.
        let ecn = if self.agreed.ecn && fresh && payload.1 > 0 { ip::ECN_ECT0 } else { 0 };
        self.emission(header, payload, segment_size, ecn)
    }

    fn poll_retransmission(&mut self, env: &Env<'_>) -> Option<Emission> {
        //= https://www.rfc-editor.org/rfc/rfc9293#section-3.8.6
        //# If this happens, the sender SHOULD NOT send new data (SHLD-15), but SHOULD retransmit normally the old
        //# unacknowledged data between SND.UNA and SND.UNA+SND.WND (SHLD-16).
        //= https://www.rfc-editor.org/rfc/rfc9293#section-3.8.6
        //# The sender MAY also retransmit old data beyond SND.UNA+SND.WND (MAY-7), but SHOULD NOT time out the
        //# connection if data beyond the right window edge is not acknowledged (SHLD-17).
        //= https://www.rfc-editor.org/rfc/rfc2018#section-5.1
        //# SACKed data isn't retransmitted.
        let (index, chunk) = self.snd.next_lost()?;
        let segment = self.segment_size();
        let room = self.congestion.cwnd().saturating_sub(self.snd.pipe());
        let least = segment.min(chunk.len());
        if room < least && self.snd.pipe() > 0 {
            self.usage.limited = true;
            return None;
        }
        let mut len = chunk.len().min(self.packet_limit(env, segment));
        if room < len {
            len = (room / segment * segment).max(least);
        }
        let first = self.recovery.retransmitting_since.is_none();
        let sent = self.snd.retransmit(env.now, index, len);
        if first {
            self.recovery.retransmitting_since = Some(env.now);
            // RFC 6298 (5.1): time the retransmission rather than the original.
            self.timers.set(Timer::Retransmit, env.now + self.rtt.rto());
        }
        self.note_retransmission(env, &sent);
        let end = sent.end.min(sent.start + len);
        Some(self.emit_stream(env, sent.start, end, segment, false))
    }

    fn note_retransmission(&mut self, env: &Env<'_>, chunk: &Chunk) {
        let value = timestamp(env.now, self.timestamps.offset);
        if let Some(undo) = &mut self.recovery.undo {
            undo.retransmitted += chunk.len();
            undo.timestamp.get_or_insert(value);
        }
    }

    fn poll_probe(&mut self, env: &Env<'_>) -> Option<Emission> {
        match self.probing.due? {
            ProbeKind::Urgent => {
                // Use SND.UNA, so that the peer treats the urgent pointer as new (Linux: `tcp_write_wakeup`).
                self.probing.due = Some(ProbeKind::Empty);
                let header = self.acknowledging_header(env, self.snd.una(), Flags::NONE);
                self.statistics.segments_out += 1;
                Some(self.emission(header, (0, 0), None, 0))
            }
            ProbeKind::Empty => {
                self.probing.due = None;
                // RFC 9293 (3.8.4): use an already acknowledged sequence number, which forces the peer to send an ACK.
                //= https://www.rfc-editor.org/rfc/rfc9293#section-3.8.4
                //# An implementation SHOULD send a keep-alive segment with no data (SHLD-12); however, it MAY be
                //# configurable to send a keep-alive segment containing one garbage octet (MAY-6), for compatibility
                //# with erroneous TCP implementations.
                let seq = self.snd.una().back(1);
                // The peer discards such a segment, so it can't replace a pending ACK, such as that of the peer's probe.
                let owes_ack = self.acking.now || self.acking.soon || self.acking.owed;
                let header = self.acknowledging_header(env, seq, Flags::NONE);
                self.acking.now = owes_ack;
                self.statistics.segments_out += 1;
                Some(self.emission(header, (0, 0), None, 0))
            }
            ProbeKind::TailLoss => {
                self.probing.due = None;
                let segment = self.segment_size();
                let window = (self.snd.una() + self.window.size).since(self.snd.nxt());
                let fresh = self.snd.unsent_payload().min(segment).min(window);
                let start = self.snd.nxt();
                // RFC 8985 (7.3): new data if there is any, else the last segment again.
                //= https://www.rfc-editor.org/rfc/rfc8985#section-7.3
                //# If both conditions are met, then the sender SHOULD transmit a previously unsent data segment, if one
                //# exists and the receive window allows
                let emission = if fresh > 0 {
                    let end = start
                        + fresh
                        + usize::from(self.snd.fin_queued() && fresh == self.snd.unsent_payload() && fresh < window);
                    self.snd.transmitted(env.now, end.since(start));
                    self.recovery.probe = Some(Probe { end, retransmission: false });
                    self.emit_stream(env, start, end, segment, true)
                } else {
                    //= https://www.rfc-editor.org/rfc/rfc8985#section-7.3
                    //# If such an unsent segment is not available, then the sender SHOULD retransmit the
                    //# highest-sequence segment sent so far
                    let sent = self.snd.retransmit_tail(env.now, segment)?;
                    self.recovery.probe = Some(Probe { end: self.snd.nxt(), retransmission: true });
                    self.note_retransmission(env, &sent);
                    self.emit_stream(env, sent.start, sent.end, segment, false)
                };
                //= https://www.rfc-editor.org/rfc/rfc8985#section-7.3
                //# the sender MUST re-arm the RTO timer, not the PTO
                self.timers.set(Timer::Retransmit, env.now + self.rtt.rto());
                Some(emission)
            }
        }
    }

    fn poll_new_data(&mut self, env: &Env<'_>) -> Option<Emission> {
        if self.snd.unsent() == 0 {
            return None;
        }
        if self.pacer.as_mut().is_some_and(|pacer| pacer.holds_back(env.now)) {
            return None;
        }
        if self.size.search.is_some()
            && let Some(probe) = self.poll_mtu_probe(env)
        {
            return Some(probe);
        }
        let segment = self.segment_size();
        let len = self.new_data_len(env, segment)?;
        let start = self.snd.nxt();
        let unsent = self.snd.unsent_payload();
        let window = (self.snd.una() + self.window.size).since(start);
        let fin = self.snd.fin_queued() && len == unsent && len < window;
        if len == 0 && !fin {
            return None;
        }
        let end = start + len + usize::from(fin);
        self.probing.force = false;
        let fresh_flight = self.snd.outstanding() == 0;
        self.snd.transmitted(env.now, end.since(start));
        if len % segment != 0 {
            self.small_end = end;
        }
        self.note_usage();
        if fresh_flight {
            self.timers.set(Timer::Retransmit, env.now + self.rtt.rto());
        }
        self.timers.stop(Timer::Persist);
        self.timers.stop(Timer::Cork);
        let emission = self.emit_stream(env, start, end, segment, true);
        self.schedule_loss_probe(env.now);
        if self.snd.memory() + self.rcv.memory() > 0 {
            self.timers.start(Timer::Release, env.now + RELEASE_AFTER);
        }
        Some(emission)
    }

    /// Tracks how much of cwnd was used in the last round trip (RFC 7661, as implemented by Linux).
    pub(super) fn note_usage(&mut self) {
        let pipe = self.snd.pipe();
        if self.snd.una() >= self.usage.until || pipe > self.usage.most {
            self.usage.most = pipe;
            self.usage.until = self.snd.nxt();
            self.usage.limited = false;
        }
    }

    /// The number of new bytes to send now: `None` to wait, or zero if only a FIN remains.
    fn new_data_len(&mut self, env: &Env<'_>, segment: usize) -> Option<usize> {
        let unsent = self.snd.unsent_payload();
        let outstanding = self.snd.outstanding();
        let window = (self.snd.una() + self.window.size).since(self.snd.nxt());
        //= https://www.rfc-editor.org/rfc/rfc9293#section-3.8.6
        //# If this happens, the sender SHOULD NOT send new data (SHLD-15), but SHOULD retransmit normally the old
        //# unacknowledged data between SND.UNA and SND.UNA+SND.WND (SHLD-16).
        //= https://www.rfc-editor.org/rfc/rfc9293#section-3.8.6
        //# However, a sending TCP peer MUST be robust against window shrinking, which may cause the "usable window"
        //# (see Section 3.8.6.2.1) to become negative (MUST-34).
        let congestion = (self.congestion.cwnd() + self.limited_transmit_bytes()).saturating_sub(self.snd.pipe());
        if unsent == 0 {
            // Only the FIN is left. It needs room in the peer's window, but not in cwnd.
            if window == 0 {
                self.wait_for_window(env);
                return None;
            }
            return Some(0);
        }
        if window == 0 {
            self.wait_for_window(env);
            return None;
        }
        if congestion < segment.min(unsent) {
            self.usage.limited = true;
            return None;
        }
        //= https://www.rfc-editor.org/rfc/rfc9293#section-3.9.1.2
        //# However, a TCP implementation SHOULD send a maximum-sized segment whenever possible (SHLD-28) to improve
        //# performance (see Section 3.8.6.2.1).
        let permitted = window.min(congestion);
        let packet = self.packet_limit(env, segment);
        let wanted = unsent.min(packet);
        if permitted < wanted {
            return self.limited_len(env, permitted, wanted, segment, congestion <= window);
        }
        if wanted < unsent {
            return Some(wanted);
        }
        // Everything that is queued fits; its last segment may be partial.
        let tail = unsent % segment;
        if tail == 0 || self.snd.fin_queued() || !self.holds_back(env, outstanding) {
            return Some(unsent);
        }
        let whole = unsent - tail;
        (whole > 0).then_some(whole)
    }

    /// RFC 3042 for a peer without SACK, whose duplicate ACKs don't reduce the data that counts as in flight.
    fn limited_transmit_bytes(&self) -> usize {
        match self.recovery.phase {
            Phase::Open => self.recovery.duplicates.min(DUPLICATE_THRESHOLD - 1) * self.mss(),
            _ => 0,
        }
    }

    /// The length to send when a window allows less than `wanted`. Sends only full segments (RFC 9293, 3.8.6.2.1), and
    /// may wait briefly in order to send a larger packet.
    fn limited_len(
        &mut self,
        env: &Env<'_>,
        permitted: usize,
        wanted: usize,
        segment: usize,
        by_congestion: bool,
    ) -> Option<usize> {
        if by_congestion {
            self.usage.limited = true;
        }
        let outstanding = self.snd.outstanding();
        //= https://www.rfc-editor.org/rfc/rfc9293#section-3.8.6.2.1
        //# A TCP implementation MUST include a SWS avoidance algorithm in the sender (MUST-38).
        let whole = permitted / segment * segment;
        if whole == 0 {
            if permitted >= self.window.largest / 2 || (self.probing.force && outstanding == 0) {
                return Some(permitted);
            }
            self.wait_for_window(env);
            return None;
        }
        // Linux's `tcp_tso_should_defer`.
        let enough = (self.window.size.min(self.congestion.cwnd()) / 3).max(segment);
        // After a sign of loss, each new segment draws an ACK that helps to detect it.
        let is_in_order = self.recovery.phase == Phase::Open && self.snd.sacked() == 0 && self.recovery.duplicates == 0;
        let may_defer = outstanding > 0 && is_in_order && whole < enough && whole < wanted;
        if may_defer {
            let age = self.snd.first_chunk().map_or(Duration::ZERO, |chunk| env.now.since(chunk.sent_at));
            if age * 2 >= self.rtt.smoothed().unwrap_or_default() {
                return None;
            }
        }
        Some(whole)
    }

    /// Whether `TCP_CORK`, `MSG_MORE` or Nagle's algorithm (in Minshall's variant) holds back a partial segment.
    //= https://www.rfc-editor.org/rfc/rfc9293#section-3.7.4
    //# A TCP implementation SHOULD implement the Nagle algorithm to coalesce short segments (SHLD-7).
    //= https://www.rfc-editor.org/rfc/rfc9293#section-3.9.1.2
    //# When an application issues a series of SEND calls without setting the PUSH flag, the TCP implementation MAY
    //# aggregate the data internally without sending it (MAY-16).
    //= https://www.rfc-editor.org/rfc/rfc1122#section-4.2.3.4
    //# A partial segment is sent once all outstanding data is acknowledged.
    fn holds_back(&mut self, env: &Env<'_>, outstanding: usize) -> bool {
        if self.uncorked > self.snd.nxt() || self.snd.is_urgent() {
            return false;
        }
        if env.options.cork || self.awaits_more.contains(&Some(self.snd.end())) {
            //= https://www.rfc-editor.org/rfc/rfc9293#section-3.9.1.2
            //# (1) MUST NOT buffer data indefinitely (MUST-60), and (2) MUST set the PSH bit in the last buffered
            //# segment (i.e., when there is no more queued data to be sent) (MUST-61).
            self.timers.start(Timer::Cork, env.now + CORK_MAX);
            return true;
        }
        //= https://www.rfc-editor.org/rfc/rfc9293#section-3.7.4
        //# However, there MUST be a way for an application to disable the Nagle algorithm on an individual connection
        //# (MUST-17).
        !env.options.nodelay && outstanding > 0 && self.small_end > self.snd.una()
    }

    /// Starts the persist timer if nothing is in flight, because then no ACK will report that the window has opened.
    fn wait_for_window(&mut self, env: &Env<'_>) {
        if self.snd.outstanding() == 0 {
            //= https://www.rfc-editor.org/rfc/rfc9293#section-3.8.6.1
            //# Probing of zero (offered) windows MUST be supported (MUST-36).
            self.probing.window_closed_at.get_or_insert(env.now);
            //= https://www.rfc-editor.org/rfc/rfc9293#section-3.8.6.1
            //# The transmitting host SHOULD send the first zero-window probe when a zero window has existed for the
            //# retransmission timeout period (SHLD-29) (Section 3.8.1), and SHOULD increase exponentially the interval
            //# between successive probes (SHLD-30).
            self.timers.start(Timer::Persist, env.now + self.rtt.rto());
        }
    }

    fn poll_acknowledgment(&mut self, env: &Env<'_>) -> Option<Emission> {
        //= https://www.rfc-editor.org/rfc/rfc9293#section-3.10.7.4
        //# In general, the processing of received segments MUST be implemented to aggregate ACK segments whenever
        //# possible (MUST-58).
        if !self.acking.now {
            return None;
        }
        let header = self.acknowledging_header(env, self.snd.nxt(), Flags::NONE);
        self.statistics.segments_out += 1;
        Some(self.emission(header, (0, 0), None, 0))
    }
}
