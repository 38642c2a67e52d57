//! Starts the daemon: prepares the state directory and sockets, joins the cluster, and runs the background tasks.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Arc, OnceLock};

use anyhow::{Context, bail};
use api::{CpuBaseline, Prevented, RequestedLimits};
use cluster_addr::store::etcd::EtcdLocation;
use daemon_cluster::network::context::NetworkContext;
use daemon_cluster::network::options::NodeOptions;
use daemon_cluster::network::{conflicts, entry, gateway, names, path_state, paths, repair, routes, topology_watch};
use daemon_cluster::pki::enroll::{self, Enrollment};
use daemon_cluster::pki::renew;
use daemon_cluster::replication::replicas;
use daemon_jobs::failover;
use daemon_jobs::recovery::sweep;
use daemon_jobs::run::adopt;
use daemon_migration::balancer;
use daemon_migration::monitor::{node_events, recorder};
use daemon_node::machine::kernel_setup::NodeNetwork;
use daemon_node::machine::{self, Linux, Machine, checks};
use daemon_node::node::Node;
use daemon_node::node::cluster_file::ClusterFile;
use daemon_node::node::members::Members;
use daemon_node::node::registry::Registry;
use daemon_node::peer::{Peers, TlsMode, Trust};
use daemon_node::store::handle::Store;
use daemon_node::store::job_cache::JobCache;
use daemon_node::topology::Reach;
use daemon_node::{state_dir, systemd, task};
use host::cgroups::ServiceCgroup;
use host::paths::StatePaths;
use ipnet::IpNet;
use tokio::net::{TcpListener, UnixListener};
use tokio::signal::unix::{SignalKind, signal};

use crate::configuration::args::{Args, host_name};
use crate::configuration::errors;
use crate::membership::backup_keeper::Keeper;
use crate::membership::join::{self, JoinMode};
use crate::membership::{heartbeat, key_sync, purge};
use crate::server::context::Daemon;
use crate::server::{control, metrics_port, peer_port};

/// File in the state directory that records the network settings to restore when the last job is gone.
const NETWORK_FILE: &str = "network.json";

