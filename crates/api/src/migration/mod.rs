//! The options, obstacles and events of a migration, and the plan for the job's files.

pub(crate) mod downtime_cause;
pub(crate) mod figures;
pub(crate) mod history;
pub(crate) mod limits;
pub(crate) mod locks;
pub(crate) mod summary;

use std::ffi::OsString;
use std::fmt;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::migration::figures::{Prediction, Rates};
use crate::migration::limits::RequestedLimits;
use crate::migration::summary::MigrationSummary;
use crate::process::job::SocketPlacement;
use crate::wire::base64_bytes;
use crate::wire::reply::ApiError;

/// The options of a migration. `ship`, `volumes`, `close_sockets` and `tcp` become part of the job's record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MigrationOptions {
    /// Whether the job's sockets migrate with it.
    pub sockets: SocketPlacement,
    /// See [`crate::JobStorage::ship`].
    pub ship: bool,
    /// Absolute paths of directories on the source that become volumes of the job.
    pub volumes: Vec<String>,
    /// See [`crate::JobStorage::close_sockets`].
    pub close_sockets: Vec<String>,
    /// See [`crate::JobStorage::ignore_file_identity`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ignore_file_identity: bool,
    /// See [`crate::JobStorage::allow_lock_gap`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allow_lock_gap: bool,
    /// The job's TCP engine from this migration on, instead of its current one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tcp: Option<crate::TcpEngine>,
    /// The limits that override the defaults of the source node.
    pub limits: RequestedLimits,
    /// For the history only.
    pub initiator: crate::Initiator,
    /// For the history only: the user whose command started the migration. The daemon that gets the command sets it.
    pub user: Option<String>,
}

/// A reason why a migration was refused or aborted.
///
/// Each layer has its own enum of obstacles; this is their common form in messages. Programs must branch on the fields,
/// never on the text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Obstacle {
    /// Its kind, as a stable name in snake case.
    pub code: String,
    /// The cause.
    pub message: String,
    /// How to remove the obstacle; `None` if the job can only be restarted on another node.
    pub remedy: Option<String>,
    /// Whether the same command can succeed a moment later.
    pub transient: bool,
    /// The target's name, if the obstacle is specific to that target.
    pub target: Option<String>,
}

impl Obstacle {
    /// The code of a migration that was cancelled.
    pub const CANCELLED: &str = "cancelled";
    /// The code of a migration that exceeded [`crate::MigrationLimits::timeout`].
    pub const TIME_LIMIT: &str = "time_limit";
    /// The code of a migration that would exceed [`crate::MigrationLimits::max_downtime`].
    pub const DOWNTIME_LIMIT: &str = "downtime_limit";
    /// The code of a job that can't migrate again until its last post-copy migration has ended.
    pub const POST_COPY_PENDING: &str = "post_copy_pending";

    /// The obstacle of a migration that was cancelled.
    pub fn cancelled() -> Self {
        Self::new(Self::CANCELLED, "it was cancelled")
    }

    /// The obstacle of a migration that did not finish within `timeout`.
    pub fn time_limit(timeout: std::time::Duration) -> Self {
        Self::new(Self::TIME_LIMIT, format!("it did not finish within its time limit of {timeout:?}"))
            .remedy("allow more time or bandwidth; `migd move --dry-run` predicts the duration".to_owned())
    }

    /// A permanent obstacle for any target, without a remedy.
    pub fn new(code: &str, message: impl Into<String>) -> Self {
        Self { code: code.to_owned(), message: message.into(), remedy: None, transient: false, target: None }
    }

    /// Sets the remedy.
    #[must_use]
    pub fn remedy(self, remedy: impl Into<Option<String>>) -> Self {
        Self { remedy: remedy.into(), ..self }
    }

    /// Sets whether the obstacle is transient.
    #[must_use]
    pub fn transient(self, transient: bool) -> Self {
        Self { transient, ..self }
    }

    /// Marks the obstacle as specific to this target.
    #[must_use]
    pub fn at(self, target: &str) -> Self {
        Self { target: Some(target.to_owned()), ..self }
    }
}

/// The one-line form used in lists of reasons.
impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.remedy, self.transient) {
            (_, true) => write!(f, "{}; try again", self.message),
            (Some(remedy), false) => write!(f, "{}; remedy: {remedy}", self.message),
            (None, false) => f.write_str(&self.message),
        }
    }
}

/// Whether there are obstacles and all are transient, so that a retry may succeed.
pub fn are_transient(obstacles: &[Obstacle]) -> bool {
    !obstacles.is_empty() && obstacles.iter().all(|obstacle| obstacle.transient)
}

