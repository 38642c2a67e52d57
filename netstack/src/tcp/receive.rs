//! The receiving half of a connection: reassembly, SACK blocks, the window and its growth.
//!
//! Invariants: bytes `nxt - ring.len() (- 1 after the FIN) .. nxt` are the ring's content; `ranges` are disjoint, not
//! adjacent, sorted, all beyond `nxt`, and their bytes lie in the ring ahead of its content; `edge` never moves left.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::ring::Ring;
use super::segment::SackBlocks;
use super::seq::Seq;
use super::urgent::{NoUrgent, Urgent, UrgentByte};
use crate::Instant;
use crate::tcp::portable::Buffered;
use crate::time::is_measurable;

/// The maximum number of out-of-order ranges. Data that would create more is dropped, and the peer retransmits it.
const RANGES_MAX: usize = 2048;
/// The receive buffer's limit before autotuning raises it. It holds several GSO packets.
pub(crate) const INITIAL_LIMIT: usize = 256 << 10;
/// The size that a buffer may reach even if the memory budget is exhausted.
pub(crate) const CAPPED_BYTES: usize = 32 << 10;
/// The maximum window scale (RFC 7323).
pub(crate) const SCALE_MAX: u8 = 14;

/// A run of bytes that arrived out of order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Range {
    start: Seq,
    end: Seq,
    /// A counter value from the range's last growth. RFC 2018 requires reporting the most recent range first.
    stamp: u64,
}

/// A callback that is offered in-order data as three slices and returns the bytes consumed. The remainder is buffered.
pub(crate) type Deliver<'a> = dyn FnMut([&[u8]; 3]) -> usize + 'a;

/// The result of [`Receiver::insert`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Inserted {
    /// The number of bytes that became readable, including those delivered directly.
    pub(crate) readable: usize,
    /// The number of bytes that the callback consumed, which may include previously buffered data.
    pub(crate) delivered: usize,
    /// The segment created or filled a gap, or was a duplicate, so it needs an immediate ACK (RFC 5681, 4.2).
    pub(crate) out_of_order: bool,
    /// The peer's FIN was reached.
    pub(crate) finished: bool,
}

/// The receiving half.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Receiver {
    irs: Seq,
    nxt: Seq,
    pub(super) ring: Ring,
    ranges: Vec<Range>,
    stamp: u64,
    fin: Option<Seq>,
    finished: bool,
    edge: Seq,
    scale: u8,
    limit: usize,
    limit_max: usize,
    dsack: Option<(Seq, Seq)>,
    autotune: Autotune,
    urgent: Option<Urgent>,
    /// `SO_OOBINLINE`
    urgent_inline: bool,
    /// The host's memory budget is exhausted, so the connection's buffers must not grow.
    #[serde(skip)]
    pub(super) is_capped: bool,
    /// The last segment advertised a zero window instead of `edge`. The ACK after a thaw ends that.
    #[serde(skip)]
    is_withheld: bool,
}

/// Dynamic right-sizing: the buffer limit grows with the amount that the program reads per round trip.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Autotune {
    enabled: bool,
    rtt: Option<Duration>,
    rtt_from: Instant,
    rtt_target: Seq,
    copied: usize,
    copied_from: Instant,
    space: usize,
}

impl Receiver {
    /// Creates an unsynchronized receiver. Its buffer is fixed at `limit`, or else autotuned up to `limit_max`.
    pub(crate) fn new(limit: Option<usize>, limit_max: usize) -> Self {
        let limit_max = limit_max.max(4096);
        Receiver {
            irs: Seq::initial(0),
            nxt: Seq::initial(0),
            ring: Ring::default(),
            ranges: Vec::new(),
            stamp: 0,
            fin: None,
            finished: false,
            edge: Seq::initial(0),
            scale: 0,
            limit: limit.unwrap_or(INITIAL_LIMIT.min(limit_max)),
            limit_max,
            dsack: None,
            autotune: Autotune { enabled: limit.is_none(), ..Autotune::default() },
            urgent: None,
            urgent_inline: false,
            is_capped: false,
            is_withheld: false,
        }
    }

