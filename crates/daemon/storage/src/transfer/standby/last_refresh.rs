//! The refresh that follows a job's exit at the node's shutdown, when the daemon has stopped already.
//!
//! The daemon keeps the [`LinkSpec`] of a sound link in the job's directory. The process that stops the jobs opens that
//! link again, compares the copies while the job exits, and then sends the rest.

use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;
use std::{fs, io};

use anyhow::{Context, anyhow};
use api::{JobDefinition, JobStorage, StorageFile};
use daemon_node::machine::{self, RunningShim};
use daemon_node::node::cluster_file::ClusterFile;
use daemon_node::peer::{Peers, Trust};
use daemon_node::state_dir;
use host::paths::{JobPaths, StatePaths};
use volumes::{Root, Storage};

use crate::copies;
use crate::files::job_root::JobRoot;
use crate::link::source_check::MountedVolumes;
use crate::link::standby_link::{LinkSpec, StandbyLink};

/// The last refresh of one job.
pub struct LastRefresh {
    state: StatePaths,
    storage: Arc<Storage>,
    spec: LinkSpec,
    /// A pidfd of the job's init, which exits after all other processes.
    init: OwnedFd,
    /// Keeps the images mounted, and reports writes that fail from now on.
    trees: Vec<Root>,
}

/// Records the link with which a shutdown refreshes the job's copy.
pub(super) fn arrange(job: &JobPaths, spec: &LinkSpec) {
    if let Err(error) = state_dir::write_json(&path(job), spec) {
        tracing::warn!(job = spec.name, %error, "can't prepare the standby copy's refresh at a shutdown");
    }
}

/// Keeps a shutdown from refreshing the job's copy.
pub fn cancel(job: &JobPaths) {
    // It is absent unless a link was opened.
    let _ = fs::remove_file(path(job));
}

impl LastRefresh {
    /// Call it while the job still runs. `None` if the job has no standby copy.
    ///
    /// # Errors
    /// If a volume's path doesn't lead to the job's files.
    pub fn prepare(state: &StatePaths, shim: &RunningShim) -> anyhow::Result<Option<LastRefresh>> {
        let paths = JobPaths::new(&shim.directory);
        let spec: LinkSpec = match fs::read(path(&paths)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => serde_json::from_slice(&read?)?,
        };
        let has_standby = JobDefinition::read(&paths)?.is_some_and(|definition| definition.standby.is_some());
        // The link may be of an earlier run.
        let ids = |storage: &JobStorage| Vec::from_iter(storage.volumes().map(|volume| volume.id.clone()));
        let is_current = has_standby && ids(&StorageFile::read(&paths)?.storage) == ids(&spec.storage);
        let Some(job) = JobRoot::of_shim(&shim.process.to_string()).filter(|_| is_current) else { return Ok(None) };
        let storage = Storage::new(&spec.source, "/".as_ref(), &state.volumes());
        let (mounted, mut trees) =
            (MountedVolumes { node: &storage, storage: &spec.storage, job: Some(&job) }, Vec::new());
        for volume in spec.storage.volumes() {
            mounted.check_path(volume)?;
            trees.extend(storage.open(&copies::location(volume))?);
        }
        let init = sys::process::pidfd_open(job.init)?;
        Ok(Some(LastRefresh { state: state.clone(), storage, spec, init, trees }))
    }

    /// Waits for the job's exit, and refreshes its copy. It blocks, and needs a thread without a runtime.
    ///
    /// # Errors
    /// If the copy stays as it was.
    pub fn take(self, deadline: Instant) -> anyhow::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let failed = format!("can't refresh the standby copy on node {}", self.spec.target.name);
        let taken = runtime.block_on(async { tokio::time::timeout_at(deadline.into(), self.refresh(deadline)).await });
        runtime.shutdown_background();
        taken.unwrap_or_else(|_| Err(anyhow!("the shutdown leaves no more time"))).context(failed)
    }

    async fn refresh(self, deadline: Instant) -> anyhow::Result<()> {
        let LastRefresh { state, storage, spec, init, trees } = self;
        let peers = Peers::new(&spec.source, Trust::load(state.root())?);
        peers.set_cluster(&ClusterFile::read(state.root())?.context("the node has left its cluster")?.cluster);
        let link = StandbyLink::open(&peers, storage, spec, None).await?;
        link.approach().await?;
        let _trees = tokio::task::spawn_blocking(move || {
            anyhow::ensure!(machine::wait_for_exit(init.as_fd(), deadline), "the job has not exited");
            // A volume that has dropped writes must not replace the copy.
            trees.iter().try_for_each(Root::sync)?;
            Ok(trees)
        })
        .await??;
        Ok(link.refresh_after_exit().await?)
    }
}

fn path(job: &JobPaths) -> PathBuf {
    job.root().join("standby.json")
}
