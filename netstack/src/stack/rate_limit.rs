//! Rate limiting of outgoing ICMP errors (RFC 1812, 4.3.2.8; RFC 4443, 2.4 f), with Linux's defaults.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Instant;

/// The global limit, as interval and burst size (`icmp_msgs_per_sec`, `icmp_msgs_burst`).
const GLOBAL: (Duration, u32) = (Duration::from_millis(1), 50);
/// The limit per destination, as interval and burst size (`icmp_ratelimit`, `XRLIM_BURST_FACTOR`).
const PER_HOST: (Duration, u32) = (Duration::from_secs(1), 6);
/// The number of destinations tracked. An evicted one gets a new burst, still subject to the global limit.
const HOSTS_MAX: usize = 256;

/// A global token bucket and one per destination.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Limiter {
    all: Bucket,
    hosts: VecDeque<(IpAddr, Bucket)>,
}

/// A token bucket, represented by the time at which it will be full again.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Bucket {
    full_at: Option<Instant>,
}

impl Bucket {
    fn take(&mut self, now: Instant, (interval, burst): (Duration, u32)) -> bool {
        let full_at = self.full_at.map_or(now, |full_at| full_at.max(now)) + interval;
        if full_at.since(now) > interval * burst {
            return false;
        }
        self.full_at = Some(full_at);
        true
    }
}

impl Limiter {
    /// Returns whether an error may be sent to `host`, and consumes a token if so.
    pub(crate) fn allows(&mut self, now: Instant, host: IpAddr) -> bool {
        let known = self.hosts.iter().position(|(known, _)| *known == host);
        let at = known.unwrap_or_else(|| {
            if self.hosts.len() >= HOSTS_MAX {
                self.hosts.pop_front();
            }
            self.hosts.push_back((host, Bucket::default()));
            self.hosts.len() - 1
        });
        self.hosts[at].1.take(now, PER_HOST) && self.all.take(now, GLOBAL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_and_then_one_a_second() {
        let mut limiter = Limiter::default();
        let (host, other): (IpAddr, IpAddr) = ("10.0.0.1".parse().unwrap(), "10.0.0.2".parse().unwrap());
        let mut now = Instant::from_millis(1 << 30);
        assert_eq!((0..10).filter(|_| limiter.allows(now, host)).count(), 6);
        assert!(limiter.allows(now, other));
        now += Duration::from_secs(2);
        assert_eq!((0..10).filter(|_| limiter.allows(now, host)).count(), 2);
    }

    #[test]
    fn many_hosts_share_the_global_limit_in_bounded_memory() {
        let mut limiter = Limiter::default();
        let now = Instant::from_millis(1 << 30);
        let hosts = (0..1000u32).map(|host| IpAddr::from(host.to_be_bytes()));
        assert_eq!(hosts.filter(|&host| limiter.allows(now, host)).count(), 50);
        assert_eq!(limiter.hosts.len(), HOSTS_MAX);
    }
}
