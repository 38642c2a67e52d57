//! The subcommands of `migd lab`.

use std::io::{IsTerminal, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, bail};
use clap::Subcommand;
use serde::Serialize;

use super::disks::{Disks, Storage, namespace};
use super::layout::{Kind, Member};
use super::shaping::{self, Shaping};
use super::{Lab, Network, Resources, Spec, call, cloud, down, syslog};
use api::{DaemonStatus, request};
use host::lab_paths::LabNames;

/// Arguments of `migd lab`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
A lab is a cluster on one machine. Its nodes (A, B, ...), clients (client1, ...) and switch are network namespaces \
named migd-LAB-MEMBER, which also work with `ip netns exec`. Each node runs a daemon, whose state and log are in \
/run/migd-LAB/NODE. MIGD_NODE or --node selects the node whose daemon receives commands: NODE, or LAB/NODE outside the default lab.

Example:
  migd lab up
  export MIGD_NODE=A
  migd run -d --name web -- python3 -m http.server 80
  migd ps
  migd lab exec client1 -- curl http://10.77.0.1/    # the address that ps shows
  migd move web B
  migd lab down

With --disks separate or cloned, each node has its own /tmp, /run, /var, /srv and /dev/log, like a fresh installation \
with the host's packages, and logs to its own /var/log/syslog. The migd binary stays visible on all nodes, as does a \
Git checkout that contains it or the working directory. The sparse disk images are in $TMPDIR.")]
pub struct Args {
    #[command(subcommand)]
    command: LabCommand,
    /// Name of the lab (letters and digits); several labs can run at once [default: the lab in MIGD_NODE, or lab]
    #[arg(long = "lab", global = true, value_name = "NAME", default_value = LabNames::DEFAULT, hide_default_value = true)]
    lab: String,
}

#[derive(Debug, Subcommand)]
enum LabCommand {
    /// Create a lab and start a daemon on each node
    Up {
        /// Number of nodes (A, B, ..., Z, AA, AB, ...), up to 100
        #[arg(long, value_name = "N", default_value_t = 2)]
        nodes: usize,
        /// Number of clients (client1, client2, ...)
        #[arg(long, value_name = "N", default_value_t = 1)]
        clients: usize,
        /// IPv4 prefix for the addresses of jobs
        #[arg(long, value_name = "PREFIX", default_value = "10.77.0.0/16")]
        prefix: String,
        /// Backend of the cluster store
        #[arg(long, value_name = "BACKEND", default_value = "embedded")]
        store: StoreBackend,
        /// Run the nodes without certificates and encryption
        #[arg(long)]
        unencrypted: bool,
        /// Number of subnets, connected by a router; nodes and clients are assigned to them round-robin
        #[arg(long, value_name = "N", default_value_t = 1)]
        subnets: usize,
        /// Network between the members
        #[arg(long, value_name = "KIND", default_value = "routed")]
        network: Network,
        /// Storage of the nodes
        #[arg(long, value_name = "KIND", default_value = "shared")]
        disks: Disks,
        /// Make this host file or directory visible on all nodes, as shared storage (repeatable)
        #[arg(long, value_name = "PATH")]
        share: Vec<PathBuf>,
        #[command(flatten)]
        shaping: Shaping,
        #[command(flatten)]
        resources: Resources,
        /// Serve Prometheus metrics on port 7071 of each node, which the lab's clients can reach
        #[arg(long)]
        metrics: bool,
        /// Print as JSON
        #[arg(long)]
        json: bool,
    },
    /// Run a command inside a node or client, with its network and files
    Exec {
        /// Name of the node or client
        #[arg(value_name = "NODE|CLIENT")]
        place: String,
        /// Command to run, followed by its arguments
        #[arg(required = true, last = true, value_name = "CMD")]
        command: Vec<String>,
    },
    /// Simulate a power failure and reboot of a node: kills its processes, empties /run and discards unsynced data
    Reboot {
        /// Node to reboot
        node: String,
    },
    /// Show or change the route table of a lab with --network cloud
    Route {
        /// Node to route the prefixes to [default: show the table]
        node: Option<String>,
        /// Prefixes to route [default: those of the lab]
        #[arg(value_name = "PREFIX")]
        prefixes: Vec<ipnet::IpNet>,
        /// Print as JSON
        #[arg(long)]
        json: bool,
    },
    /// Serve a node's /dev/log and journald's sockets
    #[command(hide = true)]
    Syslog,
    /// Delay and drop the packets between nodes
    #[command(hide = true)]
    Delay { rtt_ms: u32, loss_ppm: Option<u32> },
    /// Show the lab's members and the state of its daemons
    Status {
        /// Print as JSON
        #[arg(long)]
        json: bool,
    },
    /// Remove the lab with its processes, namespaces, disks and files, even after a crash
    Down,
}

