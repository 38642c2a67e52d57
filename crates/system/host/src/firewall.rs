//! The probes with which a shim learns how its node's firewall would treat a connection of the node's own programs.
//!
//! A probe is the first packet of such a connection, with a marker and a ticket. It passes the kernel's real hooks, so
//! every kind of rule applies. After all other rules, migd's table adds the ticket to a set and drops the probe. The
//! shim then looks the ticket up.
//!
//! ```text
//! incoming:  shim -> DEVICE -> the client's interface -> prerouting -> input -> TABLE
//! outgoing:  shim -> raw socket -> output -> postrouting -> TABLE
//! ```

use serde::{Deserialize, Serialize};

/// The interface that passes a frame to the ingress of another, whose index is the end of the frame's source address.
pub const DEVICE: &str = "migcheck";
/// The nftables table that ends the probes.
pub const TABLE: &str = "migd-probes";
/// Its set of tickets.
pub const PASSED: &str = "passed";

/// The offset of the marker from the start of the transport header.
pub const MARKER_AT: u32 = 24;
/// The offset of the ticket.
pub const TICKET_AT: u32 = 40;
/// The start of every marker. In TCP, it opens an experimental option (RFC 4727) that ends after the ticket.
pub const MARKER_PREFIX: [u8; 8] = *b"\xfd\x14migdfw";

/// Identifies one probe.
pub type Ticket = [u8; 4];

/// A node's secret. Without it, a client could fill the set with tickets of its own.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeKey(pub u64);

impl ProbeKey {
    /// The bytes that identify the node's probes.
    pub fn marker(self) -> Vec<u8> {
        [MARKER_PREFIX, self.0.to_be_bytes()].concat()
    }
}

/// The directions in which a node has firewall rules that its jobs inherit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Filtering {
    /// Whether connections to jobs need a probe.
    pub incoming: bool,
    /// Whether connections from jobs need one.
    pub outgoing: bool,
    /// The key of the probes.
    pub key: ProbeKey,
}

impl Filtering {
    /// Whether any connection needs a probe.
    pub fn is_active(&self) -> bool {
        self.incoming || self.outgoing
    }
}
