//! PID 1 of a job.
//!
//! `/proc/self/exe init` runs twice. The first process, the *launcher*, creates the namespaces, starts the second as
//! its sibling and exits. It is needed because clock offsets can be set only before any process enters a time
//! namespace, and PID 1 has to be a child of the process that created the sandbox (the *owner*). The second process is
//! PID 1: it mounts `/proc`, installs the seccomp filter, and then starts programs and reaps children until the owner
//! exits.
//!
//! Standard input is the socket for requests, standard output the one for events. Init is never part of an image.

pub mod allocator;
mod auxiliary;
mod generated_files;
pub(crate) mod protocol;
mod spares;
mod subreaper;
mod sysfs;

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use checkpoint_model::exit_status::{ExitStatus, Root};
use sys::fd::epoll::{Epoll, Events, Interest};
use sys::namespaces::mounts::Attributes;
use sys::namespaces::{self, Namespaces};
use sys::process::seccomp::Listener;
use sys::{Pid, process};

use self::auxiliary::Auxiliaries;
use self::generated_files::GeneratedFiles;
use self::protocol::{Begin, Filters, Notice, Reply, Request, Setup, Spawn};
use crate::attachments::{self, Attachments};
use crate::container::processes::Role;
use crate::container::root::ContainerRoot;
use crate::container::{hub, system};
use crate::failure::{Failure, during};
use crate::framing::{receive, send};
use crate::mounts::{detached, tmpfs};
use crate::name_server::BYPASSES;
use crate::{hardware, terminals};

/// The entry point for `/proc/self/exe init`. Must be called while the process is single-threaded. Returns when the
/// sandbox is closed.
pub fn main() -> ExitCode {
    if std::env::args().nth(2).as_deref() == Some(allocator::COMMAND) {
        return if allocator::serve().is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    }
    if std::process::id() != 1
        && let Err(error) = process::close_inherited()
    {
        log(&format!("closing inherited descriptors: {error}"));
        return ExitCode::FAILURE;
    }
    let result = match Channels::take() {
        Ok(channels) => {
            let result = if std::process::id() == 1 { run(&channels) } else { launch(&channels) };
            if let Err(Failure { what, source }) = &result {
                let errno = source.raw_os_error();
                let what = if errno.is_some() { what.clone() } else { format!("{what}: {source}") };
                let reply = Reply::Failed { what, errno };
                // Sending fails if the owner has already exited.
                let _ = send(&channels.requests, &reply);
            }
            result
        }
        Err(source) => Err(Failure { what: "taking over standard input and output".into(), source }),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failure { what, source }) => {
            log(&format!("{what}: {source}"));
            ExitCode::FAILURE
        }
    }
}

/// Writes to the shim's log, ignoring errors such as a full disk.
fn log(text: &str) {
    let _ = writeln!(std::io::stderr(), "init: {text}");
}

struct Channels {
    requests: File,
    events: File,
}

impl Channels {
    /// Duplicates the two sockets to descriptors that no program inherits.
    fn take() -> io::Result<Channels> {
        Ok(Channels {
            requests: File::from(io::stdin().as_fd().try_clone_to_owned()?),
            events: File::from(io::stdout().as_fd().try_clone_to_owned()?),
        })
    }
}

/// The launcher: creates the namespaces and starts PID 1 in them.
fn launch(channels: &Channels) -> Result<(), Failure> {
    let setup: Setup = receive(&channels.requests).map_err(during("reading the setup"))?;
    // The keys that the job adds can then be told from those of other jobs. The kernel may have no keyrings.
    if let Err(error) = sys::process::keyrings::nest_session()
        && error.kind() != io::ErrorKind::Unsupported
    {
        log(&format!("failed to create a session keyring: {error}"));
    }
    let mut kinds = Namespaces::MOUNT | Namespaces::NETWORK | Namespaces::HOSTNAME | Namespaces::IPC | Namespaces::PID;
    if setup.clock_offsets.is_some() {
        kinds |= Namespaces::TIME;
    }
    namespaces::unshare(kinds).map_err(during("creating namespaces"))?;
    if let Some(offsets) = setup.clock_offsets {
        namespaces::set_clock_offsets(offsets.monotonic_ns, offsets.boottime_ns)
            .map_err(during("setting the clock offsets"))?;
    }
    let arguments = ["init".to_owned(), "init".to_owned()];
    let pid = sys::process::clone::start_sibling("/proc/self/exe", &arguments).map_err(during("starting PID 1"))?;
    send(&channels.requests, &Reply::Started { pid: pid.as_raw() }).map_err(during("reporting PID 1"))
}

