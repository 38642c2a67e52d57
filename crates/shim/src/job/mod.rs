//! A job on its node: its resources, its launch and its exit.
//!
//! | module | content |
//! | --- | --- |
//! | [`setup`] | a container's root, mounts and restrictions |
//! | [`supervise`] | the main thread starts, stops and restarts containers, as [`lifecycle::containers`] decides |
//! | [`file_record`] | which of the node's files the job has used |
//! | [`linger`] | delivers the job's last data after its exit |
//! | `notify` | sd_notify(3) messages and the descriptor store |

pub(crate) mod file_record;
pub(crate) mod linger;
pub(crate) mod notify;
pub(crate) mod setup;
pub(crate) mod supervise;

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use api::{EnvironmentFile, Exit, ExitFile, JobDefinition, JobSpec, NetworkRules, ShimEvent, TcpEngine, request};
use checkpoint::trapped::TrappedCalls;
use checkpoint::{ExitStatus, External, ExternalKey, FdKind, Identity, Launch, Sandbox, SandboxSpec};
use host::cgroups::JobCgroup;
use identity::LinkEnd;
use netplane::{CaptureSite, Engine, NetConfig, NetPlane, PeerNode, ThreadSetting};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use node_net::links::Links;
use node_net::node_settings::{self, Firewall};

use super::containers::table::{ContainersOffer, exit_of};
use super::stdio::{ProgramEnds, Stdio};
use super::{Shared, daemon, mounts};
use crate::commands::Commands;
use crate::job::file_record::FileRecord;
use crate::job::notify::Notifications;

/// Delays after the first address announcement at which it is repeated, in case a neighbour missed one.
const REPEAT_ANNOUNCEMENT: [Duration; 3] =
    [Duration::from_millis(30), Duration::from_millis(300), Duration::from_millis(2000)];
/// If a program fails within this time after io_uring or AIO was refused, a hint is added to its stderr.
const ASYNC_IO_HINT_WINDOW: Duration = Duration::from_secs(2);

/// A job that runs on this node.
#[derive(Debug)]
pub struct Job {
    pub(super) shared: Arc<Shared>,
    pub(super) sandbox: Sandbox,
    pub(super) links: Links,
    pub(super) plane: NetPlane,
    pub(super) stdio: Arc<Stdio>,
    pub(super) epoch: u64,
    pub(super) announced: Announced,
    /// The job's home node, if its sockets are home-routed.
    pub(super) home: Option<String>,
    /// Relay connections from targets of a migration that leaves the sockets on this node.
    pub(super) relays: Vec<(LinkEnd, PeerNode)>,
    /// The job's sd_notify(3) socket, if it uses one.
    pub(super) notifications: Option<Notifications>,
}

/// The resources left on the source after a migration: stopped processes, namespaces and devices. No route leads to
/// them, and none of the processes runs.
#[derive(Debug)]
pub struct Leftovers {
    pub(super) tree: Option<Stopped>,
    pub(super) sandbox: Sandbox,
    pub(super) plane: NetPlane,
    pub(super) links: Links,
}

impl Leftovers {
    /// Destroys the leftovers. The kernel waits for several RCU grace periods, which can take seconds on a busy
    /// machine.
    pub fn destroy(self) {
        let Leftovers { tree, sandbox, plane, links } = self;
        // Order matters: the processes must be gone before their sandbox.
        drop(tree);
        sandbox.destroy();
        drop((plane, links));
    }
}

/// The stopped processes of a job that has migrated away. Dropping this kills them.
#[derive(Debug)]
pub struct Stopped(Option<checkpoint::Source>);

impl Stopped {
    /// Takes over all processes of `tree`.
    pub fn new(tree: checkpoint::Source) -> Stopped {
        Stopped(Some(tree))
    }

    /// See [`checkpoint::Source::late_warnings`].
    pub(crate) fn warnings(&self) -> Vec<String> {
        self.0.iter().flat_map(checkpoint::Source::late_warnings).collect()
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        if let Some(tree) = self.0.take() {
            tree.discard();
        }
    }
}

/// The namespaces and devices of a job that has no process yet.
#[derive(Debug)]
pub struct JobEnvironment {
    pub(super) sandbox: Sandbox,
    pub(super) links: Links,
    pub(super) tun: OwnedFd,
    pub(super) listener: OwnedFd,
    pub(super) eth0: OwnedFd,
    pub(super) engine: Engine,
    trapped: TrappedCalls,
}

