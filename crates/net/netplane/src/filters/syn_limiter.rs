//! Rate-limits SYNs during a flood, by dropping them right after they are read.
//!
//! Replying to a SYN costs several times as much as reading it, even with stateless cookies. In a flood the replies
//! would saturate the net thread, and packets of established connections would be lost in the device's full queue. So
//! only a limited rate of SYNs reaches the stack. A real client retransmits a dropped SYN, and retransmitted SYNs have
//! priority, because forged ones come only once. A SYN whose handshake completes was not forged, and is refunded, so real
//! clients may connect at any rate.
//!
//! The first drop also signals the flood. [`super::flood`] then drops most of it in the kernel, and admits fewer SYNs
//! than this limiter does. By then the device's queue has overflowed, so [`super::cookies`] start at an earlier sign.
//!
//! This state doesn't migrate: the target detects a flood itself.

use std::time::Duration;

use netstack::Instant;

/// SYNs admitted per second, in addition to the refunded ones.
const RATE_PER_S: u64 = 20_000;
/// SYNs admitted per second during a flood.
const FLOOD_PER_S: u64 = 8_000;
/// Capacity of the token bucket. After a pause, the queues of the source's and the target's TUN device can each hold
/// 5,000 SYNs, which are all read before the first of their handshakes completes.
const BURST: u64 = 12_000;
/// The part of [`BURST`] that is reserved for retransmitted SYNs.
const RESERVED: u64 = 500;
/// A flood is suspected at this many SYNs without a handshake. One of them is forgiven after each interval.
const SUSPECT: u32 = 512;
const FORGIVEN_AFTER: Duration = Duration::from_millis(1);
/// A dropped SYN is remembered for at least this long, and at most twice as long. A client sends its second SYN after a
/// second.
const MEMORY: Duration = Duration::from_secs(2);
/// Size of a bitmap of dropped SYNs. Two seconds at a million SYNs per second set about a tenth of the bits.
const BITS: usize = 1 << 24;

const TCP: u8 = 6;
const SYN: u8 = 0x02;
const SYN_ACK_RST: u8 = 0x16;

/// A token bucket for SYNs, and a record of the SYNs that it dropped.
#[derive(Debug)]
pub(crate) struct SynLimiter {
    /// Number of SYNs that may be admitted now.
    tokens: u64,
    filled_at: Instant,
    dropped: u64,
    /// The time at which the SYNs without a handshake are forgiven.
    forgiven_at: Instant,
    memory: Option<DroppedSyns>,
}

impl SynLimiter {
    pub(crate) fn new(now: Instant) -> SynLimiter {
        SynLimiter { tokens: BURST, filled_at: now, dropped: 0, forgiven_at: now, memory: None }
    }

    /// Whether a packet may go to the stack. `now` is called for SYNs only.
    pub(crate) fn admits(&mut self, packet: &[u8], now: impl FnOnce() -> Instant) -> bool {
        let Some(hash) = syn_hash(packet) else { return true };
        let now = now();
        self.fill(now);
        self.forgiven_at = (self.forgiven_at.max(now) + FORGIVEN_AFTER).min(now + 2 * SUSPECT * FORGIVEN_AFTER);
        let is_retransmitted =
            self.tokens <= RESERVED && self.memory.as_mut().is_some_and(|memory| memory.contains(now, hash));
        if self.tokens > if is_retransmitted { 0 } else { RESERVED } {
            self.tokens -= 1;
            return true;
        }
        self.memory.get_or_insert_with(|| DroppedSyns::new(now)).note(now, hash);
        self.dropped += 1;
        if self.dropped.is_power_of_two() {
            tracing::warn!(count = self.dropped, "dropping SYNs: their rate exceeds {RATE_PER_S} per second");
        }
        false
    }

    /// Returns the token of a SYN whose handshake has completed.
    pub(crate) fn refund(&mut self) {
        self.tokens = BURST.min(self.tokens + 1);
        self.forgiven_at =
            Instant::from_nanos(self.forgiven_at.as_nanos().saturating_sub(FORGIVEN_AFTER.as_nanos() as u64));
    }

