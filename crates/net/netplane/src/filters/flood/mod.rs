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
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use netstack::Instant;
use sys::bpf_loader;
use sys::net::ebpf::{Filter, Loader, Shared};
use sys::net::tun::Tun;
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::flow_hash::flow_hash;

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
#[derive(Debug, Clone, Copy, IntoBytes, Immutable)]
#[repr(C)]
struct Limits {
    new: u64,
    again: u64,
    stray: u64,
    /// Burst tolerance in nanoseconds.
    burst: u64,
}

/// New and retransmitted SYNs together stay below what `SynLimiter` admits.
const LIMITS: Limits = Limits { new: 1_000_000_000 / 3_500, again: 250_000, stray: 1_000_000, burst: 50_000_000 };

/// `flood` in bpf/flood.h.
#[derive(Debug, FromBytes)]
#[repr(C)]
struct Flood {
    syn_generation: AtomicU64,
    /// The cookies that eBPF programs have sent, less those that have come back.
    unused_cookies: AtomicI64,
    new: Limiter,
    again: Limiter,
    stray: Limiter,
    flows: [[AtomicU64; 2]; 1 << 16],
    /// A million SYNs a second fill a fifth of a generation.
    syns: [[AtomicU64; 2]; 1 << 19],
}

#[derive(Debug, FromBytes)]
#[repr(C)]
struct Limiter {
    /// The earliest time for the next packet.
    due_ns: AtomicU64,
    dropped: AtomicU64,
}

const IPPROTO_TCP: i32 = 6;
const RST: i32 = 0x04;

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
    shared: Shared<Flood>,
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
        let filter = KnownFlows { shared: &tracking.shared, seed: self.seed }.filter(self.limits);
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
        let shared = match Shared::new() {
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
            let due = &tracking.shared.new.due_ns;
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
        clear(&tracking.shared.syns, tracking.rotations % 2);
        tracking.shared.syn_generation.store(tracking.rotations % 2, Ordering::Relaxed);
        if tracking.rotations.is_multiple_of(ROTATIONS_PER_FLOW_MAP) {
            clear(&tracking.shared.flows, tracking.flow_generation());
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
        let (flows, bit) = (&self.shared.flows, 1 << (flow_hash % 64));
        let word = &flows[(flow_hash / 64) as usize % flows.len()][self.flow_generation() as usize];
        // The bit is usually set already. Test first to avoid dirtying the cache line.
        if word.load(Ordering::Relaxed) & bit == 0 {
            word.fetch_or(bit, Ordering::Relaxed);
        }
    }

    /// How many packets the filter has dropped.
    fn dropped(&self) -> u64 {
        let Flood { unused_cookies, new, again, stray, .. } = &*self.shared;
        let cookies = unused_cookies.load(Ordering::Relaxed) / COOKIES_PER_DROP;
        let limited = [new, again, stray].into_iter().map(|limiter| limiter.dropped.load(Ordering::Relaxed));
        limited.sum::<u64>().saturating_add_signed(cookies)
    }
}

/// The filter's bitmaps, for eBPF programs.
#[derive(Clone, Copy)]
pub(crate) struct KnownFlows<'a> {
    shared: &'a Shared<Flood>,
    seed: u64,
}

impl<'a> KnownFlows<'a> {
    /// Configures an object that includes flood.h.
    pub fn share(self, loader: Loader<'a>) -> Loader<'a> {
        loader.set("seed", self.seed).share("flood", self.shared)
    }

    fn filter(self, limits: Limits) -> std::io::Result<Filter> {
        self.share(bpf_loader!("flood")).set("limits", limits).load()?.filter("filter_flood")
    }
}

fn clear(bitmaps: &[[AtomicU64; 2]], generation: u64) {
    bitmaps.iter().for_each(|words| words[generation as usize].store(0, Ordering::Relaxed));
}

/// Parses a TCP segment into its source, destination and flags.
pub(crate) fn segment(packet: &[u8]) -> Option<(SocketAddr, SocketAddr, u8)> {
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

#[cfg(test)]
mod tests;
