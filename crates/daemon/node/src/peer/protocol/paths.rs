//! Probes of the paths between nodes.

use serde::{Deserialize, Serialize};

/// Identifies the packets of one probe.
pub type Nonce = u32;

/// The path that a probe tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProbeKind {
    /// A frame with job addresses and an ARP broadcast, straight to the requesting node.
    Link,
    /// A datagram to the requesting node's tunnel port.
    TunnelPort,
    /// A datagram to each IPv4 prefix, which reaches the node that the network routes the prefix to.
    Prefixes,
}