    /// Whether many recent SYNs lack a handshake. That may also be a burst of real clients.
    pub(crate) fn suspects_flood(&self, now: Instant) -> bool {
        self.forgiven_at > now + SUSPECT * FORGIVEN_AFTER
    }

    fn fill(&mut self, now: Instant) {
        let nanos = u64::try_from(now.since(self.filled_at).as_nanos()).unwrap_or(u64::MAX);
        let interval = 1_000_000_000 / if self.memory.is_some() { FLOOD_PER_S } else { RATE_PER_S };
        let new = nanos / interval;
        if new == 0 {
            return;
        }
        self.tokens = self.tokens.saturating_add(new).min(BURST);
        self.filled_at = if self.tokens == BURST {
            // Free the bitmaps once the flood is over.
            if self.memory.as_ref().is_some_and(|memory| now.since(memory.since) > 2 * MEMORY) {
                self.memory = None;
            }
            now
        } else {
            self.filled_at + Duration::from_nanos(new * interval)
        };
    }
}

/// Recently dropped SYNs, as a current and a previous bitmap. A hash collision makes a new SYN look like a
/// retransmitted one.
#[derive(Debug)]
struct DroppedSyns {
    /// When the current bitmap was started.
    since: Instant,
    current: Box<[u64]>,
    previous: Box<[u64]>,
}

impl DroppedSyns {
    fn new(now: Instant) -> DroppedSyns {
        let map = || vec![0; BITS / 64].into_boxed_slice();
        DroppedSyns { since: now, current: map(), previous: map() }
    }

    fn rotate(&mut self, now: Instant) {
        let age = now.since(self.since);
        if age < MEMORY {
            return;
        }
        std::mem::swap(&mut self.current, &mut self.previous);
        self.current.fill(0);
        if age >= 2 * MEMORY {
            self.previous.fill(0);
        }
        self.since = now;
    }

    fn locate_bit(hash: u64) -> (usize, u64) {
        // The remainder is below BITS.
        let bit = (hash % BITS as u64) as usize;
        (bit / 64, 1 << (bit % 64))
    }

    fn contains(&mut self, now: Instant, hash: u64) -> bool {
        self.rotate(now);
        let (word, bit) = DroppedSyns::locate_bit(hash);
        (self.current[word] | self.previous[word]) & bit != 0
    }

    fn note(&mut self, now: Instant, hash: u64) {
        self.rotate(now);
        let (word, bit) = DroppedSyns::locate_bit(hash);
        self.current[word] |= bit;
    }
}

/// Whether a packet is a TCP SYN without ACK or RST.
pub(crate) fn is_syn(packet: &[u8]) -> bool {
    syn_hash(packet).is_some()
}

