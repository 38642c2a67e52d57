//! Tar streams between a client and a daemon: `migd volume export` and `import`, `migd cp`, and the volumes of a
//! checkpoint.
//!
//! The reply to an [`ArchiveRequest`] passes a Unix stream socket that leads to the node with the files. It carries
//! frames: a byte that tells data from an [`ArchiveEvent`], a 32-bit big-endian length, and that many bytes. The daemon's
//! last frame is [`ArchiveEvent::Done`] or [`ArchiveEvent::Failed`]. A client sends only data, only after
//! [`ArchiveEvent::Ready`], and ends it with an empty frame. So a broken connection never looks like a complete stream.
//!
//! All functions block.

use std::io::{self, Read, Write};

use cluster_addr::VolumeRecord;
use serde::{Deserialize, Serialize};

use crate::jobs::storage::StorageSnapshot;
use crate::migration::FilePath;
use crate::wire::frame;
use crate::wire::reply::ApiError;

/// The maximum size of a frame's content.
pub const FRAME_MAX: usize = 4 << 20;

const DATA: u8 = b'd';
const EVENT: u8 = b'e';

/// An operation with a tar stream. Jobs and volumes are given as on the command line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ArchiveRequest {
    /// Sends volumes as of one point in time.
    Export {
        /// One volume, or several that one node has and at most one job uses.
        volumes: Vec<String>,
    },
    /// Receives the content of a volume.
    Import {
        /// The volume, or the name of a new one.
        volume: String,
        /// The volume to take from an archive of several; by default that with the same name.
        from: Option<String>,
        /// The size of a managed volume's file system; by default the present one.
        size_bytes: Option<u64>,
        /// Whether the volume's present data may be set aside.
        replace: bool,
    },
    /// Sends a file or directory of a running job.
    CopyOut {
        job: String,
        /// The path in the job.
        path: FilePath,
        /// Whether a symbolic link at that path is followed.
        follow_link: bool,
    },
    /// Receives files for a running job.
    CopyIn {
        job: String,
        /// The destination in the job.
        path: FilePath,
        /// Whether the archive is the user's own, rather than that of one file or directory.
        extract: bool,
        /// Whether the files keep their owners and extended attributes.
        preserve: bool,
    },
    /// Sends a job's volumes as of its next checkpoint. The client begins that after [`ArchiveEvent::Ready`], and sends
    /// an empty frame when it has succeeded.
    SaveVolumes { job: String },
    /// Provides a volume of a checkpoint with the content that it had then. It asks for the checkpoint's archive only if
    /// the cluster has no such volume.
    RestoreVolume {
        /// The node that is to have it; by default the one that receives the request.
        node: Option<String>,
        /// The ID of the checkpoint's cluster.
        cluster: String,
        /// The job's full ID.
        job: String,
        /// The state of the job's files.
        snapshot: Box<StorageSnapshot>,
        /// The index of the volume's mount.
        mount: usize,
    },
}

/// A message from the daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ArchiveEvent {
    /// The daemon waits for the client's data.
    Ready,
    /// The node copies the volumes of a running job, to get one point in time.
    Copying {
        /// The bytes copied so far.
        bytes: u64,
        /// An estimate of all bytes.
        total_bytes: u64,
    },
    /// The stream that follows has about this many bytes.
    Size(u64),
    /// A remark for the user.
    Note(String),
    /// The operation has succeeded.
    Done(Box<ArchiveOutcome>),
    /// The operation has failed.
    Failed(ApiError),
}

/// The result of an [`ArchiveRequest`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ArchiveOutcome {
    /// The node that has the files.
    pub node: String,
    /// The volumes that were sent, imported or restored.
    pub volumes: Vec<VolumeRecord>,
    /// How long their job was paused, in microseconds.
    pub downtime_us: Option<u64>,
}

/// Sends data in one frame, or in several if it exceeds [`FRAME_MAX`]. No data is the end of the client's stream.
///
/// # Errors
/// As write(2).
pub fn send_data(socket: &mut dyn Write, data: &[u8]) -> io::Result<()> {
    match data {
        [] => send(socket, DATA, data),
        _ => data.chunks(FRAME_MAX).try_for_each(|part| send(socket, DATA, part)),
    }
}

/// Sends an event.
///
/// # Errors
/// As write(2).
pub fn send_event(socket: &mut dyn Write, event: &ArchiveEvent) -> io::Result<()> {
    send(socket, EVENT, &host::json::to_vec(event)?)
}

/// Receives a frame: an event, or else the new content of `data`.
///
/// # Errors
/// As read(2); [`io::ErrorKind::UnexpectedEof`] if the connection is closed.
pub fn receive(socket: &mut dyn Read, data: &mut Vec<u8>) -> io::Result<Option<ArchiveEvent>> {
    let mut header = [0; 5];
    socket.read_exact(&mut header)?;
    let [kind, length @ ..] = header;
    let length = usize::try_from(u32::from_be_bytes(length)).ok().filter(|length| *length <= FRAME_MAX);
    let length = length.filter(|_| [DATA, EVENT].contains(&kind)).ok_or(io::ErrorKind::InvalidData)?;
    if length > data.len() {
        // Unlike `resize`, this doesn't write the zeros.
        *data = vec![0; length];
    }
    data.truncate(length);
    socket.read_exact(data)?;
    (kind == EVENT).then(|| frame::decode(&std::mem::take(data))).transpose()
}

fn send(socket: &mut dyn Write, kind: u8, content: &[u8]) -> io::Result<()> {
    let [a, b, c, d] = u32::try_from(content.len()).map_err(io::Error::other)?.to_be_bytes();
    socket.write_all(&[kind, a, b, c, d])?;
    socket.write_all(content)
}
