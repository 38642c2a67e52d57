//! The mount namespace of a node that has its own disk.
//!
//! It is a copy of the machine's, with other mounts at /tmp, /run, /var, /srv and /dev. Mounts propagate from the
//! machine into the node and, as under systemd, from the node into its jobs, but never back.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, bail};
use host::lab_paths::LabNames;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use sys::namespaces::{self, Namespaces};

use super::{NONE, Storage, bind, mount_point};
use crate::mount_table::mounts_below;
use crate::syslog;

/// The directories that a node doesn't share with the machine.
const OWN: [&str; 4] = ["/tmp", "/run", "/var", "/srv"];

/// Whether a path is below a directory of which each node has its own.
pub(crate) fn is_private(path: &Path) -> bool {
    OWN.iter().any(|own| path.starts_with(own) && path != *own)
}

/// A file that exists only within the lab's nodes, and has the node's name in it.
pub(crate) fn marker(names: &LabNames) -> PathBuf {
    names.root().with_extension("node")
}

/// Canonicalizes the paths, and keeps those that need a mount to be visible in a node.
pub(super) fn paths_to_share(paths: &[PathBuf]) -> anyhow::Result<Vec<PathBuf>> {
    let mut shared = Vec::new();
    for path in paths {
        let path = path.canonicalize().with_context(|| format!("can't share {}", path.display()))?;
        if OWN.iter().any(|own| Path::new(own).starts_with(&path)) {
            bail!("can't share all of {}; share a directory in it, or use --disks shared", path.display());
        }
        shared.extend(is_private(&path).then_some(path));
    }
    shared.sort();
    shared.dedup_by(|inner, outer| inner.starts_with(outer));
    Ok(shared)
}

/// Moves the calling thread into a new mount namespace with the files of a node that has just booted. `networks` names
/// the lab's network namespaces.
pub(crate) fn create(names: &LabNames, node: &str, storage: &Storage, networks: &[&str]) -> anyhow::Result<()> {
    namespaces::unshare(Namespaces::MOUNT).context("can't create a mount namespace")?;
    namespaces::make_mounts_slave()?;
    // The thread has its own umask now.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    let mut kept = vec![names.root()];
    kept.extend(networks.iter().map(|name| sys::namespaces::netns::named_path(name)));
    kept.extend(storage.shared.iter().cloned());
    // Skip paths that have been deleted since the lab was created.
    kept.retain(|path| path.exists());
    let kept: Vec<_> = kept.iter().map(|path| Kept::of(path)).collect::<anyhow::Result<_>>()?;
    let directories: Vec<_> = storage.directories.iter().flat_map(|path| directories_to(path)).collect();
    for own in OWN {
        // Mounts hidden by the new ones would stay in use. An unmount fails only if the mount is already gone.
        for path in mounts_below(Path::new(own))? {
            let _ = umount2(&path, MntFlags::MNT_DETACH);
        }
    }
    mount_devices().context("can't mount /dev")?;
    mount(Some("tmpfs"), "/run", Some("tmpfs"), MsFlags::MS_NOSUID | MsFlags::MS_NODEV, Some("mode=755"))
        .context("can't mount /run")?;
    let (lab, others) = kept.split_first().context("the lab's directory is gone")?;
    lab.attach()?;
    for name in ["tmp", "var", "srv"] {
        bind(&mount_point(names, node).join(name), &Path::new("/").join(name))?;
    }
    create_directories(&directories)?;
    others.iter().try_for_each(Kept::attach)?;
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SHARED, NONE)?;
    fs::write(marker(names), node)?;
    fill_run().context("can't fill /run")
}

/// A copy of a mount tree of the machine that a node sees at the same path.
struct Kept {
    path: PathBuf,
    tree: OwnedFd,
    /// The directories down to the mount point.
    directories: Vec<(PathBuf, fs::Metadata)>,
    is_directory: bool,
}

impl Kept {
    fn of(path: &Path) -> anyhow::Result<Kept> {
        let tree = sys::namespaces::mounts::copy(File::open("/")?.as_fd(), path.as_os_str().as_bytes(), true);
        let tree = tree.with_context(|| format!("can't share {}", path.display()))?;
        Ok(Kept { path: path.to_owned(), tree, directories: directories_to(path), is_directory: path.is_dir() })
    }

    fn attach(&self) -> anyhow::Result<()> {
        let attach = || {
            create_directories(&self.directories)?;
            if !self.is_directory && !self.path.exists() {
                File::create_new(&self.path)?;
            }
            sys::namespaces::mounts::attach(
                self.tree.as_fd(),
                File::open("/")?.as_fd(),
                self.path.as_os_str().as_bytes(),
            )
        };
        attach().with_context(|| format!("can't mount {}", self.path.display()))
    }
}

/// The directories along a path that exist, the outermost first.
fn directories_to(path: &Path) -> Vec<(PathBuf, fs::Metadata)> {
    let existing = path.ancestors().filter_map(|path| Some((path.to_owned(), path.metadata().ok()?)));
    let mut directories: Vec<_> = existing.filter(|(_, metadata)| metadata.is_dir()).collect();
    directories.reverse();
    directories
}

/// Creates the directories that are missing, with the owner and mode that they have on the host.
fn create_directories(directories: &[(PathBuf, fs::Metadata)]) -> io::Result<()> {
    for (path, metadata) in directories.iter().filter(|(path, _)| !path.exists()) {
        fs::create_dir(path)?;
        chown(path, Some(metadata.uid()), Some(metadata.gid()))?;
        fs::set_permissions(path, metadata.permissions())?;
    }
    Ok(())
}

/// Gives the node its own /dev/log. The kernel has one devtmpfs only, and a copy of it would lack the loop devices that
/// are created later, so /dev is an overlay.
fn mount_devices() -> anyhow::Result<()> {
    let mut inner = mounts_below(Path::new("/dev"))?;
    inner.retain(|path| path != Path::new("/dev"));
    inner.sort();
    inner.dedup_by(|inner, outer| inner.starts_with(outer));
    let inner: Vec<_> = inner.iter().map(|path| Kept::of(path)).collect::<anyhow::Result<_>>()?;
    // The overlay keeps its upper layer when that is unmounted.
    mount(Some("tmpfs"), "/run", Some("tmpfs"), MsFlags::empty(), NONE)?;
    fs::create_dir("/run/upper")?;
    fs::create_dir("/run/work")?;
    symlink(syslog::DEV_LOG, "/run/upper/log")?;
    let layers = "lowerdir=/dev,upperdir=/run/upper,workdir=/run/work";
    mount(Some("udev"), "/dev", Some("overlay"), MsFlags::MS_NOSUID, Some(layers))?;
    umount2("/run", MntFlags::MNT_DETACH)?;
    inner.iter().try_for_each(Kept::attach)
}

/// Creates what a boot creates in /run.
fn fill_run() -> io::Result<()> {
    fs::create_dir_all("/run/lock")?;
    fs::set_permissions("/run/lock", fs::Permissions::from_mode(0o1777))?;
    let mut tmpfiles = Command::new("systemd-tmpfiles");
    tmpfiles.args(["--create", "--prefix=/run"]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    // As at boot, failing entries are ignored. Without systemd, init scripts create their own directories.
    match tmpfiles.status() {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
