//! The namespaces that a job runs in, and the caller's interface to their [init](crate::init).

pub mod auxiliary;
pub mod container;
pub mod pause;
mod programs;
mod remount;
mod settings;
pub mod versions;

use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use checkpoint_model::clocks::ClockOffsets;
use checkpoint_model::cpus::{self, CpuSet};
use checkpoint_model::error::{Error, Result};
use checkpoint_model::exit_status::{ExitStatus, Root};
use checkpoint_model::external::terminal::ExternalTerminal;
use checkpoint_model::job::INIT;
use sys::Pid;
use sys::proc::{Proc, Task};
use sys::process::PidNamespace;
use sys::process::clone::Launch;
use sys::process::identity::Identity;

use crate::attachments;
use crate::container::root::{ContainerRoot, Layers};
use crate::container::table::Containers;
use crate::enter::enter_namespace;
use crate::framing::{receive, send};
use crate::inbox::Inbox;
use crate::init::protocol::{Begin, Notice, Reply, Request, Setup, Watch};
use crate::mounts::Mount;
use crate::name_server::NameServer;
use crate::sandbox::auxiliary::Auxiliary;
use crate::terminals;
use crate::threads::control_buffers::ControlBuffers;
use crate::threads::restarted_timeouts::RestartedTimeouts;
use crate::threads::timed_syscalls::InterruptedCalls;
use crate::threads::tracers::Tracers;
use crate::threads::watched::Watched;
use crate::view::initial_mounts::InitialMounts;
use crate::view::{SandboxView, libraries};

/// How long to wait for a killed sandbox to exit. A process that takes longer is blocked in the kernel, for example on
/// an unresponsive file server, and will execute no more user code.
const EXIT_TIMEOUT: Duration = Duration::from_secs(3);

/// The configuration of a sandbox.
#[derive(Clone, Debug, Default)]
pub struct SandboxSpec {
    /// The job's host name.
    pub hostname: String,
    /// The addresses that the host name resolves to inside the job.
    pub addresses: Vec<IpAddr>,
    /// Directories that appear empty inside.
    pub hidden: Vec<PathBuf>,
    /// A seccomp filter for all processes in the sandbox, installed with a notification listener.
    pub filter: Option<sys::process::seccomp::Program>,
    /// Offsets of its clocks; `None` leaves it in the caller's time namespace.
    pub clock_offsets: Option<ClockOffsets>,
    /// Its possible CPUs, if they aren't the node's. See [`Sandbox::confine_to_cpus`].
    pub cpus: Option<CpuSet>,
}

/// An event that a sandbox's init reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The job's main process exited.
    RootExited {
        /// Its exit status.
        status: ExitStatus,
    },
    /// All of the job's processes have exited.
    JobEmpty,
    /// Init has exited, which kills every process in the sandbox.
    Gone,
}

/// A set of namespaces (PID, mount with a private /proc, network, UTS, IPC, time) with migd's init as PID 1.
///
/// Dropping it kills every process inside. Drop any `Source` or `Target` of this sandbox first.
#[derive(Debug)]
pub struct Sandbox {
    /// See [`SandboxSpec::hidden`].
    hidden: Vec<PathBuf>,
    listener: Option<OwnedFd>,
    net: OwnedFd,
    events: UnixStream,
    init: Pid,
    init_pidfd: OwnedFd,
    control: Arc<Control>,
    init_exited: bool,
}

/// The connection to init, which a [`Sandbox`] shares with its source or target.
#[derive(Debug)]
pub struct Control {
    requests: File,
    /// The host PID and a pidfd of the job's main process.
    root: Mutex<Option<(Pid, OwnedFd)>>,
    /// The restored auxiliary processes, each with the write end of the pipe for its status, until init has received it.
    watched: Mutex<Vec<(u32, OwnedFd)>>,
    inside: SandboxView,
}