/// Stubs inherit the [inbox](crate::inbox), so the job's file with the same fd can't be installed before the pause. Programs
/// create their epoll instances early, at lower numbers.
const INBOX_FD: i32 = 63;

/// PID 1.
fn run(channels: &Channels) -> Result<(), Failure> {
    let (begin, mut attachments) =
        attachments::receive::<Begin>(&channels.requests).map_err(during("reading the settings"))?;
    let inbox = attachments.take(begin.inbox).map_err(during("receiving the inbox"))?;
    let inbox = sys::fd::duplicate_from(inbox.as_fd(), INBOX_FD).unwrap_or(inbox);

    namespaces::make_mounts_slave().map_err(during("detaching mounts"))?;
    let mut job_mounts = detached::Detached::open(&begin.mounts, &begin.hidden, begin.name_server.is_some())?;
    match begin.root {
        Some(number) => attachments
            .take(number)
            .map(ContainerRoot::received)
            .and_then(|root| system::enter(root, &begin.cpus, || job_mounts.confine(&begin.mounts)))
            .map_err(during("entering the container's root"))?,
        None => cover_node(&begin)?,
    }
    let auxiliaries = Auxiliaries::new(begin.root.is_none());
    let mut generated = GeneratedFiles::mount(&begin, Path::new(tmpfs::PLACE)).map_err(during("opening mountinfo"))?;
    // After the node's resolv.conf was read, which may be a link into one of these.
    for place in BYPASSES.iter().filter(|_| begin.name_server.is_some()) {
        namespaces::hide(Path::new(place)).map_err(during(&format!("hiding {place}")))?;
    }
    if Path::new(tmpfs::PLACE).is_dir() {
        namespaces::mount_tmpfs(Path::new(tmpfs::PLACE)).map_err(during("mounting /dev/shm"))?;
    }
    let queues = Path::new("/dev/mqueue");
    if queues.is_dir()
        && let Err(error) = namespaces::mount_virtual("mqueue", queues, "")
    {
        // Not fatal: the job's queues work, but can't be listed.
        log(&format!("failed to mount /dev/mqueue: {error}"));
    }
    if let Err(error) = terminals::mount() {
        // Not fatal: the job uses the node's /dev/pts, but can't migrate while it has a terminal open.
        log(&format!("failed to mount a private /dev/pts: {error}"));
    }
    let mount_points = job_mounts.attach()?;
    generated.forget_covered(&mount_points);
    if !begin.hostname.is_empty() {
        namespaces::set_hostname(&begin.hostname).map_err(during("setting the host name"))?;
    }
    // Programs must not depend on the owner's working directory.
    std::env::set_current_dir("/").map_err(during("changing to /"))?;
    let child_exits = process::child_signals().map_err(during("opening a signalfd"))?;
    let epoll = Epoll::new().map_err(during("opening an epoll"))?;
    epoll.add(channels.requests.as_fd(), REQUESTS, Interest::IN).map_err(during("watching requests"))?;
    epoll.add(child_exits.as_fd(), CHILD_EXITS, Interest::IN).map_err(during("watching children"))?;

    if let Some(changes) = generated.changes() {
        epoll.add(changes, MOUNT_CHANGES, Interest::ERROR).map_err(during("watching mounts"))?;
        generated.repair();
    }
    let listener = match &begin.filter {
        // From now on init must avoid the system calls that the filter intercepts: they would block without a
        // supervisor.
        Some(filter) => Some(filter.install().map_err(during("installing the seccomp filter"))?),
        None => None,
    };
    let number = listener.as_ref().map(|listener| listener.as_fd().as_raw_fd());
    send(&channels.requests, &Reply::Ready { listener: number, inbox: inbox.as_raw_fd(), mount_points })
        .map_err(during("reporting ready"))?;
    Init {
        channels,
        _inbox: inbox,
        child_exits: child_exits.into(),
        listener,
        filters: Filters::default(),
        root: None,
        last_root: None,
        auxiliaries,
        generated,
    }
    .serve(&epoll)
}

