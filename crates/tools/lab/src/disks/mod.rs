//! The nodes' disks.
//!
//! A node with its own disk has one ext4 file system in a sparse image, which holds its /tmp, /var, /srv and its state
//! directory. The host has these mounts, all below the lab's directory:
//!
//! | mount point | content |
//! | --- | --- |
//! | `/run/migd-LAB` | itself, with shared propagation, so that each node sees the mounts of a node that was rebooted |
//! | `/run/migd-LAB/disks/NODE` | the node's file system |
//! | `/run/migd-LAB/NODE` | its directory `state` |
//!
//! Every new mount namespace on the host gets copies of these mounts, which would keep the disks in use. Removing a
//! mount point detaches its mounts in all namespaces, so each unmount is followed by an rmdir.

mod image;
pub(super) mod namespace;
mod seed;

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context;
use host::lab_paths::LabNames;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use serde::{Deserialize, Serialize};
use sys::fs::loop_device::{Attached, LoopDevice};

use seed::Seed;

/// How long the kernel may take to release a disk after its last process was killed.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a reboot waits for the release before it fences the old device, which is always safe but logs I/O errors.
const FENCE_TIMEOUT: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(2);
const NONE: Option<&str> = None;

/// The kind of storage that lab nodes have.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum Disks {
    /// Each node has its own /tmp, /run, /var, /srv and /dev/log, on a newly formatted disk
    Separate,
    /// Like `separate`, but all disks are clones of one image, with identical inode numbers, timestamps and UUID
    Cloned,
    /// All nodes use the host's files
    #[default]
    Shared,
}

/// The storage of a lab's nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Storage {
    /// The kind of the disks.
    pub disks: Disks,
    /// Files and directories of this machine that all nodes see under the same path, as if they were on a file server.
    /// The `migd` binary is always among them. Only paths below /tmp, /run, /var and /srv need to be listed.
    pub shared: Vec<PathBuf>,
    /// Directories that each node has, empty, on its own disk.
    pub directories: Vec<PathBuf>,
}

impl Storage {
    /// Disks of this kind, with no further paths.
    #[must_use]
    pub fn new(disks: Disks) -> Storage {
        Storage { disks, ..Storage::default() }
    }

    /// Adds a path to [`Storage::shared`].
    #[must_use]
    pub fn share(mut self, path: impl Into<PathBuf>) -> Storage {
        self.shared.push(path.into());
        self
    }
}

impl From<Disks> for Storage {
    fn from(disks: Disks) -> Storage {
        Storage::new(disks)
    }
}

/// The disks of a lab whose nodes have their own.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct DiskSet {
    /// Its paths are canonical, and none is inside a shared path.
    pub(super) storage: Storage,
    /// The directory of the images. It is not in the lab's directory, because /run is usually in memory.
    images: PathBuf,
}

impl DiskSet {
    /// Checks the paths and chooses a directory for the images. `None` for shared disks.
    pub(super) fn plan(names: &LabNames, storage: &Storage, binary: &Path) -> anyhow::Result<Option<DiskSet>> {
        if storage.disks == Disks::Shared {
            return Ok(None);
        }
        let mut storage = storage.clone();
        storage.shared.extend(binary.is_absolute().then(|| binary.to_owned()));
        storage.shared = namespace::paths_to_share(&storage.shared)?;
        storage.directories.retain(|path| !storage.shared.iter().any(|shared| path.starts_with(shared)));
        let temporary = std::env::temp_dir();
        let temporary = temporary.canonicalize().with_context(|| format!("can't find {}", temporary.display()))?;
        let random = ring::rand::generate(&ring::rand::SystemRandom::new()).ok().context("no random numbers")?;
        let images = temporary.join(format!("migd-{}.disks-{:08x}", names.lab(), u32::from_ne_bytes(random.expose())));
        Ok(Some(DiskSet { storage, images }))
    }