/// Runs the daemon until SIGTERM or SIGINT. Jobs keep running afterwards.
///
/// # Errors
/// If the daemon can't start.
pub fn run(args: Args) -> anyhow::Result<ExitCode> {
    crate::logging::init(args.log);
    // Jobs are not affected: a shim raises its limit in the same way before it starts one.
    if let Err(error) = sys::process::raise_descriptor_limit() {
        tracing::warn!(%error, "can't raise the limit on open files");
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let (file, store) = (args.config.clone(), Arc::default());
    let result = runtime.block_on(run_until_signal(args, Arc::clone(&store)));
    // No task needs a graceful shutdown. The etcd member exits once this has closed its clients' connections.
    runtime.shutdown_background();
    if let Some(store) = store.get() {
        store.etcd_member().wait_for_exit();
    }
    result.map(|()| ExitCode::SUCCESS).map_err(|error| errors::locate(error, file.as_deref()))
}

/// Receives the daemon's store handle, which is needed after [`serve`] has been cancelled.
type StoreSlot = Arc<OnceLock<Arc<Store>>>;

async fn run_until_signal(args: Args, store: StoreSlot) -> anyhow::Result<()> {
    let name = args.name.unwrap_or_else(host_name);
    let enrollment = match (args.token, args.open) {
        (Some(token), _) if args.join.is_some() => Enrollment::Token(token),
        (_, false) => Enrollment::NewCa,
        (_, true) => Enrollment::Open,
    };
    let mode = match (args.join, args.create) {
        (Some(through), _) => JoinMode::Join(through),
        (None, true) => JoinMode::Create { prefixes: args.prefixes },
        (None, false) => bail!("either --create or --join IP:PORT is needed"),
    };
    let hops = match args.hops.as_slice() {
        [] => machine::global_addresses6(&args.uplinks).into_iter().map(IpAddr::V6).collect(),
        _ => args.hops,
    };
    for uplink in &args.uplinks {
        if !machine::has_device(uplink)? {
            bail!("node {name} has no network interface {uplink} (--uplink); `ip link` lists the interfaces");
        }
    }
    sys::heap::release_large_blocks();
    // A manually started daemon, for example in a container, stays in its cgroup unless that was created for it.
    if let Some(service) = ServiceCgroup::find().filter(|service| args.config.is_some() || service.expects_daemon())
        && let Err(error) = service.enter_daemon(args.memory_max)
    {
        tracing::warn!(%error, "can't separate the cgroups of the daemon and the jobs");
    }
    let root = std::path::absolute(&args.state).context("the state directory")?;
    let paths = StatePaths::new(root);
    let faults = checks::examine(&checks::Machine::own(Some(paths.root())));
    if let Some(fault) = faults.first().filter(|fault| fault.prevents == Some(Prevented::Daemon)) {
        return Err(checks::refusal(fault).into());
    }
    let state = paths.root().to_owned();
    // In the background, because systemd may respond slowly during boot.
    let _unawaited = tokio::task::spawn_blocking(move || {
        for fault in checks::examine(&checks::Machine::own(Some(&state)).with_unit()) {
            tracing::warn!(remedy = fault.remedy, "{}", fault.sentence());
        }
    });
    let control = match args.control {
        Some(control) => std::path::absolute(control).context("the control socket")?,
        None => paths.control(),
    };
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let _file_too_large = signal(host::job_log::FILE_TOO_LARGE)?;
    let addresses = std::iter::once(args.listen.ip()).chain(hops.iter().copied()).collect();
    let record = paths.root().join(NETWORK_FILE);
    let machine =
        Linux::new(NodeNetwork::new(args.firewall, args.uplinks.clone(), addresses, record), args.net_threads);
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
        network: args.network,
        mode,
        etcd: args.directory,
        enrollment,
        replicas: args.replicas.into(),
        limits: args.limits.to_limits(),
        memory_max: args.memory_max,
    };
    // It holds the lock of the state directory until the end of this function.
    let mut serving = std::pin::pin!(serve(settings, Arc::new(machine), Arc::clone(&store)));
    let result = tokio::select! {
        result = &mut serving => result,
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    };
    if let Some(store) = store.get() {
        store.stop_etcd_member().await;
    }
    if result.is_ok() {
        tracing::info!(
            "the daemon is stopping; its jobs keep running, those with --failover auto until their leases end"
        );
        systemd::stopping();
        // Once the socket is gone, clients fail at once instead of waiting.
        for path in [control, paths.control()] {
            let _ = fs::remove_file(path);
        }
    }
    result
}

/// Removes the routes to other nodes' jobs, which a stopped daemon leaves in place, and the gateway unless local jobs
/// still run.
///
/// # Errors
/// If the kernel refuses to remove a route.
pub fn remove_routes(saved: &ClusterFile) -> std::io::Result<()> {
    let mut netlink = sys::net::netlink::Netlink::open()?;
    if !netlink.links()?.iter().any(|link| node_net::links::is_job_device(&link.name)) {
        node_net::gateway::remove(&mut netlink)?;
    }
    let is_ours = |address: &IpAddr| saved.prefixes.iter().any(|prefix| prefix.contains(address));
    machine::routed_addresses().into_iter().filter(is_ours).try_for_each(node_net::links::remove_remote_route)
}

/// A daemon's configuration.
pub(crate) struct Settings {
    pub name: String,
    pub paths: StatePaths,
    /// The control socket. The socket path in `paths` is a symbolic link to it, if the two differ.
    pub control: PathBuf,
    pub listen: SocketAddr,
    pub hops: Vec<IpAddr>,
    pub uplinks: Vec<String>,
    pub cpu_baseline: Option<CpuBaseline>,
    pub reach: Reach,
    pub entry: Option<IpNet>,
    pub network: NodeOptions,
    pub mode: JoinMode,
    pub etcd: Option<EtcdLocation>,
    pub enrollment: Enrollment,
    /// The wanted number of store replicas.
    pub replicas: usize,
    /// The default limits of migrations from this node.
    pub limits: RequestedLimits,
    /// The daemon's memory limit in bytes.
    pub memory_max: u64,
}

