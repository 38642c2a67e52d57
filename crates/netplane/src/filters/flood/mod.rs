//! An eBPF filter on the job's TUN device that drops packets of unknown connections during a flood, before they are
//! queued.
//!
//! A forged packet costs the net thread as much to read as a genuine one, and occupies the device's queue. So the net
//! thread attaches this filter when it detects a flood: [`super::syn_limiter`] has dropped SYNs, or the stack sends
//! thousands of resets. Packets of *known* flows pass, and others are rate-limited:
//!
//! | packet | passes |
//! | --- | --- |
//! | not TCP, or a fragment | always |
//! | known flow: the stack has it, recently sent it something other than a reset, or it has a valid [cookie](super::cookies) | always |
//! | a retransmitted SYN | at [`Limits::again`] |
//! | any other SYN | at [`Limits::new`], plus one for each completed handshake |
//! | anything else (ACKs, data and resets of connections that never existed) | at [`Limits::stray`] |
//!
//! A real client thus connects with its second SYN, which forged SYNs lack, and the peer of a closed connection
//! eventually gets a reset. Known flows and SYNs are stored in bitmaps shared with the eBPF program, indexed by a keyed
//! hash. There are two bitmaps of each kind, and the older one is cleared at each rotation, so entries are never
//! deleted individually. A hash collision only admits an extra packet.
//!
//! The filter is detached when it has dropped nothing for a while. It doesn't migrate: the target detects a flood
//! itself.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use netstack::Instant;
use sys::net::ebpf::{Arithmetic, Assembler, Condition, Jump, Register, SharedWords, Size};
use sys::net::tun::Tun;

use self::Arithmetic::{Add, And, Or, Set, ShiftLeft, ShiftRight, Subtract, Xor};
use self::Condition::{AnyBit, AtLeast, Equal, Greater};
use self::Register::{R0, R1, R2, R3, R7, R8, R9};
use super::flow_hash::{flow_hash, hash_packet};

/// A SYN is remembered for at least this long, and at most twice as long. A client sends its second SYN after a second.
const SYN_MEMORY: Duration = Duration::from_secs(2);
/// The flow bitmaps rotate once per this many rotations of the SYN bitmaps. A flow without a socket stays known at
/// least that long.
const ROTATIONS_PER_FLOW_MAP: u64 = 8;
/// Number of rotations without a drop after which the flood is considered over.
const QUIET_ROTATIONS: u32 = 3;
/// This many unused cookies count as one drop. Real clients leave a few unused too.
const COOKIES_PER_DROP: i64 = 4096;
/// More resets than this within [`RESET_WINDOW`] indicate a flood: no job has that many connections to reset.
const RESETS_MAX: u64 = 2_000;
const RESET_WINDOW: Duration = Duration::from_millis(100);

/// Rate limits: the interval in nanoseconds between two admitted packets of each kind.
#[derive(Debug, Clone, Copy)]
struct Limits {
    new: u64,
    again: u64,
    stray: u64,
    /// Burst tolerance in nanoseconds.
    burst: u64,
}

/// New and retransmitted SYNs together stay below what `SynLimiter` admits.
const LIMITS: Limits = Limits { new: 1_000_000_000 / 3_500, again: 250_000, stray: 1_000_000, burst: 50_000_000 };

/// Bits in a map of known flows, and in a map of SYNs. A million SYNs a second fill a fifth of their map.
const FLOW_BITS: usize = 1 << 22;
const SYN_BITS: usize = 1 << 25;
/// A SYN sets three more bits of its word, which these parts of its hash select (a blocked Bloom filter). With one bit,
/// forged SYNs that look retransmitted would exhaust [`Limits::again`].
const SYN_BIT_SHIFTS: [i32; 3] = [25, 31, 37];

