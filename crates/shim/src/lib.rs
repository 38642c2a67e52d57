//! The shim: one process per job that acts as the job's parent, tracer, seccomp supervisor and TCP/IP stack.
//!
//! # Threads
//!
//! | thread | purpose |
//! | --- | --- |
//! | main | launches and migrates the [`job::Job`], or serves its [`migration::home::Home`]; makes all ptrace calls |
//! | control | a tokio runtime that serves `shim.sock` ([`control`]) and the job's DNS ([`services`]), checks its [`health`], and sends [`commands`] to the main thread |
//! | stdio | copies the job's standard input and output ([`stdio`]) |
//! | exec | one for each additional command in the job; copies its streams ([`exec`]) |
//! | lease | kills a job with automatic failover when its [`lease`] expires |
//! | file reader, file keeper | record the files that the job uses ([`job::file_record`]) |
//! | net | the packet pump and the bridge ([`netplane`]) |
//! | pager, page fetcher, page server | transfer missing pages during post-copy |
//!
//! [`job::supervise`] runs the containers of a job with images. [`migration`] implements both sides of a migration, and [`job_file`] checkpoint files.
//!
//! # Invariants
//!
//! * No part of the job outlives this process, even after SIGKILL: init has a parent-death signal tied to the main
//!   thread, and the TUN device disappears with its fd.
//! * `exit.json` exists before any client learns that the job has exited.
//! * The daemon may stop and restart: only the commit of a migration waits for it.
//! * Only the job's own processes keep it alive. Commands of `migd exec` and health checks are *auxiliary* children of
//!   init, which kills them when no other process is left. A job with images ends when none of its containers runs or
//!   is due (`lifecycle/src/containers.rs`). The shim holds the other ends of their streams, and neither creates nor
//!   closes one during a migration.
//! * An upgrade and a migration exclude each other. The shim conducts an upgrade (`upgrade`), and no image holds any of
//!   its state. A connection that hasn't been accepted always waits at the listener that would get it now
//!   (`netstack/src/stack/takeover.rs`). With kernel sockets, it moves when its listener closes.

pub use host::job_log as output;
pub use node_net::links;

mod attachment;
mod channels;
mod commands;
mod containers;
mod control;
mod daemon;
mod ends;
mod exec;
mod health;
mod job;
mod lease;
mod migration;
mod mounts;
mod obstacles;
mod pause;
mod peers;
mod queries;
mod serve;
mod services;
mod socket_memory;
mod stdio;
mod suspension;
mod upgrade;

use std::net::{Shutdown, TcpStream};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Arc, OnceLock};

use anyhow::Context;
use api::{ApiError, ErrorKind, HomeView, JobFile, Limits, ShimEvent, ShimState};
use checkpoint::LaunchFailure;
use host::cgroups::{self, JobCgroup, ServiceCgroup};
use host::paths::JobPaths;
use netplane::RelayStats;
use node_net::node_settings::Firewall;
use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::level_filters::LevelFilter;

use crate::migration::home::Left;
use channels::Channels;
use commands::Commands;
use job::Leftovers;
use peers::Peers;
use stdio::Stdio;

pub use migration::file as job_file;

/// Arguments of `migd shim`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The job's state directory
    #[arg(long)]
    pub dir: PathBuf,
    /// Whether the job's packets bypass the node's firewall (bypass or respect). If omitted, the shim enables IP
    /// forwarding on the node
    #[arg(long, value_name = "MODE")]
    pub firewall: Option<Firewall>,
    /// Log level of `shim.log`
    #[arg(long, value_name = "LEVEL", default_value = "info")]
    pub log: LevelFilter,
    /// Upper limit for the job's MTU, so that its packets fit through the tunnel between nodes
    #[arg(long, value_name = "BYTES")]
    pub packet_max: Option<u32>,
    /// Number of net threads, unless the job has its own setting
    #[arg(long, value_name = "N", default_value_t)]
    pub net_threads: api::NetThreads,
}

