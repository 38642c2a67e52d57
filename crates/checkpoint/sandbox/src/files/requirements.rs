//! Derives the file requirements of an offer from the files that the job uses.

use std::collections::HashSet;
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

use checkpoint_model::held_file::{HeldFile, Usage};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use sys::fs::leases::WriteLeases;
use sys::{Pid, fd, libc};

use crate::files::fingerprint;
use crate::files::hard_links::below_root;

/// Describes the files for which `is_checked` holds. Files that disappear meanwhile are left out.
pub fn offered_files(init: Pid, held: &[HeldFile], is_checked: impl Fn(&HeldFile) -> bool) -> Vec<OfferedFile> {
    let is_written = |file: &&HeldFile| matches!(file.usage, Usage::Write | Usage::Append { .. });
    let written: HashSet<&Path> = held.iter().filter(is_written).map(|file| file.path.as_path()).collect();
    let (mut all, leased) = (Vec::new(), WriteLeases::read());
    for file in held.iter().filter(|file| is_checked(file)) {
        let role = match file.usage {
            Usage::Write => Role::Written,
            Usage::Append { .. } => Role::Log,
            Usage::HardLink => Role::HardLink,
            // The content changes until the freeze, and the job must see its own writes.
            Usage::Read | Usage::MappedShared | Usage::Mapped { .. } if written.contains(file.path.as_path()) => {
                Role::Written
            }
            Usage::Read => Role::Read,
            // The target can request only files with UTF-8 paths.
            Usage::Mapped { .. } | Usage::MappedShared if file.path.to_str().is_none() => Role::Read,
            Usage::Mapped { .. } => Role::Mapped,
            Usage::MappedShared => Role::MappedShared,
            Usage::WorkingDirectory
            | Usage::Directory { .. }
            | Usage::Watched
            | Usage::Fifo
            | Usage::Socket
            | Usage::Parent => continue,
        };
        all.extend(describe(init, &file.path, role, &leased));
    }
    all.sort_by(|one, other| (one.role, &one.path).cmp(&(other.role, &other.path)));
    all.dedup_by(|one, other| (one.role, &one.path) == (other.role, &other.path));
    all
}

fn describe(init: Pid, path: &Path, role: Role, leased: &WriteLeases) -> Option<OfferedFile> {
    let full = below_root(init, path);
    // An O_PATH descriptor may be that of a symbolic link, a FIFO or a socket.
    if role != Role::HardLink && !full.symlink_metadata().is_ok_and(|file| file.is_file()) {
        return None;
    }
    let (metadata, identity) = examine(&full).ok()?;
    // Opening a file breaks a write lease on it, with a signal that kills its holder by default.
    let is_compared =
        matches!(role, Role::Read | Role::Mapped | Role::MappedShared) && !leased.may_contain(identity.inode);
    let content = if is_compared { fingerprint::identify(&full) } else { 0 };
    let sample = if is_compared && content == 0 { fingerprint::sample(&full) } else { 0 };
    let (path, identity) = (ByteBuf::from(path.as_os_str().as_bytes()), Some(FileIdentity { sample, ..identity }));
    Some(OfferedFile { path, role, size: metadata.size(), modified_ns: modified_ns(&metadata), content, identity })
}

/// A file that the target checks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferedFile {
    pub path: ByteBuf,
    pub role: Role,
    pub size: u64,
    pub modified_ns: i64,
    /// A hash of the contents; 0 if the file is written, or too large to be read.
    pub content: u64,
    pub identity: Option<FileIdentity>,
}

/// How the job uses a file, which determines the target's check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Role {
    /// The content must be equal.
    Read,
    /// The content is transferred if it differs.
    Mapped,
    /// The content is transferred if it differs, unless both nodes see the same file.
    MappedShared,
    /// It must be the same file.
    Written,
    /// It must exist.
    Log,
    /// It must be the same directory.
    HardLink,
}

/// Distinguishes a file from others with the same path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileIdentity {
    pub inode: u64,
    /// Unknown in some checkpoint files.
    pub device: Option<u64>,
    /// When the inode was created, if its file system records that.
    pub born_ns: Option<u64>,
    pub storage: Storage,
    /// A hash of parts of a file that is too large to be read; otherwise 0.
    pub sample: u64,
}

/// Whether several kernels can have a file system mounted at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Storage {
    Local,
    Network,
    Unknown,
}

impl Storage {
    /// Classifies a file system by the `f_type` of statfs(2).
    fn of(magic: i64) -> Storage {
        // ext4, XFS, Btrfs, F2FS, ZFS, tmpfs, ramfs.
        const LOCAL: [i64; 7] = [0xef53, 0x5846_5342, 0x9123_683e, 0xf2f5_2010, 0x2fc1_2fc1, 0x0102_1994, 0x8584_58f6];
        // NFS, CIFS, SMB2, Ceph, 9P, FUSE, GFS2, OCFS2, Lustre.
        const NETWORK: [i64; 9] = [
            0x6969,
            0xff53_4d42,
            0xfe53_4d42,
            0x00c3_6400,
            0x0102_1997,
            0x6573_5546,
            0x0116_1970,
            0x7461_636f,
            0x0bd0_0bd0,
        ];
        match magic {
            _ if LOCAL.contains(&magic) => Storage::Local,
            _ if NETWORK.contains(&magic) => Storage::Network,
            _ => Storage::Unknown,
        }
    }
}

/// The status and identity of the file at a path.
pub fn examine(path: &Path) -> io::Result<(Metadata, FileIdentity)> {
    let file = File::from(fd::open_at(None, path.as_os_str(), libc::O_PATH, 0)?);
    let storage = Storage::of(fd::file_system(file.as_fd())?);
    let mut metadata = file.metadata()?;
    // NFS answers from its attribute cache unless the file was just opened.
    if storage == Storage::Network && metadata.is_file() {
        let opened = fd::reopen(file.as_fd(), libc::O_RDONLY | libc::O_NONBLOCK);
        metadata = opened.and_then(|file| File::from(file).metadata()).unwrap_or(metadata);
    }
    let born = metadata.created().ok().and_then(|born| born.duration_since(UNIX_EPOCH).ok());
    let born_ns = born.and_then(|born| u64::try_from(born.as_nanos()).ok()).filter(|born| *born != 0);
    let identity = FileIdentity { inode: metadata.ino(), device: Some(metadata.dev()), born_ns, storage, sample: 0 };
    Ok((metadata, identity))
}

/// The modification time, in nanoseconds since the epoch.
pub fn modified_ns(file: &Metadata) -> i64 {
    file.mtime().saturating_mul(1_000_000_000).saturating_add(file.mtime_nsec())
}

/// The random ID that the kernel generates at boot.
pub fn boot_id() -> Option<String> {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok().map(|id| id.trim().to_owned())
}
