//! Computes how packets are routed between nodes, from the links that each node reports.
//!
//! Nodes share a link if their uplinks have a subnet in common. On that link, a job's own node responds to ARP and NDP
//! for its address. On every other link one node, the *carrier*, responds and forwards the packets to the job's node.
//! The carrier is the first live node by name, so no election is needed, and the next node takes over when it fails. If
//! two nodes briefly disagree, both forward.
//!
//! Packets that a job sends beyond its node's subnets leave through the *entry* link, on which routers resolve the
//! cluster's addresses. From any other link, reverse path filtering or a stateful firewall would drop them.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use api::NodeAddress;
use ipnet::IpNet;
use node_net::tunnel;
use serde::{Deserialize, Serialize};

/// How packets are routed between clients and jobs on other nodes (`--routing`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Reach {
    /// Directly on a common link, otherwise through the tunnel.
    #[default]
    Auto,
    /// Always through the tunnel, for networks that drop packets with job addresses.
    Tunnel,
    /// As [`Reach::Auto`] between nodes. The network has its own routes to the jobs, so no node proxies ARP or NDP for
    /// jobs on other links, and jobs' packets leave directly.
    Routed,
}

impl FromStr for Reach {
    type Err = String;

    fn from_str(text: &str) -> Result<Reach, String> {
        match text {
            "auto" => Ok(Reach::Auto),
            "tunnel" => Ok(Reach::Tunnel),
            "routed" => Ok(Reach::Routed),
            _ => Err(format!("{text:?} is not auto, tunnel or routed")),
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

/// The links that a node reports being attached to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLinks {
    /// The subnets of the node's uplinks.
    pub networks: Vec<IpNet>,
    /// Whether the node can be a carrier, which proxies ARP and NDP for jobs on other links.
    pub carries: bool,
}

impl NodeLinks {
    /// Whether the two nodes have a subnet in common.
    fn shares_link(&self, other: &NodeLinks) -> bool {
        self.networks.iter().any(|network| other.networks.contains(network))
    }

    /// Whether one of the node's subnets lies within one of `networks`.
    fn is_in(&self, networks: &[IpNet]) -> bool {
        networks.iter().any(|whole| self.networks.iter().any(|network| whole.contains(network)))
    }
}

/// The facts about another node from which the topology is computed.
#[derive(Debug, Clone)]
pub struct OtherNode {
    pub address: NodeAddress,
    /// The node's links; `None` if it hasn't reported them yet, or its release doesn't.
    pub links: Option<NodeLinks>,
    /// Whether the node responds to heartbeats.
    pub alive: bool,
    /// Whether the node is reachable without a router.
    pub on_link: bool,
    /// The path MTU to the node, once it is measured.
    pub path_mtu: Option<u32>,
}

/// The cluster's topology as seen from one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Topology {
    /// The nodes that are reached through the tunnel.
    pub tunnelled: Vec<NodeAddress>,
    /// The nodes for whose jobs this node proxies ARP and NDP on its link.
    pub carried: BTreeSet<String>,
    /// The node on the entry link through which local jobs' packets leave, if this node is not on that link.
    pub exit: Option<NodeAddress>,
    /// The largest packet, in bytes, known to pass through the tunnel to every node without fragmentation.
    pub packet_max: Option<u32>,
}

impl Topology {
    /// Computes the topology for node `name`, which is on the links `own`. `entry` lists the entry link's subnets.
    pub fn find(reach: Reach, name: &str, own: &NodeLinks, others: &[OtherNode], entry: &[IpNet]) -> Topology {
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
            // Only one node may send packets with job addresses.
            Reach::Tunnel => own.is_in(entry) && exit.is_none_or(|exit| name < exit.name.as_str()),
            Reach::Routed => true,
        };
        let packet_max = |other: &&OtherNode| Some(tunnel::inner_mtu(other.path_mtu?, other.address.peer.ip()));
        Topology {
            packet_max: tunnelled.clone().copied().filter_map(|other| packet_max(&other)).min(),
            tunnelled: tunnelled.map(|other| other.address.clone()).collect(),
            carried: carried.map(|other| other.address.name.clone()).collect(),
            exit: exit.filter(|_| !is_exit).cloned(),
        }
    }

    /// Whether `node` is reached through the tunnel.
    pub fn is_tunnelled(&self, node: &str) -> bool {
        self.tunnelled.iter().any(|other| other.name == node)
    }
}

impl fmt::Display for Topology {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = |names: Vec<&str>| if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        let tunnelled = names(self.tunnelled.iter().map(|node| node.name.as_str()).collect());
        let carried = names(self.carried.iter().map(String::as_str).collect());
        let exit = self.exit.as_ref().map_or("this node", |node| &node.name);
        write!(f, "tunnel to: {tunnelled}; ARP and NDP proxy for: {carried}; exit node: {exit}")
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
    fn a_single_link_needs_no_tunnel_or_carrier() {
        let others = [node("b", HERE, true), node("c", HERE, true)];
        let topology = Topology::find(Reach::Auto, "a", &at(HERE), &others, &[HERE.parse().unwrap()]);
        assert_eq!(topology, Topology::default());
    }

    #[test]
    fn the_first_node_of_a_link_carries_until_it_is_gone() {
        let entry = [HERE.parse().unwrap()];
        let mut others = vec![node("a", HERE, true), node("b", THERE, false), node("d", THERE, false)];
        let find = |others: &[OtherNode]| Topology::find(Reach::Auto, "c", &at(HERE), others, &entry);
        assert_eq!((names(&find(&others).tunnelled), find(&others).carried.len()), (vec!["b", "d"], 0));
        others[0].alive = false;
        assert_eq!(find(&others).carried, ["b", "d"].map(String::from).into());
        assert_eq!(find(&others).exit, None);
    }

    #[test]
    fn packets_leave_at_the_entry_unless_the_network_has_routes() {
        let entry = [HERE.parse().unwrap()];
        let mut others = vec![node("c", HERE, false), node("a", HERE, false), node("d", THERE, true)];
        let exit = |reach, others: &[OtherNode]| {
            Topology::find(reach, "b", &at(THERE), others, &entry).exit.map(|node| node.name)
        };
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
            Topology::find(Reach::Tunnel, name, &at(own), others, &[HERE.parse().unwrap()]).exit.map(|node| node.name)
        };
        let [a, b] = [node("a", "10.99.0.1/32", true), node("b", "10.99.0.2/32", true)];
        assert_eq!(exit("a", "10.99.0.1/32", &[b]), None);
        assert_eq!(exit("b", "10.99.0.2/32", &[a]).as_deref(), Some("a"));
    }

    #[test]
    fn a_node_without_reported_links_is_placed_by_its_route() {
        let others =
            [OtherNode { links: None, ..node("b", HERE, true) }, OtherNode { links: None, ..node("d", THERE, false) }];
        let topology = Topology::find(Reach::Auto, "a", &at(HERE), &others, &[]);
        assert_eq!((names(&topology.tunnelled), topology.carried), (vec!["d"], BTreeSet::from(["d".to_owned()])));
    }
}
