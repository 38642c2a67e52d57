//! The ways between the nodes and to their jobs, found from where each node says that it is.
//!
//! Nodes are on one link if their uplinks have a network in common. There, neighbours find a job's address on its own
//! node. On each other link one node, its *carrier*, answers for the address and carries the packets to the job's node:
//! the first node by name that answers. So the nodes need not agree on it by messages, and the next one takes over when
//! the first is gone. If two take each other's place for a moment, both carry.
//!
//! What a job sends beyond its node's networks leaves at the *entry*, the link on which routers find the cluster's
//! addresses: from any other link, a router with a reverse path filter or a firewall that sees one half of a connection
//! would drop it.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use api::NodeAddress;
use ipnet::IpNet;
use node_net::tunnel;
use serde::{Deserialize, Serialize};

/// How packets reach the jobs of other nodes, and their clients.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Reach {
    /// Directly on a common link, otherwise through the tunnel.
    #[default]
    Auto,
    /// Always through the tunnel, for networks that carry no packets with addresses of jobs.
    Tunnel,
    /// As [`Reach::Auto`] between nodes. The network has routes to the jobs, so nobody answers for those of other links,
    /// and jobs' packets leave directly.
    Routed,
}

impl FromStr for Reach {
    type Err = String;

    fn from_str(text: &str) -> Result<Reach, String> {
        match text {
            "auto" => Ok(Reach::Auto),
            "tunnel" => Ok(Reach::Tunnel),
            "routed" => Ok(Reach::Routed),
            _ => Err(format!("{text:?} is none of auto, tunnel and routed")),
        }
    }
}

impl fmt::Display for Reach {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Reach::Auto => "auto",
            Reach::Tunnel => "tunnel",
            Reach::Routed => "routed",
        })
    }
}

/// The links that a node is on, as it says itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLinks {
    /// The networks of its uplinks.
    pub networks: Vec<IpNet>,
    /// Whether it can answer for jobs of other links.
    pub carries: bool,
}

impl NodeLinks {
    /// Whether both are on one link.
    fn shares_link(&self, other: &NodeLinks) -> bool {
        self.networks.iter().any(|network| other.networks.contains(network))
    }

    /// Whether the node is on the link with these networks, or on a part of it.
    fn is_in(&self, networks: &[IpNet]) -> bool {
        networks.iter().any(|whole| self.networks.iter().any(|network| whole.contains(network)))
    }
}

/// Another node, as far as the ways depend on it.
#[derive(Debug, Clone)]
pub struct OtherNode {
    /// The node.
    pub address: NodeAddress,
    /// Its links; `None` if it hasn't said them yet, or is of a release that doesn't.
    pub links: Option<NodeLinks>,
    /// Whether it answers.
    pub alive: bool,
    /// Whether packets to it pass no router.
    pub on_link: bool,
    /// The MTU of the path there, once it is known.
    pub path_mtu: Option<u32>,
}

/// The ways from one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ways {
    /// The nodes that are reached through the tunnel.
    pub tunnelled: Vec<NodeAddress>,
    /// The names of nodes for whose jobs this node answers on its link.
    pub carried: BTreeSet<String>,
    /// The node at the entry that gets what jobs here send beyond this node's networks, if this node is elsewhere.
    pub exit: Option<NodeAddress>,
    /// The longest packet, in bytes, that gets through the tunnel to each node without being cut, as far as is known.
    pub packet_max: Option<u32>,
}

impl Ways {
    /// Finds the ways from the node called `name` at `own`. `entry` are the networks of the entry.
    pub fn find(reach: Reach, name: &str, own: &NodeLinks, others: &[OtherNode], entry: &[IpNet]) -> Ways {
        let mut others: Vec<_> = others.iter().collect();
        others.sort_by(|a, b| a.address.name.cmp(&b.address.name));
        let shares_link = |other: &OtherNode| match &other.links {
            Some(links) => own.shares_link(links),
            None => other.on_link,
        };
        let tunnelled = others.iter().filter(|other| reach == Reach::Tunnel || !other.on_link);
        let carries = |other: &OtherNode| other.links.as_ref().is_some_and(|links| links.carries);
        let precedes = |other: &&OtherNode| other.address.name.as_str() < name;
        let is_carrier = own.carries
            && !others
                .iter()
                .copied()
                .filter(precedes)
                .any(|other| other.alive && carries(other) && shares_link(other));
        let carried = others.iter().filter(|other| is_carrier && !shares_link(other));
        let is_at_entry =
            |other: &&&OtherNode| other.alive && other.links.as_ref().is_some_and(|links| links.is_in(entry));
        let exit = others.iter().find(is_at_entry).map(|other| &other.address);
        let is_exit = match reach {
            Reach::Auto => own.is_in(entry),
            // One node alone may send packets with addresses of jobs.
            Reach::Tunnel => own.is_in(entry) && exit.is_none_or(|exit| name < exit.name.as_str()),
            Reach::Routed => true,
        };
        let packet_max = |other: &&OtherNode| Some(tunnel::packet_max(other.path_mtu?, other.address.peer.ip()));
        Ways {
            packet_max: tunnelled.clone().copied().filter_map(|other| packet_max(&other)).min(),
            tunnelled: tunnelled.map(|other| other.address.clone()).collect(),
            carried: carried.map(|other| other.address.name.clone()).collect(),
            exit: exit.filter(|_| !is_exit).cloned(),
        }
    }