    /// The smallest window scale that can express a window of `limit_max` bytes.
    pub(crate) fn scale_to_offer(limit_max: usize) -> u8 {
        (0..SCALE_MAX).find(|&scale| limit_max >> scale <= usize::from(u16::MAX)).unwrap_or(SCALE_MAX)
    }

    /// Initializes the sequence space from the peer's SYN. `offered` is the window in this host's SYN or SYN-ACK.
    pub(crate) fn synchronize(&mut self, irs: Seq, scale: u8, offered: usize) {
        self.irs = irs;
        self.nxt = irs + 1;
        self.edge = self.nxt + offered;
        self.scale = scale;
    }

    /// The unread data, without an urgent byte that was read out of band.
    pub(crate) fn export(&self) -> Buffered {
        let mut unread = self.ring.export();
        match self.urgent.map(|urgent| (urgent.at.since(self.base()), urgent.byte)) {
            Some((at, UrgentByte::Taken)) if at < self.ring.len() => _ = unread.bytes.remove(at),
            Some((at, _)) if at < self.ring.len() => unread.urgent = Some(at),
            _ => {}
        }
        unread
    }

    /// Fills a newly synchronized receiver, regardless of its limit.
    pub(crate) fn import(&mut self, unread: &Buffered, has_fin: bool, window: usize) {
        self.urgent = unread.urgent.map(|at| Urgent { at: self.nxt + at, byte: UrgentByte::Held(unread.bytes[at]) });
        self.ring.append(&unread.bytes);
        if unread.omitted > 0 {
            self.ring = Ring::omitted(unread.omitted);
        }
        (self.fin, self.finished) = (has_fin.then(|| self.nxt + self.ring.len()), has_fin);
        self.nxt += self.ring.len() + usize::from(has_fin);
        self.edge = self.nxt + window;
    }

    pub(crate) const fn irs(&self) -> Seq {
        self.irs
    }

    pub(crate) const fn nxt(&self) -> Seq {
        self.nxt
    }

    pub(crate) const fn finished(&self) -> bool {
        self.finished
    }

    pub(crate) const fn scale(&self) -> u8 {
        self.scale
    }

    /// The current size limit of the receive buffer.
    pub(crate) const fn limit(&self) -> usize {
        self.limit
    }

    /// The right edge of the advertised window.
    pub(crate) const fn edge(&self) -> Seq {
        self.edge
    }

    /// The remainder of the advertised window.
    pub(crate) fn window(&self) -> usize {
        self.edge.since(self.nxt)
    }

    /// The number of bytes that one read can return. A read stops at the urgent mark and skips an out-of-band byte.
    pub(crate) fn readable(&self) -> usize {
        match self.urgent {
            None => self.ring.len(),
            Some(urgent) => match urgent.at.since(self.base()) {
                0 if self.urgent_inline => self.ring.len(),
                0 => self.ring.len().saturating_sub(1),
                ahead => self.ring.len().min(ahead),
            },
        }
    }

    pub(crate) const fn has_gaps(&self) -> bool {
        !self.ranges.is_empty()
    }

    /// The number of SACK blocks to report, ignoring the option's size limit.
    pub(crate) fn blocks_len(&self) -> usize {
        self.ranges.len() + usize::from(self.dsack.is_some()) + usize::from(self.lone_fin().is_some())
    }

    pub(crate) const fn receive_rtt(&self) -> Option<Duration> {
        self.autotune.rtt
    }

    /// The end of the highest out-of-order range.
    pub(crate) fn rightmost(&self) -> Option<Seq> {
        self.ranges.last().map(|range| range.end)
    }

    /// The first byte the program has not read.
    pub(super) fn base(&self) -> Seq {
        self.nxt.back(self.ring.len() + usize::from(self.finished))
    }