impl JobEnvironment {
    /// Creates the namespaces, the TUN device and the job's interfaces. No routes are added yet. A job that arrives has
    /// an offer, and clocks that continue the source's.
    pub fn create(
        shared: &Shared,
        arrival: Option<(&checkpoint::Offer, checkpoint::ClockOffsets)>,
        engine: TcpEngine,
    ) -> anyhow::Result<JobEnvironment> {
        let (file, (offer, clocks)) = (&shared.file, arrival.unzip());
        let definition = JobDefinition::read(&shared.paths).context("can't read the job's definition")?;
        let requested =
            definition.as_ref().and_then(|it| it.possible_cpus).map(|count| (0..count.get().into()).collect());
        let cpus = offer.and_then(|offer| offer.cpus.clone()).or(requested);
        let storage = mounts::read(shared)?;
        let is_recorded = FileRecord::is_wanted(&storage, offer.is_none());
        let trapped = TrappedCalls::new(offer, cpus.as_ref(), is_recorded);
        let spec = |filter| SandboxSpec {
            hostname: definition.as_ref().and_then(JobDefinition::hostname).unwrap_or(&file.spec.name).to_owned(),
            addresses: file.addresses(),
            hidden: hidden(&file.control),
            clock_offsets: clocks,
            cpus: cpus.clone(),
            filter: Some(trapped.add_to(&filter)),
        };
        let mounts = mounts::list(&storage, None)?;
        let layers = setup::layers(shared, &storage, None)?;
        let sandbox = Engine::create_sandbox(engine, |filter| match layers {
            Some(layers) => Sandbox::create_container(spec(filter), &mounts, layers),
            None if storage.storage.has_images() => Sandbox::create_hub(spec(filter), &mounts),
            None => Sandbox::new(spec(filter), &mounts, Some(super::services::name_server())),
        })?;
        let mut sandbox = sandbox.context("can't create the job's namespaces")?;
        shared.lease.set_init(sandbox.init_pid()).context("can't open the job's init")?;
        if let Some(group) = shared.group.get() {
            group.admit(sandbox.init_pid()).context("can't move the job into its cgroup")?;
            setup::confine_to_cpus(group, &sandbox);
        }
        sandbox.confine_to_cpus()?;
        let listener = sandbox.take_listener().context("the job's system call filter has no listener")?;
        if storage.storage.has_images() {
            shared.group.get().into_iter().for_each(setup::filter_devices);
            // Most programs don't read their cgroup.
            if let Err(error) = sandbox.mount_cgroup() {
                tracing::warn!(%error, "can't show the container its cgroup");
            }
        }
        let (links, tun) = match shared.firewall {
            Some(firewall) => Links::open(firewall, &file.addresses(), &file.uplinks, shared.packet_max)?,
            None => {
                node_settings::apply(Firewall::Respect, &file.uplinks);
                node_settings::forward_for_all();
                Links::open(Firewall::Respect, &file.addresses(), &file.uplinks, None)?
            }
        };
        let (device, user) = ((links.device(), links.mtu()), identity(&file.spec).uid);
        let (mut engine, eth0) = Engine::create(engine, sandbox.net_namespace(), &file.networks(), device, user)?;
        if let Some(Err(error)) = shared.group.get().and_then(|it| it.path().parent()).map(|all| engine.set_cgroup(all))
        {
            tracing::warn!(%error, "can't limit the unsent data of the job's connections");
        }
        let (job, node) = (&file.spec.name, &file.node.name);
        if let Some(definition) = &definition {
            setup::restrict(shared, &sandbox.container(None), definition, &file.spec.isolation)?;
        }
        for sysctl in definition.iter().flat_map(|definition| &definition.sysctls) {
            sandbox
                .set_sysctl(&sysctl.name, &sysctl.value)
                .with_context(|| format!("can't set --sysctl {sysctl} for job {job} on node {node}"))?;
        }
        if is_recorded {
            let started = shared.files.start(shared, sandbox.init_pid(), &storage, offer.is_none());
            started.context("can't record the job's file operations")?;
        }
        Ok(JobEnvironment { sandbox, links, tun, listener, eth0, engine, trapped })
    }

    /// Prepares for the added containers of a job that arrives.
    pub fn expect_containers(&self, shared: &Shared, offer: &ContainersOffer) -> anyhow::Result<()> {
        if !offer.has_hub {
            return Ok(());
        }
        self.sandbox.open_hub()?;
        let job = JobDefinition::read(&shared.paths)?.context("a job with several containers needs its definition")?;
        for (name, main) in &offer.added {
            setup::add(shared, &self.sandbox, (&job, &mounts::read(shared)?), name)?;
            self.sandbox.container(Some(name)).set_main(*main);
        }
        Ok(())
    }

