//! The daemon's options for DNS, for metrics, for the entry node's role, for the jobs' TCP engine and for the store's
//! backup.

use std::net::{IpAddr, SocketAddr};

use clap::{Arg, Args, Command};

const DNS_PORT: u16 = 53;
const METRICS_PORT: u16 = 7071;

/// Network options of `migd daemon`, in addition to those of [`crate::Args`].
#[derive(Debug, Clone, Default, Args)]
#[non_exhaustive]
pub struct NetworkArgs {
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
    /// TCP engine of jobs started on this node, unless `migd run --tcp` sets it: `user` or `kernel`. A job keeps its
    /// engine when it migrates
    #[arg(long, value_name = "ENGINE", default_value_t)]
    pub tcp: api::TcpEngine,
    /// Seccomp profile of containers started on this node, unless `migd run --security-opt` sets it: `builtin`,
    /// `unconfined`, or the path of a profile in JSON. A container keeps its profile when it migrates [default: unconfined]
    #[arg(long, value_name = "PROFILE", value_parser = api::Seccomp::load)]
    pub seccomp: Option<api::Seccomp>,
    /// Don't keep the automatic backup of the embedded cluster store, which contains the CA key, on this node. On the
    /// node that serves the store: give it to no other node [default: off]
    #[arg(long)]
    pub no_store_backup: bool,
}

impl NetworkArgs {
    /// The definitions of the options.
    pub fn arguments() -> Vec<Arg> {
        Self::augment_args(Command::new("network")).get_arguments().cloned().collect()
    }
}

fn parse_address(text: &str, default_port: u16) -> Result<SocketAddr, String> {
    let with_default_port = |_| text.parse::<IpAddr>().map(|address| SocketAddr::new(address, default_port));
    text.parse().or_else(with_default_port).map_err(|_| "expected an IP address, with an optional port".to_owned())
}
