//! Hands the job's file locks to the target without letting another process have them in between.
//!
//! # The problem
//!
//! If both nodes see the same file, the target can take an exclusive lock only after the source has released it, and
//! the kernel gives a free lock to any process that asks. For example, a job is paused in the middle of an SQLite
//! transaction, and a backup script waits for the database. If the script gets the lock, it takes the job's journal for
//! that of a crashed writer and rolls it back. The job then resumes, and commits half a transaction.
//!
//! # The rule
//!
//! A process can't lock a file that it hasn't opened. So releasing a lock is safe if no *outsider* has the file open,
//! and none can open it:
//!
//! 1. While the job runs, the [`gate`] starts to note who opens the file. Only then is `/proc` searched for outsiders
//!    that have it open already, so that none falls between the two.
//! 2. The pause closes the gate, and an outsider's open(2) waits from then on. The slow search is repeated only for a
//!    file that isn't known to be private, or if an outsider has passed the gate.
//! 3. The locks are released as the last step before the commit. The gate stays closed until the migration has
//!    committed, or an abort has taken them again.
//!
//! The gate sees only this kernel, so it can't protect a file on a network file system. The first row that applies
//! decides:
//!
//! | The file | Its locks on the source |
//! | --- | --- |
//! | is copied, or goes into a checkpoint | stay; the target locks another inode, or nothing |
//! | is local, and no process outside the job has it open | are released for the target, behind the gate |
//! | has only shared locks | stay until the commit, and so overlap with the target's |
//! | has an exclusive lock | are an obstacle, unless the job allows a gap ([`LockedFile::obstacle`]) |
//!
//! Passing the open file description instead would need no release, but would leave out POSIX locks, which belong to
//! the fd table, and would tie the job to a mount of its former namespace.

mod gate;
mod outsiders;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::{FilePlan, JobFile, LockExposure, LockMode, LockedFile, Obstacle};
use checkpoint::{FileLock, Source};

use crate::migration::error_chain;
use crate::obstacles;
use gate::Gate;
use outsiders::{Inode, Outsiders};

/// Before the pause, an exclusive lock counts only if the job holds it in this many samples, at this interval. An outsider
/// must have the file open for as long. The pause is retried for anything briefer.
const SAMPLES: u32 = 20;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(5);

/// Describes the locks of a running job, for a dry run.
pub fn survey(job: &JobFile, locks: &[FileLock]) -> Vec<LockedFile> {
    let outsiders = Outsiders::of_job(job.spec.id.as_str());
    let mut files = by_file(locks);
    let local = files.iter().filter(|file| file.is_local && file.mode > LockMode::Shared);
    let holders = lasting(outsiders.holders(&local.filter_map(|file| file.inode).collect()));
    let describe = |file: &mut File<'_>| {
        let exposure = match file.inode.and_then(|inode| holders.get(&inode)) {
            Some(pid) => LockExposure::OpenIn(*pid),
            None if file.is_local => LockExposure::Private,
            None => LockExposure::Network,
        };
        if exposure != LockExposure::Private {
            file.ignore_brief_lock();
        }
        // No other node has the job's own tmpfs.
        let mode = if file.locks[0].is_on_node { file.mode } else { LockMode::Shared };
        LockedFile::new(file.path.to_owned().into(), mode, exposure)
    };
    files.iter_mut().map(describe).collect()
}

/// The locks of one outgoing migration. Drop it only when the job holds them again, on either node.
pub struct Handover {
    plan: FilePlan,
    job: String,
    source: String,
    target: String,
    outsiders: Outsiders,
    /// Created for the first file that needs it.
    gate: Option<Result<Gate, String>>,
    /// The gate's files that no outsider had open when they were last searched.
    private: BTreeSet<Inode>,
    is_paused: bool,
}

impl Handover {
    pub fn new(plan: FilePlan, job: &JobFile, target: &str) -> Handover {
        let (source, target, outsiders) =
            (job.node.name.clone(), target.to_owned(), Outsiders::of_job(job.spec.id.as_str()));
        let job = job.spec.name.clone();
        Handover { plan, job, source, target, outsiders, gate: None, private: BTreeSet::new(), is_paused: false }
    }

    /// Begins to watch the files that the running job has locked, so that the pause needs no search.
    ///
    /// # Errors
    /// The locks that can't be handed over.
    pub fn prepare(&mut self, tree: &Source) -> Result<(), Vec<Obstacle>> {
        self.judge(tree.offered_locks()).map(drop)
    }

    /// Delays outsiders that open the watched files from now on.
    pub fn begin_pause(&mut self) {
        self.is_paused = true;
        self.gate.iter().flatten().for_each(Gate::close);
    }

    /// Releases the locks of the dumped job that the target needs.
    ///
    /// # Errors
    /// The locks that can't be handed over. They are transient: if they persist, the next attempt is refused.
    pub fn release(&mut self, tree: &mut Source) -> Result<(), Vec<Obstacle>> {
        let transient = |obstacle: Obstacle| {
            Obstacle::new(&obstacle.code, obstacle.message).remedy(obstacle.remedy).transient(true)
        };
        let released = self.judge(&tree.held_locks()).map_err(|all| Vec::from_iter(all.into_iter().map(transient)))?;
        let released = tree.release_locks(|lock| released.contains(&lock.path));
        released.map_err(|error| vec![obstacles::failed(error_chain(&error))])
    }

