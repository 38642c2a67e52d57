//! IP fragmentation and reassembly (RFC 791; RFC 8200, 4.5).
//!
//! An overlapping fragment discards its whole datagram (RFC 5722), but an exact duplicate is ignored. Incomplete
//! datagrams expire. Memory is limited both in total and per source address, so that one host's flood leaves room for
//! others. As on Linux, a fragment that exceeds a limit is dropped instead of evicting an older one, and the ECN marks
//! of all fragments are combined (RFC 3168, 5.3).

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Instant;
use crate::ip::{self, Datagram, Fragment};
use crate::slab::Slab;
use crate::timer_queue::TimerQueue;

/// How long a datagram may stay incomplete: Linux's `IP_FRAG_TIME` and `IPV6_FRAG_TIMEOUT` (RFC 8200 says 60 s).
const LIFETIME_V4: Duration = Duration::from_secs(30);
const LIFETIME_V6: Duration = Duration::from_secs(60);
/// The memory limit for all incomplete datagrams, in bytes (`net.ipv4.ipfrag_high_thresh`).
const MEMORY_MAX: usize = 4 << 20;
/// The memory limit for the incomplete datagrams of one source address, in bytes.
const MEMORY_OF_SOURCE_MAX: usize = 1 << 20;
/// The bookkeeping overhead charged for each fragment and each incomplete datagram, in bytes.
const OVERHEAD_OF_PIECE: usize = 64;
const OVERHEAD_OF_DATAGRAM: usize = 256;
/// The maximum length of the headers that are repeated in each fragment.
const HEADER_MAX: usize = 256;
/// Bytes of the first fragment, beyond its headers, kept for an ICMP error to quote.
const QUOTED: usize = 64;
/// The maximum payload length of an IP packet.
const PAYLOAD_MAX: usize = 65_535;

/// Identifies the datagram that a fragment belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct DatagramId {
    source: IpAddr,
    destination: IpAddr,
    /// `None` for IPv6, where the protocol is not part of the key (RFC 8200, 4.5).
    protocol: Option<u8>,
    identification: u32,
}

/// An incomplete datagram.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Partial {
    name: DatagramId,
    expires_at: Instant,
    /// The headers and first payload bytes of the fragment at offset 0; empty until that fragment arrives.
    #[serde(with = "serde_bytes")]
    head: Vec<u8>,
    header_len: usize,
    next_at: usize,
    next: u8,
    /// The length of the datagram's payload, known once the last fragment has arrived.
    total: Option<usize>,
    /// The fragments received, sorted by offset and not overlapping.
    pieces: Vec<Piece>,
    /// A bitmask of the ECN codepoints seen in the fragments.
    marks: u8,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Piece {
    offset: usize,
    #[serde(with = "serde_bytes")]
    data: Vec<u8>,
}

impl Piece {
    fn end(&self) -> usize {
        self.offset + self.data.len()
    }
}

/// The result of adding a fragment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Added {
    /// The fragment was stored or dropped; no datagram is complete.
    Pending,
    /// The fragment completed this packet.
    Whole(Vec<u8>),
    /// The IPv6 fragment is invalid. `pointer` is the offset of the bad field, for an ICMPv6 Parameter Problem.
    Malformed { pointer: u32 },
}

/// The reassembly queue: all incomplete datagrams.
#[derive(Debug, Default)]
pub(crate) struct Fragments {
    partial: Slab<Partial>,
    by_id: BTreeMap<DatagramId, u32>,
    timers: TimerQueue,
    memory: usize,
    memory_of: HashMap<IpAddr, usize>,
}

impl Fragments {
    /// Rebuilds the queue from the datagrams in an image.
    pub(crate) fn thaw(partial: Slab<Partial>) -> Fragments {
        let mut fragments = Fragments::default();
        for (index, datagram) in partial.iter() {
            fragments.by_id.insert(datagram.name, index);
            fragments.timers.at_latest(index, datagram.expires_at);
            fragments.memory += datagram.memory();
            *fragments.memory_of.entry(datagram.name.source).or_default() += datagram.memory();
        }
        fragments.partial = partial;
        fragments
    }

    /// Returns the state to store in an image.
    pub(crate) fn freeze(&self) -> Slab<Partial> {
        self.partial.clone()
    }

