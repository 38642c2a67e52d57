//! Proves that the tree that a transfer copies is the one that the job has mounted.
//!
//! A job keeps its mounts when a disk is detached from the node's tree, or a directory is replaced. The volume's path then
//! leads to other files, which must never replace a copy.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use api::{JobStorage, Source};
use cluster_addr::VolumeRecord;
use volumes::transfer::Transfer;
use volumes::{Root, Side, Storage, StorageError};

use crate::copies::{self, Gap, inventory};
use crate::files::job_root::JobRoot;

/// The volumes of a job, on its node. All methods block.
pub(crate) struct MountedVolumes<'a> {
    pub node: &'a Storage,
    pub storage: &'a JobStorage,
    /// `None` if the job has no processes.
    pub job: Option<&'a JobRoot>,
}

impl MountedVolumes<'_> {
    /// Checks all volumes that a transfer has planned.
    pub fn check_planned(&self, transfer: &Transfer) -> Result<(), StorageError> {
        let check = |volume: &VolumeRecord| transfer.source(&volume.id).map_or(Ok(()), |tree| self.check(volume, tree));
        self.storage.volumes().try_for_each(check)
    }

    /// Checks the tree that the volume's path leads to now.
    pub fn check_path(&self, volume: &VolumeRecord) -> Result<(), StorageError> {
        let Some(path) = volume.directory() else { return Ok(()) };
        match self.node.open(&copies::location(volume))? {
            Some(tree) => self.check(volume, &tree),
            None => Err(refusal(path.into(), REPLACED)),
        }
    }

    fn check(&self, volume: &VolumeRecord, tree: &Root) -> Result<(), StorageError> {
        match copies::gap(self.node, volume)? {
            Some(Gap::Unmounted(point)) => return Err(refusal(point, UNMOUNTED)),
            Some(_) => return Err(refusal(tree.shown(&[]), REPLACED)),
            None => {}
        }
        let mounts = &self.storage.mounts;
        // A writable layer shows only through its overlay.
        let mount = mounts.iter().find(|it| matches!(&it.source, Source::Volume(own) if own.id == volume.id));
        let Some((job, mount)) = self.job.zip(mount.filter(|mount| !mount.is_root())) else { return Ok(()) };
        let (top, target) = (tree.shown(&[]), Path::new(&mount.target));
        // A container that doesn't run has no mounts. A directory that keeps its path needs none.
        if !job.pin(target).is_some_and(|seen| seen.status.is_mount_root || target == top) {
            return Ok(());
        }
        let recorded = inventory::entry(self.node, &volume.id).map(|entry| entry.mount_points).unwrap_or_default();
        let recorded = recorded.iter().filter_map(|point| Some(point.strip_prefix(&top).ok()?.as_os_str().as_bytes()));
        let present = tree.mount_points()?;
        for point in [&[][..]].into_iter().chain(recorded).chain(present.iter().map(Vec::as_slice)) {
            let path = target.join(OsStr::from_bytes(point));
            let covers = |other: &Path| other != target && other.starts_with(target) && path.starts_with(other);
            if mounts.iter().any(|other| covers(Path::new(&other.target))) {
                continue;
            }
            // The job may have exited meanwhile.
            let Some(seen) = job.pin(&path).map(|seen| seen.status) else { continue };
            if tree.status(point)?.is_none_or(|ours| (ours.device, ours.inode) != (seen.device, seen.inode)) {
                return Err(refusal(tree.shown(point), REPLACED));
            }
        }
        Ok(())
    }
}

const UNMOUNTED: &str = "no file system is mounted there, so the volume isn't copied; mount it again";
const REPLACED: &str = "it is not the directory that the job has mounted, so the volume isn't copied; \
    put that directory or its disk back at this path";

fn refusal(path: PathBuf, cause: &str) -> StorageError {
    StorageError::File { side: Side::Local, path, source: io::Error::other(cause) }
}
