//! The parts of a lab, with their names and addresses.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use anyhow::{Context, bail};
use host::lab_paths::LabNames;
use ipnet::Ipv6Net;
use serde::{Deserialize, Serialize};

/// Port on which the lab's daemons listen for each other.
const PEER_PORT: u16 = 7700;
/// Maximum number of nodes. They are named A to Z, AA, AB and so on, and have host parts up to .100.
const NODES_MAX: usize = 100;
/// Maximum number of clients. Their host parts start at .101.
const CLIENTS_MAX: usize = 100;
/// Maximum number of etcd members. Their host parts start at .241.
const ETCD_MAX: usize = 7;
/// Maximum number of subnets.
const SUBNETS_MAX: usize = 100;
/// The router's host part in each subnet.
const ROUTER: u8 = 254;

/// Port on which a member of the lab's etcd serves clients.
pub(super) const ETCD_CLIENT_PORT: u16 = 2379;

/// The kind of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// Runs a daemon.
    Node,
    /// Runs only what is started in it, for example with `migd lab exec`.
    Client,
    /// Runs an etcd member.
    Etcd,
    /// Forwards between subnets.
    Router,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Kind::Node => "node",
            Kind::Client => "client",
            Kind::Etcd => "etcd",
            Kind::Router => "router",
        })
    }
}

/// A network namespace on the lab's switch: a node, client, etcd member or router.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Its name in the lab; also that of its port on the switch.
    pub name: String,
    /// The member's kind.
    pub kind: Kind,
    /// Its network namespace.
    pub namespace: String,
    /// The address of its `eth0`.
    pub address: Ipv4Addr,
    /// Its IPv6 address.
    pub address6: Ipv6Addr,
}

/// The parts of a lab. Kept in a file so that `status`, `exec` and `down` need not guess.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// The lab's name.
    pub lab: String,
    /// IPv4 prefix for the addresses of jobs.
    pub prefix: String,
    /// IPv6 prefix for the addresses of jobs.
    pub prefix6: Ipv6Net,
    /// The namespace with the bridge.
    pub switch: String,
    /// The nodes. The first hosts the embedded store.
    pub nodes: Vec<Member>,
    /// The clients.
    pub clients: Vec<Member>,
    /// The etcd members; empty with the embedded store.
    pub etcd: Vec<Member>,
    /// The router, if the lab has several subnets. This is its address in the first subnet, on which the jobs' prefixes
    /// are on-link.
    #[serde(default)]
    pub router: Option<Member>,
}

impl Member {
    /// The number of the member's subnet, from 0.
    #[must_use]
    pub fn subnet(&self) -> u8 {
        self.address.octets()[2]
    }
}

impl Layout {
    /// Length of the prefix of a subnet.
    pub const SUBNET_LENGTH: u8 = 24;
    /// Length of the prefix of an IPv6 subnet.
    pub(crate) const SUBNET6_LENGTH: u8 = 64;

    /// The etcd URL for `migd daemon --store`; `None` with the embedded store.
    #[must_use]
    pub(crate) fn store_url(&self) -> Option<String> {
        let endpoint = |member: &Member| format!("http://{}:{ETCD_CLIENT_PORT}", member.address);
        let endpoints: Vec<_> = self.etcd.iter().map(endpoint).collect();
        (!endpoints.is_empty()).then(|| format!("etcd:{}", endpoints.join(",")))
    }