    /// Bytes that can be read. Steps over an urgent byte that isn't part of the stream.
    pub(crate) fn readable_parts(&mut self) -> [&[u8]; 2] {
        if let Some(urgent) = self.urgent
            && urgent.at == self.base()
            && !self.urgent_inline
            && !self.ring.is_empty()
        {
            self.ring.consume(1);
            self.urgent = None;
        }
        self.ring.parts(0, self.readable())
    }

    /// Removes `bytes` that the program has read from the buffer.
    pub(crate) fn consume(&mut self, now: Instant, bytes: usize, rtt: Option<Duration>) {
        self.ring.consume(bytes);
        if self.urgent.is_some_and(|urgent| urgent.at < self.base()) {
            self.urgent = None;
        }
        self.note_read(now, bytes, rtt);
    }

    /// Records a read by the program, for autotuning.
    pub(crate) fn note_read(&mut self, now: Instant, bytes: usize, rtt: Option<Duration>) {
        // The first reads may only fill a buffer of the driver.
        if self.autotune.enabled && self.base().since(self.irs) > INITIAL_LIMIT {
            self.adjust_limit(now, bytes, rtt);
        }
    }

    /// Sizes the buffer from the amount read in the last round trip (Linux: `tcp_rcv_space_adjust`).
    fn adjust_limit(&mut self, now: Instant, bytes: usize, rtt: Option<Duration>) {
        let tune = &mut self.autotune;
        tune.copied += bytes;
        let round = match (tune.rtt, rtt) {
            (Some(own), Some(measured)) => own.min(measured),
            (own, measured) => own.or(measured).unwrap_or(Duration::from_millis(100)),
        };
        if now.since(tune.copied_from) < round {
            return;
        }
        if tune.copied > tune.space {
            tune.space = tune.copied;
            // A factor of 2, because in slow start the peer doubles its rate each round, times 1.5, to allow for late
            // window updates.
            let wanted = tune.copied.saturating_mul(3) + (16 << 10);
            self.limit = self.limit.max(wanted.min(self.limit_max));
        }
        tune.copied = 0;
        tune.copied_from = now;
    }

    /// Estimates the RTT on the receiving side, as the time that one window of data takes to arrive.
    fn measure_round_trip(&mut self, now: Instant) {
        let window = self.window();
        let tune = &mut self.autotune;
        if !tune.enabled || self.nxt < tune.rtt_target {
            return;
        }
        if tune.rtt_target != Seq::default() {
            let sample = now.since(tune.rtt_from).max(Duration::from_micros(1));
            tune.rtt = Some(tune.rtt.map_or(sample, |rtt| if sample < rtt { sample } else { (rtt * 7 + sample) / 8 }));
        }
        tune.rtt_from = now;
        tune.rtt_target = self.nxt + window;
    }

    /// Sets a fixed limit (`SO_RCVBUF`) and disables autotuning. The window already advertised doesn't shrink.
    pub(crate) fn set_limit(&mut self, limit: usize) {
        self.limit = limit.max(2048);
        self.limit_max = self.limit_max.max(self.limit);
        self.autotune.enabled = false;
    }

    /// Records the urgent pointer of a segment at `seq` (Linux: `tcp_check_urg`). Call before inserting the payload.
    pub(crate) fn note_urgent(&mut self, seq: Seq, pointer: u16) {
        // The pointer refers to the byte after the urgent data. Zero is invalid, and is interpreted as on Linux.
        //= https://www.rfc-editor.org/rfc/rfc9293#section-3.8.5
        //# However, TCP implementations MUST still include support for the urgent mechanism (MUST-30).
        //= https://www.rfc-editor.org/rfc/rfc9293#section-3.8.5
        //# The urgent pointer MUST point to the sequence number of the octet following the urgent data (MUST-62).
        let at = seq + usize::from(pointer).saturating_sub(1);
        if at < self.nxt || at < self.base() {
            return;
        }
        if let Some(known) = self.urgent {
            if at <= known.at {
                return;
            }
            // The previous urgent byte was never skipped. Drop it now, or it would appear as normal data.
            if known.at == self.base() && !self.urgent_inline && !self.ring.is_empty() {
                self.ring.consume(1);
            }
        }
        self.urgent = Some(Urgent { at, byte: UrgentByte::Awaited });
    }

