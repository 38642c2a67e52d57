//! The configuration that a stack is created or thawed with.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// Seed of every secret of a stack: ISNs, timestamp offsets, ports, hash keys, SYN cookies. Must be unpredictable.
#[derive(Clone, Serialize, Deserialize)]
pub struct Secrets(pub [u8; 32]);

impl std::fmt::Debug for Secrets {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Secrets(..)")
    }
}

/// The offload capabilities of the network device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offload {
    /// TCP segmentation offload: the stack may emit GSO packets larger than the MTU.
    pub tso: bool,
    /// Checksum offload: the stack may emit partial checksums.
    pub checksum: bool,
    /// The maximum size of a GSO packet in bytes, including the IP header; at most 65,535.
    pub max_size: usize,
}

impl Offload {
    /// All offloads, as on a TUN device with `TUNSETOFFLOAD`.
    pub const FULL: Offload = Offload { tso: true, checksum: true, max_size: 65_535 };
    /// No offloads.
    pub const NONE: Offload = Offload { tso: false, checksum: false, max_size: 65_535 };
}

/// A stack's addresses, limits and features.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Config {
    /// The host's own addresses, IPv4 and IPv6, the preferred one of each family first.
    pub addresses: Vec<IpAddr>,
    /// The link's MTU in bytes, including the IP header.
    pub mtu: usize,
    /// The device's offload capabilities.
    pub offload: Offload,
    /// The autotuning limit of each connection's send buffer, in bytes.
    pub send_buffer: usize,
    /// The autotuning limit of each connection's receive buffer, in bytes.
    pub receive_buffer: usize,
    /// First and last port that `connect` and `bind` to port 0 choose from.
    pub ephemeral_ports: (u16, u16),
    /// The maximum number of connections in TIME-WAIT. Beyond it, the oldest is dropped.
    pub time_wait_limit: usize,
    /// Whether to send SYN cookies, rather than drop SYNs, when a listener's SYN queue is full.
    pub syn_cookies: bool,
    /// Whether another stack handles the host's other protocols, such as UDP. If so, their packets are returned to the
    /// driver as [`crate::Handled::Foreign`]. Otherwise this stack rejects them with an ICMP error.
    pub foreign: bool,
    /// Whether to request ECN on outgoing connections. A peer's request is always accepted.
    pub ecn: bool,
}

impl Default for Config {
    fn default() -> Self {
        Config {
            addresses: Vec::new(),
            mtu: 1500,
            offload: Offload::FULL,
            send_buffer: 4 << 20,
            receive_buffer: 6 << 20,
            ephemeral_ports: (32_768, 60_999),
            time_wait_limit: 32_768,
            syn_cookies: true,
            foreign: false,
            ecn: false,
        }
    }
}
