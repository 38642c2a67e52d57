//! Copies the job's `/dev/shm` and other tmpfs mounts.

pub(crate) mod dump;
pub(crate) mod early;
pub(crate) mod restore;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

pub use checkpoint_sandbox::mounts::tmpfs::devices;

/// A tmpfs whose contents migrate with the job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferedTmpfs {
    /// Its mount point in the job.
    pub place: ByteBuf,
    /// `(major, minor)` of its device at the source.
    pub device: (u32, u32),
    /// The lowest inode numbers of its regular files, ascending.
    pub inodes: Vec<u64>,
}
