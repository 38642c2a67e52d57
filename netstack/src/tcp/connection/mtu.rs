//! Path MTU discovery, by ICMP (RFC 1191, RFC 8201) and by probing (RFC 4821).
//!
//! The path MTU starts at the link's MTU. After an ICMP message or a suspected black hole it drops to a safe value, and
//! a *search* later looks for the largest working size. The search sends probes: single, larger segments of stream
//! data. An acknowledged probe raises the MTU. A probe that is lost while later data arrives lowers the search's upper
//! bound, and doesn't count as congestion (RFC 4821, 7.5). An MTU learned from ICMP is also raised by probing once it
//! has aged, rather than by reverting to large packets.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::super::Env;
use super::super::recovery::Phase;
use super::super::seq::Seq;
use super::{Connection, Emission, path_mtu};
use crate::{Instant, ip};

/// How long a reduced path MTU is kept before probing for a larger one (RFC 1191, 6.3; Linux: `tcp_probe_interval`).
const AGE: Duration = Duration::from_secs(600);
/// The delay before the first probe after a suspected black hole. It is short because the cause may have been an
/// outage.
const FIRST_PROBE_DELAY: Duration = Duration::from_secs(1);
/// A search ends when its bounds are this close (Linux: `tcp_probe_threshold`).
const SEARCH_THRESHOLD: u32 = 8;
/// The number of segments that must be ready to follow a probe, so that its loss is detected without an RTO.
const FOLLOWERS: usize = 4;

/// The state of a path MTU search.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Search {
    /// The largest size known to work, which is the current path MTU.
    low: u32,
    /// The largest size that may work.
    high: u32,
    /// The earliest time for the next probe.
    not_before: Instant,
    /// The probe in flight.
    probe: Option<Probe>,
    /// `high` has not been tried yet.
    whole: bool,
}

/// A probe: a packet of `size` bytes that carries `start..end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Probe {
    size: u32,
    start: Seq,
    end: Seq,
}

impl Search {
    /// The size of the next probe. The upper bound is tried first, because the link's MTU usually works again.
    const fn candidate(&self) -> u32 {
        //= https://www.rfc-editor.org/rfc/rfc4821#section-7.2
        //# The path MTU is searched for between two bounds, upwards from the size that is known to work.
        if self.whole { self.high } else { self.low.midpoint(self.high) }
    }

    const fn is_over(&self) -> bool {
        self.low >= self.high || (!self.whole && self.high - self.low < SEARCH_THRESHOLD)
    }

    /// Records that a probe of `size` bytes failed.
    fn failed(&mut self, size: u32) {
        self.high = self.high.min(size.saturating_sub(1)).max(self.low);
        self.whole = false;
        self.probe = None;
    }
}

impl Connection {
    /// The minimum path MTU. A smaller claim is probably an attack (Linux: `ip_rt_min_pmtu`; RFC 8200, 5).
    const fn min_mtu(&self) -> u32 {
        if self.tuple.remote.is_ipv4() { 552 } else { 1280 }
    }

    fn link_mtu(&self, env: &Env<'_>) -> u32 {
        u32::try_from(path_mtu(env.config, self.looped)).unwrap_or(65_535)
    }

    /// Handles ICMP Fragmentation Needed or Packet Too Big (RFC 1191, RFC 8201).
    pub(crate) fn handle_packet_too_big(&mut self, env: &Env<'_>, mtu: usize, seq: u32) {
        let seq = self.snd.una().expand(seq);
        //= https://www.rfc-editor.org/rfc/rfc1191#section-3
        //# An ICMP message is validated against the data in flight, and never raises the path MTU.
        //= https://www.rfc-editor.org/rfc/rfc8201#section-4
        //# The packet that an ICMPv6 message quotes must have been sent.
        if !(self.snd.una() <= seq && seq < self.snd.nxt()) {
            return;
        }
        //= https://www.rfc-editor.org/rfc/rfc1191#section-3
        //# A reported MTU below the minimum is not trusted.
        //= https://www.rfc-editor.org/rfc/rfc8201#section-4
        //# The path MTU never falls below 1280 bytes.
        let mtu = u32::try_from(mtu).unwrap_or(u32::MAX).max(self.min_mtu());
        // A probe that was too big only narrows the search; it doesn't lower the current path MTU.
        if let Some(search) = &mut self.size.search
            && let Some(probe) = search.probe
            && (probe.start..probe.end).contains(&seq)
            && mtu < probe.size
        {
            search.failed(probe.size.min(mtu + 1));
            self.snd.mark_lost(|chunk| probe.start <= chunk.start && chunk.end <= probe.end);
            self.finish_search(env.now);
            return;
        }
        if mtu >= self.size.path_mtu {
            return;
        }
        //= https://www.rfc-editor.org/rfc/rfc1191#section-3
        //# A next-hop MTU reported by ICMP lowers the segment size, and oversized segments are retransmitted at once.
        //= https://www.rfc-editor.org/rfc/rfc8201#section-4
        //# A Packet Too Big message lowers the segment size.
        self.lower_path_mtu(mtu);
        self.size.search = None;
        self.size.raise_at = Some(env.now + AGE);
    }

