//! Migrations: their options, their obstacles, and what daemon and shim agree on about a job's files.

use std::ffi::OsString;
use std::fmt;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use identity::{Fingerprint, LinkKey};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::base64_bytes;
use crate::job::{NodeAddress, SocketPlacement};
use crate::move_progress::MoveSummary;
use crate::reply::ApiError;

/// The options of a migration. All but `sockets` become part of the job's record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct MigrationOptions {
    /// Where the job's sockets are to be.
    pub sockets: SocketPlacement,
    /// See [`crate::JobStorage::ship`].
    pub ship: bool,
    /// Directories of the job's node that become its volumes, by absolute paths.
    pub volumes: Vec<String>,
    /// See [`crate::JobStorage::close_sockets`].
    pub close_sockets: Vec<String>,
}

impl MigrationOptions {
    /// No option but the place of the sockets.
    pub fn with_sockets(sockets: SocketPlacement) -> Self {
        Self { sockets, ..Self::default() }
    }

    /// `--ship` with these volumes.
    pub fn shipping(volumes: Vec<String>) -> Self {
        Self { ship: true, volumes, ..Self::default() }
    }

    /// Whether every release knows these options.
    pub fn are_basic(&self) -> bool {
        *self == Self::with_sockets(self.sockets)
    }
}

/// Something that prevents a migration or has aborted one.
///
/// Each layer has an enum of its own obstacles; this is their common form in messages. Programs branch on the fields, never on the text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Obstacle {
    /// Its kind, as a stable name in snake case.
    pub code: String,
    /// The cause.
    pub message: String,
    /// What helps, if anything does but restarting the job elsewhere.
    pub remedy: Option<String>,
    /// Whether the same command can succeed a moment later.
    pub transient: bool,
    /// The target, if another one may not have this obstacle.
    pub target: Option<String>,
}

impl Obstacle {
    /// A lasting obstacle for any target, without a remedy.
    pub fn new(code: &str, message: impl Into<String>) -> Self {
        Self { code: code.to_owned(), message: message.into(), remedy: None, transient: false, target: None }
    }

    /// Sets the remedy.
    #[must_use]
    pub fn remedy(self, remedy: impl Into<Option<String>>) -> Self {
        Self { remedy: remedy.into(), ..self }
    }

    /// Sets whether it passes.
    #[must_use]
    pub fn transient(self, transient: bool) -> Self {
        Self { transient, ..self }
    }

    /// Says that it concerns this target.
    #[must_use]
    pub fn at(self, target: &str) -> Self {
        Self { target: Some(target.to_owned()), ..self }
    }
}

/// In one line, as the lists of reasons have it. Earlier releases look for the words around the remedy.
impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.remedy, self.transient) {
            (_, true) => write!(f, "{}; try again", self.message),
            (Some(remedy), false) => write!(f, "{}; remedy: {remedy}", self.message),
            (None, false) => f.write_str(&self.message),
        }
    }
}

/// Whether trying again can help against all of these obstacles.
pub fn are_transient(obstacles: &[Obstacle]) -> bool {
    !obstacles.is_empty() && obstacles.iter().all(|obstacle| obstacle.transient)
}

/// A [`crate::MoveEvent`] with further fields. Either decodes as the other, so all releases understand each other's streams.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum MigrationEvent {
    /// The migration is in progress.
    Progress {
        /// The present phase.
        phase: String,
        /// The round, from 1.
        round: Option<u32>,
        /// Bytes sent so far.
        bytes: u64,
        /// Bytes expected in all, when known.
        total_bytes: Option<u64>,
        /// What the user should know, one sentence each.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        notes: Vec<String>,
    },
    /// The migration has ended. Ends the stream.
    Done(MigrationOutcome),
    /// It could not be carried out, or its outcome is unknown. Ends the stream.
    Failed(ApiError),
}

impl MigrationEvent {
    /// Progress without notes.
    pub fn progress(phase: &str, round: Option<u32>, bytes: u64, total_bytes: Option<u64>) -> Self {
        Self::Progress { phase: phase.to_owned(), round, bytes, total_bytes, notes: Vec::new() }
    }
}

/// A [`crate::MoveOutcome`] with typed obstacles, which earlier releases don't send.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum MigrationOutcome {
    /// The job runs on the target.
    Moved(MoveSummary),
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

    /// Why the job has not moved.
    pub fn obstacles(&self) -> &[Obstacle] {
        match self {
            Self::Moved(_) => &[],
            Self::Refused { obstacles, .. } | Self::Aborted { obstacles, .. } => obstacles,
        }
    }
}

/// What a migration would do, by the word of both nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct MigrationCheck {
    /// The job's name.
    pub job: String,
    /// The source.
    pub from: String,
    /// The target.
    pub to: String,
    /// Why it would be refused; empty if it wouldn't.
    pub obstacles: Vec<Obstacle>,
    /// Memory in use by the job, in bytes.
    pub memory_bytes: u64,
    /// Bytes by which the job's files would fill the target's disks.
    pub disk_bytes: u64,
    /// What the user should know, one sentence each.
    pub notes: Vec<String>,
}

