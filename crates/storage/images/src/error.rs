//! The crate's error, which the protocol can carry from a receiver to its sender.

use std::fmt::Display;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

/// The result of an operation on images.
pub type Result<T> = std::result::Result<T, Error>;

/// The class of an [`Error`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorKind {
    /// The image or file doesn't exist.
    NotFound,
    /// The reference or the image is malformed, corrupt, for another platform, or beyond a limit.
    Invalid,
    /// A job or a lease uses the image.
    InUse,
    /// The ID prefix matches several images.
    Ambiguous,
    /// Any other failure, such as an I/O error.
    #[serde(other)]
    Other,
}

/// Why an operation on images failed. The message includes the cause.
#[derive(Debug, Clone, thiserror::Error, Serialize, Deserialize)]
#[error("{message}")]
pub struct Error {
    kind: ErrorKind,
    message: String,
    #[serde(default)]
    hint: Option<String>,
}

impl Error {
    /// The class of the error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// A remedy, if one is known.
    pub fn hint(&self) -> Option<String> {
        self.hint.clone()
    }

    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Error {
        Error { kind, message: message.into(), hint: None }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Error {
        Error::new(ErrorKind::Invalid, message)
    }

    pub(crate) fn other(message: impl Into<String>) -> Error {
        Error::new(ErrorKind::Other, message)
    }

    pub(crate) fn with_hint(self, hint: impl Into<String>) -> Error {
        Error { hint: Some(hint.into()), ..self }
    }

    pub(crate) fn within(self, subject: impl Display) -> Error {
        Error { message: format!("{subject}: {}", self.message), ..self }
    }
}

/// Converts an I/O error, and says what failed.
pub(crate) trait Context<T>: Sized {
    fn context(self, subject: impl Display) -> Result<T>;

    fn at(self, path: &Path) -> Result<T> {
        self.context(path.display())
    }
}

impl<T, E: Into<io::Error>> Context<T> for std::result::Result<T, E> {
    fn context(self, subject: impl Display) -> Result<T> {
        self.map_err(|error| {
            let error = error.into();
            let message = format!("{subject}: {error}");
            match error.kind() {
                io::ErrorKind::InvalidData => Error::invalid(message),
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                    Error::other(message).with_hint("free some disk space, for example with `migd image prune --all`")
                }
                _ => Error::other(message),
            }
        })
    }
}

/// An I/O error that becomes [`ErrorKind::Invalid`].
pub(crate) fn invalid_data(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}