    /// Lowers the path MTU, and marks larger segments in flight as lost so that they are retransmitted at once.
    fn lower_path_mtu(&mut self, mtu: u32) {
        let before = self.mss();
        self.size.path_mtu = mtu;
        let after = self.mss();
        self.congestion.rescale(before, after);
        self.snd.mark_lost(|chunk| chunk.len() > after);
    }

    /// Handles the silent loss of full-sized packets (RFC 4821, 7.7): falls back to a size that works on nearly every
    /// path, or to the minimum on the second call, and starts a search from there.
    pub(super) fn suspect_black_hole(&mut self, env: &Env<'_>) {
        /// Linux: `tcp_base_mss`, with headers; RFC 4821 (7.2).
        const BASE: u32 = 1024 + 40;
        let least = self.min_mtu();
        let fallback = if self.size.path_mtu > BASE.max(least) { BASE.max(least) } else { least };
        // Partial segments count too: a retransmission may carry SACK blocks, or be the remainder of a chunk.
        let headers = (self.size.path_mtu as usize).saturating_sub(self.mss());
        let large = self.snd.first_chunk().is_some_and(|chunk| chunk.len() + headers > fallback as usize);
        if self.looped || !large || self.size.path_mtu <= fallback {
            return;
        }
        let high = self.link_mtu(env);
        // Back off exponentially: a path that drops large packets intermittently isn't worth probing.
        let delay = FIRST_PROBE_DELAY * (1 << self.size.black_holes.min(10));
        self.size.black_holes = self.size.black_holes.saturating_add(1);
        //= https://www.rfc-editor.org/rfc/rfc4821#section-7.7
        //# Repeated loss of full-sized segments without an ICMP message lowers the segment size to a safe base value.
        self.lower_path_mtu(fallback);
        self.size.raise_at = None;
        self.size.search = Some(Search { low: fallback, high, not_before: env.now + delay, probe: None, whole: true });
    }

    /// Updates the search after SND.UNA has advanced.
    pub(super) fn update_path_mtu(&mut self, env: &Env<'_>) {
        if self.size.raise_at.is_some_and(|at| at <= env.now) {
            self.size.raise_at = None;
            //= https://www.rfc-editor.org/rfc/rfc1191#section-6.3
            //# After ten minutes a larger path MTU is tried.
            //= https://www.rfc-editor.org/rfc/rfc4821#section-7.3
            //# After ten minutes the search restarts, to detect a larger path MTU.
            let (low, high) = (self.size.path_mtu, self.link_mtu(env));
            if low < high {
                self.size.search = Some(Search { low, high, not_before: env.now, probe: None, whole: true });
            }
        }
        let una = self.snd.una();
        let Some(search) = &mut self.size.search else { return };
        // A probe that was retransmitted in smaller segments was cleared when it was marked lost, so this one arrived
        // whole.
        if let Some(probe) = search.probe.filter(|probe| probe.end <= una) {
            search.probe = None;
            search.low = search.low.max(probe.size);
            search.whole &= search.low < search.high;
            self.size.path_mtu = self.size.path_mtu.max(probe.size);
            self.finish_search(env.now);
        }
    }

