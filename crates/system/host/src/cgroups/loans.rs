//! Cgroups that another program lends to a job on this node, such as those of a Kubernetes pod.
//!
//! A loan is a symbolic link in the node's state directory. It ends when its cgroup is removed. A shim reads it when
//! a container starts or arrives, because cgroup v2 can't move the charges of existing memory.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The loans to the job with one name.
#[derive(Debug, Clone)]
pub struct Loans {
    directory: PathBuf,
    job: String,
}

impl Loans {
    /// Those on the node with this state directory.
    pub fn new(state: &Path, job: &str) -> Loans {
        Loans { directory: state.join("cgroups"), job: job.to_owned() }
    }

    /// Lends the cgroup of an added `container`, or else the parent of the job's other cgroups.
    ///
    /// # Errors
    /// If the link can't be created.
    pub fn lend(&self, container: Option<&str>, cgroup: &Path) -> io::Result<()> {
        fs::create_dir_all(&self.directory)?;
        // Another lender must not take this link for the ended one that it replaces.
        let lock = fs::File::open(&self.directory)?;
        lock.lock()?;
        let own = self.link(container);
        let links = fs::read_dir(&self.directory)?.flatten().map(|entry| entry.path());
        links.filter(|link| *link == own || !link.exists()).try_for_each(fs::remove_file)?;
        std::os::unix::fs::symlink(cgroup, own)
    }

    /// The cgroup that [`Loans::lend`] has lent last, if it still exists.
    pub fn find(&self, container: Option<&str>) -> Option<PathBuf> {
        self.link(container).canonicalize().ok()
    }

    fn link(&self, container: Option<&str>) -> PathBuf {
        self.directory.join(format!("{}:{}", self.job, container.unwrap_or_default()))
    }
}

/// The lifted CPU limit of the cgroup around a borrowed one. Dropping it restores the limit.
#[derive(Debug)]
pub(super) struct LiftedQuota {
    file: PathBuf,
    limit: String,
}

impl LiftedQuota {
    /// Returns `None` if the cgroup has no limit.
    pub fn of(cgroup: &Path) -> Option<LiftedQuota> {
        let file = cgroup.join("cpu.max");
        let limit = fs::read_to_string(&file).ok().filter(|limit| !limit.starts_with("max"))?;
        fs::write(&file, "max").ok().map(|()| LiftedQuota { file, limit })
    }
}

impl Drop for LiftedQuota {
    fn drop(&mut self) {
        // Its owner may have removed the cgroup, or set another limit.
        if fs::read_to_string(&self.file).is_ok_and(|now| now.starts_with("max"))
            && let Err(error) = fs::write(&self.file, &self.limit)
        {
            tracing::warn!(%error, file = %self.file.display(), "can't restore a CPU limit");
        }
    }
}
