//! Published ports, access rules, and the gateways that translate jobs' connections.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::{fmt, fs, io};

use host::firewall::Filtering;
use host::gateway::GatewayId;
use host::paths::JobPaths;
use ipnet::IpNet;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::net::network_policy::NetworkPolicy;
use crate::net::transport::Transport;
use crate::net::virtual_services::ServiceTable;

/// A port of every node that leads to a job's port: `[[ADDRESS:]NODE_PORT:]PORT[/tcp|/udp]`. The ports may be
/// ranges such as `8000-8010`, which [`NetworkRules::new`] expands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PublishedPort {
    /// The protocol.
    pub transport: Transport,
    /// The port on the nodes.
    pub node_port: u16,
    /// The job's port.
    pub job_port: u16,
    /// The only address of the nodes that has the port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
    /// The number of further ports in a range.
    #[serde(skip)]
    further: u16,
}

/// Clients that may reach a job: `CIDR[:PORT]`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllowRule {
    /// The clients' addresses.
    pub network: IpNet,
    /// The job's TCP and UDP port; `None` for all ports and protocols.
    pub port: Option<u16>,
}

/// The options `--publish` and `--allow` of a job, and its policy. They are part of its network image, and so move with it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkRules {
    /// The published ports.
    pub publish: Vec<PublishedPort>,
    /// The clients that may reach the job, besides the cluster's nodes. If empty, the node's firewall decides.
    pub allow: Vec<AllowRule>,
    /// Further restrictions, in both directions.
    #[serde(skip_serializing_if = "NetworkPolicy::is_open")]
    pub policy: NetworkPolicy,
}

/// Response to [`crate::ShimRequest::Network`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobNetwork {
    /// The job's rules.
    pub rules: NetworkRules,
    /// The connections through each gateway. Only the shim that has the job's sockets knows them.
    pub gateways: Vec<(GatewayId, ConnectionCounts)>,
}

/// The numbers of a job's connections that pass through one gateway.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConnectionCounts {
    /// Outgoing TCP connections.
    pub outgoing: usize,
    /// TCP connections to published ports.
    pub published: usize,
    /// Outgoing UDP flows that were active in the last minutes.
    pub udp: usize,
}

/// The connections of a job that break if a node goes down, because its gateway translates them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayConnections {
    /// The job's name.
    pub job: String,
    /// The node's name.
    pub node: String,
    /// The connections.
    #[serde(flatten)]
    pub counts: ConnectionCounts,
}

/// The daemon's description of the gateways for its shims, a file in its state directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GatewayView {
    /// The gateway that translates new connections; `None` if they leave untranslated.
    pub translator: Option<GatewayId>,
    /// Whether connections to each network are translated. The first match applies, and the default is not to.
    pub destinations: Vec<(IpNet, bool)>,
    /// Prefixes of jobs that the network routes, so that their connections need no translation.
    pub routed: Vec<IpNet>,
    /// The gateways of all nodes.
    pub gateways: Vec<GatewayId>,
    /// The gateways of nodes that have not responded for a while.
    pub down: Vec<GatewayId>,
    /// The addresses of the cluster's nodes, which [`NetworkRules::allow`] doesn't restrict.
    pub nodes: Vec<IpAddr>,
    /// The published ports on this node's own addresses, with its gateway. A job's connection to one must pass that
    /// gateway, as it does from any other node.
    pub own_ports: Vec<(Transport, SocketAddr, GatewayId)>,
    /// The node's service table, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub services: Option<ServiceTable>,
    /// The prefixes of the jobs' addresses.
    pub jobs: Vec<IpNet>,
    /// The part of the node's firewall that applies to its jobs.
    pub firewall: Filtering,
}

impl GatewayView {
    /// The file in the state directory `state`.
    pub fn path(state: &Path) -> PathBuf {
        state.join("gateways.json")
    }

    /// Reads the file in the state directory `state`. A missing file means that there are no gateways.
    ///
    /// # Errors
    /// The file is unreadable.
    pub fn read(state: &Path) -> io::Result<GatewayView> {
        read_or_default(&GatewayView::path(state))
    }

    /// The gateway for a new connection between these addresses, if it needs one.
    pub fn translator_for(&self, job: IpAddr, remote: IpAddr) -> Option<GatewayId> {
        let translator = self.translator.filter(|_| !self.routed.iter().any(|prefix| prefix.contains(&job)))?;
        let (_, is_translated) = self.destinations.iter().find(|(network, _)| network.contains(&remote))?;
        // A link-local server, such as a cloud's resolver, belongs to this node.
        let is_remote = !matches!(remote, IpAddr::V4(address) if address.is_link_local());
        match self.services.as_ref().filter(|_| *is_translated && is_remote) {
            Some(table) if table.is_direct(remote) => None,
            Some(table) => self.choose_gateway(job, table.egress_nodes()).or(Some(translator)),
            None => is_translated.then_some(translator),
        }
    }