    /// Ends the search if its bounds have converged.
    fn finish_search(&mut self, now: Instant) {
        if self.size.search.as_ref().is_some_and(Search::is_over) {
            self.size.search = None;
            self.size.black_holes = 0;
            self.size.raise_at = Some(now + AGE);
        }
    }

    /// Records the loss of a probe, if any. Returns true if only the probe was lost, which doesn't indicate congestion.
    pub(super) fn handle_lost_mtu_probe(&mut self, now: Instant) -> bool {
        let Some(search) = &mut self.size.search else { return false };
        let Some(probe) = search.probe else { return false };
        let lost = self.snd.lost_in(probe.start, probe.end);
        if lost == 0 {
            return false;
        }
        //= https://www.rfc-editor.org/rfc/rfc4821#section-7.5
        //# The loss of only an MTU probe is not treated as congestion.
        let alone = lost == self.snd.lost();
        search.failed(probe.size);
        self.finish_search(now);
        alone
    }

    /// Forgets the probe after an RTO, which says nothing about its size. Its data is retransmitted in normal segments.
    pub(super) fn cancel_mtu_probe(&mut self) {
        if let Some(search) = &mut self.size.search {
            search.probe = None;
        }
    }

    /// The next probe, if one is due and there is enough to send after it.
    pub(super) fn poll_mtu_probe(&mut self, env: &Env<'_>) -> Option<Emission> {
        let search = self.size.search.as_ref()?;
        if search.probe.is_some() || search.not_before > env.now || search.is_over() {
            return None;
        }
        // Without SACK, a lost probe can't be distinguished from other losses.
        let quiet =
            self.agreed.sack && self.recovery.phase == Phase::Open && self.snd.sacked() == 0 && self.snd.lost() == 0;
        let size = search.candidate();
        let segment = self.segment_size();
        let options = self.mss_without_options().saturating_sub(segment);
        let headers = ip::header_len(self.tuple.remote) + 20 + options;
        // The peer's MSS includes TCP options (RFC 6691).
        let most = usize::from(self.size.peer).saturating_sub(options);
        let len = (size as usize).checked_sub(headers)?.min(most);
        //= https://www.rfc-editor.org/rfc/rfc4821#section-7.4
        //# An MTU probe is sent only if enough data follows it to detect its loss without a timeout.
        let whole = len + FOLLOWERS * segment;
        let window = (self.snd.una() + self.window.size).since(self.snd.nxt());
        let congestion = self.congestion.cwnd().saturating_sub(self.snd.pipe());
        if !quiet || len <= segment || self.snd.unsent_payload() < whole || window.min(congestion) < whole {
            return None;
        }
        let start = self.snd.nxt();
        let end = start + len;
        if let Some(search) = &mut self.size.search {
            search.probe = Some(Probe { size, start, end });
        }
        self.snd.transmitted(env.now, len);
        self.note_usage();
        // Send the probe as a single segment, without GSO.
        Some(self.emit_stream(env, start, end, len, true))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a search, and returns the MTU found and the number of probes.
    fn find(link: u32, path: u32, base: u32) -> (u32, usize) {
        let mut search = Search { low: base, high: link, not_before: Instant::ZERO, probe: None, whole: true };
        let mut probes = 0;
        while !search.is_over() {
            probes += 1;
            let size = search.candidate();
            assert!(size > search.low && size <= search.high, "{search:?}");
            if size <= path {
                search.low = size;
                search.whole &= search.low < search.high;
            } else {
                search.failed(size);
            }
        }
        (search.low, probes)
    }

    #[test]
    fn finds_every_path_in_few_probes() {
        assert_eq!(find(1500, 1500, 1064), (1500, 1), "only an outage");
        for path in 1064..1500 {
            let (found, probes) = find(1500, path, 1064);
            assert!(found <= path && path - found < 2 * SEARCH_THRESHOLD, "{path}: {found}");
            assert!(probes <= 8, "{path}: {probes} probes");
        }
        for path in [1280, 4352, 8940, 9000] {
            let (found, probes) = find(9000, path, 1280);
            assert!(
                found <= path && path - found < 2 * SEARCH_THRESHOLD && probes <= 12,
                "{path}: {found} in {probes}"
            );
        }
    }
}
