//! Errors of storage operations and transfers.

use std::io;
use std::path::PathBuf;

/// The two ends of a transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// The caller's node.
    Local,
    /// The node at the other end of the connection.
    Remote,
}

/// Why an operation on a tree failed.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// A file can't be read or written. Transient failures have the kind `ResourceBusy`.
    #[error("{}: {source}", path.display())]
    File {
        /// The node on which the error occurred.
        side: Side,
        /// The file.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// The connection broke, or the other side doesn't follow the protocol.
    #[error("the connection for the job's files broke: {0}")]
    Connection(#[source] io::Error),
    /// The transfer's [pacer](crate::transfer::Transfer::set_pacer) returned this error.
    #[error("{0}")]
    Cancelled(io::Error),
}

impl StorageError {
    /// Whether a retry can succeed.
    pub fn is_transient(&self) -> bool {
        match self {
            StorageError::File { source, .. } => {
                matches!(source.kind(), io::ErrorKind::ResourceBusy | io::ErrorKind::ExecutableFileBusy)
            }
            StorageError::Connection(error) => error.kind() != io::ErrorKind::InvalidData,
            StorageError::Cancelled(_) => false,
        }
    }

    pub(crate) fn unexpected() -> StorageError {
        StorageError::Connection(io::Error::new(io::ErrorKind::InvalidData, "unexpected message"))
    }
}

pub(crate) type Result<T> = std::result::Result<T, StorageError>;

/// Adds the path to an error of a local file.
pub(crate) trait At<T> {
    fn at(self, path: impl FnOnce() -> PathBuf) -> Result<T>;
}

impl<T, E: Into<io::Error>> At<T> for std::result::Result<T, E> {
    fn at(self, path: impl FnOnce() -> PathBuf) -> Result<T> {
        self.map_err(|error| StorageError::File { side: Side::Local, path: path(), source: error.into() })
    }
}

/// Creates a transient error.
pub(crate) fn busy(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::ResourceBusy, why)
}

/// Whether an error means that another process has removed or replaced the file, or a directory above it.
pub(crate) fn is_gone(error: &io::Error) -> bool {
    use rustix::io::Errno;
    matches!(Errno::from_io_error(error), Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::NXIO | Errno::STALE))
}
