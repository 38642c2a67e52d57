//! The messages between a sandbox's owner and its init.

use std::ffi::{OsStr, OsString};
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;

use checkpoint_model::clocks::ClockOffsets;
use checkpoint_model::cpus::CpuSet;
use checkpoint_model::exit_status::{ExitStatus, Root};
use serde::{Deserialize, Serialize};
use sys::process::clone::{Launch, LaunchOptions, ResourceLimits};
use sys::process::identity::Identity;
use sys::process::seccomp::Program;

use crate::attachments::{Attachments, NamesDescriptors};
use crate::container::processes::Placement;
use crate::container::table::ContainerEntry;
use crate::mounts::Mount;
use crate::name_server::NameServer;

/// The configuration for the launcher, which creates the namespaces.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Setup {
    pub clock_offsets: Option<ClockOffsets>,
}

/// The first message to PID 1.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Begin {
    pub hostname: String,
    pub addresses: Vec<IpAddr>,
    pub hidden: Vec<PathBuf>,
    pub mounts: Vec<Mount>,
    pub name_server: Option<NameServer>,
    pub filter: Option<Program>,
    pub cpus: CpuSet,
    /// The owner's fd of a container's provisional root.
    pub root: Option<i32>,
    /// The owner's fd of the receiving end of the [inbox](crate::inbox).
    pub inbox: i32,
}

impl NamesDescriptors for Begin {
    fn descriptors(&self) -> Vec<RawFd> {
        self.root.into_iter().chain([self.inbox]).collect()
    }
}

/// All later messages to PID 1.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Start the job's main process.
    Spawn(Spawn),
    /// Start an auxiliary process, or an added container. The number is the owner's fd of a pipe for its wait status.
    SpawnAuxiliary(Spawn, i32),
    /// Start the subreaper. The number is the owner's fd of a socket for [`SubreaperRequest`]s.
    Subreaper(i32),
    /// Take over a restored job whose processes are still stopped, or the subreaper's main process.
    Adopt(Root, Vec<Watch>),
    /// Reap exited children, and list the auxiliary ones among the others.
    Auxiliaries,
    /// Report the state of the main process.
    Root,
    /// Kill all processes of the job.
    Kill,
    /// Prepare init's mount namespace for further containers.
    OpenHub,
    /// Enter a new cgroup namespace, and mount its root.
    MountCgroup,
}