    /// The time at which the next incomplete datagram expires.
    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        self.timers.next()
    }

    /// Removes one expired datagram. Returns its source, its destination and the start of its first fragment (empty if
    /// that never arrived), for the ICMP Time Exceeded message (RFC 792; RFC 8200, 4.5).
    pub(crate) fn expire(&mut self, now: Instant) -> Option<(IpAddr, IpAddr, Vec<u8>)> {
        let index = self.timers.take_due(now, |index| self.partial.get(index).map(|partial| partial.expires_at))?;
        let partial = self.remove(index)?;
        Some((partial.name.source, partial.name.destination, partial.head))
    }

    fn remove(&mut self, index: u32) -> Option<Partial> {
        self.timers.remove(index);
        let partial = self.partial.remove(index)?;
        self.by_id.remove(&partial.name);
        self.release(partial.name.source, partial.memory());
        if self.by_id.is_empty() {
            // Free the memory that the tables may have grown to during a flood.
            *self = Fragments::default();
        }
        Some(partial)
    }

    fn release(&mut self, source: IpAddr, bytes: usize) {
        self.memory = self.memory.saturating_sub(bytes);
        if let Some(memory) = self.memory_of.get_mut(&source) {
            *memory = memory.saturating_sub(bytes);
            if *memory == 0 {
                self.memory_of.remove(&source);
            }
        }
    }

    /// Charges `bytes` to `source`. Returns false if that would exceed a limit.
    fn reserve(&mut self, source: IpAddr, bytes: usize) -> bool {
        let of_source = self.memory_of.get(&source).copied().unwrap_or(0);
        if self.memory + bytes > MEMORY_MAX || of_source + bytes > MEMORY_OF_SOURCE_MAX {
            return false;
        }
        self.memory += bytes;
        self.memory_of.insert(source, of_source + bytes);
        true
    }

    /// Adds a fragment. `packet` is the raw IP packet, and `datagram` its parsed form.
    pub(crate) fn add(&mut self, now: Instant, datagram: &Datagram<'_>, fragment: &Fragment, packet: &[u8]) -> Added {
        let v6 = datagram.source.is_ipv6();
        let mut data = datagram.payload;
        if fragment.more && !data.len().is_multiple_of(8) {
            if v6 {
                // RFC 8200 (4.5): the error points to the Payload Length field.
                return Added::Malformed { pointer: 4 };
            }
            data = &data[..data.len() & !7];
        }
        let end = fragment.offset + data.len();
        if v6 && end > PAYLOAD_MAX {
            return Added::Malformed { pointer: u32::try_from(fragment.header_len + 2).unwrap_or(0) };
        }
        let counted = if v6 { end } else { fragment.header_len + end };
        if data.is_empty() || counted > PAYLOAD_MAX || fragment.header_len > HEADER_MAX {
            return Added::Pending;
        }
        let name = DatagramId {
            source: datagram.source,
            destination: datagram.destination,
            protocol: (!v6).then_some(datagram.protocol),
            identification: fragment.identification,
        };
        let known = self.by_id.get(&name).copied();
        let placed = known.and_then(|index| self.partial.get(index)).map(|partial| partial.place(fragment, end));
        let at = match placed {
            None => 0,
            Some(Position::At(at)) => at,
            Some(Position::Repeated) => return Added::Pending,
            Some(Position::Conflict) => {
                known.and_then(|index| self.remove(index));
                return Added::Pending;
            }
        };
        let new = if known.is_none() { OVERHEAD_OF_DATAGRAM } else { 0 };
        if !self.reserve(name.source, data.len() + OVERHEAD_OF_PIECE + new) {
            return Added::Pending;
        }
        let index = known.unwrap_or_else(|| self.begin(now, name));
        let Some(partial) = self.partial.get_mut(index) else {
            return Added::Pending;
        };
        partial.pieces.insert(at, Piece { offset: fragment.offset, data: data.to_vec() });
        partial.marks |= 1 << (datagram.traffic_class & 3);
        if !fragment.more {
            partial.total = Some(end);
        }
        if fragment.offset == 0 {
            let quoted = fragment.header_len + if v6 { ip::FRAGMENT_HEADER_LEN } else { 0 } + QUOTED;
            partial.head = packet[..quoted.min(packet.len())].to_vec();
            partial.header_len = fragment.header_len;
            partial.next_at = fragment.next_at;
            partial.next = datagram.protocol;
        }
        if !partial.is_whole() {
            return Added::Pending;
        }
        match self.remove(index).and_then(|partial| partial.join()) {
            Some(packet) => Added::Whole(packet),
            None => Added::Pending,
        }
    }

    fn begin(&mut self, now: Instant, name: DatagramId) -> u32 {
        let expires_at = now + if name.source.is_ipv6() { LIFETIME_V6 } else { LIFETIME_V4 };
        let index = self.partial.insert(|_, _| Partial {
            name,
            expires_at,
            head: Vec::new(),
            header_len: 0,
            next_at: 0,
            next: 0,
            total: None,
            pieces: Vec::new(),
            marks: 0,
        });
        self.by_id.insert(name, index);
        self.timers.at_latest(index, expires_at);
        index
    }
}

