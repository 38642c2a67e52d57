//! Lists the files outside its volumes that a job has written or needs, and judges the conflicts with the target's.
//!
//! The job's record names most of them. The others are those that it holds, and its project: the directories that it works in
//! or that its command names.

use std::collections::{BTreeSet, HashSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use api::{FilePath, HeldFile, Usage};
use daemon_node::obstacles::{FileUse, Reason};
use file_record::{Access, Gap, Page, places};
use volumes::transfer::{Claim, Conflict, ListSpec, Purpose, Refusal};

use super::{Planner, Result, Stage};
use crate::files::job_files::{self, Command, JobFiles};
use crate::files::paths;

/// The most conflicts that a refusal names.
const SHOWN_CONFLICTS: usize = 5;
/// A target of release 0.5 is checked for this many directories with written files.
const SAMPLED_DIRECTORIES: usize = 64;

/// The state of a plan's list.
pub(super) struct List {
    pub files: JobFiles,
    /// The regular files that the job holds. The rules for open files judge their conflicts.
    held: HashSet<PathBuf>,
    /// Paths that are judged once they are planned.
    contended: Vec<PathBuf>,
    unwatched: Vec<PathBuf>,
    has_gap: bool,
}

impl Planner {
    /// Makes the job's other files follow it. Call it before [`Planner::plan`].
    pub fn follow(&mut self, files: JobFiles) {
        self.list =
            Some(List { files, held: HashSet::new(), contended: Vec::new(), unwatched: Vec::new(), has_gap: false });
    }

    /// Begins the list, once the job's mounts are planned.
    pub(super) fn begin_list(&mut self, held: &[HeldFile]) -> Result<()> {
        if self.transfer.has_target_of_0_5() {
            return self.list.take().map_or(Ok(()), |list| self.refuse_closed_files(list.files, held));
        }
        let Some(List { files, .. }) = &mut self.list else { return Ok(()) };
        let mut excluded = std::mem::take(&mut files.excluded);
        excluded.extend(self.plan.covered.iter().map(|path| path.to_path_buf()));
        self.transfer.begin_list(ListSpec { owner: self.job.id.clone(), excluded, purpose: files.purpose })?;
        self.storage.has_file_record = true;
        let Some(command) = files.command.take() else { return Ok(()) };
        let mut named = places::named_by(&command.arguments, &command.directory);
        named.extend(self.job.root.iter().flat_map(|root| root.named_paths()));
        named.extend(command.programs.iter().flatten().find(|path| path.is_file()).cloned());
        named.extend(command.programs.as_ref().map(|_| command.directory.clone()));
        named.iter().for_each(|path| self.claim_named(path));
        self.check_restart(&command)
    }

    /// Brings the list up to date with the job's record and with these files that it holds.
    pub(super) fn update_list(&mut self, held: &[HeldFile], stage: Stage) -> Result<()> {
        let Some(mut list) = self.list.take() else { return Ok(()) };
        let updated = self.update(&mut list, held, stage);
        self.list = Some(list);
        updated
    }

    fn update(&mut self, list: &mut List, held: &[HeldFile], stage: Stage) -> Result<()> {
        let (List { files, contended, unwatched, .. }, mut gap) = (&mut *list, None);
        let (purpose, is_running) = (files.purpose, files.is_running());
        let read = files.read(|mut page| {
            for (path, access) in
                page.entries.iter().map(|(path, access)| (Path::new(OsStr::from_bytes(path)), *access))
            {
                contended.extend(access.contains(Access::CONTENDED).then(|| path.to_owned()));
                unwatched.extend(access.contains(Access::UNWATCHED).then(|| path.to_owned()));
                let claim = claim_of(path, access, purpose.moves_job());
                if !claim.is_empty() {
                    self.transfer.claim(path, claim);
                }
            }
            self.transfer.add_versions(&page.versions);
            self.transfer.add_relinked(&std::mem::take(&mut page.relinked));
            if purpose.moves_job() && !page.is_empty() {
                self.transfer.extend_record(&page);
            }
            gap = page.gap.or(gap.take());
        });
        read.map_err(|error| job_files::local_error(Path::new("the record of the job's files"), error))?;
        held.iter()
            .filter(|file| !self.plan.covers(&file.path))
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|file| self.claim_held(list, file));

        let mut refusals = self.transfer.plan_listed()?;
        refusals.retain(|refusal| !self.is_tolerated(list, refusal));
        let count = refusals.len();
        for Refusal { path, claim, conflict } in refusals.into_iter().take(SHOWN_CONFLICTS) {
            let usage = match claim.contains(Claim::WRITTEN) {
                true if self.node.look_up(&path)?.status.is_none() => FileUse::Removed,
                true => FileUse::Written,
                false if purpose == Purpose::Restore && matches!(conflict, Conflict::ForeignData(_)) => {
                    self.reasons.push(Reason::FileNeeded(path));
                    continue;
                }
                false => FileUse::Needed,
            };
            self.reasons.push(Reason::ListedFile { path, usage, conflict: Box::new(conflict), count });
        }
        let copied = held.iter().filter(|file| list.held.contains(&*file.path) && self.transfer.is_listed(&file.path));
        self.plan.copied.extend(copied.map(|file| file.path.clone()));
        let (contended, unwatched) = (std::mem::take(&mut list.contended), std::mem::take(&mut list.unwatched));
        if self.storage.ship || !is_running || !purpose.moves_job() {
            return Ok(());
        }
        if let Some(gap) = gap.filter(|_| !std::mem::replace(&mut list.has_gap, true)) {
            self.reasons.push(Reason::FilesUnknown(match gap {
                Gap::Unsupported(cause) => format!("a kernel on which it has run can't report them ({cause})"),
                Gap::Lost => "some of its operations weren't recorded".to_owned(),
            }));
        }
        for point in unwatched {
            if !self.shares(&point)? {
                self.reasons
                    .push(Reason::FilesUnknown(format!("the file system at {} doesn't report them", point.display())));
            }
        }
        let matters = |path: &Path| !paths::is_in_logs(path);
        let closed =
            contended.into_iter().find(|path| matters(path) && self.transfer.is_listed(path)).map(|path| (path, None));
        let shim = self.job.root.as_ref().filter(|_| stage == Stage::Running && !held.is_empty()).map(|root| root.shim);
        let open = || self.transfer.find_other_writer(shim?, matters).map(|(path, user)| (path, Some(user)));
        self.reasons.extend(closed.or_else(open).map(|(path, user)| Reason::Contended { path, user }));
        Ok(())
    }

    /// The trees in which a file may change on the target until the last round. The job can't replace their tops.
    pub(super) fn changing_trees(&self) -> Vec<FilePath> {
        let top = |directory: PathBuf| {
            let top = directory.ancestors().take_while(|it| it.parent().is_some());
            top.clone().find(|it| places::is_common_directory(it)).or(top.last()).map(Path::to_owned)
        };
        let tops = BTreeSet::from_iter(self.transfer.written_directories().filter_map(top).filter(|it| may_change(it)));
        tops.into_iter().map(Into::into).collect()
    }

    fn claim_held(&mut self, list: &mut List, HeldFile { path, usage }: &HeldFile) {
        match usage {
            Usage::Output | Usage::Append | Usage::Write => {
                // The other files beside one that is updated in place, as by a database, are likely to be its data too.
                let directory = path.parent().filter(|it| *usage == Usage::Write && places::is_project_directory(it));
                let is_old = |it: volumes::Status| it.born.is_none_or(|born| born < self.job.started);
                let is_old = self.node.look_up(path).is_ok_and(|found| found.status.is_some_and(is_old));
                directory
                    .filter(|it| is_old && *it != Path::new("/srv"))
                    .iter()
                    .for_each(|it| self.transfer.claim(it, Claim::CONTENTS));
                self.transfer.claim(path, Claim::WRITTEN | Claim::HELD);
            }
            Usage::Library | Usage::Mapped | Usage::Read
                if !places::is_system_file(path) || self.transfer.is_listed(path) =>
            {
                self.transfer.claim(path, Claim::READ | Claim::HELD);
            }
            Usage::WorkingDirectory | Usage::Watched | Usage::Directory | Usage::HalfReadDirectory => {
                if places::is_project_directory(path) && !self.transfer.claim_of(path).contains(Claim::CONTENTS) {
                    self.transfer.claim(path, Claim::CONTENTS);
                }
                return;
            }
            _ => return,
        }
        list.held.insert(path.to_path_buf());
    }

    /// Claims a path of the job's command, with the symbolic links on the way.
    fn claim_named(&mut self, path: &Path) {
        let is_link = |path: &&Path| path.symlink_metadata().is_ok_and(|it| it.is_symlink());
        let links = path
            .ancestors()
            .filter(is_link)
            .filter_map(|it| Some(it.parent()?.canonicalize().ok()?.join(it.file_name()?)));
        for path in links
            .chain(path.canonicalize())
            .filter(|it| it.parent().is_some() && !self.is_mounted(path, it))
            .collect::<Vec<_>>()
        {
            if path.symlink_metadata().is_ok_and(|it| it.is_dir()) && places::is_project_directory(&path) {
                self.transfer.claim(&path, Claim::CONTENTS);
            } else if !places::is_system_file(&path) {
                self.transfer.claim(&path, Claim::READ);
            }
        }
    }

    fn is_mounted(&self, named: &Path, resolved: &Path) -> bool {
        self.plan.covers(named) || self.plan.covers(resolved)
    }

    /// Refuses a target that lacks a file of the system which the job's command names.
    fn check_restart(&mut self, Command { directory, arguments, programs }: &Command) -> Result<()> {
        let Some(programs) = programs.as_ref().filter(|_| self.list.as_ref().is_some_and(|it| it.files.is_running()))
        else {
            return Ok(());
        };
        let named = places::named_by(arguments, directory).into_iter().chain([directory.clone()]);
        for candidates in named.map(|path| vec![path]).chain([programs.clone()]) {
            let Some(ours) = candidates.iter().find(|path| path.exists() || self.plan.covers(path)) else { continue };
            let is_provided = |path: PathBuf| self.plan.covers(&path) || !self.transfer.claim_of(&path).is_empty();
            // A job makes its own sockets, PID files and logs.
            let is_output = paths::is_temporary(ours) || paths::is_in_logs(ours) || ours.starts_with("/proc");
            if is_output || self.plan.covers(ours) || ours.canonicalize().is_ok_and(is_provided) {
                continue;
            }
            let theirs = self.transfer.look_up(&Vec::from_iter(candidates.iter().map(PathBuf::as_path)))?;
            if theirs.iter().all(|found| found.status.is_none()) {
                self.reasons.push(Reason::NoRestart(ours.clone()));
                break;
            }
        }
        Ok(())
    }

    /// Whether the job may go on with the target's entry.
    fn is_tolerated(&self, list: &List, Refusal { path, claim, .. }: &Refusal) -> bool {
        // Python checks each of these against its source file.
        let is_derived = path.parent().is_some_and(|it| it.ends_with("__pycache__"));
        let is_optional = match claim.contains(Claim::WRITTEN) {
            true => paths::is_in_logs(path),
            // A job that starts again reads whichever version it finds.
            false => {
                !list.files.is_running() && list.files.purpose == Purpose::Move
                    || places::hidden_part_of_home(path).is_some()
            }
        };
        is_derived || is_optional || list.held.contains(path) || self.storage.ship
    }

    fn shares(&mut self, path: &Path) -> Result<bool> {
        let (ours, theirs) = (self.node.look_up(path)?, self.transfer.look_up_one(path)?);
        self.transfer.is_shared(path, &ours, &theirs)
    }

    /// A target of release 0.5 gets only the files that the job holds.
    fn refuse_closed_files(&mut self, mut files: JobFiles, held: &[HeldFile]) -> Result<()> {
        let (mut closed, held) = (Vec::<PathBuf>::new(), HashSet::<_>::from_iter(held.iter().map(|file| &*file.path)));
        let read = files.read(|Page { entries, .. }| {
            let written = entries.iter().filter(|(_, access)| access.contains(Access::WRITTEN));
            for path in written.map(|(path, _)| Path::new(OsStr::from_bytes(path))) {
                let is_new = closed.len() < SAMPLED_DIRECTORIES && closed.iter().all(|it| it.parent() != path.parent());
                if is_new
                    && !held.contains(path)
                    && !self.plan.covers(path)
                    && !path.starts_with("/run")
                    && path.is_file()
                {
                    closed.push(path.to_owned());
                }
            }
        });
        read.map_err(|error| job_files::local_error(Path::new("the record of the job's files"), error))?;
        for path in closed.into_iter().filter(|path| !path.parent().is_some_and(|it| it.ends_with("__pycache__"))) {
            if !self.storage.ship && !self.shares(&path)? {
                self.reasons.push(Reason::OutdatedTarget(path));
                break;
            }
        }
        Ok(())
    }
}

/// Whether a path may be in one of the [changing trees](Planner::changing_trees). The shims don't compare a library there.
pub(super) fn may_change(path: &Path) -> bool {
    !places::is_system_file(path) || path.starts_with("/var") || path.starts_with("/run")
}

/// A directory that the job has listed may be walked later, so all of it is needed.
fn claim_of(path: &Path, access: Access, wants_inputs: bool) -> Claim {
    let mut claim = Claim::empty();
    for (done, claimed) in [
        (Access::WRITTEN, Claim::WRITTEN),
        (Access::REMOVED, Claim::REMOVED),
        (Access::TREE, Claim::RENAMED),
        (Access::OPEN, Claim::GROWING),
    ] {
        claim.set(claimed, access.contains(done));
    }
    if access.contains(Access::READ) && wants_inputs && !places::is_common_directory(path) {
        claim |= Claim::READ | Claim::CONTENTS;
    }
    claim
}