/// The state that the main thread and the control thread share.
#[derive(Debug)]
struct Shared {
    file: JobFile,
    paths: JobPaths,
    firewall: Option<Firewall>,
    packet_max: Option<u32>,
    net_threads: api::NetThreads,
    socket_memory: socket_memory::SocketMemoryLimit,
    /// The last event for watchers; `None` until the launch has succeeded or failed.
    event: watch::Sender<Option<ShimEvent>>,
    /// The job's standard streams, once they exist.
    stdio: watch::Sender<Option<Arc<Stdio>>>,
    status: Mutex<Status>,
    /// Notified after each change of `status`.
    status_changes: watch::Sender<()>,
    /// The home node's name and the statistics of the relay connection, if the sockets are home-routed.
    home: Mutex<Option<(String, RelayStats)>>,
    /// The connection of the current outgoing migration, if any.
    transfer: Mutex<Option<TcpStream>>,
    liveness: migration::liveness::Liveness,
    /// The job's cgroup, if the daemon manages cgroups.
    group: OnceLock<JobCgroup>,
    udp_sessions: netplane::UdpSessions,
    files: job::file_record::FileRecord,
    /// The connections to other nodes' shims.
    peers: Peers,
    /// The additional connections from the other shim of a migration.
    channels: Channels,
    /// The fetching of pages that the job's migration left on its source.
    paging: migration::Paging,
    /// The job's DNS resolver and forwarded ports.
    services: services::Services,
    /// The job's health check and its results.
    health: health::Health,
    upgrades: upgrade::state::Upgrades,
    lease: lease::Enforcer,
    pauses: pause::MigrationPauses,
    containers: containers::table::Containers,
}

#[derive(Debug, Clone)]
struct Status {
    state: ShimState,
    epoch: u64,
    /// The PID of the job's first process. `None` if it has exited or the job doesn't run on this node.
    root: Option<sys::Pid>,
}

impl Shared {
    fn new(file: JobFile, paths: JobPaths, args: &Args) -> Shared {
        let state = if file.receive { ShimState::Receiving } else { ShimState::Starting };
        let first = file.receive.then_some(ShimEvent::Receiving);
        let status = Status { state, epoch: file.epoch, root: None };
        let (event, _) = watch::channel(first);
        let (stdio, _) = watch::channel(None);
        let status = Mutex::new(status);
        let (home, transfer, group, peers) = (Mutex::default(), Mutex::default(), OnceLock::new(), Peers::default());
        Shared {
            health: health::Health::new(&paths),
            socket_memory: socket_memory::SocketMemoryLimit::new(file.spec.isolation.limits.memory_bytes),
            file,
            paths,
            firewall: args.firewall,
            packet_max: args.packet_max,
            net_threads: args.net_threads,
            event,
            stdio,
            status,
            status_changes: watch::Sender::default(),
            home,
            transfer,
            group,
            peers,
            udp_sessions: netplane::UdpSessions::default(),
            files: job::file_record::FileRecord::default(),
            channels: Channels::default(),
            paging: migration::Paging::default(),
            liveness: migration::liveness::Liveness::default(),
            services: services::Services::default(),
            upgrades: upgrade::state::Upgrades::default(),
            lease: lease::Enforcer::default(),
            pauses: pause::MigrationPauses::default(),
            containers: containers::table::Containers::default(),
        }
    }

    /// The job's TCP engine on this node.
    fn tcp_engine(&self) -> anyhow::Result<api::TcpEngine> {
        let definition = api::JobDefinition::read(&self.paths).context("can't read the job's definition")?;
        Ok(definition.map(|definition| definition.tcp_engine()).unwrap_or_default())
    }

    /// Creates the job's cgroups and moves the shim into them. A failure is fatal only if the job has resource limits.
    fn enter_cgroup(&self) -> anyhow::Result<()> {
        let spec = &self.file.spec;
        let limits = &spec.isolation.limits;
        let loans = cgroups::Loans::new(&self.file.control.with_file_name(""), &spec.name);
        match ServiceCgroup::find().map(|service| service.enter_job(spec.id.as_str(), limits)?.borrow(loans)) {
            Some(Ok(group)) => {
                drop(self.group.set(group));
                if let Err(error) = netplane::hook_keepalive_options() {
                    tracing::info!(%error, "can't attach the eBPF hook for keepalive options; they are trapped");
                }
            }
            Some(Err(error)) if *limits == Limits::default() => {
                tracing::warn!(%error, "can't create a cgroup for the job; it runs without one");
            }
            Some(Err(error)) => {
                return Err(error).with_context(|| format!("can't set the resource limits of job {}", spec.name));
            }
            None => cgroups::check_limits(limits)?,
        }
        Ok(())
    }