// Word offsets in the memory shared with the program. The two bitmaps of a kind are interleaved word by word.
const SYN_GENERATION: usize = 0;
/// The cookies that eBPF programs have sent, less those that have come back.
const UNUSED_COOKIES: usize = 1;
const KINDS: usize = 3;
/// Three words for each rate limiter: the earliest time for the next packet, packets dropped, packets passed.
const LIMITERS: usize = 8;
const LIMITER_WORDS: usize = 3;
const FLOWS: usize = 512;
const SYNS: usize = FLOWS + 2 * FLOW_BITS / 64;
const WORDS: usize = SYNS + 2 * SYN_BITS / 64;

const NEW: usize = 0;
const AGAIN: usize = 1;
const STRAY: usize = 2;

const IPPROTO_TCP: i32 = 6;
const SYN: i32 = 0x02;
const RST: i32 = 0x04;
const SYN_RST_ACK: i32 = 0x16;
const EVERYTHING: i32 = i32::MAX;

/// Attaches the filter during a flood, and removes it afterwards.
#[derive(Debug)]
pub(crate) struct FloodFilter {
    limits: Limits,
    seed: u64,
    tracking: Option<Tracking>,
    /// The start of the present [`RESET_WINDOW`], and the resets sent since.
    resets: (Instant, u64),
    /// Attaching the filter failed, so it isn't tried again.
    refused: bool,
}

/// The state during a flood.
#[derive(Debug)]
struct Tracking {
    shared: SharedWords,
    /// Whether the filter runs. It isn't needed while [cookies](super::cookies) absorb the flood.
    is_attached: bool,
    rotate_at: Instant,
    rotations: u64,
    dropped: u64,
    quiet_rotations: u32,
}

impl FloodFilter {
    /// `seed` is the secret of the hash. Removes a filter that an earlier net thread left on the device.
    pub(crate) fn new(seed: u64, now: Instant, tun: &Tun) -> FloodFilter {
        // This fails on a kernel without such filters, where there is none to remove.
        let _ = tun.set_filter(None);
        FloodFilter { limits: LIMITS, seed, tracking: None, resets: (now, 0), refused: false }
    }

    /// Attaches the filter. `flows` lists the existing connections as (local, remote).
    pub(crate) fn begin(&mut self, now: Instant, tun: &Tun, flows: impl Iterator<Item = (SocketAddr, SocketAddr)>) {
        self.track(now, flows);
        let Some(tracking) = self.tracking.as_mut().filter(|tracking| !tracking.is_attached && !self.refused) else {
            return;
        };
        let filter = program(&tracking.shared, self.seed, &self.limits).load_filter();
        match filter.and_then(|filter| tun.set_filter(Some(&filter))) {
            Ok(()) => {
                tracking.is_attached = true;
                tracing::warn!("packet flood detected; attached an eBPF filter that rate-limits unknown connections")
            }
            Err(error) => self.refuse(&error),
        }
    }

    /// Starts to record the [known flows](FloodFilter::known_flows), without dropping anything.
    pub(crate) fn track(&mut self, now: Instant, flows: impl Iterator<Item = (SocketAddr, SocketAddr)>) {
        if self.tracking.is_some() || self.refused {
            return;
        }
        let shared = match SharedWords::new(WORDS) {
            Ok(shared) => shared,
            Err(error) => return self.refuse(&error),
        };
        let rotate_at = now + SYN_MEMORY;
        let tracking = Tracking { shared, is_attached: false, rotate_at, rotations: 0, dropped: 0, quiet_rotations: 0 };
        flows.for_each(|(local, remote)| tracking.note_flow(flow_hash(self.seed, remote, local)));
        self.tracking = Some(tracking);
    }

    fn refuse(&mut self, error: &std::io::Error) {
        (self.refused, self.tracking) = (true, None);
        tracing::warn!(%error, "can't attach the eBPF filter against a flood (needs Linux 5.8 and CAP_BPF); \
             the net thread drops the packets itself, which slows running connections down");
    }

    /// Records the headers of a sent packet. Returns `true` if the rate of resets indicates a flood.
    pub(crate) fn note_sent(&mut self, now: Instant, headers: &[u8]) -> bool {
        let Some((local, remote, flags)) = segment(headers) else { return false };
        if i32::from(flags) & RST == 0 {
            if let Some(tracking) = &self.tracking {
                tracking.note_flow(flow_hash(self.seed, remote, local));
            }
            return false;
        }
        if now.since(self.resets.0) > RESET_WINDOW {
            self.resets = (now, 0);
        }
        self.resets.1 += 1;
        self.resets.1 > RESETS_MAX
            && !self.tracking.as_ref().is_some_and(|tracking| tracking.is_attached)
            && !self.refused
    }

