//! Derives the file requirements of an offer from the files that the job uses.

use std::collections::HashSet;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use checkpoint_model::held_file::{HeldFile, Usage};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use sys::Pid;
use sys::fs::leases::WriteLeases;

use crate::files::file_details::{self, FileDetails, Identity, OfferedFile, Role};
use crate::files::fingerprint;
use crate::files::hard_links::below_root;

/// The parts of an offer that concern files.
#[derive(Debug, Default)]
pub struct Requirements {
    pub files: Vec<RequiredFile>,
    pub written: Vec<WrittenFile>,
    pub details: FileDetails,
}

impl Requirements {
    /// Describes the files for which `is_checked` holds. Files that disappear meanwhile are left out.
    pub fn of(init: Pid, held: &[HeldFile], is_checked: impl Fn(&HeldFile) -> bool) -> Requirements {
        let is_written = |file: &&HeldFile| matches!(file.usage, Usage::Write | Usage::Append { .. });
        let written: HashSet<&Path> = held.iter().filter(is_written).map(|file| file.path.as_path()).collect();
        let mut all = Requirements::default();
        all.details.boot_id = file_details::boot_id();
        let leased = WriteLeases::read();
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
                _ => continue,
            };
            all.add(init, &file.path, role, &leased);
        }
        all.files.sort();
        all.written.sort();
        all.written.dedup_by(|one, other| (&one.path, one.is_log) == (&other.path, other.is_log));
        all
    }

    fn add(&mut self, init: Pid, path: &Path, role: Role, leased: &WriteLeases) {
        let full = below_root(init, path);
        // An O_PATH descriptor may be that of a symbolic link, a FIFO or a socket.
        if role != Role::HardLink && !full.symlink_metadata().is_ok_and(|file| file.is_file()) {
            return;
        }
        let Ok((metadata, identity)) = file_details::examine(&full) else { return };
        // Opening a file breaks a write lease on it, with a signal that kills its holder by default.
        let is_compared =
            matches!(role, Role::Read | Role::Mapped | Role::MappedShared) && !leased.may_contain(identity.inode);
        let content = if is_compared { fingerprint::identify(&full) } else { 0 };
        let sample = if is_compared && content == 0 { fingerprint::sample(&full) } else { 0 };
        let (size, modified_ns) = (metadata.size(), file_details::modified_ns(&metadata));
        let identity = Identity { sample, ..identity };
        match (path.to_str().map(str::to_owned), role) {
            (Some(path), Role::Read | Role::Mapped) => {
                self.details.identities.insert(path.clone(), identity);
                self.files.push(RequiredFile { path, size, modified_ns, content, can_travel: role == Role::Mapped });
            }
            (Some(path), Role::Written | Role::Log) => {
                let (inode, is_log) = (identity.inode, role == Role::Log);
                self.details.identities.insert(path.clone(), identity);
                self.written.push(WrittenFile { path, inode, size, modified_ns, is_log, stopped_ns: None });
            }
            _ => {
                let (path, identity) = (ByteBuf::from(path.as_os_str().as_bytes()), Some(identity));
                self.details.others.push(OfferedFile { path, role, size, modified_ns, content, identity });
            }
        }
    }
}

/// A file that must be the same at the target.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RequiredFile {
    /// Path in the job's mount namespace.
    pub path: String,
    /// Size in bytes.
    pub size: u64,
    /// The modification time, in nanoseconds since the epoch.
    pub modified_ns: i64,
    /// A hash of the contents; 0 if only the size is known.
    #[serde(default)]
    pub content: u64,
    /// The file is only memory-mapped, so its pages can be transferred if the target lacks an identical file.
    #[serde(default)]
    pub can_travel: bool,
}

/// A file that the job writes to, and that therefore can't be identified by its size or contents.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WrittenFile {
    /// Path in the job's mount namespace.
    pub path: String,
    /// Its inode number, which is the same on all machines with a shared file system.
    pub inode: u64,
    /// Size in bytes.
    pub size: u64,
    /// The modification time, in nanoseconds since the epoch.
    pub modified_ns: i64,
    /// The job only appends to it, as to a log, and never sees what others write.
    pub is_log: bool,
    /// For a checkpoint, the time at which the job stopped, in nanoseconds since the epoch. The file must be unmodified
    /// since.
    #[serde(default)]
    pub stopped_ns: Option<i64>,
}
