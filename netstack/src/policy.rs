//! The socket options that decide which packets a socket accepts, which ports it gets, and how its packets leave.

use std::net::IpAddr;
use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};

/// See [`crate::Stack::tcp_set_policy`]. An accepted connection inherits its listener's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Policy {
    /// `SO_BINDTODEVICE`
    pub device: Option<Device>,
    /// `IP_MINTTL`: IPv4 segments with a lower TTL are dropped (RFC 5082).
    pub min_ttl: u8,
    /// `IP_LOCAL_PORT_RANGE`: the first and last ephemeral port. A bound outside the stack's own range is ignored.
    pub ports: (u16, u16),
    /// `IP_BIND_ADDRESS_NO_PORT`: a bind to port 0 leaves the choice of the port to `connect` or `listen`.
    pub defers_port: bool,
    /// `SO_MAX_PACING_RATE`, in bytes per second.
    pub pacing_rate: Option<NonZeroU64>,
    /// `IP_MTU_DISCOVER` is off, so IPv4 segments lack the don't-fragment bit.
    pub may_fragment: bool,
}

/// A network interface of the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Device {
    /// It has the loopback addresses.
    Loopback,
    /// It has the host's other addresses, and leads to all other hosts.
    Link,
}

impl Policy {
    /// Whether packets to this address pass the socket's device.
    pub(crate) fn covers(&self, destination: IpAddr) -> bool {
        self.device.is_none_or(|device| (device == Device::Loopback) == destination.is_loopback())
    }

    /// Narrows the stack's range of ephemeral ports (Linux: `inet_sk_get_local_port_range`).
    pub(crate) fn narrow(&self, (first, last): (u16, u16)) -> (u16, u16) {
        let first = if (first..=last).contains(&self.ports.0) { self.ports.0 } else { first };
        (first, if (first..=last).contains(&self.ports.1) { self.ports.1 } else { last })
    }
}
