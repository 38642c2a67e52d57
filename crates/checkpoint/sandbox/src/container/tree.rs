//! Builds the mounts of an added container, with the steps that init takes for the first one.
//!
//! Init no longer sees the node's files, so a thread of the sandbox's owner does that, in a namespace that ends with it.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use checkpoint_model::cpus::CpuSet;
use sys::namespaces::mounts::{self, Attributes, Propagation};
use sys::namespaces::{self, Namespaces};
use sys::{helper_thread, libc};

use super::CGROUPS;
use super::hub::pin;
use super::root::Layers;
use super::system::{self, PROC};
use crate::enter::enter_namespace;
use crate::mounts::detached::Detached;
use crate::mounts::{Mount, MountSource, copy_tmpfs_part, tmpfs};

/// The mounts that all containers of a job share.
const SHARED: [&str; 3] = [tmpfs::PLACE, "/dev/pts", "/dev/mqueue"];

/// The description of a tree.
pub(crate) struct Plan<'a> {
    pub layers: &'a Layers,
    pub mounts: &'a [Mount],
    /// The node's directories that no bind may show.
    pub hidden: &'a [PathBuf],
    /// The directory of the container's cgroup; without one it sees init's.
    pub cgroup: Option<&'a Path>,
    pub cpus: &'a CpuSet,
}

/// Returns the detached tree on a provisional root, and its mount points with symbolic links resolved.
pub(crate) fn build(init: BorrowedFd<'_>, plan: &Plan<'_>) -> io::Result<(OwnedFd, Vec<PathBuf>)> {
    let copy = |path: &Path| mounts::copy(pin(path)?.as_fd(), b"", false);
    let places = SHARED.into_iter().chain(plan.cgroup.is_none().then_some(CGROUPS));
    let mut shared: Vec<_> = enter_namespace(init, libc::CLONE_NEWNS, || {
        places.map(|place| Ok((place, copy(Path::new(place))?))).collect::<io::Result<_>>()
    })?;
    if let Some(cgroup) = plan.cgroup.map(copy).transpose()? {
        mounts::add_attributes(cgroup.as_fd(), Attributes::READ_ONLY)?;
        shared.push((CGROUPS, cgroup));
    }
    let (mut of_hub, mut of_node) = (Vec::new(), Vec::new());
    for mount in plan.mounts.iter().cloned() {
        match &mount.source {
            MountSource::Hub(place) => {
                of_hub.push((enter_namespace(init, libc::CLONE_NEWNS, || copy_tmpfs_part(place, &mount.part))?, mount));
            }
            _ => of_node.push(mount),
        }
    }
    let root = plan.layers.mount_provisional()?;
    helper_thread::run("container tree", || {
        // sysfs shows the network of the thread that mounts it.
        namespaces::enter_namespaces(init, libc::CLONE_NEWNET)?;
        namespaces::unshare(Namespaces::MOUNT)?;
        namespaces::make_mounts_slave()?;
        let mut own = Detached::open(&of_node, plan.hidden, true)?;
        of_hub.into_iter().for_each(|(tree, mount)| own.add(mount, tree));
        system::enter(root, plan.cpus, || own.confine(plan.mounts))?;
        for (place, mount) in &shared {
            mounts::attach(mount.as_fd(), pin(place)?.as_fd(), b"")?;
            mounts::set_propagation(mount.as_fd(), Propagation::Private, false)?;
        }
        let points = own.attach()?;
        // This one shows the node's processes.
        namespaces::detach(Path::new(PROC))?;
        Ok((mounts::copy(pin("/")?.as_fd(), b"", true)?, points))
    })
}