/// Runs a node's daemon; returns only with an error.
pub(crate) async fn serve(settings: Settings, machine: Arc<dyn Machine>, slot: StoreSlot) -> anyhow::Result<()> {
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
        network,
        mode,
        etcd,
        enrollment,
        replicas: wanted,
        limits,
        memory_max,
    } = settings;
    state_dir::create(&paths.jobs())?;
    let _lock = state_dir::lock(&paths)?;
    state_dir::reserve_space(&paths);
    let elsewhere = control.parent().filter(|parent| *parent != paths.root());
    let _second_lock = match elsewhere {
        None => None,
        Some(directory) => {
            state_dir::create(directory)?;
            // A manually started daemon may have used the socket's directory as its state directory.
            let lock = state_dir::lock(&StatePaths::new(directory))?;
            crate::stored::take_over(directory, &paths)?;
            Some(lock)
        }
    };
    let control = listen_control(&control, &paths)?;
    let peer_listener = TcpListener::bind(listen).await.with_context(|| {
        format!("can't listen at {listen}; check that the address belongs to this machine and that the port is free")
    })?;
    // If the port was 0, the kernel has chosen one.
    let peer = peer_listener.local_addr()?;
    if ClusterFile::read(paths.root())?.is_none() {
        if let JoinMode::Create { prefixes } = &mode
            && !paths.store_file().exists()
        {
            prefixes.iter().try_for_each(|prefix| conflicts::check_prefix(*prefix, &uplinks))?;
        }
        match (&enrollment, &mode) {
            // A restored store keeps its state: it came with a CA, or its cluster is open.
            (Enrollment::NewCa, JoinMode::Create { .. })
                if enroll::has_ca(paths.root())? || !join::has_cluster(&paths, etcd.as_ref()).await? =>
            {
                enroll::create_ca(paths.root(), &name)?;
            }
            (Enrollment::Token(token), JoinMode::Join(through)) => {
                enroll::join_with_token(*through, &name, token, paths.root()).await?;
            }
            _ => {}
        }
    }
    let trust = Trust::load(paths.root())?;
    if let Some(credentials) = trust.credentials().filter(|credentials| credentials.node() != name) {
        bail!(errors::OtherName { certified: credentials.node().to_owned(), name });
    }
    if trust.tls_mode() != TlsMode::Secured {
        tracing::warn!("{}", heartbeat::UNENCRYPTED_WARNING);
    }
    let peers = Arc::new(Peers::new(&name, trust));
    let store = Arc::new(Store::new(&name, peer, &peers, paths.replica(), wanted));
    slot.get_or_init(|| Arc::clone(&store));
    let node = Arc::new(Node {
        members: Members::new(&name, &store, &peers),
        tasks: task::Supervisor::default(),
        jobs: Registry::default(),
        job_cache: JobCache::default(),
        events: Default::default(),
        name,
        peer,
        hops,
        paths,
        cpu_baseline,
        tcp: network.tcp,
        seccomp: network.seccomp.clone(),
        machine,
        peers,
        store,
    });
    let node = Arc::new(Daemon::new(NetworkContext::new(node, uplinks, reach, network), limits, memory_max));
    tracing::info!(node = node.name, %peer, state = %node.paths.root().display(), "started");
    node.network.path_state().load(node.paths.root().join(path_state::FILE));
    node.events.emit(api::Event::of_node("start", &node.name).with("version", env!("CARGO_PKG_VERSION")));
    let saved = ClusterFile::read(node.paths.root())?;
    let is_first_or_old = matches!(mode, JoinMode::Create { .. }) || saved.is_some();
    let restore = saved.and_then(|saved| saved.restored).map_or(0, |restore| restore.at_ms);
    adopt::all(&node.lifecycle, restore).await.context("can't read the jobs in the state directory")?;
    recorder::resume(&node.monitor);
    let keeper = Keeper::load(Arc::clone(&node), !node.network.options().no_store_backup);
    start_servers(&node, control, peer_listener);
    let join = async {
        join::join(&node.membership, mode, etcd).await?;
        node.tasks.spawn_loop("store backup", keeper.run());
        topology_watch::record_entry(&node.network, entry, is_first_or_old).await;
        topology_watch::update(&node.network).await;
        node.store.notify_systemd(None);
        systemd::ready();
        start_cluster_tasks(&node);
        std::future::pending().await
    };
    tokio::select! {
        failed = join => failed,
        name = node.tasks.death() => bail!("the task {name:?} has panicked; jobs keep running"),
    }
}