    /// Looks for the urgent byte in a segment's payload.
    pub(crate) fn capture_urgent_byte(&mut self, seq: Seq, payload: &[u8]) {
        if let Some(urgent) = &mut self.urgent {
            urgent.capture_byte(seq, payload);
        }
    }

    /// The number of bytes before the urgent mark, and whether the urgent byte is available.
    //= https://www.rfc-editor.org/rfc/rfc9293#section-3.8.5
    //# The TCP implementation MUST (MUST-33) provide a way for the application to learn how much urgent data remains to
    //# be read from the connection, or at least to determine whether more urgent data remains to be read [19].
    pub(crate) fn urgent(&self) -> Option<(usize, bool)> {
        let held = |urgent: &Urgent| matches!(urgent.byte, UrgentByte::Held(_)) && !self.urgent_inline;
        self.urgent.map(|urgent| (urgent.at.since(self.base()), held(&urgent)))
    }

    /// `recv(MSG_OOB)`, with `MSG_PEEK` if `peek`.
    pub(crate) fn take_urgent(&mut self, peek: bool) -> Result<u8, NoUrgent> {
        let urgent = self.urgent.as_mut().filter(|_| !self.urgent_inline).ok_or(NoUrgent::Never)?;
        match urgent.byte {
            UrgentByte::Awaited => Err(NoUrgent::NotYet),
            UrgentByte::Taken => Err(NoUrgent::Never),
            UrgentByte::Held(byte) => {
                if !peek {
                    urgent.byte = UrgentByte::Taken;
                }
                Ok(byte)
            }
        }
    }

    /// `SO_OOBINLINE`
    pub(crate) fn set_urgent_inline(&mut self, inline: bool) {
        self.urgent_inline = inline;
    }

    /// Schedules a D-SACK for a segment that lies entirely below RCV.NXT (RFC 2883).
    pub(crate) fn note_duplicate(&mut self, start: Seq, end: Seq) {
        if start < end && end <= self.nxt {
            self.dsack = Some((start, end));
        }
    }

    /// Inserts a segment's payload and FIN, trimmed to the window. In-order data is offered to `deliver` together with
    /// the data already buffered, and is copied into the buffer only if `deliver` doesn't consume it.
    pub(crate) fn insert(
        &mut self,
        now: Instant,
        seq: Seq,
        payload: &[u8],
        fin: bool,
        deliver: &mut Deliver<'_>,
    ) -> Inserted {
        let mut inserted = Inserted::default();
        let mut start = seq;
        let mut payload = payload;
        let mut fin = fin;
        if start < self.nxt {
            // RFC 2883: report the duplicate part with a D-SACK.
            let duplicate_end = (start + payload.len() + usize::from(fin)).min(self.nxt);
            if duplicate_end > start {
                self.dsack = Some((start, duplicate_end));
                inserted.out_of_order = true;
            }
            let skip = self.nxt.since(start);
            if skip > payload.len() {
                // Even the FIN is old.
                return inserted;
            }
            payload = &payload[skip..];
            start = self.nxt;
        }
        let room = self.edge.since(start).min(self.memory_from(start));
        if payload.len() > room {
            payload = &payload[..room];
            fin = false;
            inserted.out_of_order = true;
        }
        let end = start + payload.len();
        if self.fin.is_some_and(|at| end > at) || self.finished {
            // RFC 9293: ignore data after a FIN.
            return inserted;
        }
        if fin {
            self.fin = Some(end);
        }
        if start == self.nxt {
            self.insert_in_order(now, payload, &mut inserted, deliver);
        } else {
            inserted.out_of_order = true;
            self.insert_ahead(start, end, payload);
        }
        if self.fin == Some(self.nxt) && !self.finished {
            self.nxt += 1;
            self.finished = true;
            inserted.finished = true;
            self.ranges.clear();
            self.edge = self.edge.max(self.nxt);
        }
        inserted
    }