impl Sandbox {
    /// Creates the namespaces and starts init in them.
    ///
    /// The calling program must call [`crate::init::main`] first thing when its first argument is `init`.
    ///
    /// Only the job has the `mounts`. Their order doesn't matter: outer targets are mounted
    /// before inner ones.
    ///
    /// Hidden directories stay hidden within a bind. If a tmpfs covers journald's sockets or the files that
    /// `/etc/resolv.conf` and `/dev/log` link to, the node's are bind-mounted into it read-only.
    ///
    /// With a name `server`, the job gets its own `/etc/resolv.conf`, if the node has that file. The sockets of
    /// systemd-resolved and nscd are then hidden, so that all lookups go to it.
    ///
    /// # Errors
    /// [`Error::Init`] names a mount that failed, such as one that would cover `/proc` or `/dev`, or a second one on
    /// the same target.
    pub fn new(spec: SandboxSpec, mounts: &[Mount], server: Option<NameServer>) -> Result<Sandbox> {
        Sandbox::start(spec, mounts, server, None, PidNamespace::of, sys::process::can_choose_timer_ids())
    }

    /// [`Sandbox::new`] restricted to the kernel features of Linux 6.7, for testing the fallbacks.
    pub fn create_as_on_linux_6_7(spec: SandboxSpec) -> Result<Sandbox> {
        Sandbox::start(spec, &[], None, None, PidNamespace::using_procfs, false)
    }

    fn start(
        spec: SandboxSpec,
        mounts: &[Mount],
        name_server: Option<NameServer>,
        root: Option<(ContainerRoot, Option<Layers>)>,
        pids_of: fn(Pid) -> io::Result<PidNamespace>,
        chooses_timer_ids: bool,
    ) -> Result<Sandbox> {
        let (root, layers) = root.unzip();
        let pair = || UnixStream::pair().map_err(|error| Error::system("creating a socket for init", error));
        let (requests, init_requests) = pair()?;
        let (events, init_events) = pair()?;
        events.set_nonblocking(true).map_err(|error| Error::system("preparing a socket for init", error))?;
        let requests = File::from(OwnedFd::from(requests));
        let ends = sys::socket::socket_pair(sys::libc::SOCK_SEQPACKET)
            .map_err(|error| Error::system("creating a socket for init", error))?;
        let mut launcher = Command::new("/proc/self/exe")
            .arg("init")
            .stdin(OwnedFd::from(init_requests))
            .stdout(OwnedFd::from(init_events))
            .spawn()
            .map_err(|error| Error::system("starting init", error))?;

        let cpus = spec.cpus.clone().or_else(|| CpuSet::read(cpus::POSSIBLE));
        let cpus = cpus.unwrap_or_else(|| sys::process::affinity(sys::process::CALLER).into_iter().flatten().collect());
        let started = configure_init(
            &requests,
            (spec.clone(), cpus.clone()),
            mounts.to_vec(),
            name_server,
            root.as_ref(),
            &ends.1,
        );
        let ended = launcher.wait().map_err(|error| Error::system("waiting for init's launcher", error))?;
        let StartedInit { init, listener, inbox, mount_points } = started?;
        if !ended.success() {
            return Err(Error::Init(format!("its launcher failed with {ended}")));
        }
        let open = |place: &str| {
            File::open(format!("/proc/{init}/{place}"))
                .map(OwnedFd::from)
                .map_err(|error| Error::system(format!("opening {place} of init"), error))
        };
        let init_pidfd = sys::process::pidfd_open(init).map_err(|error| Error::system("opening init", error))?;
        let copy = || sys::namespaces::mounts::copy(File::open("/proc")?.as_fd(), b"", false);
        let proc = enter_namespace(init_pidfd.as_fd(), sys::libc::CLONE_NEWNS, copy)
            .map_err(|error| Error::system("opening the job's /proc", error))?;
        let mut sandbox = Sandbox {
            listener: None,
            net: open("ns/net")?,
            events,
            init,
            init_pidfd,
            hidden: spec.hidden,
            control: Arc::new(Control {
                requests,
                root: Mutex::new(None),
                watched: Mutex::default(),
                inside: SandboxView {
                    proc: Arc::new(Proc::new(proc)),
                    uncovered_procs: Default::default(),
                    ledger: Default::default(),
                    pids: Arc::new(pids_of(init).map_err(|error| Error::system("opening the PID namespace", error))?),
                    init,
                    inbox: Inbox::new(ends, inbox),
                    calls: InterruptedCalls::default(),
                    timeouts: RestartedTimeouts::default(),
                    control_buffers: ControlBuffers::default(),
                    libraries: libraries::Inherited::default(),
                    tracers: Tracers::default(),
                    watched: Watched::default(),
                    clock_offsets: spec.clock_offsets.unwrap_or_default(),
                    cpus,
                    chooses_timer_ids,
                    initial_mounts: InitialMounts::of(init, mount_points, root.is_some()),
                    containers: Containers::new(layers.flatten()),
                    ignored_sessions: Vec::new(),
                },
            }),
            init_exited: false,
        };
        if let Some(number) = listener {
            let listener = sys::process::pidfd_getfd(sandbox.init_pidfd.as_fd(), number)
                .map_err(|error| Error::system("fetching the seccomp listener", error))?;
            sandbox.listener = Some(listener);
        }
        Ok(sandbox)
    }

