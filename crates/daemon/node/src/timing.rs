//! The intervals that decide how soon a failure is noticed and acted on.

use std::sync::LazyLock;
use std::time::Duration;

use lifecycle::lease::Length;

/// This daemon's timing. Only in a lab, `MIGD_LAB_TIMING=short` shortens it.
pub static TIMING: LazyLock<Timing> = LazyLock::new(|| {
    let is_in_lab = std::env::var_os("MIGD_LAB").is_some();
    let is_short = std::env::var_os("MIGD_LAB_TIMING").is_some_and(|value| value == "short");
    if is_in_lab && is_short { Timing::SHORT } else { Timing::STANDARD }
});

/// The intervals of leases, heartbeats and probes.
#[derive(Debug)]
pub struct Timing {
    /// The leases that this node grants as a witness.
    pub lease: Length,
    pub heartbeat_interval: Duration,
    /// How long a node may take to respond to a heartbeat.
    pub heartbeat_timeout: Duration,
    /// The interval between probes of the route to the entry node, and the first between those of a filtered link.
    pub probe_interval: Duration,
    /// The interval between searches for lost jobs.
    pub failover_interval: Duration,
    /// How long a daemon may be silent before its node is replaced as an entry node, a gateway or a standby. That resets
    /// connections or copies whole volumes, so a restart of a daemon must not cause it.
    pub replace_after: Duration,
}

impl Timing {
    const STANDARD: Timing = Timing {
        lease: Length::Standard,
        heartbeat_interval: Duration::from_secs(2),
        heartbeat_timeout: Duration::from_millis(1500),
        probe_interval: Duration::from_secs(5),
        failover_interval: Duration::from_secs(10),
        replace_after: Duration::from_secs(30),
    };

    /// The timeout stays, because a lab's nodes respond no faster than others.
    const SHORT: Timing = Timing {
        lease: Length::Short,
        heartbeat_interval: Duration::from_millis(700),
        probe_interval: Duration::from_secs(2),
        failover_interval: Duration::from_secs(2),
        replace_after: Duration::from_secs(10),
        ..Timing::STANDARD
    };

    /// The interval between the renewals of a lease.
    pub fn renew_interval(&self) -> Duration {
        Duration::from_millis(self.lease.renew_ms())
    }
}