    /// The configuration of the job's net plane.
    pub fn net_config(&self, shared: &Shared) -> anyhow::Result<NetConfig> {
        let files = shared.files.clone();
        let on_truncate = move |thread, path| {
            files.get().into_iter().for_each(|it| it.note_truncation(thread, PathBuf::clone(&path)))
        };
        Ok(NetConfig {
            addresses: shared.file.addresses(),
            mtu: usize::try_from(self.links.mtu())?,
            namespace: Some(self.sandbox.net_namespace().try_clone_to_owned()?),
            init_pid: Some(self.sandbox.init_pid().as_raw()),
            eth0: Some(self.eth0.try_clone()?),
            added_calls: self.trapped.serve(&self.sandbox, self.listener.as_fd(), on_truncate)?,
            multicast: if shared.file.spec.isolation.multicast { self.links.multicast()? } else { Vec::new() },
            udp_sessions: shared.udp_sessions.clone(),
            owner: shared.file.spec.user.as_ref().map_or((0, 0), |user| (user.uid, user.gid)),
            site: CaptureSite { node: shared.file.node.name.clone(), device: self.links.device().to_string() },
        })
    }
}

/// The directories to hide from a job: the daemon's state, and the directory of its control socket if that is private.
fn hidden(control: &Path) -> Vec<PathBuf> {
    let state = control.parent().map(|state| host::lab_paths::lab_root_of(state).unwrap_or(state).to_owned());
    let is_private = |directory: &PathBuf| directory.metadata().is_ok_and(|found| found.mode() & 0o077 == 0);
    let elsewhere = control.canonicalize().ok().and_then(|control| control.parent().map(Path::to_owned));
    // Always hide the default state directory too, which has the system service's socket.
    let mut hidden: Vec<_> = state.into_iter().chain(elsewhere.filter(is_private)).collect();
    hidden.push(host::paths::DEFAULT_STATE.into());
    hidden.sort();
    hidden.dedup();
    hidden
}

/// When the job's address was announced, and how often that was repeated.
#[derive(Debug)]
pub struct Announced {
    at: Instant,
    repeated: usize,
}

impl Announced {
    /// The address was announced just now.
    pub fn now() -> Announced {
        Announced { at: Instant::now(), repeated: 0 }
    }

    pub(super) fn next(&self) -> Option<Instant> {
        REPEAT_ANNOUNCEMENT.get(self.repeated).map(|after| self.at + *after)
    }
}

/// Starts the job's program.
pub fn launch(shared: &Arc<Shared>) -> anyhow::Result<Job> {
    let environment = JobEnvironment::create(shared, None, shared.tcp_engine()?)?;
    let config = environment.net_config(shared)?;
    let JobEnvironment { sandbox, mut links, tun, listener, engine, .. } = environment;
    let user = shared.file.spec.user.as_ref();
    let definition = JobDefinition::read(&shared.paths).context("can't read the job's definition")?;
    if let Some(definition) = &definition
        && let Some(root) = setup::mount_root(shared, &sandbox, (definition, &mounts::read(shared)?), None)?
    {
        sandbox.container(None).replace_root(root)?;
    }
    let net_threads = definition.as_ref().and_then(|definition| definition.net_threads);
    let window = definition.as_ref().filter(|definition| definition.terminal).map(|definition| definition.window);
    let reader = definition.as_ref().and_then(|definition| definition.first_reader);
    let (stdio, ends) = Stdio::create(&shared.paths.output(), &sandbox, user, window, reader)
        .context("can't create the job's standard streams")?;
    shared.stdio.send_replace(Some(Arc::clone(&stdio)));
    let mut launch = command(shared, ends)?;
    if let Some(definition) = &definition {
        setup::prepare_launch(&sandbox.container(None), &stdio, definition, &mut launch)?;
    }
    mounts::limit(shared, &sandbox)?;
    shared.limit()?;
    let plane = engine.start(config, tun, listener).context("can't start the job's network")?;
    shared.services.attach(&plane);
    shared.socket_memory.attach(&plane);
    let rules = NetworkRules::read(&shared.paths).context("can't read the job's published ports and access rules")?;
    plane.set_rules(rules);
    plane.set_threads(net_threads.map_or(ThreadSetting::Node(shared.net_threads), ThreadSetting::Job));
    plane.set_gateways(shared.gateways());
    // No packet may arrive before the rules apply.
    plane.network();
    links.add_routes()?;
    links.announce();
    let notifications = Notifications::open(shared, sandbox.net_namespace());
    shared.upgrades.has_notified.send_replace(notifications.as_ref().map(|_| false));
    let (shared, epoch, announced) = (Arc::clone(shared), shared.file.epoch, Announced::now());
    let mut job =
        Job { shared, sandbox, links, plane, stdio, epoch, announced, home: None, relays: Vec::new(), notifications };
    let spawn = if window.is_some() { Sandbox::spawn_on_terminal } else { Sandbox::spawn_as };
    let added = definition.as_ref().map_or(Ok(()), |definition| job.add_containers(definition));
    let first = definition.is_none_or(|definition| definition.has_first()).then_some(launch);
    let spawn = |launch| spawn(&mut job.sandbox, launch, identity(&job.shared.file.spec));
    let root = added.and_then(|()| Ok(first.map(spawn).transpose()?));
    let root = root.inspect_err(|_| job.links.remove_routes())?;
    job.supervise(&mut None);
    job.shared.publish_running(epoch, job.sandbox.root_pid());
    tracing::info!(root = root.map(|root| root.as_raw()), device = job.links.device(), "the job runs");
    Ok(job)
}