    /// Releases the locks that would hinder the job on the target, or its restore, until its processes here are gone.
    pub fn commit(&mut self, tree: &mut Source) {
        let is_checkpoint = self.target == api::IN_FILE;
        if let Err(error) =
            tree.release_locks(|lock| lock.is_on_node && (is_checkpoint || !self.plan.copies(&lock.path)))
        {
            tracing::warn!(
                error = error_chain(&error),
                "a file lock is released only when the job's old processes exit"
            );
        }
        self.end();
    }

    /// Lets the delayed processes go on.
    pub fn end(&mut self) {
        self.gate = None;
    }

    /// The paths whose locks are to be released.
    fn judge(&mut self, locks: &[FileLock]) -> Result<BTreeSet<PathBuf>, Vec<Obstacle>> {
        let mut files = by_file(locks);
        files.retain(|file| self.target != api::IN_FILE && file.locks[0].is_on_node && !self.plan.copies(file.path));
        let exposures = self.exposures(&files);
        let (mut released, mut obstacles) = (BTreeSet::new(), Vec::new());
        for (mut file, exposure) in files.into_iter().zip(exposures) {
            if !self.is_paused && exposure != LockExposure::Private {
                file.ignore_brief_lock();
            }
            if exposure == LockExposure::Private || file.mode > LockMode::Shared {
                released.insert(file.path.to_owned());
            }
            let file = LockedFile::new(file.path.to_owned().into(), file.mode, exposure);
            obstacles.extend(file.obstacle(&self.plan, &self.job, &self.source, &self.target));
        }
        if obstacles.is_empty() { Ok(released) } else { Err(obstacles) }
    }

    /// Puts the local files behind the gate, and then searches for outsiders that have passed it or were there before.
    fn exposures(&mut self, files: &[File<'_>]) -> Vec<LockExposure> {
        let watched = Vec::from_iter(files.iter().map(|file| self.watch(file)));
        let mut opening = None;
        if let Some(Ok(gate)) = &self.gate {
            let admitted = gate.take_admitted();
            if !admitted.is_empty() {
                self.private.clear();
            }
            // Such a thread may not have its fd yet.
            opening = admitted.into_iter().find(|thread| outsiders::is_busy(*thread) && !gate.delays(*thread));
        }
        let unknown = BTreeSet::from_iter(watched.iter().flatten().copied().filter(|it| !self.private.contains(it)));
        let holders = self.outsiders.holders(&unknown);
        self.private.extend(unknown.into_iter().filter(|inode| opening.is_none() && !holders.contains_key(inode)));
        let (holders, opening) = if self.is_paused { (holders, opening) } else { (lasting(holders), None) };
        let expose =
            |inode| holders.get(&inode).copied().or(opening).map_or(LockExposure::Private, LockExposure::OpenIn);
        watched.into_iter().map(|watched| watched.map_or_else(|exposure| exposure, expose)).collect()
    }

    fn watch(&mut self, file: &File<'_>) -> Result<Inode, LockExposure> {
        // A running job may have closed the file.
        let Some(inode) = file.inode else {
            return Err(LockExposure::Ungated("the file can't be examined".to_owned()));
        };
        if !file.is_local || self.plan.is_on_network(file.path) {
            return Err(LockExposure::Network);
        }
        let open = || Gate::new(self.outsiders.clone()).map_err(|error| format!("fanotify: {error}"));
        let gate =
            self.gate.get_or_insert_with(open).as_ref().map_err(|reason| LockExposure::Ungated(reason.clone()))?;
        if self.is_paused {
            gate.close();
        }
        gate.watch(&file.locks[0].link()).map_err(|error| LockExposure::Ungated(format!("fanotify: {error}")))?;
        Ok(inode)
    }
}

/// A file with its locks, of which there is at least one.
struct File<'a> {
    path: &'a Path,
    locks: Vec<&'a FileLock>,
    mode: LockMode,
    inode: Option<Inode>,
    is_local: bool,
}

impl File<'_> {
    /// Counts the locks of a running job as shared unless the exclusive one lasts.
    fn ignore_brief_lock(&mut self) {
        let lasts = |_| {
            std::thread::sleep(SAMPLE_INTERVAL);
            self.locks.iter().any(|lock| lock.is_still_exclusive())
        };
        if self.mode > LockMode::Shared && !(0..SAMPLES).all(lasts) {
            self.mode = LockMode::Shared;
        }
    }
}

/// The `holders` that keep their file open.
fn lasting(mut holders: BTreeMap<Inode, u32>) -> BTreeMap<Inode, u32> {
    for _ in 0..SAMPLES {
        if !holders.is_empty() {
            std::thread::sleep(SAMPLE_INTERVAL);
            holders.retain(|inode, pid| outsiders::open_files(*pid).any(|open| open == *inode));
        }
    }
    holders
}

fn by_file(locks: &[FileLock]) -> Vec<File<'_>> {
    let mut by_path: BTreeMap<&Path, Vec<&FileLock>> = BTreeMap::new();
    locks.iter().for_each(|lock| by_path.entry(&lock.path).or_default().push(lock));
    let mode_of = |lock: &&FileLock| match (lock.is_exclusive, lock.is_lease) {
        (false, _) => LockMode::Shared,
        (true, false) => LockMode::Exclusive,
        (true, true) => LockMode::WriteLease,
    };
    let mut files = Vec::new();
    for (path, locks) in by_path {
        let (link, mode) = (locks[0].link(), locks.iter().map(mode_of).fold(LockMode::Shared, Ord::max));
        let is_local = rustix::fs::statfs(&link).is_ok_and(|found| sys::fs::is_local(found.f_type));
        files.push(File { path, locks, mode, inode: Inode::of(&link), is_local });
    }
    files
}
