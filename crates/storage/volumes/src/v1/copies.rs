//! Identifies the copies of a job's files that a migration has left on a node.
//!
//! A trusted extended attribute on the volume holds the job's id and, once the job has left, the time of its departure.
//! Such a copy may be overwritten for the same job, unless it has been modified since.

use std::io;

use rustix::fs::{FileType, Stat};

use crate::tree::{DirHandle, MARK, join};

/// The ownership of a volume, relative to one job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ownership {
    /// Not marked as a copy.
    Foreign,
    /// Belongs to the job.
    Own,
    /// Belonged to the job until it left at this time, in nanoseconds since 1970.
    Left(i128),
    /// Belongs to the job with this id.
    Other(String),
}

/// Reads a volume's ownership from its mark.
///
/// # Errors
/// As getxattr(2).
pub fn ownership(folder: &DirHandle, root: &[u8], job: &str) -> io::Result<Ownership> {
    let Some(mark) = folder.attribute(root, MARK)? else { return Ok(Ownership::Foreign) };
    let mark = String::from_utf8_lossy(&mark).into_owned();
    let (owner, left) = mark.split_once(' ').map_or((&mark[..], None), |(owner, left)| (owner, left.parse().ok()));
    Ok(match left {
        _ if owner != job => Ownership::Other(owner.to_owned()),
        Some(left) => Ownership::Left(left),
        None => Ownership::Own,
    })
}

/// Marks a volume as the job's.
///
/// # Errors
/// As setxattr(2). Not every file system supports trusted attributes.
pub fn take(folder: &DirHandle, root: &[u8], job: &str) -> io::Result<()> {
    folder.set_attribute(root, MARK, job.as_bytes())
}

/// Records that the job has left the volume. The time is taken from the file system's coarse clock.
///
/// # Errors
/// As [`take`].
pub fn leave(folder: &DirHandle, root: &[u8], job: &str) -> io::Result<()> {
    // The value must differ from the old one, or the file system doesn't update the ctime.
    folder.set_attribute(root, MARK, format!("{job} leaves").as_bytes())?;
    let status = folder.status(root)?.ok_or(io::ErrorKind::NotFound)?;
    folder.set_attribute(root, MARK, format!("{job} {}", changed_ns(&status)).as_bytes())
}

/// The first entry beneath a volume that was changed at this time or later.
///
/// # Errors
/// As readdir(3).
pub fn changed_since(folder: &DirHandle, path: &[u8], root: &[u8], since: i128) -> io::Result<Option<Vec<u8>>> {
    let Some(status) = folder.status(path)? else { return Ok(None) };
    let is_directory = FileType::from_raw_mode(status.st_mode) == FileType::Directory;
    // Marking changes the root's ctime, so use its mtime instead.
    let changed = if path == root { modified_ns(&status) } else { changed_ns(&status) };
    if changed >= since {
        return Ok(Some(path.to_vec()));
    }
    if is_directory {
        for name in folder.names(path)? {
            if let Some(found) = changed_since(folder, &join(path, &name), root, since)? {
                return Ok(Some(found));
            }
        }
    }
    Ok(None)
}

/// An entry's mtime, in nanoseconds since 1970.
pub fn modified_ns(status: &Stat) -> i128 {
    i128::from(status.st_mtime) * 1_000_000_000 + status.st_mtime_nsec as i128
}

/// An entry's ctime, in nanoseconds since 1970. No program can set it.
pub fn changed_ns(status: &Stat) -> i128 {
    i128::from(status.st_ctime) * 1_000_000_000 + status.st_ctime_nsec as i128
}
