//! Computes how packets are routed between nodes, from the links that each node reports.
//!
//! Nodes share a link if their uplinks have a subnet in common. On that link, a job's own node responds to ARP and NDP
//! for its address. On every other link one node, the *carrier*, responds and forwards the packets to the job's node.
//! The carrier is the first live node by name, so no election is needed, and the next node takes over when it fails. If
//! two nodes briefly disagree, both forward.
//!
//! Packets that a job sends beyond its node's subnets leave through the *entry* link, on which routers resolve the
//! cluster's addresses. From any other link, reverse path filtering or a stateful firewall would drop them.
//!
//! Two nodes between which probes are lost don't share a link, whatever their subnets are. Where the
//! network routes the cluster's prefixes to one node, all packets leave through that entry node.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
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
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeLinks {
    /// The subnets of the node's uplinks.
    pub networks: Vec<IpNet>,
    /// Whether the node can be a carrier, which proxies ARP and NDP for jobs on other links.
    pub carries: bool,
    /// Whether the node's release has path probes and the fields below.
    pub probes: bool,
    /// Whether the node has not joined its cluster yet, and so forwards nothing.
    pub is_joining: bool,
    /// The neighbours whose probes don't reach the node.
    pub unheard: Vec<String>,
    /// See [`Topology::is_isolated`].
    pub is_isolated: bool,
    /// See [`Topology::is_mute`].
    pub is_mute: bool,
    /// The latest claim to the entry node's role that the node knows.
    pub entry: EntryClaim,
    /// Whether the network routes a prefix to the node; `None` if it hasn't probed that.
    pub is_routed: Option<bool>,
    /// Whether the node has an entry hook.
    pub has_hook: bool,
    /// Why the last run of that hook failed.
    pub hook_failure: Option<String>,
    /// Always true. Without it, the gateways of release 0.5 would also take packets that aren't marked for them.
    pub marks_packets: bool,
}

/// A claim to the entry node's role. The greatest claim is valid.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct EntryClaim {
    /// One more than the term of the claim that this one supersedes.
    pub term: u64,
    /// The entry node; `None` if the network needs none.
    pub node: Option<String>,
    /// The prefixes for which that node has run its hook.
    pub hooked: Vec<IpNet>,
}

/// The results of the probes on the link to another node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkProof {
    /// Whether that node's probes arrive; `None` before the first result.
    pub is_heard: Option<bool>,
    /// Whether that node reports that this node's probes are lost.
    pub is_deaf: bool,
}

impl LinkProof {
    /// Whether probes are lost in either direction.
    pub fn is_filtered(self) -> bool {
        self.is_heard == Some(false) || self.is_deaf
    }
}

impl NodeLinks {
    /// Whether the two nodes have a subnet in common.
    pub fn shares_link(&self, other: &NodeLinks) -> bool {
        self.networks.iter().any(|network| other.networks.contains(network))
    }

    /// Whether one of the node's subnets lies within one of `networks`, or one of these is just the node's `address`.
    fn is_in(&self, address: IpAddr, networks: &[IpNet]) -> bool {
        networks.contains(&address.into())
            || networks.iter().any(|whole| self.networks.iter().any(|network| whole.contains(network)))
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
    pub proof: LinkProof,
}

/// The cluster's topology as seen from one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Topology {
    /// The nodes that are reached through the tunnel, in the order of their names.
    pub tunnelled: Vec<NodeAddress>,
    /// The nodes for whose jobs this node proxies ARP and NDP on its link.
    pub carried: BTreeSet<String>,
    /// The node on the entry link through which local jobs' packets leave, if this node is not on that link.
    pub exit: Option<NodeAddress>,
    /// Whether packets to the uplinks' own subnets also leave through that node.
    pub exit_to_neighbours: bool,
    /// Whether this node has neighbours, and the links to all of them are filtered.
    pub is_isolated: bool,
    /// Whether, moreover, none of them receives this node's probes.
    pub is_mute: bool,
    /// The largest packet, in bytes, known to pass through the tunnel to every node without fragmentation.
    pub packet_max: Option<u32>,
}

/// The facts about this node from which the topology is computed.
#[derive(Debug, Clone, Copy)]
pub struct OwnNode<'a> {
    pub name: &'a str,
    /// The IP address at which other daemons connect.
    pub address: IpAddr,
    pub links: &'a NodeLinks,
}

