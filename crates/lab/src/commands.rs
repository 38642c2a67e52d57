//! `migd lab`: the commands.

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, bail};
use clap::Subcommand;
use serde::Serialize;

use super::disks::{Disks, Storage, namespace};
use super::layout::{Kind, Member};
use super::{Lab, Spec, ask, down, syslog};
use api::lab_paths::Names;
use api::{DaemonRequest, DaemonStatus};

/// Arguments of `migd lab`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
A lab is a cluster on this machine: nodes A, B... with a daemon each, clients client1..., and a switch, each a network \
namespace of its own. Try:

  migd lab up
  migd --node A run -d --name web -- python3 -m http.server 80
  migd --node A ps
  migd lab exec client1 -- curl http://10.77.0.1/      (the address that ps shows)
  migd --node A move web B
  migd lab down

With --disks separate or cloned, each node has its own /tmp, /run, /var, /srv and /dev/log, like a freshly installed machine \
with this machine's packages. `migd lab exec NODE` sees them, and the node's log messages are in its /var/log/syslog. The migd \
binary and a Git checkout around it or around the working directory stay visible on all nodes. The sparse disk images are in \
$TMPDIR.

The namespaces are called migd-LAB-MEMBER (ip netns exec works, too), the state of a node is in /run/migd-LAB/NODE with \
its daemon's log. Nodes of a lab other than the default one are addressed as --node LAB/NODE.")]
pub struct Args {
    #[command(subcommand)]
    command: LabCommand,
    /// Name of the lab; several can be up side by side (letters and digits)
    #[arg(long = "lab", global = true, value_name = "NAME", default_value = Names::DEFAULT)]
    lab: String,
}

#[derive(Debug, Subcommand)]
enum LabCommand {
    /// Make a lab: namespaces, links and a daemon in each node
    Up {
        /// How many nodes (A, B...)
        #[arg(long, default_value_t = 2)]
        nodes: usize,
        /// How many clients (client1, client2...)
        #[arg(long, default_value_t = 1)]
        clients: usize,
        /// IPv4 prefix out of which jobs get their addresses
        #[arg(long, value_name = "PREFIX", default_value = "10.77.0.0/16")]
        prefix: String,
        /// Where the cluster's directory is: a file that node A serves, or an etcd of three members (Debian's etcd-server)
        #[arg(long, value_name = "ENGINE", default_value = "embedded")]
        directory: Engine,
        /// Let the nodes speak in clear, without certificates
        #[arg(long)]
        plain: bool,
        /// How many subnets, with a router between; nodes and clients take turns among them
        #[arg(long, default_value_t = 1)]
        subnets: usize,
        /// Which files the nodes have
        #[arg(long, value_name = "KIND", default_value = "shared")]
        disks: Disks,
        /// Keep this file or directory of the machine visible on all nodes, as shared storage (repeatable)
        #[arg(long, value_name = "PATH")]
        share: Vec<PathBuf>,
    },
    /// Run a command in a node or a client, with its network and files
    Exec {
        /// The node or client
        #[arg(value_name = "NODE|CLIENT")]
        place: String,
        /// The command and its arguments
        #[arg(required = true, last = true, value_name = "CMD")]
        command: Vec<String>,
    },
    /// Cut a node's power and boot it again: its processes are killed, /run is emptied, and unsynced data is lost
    Reboot {
        /// The node
        node: String,
    },
    /// Serve a node's /dev/log and journald's sockets
    #[command(hide = true)]
    Syslog,
    /// Show what the lab is made of and whether its daemons answer
    Status {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Take the lab down: its processes, namespaces, disks and files, even after a crash
    Down,
}

/// The engine of a lab's directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Engine {
    /// A file that node A serves.
    Embedded,
    /// An etcd of three members.
    Etcd,
}

impl Engine {
    /// The number of etcd members, for [`Spec::etcd`].
    #[must_use]
    pub fn members(self) -> usize {
        match self {
            Engine::Embedded => 0,
            Engine::Etcd => 3,
        }
    }
}

/// Runs `migd lab`.
///
/// # Errors
/// Any failure, to be shown to the user.
pub fn main(args: Args) -> anyhow::Result<ExitCode> {
    match args.command {
        LabCommand::Up { nodes, clients, prefix, directory, plain, subnets, disks, share } => {
            let etcd = directory.members();
            up(
                &Spec { nodes, clients, prefix, etcd, plain, subnets, ..Spec::new(args.lab)? },
                Storage { shared: share, ..Storage::new(disks) },
            )
        }
        LabCommand::Exec { place, command } => exec(&args.lab, &place, &command),
        LabCommand::Reboot { node } => reboot(&args.lab, &node),
        LabCommand::Syslog => syslog::serve().map(|()| ExitCode::SUCCESS),
        LabCommand::Status { json } => status(&args.lab, json),
        LabCommand::Down => take_down(&args.lab),
    }
}

fn up(spec: &Spec, mut storage: Storage) -> anyhow::Result<ExitCode> {
    // `migd run` starts a job in the caller's working directory, and a developer's programs are in a checkout.
    let directory = std::env::current_dir().ok();
    storage.shared.extend(directory.iter().chain([&spec.binary]).filter_map(|path| checkout_around(path)));
    storage.directories.extend(directory.filter(|path| namespace::is_private(path)));
    let lab = Lab::up_with(spec, &storage)?;
    print(&describe(&lab), false)?;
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
    let well = status.nodes.iter().all(|node| node.daemon.is_some());
    Ok(if well { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn take_down(lab: &str) -> anyhow::Result<ExitCode> {
    let leftovers = down(lab)?;
    if leftovers.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    bail!("lab {lab}: {leftovers}");
}

/// What `migd lab status --json` prints.
#[derive(Debug, Serialize)]
struct Status {
    lab: String,
    prefix: String,
    prefix6: ipnet::Ipv6Net,
    switch: String,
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
    /// The daemon's status; null if the daemon does not answer.
    daemon: Option<DaemonStatus>,
}

fn describe(lab: &Lab) -> Status {
    let (layout, names) = (lab.layout(), lab.names());
    let node = |member: &Member| {
        let state = names.state(&member.name);
        let daemon = ask(&state.join("control.sock"), &DaemonRequest::Status).ok();
        NodeStatus { member: member.clone(), state, daemon }
    };
    Status {
        lab: layout.lab.clone(),
        prefix: layout.prefix.clone(),
        prefix6: layout.prefix6,
        switch: layout.switch.clone(),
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
        writeln!(out, "{}", serde_json::to_string_pretty(status)?)?;
        return Ok(());
    }
    writeln!(out, "lab {}: jobs get addresses of {} and {}", status.lab, status.prefix, status.prefix6)?;
    writeln!(out, "{:<9} {:<7} {:<12} {:<12} {:<24} DAEMON", "NAME", "KIND", "ADDRESS", "IPV6", "NAMESPACE")?;
    let line = |out: &mut std::io::StdoutLock<'_>, member: &Member, daemon: &str| {
        let Member { name, kind, namespace, address, address6 } = member;
        let (kind, address, address6) = (kind.to_string(), address.to_string(), address6.to_string());
        writeln!(out, "{name:<9} {kind:<7} {address:<12} {address6:<12} {namespace:<24} {daemon}")
    };
    for node in &status.nodes {
        let daemon = match &node.daemon {
            Some(daemon) => format!("running (pid {})", daemon.pid),
            None => format!("does not answer; see {}", node.state.join("daemon.log").display()),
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