    /// The disks of a lab that is up. `None` for shared disks.
    pub(super) fn load(names: &LabNames) -> anyhow::Result<Option<DiskSet>> {
        let path = record(names);
        match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => Ok(Some(serde_json::from_slice(&read?).with_context(|| format!("{} is damaged", path.display()))?)),
        }
    }

    /// Creates, fills and mounts the disks.
    pub(super) fn create(&self, names: &LabNames, nodes: &[&str]) -> anyhow::Result<()> {
        // Write the record first, so that `lab down` finds the images even if this process is killed.
        let draft = record(names).with_extension("new");
        fs::write(&draft, host::json::to_string_pretty(self)?)?;
        fs::rename(draft, record(names))?;
        let private = |path: &Path| {
            fs::DirBuilder::new().mode(0o700).create(path).with_context(|| format!("can't create {}", path.display()))
        };
        private(&self.images)?;
        let root = names.root();
        bind(&root, &root)?;
        for propagation in [MsFlags::MS_PRIVATE, MsFlags::MS_SHARED] {
            mount(NONE, &root, NONE, propagation, NONE).context("can't change the propagation of mounts")?;
        }
        private(&root.join("disks"))?;
        let seed = Seed::of(Path::new("/var"), &self.storage.shared);
        let template = self.images.join("template");
        if self.storage.disks == Disks::Cloned {
            image::format(&template)?;
            let disk = image::mount(&template)?;
            seed.install(&image::path_of(&disk))?;
            sys::namespaces::mounts::make_read_only(disk.as_fd()).context("can't finish the image for cloning")?;
        }
        let create = |node: &str| {
            let is_clone = self.storage.disks == Disks::Cloned;
            if is_clone { image::copy(&template, &self.image(node)) } else { image::format(&self.image(node)) }?;
            self.mount(names, node)?;
            if is_clone { Ok(()) } else { seed.install(&mount_point(names, node)) }
        };
        std::thread::scope(|scope| {
            let threads: Vec<_> = nodes.iter().map(|node| (node, scope.spawn(|| create(node)))).collect();
            threads.into_iter().try_for_each(|(node, thread)| {
                let created = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
                created.with_context(|| format!("can't create the disk of node {node}"))
            })
        })?;
        Ok(unless_missing(fs::remove_file(template))?)
    }

    /// Mounts a node's disk and its state directory on the machine.
    pub(super) fn mount(&self, names: &LabNames, node: &str) -> anyhow::Result<()> {
        let (disk, top, state) = (image::mount(&self.image(node))?, mount_point(names, node), names.state(node));
        for directory in [&top, &state] {
            fs::create_dir(directory).with_context(|| format!("can't create {}", directory.display()))?;
        }
        sys::namespaces::mounts::attach(disk.as_fd(), File::open(&top)?.as_fd(), b"")?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(top.join("state"))?;
        bind(&top.join("state"), &state)
    }

    /// Unmounts a node's disk after a power cut, so that it can be mounted again.
    pub(super) fn unmount(&self, names: &LabNames, node: &str) -> anyhow::Result<()> {
        for path in [names.state(node), mount_point(names, node)] {
            while umount2(&path, MntFlags::MNT_DETACH).is_ok() {}
            unless_missing(fs::remove_dir(&path)).with_context(|| format!("can't remove {}", path.display()))?;
        }
        // A process outside the node, such as `tail -f` on the daemon's log, keeps the old file system mounted.
        let image = self.image(node);
        let inode = fs::metadata(&image).map(|image| (image.dev(), image.ino()))?;
        for busy in wait_for_release(&image, FENCE_TIMEOUT) {
            if let Ok(device) = LoopDevice::open(&busy.device)
                && device.backing_inode().is_ok_and(|backing| backing == inode)
            {
                device.fence().with_context(|| format!("can't disconnect {}", busy.device.display()))?;
            }
        }
        Ok(())
    }

    /// Deletes the images.
    pub(super) fn delete(&self) -> io::Result<()> {
        unless_missing(fs::remove_dir_all(&self.images))
    }

    /// Waits until the kernel has released the disks, whose mount points have been removed. Returns the loop devices
    /// that remain.
    pub(super) fn wait_for_release(&self) -> Vec<PathBuf> {
        wait_for_release(&self.images, RELEASE_TIMEOUT).into_iter().map(|busy| busy.device).collect()
    }

    fn image(&self, node: &str) -> PathBuf {
        self.images.join(node)
    }
}

/// Writes everything on a node's disk to its image.
pub(super) fn sync(names: &LabNames, node: &str) -> io::Result<()> {
    Ok(rustix::fs::syncfs(File::open(mount_point(names, node))?)?)
}

/// Stops a node's file system and discards what was not synced. Returns its device number, or `None` if the node has no
/// disk mounted.
pub(super) fn cut_power(names: &LabNames, node: &str) -> io::Result<Option<u64>> {
    let top = match File::open(mount_point(names, node)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    let device = top.metadata()?.dev();
    // Without this check, a bare mount point would stop the host's own file system.
    if device == fs::metadata(names.root())?.dev() {
        return Ok(None);
    }
    sys::fs::loop_device::shut_down_without_sync(top.as_fd())?;
    Ok(Some(device))
}

/// Detaches the loop devices that killed processes have left on files below `directory` or on one of the file systems
/// `devices`.
pub(super) fn detach_loop_devices(directory: &Path, devices: &[u64]) {
    for attached in sys::fs::loop_device::attached().into_iter().filter(|attached| !attached.autoclear) {
        // Errors mean that the device has been detached meanwhile.
        let Ok(device) = LoopDevice::open(&attached.device) else { continue };
        let Ok(backing) = device.backing_inode() else { continue };
        let is_below = attached.backing_file.starts_with(directory)
            && fs::metadata(&attached.backing_file).map_or(true, |file| (file.dev(), file.ino()) == backing);
        if is_below || devices.contains(&backing.0) {
            let _ = device.detach();
        }
    }
}

/// Waits until no loop device has a backing file at or below `path`. Returns those that remain.
fn wait_for_release(path: &Path, timeout: Duration) -> Vec<Attached> {
    let deadline = Instant::now() + timeout;
    loop {
        let mut busy = sys::fs::loop_device::attached();
        busy.retain(|attached| attached.backing_file.starts_with(path));
        if busy.is_empty() || Instant::now() > deadline {
            return busy;
        }
        std::thread::sleep(POLL);
    }
}

fn record(names: &LabNames) -> PathBuf {
    names.root().join("disks.json")
}

fn mount_point(names: &LabNames, node: &str) -> PathBuf {
    names.root().join("disks").join(node)
}

fn bind(source: &Path, target: &Path) -> anyhow::Result<()> {
    mount(Some(source), target, NONE, MsFlags::MS_BIND, NONE)
        .with_context(|| format!("can't mount {} at {}", source.display(), target.display()))
}

fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