    /// Keeps all future processes off the node's CPUs that aren't among the job's possible ones, by the affinity that
    /// they inherit from init. Call it when init is in its cgroup, because entering one can reset the affinity.
    ///
    /// # Errors
    /// If no CPU remains.
    pub fn confine_to_cpus(&self) -> Result<()> {
        let cpus = &self.inside().cpus;
        if cpus.part_of_node().is_none() {
            return Ok(());
        }
        sys::process::set_affinity(self.init, &cpus.usable())
            .map_err(|error| Error::system(format!("confining the job to its possible CPUs {cpus}"), error))
    }

    /// Takes the seccomp notification listener. Returns `None` if it was already taken or there is no filter.
    pub fn take_listener(&mut self) -> Option<OwnedFd> {
        self.listener.take()
    }

    /// Init's PID in the caller's namespace.
    pub fn init_pid(&self) -> Pid {
        self.init
    }

    /// Where the mounts of [`Sandbox::new`] are in the job, with symbolic links resolved; outer ones
    /// first.
    pub fn mount_points(&self) -> &[PathBuf] {
        self.inside().initial_mounts.given()
    }

    /// The job's network namespace.
    pub fn net_namespace(&self) -> BorrowedFd<'_> {
        self.net.as_fd()
    }

    /// The PID, in the caller's namespace, of the job's main process: the one that [`Sandbox::spawn`] started. `None`
    /// once it has exited, even if other processes of the job still run.
    pub fn root_pid(&self) -> Option<Pid> {
        self.control.living_root()
    }

    /// Sends a signal to the job's main process.
    pub fn signal_root(&self, signal: i32) -> Result<()> {
        let root = self.control.root();
        let (_, handle) = root.as_ref().ok_or(Error::Gone)?;
        sys::process::pidfd_send_signal(handle.as_fd(), signal).map_err(signal_error)
    }

    /// Sends a signal to the job's main process or, if that has exited, to all children of init except auxiliary ones,
    /// which covers programs that daemonize. SIGKILL can't be forwarded by its recipient, so it is sent to every
    /// process.
    pub fn signal(&self, signal: i32) -> Result<()> {
        if signal == sys::libc::SIGKILL {
            return self.kill();
        }
        match self.signal_root(signal) {
            Err(Error::Gone) => self.signal_orphans(signal),
            result => result,
        }
    }

    fn signal_orphans(&self, signal: i32) -> Result<()> {
        let inside = self.inside();
        let mut result = Err(Error::Gone);
        let auxiliary = self.auxiliary_children()?;
        for process in inside.processes()? {
            let Ok(stat) = inside.proc.stat(Task::Process(process)) else { continue };
            if stat.parent != INIT || stat.is_zombie() || auxiliary.contains(&process) {
                continue;
            }
            let Ok(pid) = inside.pids.outside(process) else { continue };
            match sys::process::kill(pid, signal).map_err(signal_error) {
                // The process has just exited.
                Err(Error::Gone) => {}
                other => result = other,
            }
        }
        result
    }

    /// Kills all processes of the job. Init survives and reports their exit.
    fn kill(&self) -> Result<()> {
        // Init calls kill(-1), which can't miss a process that is being forked.
        match self.control.request(&Request::Kill)? {
            Reply::Killed => Ok(()),
            Reply::Failed { errno: Some(sys::libc::ESRCH), .. } => Err(Error::Gone),
            other => Err(unexpected(&other)),
        }
    }

    /// Starts a program as root, as the job's main process. Returns its PID in the caller's namespace.
    pub fn spawn(&mut self, launch: Launch) -> Result<Pid> {
        self.spawn_as(launch, Identity::default())
    }

    /// [`Sandbox::spawn`] with the given user and privileges.
    pub fn spawn_as(&mut self, launch: Launch, identity: Identity) -> Result<Pid> {
        self.container(None).spawn_root(&launch, identity, false)
    }

    /// [`Sandbox::spawn_as`] for a program whose standard input becomes its controlling terminal.
    pub fn spawn_on_terminal(&mut self, launch: Launch, identity: Identity) -> Result<Pid> {
        self.container(None).spawn_root(&launch, identity, true)
    }

    /// Starts an additional process in the running job. With `terminal`, its standard input becomes its controlling
    /// terminal.
    ///
    /// The process and its descendants are *auxiliary*: they migrate with the job, but are killed once all of the job's
    /// other processes have exited.
    ///
    /// # Errors
    /// [`Error::Program`], or [`Error::Gone`] if the job has exited.
    pub fn spawn_auxiliary(&self, launch: Launch, identity: Identity, terminal: bool) -> Result<Auxiliary> {
        self.container(None).spawn_auxiliary(launch, identity, terminal)
    }

    /// The PIDs, in the job, of the auxiliary children of init. When this returns, [`Auxiliary::try_wait`] knows the
    /// status of every process that had exited before the call.
    pub fn auxiliary_children(&self) -> Result<Vec<u32>> {
        match self.control.request(&Request::Auxiliaries)? {
            Reply::Auxiliaries(children) => Ok(children),
            other => Err(unexpected(&other)),
        }
    }

    /// Creates a pseudo-terminal in the job's `/dev/pts`.
    pub fn open_terminal(&self) -> Result<ExternalTerminal> {
        self.in_mounts(|| ExternalTerminal::create(terminals::PTMX))
            .map_err(|error| Error::system("creating a terminal", error))
    }

    /// Runs `work` in the job's mount namespace.
    fn in_mounts<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        enter_namespace(self.init_pidfd.as_fd(), sys::libc::CLONE_NEWNS, work)
    }

    pub fn inside(&self) -> &SandboxView {
        &self.control.inside
    }

    pub fn control(&self) -> Arc<Control> {
        Arc::clone(&self.control)
    }

    /// A file descriptor that is readable when [`Sandbox::next_event`] has an event.
    pub fn events(&self) -> BorrowedFd<'_> {
        self.events.as_fd()
    }

    /// Returns the next event, if there is one. Never blocks.
    pub fn next_event(&mut self) -> Result<Option<Event>> {
        if self.init_exited {
            return Ok(None);
        }
        // Init sends each notice with one write, so a partial notice is never read.
        match receive(&self.events) {
            Ok(Notice::RootExited { status }) => Ok(Some(Event::RootExited { status })),
            Ok(Notice::JobEmpty) => Ok(Some(Event::JobEmpty)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            Err(error) if matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset) => {
                self.init_exited = true;
                Ok(Some(Event::Gone))
            }
            Err(error) => Err(Error::system("reading an event from init", error)),
        }
    }

    /// Kills init and thereby every process in the sandbox, and waits up to 3 seconds for them to exit.
    pub fn destroy(self) {}
}

