//! A node's gateway, which translates jobs' outgoing connections and the connections to published ports.
//!
//! ```text
//! shim, on any node  ->  miggate  ->  gateway namespace: conntrack and NAT  ->  miggate  ->  uplink
//! ```
//!
//! Masquerading by the job's node would break connections. Suppose that a job on node A connects to a database, which
//! sees A's address, and then migrates to node B. B would translate the next segment to its own address, and the database
//! would reset the connection. So a connection stays with the gateway on which it began: the job's shim sends its packets
//! there, wherever the job runs.
//!
//! The node's own conntrack can't hold that state. It would see only part of a connection whose job has moved, and
//! firewall managers flush its rules. The gateway is therefore a network namespace with one interface. Its NAT sees both
//! directions of each connection, and the node's firewall neither sees them nor can flush their state.
//!
//! The gateway shares the node's addresses, so a program at each interface's ingress divides the packets:
//!
//! | packet | receiver |
//! | --- | --- |
//! | to a published port | the gateway |
//! | to one of the [`programs::TRANSLATED_PORTS`], unless a socket of the node matches | the gateway |
//! | an ICMP error or echo reply, or a fragment without ports that isn't from another node | both |
//! | from a job on another node to the outside, marked with a hop limit of 77 | the gateway |
//! | any other | the node |
//!
//! Without the mark, the gateway would also translate a job's reply to a client that the network merely routes through
//! this node, and the client would receive it from an address to which it has no connection.
//!
//! A gateway that sends [through its node](GatewaySpec::through_node) translates to its own address instead, and the node
//! forwards and masquerades those packets like a container's.
//!
//! | module | purpose |
//! | --- | --- |
//! | `namespace` | creates the namespace, and keeps it across daemon restarts |
//! | `paths` | reads the node's addresses and routes |
//! | `rules` | the routes and NAT rules inside the namespace |
//! | `programs` | the eBPF programs that carry packets to and from it |

mod namespace;
mod paths;
mod programs;
mod rules;

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use host::NodeAddress;
use host::gateway::{DEVICE, GatewayId};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use sys::net::netlink::{self, Link, Netlink, Network, Route, TcHook};

pub use self::namespace::{KEEPER_COMMAND, keeper_main};
pub use self::paths::Paths;
use self::programs::{Capture, Hop, Role, host};
pub use self::rules::PortForward;
use self::rules::Rules;
use crate::node_settings::set;
use crate::{bypass, tunnel};

/// The tc filter priority of the programs, just ahead of those of [`bypass`].
pub(crate) const PRIORITY: u16 = bypass::PRIORITY - 1;
/// The names that `tc filter show` displays, on the node's interfaces and on the gateway interface.
const CAPTURE_NAME: &str = "migd-gateway";
const FORWARD_NAME: &str = "migd-forward";

/// The required configuration of a gateway.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GatewaySpec {
    /// The prefixes of the jobs' addresses.
    pub jobs: Vec<IpNet>,
    /// The largest packet that may be sent to a job, in bytes.
    pub job_mtu: u32,
    /// The other nodes, and whether each is reached through the tunnel.
    pub peers: Vec<(NodeAddress, bool)>,
    /// The indexes of the interfaces on which other nodes send packets, except the tunnel.
    pub cluster_links: Vec<u32>,
    /// The published ports.
    pub ports: Vec<PortForward>,
    /// Whether new outgoing connections are translated.
    pub translates: bool,
    /// Whether packets are redirected to the gateway ahead of the node's firewall. Otherwise the gateway is idle, and
    /// only lets the node's jobs reach those of other nodes.
    pub captures: bool,
    /// Whether outgoing connections pass the node's firewall and conntrack. The node must masquerade the gateway's
    /// addresses, and allow forwarding on `lo`. The gateway then takes no packet that is addressed to the node, so it
    /// can't have `ports`.
    pub through_node: bool,
}

/// The part of a gateway's state that a later daemon needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayRecord {
    keeper: u32,
    /// Whether it has ever translated outgoing connections. They continue after translation is turned off.
    has_translated: bool,
}

/// Configures a node's gateway, and remembers the result so that an unchanged configuration costs little.
#[derive(Debug)]
pub struct Gateway {
    id: GatewayId,
    /// The index of the gateway interface for which the rest is valid.
    device: Option<u32>,
    rules: Option<Rules>,
    peers: Option<Vec<(GatewayId, Hop)>>,
    /// What the programs were built for, with the indexes of the interfaces.
    capture: Option<(Capture, Vec<(u32, Role)>)>,
    /// The interfaces that have got those programs. A retry leaves them alone, because each change causes another.
    attached: BTreeSet<u32>,
}