    /// Admits one more SYN, because a handshake has completed. Otherwise real clients could keep the filter attached.
    pub(crate) fn refund(&self) {
        if let Some(tracking) = &self.tracking {
            let due = &tracking.shared.words()[LIMITERS + LIMITER_WORDS * NEW];
            due.store(due.load(Ordering::Relaxed).saturating_sub(self.limits.new), Ordering::Relaxed);
        }
    }

    /// The known flows, during a flood.
    pub(crate) fn known_flows(&self) -> Option<KnownFlows<'_>> {
        Some(KnownFlows { shared: &self.tracking.as_ref()?.shared, seed: self.seed })
    }

    /// When [`FloodFilter::rotate`] is due.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.tracking.as_ref().map(|tracking| tracking.rotate_at)
    }

    /// Clears the older bitmaps, or detaches the filter if the flood is over.
    pub(crate) fn rotate(&mut self, now: Instant, tun: &Tun, flows: impl Iterator<Item = (SocketAddr, SocketAddr)>) {
        let Some(tracking) = &mut self.tracking else { return };
        let dropped = tracking.dropped();
        tracking.quiet_rotations = if dropped == tracking.dropped { tracking.quiet_rotations + 1 } else { 0 };
        tracking.dropped = dropped;
        if tracking.quiet_rotations >= QUIET_ROTATIONS {
            match tun.set_filter(None) {
                Ok(()) => {
                    tracing::info!(dropped, "the packet flood is over");
                    self.tracking = None;
                    return;
                }
                Err(error) => tracing::warn!(%error, "can't remove the filter from the TUN device; trying again"),
            }
        }
        tracking.rotate_at = now + SYN_MEMORY;
        tracking.rotations += 1;
        let words = tracking.shared.words();
        clear(&words[SYNS..WORDS], tracking.rotations % 2);
        words[SYN_GENERATION].store(tracking.rotations % 2, Ordering::Relaxed);
        if tracking.rotations.is_multiple_of(ROTATIONS_PER_FLOW_MAP) {
            clear(&words[FLOWS..SYNS], tracking.flow_generation());
            for (local, remote) in flows {
                tracking.note_flow(flow_hash(self.seed, remote, local));
            }
        }
    }
}

impl Tracking {
    fn flow_generation(&self) -> u64 {
        self.rotations / ROTATIONS_PER_FLOW_MAP % 2
    }

    fn note_flow(&self, flow_hash: u64) {
        // The remainder is below the number of words.
        let word = (flow_hash >> 6) as usize % (FLOW_BITS / 64);
        let index = FLOWS + 2 * word + self.flow_generation() as usize;
        let bit = 1 << (flow_hash & 63);
        let word = &self.shared.words()[index];
        // The bit is usually set already. Test first to avoid dirtying the cache line.
        if word.load(Ordering::Relaxed) & bit == 0 {
            word.fetch_or(bit, Ordering::Relaxed);
        }
    }

    /// How many packets the filter has dropped.
    fn dropped(&self) -> u64 {
        let words = self.shared.words();
        let cookies = words[UNUSED_COOKIES].load(Ordering::Relaxed).cast_signed() / COOKIES_PER_DROP;
        let limited = (0..KINDS).map(|kind| words[LIMITERS + LIMITER_WORDS * kind + 1].load(Ordering::Relaxed));
        limited.sum::<u64>().saturating_add_signed(cookies)
    }
}

/// Emits eBPF code that uses the filter's bitmaps.
#[derive(Clone, Copy)]
pub(crate) struct KnownFlows<'a> {
    shared: &'a SharedWords,
    seed: u64,
}

