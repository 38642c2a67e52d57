//! Mounts a container's root, and switches a sandbox to it.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};

use sys::fs::{anonymous_device, overlay};
use sys::namespaces::mounts::{self, Attributes};
use sys::namespaces::{self, Namespaces};
use sys::{Pid, helper_thread, libc};

use super::hub::{self, pin};
use super::inode_range::Padding;
use super::work_directory::WorkDirectory;
use crate::enter::enter_kinds;
use crate::mountinfo;
use crate::mounts::EXT4_OPTIONS;

/// The parts of a container's root, as paths on the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layers {
    /// The image's directories in overlayfs format, bottom first.
    pub image: Vec<PathBuf>,
    /// The block device of the writable layer: an ext4 file system that is empty, or has served as one before.
    pub device: PathBuf,
    /// Whether the container can't write to its root.
    pub is_read_only: bool,
    /// The `st_dev` that the root gets if it is free.
    pub root_device: Option<u64>,
    /// Whether a restore fails if it isn't.
    pub needs_root_device: bool,
    /// Roots with different values have no inode number of an image's file in common.
    pub inode_range: u8,
}

/// A container's root that is mounted, but not attached to a sandbox. Dropping it unmounts it.
#[derive(Debug)]
pub struct ContainerRoot(OwnedFd);

impl Layers {
    /// The distance between the minor numbers of [`Layers::root_device`]. A root also takes a number for each of its
    /// file systems, and finds those in the gaps.
    pub const DEVICE_STEP: u32 = 4;

    /// Creates a description from its fields.
    pub fn new(image: Vec<PathBuf>, device: PathBuf, is_read_only: bool) -> Layers {
        Layers { image, device, is_read_only, root_device: None, needs_root_device: false, inode_range: 0 }
    }

    /// Mounts the root of a container that doesn't run, visibly only through the returned `O_PATH` descriptor.
    ///
    /// # Errors
    /// As mount(2).
    pub fn open(&self) -> io::Result<OwnedFd> {
        Ok(self.mount(|_| Ok(()))?.0)
    }

    /// Mounts the image under an empty tmpfs.
    pub(crate) fn mount_provisional(&self) -> io::Result<ContainerRoot> {
        Ok(self.mount_under(mounts::make("tmpfs", b"tmpfs", b"")?, None)?.0)
    }

    /// Mounts the image under the writable layer. `prepare` runs before the root may become read-only.
    pub(crate) fn mount(&self, prepare: impl FnOnce(&ContainerRoot) -> io::Result<()>) -> io::Result<ContainerRoot> {
        let (root, work) = self.mount_unused()?;
        work.remove_others();
        prepare(&root)?;
        self.finish(root)
    }

    /// Mounts the image under a writable layer that may still change. overlayfs caches what it looks up, so the root
    /// must not be used before [`Layers::finish`].
    pub fn mount_unused(&self) -> io::Result<(ContainerRoot, WorkDirectory)> {
        self.mount_under(mounts::make("ext4", self.device.as_os_str().as_bytes(), EXT4_OPTIONS)?, self.root_device)
    }

    /// Completes a root whose writable layer is final.
    pub fn finish(&self, root: ContainerRoot) -> io::Result<ContainerRoot> {
        // This makes overlayfs read the owner and mode of the upper directory again.
        chown(format!("/proc/self/fd/{}", root.number()), None, None)?;
        if self.is_read_only {
            mounts::add_attributes(root.as_fd(), Attributes::READ_ONLY)?;
        }
        Ok(root)
    }

    /// Holds the device numbers of other roots that the mount of this one could take.
    fn spare_other_roots(&self, device: u64) -> Vec<OwnedFd> {
        let steps = u32::from(self.inode_range) / (Layers::DEVICE_STEP - 1) + 2;
        let others = (1..=steps).map(|step| libc::makedev(0, libc::minor(device) + step * Layers::DEVICE_STEP));
        anonymous_device::hold(others, (steps * Layers::DEVICE_STEP + 1) as usize)
    }

