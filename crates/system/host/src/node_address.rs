//! The network addresses of a node.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

/// A node's name and addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAddress {
    /// The node's name.
    pub name: String,
    /// Address where its daemon listens for peers. The IP address is also the next hop of routes to the node's jobs.
    pub peer: SocketAddr,
    /// Additional addresses of the node, used as next hops for job addresses of the other family.
    #[serde(default)]
    pub hops: Vec<IpAddr>,
}

impl NodeAddress {
    /// The next hop to a job's address on this node: the node's address of the same family.
    pub fn hop_for(&self, address: IpAddr) -> Option<IpAddr> {
        let mut all = std::iter::once(self.peer.ip()).chain(self.hops.iter().copied());
        all.find(|hop| hop.is_ipv4() == address.is_ipv4())
    }
}
