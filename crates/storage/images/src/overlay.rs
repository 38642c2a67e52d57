//! Overlay mounts that are attached nowhere, so that not even a crash leaves one behind.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use sys::namespaces::mounts::{self, Attributes};
use sys::namespaces::{self, Namespaces};

/// Merges `lower` (bottom first) and `upper` (the upper and work directories), and returns an `O_PATH` descriptor of
/// the root. `mount_point` is any directory.
///
/// The mount is made in a mount namespace that ends with the call. A longer-lived copy of the caller's namespace would
/// keep file systems busy that the caller unmounts meanwhile.
pub(crate) fn mount(lower: &[PathBuf], upper: Option<[&Path; 2]>, mount_point: &Path) -> io::Result<OwnedFd> {
    sys::helper_thread::run("image-mount", || {
        namespaces::unshare_fs()?;
        namespaces::unshare(Namespaces::MOUNT)?;
        namespaces::make_mounts_slave()?;
        let lower = lower.iter().map(File::open).collect::<io::Result<Vec<_>>>()?;
        let upper = match upper {
            Some([upper, work]) => Some([File::open(upper)?, File::open(work)?]),
            None => None,
        };
        sys::fs::overlay::mount(
            &lower.iter().map(AsFd::as_fd).collect::<Vec<_>>(),
            upper.as_ref().map(|[upper, work]| [upper.as_fd(), work.as_fd()]),
            mount_point,
        )?;
        let root = mounts::copy(File::open(mount_point)?.as_fd(), b"", false)?;
        // A thread's namespace can outlive the join, and the descriptor must be the only reference.
        namespaces::detach(mount_point)?;
        mounts::add_attributes(root.as_fd(), Attributes::NO_DEVICES)?;
        Ok(root)
    })
}
