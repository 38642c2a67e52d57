//! Files, FIFOs and sockets that a job holds outside its volumes.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use api::{HeldFile, Mount, Source, Usage};
use daemon_node::obstacles::Reason;
use file_record::places;
use volumes::transfer::Conflict;
use volumes::{CopyState, FileKind, Location, Lookup, Mark, Status, Time};

use super::{Planner, Result, Stage, listed};
use crate::files::paths;

/// A path that the job uses and that isn't on shared storage, with its status on both nodes.
pub(super) struct UnsharedPath {
    pub path: PathBuf,
    pub usage: Usage,
    pub ours: Status,
    pub theirs: Lookup,
    /// Whether the job has created it in a directory for temporary files.
    pub is_temporary: bool,
}

/// The plan's decision for a regular file.
enum Decision {
    Settled,
    Copied,
    /// The job writes to the file, and no option allows copying it.
    Stays,
}

impl Planner {
    /// Plans the files that are new to the plan, or are now used in a more demanding mode.
    pub(super) fn settle_files(&mut self, files: Vec<HeldFile>, stage: Stage) -> Result<()> {
        self.update_list(&files, stage)?;
        let entries = self.unshared(files)?;
        let (mut copied, mut staying, mut directories) = (Vec::new(), Vec::new(), Vec::new());
        for entry in entries {
            match entry.ours.kind {
                FileKind::Directory => directories.push(entry),
                FileKind::Regular => match self.decide_file(&entry, stage)? {
                    Decision::Settled => {}
                    Decision::Copied => copied.push(entry),
                    Decision::Stays => staying.push(entry),
                },
                FileKind::Socket if entry.usage == Usage::Socket => self.settle_socket(&entry)?,
                _ => self.settle_special(&entry)?,
            }
        }
        if self.list.is_none() {
            self.refuse_data_directories(&copied, &staying, stage)?;
        }
        let mut by_directory: BTreeMap<PathBuf, Vec<UnsharedPath>> = BTreeMap::new();
        for entry in copied {
            by_directory.entry(entry.path.parent().unwrap_or(&entry.path).to_owned()).or_default().push(entry);
        }
        for (directory, entries) in by_directory {
            self.copy_files(&directory, &entries, stage)?;
        }
        directories.iter().try_for_each(|entry| self.settle_directory(entry))
    }

    /// The subset of `files` that needs a decision.
    fn unshared(&mut self, files: Vec<HeldFile>) -> Result<Vec<UnsharedPath>> {
        let mut usages: BTreeMap<PathBuf, Usage> = BTreeMap::new();
        let mut half_read = Vec::new();
        for file in files {
            let (path, usage) = (file.path.to_path_buf(), file.usage);
            // Inner mounts sort last.
            let mount = self.keeps_offsets.iter().rfind(|(target, _)| path.starts_with(target));
            match (mount, usage) {
                (Some((_, false)), Usage::HalfReadDirectory) => self.reasons.push(Reason::HalfReadDirectory(path)),
                (Some(_), _) => {}
                (None, _) => {
                    // A directory that is being read is checked again every time.
                    if usage == Usage::HalfReadDirectory {
                        half_read.push(path.clone());
                    } else {
                        self.settled.insert(file);
                    }
                    let before = usages.get(&path).or(self.held.get(&path));
                    usages.insert(path, before.map_or(usage, |before| combined(*before, usage)));
                }
            }
        }
        usages.retain(|path, usage| self.held.insert(path.clone(), *usage) != Some(*usage) || half_read.contains(path));
        usages.retain(|path, usage| {
            let has_own_rule =
                matches!(usage, Usage::HalfReadDirectory | Usage::HardLink | Usage::Fifo | Usage::Socket);
            let is_copied = !has_own_rule && self.transfer.is_listed(path)
                || self.plan.copied.iter().any(|copied| **copied == **path);
            if *usage == Usage::Library && self.list.is_some() && listed::may_change(path) {
                *usage = Usage::Mapped;
                return !is_copied && !self.transfer.is_listed_as_equal(path);
            }
            !is_copied && (*usage != Usage::Library || paths::is_temporary(path))
        });
        if usages.is_empty() {
            return Ok(Vec::new());
        }
        let lookups = self.transfer.look_up(&usages.keys().map(PathBuf::as_path).collect::<Vec<_>>())?;
        let mut entries = Vec::new();
        for ((path, usage), theirs) in usages.into_iter().zip(lookups) {
            let lookup = self.node.look_up(&path)?;
            if lookup.is_diverted {
                // The job holds a symbolic link itself.
                self.reasons.extend((!theirs.is_diverted).then_some(Reason::FileMissing(path)));
                continue;
            }
            let Some(ours) = lookup.status else {
                self.held.remove(&path);
                self.settled.retain(|file| *file.path != *path);
                continue;
            };
            let is_plain_directory = usage <= Usage::WorkingDirectory && places::is_common_directory(&path);
            if is_plain_directory && theirs.status.is_some_and(|status| status.kind == FileKind::Directory) {
                continue;
            }
            if self.transfer.is_shared(&path, &lookup, &theirs)? {
                if ours.kind == FileKind::Regular && lookup.space.is_local && !theirs.space.is_local {
                    self.plan.on_network.push(path.clone().into());
                }
                let is_written = ours.kind == FileKind::Regular && usage > Usage::Read;
                self.shared.extend((is_written && !lookup.space.is_local).then_some(path));
                continue;
            }
            let is_own = own_mark(&path, &lookup).is_some_and(|mark| mark.owner == self.job.id);
            let is_temporary =
                paths::is_temporary(&path) && (is_own || ours.born.unwrap_or(ours.modified) >= self.job.started);
            let usage = match half_read.contains(&path) {
                true => Usage::HalfReadDirectory,
                false if usage == Usage::HalfReadDirectory => Usage::Directory,
                false => usage,
            };
            entries.push(UnsharedPath { path, usage, ours, theirs, is_temporary });
        }
        Ok(entries)
    }

