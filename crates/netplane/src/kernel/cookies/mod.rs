//! Replaces the kernel's SYN cookies with the stack's, so that they stay valid in a migration and with either engine.
//!
//! The kernel's own cookies depend on a secret of the node, and a flood causes too many to record. The kernel still decides when a SYN
//! gets a cookie. On each of the job's interfaces, one of the `programs` then rewrites the SYN-ACK, and the other checks the final ACK.

mod programs;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::atomic::Ordering::SeqCst;

use netstack::{Instant, Stack};
use sys::net::ebpf::{Link, SharedWords};
use sys::net::netlink::Netlink;

// The shared words. Times are nanoseconds on the stack's own clock.
/// That clock minus CLOCK_MONOTONIC, wrapping.
const AHEAD: usize = 0;
/// When the last cookie was sent, or 0.
const LAST_SENT: usize = 1;
/// The window scale that a cookie offers.
const SCALE: usize = 2;
/// Two words each.
const COOKIE_KEY: usize = 3;
const TIMESTAMP_KEY: usize = 5;
/// The four MSS values that a cookie can encode, for IPv4 and then for IPv6.
const SIZES: usize = 7;
/// Recent SYNs, because a SYN-ACK lacks the peer's MSS and window scale.
const SYNS: usize = 15;
const SYN_SLOTS: usize = 2048;

/// The attached programs.
pub(crate) struct Cookies {
    shared: SharedWords,
    _links: Vec<Link>,
}

impl Cookies {
    /// Attaches the programs in the caller's network namespace.
    pub(super) fn attach() -> io::Result<Cookies> {
        let (shared, mut netlink) = (SharedWords::new(SYNS + SYN_SLOTS)?, Netlink::open()?);
        let (incoming, outgoing) =
            (programs::incoming(&shared)?.load_classifier()?, programs::outgoing(&shared).load_classifier()?);
        let mut links = Vec::new();
        for name in ["eth0", "lo"] {
            let device = netlink.link(name)?.index;
            links.extend([incoming.attach_to_ingress(device)?, outgoing.attach_to_egress(device)?]);
        }
        Ok(Cookies { shared, _links: links })
    }

    /// Takes the secrets and the clock of the job's stack. No packet may have flowed yet.
    pub(crate) fn adopt(&self, stack: &Stack, now: Instant) {
        let [v4, v6] = [IpAddr::from(Ipv4Addr::UNSPECIFIED), Ipv6Addr::UNSPECIFIED.into()]
            .map(|family| stack.foreign_cookies(family));
        let monotonic = sys::process::clock_ns(libc::CLOCK_MONOTONIC).cast_unsigned();
        self.write(AHEAD, &[stack.own_time(now).as_nanos().wrapping_sub(monotonic)]);
        self.write(SCALE, &[v4.scale.into()]);
        self.write(COOKIE_KEY, &v4.cookie_key);
        self.write(TIMESTAMP_KEY, &v4.timestamp_key);
        self.write(SIZES, [v4.sizes, v6.sizes].map(|sizes| sizes.map(u64::from)).as_flattened());
    }

    /// When the job last sent a cookie, on the stack's own clock.
    pub(super) fn last_sent(&self) -> Option<Instant> {
        Some(self.shared.words()[LAST_SENT].load(SeqCst)).filter(|at| *at != 0).map(Instant::from_nanos)
    }

    pub(super) fn set_last_sent(&self, at: Option<Instant>) {
        self.write(LAST_SENT, &[at.map_or(0, Instant::as_nanos)]);
    }

    fn write(&self, first: usize, values: &[u64]) {
        self.shared.words()[first..].iter().zip(values).for_each(|(word, value)| word.store(*value, SeqCst));
    }
}
