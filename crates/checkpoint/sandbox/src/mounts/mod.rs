//! The mounts that a job is configured with. Init creates them; they aren't part of an image.

pub(crate) mod detached;
pub mod tmpfs;

use std::fs::{File, Permissions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, fchown};
use std::path::{Component, Path, PathBuf};

use serde::{Deserialize, Serialize};
use sys::namespaces::{self, mounts};
use sys::{fd, libc};

/// The mount source of a job's tmpfs in `mountinfo`, which distinguishes it from a tmpfs inherited from the node.
pub(crate) const TMPFS_SOURCE: &str = "migd-tmpfs";

/// A bind of a directory with this name only hides files of the node, so a job migrates without it.
pub const COVER_DIRECTORY: &str = "stale-notice";

/// The options with which the daemon mounts a volume. Only the first mount of a device applies them.
pub(crate) const EXT4_OPTIONS: &[u8] = b"nodiscard,noinit_itable";
/// Inode numbers of a tmpfs up to this one are reserved for init's mount points, whose count may differ between nodes.
pub const TMPFS_RESERVED_INODES: u64 = 64;

/// A mount that only one job sees: see [`crate::sandbox::Sandbox::new`].
///
/// The target is an absolute path as the job sees it, and is created if it is missing. A source is a path as the node
/// sees it, before anything is hidden or covered. Both sides of a migration need the same targets; their sources may
/// differ.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    pub(crate) source: MountSource,
    pub(crate) target: PathBuf,
    pub(crate) is_read_only: bool,
    pub(crate) tmpfs: TmpfsSettings,
    pub(crate) part: PathBuf,
    #[serde(default)]
    pub(crate) refuses_links: bool,
}

/// The settings of a [`Mount::tmpfs`], apart from its [size](crate::sandbox::container::Container::limit_tmpfs).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TmpfsSettings {
    /// The owner of its root.
    pub uid: Option<u32>,
    /// The group of its root.
    pub gid: Option<u32>,
    /// The permissions of its root.
    pub mode: Option<u32>,
    /// Whether its programs can't be executed.
    pub no_exec: bool,
    /// Whether set-user-ID bits take effect.
    pub suid: bool,
}

/// The file system behind a [`Mount`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MountSource {
    Tmpfs,
    Bind(PathBuf),
    Ext4(PathBuf),
    /// The tmpfs with this path in the hub.
    Hub(PathBuf),
}

impl Mount {
    /// An empty tmpfs, whose content migrates with the job. Its root gets the owner and mode of the directory that it
    /// covers, or root and 1777 if there was none.
    pub fn tmpfs(target: impl Into<PathBuf>) -> Mount {
        Mount::new(MountSource::Tmpfs, target.into())
    }

    /// A directory or file of the node, with everything that is mounted below it when the sandbox is made.
    pub fn bind(source: impl Into<PathBuf>, target: impl Into<PathBuf>) -> Mount {
        Mount::new(MountSource::Bind(source.into()), target.into())
    }

    /// The ext4 file system on a block device. If the device is mounted read-write elsewhere, both mounts share its
    /// superblock.
    pub fn ext4(device: impl Into<PathBuf>, target: impl Into<PathBuf>) -> Mount {
        Mount::new(MountSource::Ext4(device.into()), target.into())
    }

    /// For an added container: the directory with the relative path `part` in the first container's tmpfs at `of`.
    pub fn tmpfs_part(of: impl Into<PathBuf>, part: impl Into<PathBuf>, target: impl Into<PathBuf>) -> Mount {
        Mount::new(MountSource::Hub(of.into()), target.into()).part(part)
    }

    /// Makes a bind fail if its source leads through a symbolic link, even one that is made while it is mounted.
    #[must_use]
    pub fn refuse_links(self) -> Mount {
        Mount { refuses_links: true, ..self }
    }

    /// Makes the mount read-only, including the submounts of a bind. Other mounts of the file system stay writable.
    #[must_use]
    pub fn read_only(self) -> Mount {
        Mount { is_read_only: true, ..self }
    }

    /// Shows only the file or directory with this relative path in an ext4 file system. See [`mount_ext4`].
    #[must_use]
    pub fn part(self, path: impl Into<PathBuf>) -> Mount {
        Mount { part: path.into(), ..self }
    }

    /// Replaces the settings of a tmpfs.
    #[must_use]
    pub fn configure(self, tmpfs: TmpfsSettings) -> Mount {
        Mount { tmpfs, ..self }
    }

    /// The mount point in the job.
    pub fn target(&self) -> &Path {
        &self.target
    }

    fn new(source: MountSource, target: PathBuf) -> Mount {
        Mount {
            source,
            target,
            is_read_only: false,
            tmpfs: TmpfsSettings::default(),
            part: PathBuf::new(),
            refuses_links: false,
        }
    }
}

/// A detached mount of the file or directory with the relative path `part` in the ext4 file system on `device`. Missing
/// directories are created like their parents. The caller must have a mount namespace of its own.
///
/// # Errors
/// As mount(2), or if the path leads through `..` or a symbolic link.
pub fn mount_ext4(device: &Path, part: &Path) -> io::Result<OwnedFd> {
    let whole = mounts::make("ext4", device.as_os_str().as_bytes(), EXT4_OPTIONS)?;
    if part.as_os_str().is_empty() {
        return Ok(whole);
    }
    let found = part.components().try_fold(whole.try_clone()?, |parent, name| descend(parent.as_fd(), name))?;
    // Before Linux 6.15, only an attached mount can be copied. On top of the root, it hides nothing from this process.
    mounts::attach(whole.as_fd(), File::open("/")?.as_fd(), b"")?;
    let copy = mounts::copy(found.as_fd(), b"", false);
    namespaces::detach(&link_of(&whole))?;
    copy
}

/// A detached mount of a directory in the tmpfs at `place`, which is created if it is missing. Runs in the hub.
pub(crate) fn copy_tmpfs_part(place: &Path, part: &Path) -> io::Result<OwnedFd> {
    let whole = fd::open_at(None, place.as_os_str(), libc::O_PATH | libc::O_NOFOLLOW, 0)?;
    mounts::copy(part.components().try_fold(whole, |parent, name| descend(parent.as_fd(), name))?.as_fd(), b"", false)
}

fn link_of(file: &OwnedFd) -> PathBuf {
    format!("/proc/thread-self/fd/{}", file.as_raw_fd()).into()
}

fn descend(parent: BorrowedFd<'_>, name: Component<'_>) -> io::Result<OwnedFd> {
    let Component::Normal(name) = name else { return Err(io::Error::other("its path in the volume isn't relative")) };
    let open = || fd::open_at(Some(parent), name, libc::O_PATH | libc::O_NOFOLLOW, 0);
    let is_new = match fd::make_directory_at(parent, name, 0o700) {
        Err(_) if open().is_ok() => false,
        created => created.map(|()| true)?,
    };
    let found = open()?;
    if fd::status(found.as_fd())?.file_type() == libc::S_IFLNK {
        return Err(io::Error::other("its path in the volume leads through a symbolic link"));
    }
    if is_new {
        let model = fd::status(parent)?;
        // In a hub, /proc doesn't show this thread's descriptors.
        let directory = File::from(fd::open_at(Some(found.as_fd()), ".".as_ref(), libc::O_DIRECTORY, 0)?);
        fchown(&directory, Some(model.uid), Some(model.gid))?;
        directory.set_permissions(Permissions::from_mode(model.mode))?;
    }
    Ok(found)
}

pub(crate) const DEV: &str = "/dev";