fn command(shared: &Shared, stdio: ProgramEnds) -> anyhow::Result<Launch> {
    let spec = &shared.file.spec;
    let environment = EnvironmentFile::take().context("the job's environment is missing")?;
    Ok(Launch {
        argv: spec.argv.iter().map(Into::into).collect(),
        env: environment.into_iter().map(|(name, value)| (name.into(), value.into())).collect(),
        cwd: spec.cwd.clone().into(),
        stdio,
    })
}

pub(super) fn identity(spec: &JobSpec) -> Identity {
    let JobSpec { user, isolation, .. } = spec;
    let (uid, gid, groups) = user.as_ref().map_or((0, 0, Vec::new()), |user| (user.uid, user.gid, user.groups.clone()));
    let (bounding, ambient) = (isolation.bounding().0, isolation.cap_add.0);
    Identity { uid, gid, groups, bounding, ambient, no_new_privileges: isolation.no_new_privileges }
}

impl Job {
    pub(super) fn repeat_announcement(&mut self) {
        while self.home.is_none() && self.announced.next().is_some_and(|at| at <= Instant::now()) {
            self.announced.repeated += 1;
            self.links.repeat_announcement();
        }
    }

    /// Handles the job's exit: reports its status, lets its connections drain, and removes its resources.
    /// `is_requested` is whether it was asked to exit.
    pub(super) fn end(
        mut self,
        status: Option<ExitStatus>,
        is_requested: bool,
        queue: &mut Commands,
    ) -> anyhow::Result<()> {
        self.shared.lease.halt_if_expired();
        let out_of_memory = self.shared.group.get().is_some_and(JobCgroup::ran_out_of_memory);
        let has_hub = self.sandbox.has_hub();
        self.sandbox.destroy();
        self.shared.files.get().iter().for_each(|recorder| recorder.save());
        self.shared.files.stop();
        self.shared.upgrades.abandon(&self.shared.file.spec.name);
        // Close the stored connections.
        self.notifications = None;
        let lost = self.shared.paging.finish(self.epoch);
        if let Some(reason) = &lost {
            tracing::error!(reason, "the job is lost");
            self.stdio.append_notice(&format!("the job is lost: {reason}"));
        }
        if !matches!(status, Some(ExitStatus::Code(0)))
            && let Some(queue) = self.plane.refused_async_io()
            && queue.at.elapsed() < ASYNC_IO_HINT_WINDOW
        {
            self.stdio.append_notice(&format!(
                "the program tried to use {} just before it exited, which jobs can't use. Check whether it can be disabled in the program's configuration",
                queue.name
            ));
        }
        self.stdio.finish();
        // An unhealthy job has failed, even if it exits cleanly when it is terminated.
        let terminated = self.shared.health.terminated_with().filter(|_| status == Some(ExitStatus::Code(0)));
        let exit = match terminated.map(ExitStatus::Signal).or(status) {
            _ if lost.is_some() => Exit::Lost,
            Some(status) => exit_of(status),
            None => Exit::Signal(nix::libc::SIGKILL),
        };
        tracing::info!(%exit, out_of_memory, "the job has exited");
        self.shared.containers.end(exit);
        if has_hub {
            self.shared.containers.report(&self.shared.paths, &self.shared.file.spec.name, None);
        }
        let exited = Instant::now();
        let is_delivering = !is_requested
            && self.home.is_none()
            && lost.is_none()
            && !linger::for_data(&self.plane, linger::REPORT_DELAY);
        // Otherwise the report of the exit releases the job's address and ports, and the gateways then stop serving it.
        if !is_delivering
            && self.plane.network().gateways.iter().any(|(_, counts)| counts.outgoing + counts.published > 0)
        {
            linger::within(
                &self.plane,
                if matches!(exit, Exit::Code(_)) { linger::LIMIT } else { linger::REPORT_DELAY },
            );
        }
        let output_bytes = Some(self.stdio.written());
        let ended = ExitFile { out_of_memory, output_bytes, is_delivering, ..ExitFile::now(exit) };
        if let Err(error) = write_exit(&self.shared, &ended) {
            // Continue: clients still get the exit status, and the job's last data must be delivered.
            tracing::error!(%error, "can't write the job's exit status; is the file system full?");
        }
        self.shared.set_status(|status| {
            status.state = api::ShimState::Exited(exit);
            status.root = None;
        });
        self.shared.publish(ShimEvent::Exited(exit));
        if is_delivering {
            linger::while_progressing(&self.plane, queue);
        }
        linger::within(&self.plane, linger::LIMIT.saturating_sub(exited.elapsed()).max(linger::REPORT_DELAY));
        if !self.plane.has_delivered() {
            self.stdio.append_notice("data that the job has sent before its exit was not delivered");
        }
        if self.home.is_none() {
            self.links.remove_routes();
        }
        let request = request::JobExited::new(self.shared.file.spec.id, exit);
        if let Err(error) = daemon::request(&self.shared.file.control, &request) {
            // A restarted daemon reads the exit status from the file.
            tracing::info!(%error, "can't notify the daemon of the job's exit");
        }
        Ok(())
    }