/// An event during a migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MigrationEvent {
    /// The migration is in progress.
    Progress {
        /// The current phase.
        phase: String,
        /// The round, from 1.
        round: Option<u32>,
        /// Bytes sent so far.
        bytes: u64,
        /// Total bytes expected, if known.
        total_bytes: Option<u64>,
        /// Information for the user, one sentence each.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        notes: Vec<String>,
        /// The current rates.
        #[serde(default)]
        rates: Box<Rates>,
    },
    /// The migration has finished. Last event of the stream.
    Done(MigrationOutcome),
    /// The migration could not be attempted, or its outcome is unknown. Last event of the stream.
    Failed(ApiError),
}

impl MigrationEvent {
    /// The phase in which the job runs on the target while pages are still on the source.
    pub const POST_COPY: &str = "post-copy";

    /// Progress without notes or rates.
    pub fn progress(phase: &str, round: Option<u32>, bytes: u64, total_bytes: Option<u64>) -> Self {
        Self::Progress { phase: phase.to_owned(), round, bytes, total_bytes, notes: Vec::new(), rates: Box::default() }
    }

    /// Sets the rates of a progress event.
    #[must_use]
    pub fn with_rates(mut self, current: Rates) -> Self {
        if let Self::Progress { rates, .. } = &mut self {
            **rates = current;
        }
        self
    }

    /// Sets the notes of a progress event.
    #[must_use]
    pub fn with_notes(mut self, new: Vec<String>) -> Self {
        if let Self::Progress { notes, .. } = &mut self {
            *notes = new;
        }
        self
    }
}

/// The outcome of a migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MigrationOutcome {
    /// The job runs on the target.
    Moved(Box<MigrationSummary>),
    /// Refused before the pause; the job was not disturbed.
    Refused {
        /// The obstacles, one sentence each.
        reasons: Vec<String>,
        /// The obstacles.
        #[serde(default)]
        obstacles: Vec<Obstacle>,
    },
    /// Aborted; the job is still running on the source.
    Aborted {
        /// The phase that failed.
        phase: String,
        /// The obstacles in one sentence.
        reason: String,
        /// The obstacles.
        #[serde(default)]
        obstacles: Vec<Obstacle>,
    },
}

impl MigrationOutcome {
    /// A refusal.
    pub fn refused(obstacles: Vec<Obstacle>) -> Self {
        Self::Refused { reasons: obstacles.iter().map(ToString::to_string).collect(), obstacles }
    }

    /// An abort.
    pub fn aborted(phase: &str, obstacles: Vec<Obstacle>) -> Self {
        let reason = obstacles.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
        Self::Aborted { phase: phase.to_owned(), reason, obstacles }
    }

    /// The reasons why the job was not migrated; empty if it was.
    pub fn obstacles(&self) -> &[Obstacle] {
        match self {
            Self::Moved(_) => &[],
            Self::Refused { obstacles, .. } | Self::Aborted { obstacles, .. } => obstacles,
        }
    }
}

/// The result of a migration's dry run on both nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MigrationCheck {
    /// The job's name.
    pub job: String,
    /// The source.
    pub from: String,
    /// The target.
    pub to: String,
    /// The reasons why the migration would be refused; empty if it would proceed.
    pub obstacles: Vec<Obstacle>,
    /// Memory in use by the job, in bytes.
    pub memory_bytes: u64,
    /// Disk space that the job's files would need on the target, in bytes.
    pub disk_bytes: u64,
    /// Information for the user, one sentence each.
    pub notes: Vec<String>,
    /// The expected course of the migration; `None` if it would be refused.
    pub prediction: Option<Prediction>,
}

/// An absolute path, which need not be UTF-8.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FilePath(pub PathBuf);

impl From<PathBuf> for FilePath {
    fn from(path: PathBuf) -> Self {
        Self(path)
    }
}

impl std::ops::Deref for FilePath {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.0
    }
}

impl Serialize for FilePath {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        base64_bytes::serialize(self.0.as_os_str().as_bytes(), serializer)
    }
}

impl<'de> Deserialize<'de> for FilePath {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self(OsString::from_vec(base64_bytes::deserialize(deserializer)?).into()))
    }
}

/// A file on the node that a job depends on.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct HeldFile {
    /// Its path as the job sees it.
    pub path: FilePath,
    /// How the job uses it.
    pub usage: Usage,
}

impl HeldFile {
    /// A file with this path and usage.
    pub fn new(path: PathBuf, usage: Usage) -> Self {
        Self { path: path.into(), usage }
    }
}

