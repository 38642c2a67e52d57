//! Plans the directories that a job uses outside its volumes, and detects data directories that should be volumes.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use api::{HeldFile, Usage};
use daemon_node::obstacles::Reason;
use file_record::places;
use host::text::ShellWord;
use volumes::transfer::{Claim, Conflict};
use volumes::{FileKind, Item, Location, Selection, Status};

use super::files::UnsharedPath;
use super::{Planner, Result, Stage};
use crate::files::paths;

/// How many of a directory's closed files are looked up at the target.
const SAMPLED_FILES: usize = 256;

impl Planner {
    /// A directory must exist at the target. If the job reads or watches it, it must have the same entries, unless it
    /// is the system's.
    pub(super) fn settle_directory(&mut self, UnsharedPath { path, usage, theirs, .. }: &UnsharedPath) -> Result<()> {
        match (usage, theirs.status.map(|status| status.kind)) {
            (Usage::HalfReadDirectory, _) => self.reasons.push(Reason::HalfReadDirectory(path.clone())),
            (Usage::HardLink, _) => self.reasons.push(Reason::NameNotFound(path.clone())),
            (_, Some(FileKind::Directory)) => {}
            (_, Some(_)) => self.note_conflict(path, Some(Conflict::Diverted(path.clone()))),
            (_, None) => self.ensure(path, theirs)?,
        }
        let is_there = theirs.status.is_some_and(|status| status.kind == FileKind::Directory);
        let is_nodes = places::is_common_directory(path) || is_there && path.starts_with("/run");
        let is_followed = self.followed.iter().any(|directory| path.starts_with(directory));
        if is_nodes || is_followed || matches!(usage, Usage::Parent | Usage::HardLink) {
            return Ok(());
        }
        if *usage == Usage::WorkingDirectory && self.transfer.claim_of(path).contains(Claim::CONTENTS) {
            return Ok(());
        }
        let ours = self.unplanned(path, self.node.children(path)?);
        if *usage == Usage::WorkingDirectory && is_there {
            if let Some((file, _)) =
                ours.iter().find(|(file, status)| self.list.is_none() && self.is_jobs_data(file, status, 0))
            {
                let (file, participants) = (file.display(), &self.job.participants);
                self.notes.push(format!(
                    "{file} in the job's working directory has changed since the job started, and stays on node {}; --volume {} copies it",
                    participants.source,
                    ShellWord(path)
                ));
            }
            return Ok(());
        }
        let theirs = if is_there { self.transfer.children(path)? } else { Vec::new() };
        let theirs = self.unplanned(path, theirs);
        let mut differing = theirs.keys().find(|file| !ours.contains_key(*file));
        for (file, status) in &ours {
            if differing.is_some() {
                break;
            }
            let is_same = match (status.kind, theirs.get(file)) {
                // An empty file in the working directory is not an obstacle.
                (FileKind::Regular, None) => *usage == Usage::WorkingDirectory && !status.holds_data(),
                (FileKind::Regular, Some(theirs)) => theirs.size == status.size && self.transfer.is_equal(file)?,
                (kind, theirs) => theirs.is_some_and(|theirs| theirs.kind == kind),
            };
            differing = (!is_same).then_some(file);
        }
        self.reasons
            .extend(differing.map(|file| Reason::DirectoryDiffers { directory: path.clone(), path: file.clone() }));
        Ok(())
    }