impl Topology {
    /// Computes the topology for one node. `entry` lists the entry link's subnets.
    pub fn find(reach: Reach, own: OwnNode<'_>, others: &[OtherNode], entry: &[IpNet]) -> Topology {
        let mut others: Vec<_> = others.iter().collect();
        others.sort_by(|a, b| a.address.name.cmp(&b.address.name));
        let is_filtered = |other: &OtherNode| other.on_link && other.proof.is_filtered();
        let shares_link = |other: &OtherNode| match &other.links {
            _ if is_filtered(other) => false,
            Some(links) => own.links.shares_link(links),
            None => other.on_link,
        };
        let probed = || others.iter().filter(|other| other.on_link && other.proof != LinkProof::default());
        let is_isolated = probed().next().is_some() && probed().all(|other| other.proof.is_filtered());
        let is_mute = is_isolated && probed().all(|other| other.proof.is_deaf);

        let claimant = own.links.entry.node.as_deref();
        let claimed = others.iter().copied().find(|other| Some(&*other.address.name) == claimant);
        // Of a filtered pair, the node whose packets are lost is the more likely one to be behind the filter.
        let rank = |other: &'_ OtherNode| other.links.as_ref().map(|links| (links.is_isolated, links.is_mute));
        let is_at_entry = |other: &&OtherNode| {
            other.alive && other.links.as_ref().is_some_and(|links| links.is_in(other.address.peer.ip(), entry))
        };
        let first_at_entry = others.iter().copied().filter(is_at_entry).min_by_key(|other| rank(other));
        let exit = if reach == Reach::Routed || claimant == Some(own.name) {
            None
        } else if claimed.is_some() {
            // Even if its daemon is down: the network still routes to it.
            claimed
        } else if !own.links.is_in(own.address, entry) {
            first_at_entry
        } else if reach == Reach::Tunnel || is_isolated {
            // Only one node may send packets with job addresses.
            first_at_entry
                .filter(|other| (rank(other), &*other.address.name) < (Some((is_isolated, is_mute)), own.name))
        } else {
            None
        };
        // An entry that is given as one node includes that node's link.
        let is_named = |exit: &OtherNode| claimed.is_some() || entry.contains(&exit.address.peer.ip().into());
        let exit = exit.filter(|exit| !(is_named(exit) && shares_link(exit)));

        let tunnelled = others.iter().filter(|other| reach == Reach::Tunnel || !other.on_link || is_filtered(other));
        let carries = |other: &OtherNode| other.links.as_ref().is_some_and(|links| links.carries);
        let precedes = |other: &&OtherNode| other.address.name.as_str() < own.name;
        let is_carrier = own.links.carries
            && !(is_isolated && exit.is_some())
            && !others
                .iter()
                .copied()
                .filter(precedes)
                .any(|other| other.alive && carries(other) && shares_link(other));
        let carried = others.iter().filter(|other| is_carrier && !shares_link(other));
        let packet_max = |other: &&OtherNode| Some(tunnel::inner_mtu(other.path_mtu?, other.address.peer.ip()));
        let is_alone = !others.iter().any(|other| shares_link(other));
        Topology {
            packet_max: tunnelled.clone().copied().filter_map(|other| packet_max(&other)).min(),
            tunnelled: tunnelled.map(|other| other.address.clone()).collect(),
            carried: carried.map(|other| other.address.name.clone()).collect(),
            exit_to_neighbours: exit.is_some()
                && (reach == Reach::Tunnel || is_isolated || claimed.is_some() && is_alone),
            exit: exit.map(|exit| exit.address.clone()),
            is_isolated,
            is_mute,
        }
    }

    /// Whether `node` is reached through the tunnel.
    pub fn is_tunnelled(&self, node: &str) -> bool {
        self.tunnelled.binary_search_by(|other| other.name.as_str().cmp(node)).is_ok()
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
        NodeLinks { networks: vec![network.parse().unwrap()], carries: true, ..NodeLinks::default() }
    }

    fn node(name: &str, network: &str, on_link: bool) -> OtherNode {
        let peer = format!("10.99.{}.{}:7070", network.split('.').nth(2).unwrap(), name.as_bytes()[0]);
        let address = NodeAddress { name: name.into(), peer: peer.parse().unwrap(), hops: Vec::new() };
        OtherNode {
            address,
            links: Some(at(network)),
            alive: true,
            on_link,
            path_mtu: None,
            proof: LinkProof::default(),
        }
    }

    fn find_for(reach: Reach, name: &str, links: &NodeLinks, others: &[OtherNode], entry: &[IpNet]) -> Topology {
        let address = [10, 99, 200, name.as_bytes()[0]].into();
        Topology::find(reach, OwnNode { name, address, links }, others, entry)
    }

    /// A node in this subnet with the results of probes, and with what it reports about itself.
    fn probed(name: &str, is_heard: bool, is_deaf: bool, (is_isolated, is_mute): (bool, bool)) -> OtherNode {
        let links = Some(NodeLinks { is_isolated, is_mute, ..at(HERE) });
        OtherNode { proof: LinkProof { is_heard: Some(is_heard), is_deaf }, links, ..node(name, HERE, true) }
    }

