//! The options of `migd daemon`. Their doc comments are the `--help` text and the configuration reference.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use api::CpuBaseline;
use cluster_addr::store::etcd::EtcdLocation;
use daemon_cluster::network::options::NodeOptions;
use daemon_node::machine::inherited_firewall::FirewallMode;
use daemon_node::topology::Reach;
use host::units::parse_size;
use identity::token::Token;
use ipnet::IpNet;
use tracing::level_filters::LevelFilter;

use super::limits::LimitArgs;

/// Arguments of `migd daemon`.
#[derive(Debug, Clone, clap::Args)]
pub struct Args {
    /// Read options from this TOML file, whose keys are the long option names. Command-line options win. Options set in
    /// neither place are detected: the cluster from the state directory, --listen and --uplink from the default route
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Name of this node, unique in the cluster [default: the host name]
    #[arg(long)]
    pub name: Option<String>,
    /// State directory, which holds the node's jobs, its certificate and, on one node, the embedded cluster store. With
    /// --config the default is /var/lib/migd
    #[arg(long, value_name = "DIR", default_value = host::paths::DEFAULT_STATE)]
    pub state: PathBuf,
    /// Path of the control socket, to which the migd command connects [default: control.sock in the state directory;
    /// with --config: /run/migd/control.sock]
    #[arg(long, value_name = "PATH")]
    pub control: Option<PathBuf>,
    /// Address at which other nodes connect to this node; the port defaults to 7070. Packets for this node's jobs are
    /// routed via this address. Required without --config [default: none; with --config: the source address of the
    /// default route]
    #[arg(long, value_name = "IP:PORT", value_parser = parse_listen)]
    pub listen: SocketAddr,
    /// With --create: IP prefix from which jobs get their addresses. Can be repeated, for IPv4 and IPv6 [default:
    /// 10.77.0.0/16 and a random unique local /64]
    #[arg(long = "prefix", value_name = "PREFIX", conflicts_with = "join")]
    pub prefixes: Vec<IpNet>,
    /// Address of this node that other nodes use as the next hop to its jobs, for the IP version that --listen doesn't
    /// cover. Can be repeated [default: the global IPv6 addresses of the uplinks]
    #[arg(long = "next-hop", alias = "hop", value_name = "IP")]
    pub hops: Vec<IpAddr>,
    /// Network interface on which job addresses are announced by ARP and NDP. Can be repeated [default: none; with
    /// --config: the interface that has the --listen address]
    #[arg(long = "uplink", value_name = "INTERFACE", value_delimiter = ',')]
    pub uplinks: Vec<String>,
    /// Create a secured cluster and serve its store from this node. After a restart, continue with the same cluster
    #[arg(long, conflicts_with = "join")]
    pub create: bool,
    /// Join the cluster of the node at this address; the port defaults to 7070
    #[arg(long, value_name = "IP:PORT", value_parser = parse_listen, required_unless_present = "create")]
    pub join: Option<SocketAddr>,
    /// With --create: encrypt traffic between nodes, and admit only machines that have a join token from `migd cluster
    /// token`. Has no effect on an existing cluster; use `migd cluster secure` for that [default: on, unless --open]
    #[arg(long)]
    pub secured: bool,
    /// With --create: admit every machine that connects, and don't encrypt traffic between nodes. Any such machine has
    /// root access to all nodes. Has no effect on an existing cluster
    #[arg(long, env = "MIGD_OPEN_CLUSTER", conflicts_with = "secured")]
    pub open: bool,
    /// With --join: the join token from `migd cluster token`. Needed only at the first start
    #[arg(long, value_name = "TOKEN")]
    pub token: Option<Token>,
    /// Keep the cluster store in an external etcd: `etcd:http://HOST:PORT[,http://HOST:PORT...][/KEY-PREFIX]` [default:
    /// with --create, the embedded store; with --join, the store that the cluster uses]
    #[arg(long = "store", alias = "directory", value_name = "URL")]
    pub directory: Option<EtcdLocation>,
    /// Number of nodes that hold a replica of the cluster store: 1, 3 or 5. More than one requires a secured cluster,
    /// and etcd (Debian package etcd-server) on those nodes. With --config the default is 3
    #[arg(long, value_name = "N", default_value = "1", value_parser = parse_replicas)]
    pub replicas: u8,
    /// How the node's firewall applies to jobs. `inherit` allows a job the connections that the node's own programs
    /// could have. `bypass` ignores the firewall. `respect` uses kernel forwarding, so the forward chains must accept the
    /// packets [default: inherit; bypass in a cluster that was created before release 0.6]
    #[arg(long, value_name = "MODE")]
    pub firewall: Option<FirewallMode>,
    /// Number of threads that serve a job's TCP connections, unless `migd run --net-threads` sets it: N, a range such as
    /// 1-4 within which it follows the load, or `auto` for up to one thread per two CPUs
    #[arg(long, value_name = "N", default_value_t)]
    pub net_threads: api::NetThreads,
    /// Baseline CPU level for jobs started on this node: x86-64-v2, x86-64-v3 or x86-64-v4. CPU features above it are
    /// hidden from jobs, so that they can migrate to nodes with older CPUs [default: all features of this node's CPU]
    #[arg(long, value_name = "LEVEL")]
    pub cpu_baseline: Option<CpuBaseline>,
    /// How packets reach jobs on nodes in other subnets. `auto` uses a VXLAN tunnel, and one node in each subnet
    /// responds to ARP and NDP for jobs elsewhere. `tunnel` uses the tunnel between all nodes, for networks that drop
    /// packets with job addresses. `routed` is for networks that learn routes to the jobs from the nodes, for example
    /// by BGP
    #[arg(long = "routing", alias = "reach", value_name = "MODE", default_value_t)]
    pub reach: Reach,
    /// Subnet in which clients and routers resolve job addresses. Applies to the whole cluster, and matters only if it
    /// spans several subnets [default: the subnet of the cluster's first node]
    #[arg(long = "entry-subnet", alias = "entry", value_name = "SUBNET")]
    pub entry: Option<IpNet>,
    /// Memory limit of the daemon, not counting its jobs, in bytes or with a suffix such as 512M or 2G. A migration of
    /// more files than fit is refused. The kernel enforces it only in a systemd service with cgroup delegation (systemd 254
    /// or later)
    #[arg(long, value_name = "SIZE", default_value = "1G", value_parser = parse_size)]
    pub memory_max: u64,
    /// Level of the log on standard error: off, error, warn, info, debug or trace
    #[arg(long, value_name = "LEVEL", env = "MIGD_LOG", default_value = "info")]
    pub log: LevelFilter,
    #[command(flatten)]
    pub network: NodeOptions,
    #[command(flatten)]
    pub limits: LimitArgs,
}

/// Default port for connections between daemons.
pub const PEER_PORT: u16 = 7070;

/// Parses `IP:PORT`, or an IP address alone for the default port.
fn parse_listen(text: &str) -> Result<SocketAddr, String> {
    let address = text.parse::<SocketAddr>().or_else(|_| text.parse().map(|ip| SocketAddr::new(ip, PEER_PORT)));
    let address = address.map_err(|_| format!("{text:?} is not IP:PORT"))?;
    if address.ip().is_unspecified() {
        return Err("use an address at which the other nodes reach this node".into());
    }
    Ok(address)
}

/// Accepts only odd counts: an even number of replicas tolerates no more failures than one replica fewer.
fn parse_replicas(text: &str) -> Result<u8, String> {
    match text.parse() {
        Ok(count @ (1 | 3 | 5)) => Ok(count),
        _ => Err("the store can have 1, 3 or 5 replicas".into()),
    }
}

/// The machine's host name, which is the default node name.
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}