    fn decide_file(&mut self, entry: &UnsharedPath, stage: Stage) -> Result<Decision> {
        let UnsharedPath { path, usage, theirs, is_temporary, .. } = entry;
        // The list has left such a file to these rules because of a conflict, which they name.
        let is_recorded = self.list.is_some() && *usage > Usage::Read;
        let may_copy = *is_temporary || self.storage.ship || is_recorded;
        let may_split = !is_recorded || self.storage.ship || paths::is_in_logs(path);
        let is_regular = theirs.status.is_some_and(|status| status.kind == FileKind::Regular);
        self.verified.remove(path);
        Ok(match usage {
            Usage::Output | Usage::Append if may_split && (*usage == Usage::Output || paths::is_log(path)) => {
                if may_copy && (theirs.status.is_none() || self.is_own_copy(entry)) {
                    return Ok(Decision::Copied);
                }
                // The job continues to append to the target's log file, which is created if necessary.
                if theirs.status.is_some() && !is_regular {
                    self.note_conflict(path, Some(Conflict::Diverted(path.clone())));
                } else {
                    self.transfer.note_file(path, is_regular);
                    self.ensure(path, theirs)?;
                }
                Decision::Settled
            }
            Usage::Output | Usage::Append | Usage::Write if may_copy => Decision::Copied,
            // The job may read this log or write at its offset, so it needs its own content on the target.
            Usage::Write if paths::is_system_log(path) => Decision::Copied,
            Usage::Append | Usage::Write => Decision::Stays,
            _ if *is_temporary => Decision::Copied,
            Usage::Library => Decision::Settled,
            _ if self.verify(entry, stage)? => Decision::Settled,
            Usage::Mapped if stage == Stage::Running => {
                self.plan.differing.push(path.clone().into());
                Decision::Settled
            }
            _ if may_copy => Decision::Copied,
            _ => {
                self.reasons.push(if is_regular {
                    Reason::FileDiffers(path.clone())
                } else {
                    Reason::FileMissing(path.clone())
                });
                Decision::Settled
            }
        })
    }

    /// Whether the target's file has the same content. If so, the last round checks that it still has.
    fn verify(&mut self, entry: &UnsharedPath, stage: Stage) -> Result<bool> {
        let is_settled = stage == Stage::Paused || entry.ours.is_settled(Time::now());
        let is_equal = self.is_equal(entry)?;
        if is_equal {
            self.verified.insert(entry.path.clone(), (entry.usage, is_settled.then_some(entry.ours)));
        }
        Ok(is_equal)
    }

    fn is_equal(&mut self, UnsharedPath { path, ours, theirs, .. }: &UnsharedPath) -> Result<bool> {
        let is_alike = theirs.status.is_some_and(|theirs| (theirs.kind, theirs.size) == (ours.kind, ours.size));
        Ok(is_alike && self.transfer.is_equal(path)?)
    }

    /// Whether the target has a copy that this job has left there, or a temporary file that any job has left, and it is
    /// unchanged.
    fn is_own_copy(&self, UnsharedPath { path, theirs, is_temporary, .. }: &UnsharedPath) -> bool {
        own_mark(path, theirs).zip(theirs.status).is_some_and(|(mark, status)| {
            let is_left = mark.owner == self.job.id || *is_temporary && mark.state == CopyState::Stale;
            status.kind == FileKind::Regular && is_left && !mark.is_modified(&status)
        })
    }

