//! The requests between nodes about paths and the entry node's role.

use serde::{Deserialize, Serialize};

use crate::topology::NodeLinks;

/// Identifies the packets of one probe.
pub type Nonce = u32;

/// A request about paths. Each variant names its reply.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PathRequest {
    /// `bool`: whether that node could send the probe, for which the requesting node listens.
    Probe { from: String, kind: ProbeKind, nonce: Nonce },
    /// `()`, once that node has applied the requesting node's changed links.
    Announce { from: String, links: NodeLinks },
    /// `()`, once that node has run its entry hook and is the entry node.
    TakeEntry { from: String },
}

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

impl PathRequest {
    /// The name of the requesting node.
    pub fn sender(&self) -> &String {
        let (Self::Probe { from, .. } | Self::Announce { from, .. } | Self::TakeEntry { from }) = self;
        from
    }
}
