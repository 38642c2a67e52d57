//! The routes and NAT rules inside the gateway's namespace.

use std::io;
use std::net::{IpAddr, SocketAddr};

use host::gateway::{GatewayId, NETWORKS};
use ipnet::IpNet;
use sys::net::netlink::{Chain, Hook, Hop, Netfilter, Netlink, Network, Route, Rule};

use super::namespace::INNER_DEVICE;
use super::paths::Egress;
use super::programs::{TRANSLATED_PORTS, host};
use crate::node_settings::set;

const TABLE: &str = "migd";
const UDP: u8 = 17;
const MAIN_TABLE: u32 = 254;
const ROUTE_METRIC: u32 = 1;

/// A published port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortForward {
    /// TCP or UDP, as an IP protocol number.
    pub protocol: u8,
    /// The port on the node's addresses of the IP version of `to`.
    pub port: u16,
    /// The job's address and port.
    pub to: SocketAddr,
    /// The networks of the admitted clients; `None` for all.
    pub clients: Option<Vec<IpNet>>,
}

impl PortForward {
    /// A port that is open to all clients.
    pub fn new(protocol: u8, port: u16, to: SocketAddr) -> PortForward {
        PortForward { protocol, port, to, clients: None }
    }
}

/// Everything that the gateway's namespace is configured from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Rules {
    pub(super) id: GatewayId,
    pub(super) jobs: Vec<Network>,
    pub(super) job_mtu: u32,
    pub(super) own: Vec<Network>,
    pub(super) nodes: Vec<Network>,
    /// Longest prefix first.
    pub(super) routes: Vec<(Network, Egress)>,
    pub(super) ports: Vec<PortForward>,
    pub(super) translates: bool,
    pub(super) through_node: bool,
}

impl Rules {
    /// Configures the calling thread's namespace. Established connections keep their translations.
    pub(super) fn apply(&self, former: Option<&Rules>) -> io::Result<()> {
        self.set_routes()?;
        let mut netfilter = Netfilter::open()?;
        netfilter.set_tables(TABLE, &self.chains())?;
        // These exist only once conntrack is loaded.
        for (name, value) in [
            // The gateway doesn't see a job's packets while they queue during a migration, so it can't judge windows.
            ("tcp_be_liberal", "1"),
            // The default of two minutes would allow only 38 connections per second to one server.
            ("tcp_timeout_time_wait", "2"),
            ("tcp_timeout_close", "2"),
        ] {
            set(&format!("netfilter/nf_conntrack_{name}"), value);
        }
        // A UDP client that keeps sending would otherwise never reach the port's next job.
        let is_gone =
            |old: &&PortForward| old.protocol == UDP && !self.ports.iter().any(|port| port.to.ip() == old.to.ip());
        let gone: Vec<_> =
            former.iter().flat_map(|former| &former.ports).filter(is_gone).map(|old| old.to.ip()).collect();
        if !gone.is_empty() {
            netfilter.delete_translations(&gone)?;
        }
        Ok(())
    }

    fn set_routes(&self) -> io::Result<()> {
        let mut netlink = Netlink::open()?;
        let device = netlink.link(INNER_DEVICE)?.index;
        for (address, _) in &self.jobs {
            let (address, length) = host(self.id.address(address.is_ipv4()));
            netlink.add_address(device, address, length)?;
        }
        let route = |(destination, prefix_length)| Route { destination, prefix_length, metric: ROUTE_METRIC };
        let to_jobs = self.jobs.iter().map(|network| (route(*network), self.job_mtu));
        let wanted: Vec<_> = to_jobs.chain(self.routes.iter().map(|(to, egress)| (route(*to), egress.mtu))).collect();
        for (route, mtu) in &wanted {
            // With a next hop, which needn't exist, the kernel keeps one neighbour entry instead of one per peer.
            let address: IpAddr = if route.destination.is_ipv4() {
                [169, 254, 70, 1].into()
            } else {
                [0xfe80, 0, 0, 0, 0, 0, 0, 1].into()
            };
            netlink.replace_route_in(MAIN_TABLE, *route, Hop::Neighbour { device, address }, Some(*mtu))?;
        }
        let is_stale = |old: &Route| old.metric == ROUTE_METRIC && !wanted.iter().any(|(route, _)| route == old);
        netlink.routes()?.into_iter().filter(is_stale).try_for_each(|old| netlink.delete_route_in(MAIN_TABLE, old))
    }

    fn chains(&self) -> [Chain; 3] {
        let to = |network: &Network| Rule::default().destination(*network);
        let forward = |port: &PortForward| -> Vec<Rule> {
            let rule = Rule::default().port(port.protocol, port.port);
            let Some(clients) = &port.clients else { return vec![rule.dnat(port.to)] };
            let clients = clients.iter().map(|network| (network.network(), network.prefix_len()));
            let clients =
                clients.chain(self.nodes.iter().copied()).filter(|from| from.0.is_ipv4() == port.to.is_ipv4());
            clients.map(|from| rule.clone().source(from).dnat(port.to)).collect()
        };
        // A packet to a node would pass for one of this node, for example in the tunnel.
        let refused = self.own.iter().chain(&self.nodes).chain(&NETWORKS).map(|network| to(network).discard());
        let as_gateway = |network: &Network| to(network).snat(self.id.address(network.0.is_ipv4()), None);
        let to_jobs = self.jobs.iter().map(as_gateway);
        let outgoing = self.routes.iter().filter(|_| self.translates);
        let outgoing = outgoing.map(|(network, egress)| {
            if self.through_node {
                as_gateway(network)
            } else {
                to(network).snat(egress.source, Some(TRANSLATED_PORTS))
            }
        });
        let sources = to_jobs.chain(refused).chain(outgoing).chain([Rule::default().discard()]);
        [
            Chain::new("published", None, self.ports.iter().flat_map(forward)),
            Chain::new("prerouting", Some(Hook::DestinationNat), self.own.iter().map(|own| to(own).jump("published"))),
            Chain::new("postrouting", Some(Hook::SourceNat), sources),
        ]
    }
}
