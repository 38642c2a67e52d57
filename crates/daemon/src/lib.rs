//! The daemon: one per node.
//!
//! | of | modules |
//! | --- | --- |
//! | servers | [`control`] for the command line and the shims, unless [`clients`] refuses them, [`peer_server`] for the other daemons, with [`admission`] and [`newcomers`] |
//! | jobs of this node | [`jobs`], [`launch`] with [`users`], [`supervise`]; [`restart`] with [`restart_record`] for those of lost nodes |
//! | jobs anywhere | [`locate`], [`questions`], [`signals`], [`attach`], [`capture`], [`home`], [`handover`] |
//! | migration | [`preflight`] finds the [`obstacles`] ([`earlier_obstacles`] and [`earlier_files`] for earlier releases); [`moves`] is the source, [`arrivals`] the target; [`renewed_shim`] |
//! | volumes and files | [`storage`] |
//! | who owns a job | [`ownership`], with [`unstarted`] for jobs that come back and [`resolve`] for moves that a silent directory leaves standing |
//! | emptying a node | [`drain`], with [`placement`] for the choice of targets |
//! | what is wrong | [`examine`], for all that needs a daemon or other nodes; [`crate::doctor`] for the machine |
//! | the cluster | [`join`], [`cluster_file`], [`earlier_state`], [`foreign_jobs`], [`given_up`], [`members`], [`directory`], [`lost_records`], [`migrate_directory`], [`rights`], [`addresses`], [`routes`]; [`backup`], [`restored`] and [`restoration`] for a directory that is gone; [`keys`] |
//! | a directory on several nodes | [`replicas`] decides which, [`etcd_member`] is this node's part |
//! | the ways between nodes | [`ways`] says which they are, [`way_finder`] keeps them as the cluster is now, [`path_mtu`] and [`tunnel_check`] measure them |
//! | who belongs to the cluster | [`membership`], [`membership_rights`], [`certificates`], [`tokens`], [`expel`], [`secure`]; [`enrol`] and [`renewal`] for this node's certificate |
//! | the machine's network | [`network`] decides what it needs, [`node_network`] makes that, [`upkeep`] repairs it, [`firewall`] finds rules in the way |
//! | below all | [`node`], [`peer`], [`ids`], [`brief`], [`notify`], [`tasks`], and [`machine`], with all that is done to the machine |
//!
//! Invariants: jobs never depend on the daemon, which may be stopped, killed and upgraded while they run. The daemon
//! holds nothing that is not also on disk or in the directory. It changes a job's owner only by the directory's
//! compare-and-swap.

pub mod configuration;
pub mod doctor;
mod ids;
mod jobs;
mod machine;
mod membership;
mod migration;
mod network;
mod node;
mod peer;
mod pki;
mod server;
mod storage;
mod store;
mod systemd;
mod tasks;

use std::fs::{self, File, TryLockError};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, bail};
use identity::token::Token;
use ipnet::IpNet;
use tokio::net::{TcpListener, UnixListener};
use tokio::signal::unix::{SignalKind, signal};
use tracing::level_filters::LevelFilter;

use api::cgroups::Service;
use api::{CpuBaseline, Prevented, StatePaths};
use machine::{Linux, Machine};
pub use membership::cluster_file::{CHOICE, Remembered};
use membership::join::Way;
use network::kernel_setup::NodeNetwork;
pub use network::topology::Reach;
use node::Node;
pub use node_net::node_settings::Firewall;
use peer::{Acceptance, Trust};
use pki::enroll::Enrolment;
pub use pki::enroll::{greet, has_certificate, join_with_token};
pub use store::backup::restore;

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

/// The file of the state directory that has the former state of the machine's network.
const NETWORK_FILE: &str = "network.json";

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

