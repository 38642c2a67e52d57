//! The mounts that a job is configured with. Init creates them; they aren't part of an image.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// The mount source of a job's tmpfs in `mountinfo`, which distinguishes it from a tmpfs inherited from the node.
pub(crate) const TMPFS_SOURCE: &str = "migd-tmpfs";

/// A bind of a directory with this name only hides files of the node, so a job migrates without it.
pub const COVER_DIRECTORY: &str = "stale-notice";

/// The options with which the daemon mounts a volume. Only the first mount of a device applies them.
pub(crate) const EXT4_OPTIONS: &[u8] = b"discard,noinit_itable";
/// Inode numbers of a tmpfs up to this one are reserved for init's mount points, whose count may differ between nodes.
pub(crate) const TMPFS_RESERVED_INODES: u64 = 64;

/// A mount that only one job sees: see [`crate::Sandbox::create_with_mounts`].
///
/// The target is an absolute path as the job sees it, and is created if it is missing. A source is a path as the node
/// sees it, before anything is hidden or covered. Both sides of a migration need the same targets; their sources may
/// differ.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Mount {
    pub(crate) source: MountSource,
    pub(crate) target: PathBuf,
    pub(crate) is_read_only: bool,
    pub(crate) tmpfs: TmpfsSettings,
}

/// The settings of a [`Mount::tmpfs`], apart from its [size](crate::Sandbox::limit_tmpfs).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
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

    /// Makes the mount read-only, including the submounts of a bind. Other mounts of the file system stay writable.
    #[must_use]
    pub fn read_only(self) -> Mount {
        Mount { is_read_only: true, ..self }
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
        Mount { source, target, is_read_only: false, tmpfs: TmpfsSettings::default() }
    }
}