    /// Applies the job's resource limits. This is a separate step so that they don't slow down its start or migration.
    fn limit(&self) -> anyhow::Result<()> {
        let limited = self.each_cgroup(JobCgroup::limit).into_iter().collect::<std::io::Result<()>>();
        limited.with_context(|| format!("can't set the resource limits of job {}", self.file.spec.name))
    }

    /// Calls `visit` with the job's cgroup, and with that of each added container.
    fn each_cgroup<T>(&self, visit: impl FnMut(&JobCgroup) -> T) -> Vec<T> {
        let added = self.containers.cgroups();
        self.group.get().into_iter().chain(added.iter().map(Arc::as_ref)).map(visit).collect()
    }

    /// Replaces the job's resource limits.
    fn set_limits(&self, limits: Limits) -> Result<(), ApiError> {
        let set = self.group.get().ok_or_else(|| std::io::Error::other("it has no cgroup"));
        set.and_then(|group| group.set_limits(limits))
            .map_err(|error| ApiError::new(ErrorKind::Conflict, error.to_string()))?;
        self.socket_memory.set_job_limit(limits.memory_bytes);
        Ok(())
    }

    /// Refuses a restored job that already exceeds its memory limit.
    fn check_memory(&self) -> anyhow::Result<()> {
        let excess = self.each_cgroup(JobCgroup::excess_bytes).into_iter().sum::<u64>();
        anyhow::ensure!(
            excess == 0,
            "on the target the job would exceed its --memory by {} MB, because its processes lose the copy-on-write sharing \
             that they inherited from fork",
            excess.div_ceil(1 << 20)
        );
        Ok(())
    }

    fn status(&self) -> Status {
        self.status.lock().clone()
    }

    fn set_status(&self, change: impl FnOnce(&mut Status)) {
        change(&mut self.status.lock());
        self.status_changes.send_replace(());
    }

    /// The home node and relay statistics, if the sockets are home-routed.
    fn home(&self) -> Option<HomeView> {
        let home = self.home.lock();
        home.as_ref().map(|(node, relay)| relay.view(node))
    }

    fn set_home(&self, home: Option<(String, RelayStats)>) {
        *self.home.lock() = home;
    }

    /// Sets the connection of the current outgoing migration, and returns the previous one.
    fn set_transfer(&self, connection: Option<TcpStream>) -> Option<TcpStream> {
        std::mem::replace(&mut *self.transfer.lock(), connection)
    }

    /// Calls `look` with the connection of the current outgoing migration, if any.
    fn with_transfer<T>(&self, look: impl FnOnce(&TcpStream) -> T) -> Option<T> {
        self.transfer.lock().as_ref().map(look)
    }

    /// Shuts down the connection of an outgoing migration. This aborts it, unless the target already owns the job.
    fn abort_transfer(&self) {
        if let Some(connection) = self.set_transfer(None) {
            // The connection may already be broken.
            let _ = connection.shutdown(Shutdown::Both);
        }
    }

    /// The gateways, as the node's daemon last described them.
    fn gateways(&self) -> api::GatewayView {
        let state = self.file.control.parent().unwrap_or(&self.file.control);
        api::GatewayView::read(state).unwrap_or_else(|error| {
            tracing::warn!(%error, "can't read the description of the gateways; new connections are not translated");
            api::GatewayView::default()
        })
    }

    /// The node that still has pages of the job, during post-copy.
    fn pages_at(&self) -> Option<String> {
        self.paging.source()
    }

    /// The job's specification, with the changes of updates and upgrades.
    fn current_spec(&self) -> api::JobSpec {
        JobFile::read(&self.paths).map_or_else(|_| self.file.spec.clone(), |file| file.spec)
    }

    /// The reason why the job can't migrate now, whatever its processes hold.
    fn obstacle(&self) -> Option<api::Obstacle> {
        self.paging.obstacle().or_else(|| self.upgrades.obstacle())
    }

    fn publish(&self, event: ShimEvent) {
        self.lease.set_left(matches!(event, ShimEvent::Moved { .. } | ShimEvent::Home { .. }));
        self.containers.publish(&event);
        self.event.send_replace(Some(event));
    }

    /// Publishes that the job runs on this node under `epoch`.
    fn publish_running(&self, epoch: u64, root: Option<sys::Pid>) {
        self.set_status(|status| *status = Status { state: ShimState::Running, epoch, root });
        self.publish(ShimEvent::Running { epoch });
    }
}