    fn insert_in_order(&mut self, now: Instant, payload: &[u8], inserted: &mut Inserted, deliver: &mut Deliver<'_>) {
        let before = self.nxt;
        if !payload.is_empty() {
            let mut rest = payload;
            // Deliver directly only without out-of-order data, which is merged in the buffer, and without an urgent
            // byte, which must be removed from the stream.
            if self.ranges.is_empty() && self.urgent.is_none() {
                let waiting = self.ring.len();
                let [first, second] = self.ring.parts(0, waiting);
                inserted.delivered = deliver([first, second, payload]).min(waiting + payload.len());
                let old = inserted.delivered.min(waiting);
                self.ring.consume(old);
                rest = &payload[inserted.delivered - old..];
            }
            self.ring.write_at(self.ring.len(), rest);
            self.ring.commit(rest.len());
            self.nxt += payload.len();
        }
        let mut merged = 0;
        while let Some(range) = self.ranges.get(merged).filter(|range| range.start <= self.nxt) {
            if range.end > self.nxt {
                self.ring.commit(range.end.since(self.nxt));
                self.nxt = range.end;
            }
            merged += 1;
        }
        if merged > 0 {
            self.ranges.drain(..merged);
            // RFC 5681 (4.2): filling a gap is acknowledged at once.
            inserted.out_of_order = true;
        }
        inserted.out_of_order |= !self.ranges.is_empty();
        inserted.readable = self.nxt.since(before);
        self.measure_round_trip(now);
    }

    //= https://www.rfc-editor.org/rfc/rfc9293#section-3.10.7.4
    //# Segments with higher beginning sequence numbers SHOULD be held for later processing (SHLD-31).
    fn insert_ahead(&mut self, start: Seq, end: Seq, payload: &[u8]) {
        if payload.is_empty() {
            // A bare FIN extends the SACK block that ends at it, making that block the most recent.
            if self.fin == Some(end)
                && let Some(range) = self.ranges.iter_mut().find(|range| range.end == end)
            {
                self.stamp = self.stamp.saturating_add(1);
                range.stamp = self.stamp;
            }
            return;
        }
        // `first..last` are the ranges that overlap or adjoin the new one.
        let first = self.ranges.partition_point(|range| range.end < start);
        let last = first + self.ranges[first..].partition_point(|range| range.start <= end);
        if first == last && self.ranges.len() >= RANGES_MAX {
            return;
        }
        // RFC 2883 (4.2.3): report the first contiguous duplicate part with a D-SACK.
        //= https://www.rfc-editor.org/rfc/rfc2883#section-4.2.3
        //# For a partial duplicate, only the part that was already received is reported.
        let overlap = self.ranges[first..last].iter().find(|range| range.start < end && start < range.end);
        if let Some(range) = overlap {
            self.dsack = Some((start.max(range.start), end.min(range.end)));
        }
        self.ring.write_at(start.since(self.base()), payload);
        self.stamp = self.stamp.saturating_add(1);
        let mut union = Range { start, end, stamp: self.stamp };
        for range in &self.ranges[first..last] {
            union.start = union.start.min(range.start);
            union.end = union.end.max(range.end);
        }
        self.ranges.splice(first..last, [union]);
    }