/// Runs the daemon until SIGTERM or SIGINT. The jobs run on.
///
/// # Errors
/// Why the daemon did not start.
pub fn main(args: Args) -> anyhow::Result<ExitCode> {
    let terminal = std::io::IsTerminal::is_terminal(&std::io::stderr());
    let log = tracing_subscriber::fmt().with_writer(std::io::stderr).with_max_level(args.log).with_ansi(terminal);
    // To report that the log can't be written, as on a full disk, it would panic.
    let log = log.log_internal_errors(false);
    if logs_to_journal() {
        log.without_time().init()
    } else {
        log.init()
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let result = runtime.block_on(run(args));
    // No task needs an orderly end.
    runtime.shutdown_background();
    result.map(|()| ExitCode::SUCCESS)
}

/// Whether standard error is the journal, which has a time for each line (see JOURNAL_STREAM in systemd.exec(5)).
fn logs_to_journal() -> bool {
    let error = rustix::fs::fstat(std::io::stderr());
    error.is_ok_and(|file| {
        std::env::var("JOURNAL_STREAM").is_ok_and(|it| it == format!("{}:{}", file.st_dev, file.st_ino))
    })
}

/// The name of a node that has no other.
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

async fn run(args: Args) -> anyhow::Result<()> {
    let name = args.name.unwrap_or_else(host_name);
    let enrolment = match (args.token, args.secured) {
        (Some(token), _) => Enrolment::Token(token),
        (None, true) => Enrolment::Authority,
        (None, false) => Enrolment::Open,
    };
    let way = match (args.join, args.create) {
        (Some(through), _) => Way::Join(through),
        (None, true) => Way::Create { prefixes: args.prefixes },
        (None, false) => bail!("either --create or --join IP:PORT is needed"),
    };
    let hops = match args.hops.as_slice() {
        [] => machine::global_addresses6(&args.uplinks).into_iter().map(IpAddr::V6).collect(),
        _ => args.hops,
    };
    for uplink in &args.uplinks {
        if !machine::has_device(uplink)? {
            bail!("this node has no network device {uplink} (--uplink); `ip link` lists those it has");
        }
    }
    // A daemon that somebody starts by hand, as in a container, stays in the group where it is, unless that was made for it.
    if let Some(service) = Service::find().filter(|service| args.config.is_some() || service.expects_daemon())
        && let Err(error) = service.enter_daemon(args.memory_max)
    {
        tracing::warn!(%error, "can't separate the control groups of the daemon and the jobs");
    }
    let root = std::path::absolute(&args.state).context("the state directory")?;
    let paths = StatePaths::new(root);
    let faults = doctor::examine(&doctor::Machine::own(Some(paths.root())));
    if let Some(fault) = faults.first().filter(|fault| fault.prevents == Some(Prevented::Daemon)) {
        return Err(doctor::refusal(fault).into());
    }
    let state = paths.root().to_owned();
    // systemd may be slow to answer while the machine boots.
    let _unawaited = tasks::spawn_blocking(move || {
        for fault in doctor::examine(&doctor::Machine::own(Some(&state)).with_unit()) {
            tracing::warn!(remedy = fault.remedy, "{}", fault.sentence());
        }
    });
    let control = match args.control {
        Some(control) => std::path::absolute(control).context("the control socket")?,
        None => paths.control(),
    };
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let _file_too_large = signal(api::output::FILE_TOO_LARGE)?;
    let addresses = std::iter::once(args.listen.ip()).chain(hops.iter().copied()).collect();
    let record = paths.root().join(NETWORK_FILE);
    let machine = Linux::new(NodeNetwork::new(args.firewall, args.uplinks.clone(), addresses, record));
    let settings = Settings {
        name,
        paths: paths.clone(),
        control: control.clone(),
        listen: args.listen,
        hops,
        uplinks: args.uplinks,
        cpu_baseline: args.cpu_baseline,
        reach: args.reach,
        entry: args.entry,
        way,
        etcd: args.directory,
        enrolment,
        replicas: args.replicas.into(),
    };
    let result = tokio::select! {
        result = serve(settings, Arc::new(machine)) => result,
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    };
    store::etcd_member::kill_leftover(&paths.replica());
    if result.is_ok() {
        tracing::info!("the daemon stops; its jobs are still running");
        systemd::stopping();
        // Without the socket, clients see at once that no daemon runs.
        for path in [control, paths.control()] {
            let _ = fs::remove_file(path);
        }
    }
    result
}

/// Removes what a daemon leaves on its machine for the next one: routes to the jobs of other nodes.
///
/// # Errors
/// When the kernel refuses.
pub fn retire(remembered: &Remembered) -> std::io::Result<()> {
    let is_ours = |address: &IpAddr| remembered.prefixes.iter().any(|prefix| prefix.contains(address));
    machine::followed().into_iter().filter(is_ours).try_for_each(node_net::links::unfollow)
}

/// A daemon's configuration.
struct Settings {
    name: String,
    paths: StatePaths,
    /// The control socket; the one in `paths` leads there.
    control: PathBuf,
    listen: SocketAddr,
    hops: Vec<IpAddr>,
    uplinks: Vec<String>,
    cpu_baseline: Option<CpuBaseline>,
    reach: Reach,
    entry: Option<IpNet>,
    way: Way,
    etcd: Option<cluster_addr::etcd::Place>,
    enrolment: Enrolment,
    /// On how many nodes the directory is to be.
    replicas: usize,
}

/// Runs a node's daemon; returns only with an error.
async fn serve(settings: Settings, machine: Arc<dyn Machine>) -> anyhow::Result<()> {
    let Settings {
        name,
        paths,
        control,
        listen,
        hops,
        uplinks,
        cpu_baseline,
        reach,
        entry,
        way,
        etcd,
        enrolment,
        replicas: wanted,
    } = settings;
    make_directory(&paths.jobs())?;
    let _lock = lock(&paths)?;
    let elsewhere = control.parent().filter(|parent| *parent != paths.root());
    let _second_lock = match elsewhere {
        None => None,
        Some(directory) => {
            make_directory(directory)?;
            // A daemon that was started by hand may have its state there.
            let lock = lock(&StatePaths::new(directory))?;
            configuration::legacy_state::take_over(directory, &paths)?;
            Some(lock)
        }
    };
    let control = listen_control(&control, &paths)?;
    let peers = TcpListener::bind(listen)
        .await
        .with_context(|| format!("can't listen at {listen}; is it an address of this node, and the port free?"))?;
    // For port 0 the kernel has chosen one.
    let peer = peers.local_addr()?;
    if Remembered::read(paths.root())?.is_none() {
        match (&enrolment, &way) {
            (Enrolment::Authority, Way::Create { .. }) => pki::enroll::found(paths.root(), &name)?,
            (Enrolment::Token(token), Way::Join(through)) => {
                pki::enroll::join_with_token(*through, &name, token, paths.root()).await?;
            }
            _ => {}
        }
    }
    let trust = Trust::load(paths.root())?;
    if let Some(credentials) = trust.credentials().filter(|credentials| credentials.node() != name) {
        bail!("this node's certificate is for node {}, so it can't be started as {name}", credentials.node());
    }
    if trust.acceptance() != Acceptance::Secured {
        tracing::warn!("{}", membership::heartbeat::CLEAR);
    }
    let mut node = Node::new(name, peer, hops, paths, uplinks, machine, trust);
    node.cpu_baseline = cpu_baseline;
    node.reach = reach;
    node.replicas = wanted;
    let node = Arc::new(node);
    tracing::info!(node = node.name, %peer, state = %node.paths.root().display(), "started");
    jobs::supervise::adopt(&node).await.context("can't read the jobs of the state directory")?;
    tasks::spawn(server::control::serve(Arc::clone(&node), control));
    tasks::spawn(server::peer_port::serve(Arc::clone(&node), peers));
    let is_first_or_old = matches!(way, Way::Create { .. }) || Remembered::read(node.paths.root())?.is_some();
    membership::join::join(&node, way, etcd).await?;
    network::topology_watch::settle_entry(&node, entry, is_first_or_old).await;
    network::topology_watch::update(&node).await;
    node.report(None);
    systemd::ready();
    tokio::join!(
        network::routes::follow(Arc::clone(&node)),
        network::repair::watch(Arc::clone(&node)),
        network::topology_watch::measure(Arc::clone(&node)),
        membership::heartbeat::heartbeat(Arc::clone(&node)),
        membership::key_sync::follow(Arc::clone(&node)),
        pki::renew::watch(Arc::clone(&node)),
        store::replicas::keep(Arc::clone(&node)),
        jobs::failover::keep(Arc::clone(&node))
    );
    Ok(())
}

fn make_directory(path: &Path) -> anyhow::Result<()> {
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    made.with_context(|| format!("can't make the state directory {}", path.display()))
}

/// Locks the state directory, which only one daemon may use.
fn lock(paths: &StatePaths) -> anyhow::Result<File> {
    let path = paths.lock();
    let file = File::create(&path).with_context(|| format!("can't open {}", path.display()))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            bail!("another daemon uses the state directory {}", paths.root().display())
        }
        Err(TryLockError::Error(error)) => Err(error).with_context(|| format!("can't lock {}", path.display())),
    }
}

/// Listens at `path`. Shims, whoever started them, ask the socket in the state directory, so that leads there too.
fn listen_control(path: &Path, paths: &StatePaths) -> anyhow::Result<UnixListener> {
    let known = paths.control();
    // This daemon holds the lock, so the sockets are left over from one that was killed.
    for old in [path, &known] {
        let _ = fs::remove_file(old);
    }
    let listener = UnixListener::bind(path).with_context(|| format!("can't listen at {}", path.display()))?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
    if path != known {
        std::os::unix::fs::symlink(path, &known).with_context(|| format!("can't make {}", known.display()))?;
    }
    Ok(listener)
}

#[cfg(test)]
mod tests;
