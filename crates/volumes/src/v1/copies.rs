//! Which files are copies that a job has left behind.
//!
//! An extended attribute of the volume says so, which only root can set: the job's id while its files are or may be in use there, and
//! with the time once the job has left. Such a copy may be overwritten for the same job, unless somebody has changed it since.

use std::io;

use rustix::fs::{FileType, Stat};

use crate::tree::{Folder, MARK, join};

/// What a volume is for a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Standing {
    /// Nobody's copy.
    Foreign,
    /// The job's.
    Own,
    /// The job's, until it left at this time, in nanoseconds since 1970.
    Left(i128),
    /// Another job's.
    Other(String),
}

/// Finds out whose copy a volume is.
///
/// # Errors
/// As getxattr(2).
pub fn standing(folder: &Folder, root: &[u8], job: &str) -> io::Result<Standing> {
    let Some(mark) = folder.attribute(root, MARK)? else { return Ok(Standing::Foreign) };
    let mark = String::from_utf8_lossy(&mark).into_owned();
    let (owner, left) = mark.split_once(' ').map_or((&mark[..], None), |(owner, left)| (owner, left.parse().ok()));
    Ok(match left {
        _ if owner != job => Standing::Other(owner.to_owned()),
        Some(left) => Standing::Left(left),
        None => Standing::Own,
    })
}

/// Marks a volume as the job's.
///
/// # Errors
/// As setxattr(2): not every file system can.
pub fn take(folder: &Folder, root: &[u8], job: &str) -> io::Result<()> {
    folder.set_attribute(root, MARK, job.as_bytes())
}

/// Marks a volume as left by the job just now. The time is the file system's, whose clock goes in steps.
///
/// # Errors
/// As [`take`].
pub fn leave(folder: &Folder, root: &[u8], job: &str) -> io::Result<()> {
    // Another value than before, or the file system would change nothing, not even the time.
    folder.set_attribute(root, MARK, format!("{job} leaves").as_bytes())?;
    let status = folder.status(root)?.ok_or(io::ErrorKind::NotFound)?;
    folder.set_attribute(root, MARK, format!("{job} {}", changed_ns(&status)).as_bytes())
}

/// The first entry beneath a volume that was changed at this time or later.
///
/// # Errors
/// As readdir(3).
pub fn changed_since(folder: &Folder, path: &[u8], root: &[u8], since: i128) -> io::Result<Option<Vec<u8>>> {
    let Some(status) = folder.status(path)? else { return Ok(None) };
    let is_directory = FileType::from_raw_mode(status.st_mode) == FileType::Directory;
    // The mark itself is a change of the volume's status, so of that only the content counts.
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

/// When an entry's content last changed, in nanoseconds since 1970.
pub fn modified_ns(status: &Stat) -> i128 {
    i128::from(status.st_mtime) * 1_000_000_000 + status.st_mtime_nsec as i128
}

/// When anything of an entry last changed, in nanoseconds since 1970. No program can set this time.
pub fn changed_ns(status: &Stat) -> i128 {
    i128::from(status.st_ctime) * 1_000_000_000 + status.st_ctime_nsec as i128
}