impl Gateway {
    /// The gateway of the node with this cluster address.
    pub fn new(node: IpAddr) -> Gateway {
        Gateway {
            id: GatewayId::of_node(node),
            device: None,
            rules: None,
            peers: None,
            capture: None,
            attached: BTreeSet::new(),
        }
    }

    /// The gateway's ID.
    pub fn id(&self) -> GatewayId {
        self.id
    }

    /// Creates or updates the gateway, and repairs what other programs have removed. The caller saves `record`, also
    /// after an error.
    ///
    /// # Errors
    /// The kernel rejects a step, for example if it lacks NAT for nftables.
    pub fn apply(&mut self, record: &mut Option<GatewayRecord>, spec: &GatewaySpec, paths: &Paths) -> io::Result<()> {
        let mut netlink = Netlink::open()?;
        let (device, record) = self.ensure_namespace(&mut netlink, record)?;
        record.has_translated |= spec.translates;
        let networks = |prefixes: &[IpNet]| prefixes.iter().map(|net| (net.network(), net.prefix_len())).collect();
        let addresses = |(node, _): &(NodeAddress, bool)| [vec![node.peer.ip()], node.hops.clone()].concat();
        let egress = |(net, egress): &(IpNet, Option<_>)| Some(((net.network(), net.prefix_len()), (*egress)?));
        let rules = Rules {
            id: self.id,
            jobs: networks(&spec.jobs),
            job_mtu: spec.job_mtu,
            own: paths.own.iter().copied().map(host).collect(),
            nodes: spec.peers.iter().flat_map(addresses).map(host).collect(),
            routes: paths.routes.iter().filter_map(egress).collect(),
            ports: spec.ports.clone(),
            translates: record.has_translated,
            through_node: spec.through_node,
        };
        let local: Vec<Network> = networks(&paths.local);
        let (own, local) = if spec.through_node {
            (Vec::new(), [&local[..], &rules.own].concat())
        } else {
            (rules.own.clone(), local)
        };
        let capture = Capture {
            id: self.id,
            device,
            jobs: rules.jobs.clone(),
            own,
            nodes: rules.nodes.clone(),
            local,
            ports: spec.ports.iter().map(|port| (port.to.is_ipv4(), port.protocol, port.port)).collect(),
            translates: rules.translates,
        };
        if self.rules.as_ref() != Some(&rules) {
            let namespace =
                namespace::open(record.keeper, self.id).ok_or_else(|| io::Error::other("its keeper exited"))?;
            namespace.run(|| rules.apply(self.rules.as_ref()))?;
            self.rules = Some(rules);
        }
        if spec.through_node {
            self.connect_to_node(&mut netlink, device, &spec.jobs)?;
        }
        self.reach_peers(&mut netlink, device, &spec.peers)?;
        self.capture(&mut netlink, capture, spec, paths)
    }