/// An absolute path, which need not be UTF-8.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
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

/// A file of the node that a job depends on.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HeldFile {
    /// Its path in the job.
    pub path: FilePath,
    /// How the job uses it.
    pub usage: Usage,
}

impl HeldFile {
    /// See the fields.
    pub fn new(path: PathBuf, usage: Usage) -> Self {
        Self { path: path.into(), usage }
    }
}

/// How a job uses a file. Of several usages of one file, the last in this order asks the most of a target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Usage {
    /// A directory in which the restore creates something.
    Parent,
    /// A working directory or a root directory.
    WorkingDirectory,
    /// A program or library that the shims compare themselves. Its pages are sent if the target's file differs.
    Library,
    /// Any other file that is mapped and can't be written through the mapping. Its pages can be sent too.
    Mapped,
    /// Watched with inotify.
    Watched,
    /// An open directory.
    Directory,
    /// An open directory that is read in part.
    HalfReadDirectory,
    /// A directory in which the dump creates a hard link to a deleted file.
    HardLink,
    /// An open FIFO.
    Fifo,
    /// The name of a bound Unix socket.
    Socket,
    /// Open for reading.
    Read,
    /// Standard output or error that is appended to it.
    Output,
    /// Open for appending only.
    Append,
    /// Open for writing, or mapped shared and writable.
    Write,
}

/// Requests to the shim of a job that is about to migrate. A shim of an earlier release closes the connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DepartureRequest {
    /// `Reply<Survey>`. Of the plan only `covered` and `close_sockets` count.
    Survey(FilePlan),
    /// As [`crate::ShimRequest::MoveOut`], with a plan. Once the job is paused, the shim sends
    /// [`crate::DaemonRequest::LastFiles`] if the plan has a last round, and [`crate::DaemonRequest::LateFiles`] for files that the plan
    /// lacks.
    Depart {
        /// The target.
        target: NodeAddress,
        /// The epoch at which this node owns the job.
        epoch: u64,
        /// Where the job's sockets are to be.
        sockets: SocketPlacement,
        /// The plan.
        plan: FilePlan,
        /// The key of the connection, and the node at its other end.
        link: (Option<LinkKey>, Option<Fingerprint>),
    },
}

/// A shim's description of its running job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Survey {
    /// What keeps the job from any target.
    pub obstacles: Vec<Obstacle>,
    /// The files that it depends on.
    pub files: Vec<HeldFile>,
    /// What it needs of a target's machine: a packed `checkpoint::Offer`.
    #[serde(with = "base64_bytes")]
    pub offer: Vec<u8>,
    /// Its memory in bytes.
    pub memory_bytes: u64,
}

/// What the daemons have arranged for a job's files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct FilePlan {
    /// Directories of which everything will be at the target.
    pub covered: Vec<FilePath>,
    /// Directories and files that change at the target until the last round.
    pub copied: Vec<FilePath>,
    /// Files outside the covered directories that are taken care of.
    pub settled: Vec<HeldFile>,
    /// Mapped files that differ at the target, whose pages are to be sent.
    pub differing: Vec<FilePath>,
    /// Whether the daemon has work to do in the pause in any case.
    pub has_last_round: bool,
    /// Who checks the files outside the covered directories.
    pub checker: Checker,
    /// See [`crate::JobStorage::close_sockets`].
    pub close_sockets: Vec<String>,
}

/// Who checks that a target has a job's files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Checker {
    /// The target's shim, by the offer, as in earlier releases.
    #[default]
    Shim,
    /// The daemons.
    Daemons,
    /// The target's shim and its daemon when a checkpoint file is restored. The source's daemon gets all files as late ones.
    Restore,
}

impl FilePlan {
    /// Whether a path is in a covered directory.
    pub fn covers(&self, path: &Path) -> bool {
        self.covered.iter().any(|directory| path.starts_with(&directory.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MoveEvent, MoveOutcome};

    #[test]
    fn events_with_and_without_obstacles_decode_as_each_other() {
        let obstacle = Obstacle::new("no_space", "the disk is full").remedy("free space".to_owned());
        let typed = serde_json::to_vec(&MigrationEvent::Done(MigrationOutcome::refused(vec![obstacle]))).unwrap();
        let reasons = vec!["the disk is full; remedy: free space".to_owned()];
        let released = MoveEvent::Done(MoveOutcome::Refused { reasons: reasons.clone() });
        assert_eq!(serde_json::from_slice::<MoveEvent>(&typed).unwrap(), released);
        let untyped = MigrationEvent::Done(MigrationOutcome::Refused { reasons, obstacles: Vec::new() });
        assert_eq!(serde_json::from_slice::<MigrationEvent>(&serde_json::to_vec(&released).unwrap()).unwrap(), untyped);
    }
}