/// Starts the tasks that need no cluster.
fn start_servers(node: &Arc<Daemon>, control: UnixListener, peers: TcpListener) {
    let (tasks, options) = (&node.tasks, node.network.options());
    tasks.spawn_loop("watchdog", systemd::feed_watchdog());
    daemon_storage::disks::health::start(node);
    daemon_storage::archives::leftovers::start(&node.storage);
    tasks.spawn_loop("load sampler", daemon_cluster::load::sampler::run(Arc::clone(&node.load)));
    tasks.spawn_loop("control server", control::serve(Arc::clone(node), control));
    tasks.spawn_loop("peer server", peer_port::serve(Arc::clone(node), peers));
    tasks.spawn_loop("name server", names::serve(Arc::clone(node), options.dns_listen.clone()));
    tasks.spawn_loop("metrics server", metrics_port::serve(Arc::clone(&node.monitor), options.metrics_listen));
}

/// Starts the tasks of a node that has joined its cluster.
fn start_cluster_tasks(node: &Arc<Daemon>) {
    let tasks = &node.tasks;
    tasks.spawn_loop("routes", routes::watch(Arc::clone(&node.network)));
    tasks.spawn_loop("labels", daemon_cluster::placement::labels::watch(Arc::clone(&node.placement)));
    tasks.spawn_loop("network repair", repair::watch(Arc::clone(&node.network)));
    tasks.spawn_loop("gateway", gateway::watch(Arc::clone(&node.network)));
    tasks.spawn_loop("topology", topology_watch::measure(Arc::clone(&node.network)));
    tasks.spawn_loop("paths", paths::watch(Arc::clone(&node.network)));
    tasks.spawn_loop("entry node", entry::watch(Arc::clone(&node.network)));
    tasks.spawn_loop("heartbeat", heartbeat::run(Arc::clone(&node.membership)));
    tasks.spawn_loop("gossip", daemon_cluster::load::gossip::run(Arc::clone(&node.load)));
    tasks.spawn_loop("keys", key_sync::watch(Arc::clone(node)));
    tasks.spawn_loop("store purge", purge::run(Arc::clone(&node.store)));
    tasks.spawn_loop("node events", node_events::watch(Arc::clone(node)));
    tasks.spawn_loop("certificate renewal", renew::watch(Arc::clone(node)));
    tasks.spawn_loop("balancer records", balancer::records::watch(Arc::clone(&node.balancer)));
    tasks.spawn_loop("balancer", balancer::driver::run(Arc::clone(&node.balancer)));
    tasks.spawn_loop("replicas", replicas::reconcile(Arc::clone(node)));
    tasks.spawn_loop("standby copies", daemon_jobs::failover::standby::run(Arc::clone(&node.lifecycle)));
    tasks.spawn_loop("copies of binds", daemon_storage::binds::sweep::run(Arc::clone(&node.storage)));
    tasks.spawn_loop("origins of binds", daemon_jobs::run::follow::run(Arc::clone(&node.lifecycle)));
    tasks.spawn_loop("stale directories", daemon_storage::upkeep::retirement::run(Arc::clone(&node.storage)));
    tasks.spawn_loop("sweep", sweep::run(Arc::clone(&node.lifecycle)));
    tasks.spawn_loop("addressed sends", daemon_jobs::run::addressed_sends::watch(Arc::clone(&node.lifecycle)));
    tasks.spawn_loop("witness", daemon_jobs::failover::witness::run(Arc::clone(&node.lifecycle)));
    tasks.spawn_loop("handover", daemon_jobs::failover::handover::run(Arc::clone(&node.lifecycle)));
    if node.network.options().metrics_listen.is_some() {
        tasks.spawn_loop("failover readiness", daemon_jobs::failover::readiness::run(Arc::clone(&node.lifecycle)));
    }
    tasks.spawn_loop("failover", failover::run(Arc::clone(&node.lifecycle)));
}

/// Listens at `path`. Shims always connect to the socket in the state directory, so that becomes a link to `path`.
fn listen_control(path: &Path, paths: &StatePaths) -> anyhow::Result<UnixListener> {
    let known = paths.control();
    // This daemon holds the lock, so the sockets are left over from one that was killed.
    for old in [path, &known] {
        let _ = fs::remove_file(old);
    }
    let listener = UnixListener::bind(path).with_context(|| format!("can't listen at {}", path.display()))?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
    if let Err(error) = crate::server::control_group::open(path, paths) {
        tracing::warn!(%error, "can't open the control socket to the group migd; only root can connect");
    }
    if path != known {
        std::os::unix::fs::symlink(path, &known).with_context(|| format!("can't create {}", known.display()))?;
    }
    Ok(listener)
}
