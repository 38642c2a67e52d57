//! The file locks of a job, and the rule that decides whether a migration can keep them.

use serde::{Deserialize, Serialize};

use super::{FilePath, FilePlan, Obstacle};

/// A file on which a job holds locks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockedFile {
    /// Its path in the job.
    pub path: FilePath,
    /// Its strongest lock.
    pub mode: LockMode,
    /// Whether other processes can be kept from its locks while the job doesn't hold them.
    pub exposure: LockExposure,
}

/// The kinds of locks, from the weakest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LockMode {
    /// The source and the target can hold it at the same time.
    Shared,
    /// The target can take it only after the source has released it.
    Exclusive,
    /// The target can take it only after the source has closed the file.
    WriteLease,
}

/// The processes that could take a lock while the job doesn't hold it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LockExposure {
    /// None, provided that the source delays those that open the file.
    Private,
    /// The process with this PID, which has the file open.
    OpenIn(u32),
    /// Those of other machines.
    Network,
    /// Those that open the file, because the source can't delay them, for this reason.
    Ungated(String),
}

impl LockedFile {
    /// The code of the obstacles of locks.
    pub(crate) const OBSTACLE: &str = "shared_lock";

    /// Describes a file.
    pub fn new(path: FilePath, mode: LockMode, exposure: LockExposure) -> LockedFile {
        LockedFile { path, mode, exposure }
    }

    /// The reason why `job` would lose its lock in a migration from `source` to `target`, if there is one.
    pub fn obstacle(&self, plan: &FilePlan, job: &str, source: &str, target: &str) -> Option<Obstacle> {
        let path = &self.path.0;
        let exposure = if plan.is_on_network(path) { &LockExposure::Network } else { &self.exposure };
        let (risk, alternative) = match (self.mode, exposure) {
            _ if plan.copies(path) => return None,
            (LockMode::WriteLease, _) => {
                let message = format!("the job has a write lease on {path:?}, which node {target} can't take over");
                return Some(
                    Obstacle::new(Self::OBSTACLE, message)
                        .remedy("have the program release the lease".to_owned())
                        .at(target),
                );
            }
            _ if plan.allows_lock_gap => return None,
            (LockMode::Shared, _) | (_, LockExposure::Private) => return None,
            (_, LockExposure::OpenIn(pid)) => (
                format!("process {pid} on node {source} has the file open, and could take the lock"),
                "wait until that process has closed the file",
            ),
            (_, LockExposure::Network) => (
                "it is on a network file system, where any machine could take the lock".to_owned(),
                "keep the file in a managed volume",
            ),
            (_, LockExposure::Ungated(reason)) => (
                format!("node {source} can't keep other processes from taking the lock ({reason})"),
                "keep the file in a managed volume",
            ),
        };
        let message = format!("the job would have to release its exclusive lock on {path:?} for node {target}; {risk}");
        let remedy =
            format!("{alternative}; or, if no other program locks the file: migd move {job} {target} --allow-lock-gap");
        Some(Obstacle::new(Self::OBSTACLE, message).remedy(remedy).at(target))
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    #[test]
    fn only_an_exposed_exclusive_lock_on_a_shared_file_is_an_obstacle() {
        let mut plan = FilePlan::default();
        plan.copied.push(PathBuf::from("/volume").into());
        plan.on_network.push(PathBuf::from("/exported").into());
        let is_refused = |plan: &FilePlan, path: &str, mode, exposure| {
            LockedFile::new(PathBuf::from(path).into(), mode, exposure).obstacle(plan, "db", "A", "B").is_some()
        };
        assert!(is_refused(&plan, "/nfs/lock", LockMode::Exclusive, LockExposure::Network));
        assert!(is_refused(&plan, "/exported/lock", LockMode::Exclusive, LockExposure::Private));
        assert!(is_refused(&plan, "/srv/lock", LockMode::Exclusive, LockExposure::OpenIn(7)));
        assert!(!is_refused(&plan, "/srv/lock", LockMode::Exclusive, LockExposure::Private));
        assert!(!is_refused(&plan, "/nfs/lock", LockMode::Shared, LockExposure::Network));
        assert!(!is_refused(&plan, "/volume/lock", LockMode::Exclusive, LockExposure::OpenIn(7)));
        plan.allows_lock_gap = true;
        assert!(!is_refused(&plan, "/nfs/lock", LockMode::Exclusive, LockExposure::Network));
        assert!(is_refused(&plan, "/nfs/lock", LockMode::WriteLease, LockExposure::Network));
    }
}