    /// Before Linux 6.15, overlayfs takes only attached directories. So a thread attaches `writable` in a mount
    /// namespace that ends with it.
    fn mount_under(&self, writable: OwnedFd, device: Option<u64>) -> io::Result<(ContainerRoot, WorkDirectory)> {
        helper_thread::run("container root", || {
            namespaces::unshare(Namespaces::MOUNT)?;
            namespaces::make_mounts_slave()?;
            let lower = self.image.iter().map(File::open).collect::<io::Result<Vec<_>>>()?;
            let (top, place) = lower.last().zip(self.image.last()).ok_or(io::ErrorKind::InvalidInput)?;
            let padding = Padding::mount(self.inode_range, top.as_fd(), writable.as_fd())?;
            mounts::attach(writable.as_fd(), top.as_fd(), b"")?;
            let (upper, work) = (place.join("upper"), place.join("work"));
            if !work.exists() {
                // The overlay's root has the attributes of the upper directory.
                let model = top.metadata()?;
                fs::create_dir_all(&upper)?;
                chown(&upper, Some(model.uid()), Some(model.gid()))?;
                fs::set_permissions(&upper, model.permissions())?;
                fs::create_dir(&work)?;
            }
            let (upper, work) = (File::open(upper)?, WorkDirectory::create_in(&work)?);
            let lower = padding.around(&lower);
            let mount = || {
                let _spared = device.map(|device| self.spare_other_roots(device));
                overlay::mount(&lower, Some([upper.as_fd(), work.own.as_fd()]), place)
            };
            device.map_or_else(mount, |device| anonymous_device::mount_as(device, place, mount))?;
            let root = mounts::copy(File::open(place)?.as_fd(), b"", false)?;
            // Containers may create device nodes, and no cgroup restricts their use.
            mounts::add_attributes(root.as_fd(), Attributes::NO_DEVICES)?;
            Ok((ContainerRoot(root), work))
        })
    }
}

impl ContainerRoot {
    /// The root of a [hub] without a first container.
    pub fn empty() -> io::Result<ContainerRoot> {
        mounts::make("tmpfs", b"hub", b"mode=755").map(ContainerRoot)
    }

    /// A root whose fd another process has sent.
    pub(crate) fn received(mount: OwnedFd) -> ContainerRoot {
        ContainerRoot(mount)
    }

    pub fn number(&self) -> i32 {
        self.0.as_raw_fd()
    }

    pub fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }

    /// Runs `work` in a thread whose paths can't lead out of this root.
    pub fn visit<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        helper_thread::run("container root", || {
            namespaces::unshare_fs()?;
            namespaces::change_root(self.as_fd())?;
            work()
        })
    }

    /// Makes this the root of the calling thread's mount namespace and of all its processes. The mounts at `kept` move
    /// to the same paths in it, and all others are unmounted.
    pub fn enter(self, kept: &[PathBuf]) -> io::Result<()> {
        let (former, kept) = (pin("/")?, pin_all(kept)?);
        mounts::attach(self.as_fd(), former.as_fd(), b"")?;
        self.adopt(Path::new("/"), &kept)?;
        mounts::pivot_root(self.as_fd(), former.as_fd())
    }

    /// Replaces the root at `root`, of a container in which no program runs, and returns the former one. Keep that until
    /// the pause is over, because its last unmount waits for the kernel.
    ///
    /// `kept` are the [`mount_points`] of `root`.
    pub fn replace_in(self, init: Pid, root: &Path, kept: &[PathBuf]) -> io::Result<ContainerRoot> {
        enter_kinds(init, libc::CLONE_NEWNS, || {
            let former = mounts::copy(pin(root)?.as_fd(), b"", false)?;
            match root == Path::new("/") {
                true => self.enter(kept)?,
                false => hub::replace(root, &self.0, || self.adopt(root, &pin_all(kept)?))?,
            }
            Ok(ContainerRoot(former))
        })
    }

    /// Moves mounts from below `former` to the same paths in this root.
    fn adopt(&self, former: &Path, kept: &[(OwnedFd, &PathBuf)]) -> io::Result<()> {
        kept.iter().try_for_each(|(mount, place)| {
            let relative = place.strip_prefix(former).unwrap_or(place).as_os_str().as_bytes();
            mounts::attach(mount.as_fd(), self.as_fd(), relative)
                .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", place.display())))
        })
    }
}

