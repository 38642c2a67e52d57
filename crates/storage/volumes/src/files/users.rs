//! Finds a process that has any of a set of files open or mapped.

use std::collections::HashSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

const SIGKILL_BIT: u64 = 1 << 8;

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
    find_where(files, false, |_| true)
}

/// As [`find`], for a process that can write to the file, and is neither `spared` nor one of its descendants. The processes that
/// a migration has left behind don't count: their tracer has stopped them, or they are being killed.
pub(crate) fn find_writer(files: &HashSet<(u64, u64)>, spared: Option<sys::Pid>) -> Option<User> {
    let is_left = |pid| {
        let pending = field(pid, "ShdPnd:").and_then(|mask| u64::from_str_radix(&mask, 16).ok());
        field(pid, "State:").is_some_and(|it| it.starts_with('t')) || pending.is_some_and(|it| it & SIGKILL_BIT != 0)
    };
    let ancestors = |pid| std::iter::successors(Some(pid), |pid| field(*pid, "PPid:")?.parse().ok());
    let is_spared = |pid| spared.is_some_and(|spared| ancestors(pid).any(|it| it == spared.as_raw().cast_unsigned()));
    find_where(files, true, |pid| !is_spared(pid) && !is_left(pid))
}

fn find_where(files: &HashSet<(u64, u64)>, must_write: bool, counts: impl Fn(u32) -> bool) -> Option<User> {
    // Errors are ignored: processes can exit during the scan.
    fs::read_dir("/proc").ok().filter(|_| !files.is_empty())?.flatten().find_map(|process| {
        let pid = process.file_name().to_str()?.parse().ok().filter(|pid| *pid != std::process::id())?;
        let process = process.path();
        let file =
            opened(&process, must_write).chain(mapped(&process, must_write)).find(|file| files.contains(file))?;
        let command = fs::read_to_string(process.join("comm")).ok()?.trim_end().to_owned();
        counts(pid).then_some(User { pid, command, file })
    })
}

/// A value of `/proc/PID/status`.
fn field(process: u32, key: &str) -> Option<String> {
    let status = fs::read(format!("/proc/{process}/status")).ok()?;
    String::from_utf8_lossy(&status).lines().find_map(|line| Some(line.strip_prefix(key)?.trim().to_owned()))
}

fn opened(process: &Path, must_write: bool) -> impl Iterator<Item = (u64, u64)> {
    let descriptors = fs::read_dir(process.join("fd")).into_iter().flatten().flatten().map(|entry| entry.path());
    // The mode of the link shows that of the descriptor.
    let is_writable = |link: &Path| link.symlink_metadata().is_ok_and(|link| link.mode() & 0o200 != 0);
    let descriptors = descriptors.filter(move |link| !must_write || is_writable(link));
    descriptors.filter_map(|link| fs::metadata(link).ok()).map(|file| (file.dev(), file.ino()))
}

fn mapped(process: &Path, must_write: bool) -> impl Iterator<Item = (u64, u64)> {
    let maps = fs::read(process.join("maps")).unwrap_or_default();
    // "7f00-7f01 rw-s 00000000 fe:01 1234 /path"
    let file = |line: &str| {
        let mut words = line.split_ascii_whitespace().skip(1);
        words.next().filter(|mode| !must_write || mode.contains('w') && mode.ends_with('s'))?;
        let (major, minor) = words.nth(1)?.split_once(':')?;
        let device = rustix::fs::makedev(u32::from_str_radix(major, 16).ok()?, u32::from_str_radix(minor, 16).ok()?);
        Some((device, words.next()?.parse().ok()?))
    };
    String::from_utf8_lossy(&maps).lines().filter_map(file).collect::<Vec<_>>().into_iter()
}