impl NamesDescriptors for Request {
    fn descriptors(&self) -> Vec<RawFd> {
        match self {
            Request::Spawn(spawn) => spawn.descriptors().collect(),
            Request::SpawnAuxiliary(spawn, status) => spawn.descriptors().chain([*status]).collect(),
            Request::Subreaper(socket) => vec![*socket],
            Request::Adopt(_, watches) => watches.iter().map(|watch| watch.status).collect(),
            Request::Auxiliaries | Request::Root | Request::Kill | Request::OpenHub | Request::MountCgroup => {
                Vec::new()
            }
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Spawn {
    pub argv: Vec<serde_bytes::ByteBuf>,
    pub env: Vec<(serde_bytes::ByteBuf, serde_bytes::ByteBuf)>,
    pub cwd: serde_bytes::ByteBuf,
    pub identity: Identity,
    /// File descriptor numbers in the sandbox's owner.
    pub stdio: [i32; 3],
    /// Whether standard input becomes the controlling terminal.
    pub terminal: bool,
    pub placement: Placement,
    pub limits: Box<ResourceLimits>,
    pub oom_score_adjust: Option<i32>,
    /// A seccomp filter, in addition to init's own.
    pub filter: Option<Program>,
}

impl Spawn {
    /// Describes a program. Its standard streams must stay open until it has started.
    pub fn new(
        launch: &Launch,
        identity: Identity,
        terminal: bool,
        placement: Placement,
        ContainerEntry { limits, oom_score_adjust, filter, .. }: ContainerEntry,
    ) -> Spawn {
        let bytes = |text: &OsStr| serde_bytes::ByteBuf::from(text.as_bytes());
        Spawn {
            argv: launch.argv.iter().map(|word| bytes(word)).collect(),
            env: launch.env.iter().map(|(name, value)| (bytes(name), bytes(value))).collect(),
            cwd: bytes(launch.cwd.as_os_str()),
            identity,
            stdio: launch.stdio.each_ref().map(AsRawFd::as_raw_fd),
            terminal,
            placement,
            limits: Box::new(limits),
            oom_score_adjust,
            filter,
        }
    }

    pub fn options(&self, filters: &mut Filters) -> LaunchOptions {
        let filter = self.filter.as_ref().map(|filter| filters.keep(filter));
        LaunchOptions {
            controlling_terminal: self.terminal,
            limits: *self.limits,
            filter,
            oom_score_adjust: self.oom_score_adjust,
            ..LaunchOptions::default()
        }
    }

    fn descriptors(&self) -> impl Iterator<Item = RawFd> {
        self.stdio.iter().chain(&self.placement.cgroup).copied()
    }

    /// The program with its standard streams.
    pub fn into_launch(self, attachments: &mut Attachments) -> io::Result<(Launch, Identity)> {
        let [input, output, error] = self.stdio.map(|number| attachments.take(number));
        let text = |bytes: serde_bytes::ByteBuf| OsString::from_vec(bytes.into_vec());
        let launch = Launch {
            argv: self.argv.into_iter().map(text).collect(),
            env: self.env.into_iter().map(|(name, value)| (text(name), text(value))).collect(),
            cwd: text(self.cwd).into(),
            stdio: [input?, output?, error?],
        };
        Ok((launch, self.identity))
    }
}

/// The distinct filters with which programs were started. [`LaunchOptions`] needs them to live forever.
#[derive(Debug, Default)]
pub(crate) struct Filters(Vec<&'static Program>);

impl Filters {
    fn keep(&mut self, filter: &Program) -> &'static Program {
        self.0.iter().copied().find(|known| *known == filter).unwrap_or_else(|| {
            let kept: &Program = Box::leak(Box::new(filter.clone()));
            self.0.push(kept);
            kept
        })
    }
}

/// The messages to the subreaper.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum SubreaperRequest {
    /// Start a main process, which inherits these further fds of the owner.
    Spawn(Box<Spawn>, Vec<i32>),
    /// Reap exited children.
    Reap,
}

impl NamesDescriptors for SubreaperRequest {
    fn descriptors(&self) -> Vec<RawFd> {
        match self {
            SubreaperRequest::Spawn(spawn, further) => spawn.descriptors().chain(further.iter().copied()).collect(),
            SubreaperRequest::Reap => Vec::new(),
        }
    }
}

/// The subreaper's responses.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum SubreaperReply {
    /// The PID in the job, or the errno.
    Spawned(Result<i32, i32>),
    Reaped {
        root: Option<Root>,
        has_children: bool,
    },
}

/// A restored auxiliary process whose exit init has to report.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Watch {
    pub pid: i32,
    /// The owner's fd of a pipe for its wait status.
    pub status: i32,
    /// Whether it is the PID 1 of an added container.
    pub is_container: bool,
}

/// Sent by the launcher, by PID 1 after its setup, and in response to each request.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Reply {
    /// PID 1 was started, and has this host PID.
    Started {
        pid: i32,
    },
    /// PID 1 is ready. `listener` and `inbox` are its fd numbers for the seccomp listener and the inbox.
    Ready {
        listener: Option<i32>,
        inbox: i32,
        /// Where the job's mounts are.
        #[serde(default)]
        mount_points: Vec<PathBuf>,
    },
    /// The program was started, and has this PID in the job.
    Spawned {
        pid: i32,
    },
    Adopted,
    /// The PIDs of init's auxiliary children.
    Auxiliaries(Vec<u32>),
    /// The state of the main process; `None` if no job was started or all its processes have exited.
    Root(Option<Root>),
    Killed,
    Configured,
    /// Something failed.
    Failed {
        what: String,
        errno: Option<i32>,
    },
}

/// An unsolicited message on the event socket.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Notice {
    RootExited { status: ExitStatus },
    JobEmpty,
}