/// Replaces the parts of the node's file systems that a job must not see.
fn cover_node(begin: &Begin) -> Result<(), Failure> {
    let attributes = Attributes::NO_SUID | Attributes::NO_DEVICES | Attributes::NO_EXEC;
    spares::mount("proc", "/proc", attributes).map_err(during("mounting a spare /proc"))?;
    namespaces::mount_virtual("proc", Path::new("/proc"), "").map_err(during("mounting /proc"))?;
    if let Err(error) = sysfs::mount() {
        // Not fatal: the job then finds the node's network interfaces in /sys.
        log(&format!("failed to mount the job's own /sys: {error}"));
    }
    hardware::cover_sys(&begin.cpus).map_err(during("covering files of /sys"))?;
    hardware::cover_proc().map_err(during("covering /proc/cpuinfo"))?;
    let hide = |place: &PathBuf| namespaces::hide(place).map_err(during(&format!("hiding {}", place.display())));
    begin.hidden.iter().try_for_each(hide)
}

const REQUESTS: u64 = 0;
const CHILD_EXITS: u64 = 1;
const MOUNT_CHANGES: u64 = 2;
/// For kill(2): every process of the namespace but init.
const ALL_PROCESSES: Pid = Pid::from_raw(-1);

struct Init<'a> {
    channels: &'a Channels,
    /// Only injected syscalls use it.
    _inbox: OwnedFd,
    child_exits: File,
    /// Kept until the owner's first request, by which time the owner has fetched it.
    listener: Option<Listener>,
    filters: Filters,
    /// `None` before a job is started, and after all its processes have exited.
    root: Option<Root>,
    /// Its value before that, which applies again if a container is started then.
    last_root: Option<Root>,
    auxiliaries: Auxiliaries,
    generated: GeneratedFiles,
}