/// How a job uses a file. Later variants place stricter requirements on the target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Usage {
    /// A directory in which the restore creates something.
    Parent,
    /// A working directory or a root directory.
    WorkingDirectory,
    /// A program or library that the shims compare themselves. Its pages are sent if the target's file differs.
    Library,
    /// Any other file that is mapped and can't be written through the mapping. Its pages can also be sent.
    Mapped,
    /// Watched with inotify.
    Watched,
    /// An open directory.
    Directory,
    /// An open directory that has been partially read.
    HalfReadDirectory,
    /// A directory in which the dump creates a hard link to a deleted file.
    HardLink,
    /// An open FIFO.
    Fifo,
    /// The name of a bound Unix socket.
    Socket,
    /// Open for reading.
    Read,
    /// The job's standard output or error is appended to the file.
    Output,
    /// Open for appending only.
    Append,
    /// Open for writing, or mapped shared and writable.
    Write,
}

/// The purpose of an additional connection between the two shims of a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Channel {
    /// Memory that is copied in parallel with the migration's own connection.
    Bulk,
    /// Post-copy page requests and their responses.
    Pages,
}

/// A shim's description of its running job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Survey {
    /// The obstacles that apply to every target.
    pub obstacles: Vec<Obstacle>,
    /// The files that it depends on.
    pub files: Vec<HeldFile>,
    /// The job's requirements on a target: a packed `checkpoint::Offer`.
    #[serde(with = "base64_bytes")]
    pub offer: Vec<u8>,
    /// Its memory in bytes.
    pub memory_bytes: u64,
    /// The part of that memory that its TCP connections hold.
    pub socket_memory_bytes: u64,
    /// Whether the shim applies [`crate::MigrationLimits`], and can predict and cancel a migration.
    pub applies_limits: bool,
    /// Whether the job has published ports, access rules or translated connections.
    pub has_network_rules: bool,
    /// Whether the job has published ports or translated connections.
    pub needs_gateway: bool,
    /// Whether commands of `migd exec` are connected to their clients.
    pub has_exec: bool,
    /// From a shim of release 0.5: the state of its processes that a migration changes, one sentence each.
    pub process_warnings: Vec<String>,
    /// The obstacles that apply only if the migration switches its TCP engine.
    pub switch_obstacles: Vec<Obstacle>,
    /// The named files on which it holds locks.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub locks: Vec<crate::LockedFile>,
}

/// The daemons' plan for making a job's files available on the target.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FilePlan {
    /// Directories whose whole content will be available on the target.
    pub covered: Vec<FilePath>,
    /// Directories and files that are being copied, and so change on the target until the last round.
    pub copied: Vec<FilePath>,
    /// Directories in which the job has written other files that are copied. Any file there may change likewise.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub changing: Vec<FilePath>,
    /// Directories and files that the target shares through a network file system.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub on_network: Vec<FilePath>,
    /// See [`crate::JobStorage::allow_lock_gap`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allows_lock_gap: bool,
    /// Files that the plan already accounts for.
    pub settled: Vec<HeldFile>,
    /// Mapped files that differ at the target, whose pages are to be sent.
    pub differing: Vec<FilePath>,
    /// Whether the daemon must run a last round during the pause, even if there are no unplanned files.
    pub has_last_round: bool,
    /// The position in the job's record of files up to which the plan accounts for it. Later changes need a last round too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub record_cursor: Option<u64>,
    /// Whether files that are open for writing must be settled even in the covered directories.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub checks_identity: bool,
    /// The files that are or may become SQLite databases. The job must go on seeing their numbers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub databases: Vec<Database>,
    /// The component that checks the files outside the covered directories.
    pub checker: Checker,
    /// See [`crate::JobStorage::close_sockets`].
    pub close_sockets: Vec<String>,
}

/// See [`FilePlan::databases`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Database {
    /// Its device and inode number on the source.
    pub number: (u64, u64),
    /// Whether the migration must fail if a process can't go on seeing them.
    pub is_required: bool,
}

/// The component that checks that the target has a job's files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Checker {
    /// The target's shim, using the offer.
    #[default]
    Shim,
    /// The daemons.
    Daemons,
    /// The target's shim and daemon, when a checkpoint is restored. The source's shim reports all files to its daemon
    /// with [`crate::request::LateFiles`].
    Restore,
}

impl FilePlan {
    /// Whether the target gets a copy of a file.
    pub fn copies(&self, path: &Path) -> bool {
        self.copied.iter().any(|copied| path.starts_with(&copied.0))
    }

    /// Whether the target shares a file through a network file system, whose server may be the source.
    pub fn is_on_network(&self, path: &Path) -> bool {
        self.on_network.iter().any(|shared| path.starts_with(&shared.0))
    }

    /// Whether a path is in a covered directory.
    pub fn covers(&self, path: &Path) -> bool {
        self.covered.iter().any(|directory| path.starts_with(&directory.0))
    }
}