    /// Returns the index of the gateway interface, and the record.
    fn ensure_namespace<'r>(
        &mut self,
        netlink: &mut Netlink,
        record: &'r mut Option<GatewayRecord>,
    ) -> io::Result<(u32, &'r mut GatewayRecord)> {
        let found = netlink.find_link(DEVICE)?;
        let is_known = |link: &Link| self.device == Some(link.index);
        let is_kept = |known: &GatewayRecord| namespace::open(known.keeper, self.id).is_some();
        let (link, current) = match (found, record.take()) {
            (Some(link), Some(known)) if is_known(&link) || is_kept(&known) => (link, known),
            (found, _) => {
                found.map_or(Ok(()), |link| netlink.delete_link(link.index))?;
                let keeper = namespace::create(netlink, self.id)?;
                (netlink.link(DEVICE)?, GatewayRecord { keeper, has_translated: false })
            }
        };
        let record = record.insert(current);
        if !link.up {
            netlink.set_up(link.index, None, None)?;
        }
        if netlink.add_clsact(link.index)? || self.device != Some(link.index) {
            *self = Gateway {
                id: self.id,
                device: Some(link.index),
                rules: None,
                peers: None,
                capture: None,
                attached: BTreeSet::new(),
            };
        }
        Ok((link.index, record))
    }

    /// Lets the node forward packets from and to the gateway's addresses.
    fn connect_to_node(&self, netlink: &mut Netlink, device: u32, jobs: &[IpNet]) -> io::Result<()> {
        set(&format!("ipv4/conf/{DEVICE}/forwarding"), "1");
        for address in jobs.iter().map(|prefix| self.id.address(prefix.addr().is_ipv4())) {
            if address.is_ipv6() {
                // An `addr_gen_mode` of 1 means no link-local address.
                set(&format!("ipv6/conf/{DEVICE}/addr_gen_mode"), "1");
                set(&format!("ipv6/conf/{DEVICE}/disable_ipv6"), "0");
            }
            // Replacing the route would notify the daemon, which would call this again.
            if netlink.path_to(address)?.is_none_or(|path| path.device != device) {
                netlink.set_neighbour(device, address, self.id.mac_address())?;
                netlink.replace_route(Route::host(address, 1), netlink::Hop::Device(device))?;
            }
        }
        Ok(())
    }

    /// Lets the node's shims send packets to the other nodes' gateways.
    fn reach_peers(&mut self, netlink: &mut Netlink, device: u32, peers: &[(NodeAddress, bool)]) -> io::Result<()> {
        let tunnel = netlink.find_link(tunnel::DEVICE)?;
        let mut hops = Vec::new();
        for (node, is_tunnelled) in peers {
            let hop = match tunnel.as_ref().filter(|_| *is_tunnelled) {
                Some(tunnel) => Hop::Tunnel(tunnel.index, tunnel::mac_address(node.peer.ip())),
                None => {
                    let mut neighbours = Vec::new();
                    for address in [[0; 4].into(), [0; 16].into()].into_iter().filter_map(|any| node.hop_for(any)) {
                        let path = netlink.path_to(address)?.filter(|path| path.gateway.is_none());
                        neighbours.extend(path.map(|path| (path.device, address)));
                    }
                    Hop::Link(neighbours)
                }
            };
            hops.push((GatewayId::of_node(node.peer.ip()), hop));
        }
        if self.peers.as_ref() != Some(&hops) || netlink.filters(TcHook::Egress, device)?.is_empty() {
            let program = programs::to_gateways(self.id, &hops)?;
            netlink.attach_classifier_at(TcHook::Egress, device, PRIORITY, FORWARD_NAME, &program)?;
            self.peers = Some(hops);
        }
        Ok(())
    }

    /// Attaches the programs that carry packets from the node's interfaces to the gateway, and back.
    fn capture(
        &mut self,
        netlink: &mut Netlink,
        capture: Capture,
        spec: &GatewaySpec,
        paths: &Paths,
    ) -> io::Result<()> {
        let role = |link: &Link| if spec.cluster_links.contains(&link.index) { Role::Cluster } else { Role::Outside };
        let mut links: Vec<_> = paths.interfaces.iter().map(|link| (link.clone(), role(link))).collect();
        let devices: Vec<_> = links.iter().map(|(link, _)| link.index).collect();
        links.extend(netlink.find_link(tunnel::DEVICE)?.map(|link| (link, Role::Tunnel)));
        links.retain(|(_, role)| spec.captures && !(spec.through_node && *role == Role::Outside));
        let wanted = (capture, links.iter().map(|(link, role)| (link.index, *role)).collect::<Vec<_>>());
        let capture = &wanted.0;
        if self.capture.as_ref() != Some(&wanted) {
            // A program that is left on an interface would keep taking the packets for ports that are gone.
            for link in netlink.links()?.iter().filter(|link| !links.iter().any(|(kept, _)| kept.index == link.index)) {
                detach(netlink, link)?;
            }
            (self.capture, self.attached) = (Some(wanted.clone()), BTreeSet::new());
        }
        if !self.attached.contains(&capture.device) || !is_attached(netlink, capture.device, FORWARD_NAME)? {
            let program = capture.return_program(&devices, spec.through_node)?;
            netlink.attach_classifier(capture.device, PRIORITY, FORWARD_NAME, &program)?;
            self.attached.insert(capture.device);
        }
        for (link, role) in &links {
            if !self.attached.contains(&link.index) || !is_attached(netlink, link.index, CAPTURE_NAME)? {
                if *role == Role::Tunnel {
                    // On a node that respects its firewall, this is the tunnel's only program.
                    netlink.add_clsact(link.index)?;
                }
                let program = capture.program(*role, link.ethernet.is_some())?;
                netlink.attach_classifier(link.index, PRIORITY, CAPTURE_NAME, &program)?;
                self.attached.insert(link.index);
            }
        }
        Ok(())
    }
}

/// Removes the gateway's program from one of the node's interfaces.
///
/// # Errors
/// A netlink request failed.
pub fn detach(netlink: &mut Netlink, link: &Link) -> io::Result<()> {
    if is_attached(netlink, link.index, CAPTURE_NAME)? {
        netlink.detach_classifier(link.index, PRIORITY)
    } else {
        Ok(())
    }
}

/// Removes the gateway and its programs, if there is one. Its keeper then exits.
///
/// # Errors
/// A netlink request failed.
pub fn remove(netlink: &mut Netlink) -> io::Result<()> {
    netlink.links()?.iter().try_for_each(|link| detach(netlink, link))?;
    netlink.find_link(DEVICE)?.map_or(Ok(()), |link| netlink.delete_link(link.index))
}

fn is_attached(netlink: &mut Netlink, device: u32, name: &str) -> io::Result<bool> {
    Ok(netlink.classifiers(device)?.iter().any(|(priority, found)| *priority == PRIORITY && found == name))
}