/// Whether this event is the last.
fn is_final(event: &ShimEvent) -> bool {
    matches!(event, ShimEvent::Failed(_) | ShimEvent::Exited(_) | ShimEvent::Moved { .. })
}

/// Whether the job no longer runs here after this event.
fn has_left(event: &ShimEvent) -> bool {
    is_final(event) || matches!(event, ShimEvent::Home { .. })
}

/// Size of the preallocated fd table: two fds for each of 15,000 connections, at 8 bytes per entry.
const DESCRIPTORS: u32 = 32 << 10;

/// Runs a job's shim until the job has exited or migrated away.
///
/// # Errors
/// The shim couldn't start.
pub fn main(args: Args) -> anyhow::Result<ExitCode> {
    // Standard error is the job's shim.log. A test may have set a subscriber already.
    let log =
        tracing_subscriber::fmt().with_writer(host::text::LogWriter::stderr).with_max_level(args.log).with_ansi(false);
    // Otherwise a failed log write, as on a full disk, would panic and kill the job.
    let _ = log.log_internal_errors(false).try_init();
    // Preallocate the fd table, because growing it during a migration would add to the downtime.
    let room = sys::process::raise_descriptor_limit()
        .and_then(|_| sys::fd::grow_table(std::io::stderr().as_fd(), DESCRIPTORS));
    if let Err(error) = room {
        tracing::debug!(%error, "can't preallocate the fd table");
    }
    let paths = JobPaths::new(args.dir.clone());
    let listener = api::shim_listener()
        .context("migd shim is started by the daemon, with the job's control socket as its standard input")?;
    let file = JobFile::read(&paths).with_context(|| format!("can't read {}", paths.spec().display()))?;
    tracing::info!(job = %file.spec.id, name = file.spec.name, receive = file.receive, "shim starts");

    let shared = Arc::new(Shared::new(file, paths, &args));
    let (commands, queue) = commands::channel()?;
    let control = control::start(listener, Arc::clone(&shared), commands)?;
    let leftovers = live(&shared, queue).unwrap_or_else(|error| {
        tracing::error!(error = format!("{error:#}"), "the job does not run here");
        if shared.file.receive
            && matches!(shared.paths.begun(shared.file.epoch.saturating_add(1)).try_exists(), Ok(false))
            && let Err(error) = std::fs::File::create(shared.paths.not_received())
        {
            tracing::warn!(%error, "can't record that for a daemon that is down");
        }
        shared.publish(ShimEvent::Failed(api_error(&error)));
        None
    });
    shared.each_cgroup(JobCgroup::restore_lenders_limits);
    // Clients get the final event before the process exits.
    control.finish();
    // Clean up last, so that a job that migrates back doesn't have to wait for it.
    if let Some(leftovers) = leftovers {
        leftovers.destroy();
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs the job until it exits or migrates away. Returns the resources that must still be destroyed.
fn live(shared: &Arc<Shared>, mut queue: Commands) -> anyhow::Result<Option<Box<Leftovers>>> {
    // Do this before creating any process of the job, which would otherwise stay in the daemon's cgroup.
    shared.enter_cgroup()?;
    let mut job = if shared.file.receive { migration::receive(shared, &mut queue)? } else { job::launch(shared)? };
    loop {
        // The image of a job that has just arrived is no longer needed.
        sys::heap::trim();
        job = match job.serve(&mut queue)? {
            Left::Gone(leftovers) => return Ok(leftovers),
            Left::Home(home) => match home.serve(&mut queue)? {
                Some(job) => job,
                None => return Ok(None),
            },
        };
    }
}

/// Converts an error to the [`ApiError`] that the client sees.
fn api_error(error: &anyhow::Error) -> ApiError {
    if let Some(error) = error.downcast_ref::<ApiError>() {
        return error.clone();
    }
    let kind = match error.downcast_ref::<checkpoint::Error>() {
        Some(checkpoint::Error::Program { obstacle, .. }) => match obstacle {
            LaunchFailure::Missing => ErrorKind::NoSuchProgram,
            LaunchFailure::WorkingDirectory { .. } => ErrorKind::Invalid,
            LaunchFailure::Directory | LaunchFailure::Interpreter | LaunchFailure::Denied | LaunchFailure::Other(_) => {
                ErrorKind::NotExecutable
            }
        },
        _ => ErrorKind::Internal,
    };
    ApiError::new(kind, format!("{error:#}"))
}