/// The mount points that lie directly in a sandbox's mount at `place`.
pub fn mount_points(init: Pid, place: &Path) -> io::Result<Vec<PathBuf>> {
    let table = mountinfo::read(init)?;
    let outer = table.iter().find(|line| line.place == place.as_os_str().as_bytes()).ok_or(io::ErrorKind::NotFound)?;
    let children = table.iter().filter(|line| line.parent == outer.id && line.id != outer.id);
    Ok(children.map(|line| OsStr::from_bytes(&line.place).into()).collect())
}

fn pin_all(places: &[PathBuf]) -> io::Result<Vec<(OwnedFd, &PathBuf)>> {
    places.iter().map(|place| Ok((pin(place)?, place))).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn each_range_has_its_own_inode_numbers_and_spares_other_roots() {
        let directory = tempfile::tempdir().unwrap();
        let image = Vec::from_iter((0..127).map(|layer| directory.path().join(layer.to_string())));
        image.iter().for_each(|layer| fs::create_dir(layer).unwrap());
        fs::write(image[0].join("file"), "").unwrap();
        let mount = |inode_range, device| {
            let layers = Layers { inode_range, ..Layers::new(image.clone(), PathBuf::new(), false) };
            let (root, _) = layers.mount_under(mounts::make("tmpfs", b"tmpfs", b"").unwrap(), device).unwrap();
            (fs::metadata(format!("/proc/self/fd/{}/file", root.number())).unwrap(), root)
        };
        let ranges = Vec::from_iter((0..20).chain([127, 254, 255]));
        let inodes = HashSet::<u64>::from_iter(ranges.iter().map(|range| mount(*range, None).0.ino()));
        assert_eq!(inodes.len(), ranges.len());

        let devices = [0, 1].map(|step| libc::makedev(0, 900 + step * Layers::DEVICE_STEP));
        assert_eq!(devices.map(|device| mount(6, Some(device))).each_ref().map(|(file, _)| file.dev()), devices);
    }

    #[test]
    fn on_ext4_the_numbers_of_all_ranges_fit_into_53_bits() {
        let directory = tempfile::tempdir().unwrap();
        let [image, writable] = ["image", "writable"].map(|name| {
            let path = directory.path().join(name);
            let made = std::process::Command::new("mkfs.ext4").arg("-q").arg(&path).arg("16M").output().unwrap();
            assert!(made.status.success(), "{made:?}");
            let file = File::options().read(true).write(true).open(path).unwrap();
            sys::fs::loop_device::LoopDevice::attach(file.as_fd()).unwrap()
        });
        let read = || {
            namespaces::unshare(Namespaces::MOUNT)?;
            namespaces::make_mounts_slave()?;
            let disk = mounts::make("ext4", image.path().as_os_str().as_bytes(), b"")?;
            mounts::attach(disk.as_fd(), File::open(&directory)?.as_fd(), b"")?;
            let layer = directory.path().join("layer");
            fs::create_dir(&layer).and_then(|()| fs::write(layer.join("file"), ""))?;
            let inode = |inode_range| {
                let layers = Layers { inode_range, ..Layers::new(vec![layer.clone()], writable.path().into(), false) };
                let root = layers.open()?;
                assert_eq!(fs::read_dir(format!("/proc/self/fd/{}", root.as_raw_fd()))?.count(), 1);
                Ok(fs::metadata(format!("/proc/self/fd/{}/file", root.as_raw_fd()))?.ino())
            };
            [0, 1, 2, 3, 4, 20].into_iter().map(inode).collect::<io::Result<HashSet<u64>>>()
        };
        let inodes = helper_thread::run("ext4", read).unwrap();
        assert!(inodes.len() == 6 && inodes.iter().all(|inode| *inode < 1 << 53), "{inodes:?}");
    }
}
