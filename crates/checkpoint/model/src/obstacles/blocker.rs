//! A cause that prevents a migration, with the place in the job where it was found.

use std::fmt;

use crate::obstacles::cause::Cause;

/// One resource of one process that prevents a migration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Blocker {
    /// The PID of the process in the job; 1 for a resource of the job as a whole.
    pub pid: u32,
    /// The resource: "fd 7", "mapping 7f00-7f01 /dev/fuse", "process".
    pub what: String,
    /// Why it prevents the migration.
    pub cause: Cause,
}

impl Blocker {
    /// A blocker in a resource of a process.
    pub fn new(pid: u32, what: impl Into<String>, cause: Cause) -> Blocker {
        Blocker { pid, what: what.into(), cause }
    }

    /// A blocker in the process itself.
    pub fn process(pid: u32, cause: Cause) -> Blocker {
        Blocker::new(pid, "process", cause)
    }

    /// The message, followed by what the user can do about it.
    pub fn with_remedy(&self) -> String {
        match self.cause.remedy() {
            Some(remedy) => format!("{self}; {remedy}"),
            None if self.cause.is_transient() => format!("{self}; try again"),
            None => self.to_string(),
        }
    }
}

/// Formats the process, the resource and the cause, without a remedy.
impl fmt::Display for Blocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "process {}: {}: {}", self.pid, self.what, self.cause)
    }
}