    const HERE: &str = "10.99.0.0/24";
    const THERE: &str = "10.99.1.0/24";

    fn names(nodes: &[NodeAddress]) -> Vec<&str> {
        nodes.iter().map(|node| node.name.as_str()).collect()
    }

    #[test]
    fn a_single_link_needs_no_tunnel_or_carrier() {
        let others = [node("b", HERE, true), node("c", HERE, true)];
        let topology = find_for(Reach::Auto, "a", &at(HERE), &others, &[HERE.parse().unwrap()]);
        assert_eq!(topology, Topology::default());
    }

    #[test]
    fn the_first_node_of_a_link_carries_until_it_is_gone() {
        let entry = [HERE.parse().unwrap()];
        let mut others = vec![node("a", HERE, true), node("b", THERE, false), node("d", THERE, false)];
        let find = |others: &[OtherNode]| find_for(Reach::Auto, "c", &at(HERE), others, &entry);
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
            |reach, others: &[OtherNode]| find_for(reach, "b", &at(THERE), others, &entry).exit.map(|node| node.name);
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
            find_for(Reach::Tunnel, name, &at(own), others, &[HERE.parse().unwrap()]).exit.map(|node| node.name)
        };
        let [a, b] = [node("a", "10.99.0.1/32", true), node("b", "10.99.0.2/32", true)];
        assert_eq!(exit("a", "10.99.0.1/32", &[b]), None);
        assert_eq!(exit("b", "10.99.0.2/32", &[a]).as_deref(), Some("a"));
    }

    #[test]
    fn a_node_without_reported_links_is_placed_by_its_route() {
        let others =
            [OtherNode { links: None, ..node("b", HERE, true) }, OtherNode { links: None, ..node("d", THERE, false) }];
        let topology = find_for(Reach::Auto, "a", &at(HERE), &others, &[]);
        assert_eq!((names(&topology.tunnelled), topology.carried), (vec!["d"], BTreeSet::from(["d".to_owned()])));
    }

    #[test]
    fn in_a_cloud_packets_leave_at_the_node_that_has_claimed_the_entry() {
        let entry = [HERE.parse().unwrap()];
        let mut others = ["a", "c"].map(|name| probed(name, false, true, (true, true)));
        let find = |claimant: Option<&str>, others: &[OtherNode]| {
            let claim = EntryClaim { term: 1, node: claimant.map(Into::into), hooked: Vec::new() };
            let found = find_for(Reach::Auto, "b", &NodeLinks { entry: claim, ..at(HERE) }, others, &entry);
            assert_eq!(names(&found.tunnelled), ["a", "c"]);
            assert_eq!(
                (found.exit_to_neighbours, found.carried.is_empty()),
                (found.exit.is_some(), found.exit.is_some())
            );
            found.exit.map(|exit| exit.name)
        };
        assert_eq!(find(None, &others).as_deref(), Some("a"));
        assert_eq!(find(Some("gone"), &others).as_deref(), Some("a"));
        assert_eq!(find(Some("b"), &others), None);
        others[1].alive = false;
        assert_eq!(find(Some("c"), &others).as_deref(), Some("c"));
    }

    #[test]
    fn a_node_behind_a_filter_is_neither_exit_nor_carrier() {
        let entry = [HERE.parse().unwrap()];
        let of_a = find_for(Reach::Auto, "a", &at(HERE), &[probed("b", true, true, (true, false))], &entry);
        assert_eq!((of_a.exit.map(|exit| exit.name).as_deref(), of_a.carried.len()), (Some("b"), 0));
        let of_b = find_for(Reach::Auto, "b", &at(HERE), &[probed("a", false, false, (true, true))], &entry);
        assert_eq!((names(&of_b.tunnelled), of_b.carried.len(), &of_b.exit), (vec!["a"], 1, &None));
        let others = [probed("a", false, true, (true, true)), probed("b", true, false, (false, false))];
        let of_c = find_for(Reach::Auto, "c", &at(HERE), &others, &entry);
        assert_eq!((names(&of_c.tunnelled), of_c.carried.len(), &of_c.exit), (vec!["a"], 0, &None));
    }

    #[test]
    fn the_entry_can_be_a_nodes_address() {
        let entry = ["10.99.0.99/32".parse().unwrap()];
        let exit =
            |others: &[OtherNode]| find_for(Reach::Auto, "a", &at(HERE), others, &entry).exit.map(|exit| exit.name);
        assert_eq!(exit(&["b", "c"].map(|name| probed(name, false, true, (true, true)))).as_deref(), Some("c"));
        assert_eq!(exit(&[node("c", HERE, true)]), None);
    }
}
