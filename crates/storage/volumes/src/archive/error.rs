//! Errors of packing and unpacking.

use std::io;

/// Why a tree can't be packed or unpacked.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The stream can't be read or written.
    #[error(transparent)]
    Stream(io::Error),
    /// The archive is faulty, or doesn't fit its destination.
    #[error("{0}")]
    Invalid(String),
    /// The archive has several volumes, with these names, and none was chosen.
    #[error("the archive has the volumes {}", .0.join(", "))]
    SeveralVolumes(Vec<String>),
    /// A file can't be read or written.
    #[error("{path}: {cause}")]
    File {
        /// Its path, for messages.
        path: String,
        /// The error.
        cause: io::Error,
    },
}

impl ArchiveError {
    /// Whether a file system is full.
    pub fn lacks_space(&self) -> bool {
        use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull};
        matches!(self, Self::File { cause, .. } if matches!(cause.kind(), StorageFull | QuotaExceeded | FileTooLarge))
    }

    /// Says why the entry with this path can't be created.
    pub(super) fn of_entry(path: &[u8], why: &str) -> ArchiveError {
        Self::Invalid(format!("{}: {why}", shown(path)))
    }

    /// Classifies an error of `tar_reader`.
    pub(super) fn of_input(error: io::Error) -> ArchiveError {
        if error.kind() == io::ErrorKind::InvalidData { Self::Invalid(error.to_string()) } else { Self::Stream(error) }
    }
}

pub(super) type Result<T> = std::result::Result<T, ArchiveError>;

/// Adds the path to an error of a file.
pub(super) trait InFile<T> {
    fn in_file(self, path: &[u8]) -> Result<T>;
}

impl<T, E: Into<io::Error>> InFile<T> for std::result::Result<T, E> {
    fn in_file(self, path: &[u8]) -> Result<T> {
        self.map_err(|error| ArchiveError::File { path: shown(path), cause: error.into() })
    }
}

fn shown(path: &[u8]) -> String {
    tar_reader::display(if path.is_empty() { b"." } else { path })
}
