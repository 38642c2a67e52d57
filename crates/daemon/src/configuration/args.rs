//! The options of `migd daemon`. Their doc comments are the `--help` text and the configuration reference.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use api::CpuBaseline;
use identity::token::Token;
use ipnet::IpNet;
use node_net::node_settings::Firewall;
use tracing::level_filters::LevelFilter;

use crate::network::topology::Reach;

/// Arguments of `migd daemon`.
#[derive(Debug, Clone, clap::Args)]
pub struct Args {
    /// Run as a service: take the options that are not given here from this file. Those of neither are found out: the
    /// cluster from the state directory [then: /var/lib/migd], the address and the uplink from the default route
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// The node's name, unique in the cluster [default: the host name]
    #[arg(long)]
    pub name: Option<String>,
    /// State directory: control socket, jobs, and on one node the directory
    #[arg(long, value_name = "DIR", default_value = api::DEFAULT_STATE)]
    pub state: PathBuf,
    /// Control socket, which the command line asks [default: control.sock in the state directory; with --config:
    /// /run/migd/control.sock]
    #[arg(long, value_name = "PATH")]
    pub control: Option<PathBuf>,
    /// Address and port at which other nodes reach this one; packets for its jobs are routed via this address
    #[arg(long, value_name = "IP:PORT", value_parser = parse_listen)]
    pub listen: SocketAddr,
    /// Prefix for the addresses of jobs, with --create; can be repeated, for IPv4 and IPv6 [default: 10.77.0.0/16 and a
    /// random unique local /64]
    #[arg(long = "prefix", value_name = "PREFIX", conflicts_with = "join")]
    pub prefixes: Vec<IpNet>,
    /// Another address of this node, for routes to those addresses of its jobs that are not of the family of --listen
    /// [default: the global IPv6 addresses of the uplinks]
    #[arg(long = "hop", value_name = "IP")]
    pub hops: Vec<IpAddr>,
    /// Network device on which the addresses of jobs are announced; can be repeated
    #[arg(long = "uplink", value_name = "DEV", value_delimiter = ',')]
    pub uplinks: Vec<String>,
    /// Create a cluster and serve its directory from this node; after a restart, continue with that cluster
    #[arg(long, conflicts_with = "join")]
    pub create: bool,
    /// Join the cluster of the node at this address
    #[arg(long, value_name = "IP:PORT", value_parser = parse_listen, required_unless_present = "create")]
    pub join: Option<SocketAddr>,
    /// With --create: let only machines in that have a token, from `migd cluster token`. A cluster that is there already
    /// stays as it is; see `migd cluster secure`
    #[arg(long)]
    pub secured: bool,
    /// With --join: the token that lets this machine in. Later starts don't need it
    #[arg(long, value_name = "TOKEN")]
    pub token: Option<Token>,
    /// The etcd that holds the directory: `etcd:http://HOST:PORT[,http://HOST:PORT...][/KEYS]` [default with --join:
    /// that node's]
    #[arg(long, value_name = "PLACE")]
    pub directory: Option<cluster_addr::etcd::Place>,
    /// On how many nodes the cluster keeps its directory, so that it outlives each of them: 1, 3 or 5. More than one need
    /// the program etcd, of Debian's package etcd-server
    #[arg(long, value_name = "N", default_value = "1", value_parser = parse_replicas)]
    pub replicas: u8,
    /// Whether this node's firewall sees the packets of jobs: `bypass` passes them on before its rules, with eBPF
    /// programs; `respect` has the kernel forward them, so that the rules must let them pass
    #[arg(long, value_name = "MODE", default_value_t)]
    pub firewall: Firewall,
    /// The processor that jobs which start here are to be content with: x86-64-v2, x86-64-v3 or x86-64-v4. So they can move
    /// to a node whose processor does less than this one's [default: this node's processor]
    #[arg(long, value_name = "LEVEL")]
    pub cpu_baseline: Option<CpuBaseline>,
    /// How packets reach jobs on nodes of other links: `auto` through a tunnel, with one node of each link answering for the
    /// addresses there; `tunnel` always through the tunnel; `routed` by routes to the jobs that the network learns from
    /// the nodes
    #[arg(long, value_name = "WAY", default_value_t)]
    pub reach: Reach,
    /// Network of the link on which clients and routers find the addresses of jobs, for the whole cluster [default: that
    /// of the cluster's first node]
    #[arg(long, value_name = "NETWORK")]
    pub entry: Option<IpNet>,
    /// Most memory of the daemon itself, such as 512M or 2G. Jobs have no part in it. For a service to which systemd
    /// 254 or later delegates control groups
    #[arg(long, value_name = "SIZE", default_value = "1G", value_parser = parse_size)]
    pub memory_max: u64,
    /// Log level on standard error: off, error, warn, info, debug or trace
    #[arg(long, value_name = "LEVEL", env = "MIGD_LOG", default_value = "info")]
    pub log: LevelFilter,
}

/// Default port for connections between daemons.
pub const PEER_PORT: u16 = 7070;

/// `IP:PORT`, or an IP address alone for the default port.
fn parse_listen(text: &str) -> Result<SocketAddr, String> {
    let address = text.parse::<SocketAddr>().or_else(|_| text.parse().map(|ip| SocketAddr::new(ip, PEER_PORT)));
    let address = address.map_err(|_| format!("{text:?} is not IP:PORT"))?;
    if address.ip().is_unspecified() {
        return Err("use an address at which the other nodes reach this node".into());
    }
    Ok(address)
}

/// An odd number of nodes, because an even one survives no more failures than the one below.
fn parse_replicas(text: &str) -> Result<u8, String> {
    match text.parse() {
        Ok(count @ (1 | 3 | 5)) => Ok(count),
        _ => Err("the directory can be on 1, 3 or 5 nodes".into()),
    }
}

/// A number of bytes, or of K, M, G or T of them.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let digits = text.trim_end_matches(|last: char| last.is_ascii_alphabetic());
    let unit: u64 = match &text[digits.len()..] {
        "" => 1,
        "K" | "k" => 1 << 10,
        "M" => 1 << 20,
        "G" => 1 << 30,
        "T" => 1 << 40,
        _ => return Err(format!("{text:?} is no size such as 512M or 2G")),
    };
    let size = digits.parse::<u64>().ok().and_then(|number| number.checked_mul(unit));
    size.filter(|size| *size > 0).ok_or_else(|| format!("{text:?} is no size such as 512M or 2G"))
}

/// The name of a node that has no other.
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}