    /// Plans to copy files of one directory. If another program has one of their paths, the job gets a private
    /// directory for its temporary files: JVMs in different jobs have the same PID, for instance, and name a file after
    /// it.
    fn copy_files(&mut self, directory: &Path, entries: &[UnsharedPath], stage: Stage) -> Result<()> {
        let mut taken = None;
        for entry in entries.iter().filter(|_| !self.private.contains_key(directory)).collect::<Vec<_>>() {
            if !self.may_replace(entry)? {
                taken = Some(entry);
                break;
            }
        }
        if let Some(UnsharedPath { path, is_temporary, .. }) = taken {
            let is_copied = |held: &PathBuf| entries.iter().any(|entry| entry.path == *held && entry.is_temporary);
            let has_only_these = self
                .held
                .keys()
                .filter(|held| held.starts_with(directory))
                .all(|held| held == directory || is_copied(held))
                && self.node.children(directory)?.iter().all(|item| {
                    let path = directory.join(OsStr::from_bytes(&item.path));
                    self.held.contains_key(&path) && is_copied(&path) || !self.transfer.is_listed(&path)
                });
            match directory
                .to_str()
                .filter(|_| stage == Stage::Running && has_only_these && paths::can_be_private(directory))
            {
                Some(target) => {
                    let name = self.scratch_name();
                    self.private.insert(directory.to_owned(), Location::Scratch(name.clone()));
                    self.storage.mounts.push(Mount::new(Source::Scratch(name), target));
                }
                None => {
                    self.reasons.push(Reason::PathTaken { path: path.clone(), is_temporary: *is_temporary });
                    return Ok(());
                }
            }
        }
        let theirs = self.transfer.look_up_one(directory)?;
        if let Some(conflict) = self.transfer.plan_path(directory, &theirs)? {
            self.note_conflict(directory, Some(conflict));
            return Ok(());
        }
        let names: Vec<&[u8]> = entries.iter().filter_map(|entry| Some(entry.path.file_name()?.as_bytes())).collect();
        let to = self.private.get(directory).cloned().unwrap_or_else(|| Location::directory(directory));
        self.transfer.plan_files(&self.job.id, directory, &names, &to)?;
        self.plan.copied.extend(entries.iter().map(|entry| entry.path.clone().into()));
        Ok(())
    }

    /// Whether nothing is lost, and no program is disturbed, if the target's file is replaced.
    pub(super) fn may_replace(&mut self, entry: &UnsharedPath) -> Result<bool> {
        let UnsharedPath { path, theirs, .. } = entry;
        let is_in_volume = theirs.mark.is_some() && own_mark(path, theirs).is_none();
        let Some(status) = theirs.status else { return Ok(!theirs.is_diverted && !is_in_volume) };
        if self.is_own_copy(entry) {
            return Ok(true);
        }
        let is_plain = !theirs.is_diverted && !is_in_volume && status.kind == FileKind::Regular && status.links == 1;
        Ok(is_plain && (!status.holds_data() || self.is_equal(entry)?) && self.transfer.find_user([status])?.is_none())
    }

    /// The restore binds the socket; its directory must exist, and no other program may have the name.
    fn settle_socket(&mut self, UnsharedPath { path, ours, theirs, .. }: &UnsharedPath) -> Result<()> {
        self.sockets.push((path.clone(), *ours));
        if theirs.is_bound || theirs.status.is_some_and(|status| status.kind != FileKind::Socket) {
            self.reasons.push(Reason::PathTaken { path: path.clone(), is_temporary: paths::is_temporary(path) });
            return Ok(());
        }
        self.transfer.note_file(path, false);
        let directory = path.parent().unwrap_or(path);
        let theirs = self.transfer.look_up_one(directory)?;
        if theirs.status.is_some_and(|status| status.kind == FileKind::Directory) {
            Ok(())
        } else {
            self.ensure(directory, &theirs)
        }
    }

    /// A FIFO, or a special file that the job holds by its path only.
    fn settle_special(&mut self, UnsharedPath { path, usage, ours, theirs, .. }: &UnsharedPath) -> Result<()> {
        let Some(status) = theirs.status else { return self.ensure(path, theirs) };
        if status.kind != ours.kind || *usage == Usage::Fifo && self.transfer.find_user([status])?.is_some() {
            self.reasons.push(Reason::PathTaken { path: path.clone(), is_temporary: paths::is_temporary(path) });
        } else if *usage == Usage::Fifo {
            self.transfer.note_file(path, true);
        }
        Ok(())
    }

    /// Plans to create the components of a path that the target lacks.
    pub(super) fn ensure(&mut self, path: &Path, theirs: &Lookup) -> Result<()> {
        let conflict = self.transfer.plan_path(path, theirs)?;
        self.note_conflict(path, conflict);
        Ok(())
    }
}

/// A file that is appended to and also read is no log: the job depends on its content.
fn combined(one: Usage, other: Usage) -> Usage {
    match (one.min(other), one.max(other)) {
        (Usage::Library | Usage::Mapped | Usage::Read, Usage::Output | Usage::Append) => Usage::Write,
        (Usage::Output, Usage::Append) => Usage::Output,
        (_, more) => more,
    }
}

/// The mark on the file itself, not on a directory above it.
fn own_mark<'a>(path: &Path, lookup: &'a Lookup) -> Option<&'a Mark> {
    lookup.mark.as_ref().filter(|(depth, _)| depth + 1 == path.components().count()).map(|(_, mark)| mark)
}