    /// Plans a lab.
    ///
    /// # Errors
    /// When the lab would be too large, or the prefix is invalid.
    pub fn plan(names: &LabNames, nodes: usize, clients: usize, prefix: &str) -> anyhow::Result<Layout> {
        if nodes == 0 || nodes > NODES_MAX {
            bail!("a lab has 1 to {NODES_MAX} nodes, not {nodes}");
        }
        if clients > CLIENTS_MAX {
            bail!("a lab has at most {CLIENTS_MAX} clients, not {clients}");
        }
        let member = |name: String, kind, number| Member {
            namespace: names.namespace(&name),
            name,
            kind,
            address: host(0, number),
            address6: host6(0, number),
        };
        let nodes = node_names().zip(1..).take(nodes).map(|(name, number)| member(name, Kind::Node, number));
        let clients = (1..=clients).zip(101..).map(|(n, number)| member(format!("client{n}"), Kind::Client, number));
        Layout {
            lab: names.lab().to_owned(),
            prefix: prefix.to_owned(),
            prefix6: Ipv6Net::new_assert(Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0), 64),
            switch: names.namespace(LabNames::SWITCH),
            nodes: nodes.collect(),
            clients: clients.collect(),
            etcd: Vec::new(),
            router: None,
        }
        .check_prefix()
    }

    /// Refuses a prefix that contains the address of a member or of the router. A free range of a subnet is allowed.
    fn check_prefix(self) -> anyhow::Result<Layout> {
        let (address, length) = self.parsed_prefix()?;
        let members = self.members().map(|member| (member.address, member.name.as_str()));
        let gateways = (0..self.subnets()).map(|subnet| (Layout::gateway(subnet).0, "the router"));
        if let Some((used, name)) = members.chain(gateways).find(|(used, _)| contains(address, length, *used)) {
            bail!(
                "the prefix {} contains {used}, the address of {name}; a free range of the lab's subnet is 10.99.0.64/27",
                self.prefix
            );
        }
        Ok(self)
    }

    /// Assigns nodes and clients to `subnets` subnets round-robin, and adds a router.
    ///
    /// # Errors
    /// When there are too many subnets, or the prefix contains one of the new addresses.
    pub(crate) fn with_subnets(mut self, names: &LabNames, subnets: usize) -> anyhow::Result<Layout> {
        if subnets == 0 || subnets > SUBNETS_MAX {
            bail!("a lab has 1 to {SUBNETS_MAX} subnets, not {subnets}");
        }
        if subnets == 1 {
            return Ok(self);
        }
        for members in [&mut self.nodes, &mut self.clients] {
            for (member, subnet) in members.iter_mut().zip((0..=u8::MAX).take(subnets).cycle()) {
                let number = member.address.octets()[3];
                (member.address, member.address6) = (host(subnet, number), host6(subnet, number));
            }
        }
        self.router = Some(Member {
            namespace: names.namespace(LabNames::ROUTER),
            name: LabNames::ROUTER.to_owned(),
            kind: Kind::Router,
            address: Layout::gateway(0).0,
            address6: Layout::gateway(0).1,
        });
        self.check_prefix()
    }

    /// The number of subnets.
    #[must_use]
    pub fn subnets(&self) -> u8 {
        self.nodes.iter().chain(&self.clients).map(Member::subnet).max().unwrap_or(0) + 1
    }

    /// The router's addresses in a subnet.
    #[must_use]
    pub fn gateway(subnet: u8) -> (Ipv4Addr, Ipv6Addr) {
        (host(subnet, ROUTER), host6(subnet, ROUTER))
    }

    /// Puts the cluster store into an etcd cluster with `members` members.
    ///
    /// # Errors
    /// When there are too many members.
    pub(crate) fn with_etcd(mut self, names: &LabNames, members: usize) -> anyhow::Result<Layout> {
        if members > ETCD_MAX {
            bail!("a lab has at most {ETCD_MAX} etcd members, not {members}");
        }
        let member = |(n, number): (usize, u8)| {
            let name = format!("etcd{n}");
            let namespace = names.namespace(&name);
            Member { namespace, name, kind: Kind::Etcd, address: host(0, number), address6: host6(0, number) }
        };
        self.etcd = (1..=members).zip(241..).map(member).collect();
        self.check_prefix()
    }

    /// The nodes, then the clients, then the members of the etcd, then the router.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.nodes.iter().chain(&self.clients).chain(&self.etcd).chain(&self.router)
    }

    /// The member called `name`.
    #[must_use]
    pub fn member(&self, name: &str) -> Option<&Member> {
        self.members().find(|member| member.name == name)
    }

    /// Where a node's daemon listens for the others.
    #[must_use]
    pub fn peer(member: &Member) -> SocketAddr {
        SocketAddr::new(IpAddr::V4(member.address), PEER_PORT)
    }

    /// The IPv4 prefix as address and length.
    ///
    /// # Errors
    /// When the layout's file was changed by hand.
    pub(crate) fn parsed_prefix(&self) -> anyhow::Result<(Ipv4Addr, u8)> {
        parse_prefix(&self.prefix)
    }

    /// Writes the layout into the lab's directory.
    ///
    /// # Errors
    /// When the file can't be written.
    pub fn save(&self, names: &LabNames) -> anyhow::Result<()> {
        let path = names.layout();
        let text = host::json::to_string_pretty(self).context("can't serialize the layout")?;
        std::fs::write(&path, text).with_context(|| format!("can't write {}", path.display()))
    }

    /// Reads the layout of a lab.
    ///
    /// # Errors
    /// When the lab is not up, or its file is damaged.
    pub fn load(names: &LabNames) -> anyhow::Result<Layout> {
        let path = names.layout();
        let lab = names.lab();
        let text = read_layout(&path)
            .with_context(|| format!("lab {lab} is not up; create it with: migd lab up --lab {lab}"))?;
        serde_json::from_slice(&text)
            .with_context(|| format!("{} is damaged; remove the lab: migd lab down --lab {lab}", path.display()))
    }
}

/// The names that nodes can have, in order.
pub(super) fn node_names() -> impl Iterator<Item = String> {
    let pairs = ('A'..='Z').flat_map(|first| ('A'..='Z').map(move |second| format!("{first}{second}")));
    ('A'..='Z').map(String::from).chain(pairs).take(NODES_MAX)
}

fn read_layout(path: &Path) -> std::io::Result<Vec<u8>> {
    std::fs::read(path)
}

/// An address in a subnet.
fn host(subnet: u8, number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 99, subnet, number)
}

/// An IPv6 address in a subnet.
fn host6(subnet: u8, number: u8) -> Ipv6Addr {
    Ipv6Addr::new(0xfd99, 0, 0, subnet.into(), 0, 0, 0, number.into())
}

