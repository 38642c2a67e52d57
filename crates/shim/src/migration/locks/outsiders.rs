//! The processes of this machine that take no part in a job's migration, and so must not get its locks.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

/// The device and inode number of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Inode(u32, u32, u64);

impl Inode {
    /// Follows links. It doesn't wait for a network file system, which may hang.
    pub fn of(path: &Path) -> Option<Inode> {
        let found = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok()?;
        Some(Inode(found.stx_dev_major, found.stx_dev_minor, found.stx_ino))
    }
}

/// All processes but the job's shims, their descendants, and the daemons, which examine files without locking them.
#[derive(Debug, Clone)]
pub struct Outsiders {
    job: String,
}

impl Outsiders {
    /// The outsiders of the job with this ID.
    pub fn of_job(id: &str) -> Outsiders {
        Outsiders { job: id.to_owned() }
    }

    /// Whether a process or thread is one of them.
    pub fn contains(&self, pid: u32) -> bool {
        let mut lineage =
            std::iter::successors(Some(pid), |pid| stat_field(*pid, 1)?.parse().ok().filter(|it| *it > 0));
        !is_migd(pid) && !lineage.any(|pid| self.is_shim(pid))
    }

    /// For each of the files that an outsider has open, its PID.
    pub fn holders(&self, files: &BTreeSet<Inode>) -> BTreeMap<Inode, u32> {
        let mut holders = BTreeMap::new();
        if files.is_empty() {
            return holders;
        }
        let processes = entries("/proc").filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
        for pid in processes.filter(|pid| self.contains(*pid)) {
            holders.extend(open_files(pid).filter(|inode| files.contains(inode)).map(|inode| (inode, pid)));
        }
        holders
    }

    fn is_shim(&self, pid: u32) -> bool {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let [_, b"shim", b"--dir", directory, ..] = Vec::from_iter(line.split(|byte| *byte == 0))[..] else {
            return false;
        };
        Path::new(OsStr::from_bytes(directory)).ends_with(&self.job)
    }
}

/// The files that a process has open.
pub fn open_files(pid: u32) -> impl Iterator<Item = Inode> {
    entries(&format!("/proc/{pid}/fd")).filter_map(|fd| Inode::of(&fd.path()))
}

/// The entries of a directory in /proc; none if its process has exited.
fn entries(directory: &str) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

/// Whether a thread runs or waits uninterruptibly, as it does inside open(2).
pub fn is_busy(thread: u32) -> bool {
    stat_field(thread, 0).is_some_and(|state| state == "R" || state == "D")
}

/// Whether a process runs this program, possibly in another release.
fn is_migd(pid: u32) -> bool {
    let program = format!("/proc/{pid}/exe");
    let has_name = |path: &Path| path.file_name().is_some_and(|name| name.as_bytes().starts_with(b"migd"));
    fs::read_link(&program).is_ok_and(|path| has_name(&path) || std::env::current_exe().is_ok_and(|own| own == path))
}

/// A field of /proc/PID/stat, counted from the one after the command's name.
fn stat_field(pid: u32, index: usize) -> Option<String> {
    let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
    let fields = std::str::from_utf8(stat.rsplit(|byte| *byte == b')').next()?).ok()?;
    fields.split_whitespace().nth(index).map(str::to_owned)
}