    /// Returns up to `most` SACK blocks: the D-SACK first (RFC 2883), then the most recent ranges (RFC 2018).
    pub(crate) fn sack_blocks(&self, most: usize) -> SackBlocks {
        let mut blocks = SackBlocks::default();
        //= https://www.rfc-editor.org/rfc/rfc2883#section-4
        //# The first SACK block reports a duplicate, below the cumulative ACK or inside the second block.
        if let Some((start, end)) = self.dsack {
            blocks.push(start.wire(), end.wire());
        }
        let mut below = u64::MAX;
        //= https://www.rfc-editor.org/rfc/rfc2018#section-3
        //# An ACK carries as many SACK blocks as fit.
        while blocks.len() < most {
            //= https://www.rfc-editor.org/rfc/rfc2018#section-4
            //# The first SACK block contains the segment that triggered the ACK.
            let freshest = self.ranges.iter().filter(|range| range.stamp < below).max_by_key(|range| range.stamp);
            let Some(range) = freshest else { break };
            // An out-of-order FIN occupies one sequence number, so the block includes it.
            let end = range.end + usize::from(self.fin == Some(range.end));
            blocks.push(range.start.wire(), end.wire());
            below = range.stamp;
        }
        if let Some(fin) = self.lone_fin().filter(|_| blocks.len() < most) {
            blocks.push(fin.wire(), (fin + 1).wire());
        }
        blocks
    }

    /// An out-of-order FIN that doesn't adjoin any received data.
    fn lone_fin(&self) -> Option<Seq> {
        self.fin.filter(|&fin| fin > self.nxt && self.rightmost() != Some(fin))
    }

    /// Whether there are SACK blocks to report.
    pub(crate) fn has_sack(&self) -> bool {
        //= https://www.rfc-editor.org/rfc/rfc2018#section-4
        //# While out-of-order data is queued, every ACK reports it.
        self.dsack.is_some() || !self.ranges.is_empty() || self.lone_fin().is_some()
    }

    /// Clears the D-SACK, which is reported only once.
    //= https://www.rfc-editor.org/rfc/rfc2883#section-4
    //# A duplicate is reported once.
    pub(crate) fn sack_sent(&mut self) {
        self.dsack = None;
    }

    /// The largest window that could be advertised now.
    pub(crate) fn window_to_offer(&self) -> usize {
        //= https://www.rfc-editor.org/rfc/rfc9293#section-3.8.6.1
        //# A TCP implementation MAY keep its offered receive window closed indefinitely (MAY-8).
        let free = self.limit.saturating_sub(self.ring.len()).min(self.memory_from(self.nxt));
        free.min(usize::from(u16::MAX) << self.scale)
    }

    /// The bytes from `start` on that the memory budget allows. A program that has read everything isn't slowed down.
    fn memory_from(&self, start: Seq) -> usize {
        match start.since(self.base()) {
            offset @ 1.. if self.is_capped => self.ring.capacity().max(CAPPED_BYTES).saturating_sub(offset),
            _ => usize::MAX,
        }
    }

    /// Whether the window was closed for lack of memory, and a read has made enough room since.
    pub(crate) fn can_reopen(&self) -> bool {
        self.is_withheld && self.memory_from(self.nxt) >= CAPPED_BYTES / 2
    }

    /// Returns the value for a segment's window field, and records it as advertised.
    ///
    /// The right edge never moves left (RFC 9293, 3.8.6), and moves right only in steps large enough to avoid silly
    /// window syndrome (RFC 1122, 4.2.3.3).
    pub(crate) fn advertise(&mut self, segment: usize) -> u16 {
        // Like Linux, close the window while data within it must be dropped. The peer would otherwise time out.
        self.is_withheld = self.memory_from(self.nxt) == 0;
        if self.is_withheld {
            return 0;
        }
        //= https://www.rfc-editor.org/rfc/rfc9293#section-3.8.6
        //# A TCP receiver SHOULD NOT shrink the window, i.e., move the right window edge to the left (SHLD-14).
        let current = self.window();
        let possible = self.window_to_offer();
        let unit = 1usize << self.scale;
        //= https://www.rfc-editor.org/rfc/rfc9293#section-3.8.6.2.2
        //# A TCP implementation MUST include a SWS avoidance algorithm in the receiver (MUST-39).
        let worthwhile = segment.min(self.limit / 2).max(unit);
        let window = if possible >= current + worthwhile { (possible & !(unit - 1)).max(current) } else { current };
        // Round up, so that scaling doesn't shrink the window already advertised.
        let advertised = window.div_ceil(unit).min(usize::from(u16::MAX));
        self.edge = self.edge.max(self.nxt + (advertised << self.scale));
        u16::try_from(advertised).unwrap_or(u16::MAX)
    }