impl KnownFlows<'_> {
    /// As [`hash_packet`], but known flows take the returned jumps too.
    pub fn jump_if_known(self, code: &mut Assembler) -> Vec<Jump> {
        let mut jumps = hash_packet(code, self.seed);
        locate_bit(code, self.shared, FLOWS, FLOW_BITS);
        code.load(R2, R1, 0);
        code.load(R3, R1, 1);
        code.apply(Or, R2, R3);
        jumps.push(code.jump_if(AnyBit, R2, R0));
        jumps
    }

    /// Counts a cookie that was sent.
    pub fn note_cookie(self, code: &mut Assembler) {
        self.add_unused_cookies(code, 1);
    }

    /// Makes the flow with the hash in `R7` known, because its cookie has come back.
    pub fn note_handshake(self, code: &mut Assembler) {
        locate_bit(code, self.shared, FLOWS, FLOW_BITS);
        (0..2).for_each(|generation| code.or_to(R1, generation, R0));
        self.add_unused_cookies(code, -1);
    }

    fn add_unused_cookies(self, code: &mut Assembler, count: i32) {
        code.address(R1, self.shared, UNUSED_COOKIES);
        code.apply(Set, R0, count);
        code.add_to(R1, 0, R0);
    }
}

/// Clears one of the two maps in `words`.
fn clear(words: &[AtomicU64], generation: u64) {
    for word in words.iter().skip(usize::from(generation == 1)).step_by(2) {
        word.store(0, Ordering::Relaxed);
    }
}

/// Parses a TCP segment into its source, destination and flags.
pub(super) fn segment(packet: &[u8]) -> Option<(SocketAddr, SocketAddr, u8)> {
    let (source, destination, tcp): (IpAddr, IpAddr, &[u8]) = match packet.first()? >> 4 {
        4 if i32::from(*packet.get(9)?) == IPPROTO_TCP => {
            let source: [u8; 4] = packet.get(12..16)?.try_into().ok()?;
            let destination: [u8; 4] = packet.get(16..20)?.try_into().ok()?;
            (source.into(), destination.into(), packet.get(usize::from(packet[0] & 15) * 4..)?)
        }
        6 if i32::from(*packet.get(6)?) == IPPROTO_TCP => {
            let source: [u8; 16] = packet.get(8..24)?.try_into().ok()?;
            let destination: [u8; 16] = packet.get(24..40)?.try_into().ok()?;
            (source.into(), destination.into(), packet.get(40..)?)
        }
        _ => return None,
    };
    let ports = [u16::from_be_bytes([*tcp.first()?, *tcp.get(1)?]), u16::from_be_bytes([*tcp.get(2)?, *tcp.get(3)?])];
    Some((SocketAddr::new(source, ports[0]), SocketAddr::new(destination, ports[1]), *tcp.get(13)?))
}

