//! The file transfer protocol of release 0.2 (`migd move --ship`), for nodes that still run that release.
//!
//! [`crate::transfer`] supersedes it. This protocol treats equal inode numbers and ctimes as proof of shared storage,
//! although cloned disks have them too.

pub mod blocks;
pub mod copies;
pub mod protocol;
mod receiver;
mod sender;

pub use receiver::receive;
pub use sender::{Sender, Shipped, is_shared};

use std::io;
use std::path::PathBuf;

/// Why a transfer failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The receiver has different data that must not be overwritten, or has reported a failure.
    #[error("{0}")]
    Refused(String),
    /// A file can't be read or written.
    #[error("{}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// The connection broke.
    #[error("the connection for the job's files broke: {0}")]
    Connection(#[source] io::Error),
}

impl Error {
    /// Returns a function that adds `path` to an I/O error.
    pub(crate) fn at(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Error {
        let path = path.into();
        move |source| Error::File { path, source }
    }
}