    /// One of these nodes that is up. A job keeps its choice, and so its outside address, while they stay the same.
    fn choose_gateway(&self, job: IpAddr, nodes: Vec<IpAddr>) -> Option<GatewayId> {
        let is_up = |gateway: &GatewayId| self.gateways.contains(gateway) && !self.down.contains(gateway);
        let up = Vec::from_iter(nodes.into_iter().map(GatewayId::of_node).filter(is_up));
        let last_byte = match job {
            IpAddr::V4(job) => job.octets()[3],
            IpAddr::V6(job) => job.octets()[15],
        };
        Some(up[usize::from(last_byte).checked_rem(up.len())?])
    }

    /// This node's gateway, if `to` is a published port on one of the node's addresses.
    pub fn gateway_of_port(&self, transport: Transport, to: SocketAddr) -> Option<GatewayId> {
        self.own_ports.iter().find(|(known, port, _)| (*known, *port) == (transport, to)).map(|(.., gateway)| *gateway)
    }

    /// The gateway that has this address.
    pub fn gateway_at(&self, address: IpAddr) -> Option<GatewayId> {
        GatewayId::of_address(address).filter(|id| self.gateways.contains(id))
    }
}

impl NetworkRules {
    /// The maximum number of published ports. One transaction of the store claims them all.
    pub(crate) const PORTS_MAX: usize = 60;
    /// The maximum number of access rules.
    pub const RULES_MAX: usize = 256;

    /// Rules with these ports and clients.
    pub fn new(publish: Vec<PublishedPort>, allow: Vec<AllowRule>) -> NetworkRules {
        let expand = |range: PublishedPort| {
            (0..=range.further).map(move |step| PublishedPort {
                node_port: range.node_port + step,
                job_port: range.job_port + step,
                further: 0,
                ..range
            })
        };
        NetworkRules {
            publish: publish.into_iter().flat_map(expand).collect(),
            allow,
            policy: NetworkPolicy::default(),
        }
    }

    /// Whether there are no rules.
    pub fn is_empty(&self) -> bool {
        self.publish.is_empty() && self.allow.is_empty() && self.policy.is_open()
    }

    /// Checks the limits, and that no port of the nodes is published twice.
    ///
    /// # Errors
    /// A message that describes the first problem.
    pub fn check(&self) -> Result<(), String> {
        if self.publish.len() > Self::PORTS_MAX || self.allow.len() > Self::RULES_MAX {
            let (ports, rules) = (Self::PORTS_MAX, Self::RULES_MAX);
            return Err(format!("a job can have at most {ports} published ports and {rules} --allow rules"));
        }
        let mut seen = std::collections::BTreeSet::new();
        match self.publish.iter().find(|port| !seen.insert((port.transport, port.node_port))) {
            Some(port) => Err(format!("port {}/{} is published twice", port.node_port, port.transport)),
            None => Ok(()),
        }
    }

    /// The file from which the shim of a new job reads the rules.
    pub fn path(job: &JobPaths) -> PathBuf {
        job.root().join("network.json")
    }

    /// Reads that file. A missing file means that there are no rules.
    ///
    /// # Errors
    /// The file is unreadable.
    pub fn read(job: &JobPaths) -> io::Result<NetworkRules> {
        read_or_default(&NetworkRules::path(job))
    }
}

impl AllowRule {
    /// Whether the rule applies to this port of the job, or with `None` to a protocol without ports.
    pub fn covers(&self, port: Option<u16>) -> bool {
        self.port.is_none() || self.port == port
    }
}

fn read_or_default<T: DeserializeOwned + Default>(path: &Path) -> io::Result<T> {
    match fs::read(path) {
        Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        Err(error) => Err(error),
    }
}

fn parse_port(text: &str) -> Result<u16, String> {
    text.parse().ok().filter(|port| *port != 0).ok_or_else(|| format!("{text:?} is not a port from 1 to 65535"))
}

/// The first port of `PORT[-PORT]`, and the number of further ones.
fn parse_range(text: &str) -> Result<(u16, u16), String> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first = parse_port(first)?;
    Ok((first, parse_port(last)?.checked_sub(first).ok_or_else(|| format!("the range {text} is empty"))?))
}

impl FromStr for PublishedPort {
    type Err = String;