fn parse_prefix(text: &str) -> anyhow::Result<(Ipv4Addr, u8)> {
    let parsed = text.split_once('/').and_then(|(address, length)| {
        let length = length.parse::<u8>().ok().filter(|length| (1..=32).contains(length))?;
        Some((address.parse::<Ipv4Addr>().ok()?, length))
    });
    let (address, length) = parsed.with_context(|| format!("{text:?} is not an IPv4 prefix such as 10.77.0.0/16"))?;
    let network = address.to_bits() & mask(length);
    if network != address.to_bits() {
        bail!("{text} has host bits set; did you mean {}/{length}?", Ipv4Addr::from_bits(network));
    }
    Ok((address, length))
}

fn mask(length: u8) -> u32 {
    u32::MAX.checked_shl(32 - u32::from(length)).unwrap_or(0)
}

fn contains(network: Ipv4Addr, length: u8, address: Ipv4Addr) -> bool {
    (network.to_bits() ^ address.to_bits()) & mask(length) == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_named_and_numbered() {
        let names = LabNames::new("lab").expect("a name");
        let layout = Layout::plan(&names, 2, 1, "10.77.0.0/16").expect("a plan");
        let seen: Vec<_> = layout.members().map(|member| format!("{} {}", member.namespace, member.address)).collect();
        assert_eq!(seen, ["migd-lab-A 10.99.0.1", "migd-lab-B 10.99.0.2", "migd-lab-client1 10.99.0.101"]);
        assert_eq!(layout.switch, "migd-lab-switch");
        assert_eq!(layout.parsed_prefix().expect("parses"), (Ipv4Addr::new(10, 77, 0, 0), 16));
    }

    #[test]
    fn a_large_lab_names_nodes_by_two_letters() {
        let names = LabNames::new("lab").expect("a name");
        let layout = Layout::plan(&names, NODES_MAX, 1, "10.77.0.0/16").expect("a plan");
        let seen = [25, 26, 99].map(|index| format!("{} {}", layout.nodes[index].name, layout.nodes[index].address));
        assert_eq!(seen, ["Z 10.99.0.26", "AA 10.99.0.27", "CV 10.99.0.100"]);
        assert!(layout.members().all(|member| names.owns_namespace(&member.namespace)));
    }

    #[test]
    fn members_are_assigned_to_subnets_round_robin() {
        let names = LabNames::new("lab").expect("a name");
        let layout = Layout::plan(&names, 3, 2, "10.77.0.0/16").and_then(|layout| layout.with_subnets(&names, 2));
        let layout = layout.expect("a plan");
        let seen: Vec<_> = layout.members().map(|member| format!("{} {}", member.name, member.address)).collect();
        let expected = [
            "A 10.99.0.1",
            "B 10.99.1.2",
            "C 10.99.0.3",
            "client1 10.99.0.101",
            "client2 10.99.1.102",
            "router 10.99.0.254",
        ];
        assert_eq!((seen, layout.subnets()), (expected.map(String::from).into(), 2));
    }

    #[test]
    fn a_prefix_may_be_a_free_range_of_the_subnet() {
        let names = LabNames::new("lab").expect("a name");
        assert!(Layout::plan(&names, 26, 100, "10.99.0.64/27").is_ok());
        assert!(Layout::plan(&names, 2, 1, "10.99.0.96/27").is_err(), "client1 is in it");
        assert!(Layout::plan(&names, 2, 1, "10.99.0.240/29").and_then(|plan| plan.with_etcd(&names, 3)).is_err());
    }

    #[test]
    fn invalid_plans_are_rejected() {
        let names = LabNames::new("lab").expect("a name");
        for (nodes, clients, prefix) in [
            (0, 1, "10.77.0.0/16"),
            (101, 1, "10.77.0.0/16"),
            (2, 101, "10.77.0.0/16"),
            (2, 1, "10.77.0.1/16"),
            (2, 1, "10.0.0.0/8"),
            (2, 1, "10.99.0.128/25"),
            (2, 1, "10.77.0.0"),
            (2, 1, "10.77.0.0/33"),
            (2, 1, "0.0.0.0/0"),
            (2, 1, "fd00::/64"),
        ] {
            assert!(Layout::plan(&names, nodes, clients, prefix).is_err(), "{nodes} {clients} {prefix}");
        }
    }

    #[test]
    fn labs_do_not_take_each_others_namespaces() {
        let names = LabNames::new("lab").expect("a name");
        for own in ["migd-lab-A", "migd-lab-switch", "migd-lab-client12"] {
            assert!(names.owns_namespace(own), "{own}");
        }
        for foreign in ["migd-lab2-A", "migd-lab-A-B", "migd-labA", "lab-A", "migd-lab-", "migd-lab-client", "migd-B-t"]
        {
            assert!(!names.owns_namespace(foreign), "{foreign}");
        }
        for wrong in ["", "a-b", "a/b", "..", "a lab", "morethantwentyletterslong"] {
            assert!(LabNames::new(wrong).is_err(), "{wrong}");
        }
    }
}