/// Assembles the eBPF program. `R7` holds the flow's hash, `R8` the offset of the TCP header, and `R9` the address of a
/// rate limiter. In C:
///
/// ```c
/// if (!is_tcp(skb) || is_fragment(skb))
///     return PASS;
/// u64 hash = flow_hash(seed, saddr, daddr, ports);
/// if (test_bit(hash, flows[0]) || test_bit(hash, flows[1]))
///     return PASS;
/// if ((tcp_flags & (SYN | RST | ACK)) != SYN)
///     return limit(STRAY);
/// hash >>= 20;
/// bool seen = test_bits(hash, syns[0]) || test_bits(hash, syns[1]);
/// set_bits(hash, syns[generation]);
/// return limit(seen ? AGAIN : NEW);
/// ```
fn program(shared: &SharedWords, seed: u64, limits: &Limits) -> Assembler {
    let mut code = Assembler::new();
    let pass = KnownFlows { shared, seed }.jump_if_known(&mut code);

    code.load_packet(Size::Byte, Some(R8), 13);
    code.apply(And, R0, SYN_RST_ACK);
    let is_syn = code.jump_if(Equal, R0, SYN);
    let stray = limit(&mut code, shared, STRAY, limits.stray, limits.burst);

    code.patch_jumps([is_syn]);
    // Use different bits of the hash than the flow bitmaps do.
    code.apply(ShiftRight, R7, 20);
    locate_bit(&mut code, shared, SYNS, SYN_BITS);
    for shift in SYN_BIT_SHIFTS {
        code.apply(Set, R2, R7);
        code.apply(ShiftRight, R2, shift);
        code.apply(And, R2, 63);
        code.apply(Set, R3, 1);
        code.apply(ShiftLeft, R3, R2);
        code.apply(Or, R0, R3);
    }
    // R2 and R8 share a bit with R0 if their map lacks it.
    for (register, map) in [(R2, 0), (R8, 1)] {
        code.load(register, R1, map);
        code.apply(Xor, register, R0);
    }
    // Set the bits in the current map.
    code.address(R3, shared, SYN_GENERATION);
    code.load(R3, R3, 0);
    code.apply(And, R3, 1);
    code.apply(ShiftLeft, R3, 3);
    code.apply(Add, R1, R3);
    code.or_to(R1, 0, R0);
    let not_in_first = code.jump_if(AnyBit, R2, R0);
    let in_first = code.jump();
    code.patch_jumps([not_in_first]);
    let in_neither = code.jump_if(AnyBit, R8, R0);
    code.patch_jumps([in_first]);
    let again = limit(&mut code, shared, AGAIN, limits.again, limits.burst);
    code.patch_jumps([in_neither]);
    let new = limit(&mut code, shared, NEW, limits.new, limits.burst);

    code.patch_jumps(pass);
    code.patch_jumps([stray, new, again]);
    code.finish(EVERYTHING);
    code
}

/// Emits code that sets `R0` to the hash's bit mask, and `R1` to the address of its word in the first of the two
/// bitmaps at `start`. Each bitmap has `bits` bits.
fn locate_bit(code: &mut Assembler, shared: &SharedWords, start: usize, bits: usize) {
    // At most 2^25.
    let word_mask = (bits / 64 - 1) as i32;
    code.apply(Set, R2, R7);
    code.apply(ShiftRight, R2, 6);
    code.apply(And, R2, word_mask);
    code.apply(ShiftLeft, R2, 4);
    code.address(R1, shared, start);
    code.apply(Add, R1, R2);
    code.apply(Set, R2, R7);
    code.apply(And, R2, 63);
    code.apply(Set, R0, 1);
    code.apply(ShiftLeft, R0, R2);
}

/// Emits a rate limiter (the virtual scheduling algorithm of ITU-T I.371). Admitted packets take the returned jump. It
/// isn't atomic, so concurrent CPUs may admit one packet too many. In C:
///
/// ```c
/// u64 now = bpf_ktime_get_ns();
/// u64 due = max(limiter->due, now >= burst ? now - burst : 0);
/// if (due > now) {
///     limiter->dropped++;
///     return DROP;
/// }
/// limiter->due = due + interval;
/// limiter->passed++;
/// return PASS;
/// ```
fn limit(code: &mut Assembler, shared: &SharedWords, kind: usize, interval: u64, burst: u64) -> Jump {
    code.address(R9, shared, LIMITERS + LIMITER_WORDS * kind);
    code.load_clock();
    code.load(R1, R9, 0);
    code.set(R2, burst);
    code.apply(Set, R3, 0);
    let young = code.jump_if(Greater, R2, R0);
    code.apply(Set, R3, R0);
    code.apply(Subtract, R3, R2);
    code.patch_jumps([young]);
    // Cap the accumulated credit at one burst.
    let used = code.jump_if(AtLeast, R1, R3);
    code.apply(Set, R1, R3);
    code.patch_jumps([used]);
    let drop = code.jump_if(Greater, R1, R0);
    code.set(R2, interval);
    code.apply(Add, R1, R2);
    code.store(R9, 0, R1);
    code.apply(Set, R1, 1);
    code.add_to(R9, 2, R1);
    let through = code.jump();
    code.patch_jumps([drop]);
    code.apply(Set, R1, 1);
    code.add_to(R9, 1, R1);
    code.finish(0);
    through
}

#[cfg(test)]
pub(super) mod tests;
