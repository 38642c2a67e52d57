//! The layout of a daemon's state directory.

use std::path::{Path, PathBuf};

/// Default state directory of a daemon.
pub const DEFAULT_STATE: &str = "/run/migd";
/// Parent of the state directories of the lab's nodes.
pub const LAB_STATE: &str = "/run/migd-lab";

/// A daemon's state directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StatePaths {
    root: PathBuf,
}

impl StatePaths {
    /// The state directory at `root`.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }

    /// The state directory of a lab's node, given as `NODE` (of the default lab) or `LAB/NODE`.
    pub fn of_lab_node(name: &str) -> Self {
        Self::new(crate::lab_paths::state_directory(name).unwrap_or_else(|| Path::new(LAB_STATE).join(name)))
    }

    /// The directory itself.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The socket that the daemon serves.
    pub fn control(&self) -> PathBuf {
        self.root.join("control.sock")
    }

    /// The socket of the process that passes file operations to the shims.
    pub fn watcher(&self) -> PathBuf {
        self.root.join("watcher.sock")
    }

    /// The file that the running daemon keeps locked.
    pub fn lock(&self) -> PathBuf {
        self.root.join("daemon.lock")
    }

    /// The database file of the embedded cluster store, on the node that serves it.
    pub fn store_file(&self) -> PathBuf {
        self.root.join("directory.redb")
    }

    /// The directory of this node's etcd member, if the cluster's nodes run the store's etcd.
    pub fn replica(&self) -> PathBuf {
        self.root.join("replica")
    }

    /// The directory for the images of managed volumes. They must survive a reboot, which the default state directory
    /// doesn't.
    pub fn volumes(&self) -> PathBuf {
        if self.root == Path::new(DEFAULT_STATE) { "/var/lib/migd/volumes".into() } else { self.root.join("volumes") }
    }

    /// The directory for container images, beside that of the volumes.
    pub fn images(&self) -> PathBuf {
        self.volumes().with_file_name("images")
    }

    /// The names and addresses of the cluster's jobs, which the daemon writes for the shims' resolvers.
    pub fn names(&self) -> PathBuf {
        self.root.join("names.json")
    }

    /// Parent of the jobs' directories.
    pub fn jobs(&self) -> PathBuf {
        self.root.join("jobs")
    }

    /// One job's directory.
    pub fn job(&self, id: &str) -> JobPaths {
        JobPaths::new(self.jobs().join(id))
    }
}

/// A job's directory on its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobPaths {
    root: PathBuf,
}

impl JobPaths {
    /// The job's directory at `root`.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }

    /// The directory itself.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The shim's startup parameters (`api::JobFile`).
    pub fn spec(&self) -> PathBuf {
        self.root.join("job.json")
    }

    /// The job's mounts (`api::StorageFile`).
    pub fn storage(&self) -> PathBuf {
        self.root.join("storage.json")
    }

    /// The job's exit status (`api::ExitFile`).
    pub fn exit(&self) -> PathBuf {
        self.root.join("exit.json")
    }

    /// A marker that the target creates before a migrated job executes its first instruction at this epoch. Until it
    /// exists, the migration can still be rolled back.
    pub fn begun(&self, epoch: u64) -> PathBuf {
        self.root.join(format!("begun-{epoch}"))
    }

    /// A marker that a shim leaves if it exits without having run the job that it was to receive. A missing
    /// [`JobPaths::begun`] doesn't prove that, because a power failure can lose it.
    pub fn not_received(&self) -> PathBuf {
        self.root.join("not-received")
    }

    /// The socket that the shim serves.
    pub fn socket(&self) -> PathBuf {
        self.root.join("shim.sock")
    }

    /// The job's output.
    pub fn output(&self) -> PathBuf {
        self.root.join("output.log")
    }

    /// The output log of the added container with this name, or else the job's own.
    pub fn output_of(&self, container: Option<&str>) -> PathBuf {
        container.map_or_else(|| self.output(), |name| self.root().join(format!("output-{name}.log")))
    }

    /// The shim's own log.
    pub fn shim_log(&self) -> PathBuf {
        self.root.join("shim.log")
    }
}