fn signal_error(error: io::Error) -> Error {
    match error.raw_os_error() {
        Some(sys::libc::ESRCH) => Error::Gone,
        _ => Error::system("sending a signal", error),
    }
}

impl Control {
    /// The host PID of the job's main process, unless init has reaped it.
    pub(crate) fn living_root(&self) -> Option<Pid> {
        let root = self.root();
        let (pid, handle) = root.as_ref()?;
        // Check through the pidfd, because the PID may have been reused.
        sys::process::pidfd_send_signal(handle.as_fd(), 0).is_ok().then_some(*pid)
    }

    fn root(&self) -> MutexGuard<'_, Option<(Pid, OwnedFd)>> {
        // Poisoning is harmless: no holder of the lock leaves partial state.
        self.root.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Announces a restored job to init, which may still be stopped. Call this before resuming the job, because its
    /// main process may exit immediately, and call [`Control::adopted`] afterwards.
    pub fn adopt(&self, root: Root) -> Result<()> {
        if let Root::Runs(root) = root {
            self.record_root(root)?;
        }
        let watch = |(pid, status): &(u32, OwnedFd)| Watch {
            pid: pid.cast_signed(),
            status: status.as_raw_fd(),
            is_container: self.inside.containers.added_with(*pid).is_some(),
        };
        let watches = self.watched().iter().map(watch).collect();
        attachments::send(&self.requests, &Request::Adopt(root, watches)).map_err(|_| Error::Gone)
    }

