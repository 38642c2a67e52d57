//! The seccomp profile of a job's programs.

use std::path::Path;

use seccomp_profile::Profile;
use serde::{Deserialize, Serialize};

/// The longest profile, in bytes of compact JSON. A job's definition must fit into a record of the store.
const PROFILE_BYTES_MAX: usize = 32 << 10;

/// The system calls that a job may make, apart from those that no job can.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Seccomp {
    /// All, whatever the node's default is.
    Unconfined,
    /// Those of [`Profile::builtin`].
    Builtin,
    /// Those of this profile.
    Profile(Profile),
}

impl Seccomp {
    /// Parses `unconfined` or `builtin`, or else reads the file with this name.
    ///
    /// # Errors
    /// A message, if the file is no valid profile.
    pub fn load(text: &str) -> Result<Seccomp, String> {
        let invalid = |problem: &dyn std::fmt::Display| format!("can't use the seccomp profile {text}: {problem}");
        let seccomp = match text {
            "unconfined" => Seccomp::Unconfined,
            "builtin" => Seccomp::Builtin,
            path => Seccomp::Profile(Profile::read(Path::new(path)).map_err(|error| invalid(&error))?),
        };
        seccomp.check().map_err(|problem| invalid(&problem))?;
        Ok(seccomp)
    }

    /// The profile; `None` if there are no restrictions.
    pub fn profile(&self) -> Option<Profile> {
        match self {
            Seccomp::Unconfined => None,
            Seccomp::Builtin => Some(Profile::builtin()),
            Seccomp::Profile(profile) => Some(profile.clone()),
        }
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        let Seccomp::Profile(profile) = self else { return Ok(()) };
        match serde_json::to_vec(profile).map_err(|error| error.to_string())?.len() {
            bytes if bytes > PROFILE_BYTES_MAX => {
                Err(format!("its rules take {} KiB, and the limit is {} KiB", bytes >> 10, PROFILE_BYTES_MAX >> 10))
            }
            _ => profile.compile(|_| true).map(drop).map_err(|error| error.to_string()),
        }
    }
}
