//! The containers that were added to a job.
//!
//! Their mounts are part of the job's storage, each with a target below [`ROOTS`], and so are their images. Commands
//! select one as `JOB/NAME`. The first container has the job's name.

use std::path::PathBuf;
use std::{fs, io};

use host::paths::JobPaths;
use serde::{Deserialize, Serialize};

use crate::{ExitFile, ImageRef, JobDefinition, JobUpdate, Limits, StopOptions, User};

/// The directory of the job in which each added container has its root.
pub const ROOTS: &str = "/.containers";
/// The most containers that a job can have.
pub const CONTAINERS_MAX: usize = 16;

/// Splits `JOB` or `JOB/NAME`.
pub fn split_selector(selector: &str) -> (&str, Option<&str>) {
    selector.split_once('/').map_or((selector, None), |(job, name)| (job, Some(name)))
}

/// The job's path for an absolute one in the added container with this name.
pub fn join_path(name: &str, path: &str) -> String {
    format!("{ROOTS}/{name}{}", path.trim_end_matches('/'))
}

/// Splits a path of the job into the name of an added container, and the path in that or in the first one.
pub fn split_path(path: &str) -> (Option<&str>, &str) {
    match path.strip_prefix(ROOTS).and_then(|rest| rest.strip_prefix('/')) {
        Some(rest) => rest.find('/').map_or((Some(rest), "/"), |at| (Some(&rest[..at]), &rest[at..])),
        None => (None, path),
    }
}

/// A container of a job other than its first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddedContainer {
    /// Its name in the job.
    pub name: String,
    /// Its user in its image.
    pub user: User,
    /// Its command, image, privileges, limits and restart policy. It has no mounts.
    pub definition: JobDefinition,
}

/// What to do with one container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ContainerAction {
    /// Starts it, unless it runs.
    Start,
    /// Asks it to exit, and kills it after a timeout. The reply doesn't wait for that.
    Stop(StopOptions),
    /// Sends a signal to its main process. After one that asks it to exit, it is not restarted.
    Signal(i32),
    /// Changes its limits or restart policy.
    Update(JobUpdate),
    /// Removes it, with its writable layer and its log, unless that is the job's. It must have exited.
    Remove,
}

/// The state of a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ContainerState {
    /// It has not been started in the job's latest run.
    #[default]
    Created,
    /// It has processes.
    Running,
    /// It waits to be restarted.
    Restarting,
    /// It has exited, and isn't restarted.
    Exited,
}

impl ContainerState {
    /// Whether it runs or is about to.
    pub fn is_active(self) -> bool {
        matches!(self, ContainerState::Running | ContainerState::Restarting)
    }
}

/// A container in listings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerStatus {
    /// Its name in the job.
    pub name: String,
    pub image: Option<ImageRef>,
    pub state: ContainerState,
    /// The PID of its main process on its node, while it runs.
    pub pid: Option<i32>,
    /// How its latest finished run ended.
    pub exit: Option<ExitFile>,
    /// How often its policy has restarted it while the job ran.
    pub restarts: u32,
    pub limits: Limits,
}

impl ContainerStatus {
    /// The file in which a job's shim reports its containers, the first one first.
    pub fn path(job: &JobPaths) -> PathBuf {
        job.root().join("containers.json")
    }

    /// Reads that file; empty if the job has only had one container.
    ///
    /// # Errors
    /// If it is unreadable.
    pub fn read(job: &JobPaths) -> io::Result<Vec<ContainerStatus>> {
        match fs::read(ContainerStatus::path(job)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            bytes => crate::wire::frame::decode(&bytes?),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_of_the_job_names_its_container() {
        for (name, path) in [("php", "/"), ("php", "/etc/php.ini"), ("a.b", "/.containers/x")] {
            assert_eq!(split_path(&join_path(name, path)), (Some(name), path));
        }
        for path in ["/", "/.containers", "/.containers2/x", "/srv/.containers/x"] {
            assert_eq!(split_path(path), (None, path));
        }
    }
}