/// The position of a new fragment among the stored ones.
enum Position {
    At(usize),
    /// The fragment is a duplicate.
    Repeated,
    /// The fragment overlaps another, or is inconsistent with the datagram's length.
    Conflict,
}

impl Partial {
    fn memory(&self) -> usize {
        let pieces: usize = self.pieces.iter().map(|piece| piece.data.len() + OVERHEAD_OF_PIECE).sum();
        pieces + OVERHEAD_OF_DATAGRAM
    }

    fn place(&self, fragment: &Fragment, end: usize) -> Position {
        let start = fragment.offset;
        let at = self.pieces.partition_point(|piece| piece.offset <= start);
        let before = at.checked_sub(1).map(|before| &self.pieces[before]);
        if before.is_some_and(|piece| end <= piece.end()) {
            return Position::Repeated;
        }
        let beyond = match (self.total, fragment.more) {
            (Some(total), true) => end > total,
            (Some(total), false) => end != total,
            (None, false) => self.pieces.last().is_some_and(|last| last.end() > end),
            (None, true) => false,
        };
        let overlaps = before.is_some_and(|piece| piece.end() > start)
            || self.pieces.get(at).is_some_and(|piece| piece.offset < end);
        if beyond || overlaps { Position::Conflict } else { Position::At(at) }
    }

    fn is_whole(&self) -> bool {
        // Fragments don't overlap, so the datagram is complete when their lengths add up.
        let have: usize = self.pieces.iter().map(|piece| piece.data.len()).sum();
        self.total == Some(have) && !self.head.is_empty()
    }

    /// Reassembles the packet. Returns `None` if it is too long, or if it mixes ECN-capable and not-ECT fragments.
    fn join(self) -> Option<Vec<u8>> {
        const NOT_ECT: u8 = 1;
        const CE: u8 = 1 << ip::ECN_CE;
        if self.marks & NOT_ECT != 0 && self.marks != NOT_ECT {
            return None;
        }
        let mut packet = self.head.get(..self.header_len)?.to_vec();
        packet.reserve(self.total.unwrap_or(0));
        for piece in &self.pieces {
            packet.extend_from_slice(&piece.data);
        }
        let mark = (self.marks & CE != 0).then_some(ip::ECN_CE);
        ip::finish_reassembly(&mut packet, self.header_len, self.next_at, self.next, mark).then_some(packet)
    }

    /// Checks the invariants of a datagram read from an image.
    pub(crate) fn is_consistent(&self) -> bool {
        let ordered = self.pieces.windows(2).all(|pair| pair[0].end() <= pair[1].offset);
        let end = self.pieces.last().map_or(0, Piece::end);
        let fits = self.total.map_or(end <= PAYLOAD_MAX, |total| end <= total && total <= PAYLOAD_MAX);
        let header = self.head.is_empty() || (self.header_len <= self.head.len() && self.next_at < self.header_len);
        let has_start = self.head.is_empty() || self.pieces.first().is_some_and(|piece| piece.offset == 0);
        !self.pieces.is_empty() && ordered && fits && header && has_start && !self.is_whole()
    }

    pub(crate) fn destination(&self) -> IpAddr {
        self.name.destination
    }
}

/// Splits a packet without IP options or extension headers into fragments of at most `mtu` bytes.
pub(crate) fn split(packet: &[u8], mtu: usize, identification: u32) -> Vec<Vec<u8>> {
    let v6 = packet.first().is_some_and(|first| first >> 4 == 6);
    let header_len = if v6 { 40 } else { 20 };
    let room = mtu.saturating_sub(header_len + if v6 { ip::FRAGMENT_HEADER_LEN } else { 0 }) & !7;
    let Some((header, payload)) = packet.split_at_checked(header_len).filter(|_| room > 0) else {
        return Vec::new();
    };
    let mut fragments = Vec::with_capacity(payload.len().div_ceil(room));
    let mut offset = 0;
    for piece in payload.chunks(room) {
        let more = offset + piece.len() < payload.len();
        fragments.push(ip::write_fragment(header, piece, identification, offset, more));
        offset += piece.len();
    }
    fragments
}

#[cfg(test)]
mod tests;
