//! Lets the directories that a job has made in /run follow it, if it has no record of its files.
//!
//! Linux doesn't tell which process has made a directory, so this goes by evidence, and may take another program's
//! for the job's. It therefore never refuses a migration, and never replaces data on the target.

use std::ffi::OsStr;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use api::{HeldFile, Usage};
use file_record::places;
use host::text::ShellWord;
use volumes::{FileKind, Location, Side, Status, StorageError};

use super::files::UnsharedPath;
use super::{Planner, Result};

const PARENTS: [&str; 2] = ["/run", "/run/lock"];
/// The directories that the system makes on demand.
const SYSTEM: [&str; 10] =
    ["blkid", "containerd", "credentials", "docker", "log", "mount", "netns", "sudo", "systemd", "udev"];
/// A directory that appears so soon after a job's start is probably that job's.
const START_MS: u64 = 60_000;
/// Limits of a directory's entries, and of each file.
const ENTRIES_MAX: usize = 256;
const FILE_BYTES_MAX: u64 = 1 << 20;

impl Planner {
    /// Plans everything in those directories except the files that the job holds.
    pub(super) fn plan_run_directories(&mut self, held: &[HeldFile]) -> Result<()> {
        if self.job.root.is_none() || self.list.is_some() {
            return Ok(());
        }
        let mut left = Vec::new();
        for (path, status) in PARENTS.map(|parent| self.entries(Path::new(parent))).concat() {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let is_nodes = SYSTEM.contains(&&*name) || name.starts_with("migd") || places::is_common_directory(&path);
            if status.kind != FileKind::Directory || is_nodes {
                continue;
            }
            match self.plan_run_directory(&path, status, held) {
                Ok(true) => {}
                Ok(false) | Err(StorageError::File { .. }) => left.push(ShellWord(&path).to_string()),
                Err(error) => return Err(error),
            }
        }
        if !left.is_empty() {
            let (left, target) = (left.join(", "), &self.job.participants.target);
            self.notes.push(format!(
                "node {target} doesn't get all of {left}, which the job may have made; a directory of migd run --tmpfs \
                 follows its job"
            ));
        }
        Ok(())
    }

    /// Returns `false` if something stays behind that may be the job's.
    fn plan_run_directory(&mut self, top: &Path, status: Status, held: &[HeldFile]) -> Result<bool> {
        let started = self.job.started;
        let born = status.born.unwrap_or(status.modified);
        let is_known = self.storage.run_directories.iter().any(|known| **known == *top);
        let is_new = is_known || born >= started;
        let mut tree = vec![(top.to_owned(), status)];
        for index in 0..ENTRIES_MAX {
            if let Some((path, _)) = tree.get(index).filter(|(_, status)| status.kind == FileKind::Directory) {
                tree.extend(self.entries(path));
            }
        }
        let mut is_complete = tree.len() <= ENTRIES_MAX;
        tree.truncate(ENTRIES_MAX);
        let is_used = held.iter().any(|file| file.path.starts_with(top) && file.usage != Usage::Read)
            || tree.iter().any(|(path, status)| self.is_pid_file(path, status));
        if !is_new && !is_used {
            return Ok(true);
        }
        let (ours, theirs) = (self.node.look_up(top)?, self.transfer.look_up_one(top)?);
        // A mark means that it is a volume.
        if ours.mark.is_some() || theirs.mark.is_some() || self.transfer.is_shared(top, &ours, &theirs)? {
            return Ok(true);
        }
        if !is_used && !is_known && (theirs.status.is_some() || born.unix_ms() > started.unix_ms() + START_MS) {
            return Ok(theirs.status.is_some());
        }
        // An older directory that both nodes have may serve several programs.
        let is_own = is_new || theirs.status.is_none();
        self.storage.run_directories.extend((is_own && !is_known).then(|| top.to_owned().into()));
        tree.retain(|(path, status)| match status.kind {
            FileKind::Directory => is_own,
            FileKind::Socket => false,
            _ => held.iter().all(|file| *file.path != **path) && (is_own || self.is_pid_file(path, status)),
        });
        let lookups = self.transfer.look_up(&Vec::from_iter(tree.iter().map(|(path, _)| path.as_path())))?;
        for ((path, ours), theirs) in tree.into_iter().zip(lookups) {
            let entry = UnsharedPath { path, usage: Usage::Read, ours, theirs, is_temporary: true };
            is_complete &= (is_used || ours.kind == FileKind::Directory)
                && match self.plan_run_entry(&entry) {
                    Err(StorageError::File { side: Side::Local, .. }) => false,
                    planned => planned?,
                };
        }
        self.followed.extend((is_own && is_complete).then(|| top.to_owned()));
        Ok(is_complete)
    }

    /// Returns whether the target gets the entry.
    fn plan_run_entry(&mut self, entry @ UnsharedPath { path, ours, theirs, .. }: &UnsharedPath) -> Result<bool> {
        match (ours.kind, path.parent().zip(path.file_name())) {
            (FileKind::Directory | FileKind::Fifo | FileKind::Symlink, _) => {
                Ok(theirs.status.is_some() || self.transfer.plan_path(path, theirs)?.is_none())
            }
            (FileKind::Regular, Some((directory, name))) => {
                let is_copied = ours.size <= FILE_BYTES_MAX && !theirs.space.is_read_only && self.may_replace(entry)?;
                if is_copied {
                    let above = self.transfer.look_up_one(directory)?;
                    self.transfer.plan_path(directory, &above)?;
                    self.transfer.plan_files(
                        &self.job.id,
                        directory,
                        &[name.as_bytes()],
                        &Location::directory(directory),
                    )?;
                    self.plan.copied.push(path.clone().into());
                }
                Ok(is_copied)
            }
            _ => Ok(false),
        }
    }

    /// The entries of a directory, without mount points of the node or the job.
    fn entries(&self, directory: &Path) -> Vec<(PathBuf, Status)> {
        let items = self.node.children(directory).unwrap_or_default().into_iter();
        let entries = items.map(|item| (directory.join(OsStr::from_bytes(&item.path)), item.status));
        entries.filter(|(path, status)| !status.is_mount_root && !self.plan.covers(path)).collect()
    }

    /// Whether a file was written while the job ran, and has the PID of one of its processes.
    fn is_pid_file(&self, path: &Path, status: &Status) -> bool {
        let process = || {
            let (root, mut text) = (self.job.root.as_ref()?, String::new());
            let file = root.pin(path).filter(|file| file.status.holds_data())?;
            file.open()?.take(16).read_to_string(&mut text).ok()?;
            root.pin(Path::new(&format!("/proc/{}", text.lines().next()?.trim().parse::<u32>().ok()?)))
        };
        path.as_os_str().as_bytes().ends_with(b"pid") && status.modified >= self.job.started && process().is_some()
    }
}