    fn from_str(text: &str) -> Result<PublishedPort, String> {
        let (ports, transport) = match text.split_once('/') {
            None => (text, Transport::Tcp),
            Some((ports, "tcp")) => (ports, Transport::Tcp),
            Some((ports, "udp")) => (ports, Transport::Udp),
            Some((_, other)) => return Err(format!("{other:?} is neither tcp nor udp")),
        };
        let (node_port, job_port) = ports.rsplit_once(':').unwrap_or((ports, ports));
        let (address, node_port) = node_port.rsplit_once(':').unwrap_or(("0.0.0.0", node_port));
        if node_port.is_empty() && ports.contains(':') || node_port.contains(['.', ']']) {
            return Err(format!("name the port of the nodes, as in 127.0.0.1:{job_port}:{job_port}"));
        }
        let address = address.trim_matches(['[', ']']).parse::<IpAddr>();
        let address = address.map_err(|_| "expected [[ADDRESS:]NODE_PORT:]PORT, such as 127.0.0.1:8080:80")?;
        let ((node_port, further), (job_port, job_further)) = (parse_range(node_port)?, parse_range(job_port)?);
        if further != job_further {
            return Err("the two ranges of ports must have the same length".to_owned());
        }
        let address = Some(address.to_canonical()).filter(|address| !address.is_unspecified());
        Ok(PublishedPort { transport, node_port, job_port, address, further })
    }
}

impl FromStr for AllowRule {
    type Err = String;

    fn from_str(text: &str) -> Result<AllowRule, String> {
        let network = |text: &str| {
            let text = text.replace(['[', ']'], "");
            text.parse::<IpNet>().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from)).map(|net| net.trunc())
        };
        // A colon in an IPv6 address starts a port only after the prefix length or a bracket.
        let ends_address = |before: &str| !before.contains(':') || before.contains(['/', ']']);
        let (address, port) = match text.rsplit_once(':').filter(|(before, _)| ends_address(before)) {
            Some((address, port)) => (address, Some(parse_port(port)?)),
            None => (text, None),
        };
        let expected = "expected an address or prefix with an optional port, such as 10.0.0.0/8 or 10.0.0.0/8:5432";
        Ok(AllowRule { network: network(address).ok_or(expected)?, port })
    }
}

impl fmt::Display for PublishedPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address {
            Some(address) => write!(f, "{}", SocketAddr::new(address, self.node_port))?,
            None => write!(f, "{}", self.node_port)?,
        }
        write!(f, ":{}/{}", self.job_port, self.transport)
    }
}

impl fmt::Display for AllowRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.network)?;
        self.port.map_or(Ok(()), |port| write!(f, ":{port}"))
    }
}

impl fmt::Display for ConnectionCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kinds = [
            (self.outgoing, "outgoing connection", ""),
            (self.published, "connection", " to a published port"),
            (self.udp, "UDP flow", ""),
        ];
        let describe = |(count, noun, rest)| format!("{count} {noun}{}{rest}", if count == 1 { "" } else { "s" });
        let parts: Vec<_> = kinds.into_iter().filter(|(count, ..)| *count > 0).map(describe).collect();
        f.write_str(&parts.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_parsed_as_in_docker() {
        for (text, shown) in [("8080:80", "8080:80/tcp"), ("53/udp", "53:53/udp"), ("1:65535/tcp", "1:65535/tcp")] {
            assert_eq!(text.parse::<PublishedPort>().unwrap().to_string(), shown);
        }
        for invalid in ["", "0:80", "80:", "80/sctp", "65536", "127.0.0.1:80", "127.0.0.1::80", "90-80", "1-2:1-3"] {
            assert!(invalid.parse::<PublishedPort>().is_err(), "{invalid}");
        }
        let ports = ["127.0.0.1:1:80", "[::1]:2:80", "3-4:80-81"].map(|text| text.parse().unwrap());
        let shown = Vec::from_iter(NetworkRules::new(ports.into(), Vec::new()).publish.iter().map(ToString::to_string));
        assert_eq!(shown, ["127.0.0.1:1:80/tcp", "[::1]:2:80/tcp", "3:80/tcp", "4:81/tcp"]);
        let twice = ["80:1", "80:2/udp", "80:3"].map(|text| text.parse().unwrap());
        assert_eq!(NetworkRules::new(twice[..2].into(), Vec::new()).check(), Ok(()));
        assert!(NetworkRules::new(twice.into(), Vec::new()).check().is_err());
    }

    #[test]
    fn the_port_of_a_rule_is_not_confused_with_ipv6() {
        for (text, shown) in [
            ("10.1.2.3/8", "10.0.0.0/8"),
            ("10.1.2.3:80", "10.1.2.3/32:80"),
            ("fd00::/8:80", "fd00::/8:80"),
            ("fd00::1:80", "fd00::1:80/128"),
            ("[fd00::1]:80", "fd00::1/128:80"),
            ("::/0", "::/0"),
        ] {
            assert_eq!(text.parse::<AllowRule>().unwrap().to_string(), shown);
        }
        for invalid in ["", ":80", "web", "10.0.0.0/33", "10.0.0.0/8:0", "10.0.0.0/8:http"] {
            assert!(invalid.parse::<AllowRule>().is_err(), "{invalid}");
        }
    }
}
