//! The reply to a request, and the error that it may carry.

use std::fmt;

use host::cgroups::UnsupportedLimits;
use serde::{Deserialize, Serialize};

/// The machine-readable category of an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorKind {
    /// No such job or node.
    NotFound,
    /// More than one job matches.
    Ambiguous,
    /// The name is taken, or the job's state doesn't allow the operation.
    Conflict,
    /// Another node, the cluster store or the shim doesn't respond.
    Unavailable,
    /// The request is invalid.
    Invalid,
    /// The program to run does not exist.
    NoSuchProgram,
    /// The program to run can't be executed.
    NotExecutable,
    /// Anything else.
    Internal,
}

/// An error to show to the user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    /// The category.
    pub kind: ErrorKind,
    /// One sentence, without a full stop, that names the job and the cause.
    pub message: String,
    /// A remedy for the user.
    pub hint: Option<String>,
}

impl ApiError {
    /// An error without a hint.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), hint: None }
    }

    /// An internal error with the given error's message.
    pub fn internal(error: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Internal, error.to_string())
    }

    /// The message followed by the hint, as one string.
    pub fn full_message(&self) -> String {
        match &self.hint {
            Some(hint) => format!("{}; {hint}", self.message),
            None => self.message.clone(),
        }
    }

    /// Adds a remedy for the user.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }
}

impl From<UnsupportedLimits> for ApiError {
    fn from(error: UnsupportedLimits) -> Self {
        Self::new(ErrorKind::Unavailable, error.reason).hint(error.remedy)
    }
}

/// The result of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply<T> {
    /// The request succeeded.
    Ok(T),
    /// The request failed.
    Error(ApiError),
}

impl<T> From<Result<T, ApiError>> for Reply<T> {
    fn from(result: Result<T, ApiError>) -> Self {
        match result {
            Ok(value) => Reply::Ok(value),
            Err(error) => Reply::Error(error),
        }
    }
}

impl<T> From<Reply<T>> for Result<T, ApiError> {
    fn from(reply: Reply<T>) -> Self {
        match reply {
            Reply::Ok(value) => Ok(value),
            Reply::Error(error) => Err(error),
        }
    }
}