impl Init<'_> {
    fn serve(mut self, epoll: &Epoll) -> Result<(), Failure> {
        let mut events = Events::with_capacity(3);
        loop {
            let retry = self.generated.timeout();
            epoll.wait(&mut events, retry).map_err(during("waiting"))?;
            if retry.is_some() || events.iter().any(|event| event.token == MOUNT_CHANGES) {
                self.generated.repair();
            }
            // Requests come first: one of them may identify the main process, whose exit has to be reported.
            if events.iter().any(|event| event.token == REQUESTS) && !self.handle_request()? {
                // The owner has exited. When PID 1 exits, the kernel kills every process in the namespace.
                return Ok(());
            }
            self.reap_children()?;
        }
    }

    /// Handles one request. Returns false if the owner has closed the socket.
    fn handle_request(&mut self) -> Result<bool, Failure> {
        let (request, mut attachments) = match attachments::receive(&self.channels.requests) {
            Ok(received) => received,
            Err(error) if matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset) => {
                return Ok(false);
            }
            Err(source) => return Err(Failure { what: "reading a request".into(), source }),
        };
        self.listener = None;
        let reply = match request {
            Request::Spawn(spawn) => match self.start(spawn, false, &mut attachments) {
                Ok(pid) => {
                    self.root = Some(Root::Runs(pid.as_raw()));
                    Reply::Spawned { pid: pid.as_raw() }
                }
                Err(source) => Reply::Failed { what: "starting the program".into(), errno: source.raw_os_error() },
            },
            Request::SpawnAuxiliary(spawn, status) => match self.start_auxiliary(spawn, status, &mut attachments) {
                Ok(pid) => Reply::Spawned { pid: pid.as_raw() },
                Err(source) => Reply::Failed { what: "starting the program".into(), errno: source.raw_os_error() },
            },
            Request::Subreaper(socket) => {
                let exited = || io::Error::from_raw_os_error(sys::libc::ESRCH);
                match self.root.ok_or_else(exited).and_then(|_| attachments.take(socket)).and_then(subreaper::start) {
                    Ok(pid) => Reply::Spawned { pid: pid.as_raw() },
                    Err(source) => Reply::Failed { what: "forking".into(), errno: source.raw_os_error() },
                }
            }
            Request::Auxiliaries => {
                self.reap_children()?;
                // The kernel may lack the list of children.
                Reply::Auxiliaries(self.auxiliaries.children().unwrap_or_default())
            }
            Request::Adopt(root, watches) => {
                self.root = Some(root);
                for watch in watches {
                    self.auxiliaries.adopt(watch, &mut attachments);
                }
                if let Root::Ended(status) = root {
                    self.notify(Notice::RootExited { status })?;
                }
                Reply::Adopted
            }
            Request::Root => {
                // The owner asks only after the main process has exited, so reap it to learn its status.
                self.reap_children()?;
                Reply::Root(self.root)
            }
            Request::OpenHub => match hub::open() {
                Ok(()) => Reply::Configured,
                Err(source) => {
                    Reply::Failed { what: format!("mounting {}", hub::DIRECTORY), errno: source.raw_os_error() }
                }
            },
            Request::MountCgroup => match system::mount_cgroup() {
                Ok(()) => Reply::Configured,
                Err(source) => Reply::Failed { what: "mounting its cgroup".into(), errno: source.raw_os_error() },
            },
            Request::Kill => match process::kill(ALL_PROCESSES, sys::libc::SIGKILL) {
                Ok(()) => Reply::Killed,
                Err(source) => Reply::Failed { what: "killing the job".into(), errno: source.raw_os_error() },
            },
        };
        // After the response, the owner expects end of file on a pipe that has no use.
        drop(attachments);
        send(&self.channels.requests, &reply).map_err(during("sending a response"))?;
        Ok(true)
    }

    /// Fails with `ESRCH` if the job has exited.
    fn start_auxiliary(&mut self, spawn: Spawn, status: i32, attachments: &mut Attachments) -> io::Result<Pid> {
        let is_container = matches!(spawn.placement.role, Role::Main { .. });
        if self.root.is_none() && !is_container {
            return Err(io::Error::from_raw_os_error(sys::libc::ESRCH));
        }
        let status = attachments.take(status)?;
        let pid = self.start(spawn, !is_container, attachments)?;
        // A job without a first container is like one whose first has exited.
        self.root = self.root.or(self.last_root).or(Some(Root::Ended(ExitStatus::Code(0))));
        self.auxiliaries.insert(pid, status.into(), is_container);
        Ok(pid)
    }

    /// Reaps all exited children. Kills the auxiliary processes once the job's own have exited.
    fn reap_children(&mut self) -> Result<(), Failure> {
        let mut discarded = [0; 4096];
        while (&self.child_exits).read(&mut discarded).is_ok_and(|length| length > 0) {}
        loop {
            let notice = match process::reap_any() {
                Ok(Some((pid, status))) if self.root == Some(Root::Runs(pid.as_raw())) => {
                    let status = ExitStatus::of(status);
                    // Forget the PID, which may be reused.
                    self.root = Some(Root::Ended(status));
                    Notice::RootExited { status }
                }
                Ok(Some((pid, status))) => {
                    self.auxiliaries.reaped(pid, status);
                    continue;
                }
                Ok(None) => {
                    if matches!(self.root, Some(Root::Ended(_))) && self.auxiliaries.are_alone() {
                        // This fails only if they have just exited.
                        let _ = process::kill(ALL_PROCESSES, sys::libc::SIGKILL);
                    }
                    return Ok(());
                }
                Err(error) if error.raw_os_error() == Some(sys::libc::ECHILD) => {
                    if let Some(root) = self.root.take() {
                        self.last_root = Some(root);
                        self.notify(Notice::JobEmpty)?;
                    }
                    return Ok(());
                }
                Err(source) => return Err(Failure { what: "reaping children".into(), source }),
            };
            self.notify(notice)?;
        }
    }

    fn start(&mut self, spawn: Spawn, is_auxiliary: bool, attachments: &mut Attachments) -> io::Result<Pid> {
        let mut options = spawn.options(&mut self.filters);
        options.file_locks_max = is_auxiliary.then_some(auxiliary::FILE_LOCKS_MAX);
        let placement = spawn.placement.clone();
        let (launch, identity) = spawn.into_launch(attachments)?;
        placement.apply(attachments, (launch, options), |launch, options| launch.spawn(identity, options))
    }

    fn notify(&self, notice: Notice) -> Result<(), Failure> {
        send(&self.channels.events, &notice).map_err(during("reporting an event"))
    }
}