    /// Whether the way to this node leads through the tunnel.
    pub fn is_tunnelled(&self, node: &str) -> bool {
        self.tunnelled.iter().any(|other| other.name == node)
    }
}

impl fmt::Display for Ways {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = |names: Vec<&str>| if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        let tunnelled = names(self.tunnelled.iter().map(|node| node.name.as_str()).collect());
        let carried = names(self.carried.iter().map(String::as_str).collect());
        let exit = self.exit.as_ref().map_or("this node", |node| &node.name);
        write!(
            f,
            "through the tunnel: {tunnelled}; answers here for jobs of: {carried}; jobs' packets leave at: {exit}"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(network: &str) -> NodeLinks {
        NodeLinks { networks: vec![network.parse().unwrap()], carries: true }
    }

    fn node(name: &str, network: &str, on_link: bool) -> OtherNode {
        let peer = format!("10.99.{}.{}:7070", network.split('.').nth(2).unwrap(), name.as_bytes()[0]);
        let address = NodeAddress { name: name.into(), peer: peer.parse().unwrap(), hops: Vec::new() };
        OtherNode { address, links: Some(at(network)), alive: true, on_link, path_mtu: None }
    }

    const HERE: &str = "10.99.0.0/24";
    const THERE: &str = "10.99.1.0/24";

    fn names(nodes: &[NodeAddress]) -> Vec<&str> {
        nodes.iter().map(|node| node.name.as_str()).collect()
    }

    #[test]
    fn one_link_needs_nothing() {
        let others = [node("b", HERE, true), node("c", HERE, true)];
        let ways = Ways::find(Reach::Auto, "a", &at(HERE), &others, &[HERE.parse().unwrap()]);
        assert_eq!(ways, Ways::default());
    }

    #[test]
    fn the_first_node_of_a_link_carries_until_it_is_gone() {
        let entry = [HERE.parse().unwrap()];
        let mut others = vec![node("a", HERE, true), node("b", THERE, false), node("d", THERE, false)];
        let find = |others: &[OtherNode]| Ways::find(Reach::Auto, "c", &at(HERE), others, &entry);
        assert_eq!((names(&find(&others).tunnelled), find(&others).carried.len()), (vec!["b", "d"], 0));
        others[0].alive = false;
        assert_eq!(find(&others).carried, ["b", "d"].map(String::from).into());
        assert_eq!(find(&others).exit, None);
    }

    #[test]
    fn packets_leave_at_the_entry_unless_the_network_has_routes() {
        let entry = [HERE.parse().unwrap()];
        let mut others = vec![node("c", HERE, false), node("a", HERE, false), node("d", THERE, true)];
        let exit =
            |reach, others: &[OtherNode]| Ways::find(reach, "b", &at(THERE), others, &entry).exit.map(|node| node.name);
        assert_eq!(exit(Reach::Auto, &others).as_deref(), Some("a"));
        assert_eq!(exit(Reach::Routed, &others), None);
        others[1].alive = false;
        assert_eq!(exit(Reach::Auto, &others).as_deref(), Some("c"));
        others[0].alive = false;
        assert_eq!(exit(Reach::Auto, &others), None);
    }

    #[test]
    fn without_common_links_packets_leave_at_one_node() {
        let exit = |name: &str, own: &str, others: &[OtherNode]| {
            Ways::find(Reach::Tunnel, name, &at(own), others, &[HERE.parse().unwrap()]).exit.map(|node| node.name)
        };
        let [a, b] = [node("a", "10.99.0.1/32", true), node("b", "10.99.0.2/32", true)];
        assert_eq!(exit("a", "10.99.0.1/32", &[b]), None);
        assert_eq!(exit("b", "10.99.0.2/32", &[a]).as_deref(), Some("a"));
    }

    #[test]
    fn a_node_that_says_nothing_is_where_packets_to_it_go() {
        let others =
            [OtherNode { links: None, ..node("b", HERE, true) }, OtherNode { links: None, ..node("d", THERE, false) }];
        let ways = Ways::find(Reach::Auto, "a", &at(HERE), &others, &[]);
        assert_eq!((names(&ways.tunnelled), ways.carried), (vec!["d"], BTreeSet::from(["d".to_owned()])));
    }
}
