//! The daemon's options for DNS, for metrics, for NAT, for the entry node's role, for the jobs' TCP engine and for the store's
//! backup.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clap::Args;
use daemon_node::machine::node_nat::NatOptions;
use ipnet::IpNet;

const DNS_PORT: u16 = 53;
const METRICS_PORT: u16 = 7071;

/// The options of `migd daemon` that its subsystems read while it runs.
#[derive(Debug, Clone, Default, Args)]
pub struct NodeOptions {
    /// Serve the jobs' names (the zone migd.internal) to the network at this address, over UDP and TCP. Repeatable
    #[arg(long, value_name = "IP[:PORT]", value_parser = |text: &str| parse_address(text, DNS_PORT))]
    pub dns_listen: Vec<SocketAddr>,
    /// Serve Prometheus metrics at this address, over HTTP and without authentication; the port defaults to 7071
    /// [default: none]
    #[arg(long, value_name = "IP[:PORT]", value_parser = |text: &str| parse_address(text, METRICS_PORT))]
    pub metrics_listen: Option<SocketAddr>,
    /// Shell command that makes the network route the cluster's prefixes to this node, for example in a cloud's route
    /// table. It runs when this node becomes the entry node
    #[arg(long, value_name = "COMMAND")]
    pub entry_hook: Option<String>,
    /// With `--firewall respect`: translate jobs' outgoing connections too. The firewall sees them come from the node's
    /// gateway, in 240.0.0.0/4 or fd6d:6967:6400::/96 [default: off]
    #[arg(long)]
    pub nat_through_firewall: bool,
    /// Network whose hosts have a route to the jobs, such as a Kubernetes cluster's pod network. Connections between it
    /// and jobs are not translated. Repeatable
    #[arg(long, value_name = "CIDR")]
    pub direct_network: Vec<IpNet>,
    /// The node runs kube-proxy with this masquerade bit, usually 14. Connections to jobs through its Services then
    /// survive migrations [default: none]
    #[arg(long, value_name = "BIT", value_parser = clap::value_parser!(u8).range(..32))]
    pub kube_proxy_masquerade_bit: Option<u8>,
    /// Directory with a table of virtual addresses, such as Kubernetes Services, whose connections from jobs go to one
    /// of several endpoints [default: none]
    #[arg(long, value_name = "DIR", value_parser = |text: &str| std::path::absolute(text))]
    pub service_table: Option<PathBuf>,
    /// TCP engine of jobs started on this node, unless `migd run --tcp` sets it: `user` or `kernel`. A job keeps its
    /// engine when it migrates
    #[arg(long, value_name = "ENGINE", default_value_t)]
    pub tcp: api::TcpEngine,
    /// Seccomp profile of containers started on this node, unless `migd run --security-opt` sets it: `builtin`,
    /// `unconfined`, or the path of a profile in JSON. A container keeps its profile when it migrates
    #[arg(long, value_name = "PROFILE", default_value = "builtin", value_parser = api::Seccomp::load)]
    pub seccomp: Option<api::Seccomp>,
    /// Don't keep the automatic backup of the embedded cluster store, which contains the CA key, on this node. On the
    /// node that serves the store: give it to no other node [default: off]
    #[arg(long)]
    pub no_store_backup: bool,
    /// Allow new managed volumes and containers although the state directory's file system, such as ZFS, can't reserve
    /// space. They can lose writes if other programs fill it [default: off]
    #[arg(long)]
    pub unreserved_volumes: bool,
}

impl NodeOptions {
    pub(crate) fn nat(&self) -> NatOptions {
        NatOptions {
            through_firewall: self.nat_through_firewall,
            direct: self.direct_network.iter().map(|network| (network.network(), network.prefix_len())).collect(),
            kube_proxy_mark: self.kube_proxy_masquerade_bit.and_then(|bit| 1_u32.checked_shl(bit.into())),
            services: self.service_table.clone().map(api::ServiceTable::new),
        }
    }
}

fn parse_address(text: &str, default_port: u16) -> Result<SocketAddr, String> {
    let with_default_port = |_| text.parse::<IpAddr>().map(|address| SocketAddr::new(address, default_port));
    text.parse().or_else(with_default_port).map_err(|_| "expected an IP address, with an optional port".to_owned())
}
