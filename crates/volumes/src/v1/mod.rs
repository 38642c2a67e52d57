//! The file transfer protocol of release 0.2 (`migd move --ship`), for nodes that still run that release.
//!
//! It takes equal inode numbers and times for proof of shared storage, which cloned disks have too, and is otherwise superseded by
//! [`crate::transfer`].

pub mod blocks;
pub mod copies;
pub mod protocol;
mod receiver;
mod sender;

pub use receiver::receive;
pub use sender::{Sender, Shipped, is_shared};

use std::io;
use std::path::PathBuf;

/// Why files can't be made the same.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The other side has something else, which is not to be lost.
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
    /// An error with the file that it is of.
    pub(crate) fn at(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Error {
        let path = path.into();
        move |source| Error::File { path, source }
    }
}