    /// Refuses written files that would not be copied, and copies that would leave part of the job's data behind.
    pub(super) fn refuse_data_directories(
        &mut self,
        copied: &[UnsharedPath],
        staying: &[UnsharedPath],
        stage: Stage,
    ) -> Result<()> {
        let is_data = |entry: &&UnsharedPath| {
            entry.usage == Usage::Write || entry.usage == Usage::Append && !paths::is_log(&entry.path)
        };
        let mut by_program: BTreeMap<&Path, Vec<(&UnsharedPath, bool)>> = BTreeMap::new();
        for (entry, stays) in
            staying.iter().map(|entry| (entry, true)).chain(copied.iter().filter(is_data).map(|entry| (entry, false)))
        {
            match paths::program_directory(&entry.path) {
                Some(directory) => by_program.entry(directory).or_default().push((entry, stays)),
                None => self.reasons.extend(stays.then(|| Reason::NotShared(entry.path.clone()))),
            }
        }
        for (outermost, entries) in by_program {
            let (first, stays) = entries[0];
            let directory = self.data_directory(outermost, entries.iter().map(|(entry, _)| entry.path.as_path()));
            let closed = match stage {
                Stage::Running => self.first_left_behind(&directory, first.ours.uid)?,
                Stage::Paused => None,
            };
            if stays || closed.is_some() {
                self.reasons.push(Reason::DataDirectory { directory, written: first.path.clone(), closed });
            }
        }
        Ok(())
    }

    /// The innermost directory that contains these files, or a working directory of the job's around that.
    fn data_directory<'a>(&self, outermost: &Path, files: impl Iterator<Item = &'a Path> + Clone) -> PathBuf {
        let above = files.clone().next().into_iter().flat_map(|file| file.ancestors().skip(1));
        let common = above.filter(|directory| {
            directory.starts_with(outermost) && files.clone().all(|file| file.starts_with(directory))
        });
        let common: Vec<&Path> = common.collect();
        let working = common
            .iter()
            .find(|directory| self.settled.contains(&HeldFile::new(directory.to_path_buf(), Usage::WorkingDirectory)));
        working.or(common.first()).map_or(outermost, |directory| directory).to_owned()
    }

    /// A file beneath `directory` that looks like the job's data, that the job doesn't hold, and that the target
    /// doesn't have.
    fn first_left_behind(&mut self, directory: &Path, owner: u32) -> Result<Option<PathBuf>> {
        let Some(root) = self.node.open(&Location::directory(directory))? else { return Ok(None) };
        let items = root.scan(&Selection::all())?;
        let files = items.iter().map(|item| (root.shown(&item.path), item.status));
        let is_closed = |file: &Path| !self.held.contains_key(file) && !self.plan.covers(file);
        let mut files: Vec<_> =
            files.filter(|(file, status)| is_closed(file) && self.is_jobs_data(file, status, owner)).collect();
        files.sort_by_key(|(_, status)| std::cmp::Reverse(status.modified));
        files.truncate(SAMPLED_FILES);
        let lookups = self.transfer.look_up(&files.iter().map(|(file, _)| file.as_path()).collect::<Vec<_>>())?;
        let version = |status: &Status| (status.size, status.modified);
        let mut pairs = files.into_iter().zip(lookups);
        Ok(pairs
            .find(|((_, ours), theirs)| theirs.status.as_ref().map(version) != Some(version(ours)))
            .map(|((file, _), _)| file))
    }

    /// Whether a file was written while the job ran, or belongs to the service account `owner`.
    fn is_jobs_data(&self, file: &Path, status: &Status, owner: u32) -> bool {
        let is_jobs = status.modified >= self.job.started || owner != 0 && status.uid == owner;
        status.holds_data() && is_jobs && !paths::is_runtime_file(file) && !paths::is_log(file)
    }

    /// The entries of a directory that the plan doesn't cover. Sockets are ignored, because they belong to running
    /// programs.
    fn unplanned(&self, directory: &Path, items: Vec<Item>) -> BTreeMap<PathBuf, Status> {
        let is_planned = |path: &PathBuf| {
            let leads_to = |held: &PathBuf| held.starts_with(path);
            self.held.range::<PathBuf, _>(path..).next().is_some_and(|(held, _)| leads_to(held))
                || self.transfer.is_listed(path)
                || self.keeps_offsets.keys().any(leads_to)
        };
        let entries = items.into_iter().map(|item| (directory.join(OsStr::from_bytes(&item.path)), item.status));
        entries.filter(|(path, status)| status.kind != FileKind::Socket && !is_planned(path)).collect()
    }
}
