//! Routes packets from jobs to the addresses of other nodes through the tunnel.
//!
//! A node's packets to a job on such a node take the tunnel, and the replies must too: the network between the nodes may
//! drop their source address.

use std::io;
use std::net::IpAddr;

use node_net::bypass::Network;
use node_net::tunnel::{self, Tunnel};
use serde::{Deserialize, Serialize};
use sys::net::netlink::{Hop, Netlink, Route};

/// The routing table with a host route for each of those addresses.
const TABLE: u32 = 7071;

/// The rules and routes that are installed.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRoutes {
    from: Vec<Network>,
    to: Vec<IpAddr>,
}

impl NodeRoutes {
    /// Installs the routes for jobs in `networks`, and removes all others. The routes get `exit_priority` as their metric,
    /// and the rules precede the exit node's rules and their exceptions.
    ///
    /// # Errors
    /// If a netlink request fails.
    pub fn apply(&mut self, networks: &[Network], tunnel: Option<&Tunnel>, exit_priority: u32) -> io::Result<()> {
        if tunnel.is_none() && *self == NodeRoutes::default() {
            return Ok(());
        }
        let priority = exit_priority - 2;
        let mut netlink = Netlink::open()?;
        let from = if tunnel.is_some() { networks } else { &[] };
        let mut routes = Vec::new();
        for node in tunnel.iter().flat_map(|tunnel| &tunnel.nodes) {
            let is_needed = |address: &IpAddr| from.iter().any(|(network, _)| network.is_ipv4() == address.is_ipv4());
            let addresses = std::iter::once(node.peer.ip()).chain(node.hops.iter().copied()).filter(is_needed);
            routes.extend(addresses.map(|address| (address, tunnel::hop_within(node, address))));
        }
        let to: Vec<_> = routes.iter().map(|(address, _)| *address).collect();
        for network in self.from.iter().filter(|network| !from.contains(network)) {
            netlink.delete_source_rule(*network, TABLE, priority)?;
        }
        for address in self.to.iter().filter(|address| !to.contains(address)) {
            netlink.delete_route_in(TABLE, Route::host(*address, exit_priority))?;
        }
        // Record them first, so that a partial failure is undone too.
        *self = NodeRoutes { from: from.to_vec(), to };
        if routes.is_empty() {
            return Ok(());
        }
        let device = netlink.link(tunnel::DEVICE)?.index;
        for (to, address) in routes {
            netlink.replace_route_in(
                TABLE,
                Route::host(to, exit_priority),
                Hop::Neighbour { device, address },
                None,
            )?;
        }
        from.iter().try_for_each(|network| netlink.add_source_rule(*network, TABLE, priority))
    }
}