/// The backend of a lab's cluster store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum StoreBackend {
    /// A database file on node A
    Embedded,
    /// A three-member etcd cluster (needs Debian's etcd-server)
    Etcd,
}

impl StoreBackend {
    /// The number of etcd members, for [`Spec::etcd`].
    #[must_use]
    pub fn members(self) -> usize {
        match self {
            StoreBackend::Embedded => 0,
            StoreBackend::Etcd => 3,
        }
    }
}

/// Runs `migd lab`.
///
/// # Errors
/// Any failure, to be shown to the user.
pub fn main(args: Args) -> anyhow::Result<ExitCode> {
    match args.command {
        LabCommand::Up {
            nodes,
            clients,
            prefix,
            store,
            unencrypted,
            subnets,
            network,
            disks,
            share,
            shaping,
            resources,
            metrics,
            json,
        } => {
            let (etcd, plain, storage) = (store.members(), unencrypted, Storage { shared: share, ..disks.into() });
            let spec = Spec {
                nodes,
                clients,
                prefix,
                etcd,
                plain,
                subnets,
                storage,
                network,
                resources,
                ..Spec::new(args.lab)?
            };
            up(spec, shaping, metrics, json)
        }
        LabCommand::Exec { place, command } => exec(&args.lab, &place, &command),
        LabCommand::Reboot { node } => reboot(&args.lab, &node),
        LabCommand::Route { node, prefixes, json } => route(&args.lab, node.as_deref(), &prefixes, json),
        LabCommand::Syslog => syslog::serve().map(|()| ExitCode::SUCCESS),
        LabCommand::Delay { rtt_ms, loss_ppm } => match shaping::delay(rtt_ms, loss_ppm)? {},
        LabCommand::Status { json } => status(&args.lab, json),
        LabCommand::Down => take_down(&args.lab),
    }
}

fn up(mut spec: Spec, shaping: Shaping, metrics: bool, json: bool) -> anyhow::Result<ExitCode> {
    // `migd run` starts a job in the caller's working directory, and a developer's programs are in a checkout.
    let directory = std::env::current_dir().ok();
    spec.storage.shared.extend(directory.iter().chain([&spec.binary]).filter_map(|path| checkout_around(path)));
    spec.storage.directories.extend(directory.filter(|path| namespace::is_private(path)));
    let mut lab = Lab::up(&spec)?;
    if metrics {
        lab.serve_metrics()?;
    }
    lab.shape(shaping, &std::env::current_exe()?)?;
    print(&describe(&lab), json)?;
    if !json && std::io::stdout().is_terminal() {
        let prefix = if spec.name == LabNames::DEFAULT { String::new() } else { format!("{}/", spec.name) };
        host::stdout::print(&format!("to send commands to this lab: export MIGD_NODE={prefix}A\n"))?;
    }
    lab.keep();
    Ok(ExitCode::SUCCESS)
}

/// The Git working tree that a path is in, if nodes with their own disks would not see it.
fn checkout_around(path: &Path) -> Option<PathBuf> {
    path.ancestors().find(|top| namespace::is_private(top) && top.join(".git").exists()).map(Path::to_owned)
}

fn reboot(lab: &str, node: &str) -> anyhow::Result<ExitCode> {
    let mut lab = Lab::open(lab)?;
    lab.reboot(node)?;
    if lab.disks() == Disks::Shared {
        eprintln!(
            "migd: node {node} was restarted, but kept /run and its unsynced data, because it uses this machine's files; \
             for a full power cut, create the lab with --disks separate"
        );
    }
    Ok(ExitCode::SUCCESS)
}

