//! The files that a job accesses by path on its node's file systems, and how it uses them.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// A path that the target must have, and what the job does with it. A path that is used in several ways has an entry
/// for each.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct HeldFile {
    /// The path as the job's init sees it: absolute, and without symbolic links except in the last component.
    pub path: PathBuf,
    /// How the job uses it.
    pub usage: Usage,
}

impl HeldFile {
    /// Creates an entry.
    pub fn new(path: impl Into<PathBuf>, usage: Usage) -> HeldFile {
        HeldFile { path: path.into(), usage }
    }
}

/// How a job uses a [`HeldFile`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Usage {
    /// Open read-only or with `O_PATH`, or part of a bind mount in a nested mount namespace. With `O_PATH` it may also
    /// be a symbolic link, a FIFO or a socket.
    Read,
    /// Open for writing, or in a shared mapping that is writable or can be made so. The descriptor of a mapping may be
    /// closed.
    Write,
    /// Open with `O_WRONLY | O_APPEND`, so the job never sees its content through this descriptor.
    Append {
        /// It is the standard output or standard error of some process.
        is_stdio: bool,
    },
    /// An executable, or a privately mapped file. If the target's file differs, `Source::send_paths` transfers
    /// the mapped content.
    Mapped {
        /// The offer has a hash of its content, so that the target can request the file if its own differs. Otherwise
        /// the caller has to compare the files.
        is_identified: bool,
    },
    /// In a shared mapping that can never become writable. The caller compares the files. If they differ,
    /// `Source::send_paths` gives the job a private copy of the content, in which it no longer sees writes to
    /// the file.
    MappedShared,
    /// The working directory or root directory of a thread.
    WorkingDirectory,
    /// An open directory, or part of a bind mount in a nested mount namespace.
    Directory {
        /// Its offset is neither at the start nor at the end. Such an offset is only valid in the same file system, or
        /// in one that orders entries identically.
        is_half_read: bool,
    },
    /// A file or directory with an inotify watch.
    Watched,
    /// An open FIFO.
    Fifo,
    /// The file that a Unix socket is bound to. The restore creates it; its directory must exist.
    Socket,
    /// A directory in which the restore recreates a deleted file or node.
    Parent,
    /// A directory in which the dump creates a temporary hard link, so it must be on shared storage. The job writes to
    /// a file that was unlinked from it, and whose remaining name wasn't found.
    HardLink,
}

impl Usage {
    /// Combines two usages that differ at most in their flags.
    pub(crate) fn merge(self, other: Usage) -> Option<Usage> {
        match (self, other) {
            (Usage::Append { .. }, Usage::Append { .. }) | (Usage::Directory { .. }, Usage::Directory { .. }) => {
                Some(self.max(other))
            }
            (Usage::Mapped { .. }, Usage::Mapped { .. }) => Some(self.min(other)),
            _ => (self == other).then_some(self),
        }
    }
}

/// Sorts entries, and leaves one for each path and kind of usage.
pub fn merged(mut files: Vec<HeldFile>) -> Vec<HeldFile> {
    files.sort_unstable_by(|one, other| (one.path.as_os_str(), one.usage).cmp(&(other.path.as_os_str(), other.usage)));
    files.dedup_by(|next, kept| {
        let usage = kept.usage.merge(next.usage).filter(|_| kept.path.as_os_str() == next.path.as_os_str());
        usage.map(|usage| kept.usage = usage).is_some()
    });
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_more_demanding_flag_wins() {
        let entries =
            |all: &[(&str, Usage)]| Vec::from_iter(all.iter().map(|(path, usage)| HeldFile::new(path, *usage)));
        let seen = entries(&[
            ("/log", Usage::Append { is_stdio: true }),
            ("/data", Usage::Directory { is_half_read: false }),
            ("/log", Usage::Append { is_stdio: false }),
            ("/log", Usage::Read),
            ("/data", Usage::Directory { is_half_read: true }),
            ("/other", Usage::Read),
        ]);
        let expected = entries(&[
            ("/data", Usage::Directory { is_half_read: true }),
            ("/log", Usage::Read),
            ("/log", Usage::Append { is_stdio: true }),
            ("/other", Usage::Read),
        ]);
        assert_eq!(merged(seen), expected);
    }
}
