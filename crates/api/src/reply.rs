//! The reply to a request, and the error that it may carry.

use std::fmt;

use host::cgroups::UnsupportedLimits;
use serde::{Deserialize, Serialize};

/// Kind of a failure, for programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorKind {
    /// No such job or node.
    NotFound,
    /// More than one job matches.
    Ambiguous,
    /// The name is taken, or the job is not in a state for this.
    Conflict,
    /// Another node, the directory or the shim does not answer.
    Unavailable,
    /// The request makes no sense.
    Invalid,
    /// The program to run does not exist.
    NoSuchProgram,
    /// The program to run can't be executed.
    NotExecutable,
    /// Anything else.
    Internal,
}

/// A failure that the user sees.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    /// Kind.
    pub kind: ErrorKind,
    /// What happened, to which job: one sentence without a full stop.
    pub message: String,
    /// What the user can do about the failure.
    pub hint: Option<String>,
}

impl ApiError {
    /// An error without a hint.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), hint: None }
    }

    /// An internal error from anything that can be shown.
    pub fn internal(error: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Internal, error.to_string())
    }

    /// The message and the hint in one sentence, for where there is one string.
    pub fn full_message(&self) -> String {
        match &self.hint {
            Some(hint) => format!("{}; {hint}", self.message),
            None => self.message.clone(),
        }
    }

    /// Adds a hint: what the user can do.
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

/// How a request ended.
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