    /// Identifies the job's fds whose other end is in this shim: its sockets and standard streams.
    pub(super) fn externals(&self) -> Externals {
        let netplane::Observations { keys: sockets, landlock_calls, key_calls, .. } = self.plane.observations();
        let terminals = self.stdio.terminals();
        Externals { sockets, stdio: Arc::clone(&self.stdio), terminals, landlock_calls, key_calls }
    }
}

/// See [`Job::externals`].
#[derive(Debug)]
pub struct Externals {
    sockets: netplane::DescriptorKeys,
    stdio: Arc<Stdio>,
    terminals: Vec<Arc<checkpoint::ExternalTerminal>>,
    landlock_calls: u64,
    key_calls: u64,
}

impl Externals {
    /// The number of the job's TCP sockets.
    pub fn socket_count(&self) -> usize {
        self.sockets.count()
    }
}

impl External for Externals {
    fn key(&self, kind: FdKind, inode: u64) -> Option<ExternalKey> {
        match kind {
            FdKind::Socket => self.sockets.get(&inode).map(|key| ExternalKey::Socket(key.0)),
            FdKind::Pipe => self.stdio.stream_of(inode).map(ExternalKey::Stdio),
            FdKind::Terminal | FdKind::Other => None,
        }
    }

    fn landlock_calls(&self) -> u64 {
        self.landlock_calls
    }

    fn key_calls(&self) -> u64 {
        self.key_calls
    }

    fn terminals(&self) -> &[Arc<checkpoint::ExternalTerminal>] {
        &self.terminals
    }
}

fn write_exit(shared: &Shared, ended: &ExitFile) -> io::Result<()> {
    host::durable::replace_unsynced(&shared.paths.exit(), &host::json::to_vec(ended)?)
}

/// Waits until one of the descriptors is readable, or until the time `until`.
pub(super) fn wait_for(fds: &[std::os::fd::BorrowedFd<'_>], until: Option<Instant>) -> io::Result<()> {
    let mut polled: Vec<PollFd<'_>> = fds.iter().map(|fd| PollFd::new(*fd, PollFlags::POLLIN)).collect();
    let timeout = match until {
        None => PollTimeout::NONE,
        Some(until) => {
            // Rounded up, so that this never returns before `until`.
            let left = until.saturating_duration_since(Instant::now()) + Duration::from_millis(1);
            PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX)
        }
    };
    match poll(&mut polled, timeout) {
        Ok(_) | Err(Errno::EINTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