fn route(lab: &str, node: Option<&str>, prefixes: &[ipnet::IpNet], json: bool) -> anyhow::Result<ExitCode> {
    let lab = Lab::open(lab)?;
    lab.require_cloud()?;
    if let Some(node) = node {
        cloud::route(lab.names(), lab.layout(), node, prefixes)?;
    }
    let routes = cloud::routes(lab.names())?;
    if json {
        let routes = routes.iter().map(|(prefix, node)| serde_json::json!({ "prefix": prefix, "node": node }));
        host::stdout::print_json(&routes.collect::<Vec<_>>())?;
        return Ok(ExitCode::SUCCESS);
    }
    for (prefix, node) in routes {
        host::stdout::print(&format!("{prefix} via node {node}\n"))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn exec(lab: &str, place: &str, command: &[String]) -> anyhow::Result<ExitCode> {
    let (program, arguments) = command.split_first().context("no command was given")?;
    Lab::open(lab)?.enter(place)?;
    // exec returns only if it failed.
    let error = Command::new(program).args(arguments).exec();
    eprintln!("migd: can't run {program}: {error}");
    // As shells do: 127 when there is no such program, 126 when it can't be executed.
    Ok(ExitCode::from(if error.kind() == std::io::ErrorKind::NotFound { 127 } else { 126 }))
}

fn status(lab: &str, json: bool) -> anyhow::Result<ExitCode> {
    let status = describe(&Lab::open(lab)?);
    print(&status, json)?;
    let healthy = status.nodes.iter().all(|node| node.daemon.is_some());
    Ok(if healthy { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn take_down(lab: &str) -> anyhow::Result<ExitCode> {
    let leftovers = down(lab)?;
    if leftovers.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    bail!("lab {lab}: {leftovers}");
}

/// The output of `migd lab status --json`.
#[derive(Debug, Serialize)]
struct Status {
    lab: String,
    prefix: String,
    prefix6: ipnet::Ipv6Net,
    switch: String,
    network: Network,
    disks: Disks,
    /// The paths below /tmp, /run, /var and /srv that nodes with their own disks share.
    shared: Vec<PathBuf>,
    nodes: Vec<NodeStatus>,
    clients: Vec<Member>,
    etcd: Vec<Member>,
    #[serde(skip_serializing_if = "Option::is_none")]
    router: Option<Member>,
}

#[derive(Debug, Serialize)]
struct NodeStatus {
    #[serde(flatten)]
    member: Member,
    state: PathBuf,
    /// The daemon's status; null if the daemon does not respond.
    daemon: Option<DaemonStatus>,
}

fn describe(lab: &Lab) -> Status {
    let (layout, names) = (lab.layout(), lab.names());
    let node = |member: &Member| {
        let state = names.state(&member.name);
        let daemon = call(&state.join("control.sock"), &request::Status::new()).ok();
        NodeStatus { member: member.clone(), state, daemon }
    };
    Status {
        lab: layout.lab.clone(),
        prefix: layout.prefix.clone(),
        prefix6: layout.prefix6,
        switch: layout.switch.clone(),
        network: lab.network(),
        disks: lab.disks(),
        shared: lab.disks.iter().flat_map(|disks| disks.storage.shared.clone()).collect(),
        nodes: layout.nodes.iter().map(node).collect(),
        clients: layout.clients.clone(),
        etcd: layout.etcd.clone(),
        router: layout.router.clone(),
    }
}

fn print(status: &Status, json: bool) -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    if json {
        writeln!(out, "{}", host::json::to_string_pretty(status)?)?;
        return Ok(());
    }
    writeln!(out, "lab {}: jobs get addresses from {} and {}", status.lab, status.prefix, status.prefix6)?;
    writeln!(out, "{:<9} {:<7} {:<12} {:<12} {:<24} DAEMON", "NAME", "KIND", "ADDRESS", "IPV6", "NAMESPACE")?;
    let line = |out: &mut std::io::StdoutLock<'_>, member: &Member, daemon: &str| {
        let Member { name, kind, namespace, address, address6 } = member;
        let (kind, address, address6) = (kind.to_string(), address.to_string(), address6.to_string());
        writeln!(out, "{name:<9} {kind:<7} {address:<12} {address6:<12} {namespace:<24} {daemon}")
    };
    for node in &status.nodes {
        let daemon = match &node.daemon {
            Some(daemon) => format!("running (pid {})", daemon.pid),
            None => format!("not responding; see {}", node.state.join("daemon.log").display()),
        };
        line(&mut out, &node.member, &daemon)?;
    }
    for client in &status.clients {
        debug_assert_eq!(client.kind, Kind::Client);
        line(&mut out, client, "-")?;
    }
    for member in status.etcd.iter().chain(&status.router) {
        line(&mut out, member, "-")?;
    }
    if status.disks != Disks::Shared {
        let kind = if status.disks == Disks::Cloned { "cloned" } else { "separate" };
        writeln!(out, "{kind} disks: each node has its own /tmp, /run, /var and /srv")?;
    }
    for path in &status.shared {
        writeln!(out, "shared by all nodes: {}", path.display())?;
    }
    Ok(())
}