    /// The advertised window as a scaled header field, rounded up so that the window doesn't shrink.
    pub(crate) fn advertised_window(&self) -> u16 {
        u16::try_from(self.window().div_ceil(1 << self.scale)).unwrap_or(u16::MAX)
    }

    /// Frees the buffer if it is empty. Returns whether no memory remains allocated.
    pub(crate) fn release(&mut self) -> bool {
        if self.ranges.is_empty() {
            self.ring.forget_ahead();
            self.ranges.shrink_to_fit();
        }
        self.ring.release()
    }

    /// The allocated size of the buffer, in bytes.
    pub(crate) const fn memory(&self) -> usize {
        self.ring.capacity()
    }

    /// Frees small buffers at once when they are empty; big ones wait for [`Receiver::release`].
    pub(crate) fn release_small(&mut self, keep: usize) {
        if self.ring.is_empty() && self.ranges.is_empty() && self.ring.capacity() <= keep {
            self.release();
        }
    }

    /// Checks the invariants of a receiver read from an image.
    pub(crate) fn is_consistent(&self) -> bool {
        // The urgent mark must be unread and within reach of a 16-bit urgent pointer.
        let marked = self.urgent.is_none_or(|urgent| {
            urgent.at >= self.base() && urgent.at.since(self.edge.max(self.nxt)) <= usize::from(u16::MAX)
        });
        let sorted = self.ranges.windows(2).all(|pair| pair[0].end < pair[1].start);
        let beyond = self.ranges.iter().all(|range| self.nxt < range.start && range.start < range.end);
        let held = self.rightmost().is_none_or(|end| end.since(self.base()) <= self.ring.extent());
        sorted
            && marked
            && beyond
            && held
            && !self.ring.is_omitted()
            && self.scale <= SCALE_MAX
            && self.irs < self.nxt.max(self.irs + 1)
            && self.window() <= usize::from(u16::MAX) << SCALE_MAX
            && self.ring.len() <= 1 << 30
            && self.receive_rtt().is_none_or(is_measurable)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn receiver(isn: u32) -> Receiver {
        let mut receiver = Receiver::new(Some(1 << 20), 1 << 20);
        receiver.synchronize(Seq::initial(isn), 7, 1 << 16);
        receiver
    }

    proptest! {
        /// The stream is reassembled exactly once, whatever the order, overlap and duplication of segments, and however
        /// much is delivered directly.
        #[test]
        fn reassembles(isn in any::<u32>(), mut pieces in proptest::collection::vec((0usize..5000, 1usize..700), 1..60), seed in any::<u64>()) {
            let stream: Vec<u8> = (0..6000u32).map(|i| (i.wrapping_mul(31) >> 3) as u8).collect();
            let mut receiver = receiver(isn);
            let start = receiver.nxt();
            // Cover the whole stream, so that reassembly can finish.
            for at in (0..6000).step_by(500) {
                pieces.push((at, 500));
            }
            let mut random = fastrand::Rng::with_seed(seed);
            let mut covered = vec![false; 6000];
            let mut delivered = Vec::new();
            while !pieces.is_empty() {
                let (at, len) = pieces.swap_remove(random.usize(..pieces.len()));
                let end = (at + len).min(6000);
                receiver.insert(Instant::ZERO, start + at, &stream[at..end], end == 6000, &mut |parts| {
                    let offered = parts.concat();
                    let taken = random.usize(..3) * offered.len() / 2;
                    delivered.extend_from_slice(&offered[..taken]);
                    taken
                });
                covered[at..end].fill(true);
                let in_order = covered.iter().take_while(|&&seen| seen).count();
                let fin = usize::from(in_order == 6000);
                prop_assert_eq!(receiver.nxt().since(start), in_order + fin);
                prop_assert!(receiver.is_consistent());
                // The blocks are exactly the covered runs beyond what is in order.
                for (left, right) in receiver.sack_blocks(4).iter().skip(usize::from(receiver.dsack.is_some())) {
                    let left = start.expand(left).since(start);
                    // A block may include the FIN's sequence number.
                    let right = start.expand(right).since(start).min(6000);
                    prop_assert!(left > in_order && covered[left..right].iter().all(|&seen| seen));
                    prop_assert!(!covered[left - 1] && (right == 6000 || !covered[right]));
                }
            }
            prop_assert!(receiver.finished());
            delivered.extend(receiver.readable_parts().concat());
            prop_assert_eq!(delivered, stream);
        }

        #[test]
        fn right_edge_never_moves_left(steps in proptest::collection::vec((0usize..3000, 0usize..4000), 1..80), scale in 0u8..8) {
            //= https://www.rfc-editor.org/rfc/rfc9293#section-3.8.6
            //= type=test
            //# A TCP receiver SHOULD NOT shrink the window, i.e., move the right window edge to the left (SHLD-14).
            let mut receiver = Receiver::new(Some(20_000), 20_000);
            receiver.synchronize(Seq::initial(7), scale, 20_000);
            let mut edge = receiver.edge();
            for (arrive, read) in steps {
                let bytes = vec![1; arrive];
                receiver.insert(Instant::ZERO, receiver.nxt(), &bytes, false, &mut |_| 0);
                let advertised = usize::from(receiver.advertise(1460)) << scale;
                let told_edge = receiver.nxt() + advertised;
                prop_assert!(told_edge >= edge, "{told_edge:?} < {edge:?}");
                edge = told_edge;
                receiver.consume(Instant::ZERO, read.min(receiver.readable()), None);
            }
        }
    }

    #[test]
    fn freshest_block_first_and_duplicates_before_it() {
        let mut receiver = receiver(1);
        let nxt = receiver.nxt();
        receiver.insert(Instant::ZERO, nxt + 1000, &[1; 100], false, &mut |_| 0);
        receiver.insert(Instant::ZERO, nxt + 3000, &[1; 100], false, &mut |_| 0);
        receiver.insert(Instant::ZERO, nxt + 1100, &[1; 100], false, &mut |_| 0);
        let blocks: Vec<_> =
            receiver.sack_blocks(3).iter().map(|(l, r)| (nxt.expand(l).since(nxt), nxt.expand(r).since(nxt))).collect();
        assert_eq!(blocks, [(1000, 1200), (3000, 3100)]);
        receiver.insert(Instant::ZERO, nxt + 3000, &[1; 50], false, &mut |_| 0);
        let first =
            receiver.sack_blocks(3).iter().next().map(|(l, r)| (nxt.expand(l).since(nxt), nxt.expand(r).since(nxt)));
        assert_eq!(first, Some((3000, 3050)));
        receiver.sack_sent();
        assert_eq!(receiver.sack_blocks(3).len(), 2);
    }

    #[test]
    fn a_bare_fin_moves_its_sack_block_to_the_front() {
        let mut receiver = receiver(1);
        let nxt = receiver.nxt();
        for (start, len, fin) in [(40, 10, false), (20, 10, false), (50, 0, true)] {
            receiver.insert(Instant::ZERO, nxt + start, &[1; 10][..len], fin, &mut |_| 0);
        }
        let blocks: Vec<_> =
            receiver.sack_blocks(3).iter().map(|(l, r)| (nxt.expand(l).since(nxt), nxt.expand(r).since(nxt))).collect();
        assert_eq!(blocks, [(40, 51), (20, 30)]);
    }

    #[test]
    fn fin_out_of_order_waits() {
        let mut receiver = receiver(1);
        let nxt = receiver.nxt();
        assert!(!receiver.insert(Instant::ZERO, nxt + 10, &[2; 10], true, &mut |_| 0).finished);
        assert!(receiver.insert(Instant::ZERO, nxt, &[1; 10], false, &mut |_| 0).finished);
        assert_eq!(receiver.nxt(), nxt + 21);
        assert_eq!(receiver.readable(), 20);
    }
}
