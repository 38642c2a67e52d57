//! Finds a process that has any of a set of files open or mapped.

use std::collections::HashSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

/// A process that has a file open or mapped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// Its PID.
    pub pid: u32,
    /// Its name.
    pub command: String,
    /// The file's device and inode number.
    pub file: (u64, u64),
}

impl User {
    /// Finds a process that uses the file with this device and inode number.
    pub fn of(file: (u64, u64)) -> Option<User> {
        find(&HashSet::from([file]))
    }
}

/// Finds the first process, other than the caller, that uses one of these files, given by device and inode number.
pub(crate) fn find(files: &HashSet<(u64, u64)>) -> Option<User> {
    // Errors are ignored: processes can exit during the scan.
    fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
        let pid = process.file_name().to_str()?.parse().ok().filter(|pid| *pid != std::process::id())?;
        let process = process.path();
        let file = opened(&process).chain(mapped(&process)).find(|file| files.contains(file))?;
        let command = fs::read_to_string(process.join("comm")).ok()?.trim_end().to_owned();
        Some(User { pid, command, file })
    })
}

fn opened(process: &Path) -> impl Iterator<Item = (u64, u64)> {
    let descriptors = fs::read_dir(process.join("fd")).into_iter().flatten().flatten().map(|entry| entry.path());
    descriptors.filter_map(|link| fs::metadata(link).ok()).map(|file| (file.dev(), file.ino()))
}

fn mapped(process: &Path) -> impl Iterator<Item = (u64, u64)> {
    let maps = fs::read(process.join("maps")).unwrap_or_default();
    // "7f00-7f01 rw-s 00000000 fe:01 1234 /path"
    let file = |line: &str| {
        let mut words = line.split_ascii_whitespace().skip(3);
        let (major, minor) = words.next()?.split_once(':')?;
        let device = rustix::fs::makedev(u32::from_str_radix(major, 16).ok()?, u32::from_str_radix(minor, 16).ok()?);
        Some((device, words.next()?.parse().ok()?))
    };
    String::from_utf8_lossy(&maps).lines().filter_map(file).collect::<Vec<_>>().into_iter()
}