/// Hashes a SYN's addresses, ports and sequence number, which stay the same in a retransmission. Returns `None` if the
/// packet isn't recognisably a SYN.
fn syn_hash(packet: &[u8]) -> Option<u64> {
    let (addresses, tcp) = match packet.first()? >> 4 {
        4 => {
            let offset = u16::from_be_bytes([*packet.get(6)?, *packet.get(7)?]) & 0x1fff;
            if *packet.get(9)? != TCP || offset != 0 {
                return None;
            }
            (packet.get(12..20)?, packet.get(usize::from(packet[0] & 15) * 4..)?)
        }
        6 if *packet.get(6)? == TCP => (packet.get(8..40)?, packet.get(40..)?),
        _ => return None,
    };
    if tcp.get(13)? & SYN_ACK_RST != SYN {
        return None;
    }
    let ports_and_number = tcp.get(..8)?;
    // FNV-1a over words. Forcing collisions only gets an attacker's SYNs treated as retransmissions.
    let words = addresses.as_chunks::<4>().0.iter().chain(ports_and_number.as_chunks().0);
    let hash = words.fold(0xcbf2_9ce4_8422_2325_u64, |hash, word| {
        let word = u32::from_be_bytes(*word);
        (hash ^ u64::from(word)).wrapping_mul(0x0000_0100_0000_01b3)
    });
    Some(hash ^ hash >> 29)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn segment(source: u32, flags: u8) -> Vec<u8> {
        let mut packet = vec![0x45, 0, 0, 40, 0, 0, 0x40, 0, 64, TCP, 0, 0];
        packet.extend(source.to_be_bytes());
        packet.extend([10, 0, 0, 1, 0x10, 0, 0, 80]);
        packet.extend([0; 8]);
        packet.extend([0x50, flags, 0xff, 0xff, 0, 0, 0, 0]);
        packet
    }

    fn segment6(source: u128, flags: u8) -> Vec<u8> {
        let mut packet = vec![0x60, 0, 0, 0, 0, 20, TCP, 64];
        packet.extend(source.to_be_bytes());
        packet.extend([0xfd; 16]);
        packet.extend(&segment(0, flags)[20..]);
        packet
    }

    #[test]
    fn only_syns_are_counted() {
        let now = Instant::from_millis(1000);
        let mut syn_limiter = SynLimiter::new(now);
        let mut fragment = segment(1, SYN);
        fragment[7] = 1;
        let mut datagram = segment(1, SYN);
        datagram[9] = 17;
        let others = [segment(1, 0x12), segment(1, 0x10), segment(1, 0x06), segment6(1, 0x18), fragment, datagram];
        for other in others.iter().chain(&[Vec::new(), vec![0x45; 19], segment(1, SYN)[..30].to_vec()]) {
            for _ in 0..2 * BURST {
                assert!(syn_limiter.admits(other, || unreachable!("{other:02x?} is no SYN")));
            }
        }
        assert!(syn_hash(&segment(1, SYN)).is_some() && syn_hash(&segment6(1, SYN | 0xc0)).is_some());
    }

    #[test]
    fn clients_that_complete_their_handshakes_are_no_flood() {
        const QUEUED: u32 = 10_000;
        let now = Instant::from_millis(1000);
        let mut syn_limiter = SynLimiter::new(now);
        for client in 0..10 * QUEUED {
            assert!(syn_limiter.admits(&segment(client, SYN), || now), "client {client}");
            if client >= QUEUED {
                syn_limiter.refund();
            }
        }
    }

    #[test]
    fn a_flood_is_suspected_before_any_syn_is_dropped() {
        let start = Instant::from_millis(1000);
        let (mut flooded, mut busy) = (SynLimiter::new(start), SynLimiter::new(start));
        // 5,000 a second, which is below the limit.
        let at = |count: u32| start + Duration::from_micros(200) * count;
        for count in 0..1000 {
            assert!([&mut flooded, &mut busy].iter_mut().all(|it| it.admits(&segment(count, SYN), || at(count))));
            busy.refund();
        }
        assert_eq!([&flooded, &busy].map(|it| it.suspects_flood(at(1000))), [true, false]);
        assert!(!flooded.suspects_flood(at(10_000)));
    }

    #[test]
    fn a_flood_is_limited_and_retransmitted_syns_pass() {
        let start = Instant::from_millis(1000);
        let mut syn_limiter = SynLimiter::new(start);
        let mut admitted = 0;
        for count in 0..600_000_u32 {
            // 200,000 a second for three seconds.
            let now = start + Duration::from_micros(5) * count;
            let forged = if count % 2 == 0 { segment(count, SYN) } else { segment6(u128::from(count) << 64, SYN) };
            admitted += u64::from(syn_limiter.admits(&forged, || now));
            if syn_limiter.dropped == 0 {
                // Until the flood is detected, the bucket refills at the normal rate, a tenth of the flood's.
                assert!(u64::from(count) <= (BURST - RESERVED) * 10 / 9);
                admitted = 0;
            }
            if count == 300_000 {
                assert!(!syn_limiter.admits(&segment(u32::MAX, SYN), || now), "a first SYN is dropped");
            }
            if count == 500_000 {
                assert!(syn_limiter.admits(&segment(u32::MAX, SYN), || now), "the same a second later");
            }
        }
        assert!((3 * FLOOD_PER_S / 2..3 * FLOOD_PER_S + 100).contains(&admitted), "{admitted}");
        // After a quiet period, a burst below the limit is admitted in full.
        let later = start + Duration::from_secs(60);
        assert!((0..1000).all(|count| syn_limiter.admits(&segment(count, SYN), || later)));
        assert!(syn_limiter.memory.is_none(), "the bitmaps are freed");
    }
}