    /// Makes [`Control::adopt`] announce a restored auxiliary process.
    pub fn watch(&self, pid: u32) -> Result<Auxiliary> {
        let (status, for_init) = Auxiliary::pipe()?;
        self.watched().push((pid, for_init));
        Ok(Auxiliary::new(pid, &self.inside.pids, &self.inside.proc, status))
    }

    fn watched(&self) -> MutexGuard<'_, Vec<(u32, OwnedFd)>> {
        self.watched.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for init to acknowledge [`Control::adopt`].
    pub fn adopted(&self) -> Result<()> {
        let reply = receive(&self.requests);
        self.watched().clear();
        match reply.map_err(|_| Error::Gone)? {
            Reply::Adopted => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// The main process's PID in the job, or its exit status.
    pub fn first(&self) -> Result<Root> {
        if let Some(root) = self.living_root().and_then(|root| self.inside.pids.inside(root).ok())
            && let Ok(root) = i32::try_from(root)
        {
            return Ok(Root::Runs(root));
        }
        match self.request(&Request::Root)? {
            Reply::Root(Some(root)) => Ok(root),
            // All processes have exited.
            Reply::Root(None) => Err(Error::Gone),
            other => Err(unexpected(&other)),
        }
    }

    fn configure(&self, request: &Request) -> Result<()> {
        match self.request(request)? {
            Reply::Configured => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    fn request(&self, request: &Request) -> Result<Reply> {
        attachments::send(&self.requests, request).map_err(|_| Error::Gone)?;
        receive(&self.requests).map_err(|_| Error::Gone)
    }

    fn record_root(&self, inside: i32) -> Result<Pid> {
        self.inside.containers.change(Path::new("/"), |first| first.main = Some(inside.cast_unsigned()));
        let known = u32::try_from(inside)
            .map_err(io::Error::other)
            .and_then(|inside| self.inside.pids.outside(inside))
            .and_then(|pid| Ok((pid, sys::process::pidfd_open(pid)?)));
        match known {
            Ok((pid, handle)) => {
                *self.root() = Some((pid, handle));
                Ok(pid)
            }
            // The process has already exited, and init has reaped it.
            Err(error) if error.raw_os_error() == Some(sys::libc::ESRCH) => Ok(Pid::from_raw(0)),
            Err(error) => Err(Error::system("finding the job's main process", error)),
        }
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        // Init has to be reaped even if it has already exited. The kernel lets PID 1 exit only after all other
        // processes in its namespace.
        let _ = sys::process::pidfd_send_signal(self.init_pidfd.as_fd(), sys::libc::SIGKILL);
        let init = self.init;
        let start = Instant::now();
        loop {
            // A killed tracee isn't released until its tracer waits for it.
            sys::ptrace::detach_pending();
            match sys::process::reap_if_ended(init) {
                Ok(None) if start.elapsed() < EXIT_TIMEOUT => std::thread::sleep(Duration::from_millis(1)),
                Ok(None) => break,
                Ok(Some(_)) => return,
                Err(error) => {
                    tracing::warn!(init = init.as_raw(), %error, "failed to wait for the job's init");
                    return;
                }
            }
        }
        tracing::warn!(init = init.as_raw(), "a killed process of the job is still blocked in the kernel");
        // If the thread can't be spawned, init remains a zombie until this process exits.
        let _ = std::thread::Builder::new().name("reaper".into()).spawn(move || sys::process::reap(init));
    }
}

/// Init's host PID, and the fd numbers and mount points that it reported.
struct StartedInit {
    init: Pid,
    listener: Option<i32>,
    inbox: i32,
    mount_points: Vec<PathBuf>,
}

/// Sends the configuration to init's launcher and to init, and waits until init is ready.
fn configure_init(
    requests: &File,
    (spec, cpus): (SandboxSpec, CpuSet),
    mounts: Vec<Mount>,
    name_server: Option<NameServer>,
    root: Option<&ContainerRoot>,
    inbox: &OwnedFd,
) -> Result<StartedInit> {
    let lost = |error: io::Error| Error::Init(format!("it exited during setup ({error})"));
    send(requests, &Setup { clock_offsets: spec.clock_offsets }).map_err(lost)?;
    let SandboxSpec { hostname, addresses, hidden, filter, clock_offsets: _, cpus: _ } = spec;
    let root = root.map(ContainerRoot::number);
    let begin =
        Begin { hostname, addresses, hidden, mounts, name_server, filter, cpus, root, inbox: inbox.as_raw_fd() };
    attachments::send(requests, &begin).map_err(lost)?;
    let mut init = None;
    let mut ready = None;
    let failure = loop {
        if let Some(init) = init
            && let Some((listener, inbox, mount_points)) = ready.take()
        {
            return Ok(StartedInit { init, listener, inbox, mount_points });
        }
        match receive(requests) {
            Ok(Reply::Started { pid }) => init = Some(Pid::from_raw(pid)),
            Ok(Reply::Ready { listener, inbox, mount_points }) => ready = Some((listener, inbox, mount_points)),
            Ok(other) => break unexpected(&other),
            Err(error) => break lost(error),
        }
    };
    // Init may fail before the launcher has reported its PID, and still has to be reaped.
    if init.is_none()
        && let Ok(Reply::Started { pid }) = receive(requests)
    {
        init = Some(Pid::from_raw(pid));
    }
    if let Some(init) = init {
        let _ = sys::process::kill(init, sys::libc::SIGKILL);
        let _ = sys::process::reap(init);
    }
    Err(failure)
}

fn unexpected(reply: &Reply) -> Error {
    match reply {
        Reply::Failed { what, errno: Some(errno) } => {
            Error::Init(format!("{what}: {}", io::Error::from_raw_os_error(*errno)))
        }
        Reply::Failed { what, errno: None } => Error::Init(what.clone()),
        other => Error::Init(format!("unexpected response {other:?}")),
    }
}
