//! File information that extends `Offer::files` and `Offer::written`. Older releases read only those
//! two lists.

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

use checkpoint_model::image::layout::MappedFile;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use sys::{fd, libc};

use crate::namespaces::settings::OfferedSettings;
use crate::threads::security_labels::RequiredLabels;

/// Details of the job's files that only this crate interprets. Offers of older releases have the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FileDetails {
    /// The source's boot ID. Device numbers are comparable only within one boot.
    pub boot_id: Option<String>,
    /// The identities of the files in `Offer::files` and `Offer::written`.
    pub identities: BTreeMap<String, Identity>,
    /// Files that those lists can't describe, by their role or because their path isn't UTF-8.
    pub others: Vec<OfferedFile>,
    /// For a checkpoint: when the job stopped, in nanoseconds since 1970.
    pub stopped_ns: Option<i64>,
    /// Present if the target's files may change until the restore.
    pub settled: Option<Settled>,
    /// The security labels that the job's programs have given to its threads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub labels: Option<RequiredLabels>,
    /// See `Offer::libraries`.
    pub libraries: crate::view::libraries::Loaded,
    /// The settings of the job's namespaces. They are here because `Offer` can't get another field.
    pub settings: OfferedSettings,
}

/// The total size of files in read-only shared mappings that a checkpoint stores. This is meant for system caches, not
/// for a job's data.
const RECORDED_SHARED_BYTES: u64 = 64 << 20;

impl FileDetails {
    /// The files in read-only shared mappings that a checkpoint stores: the smallest ones that fit the limit.
    pub fn recorded_shared(&self) -> Vec<&OfferedFile> {
        let mut shared: Vec<_> = self.others.iter().filter(|file| file.role == Role::MappedShared).collect();
        shared.sort_by_key(|file| file.size);
        let mut bytes = 0u64;
        shared.retain(|file| {
            bytes = bytes.saturating_add(file.size);
            bytes <= RECORDED_SHARED_BYTES
        });
        shared
    }
}

/// Tells the target which files it may map during pre-copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settled {
    /// Files and trees that are final only at the restore.
    pub copied: Vec<ByteBuf>,
    /// The files that can be mapped before the restore. Files that the job maps after the offer may not be on the
    /// target yet.
    pub stable: Vec<MappedFile>,
}

/// A file that the target checks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferedFile {
    pub path: ByteBuf,
    pub role: Role,
    pub size: u64,
    pub modified_ns: i64,
    /// As [`crate::files::requirements::RequiredFile::content`].
    pub content: u64,
    pub identity: Option<Identity>,
}

/// How the job uses a file, which determines the target's check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
pub struct Identity {
    pub inode: u64,
    /// Unknown in offers of older releases.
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
pub fn examine(path: &Path) -> io::Result<(Metadata, Identity)> {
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
    let identity = Identity { inode: metadata.ino(), device: Some(metadata.dev()), born_ns, storage, sample: 0 };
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
