//! Decides what happens to each volume and file of a job that migrates, and carries that out.
//!
//! Everything that the job holds must be on proven shared storage, have equal content at the target, be copied, or be
//! created there. Anything else is an obstacle. A dry run makes the same plan and stops there. All methods block.
//!
//! | module | what |
//! | --- | --- |
//! | this one | volumes, rounds, commit and abort |
//! | [`binds`] | the mounts that stay on their node, and second mounts of volumes |
//! | [`listed`] | the files outside the volumes that the job has written or needs |
//! | [`files`] | the other files, FIFOs and sockets that it holds |
//! | [`directories`] | directories outside the volumes, and data directories that aren't volumes |
//! | [`identity`] | files whose inode number, device number or birth time must not change |
//! | [`run_directories`] | the directories that a job without a record of its files has made in /run |

mod binds;
mod directories;
mod files;
mod identity;
mod listed;
mod run_directories;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::{Checker, Database, FilePlan, HeldFile, JobStorage, Obstacle, Source, Usage};
use checkpoint::process::file_numbers::FileNumber;
use cluster_addr::VolumeRecord;
use daemon_node::ids;
use daemon_node::obstacles::{Participants, Reason};
use volumes::transfer::{Conflict, Round, Transfer};
use volumes::{Location, Lock, Selection, Status, Storage, StorageError, Time};

use crate::bind_files::copies::Temporary;
use crate::copies;
use crate::files::job_files;
use crate::files::job_root::JobRoot;
use crate::files::lock_tables::LockTables;
use crate::link::source_check::MountedVolumes;
use crate::link::standby_link::{RefreshHold, StandbyLink};

/// Maximum number of rounds while the job runs.
const ROUNDS_MAX: u32 = 16;
/// A round that reads less than this leaves little for the pause.
const LITTLE_BYTES: u64 = 4 << 20;
/// A round that sends fewer files than this leaves little for the pause.
const FEW_FILES: u64 = 100;
/// If the rounds don't get shorter than this, the last one would outlast the target's wait for the paused job.
const ROUND_MAX: Duration = Duration::from_secs(8);
/// A round that is shorter than this leaves little for the pause.
const SHORT_ROUND: Duration = Duration::from_millis(10);
/// [`Planner::catch_up`] begins no round after this time, because the target's shim waits for memory meanwhile.
const CATCH_UP_MAX: Duration = Duration::from_secs(2);

type Result<T> = std::result::Result<T, StorageError>;

/// The stage of the migration in which files are planned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The job is still running.
    Running,
    /// The job is paused, and the target has created its namespaces. Slow checks of files that the job doesn't use are
    /// skipped.
    Paused,
}

/// The job whose files are planned.
#[derive(Debug, Clone)]
pub struct Subject {
    /// The ID of the job, or of a volume that is sent alone. It names the scratch directories.
    pub id: String,
    /// When the job was started.
    pub started: Time,
    /// The names of the job and its nodes, for messages.
    pub participants: Participants,
    /// Its root, if it runs.
    pub root: Option<JobRoot>,
    /// Whether a change of a file's identity is only a warning.
    pub ignores_identity: bool,
}

/// The plan and the transfer of one migration.
pub struct Planner {
    transfer: Transfer,
    /// The link to the target, if that has the job's standby copy. It copies its volumes in place of `transfer`.
    pub standby: Option<Arc<StandbyLink>>,
    /// The files of those volumes whose birth times the job depends on, and that lack them, by the volume's ID.
    unborn: Vec<(String, PathBuf)>,
    node: Arc<Storage>,
    job: Subject,
    /// The job's storage as the target is to have it.
    pub storage: JobStorage,
    /// See [`Planner::file_plan`].
    plan: FilePlan,
    /// `None` for a container, and for a job that has run under release 0.5 or is going to.
    list: Option<listed::List>,
    settled: BTreeSet<HeldFile>,
    /// The files whose identity is checked again in the pause.
    rechecked: BTreeSet<HeldFile>,
    /// See [`FilePlan::databases`]. The value tells whether one is required.
    databases: BTreeMap<FileNumber, bool>,
    lock_tables: LockTables,
    /// The directories in /run that the target gets with all their entries.
    followed: Vec<PathBuf>,
    /// Warnings for the user.
    pub notes: Vec<String>,
    /// Bytes sent before the pause, and during it.
    pub sent: [u64; 2],
    /// How often a regular file was sent.
    pub sent_files: u64,
    reasons: Vec<Reason>,
    /// The most demanding use of each path that has been settled.
    held: BTreeMap<PathBuf, Usage>,
    /// For each mount, whether directory offsets are valid at the target.
    keeps_offsets: BTreeMap<PathBuf, bool>,
    /// The files found equal on both nodes, with their status before the comparison; `None` if it is too recent to
    /// reveal a later change.
    verified: HashMap<PathBuf, (Usage, Option<Status>)>,
    /// Files on shared storage that the job writes to.
    shared: Vec<PathBuf>,
    /// The paths of bound Unix sockets, which are unlinked on the source at the commit.
    sockets: Vec<(PathBuf, Status)>,
    /// The directories that are replaced with private ones on the target.
    private: HashMap<PathBuf, Location>,
    /// The job's scratch directories on this node.
    scratch: Vec<Location>,
    /// The files of binds that the job uses and returns to, by their path on the target.
    returned: Vec<(PathBuf, Status)>,
    /// The copies that exist only to be sent.
    staged: Vec<Temporary>,
    locks: Vec<Lock>,
}

impl Planner {
    /// A plan with nothing in it yet.
    pub(crate) fn new(transfer: Transfer, node: &Arc<Storage>, job: Subject, mut storage: JobStorage) -> Planner {
        // A migration checks the numbers in its pause.
        storage.needs_root_devices = false;
        storage.has_file_record = false;
        let plan = FilePlan {
            checker: Checker::Daemons,
            close_sockets: storage.close_sockets.clone(),
            checks_identity: !job.ignores_identity,
            allows_lock_gap: storage.allow_lock_gap,
            ..FilePlan::default()
        };
        Planner {
            transfer,
            standby: None,
            unborn: Vec::new(),
            node: Arc::clone(node),
            job,
            storage,
            plan,
            settled: BTreeSet::new(),
            rechecked: BTreeSet::new(),
            databases: BTreeMap::new(),
            lock_tables: LockTables::default(),
            followed: Vec::new(),
            notes: Vec::new(),
            sent: [0; 2],
            sent_files: 0,
            list: None,
            reasons: Vec::new(),
            held: BTreeMap::new(),
            keeps_offsets: BTreeMap::new(),
            verified: HashMap::new(),
            shared: Vec::new(),
            sockets: Vec::new(),
            private: HashMap::new(),
            scratch: Vec::new(),
            returned: Vec::new(),
            staged: Vec::new(),
            locks: Vec::new(),
        }
    }

    /// Plans the job's volumes and `files`.
    pub fn plan(&mut self, files: Vec<HeldFile>) -> Vec<Obstacle> {
        // A container's IDs are those of its image.
        if let Some(root) = self.job.root.as_ref().filter(|_| !self.storage.mounts.iter().any(api::Mount::is_root)) {
            self.transfer.note_accounts(root.accounts());
        }
        let planned = self.plan_mounts(&files).and_then(|()| {
            self.check_sources()?;
            self.check_identities(&files, Stage::Running, false)?;
            let of_mounts = self.transfer.planned_count();
            self.begin_list(&files)?;
            self.plan_run_directories(&files)?;
            self.settle_files(files, Stage::Running)?;
            if self.transfer.planned_count() == of_mounts {
                self.suggest_checkpoint();
            }
            Ok(())
        });
        self.notes.extend(self.transfer.flagged_file().map(|path| {
            let (path, target) = (path.display(), &self.job.participants.target);
            format!(
                "files such as {path} lose the protection of their chattr flags on node {target}; lsattr lists them"
            )
        }));
        self.conclude(planned)
    }

    /// Adds files that the job has opened since.
    pub fn add(&mut self, files: Vec<HeldFile>) -> Vec<Obstacle> {
        let planned = self
            .check_identities(&files, Stage::Running, false)
            .and_then(|()| self.settle_files(files, Stage::Running));
        self.conclude(planned)
    }

    /// The plan as the job's shim needs it.
    pub fn file_plan(&self) -> FilePlan {
        let mut plan = self.plan.clone();
        plan.settled = self.settled.iter().cloned().collect();
        plan.databases =
            self.databases.iter().map(|(&number, &is_required)| Database { number, is_required }).collect();
        plan.changing = self.changing_trees();
        plan.record_cursor = self.list.as_ref().map(|list| list.files.cursor().0);
        plan.has_last_round =
            self.copies_anything() || !(self.verified.is_empty() && self.shared.is_empty() && self.returned.is_empty());
        plan
    }

    /// The disk space that the plan needs on the target, in bytes.
    pub fn disk_bytes(&self) -> u64 {
        self.transfer.planned_bytes()
    }

    /// See [`Transfer::estimated_bytes`].
    pub fn estimated_bytes(&self) -> u64 {
        self.transfer.estimated_bytes()
    }

    /// See [`Transfer::set_pacer`].
    pub fn set_pacer(&mut self, pacer: impl FnMut(u64) -> std::io::Result<()> + Send + 'static) {
        self.transfer.set_pacer(pacer);
    }

    /// Locks the job's volumes on this node until the plan is committed or aborted.
    pub fn lock(&mut self) -> Vec<Obstacle> {
        let locks = self.storage.volumes().map(|volume| self.node.lock(&volume.id)).collect::<Result<_>>();
        let locked = locks.map(|locks| self.locks = locks);
        self.conclude(locked)
    }

    /// Has the bytes sent so far reported periodically, in the last round too.
    pub(crate) fn on_progress(&mut self, progress: impl FnMut(u64) + Send + 'static) {
        self.transfer.on_progress(progress);
    }

    /// Copies in rounds while the job runs, until little is left. `progress` gets the round and the bytes sent.
    pub fn copy(&mut self, progress: impl Fn(u32, u64) + Clone + Send + 'static) -> Vec<Obstacle> {
        if let Err(error) = self.send_birth_times() {
            return self.conclude(Err(error));
        }
        let mut is_converged = false;
        let (mut before, mut took) = (u64::MAX, Duration::ZERO);
        for number in 1..=ROUNDS_MAX {
            let (report, begun) = (progress.clone(), Instant::now());
            self.transfer.on_progress(move |bytes| report(number, bytes));
            let round = match self.round() {
                Ok(round) => round,
                Err(error) => return self.conclude(Err(error)),
            };
            took = begun.elapsed();
            if !self.copies_anything() || !self.reasons.is_empty() {
                break;
            }
            tracing::info!(job = self.job.id, number, ?round, ?took, "a round of files is at the target");
            progress(number, self.sent[0]);
            // The second round may read as much as the first, if the files were fresh then.
            is_converged = round.read_bytes < LITTLE_BYTES && round.files < FEW_FILES;
            if is_converged || number > 2 && round.read_bytes > before / 4 * 3 {
                break;
            }
            before = round.read_bytes;
        }
        self.transfer.on_progress(drop);
        if took > ROUND_MAX && !is_converged {
            self.reasons.push(Reason::FilesTooSlow { round_s: took.as_secs() });
        }
        self.hold_refreshes(RefreshHold::Briefly);
        let checked = self.check_sources();
        self.conclude(checked)
    }

    /// Sends what was added to the plan since the latest round.
    pub fn copy_added(&mut self) -> Vec<Obstacle> {
        let copied = if self.transfer.has_unsent() { self.round().map(drop) } else { Ok(()) };
        self.conclude(copied)
    }

    /// Runs rounds just before the pause, for as long as they get shorter. Returns the duration and the bytes of the
    /// latest one, which predict those of the round in the pause.
    ///
    /// # Errors
    /// As [`Transfer::round`].
    pub(crate) fn catch_up(&mut self) -> Result<(Duration, u64)> {
        let (first, mut before) = (Instant::now(), Duration::MAX);
        loop {
            self.hold_refreshes(RefreshHold::Briefly);
            let begun = Instant::now();
            let (round, took) = (self.round()?, begun.elapsed());
            tracing::debug!(job = self.job.id, ?round, ?took, "a round of files is at the target");
            if took < SHORT_ROUND || took > before / 4 * 3 || first.elapsed() + took > CATCH_UP_MAX {
                return Ok((took, round.sent_bytes));
            }
            before = took;
        }
    }

    /// Keeps refreshes of the standby copy on the target from delaying the pause.
    fn hold_refreshes(&self, hold: RefreshHold) {
        self.standby.iter().for_each(|standby| standby.hold_refreshes(hold));
    }

    fn check_sources(&self) -> Result<()> {
        let volumes = MountedVolumes { node: &self.node, storage: &self.storage, job: self.job.root.as_ref() };
        volumes.check_planned(&self.transfer)?;
        let check = |standby: &Arc<StandbyLink>| standby.with(|transfer| Ok(volumes.check_planned(transfer)))?;
        self.standby.as_ref().map_or(Ok(()), check)
    }

    /// After an obstacle, it sends nothing.
    fn round(&mut self) -> Result<Round> {
        self.update_list(&[], Stage::Running)?;
        if !self.check_plan()? {
            return Ok(Round::default());
        }
        self.each_transfer(Transfer::round).inspect(|round| self.sent[0] += round.sent_bytes)
    }

    /// Runs a round of the transfer and of the standby link, and adds up their figures.
    fn each_transfer(&mut self, run: fn(&mut Transfer) -> Result<Round>) -> Result<Round> {
        let mut sum = run(&mut self.transfer)?;
        if let Some(standby) = &self.standby {
            let Round { scanned, files, read_bytes, sent_bytes, .. } = standby.with(run)?;
            (sum.scanned, sum.files) = (sum.scanned + scanned, sum.files + files);
            (sum.read_bytes, sum.sent_bytes) = (sum.read_bytes + read_bytes, sum.sent_bytes + sent_bytes);
        }
        self.sent_files += sum.files;
        Ok(sum)
    }

    /// Whether any volume or file is copied.
    pub fn copies_anything(&self) -> bool {
        self.transfer.copies_anything() || self.standby.is_some()
    }

    /// As [`Planner::finish`], at the start of a pause. The job may have run since an earlier one that was aborted.
    pub(crate) fn last_round(&mut self) -> Vec<Obstacle> {
        self.hold_refreshes(RefreshHold::UntilReleased);
        let resumed = self.each_transfer(|transfer| {
            transfer.resume();
            Ok(Round::default())
        });
        if let Err(error) = resumed {
            return self.conclude(Err(error));
        }
        self.finish(Vec::new())
    }

    /// Brings the target up to date with the paused job, which holds the `late` files too.
    pub(crate) fn finish(&mut self, late: Vec<HeldFile>) -> Vec<Obstacle> {
        // The last round has covered such files.
        let is_sent = !late.is_empty() && late.iter().all(|it| it.usage == Usage::Write && self.plan.covers(&it.path));
        let checked = if late.is_empty() { self.rechecked.iter().cloned().collect() } else { late.clone() };
        let are_late = !late.is_empty();
        let obstacles = if is_sent { Vec::new() } else { self.send_last(late) };
        if !obstacles.is_empty() {
            return obstacles;
        }
        let checked = self.check_identities(&checked, Stage::Paused, are_late);
        // If these persist, the next attempt is refused with their remedies.
        self.conclude(checked).into_iter().map(|obstacle| obstacle.transient(true)).collect()
    }

    fn send_last(&mut self, mut late: Vec<HeldFile>) -> Vec<Obstacle> {
        let is_changed = |path: &PathBuf, (_, before): &mut (Usage, Option<Status>)| {
            let now = self.node.look_up(path).ok().and_then(|found| found.status);
            now.zip(*before).is_none_or(|(now, before)| !now.is_unchanged(&before))
        };
        let changed: Vec<_> = self.verified.extract_if(is_changed).collect();
        for (path, (usage, _)) in changed {
            self.held.remove(&path);
            late.push(HeldFile::new(path, usage));
        }
        let settled = self.settle_files(late, Stage::Paused).and_then(|()| self.recheck_origins());
        let mut obstacles = self.conclude(settled);
        if !obstacles.is_empty() {
            // These obstacles appeared after planning. If they persist, the next attempt is refused with their
            // remedies.
            obstacles.iter_mut().for_each(|obstacle| obstacle.transient = true);
            return obstacles;
        }
        self.hold_refreshes(RefreshHold::UntilReleased);
        let begun = Instant::now();
        let finished = self.flush_shared().and_then(|()| self.each_transfer(Transfer::last_round)).map(|round| {
            tracing::info!(job = self.job.id, ?round, took = ?begun.elapsed(), "the target has all files");
            self.sent[1] += round.sent_bytes;
        });
        self.conclude(finished)
    }

    /// Completes the transfer, once the job runs on the target.
    pub(crate) fn commit(self) {
        for (path, before) in &self.sockets {
            let is_same = |now: Status| (now.device, now.inode) == (before.device, before.inode);
            if self.node.look_up(path).is_ok_and(|found| found.status.is_some_and(is_same)) {
                // A leftover socket file is harmless.
                let _ = std::fs::remove_file(path);
            }
        }
        if self.list.is_some_and(|list| list.files.purpose.moves_job()) {
            job_files::delete(&self.node, &self.job.id);
        }
        self.transfer.commit();
        self.standby.inspect(|standby| standby.commit());
        for error in self.scratch.iter().filter_map(|scratch| self.node.delete(scratch, &Selection::all()).err()) {
            tracing::warn!(job = self.job.id, %error, "can't delete a scratch directory");
        }
    }

    /// Rolls the transfer back, because the job stays on this node.
    pub(crate) fn abort(self) {
        self.transfer.abort();
    }

    fn plan_mounts(&mut self, files: &[HeldFile]) -> Result<()> {
        let mut mounts = std::mem::take(&mut self.storage.mounts);
        for mount in &mut mounts {
            let is_root = mount.is_root();
            let (is_copied, keeps_offsets) = match &mut mount.source {
                Source::Volume(volume) => {
                    let is_copied = self.plan_volume(volume, Path::new(&mount.target))?;
                    // Each node unpacks an image into directories with their own order.
                    (is_copied, !is_copied || volume.directory().is_none() && !is_root)
                }
                Source::Scratch(name) => {
                    let from = Location::Scratch(std::mem::replace(name, self.scratch_name()));
                    let conflict = self.transfer.plan_tree(&[name], &from, &Location::Scratch(name.clone()))?;
                    self.note_conflict(Path::new(&mount.target), conflict);
                    self.scratch.push(from);
                    (true, false)
                }
                Source::Bind(bind) => {
                    let is_copied = self.plan_bind(Path::new(&mount.target), bind, files)?;
                    (is_copied, !is_copied)
                }
                Source::Alias(_) => continue,
                _ => (false, true),
            };
            self.cover(Path::new(&mount.target), is_copied, keeps_offsets);
        }
        self.storage.mounts.clone_from(&mounts);
        for mount in &mounts {
            let (Source::Alias(alias), target) = (&mount.source, Path::new(&mount.target)) else { continue };
            let first = Path::new(&alias.of);
            let is_copied = self.plan.copied.iter().any(|copied| **copied == *first);
            self.cover(target, is_copied, self.keeps_offsets.get(first) == Some(&true));
            self.check_alias(target, alias);
        }
        Ok(())
    }

    /// Records that the files in a mount need no decisions of their own.
    fn cover(&mut self, target: &Path, is_copied: bool, keeps_offsets: bool) {
        self.plan.covered.push(target.to_owned().into());
        self.plan.copied.extend(is_copied.then(|| target.to_owned().into()));
        self.keeps_offsets.insert(target.to_owned(), keeps_offsets);
    }

    /// Plans a volume, and returns whether it is copied.
    fn plan_volume(&mut self, volume: &mut VolumeRecord, mounted_at: &Path) -> Result<bool> {
        if self.standby.as_ref().is_some_and(|standby| standby.has(volume)) {
            volume.set_shared(&self.job.participants.target, false);
            return Ok(true);
        }
        let is_shared = match volume.directory().map(Path::new) {
            Some(path) => {
                let (ours, theirs) = (self.node.look_up(path)?, self.transfer.look_up_one(path)?);
                let is_shared = self.transfer.is_shared(path, &ours, &theirs)?;
                self.plan
                    .on_network
                    .extend((is_shared && !theirs.space.is_local).then(|| mounted_at.to_owned().into()));
                is_shared
            }
            None => false,
        };
        volume.set_shared(&self.job.participants.target, is_shared);
        if !is_shared {
            let location = copies::location(volume);
            // Release 0.2 marked copies with the job's ID.
            let conflict = self.transfer.plan_tree(&[&volume.id, &self.job.id], &location, &location)?;
            self.note_conflict(Path::new(volume.name()), conflict);
        }
        Ok(!is_shared)
    }

    fn scratch_name(&self) -> String {
        let mut random = [0; 8];
        // Without entropy the name is still unique to the job.
        let _ = ids::random(&mut random);
        format!("{}-{:016x}", self.job.id, u64::from_ne_bytes(random))
    }

    /// Flushes written files on shared storage. A network file system caches writes until the file is closed, which
    /// happens on the source only after the commit.
    fn flush_shared(&mut self) -> Result<()> {
        for path in self.shared.iter().filter(|path| !volumes::has_write_lease(path)) {
            let flushed = std::fs::File::open(path).and_then(|file| file.sync_data());
            if let Some(source) = flushed.err().filter(|error| error.kind() != std::io::ErrorKind::NotFound) {
                return Err(StorageError::File { side: volumes::Side::Local, path: path.clone(), source });
            }
        }
        Ok(())
    }

    fn note_conflict(&mut self, volume: &Path, conflict: Option<Conflict>) {
        self.reasons.extend(conflict.map(|conflict| Reason::Conflict { volume: volume.to_owned(), conflict }));
    }

    /// Checks the permissions and the space on the target for what was planned. Returns whether there is no obstacle.
    fn check_plan(&mut self) -> Result<bool> {
        if self.reasons.is_empty() {
            let exposure = self.transfer.exposure()?;
            for conflict in exposure.map_or_else(|| self.transfer.shortages(), |conflict| vec![conflict]) {
                self.note_conflict(Path::new(""), Some(conflict));
            }
        }
        Ok(self.reasons.is_empty())
    }

    /// The obstacles that a step has found.
    fn conclude(&mut self, step: Result<()>) -> Vec<Obstacle> {
        if let Err(error) = step.and_then(|()| self.check_plan()) {
            self.reasons.push(Reason::Storage(error));
        }
        std::mem::take(&mut self.reasons).into_iter().map(|reason| self.job.participants.obstacle(reason)).collect()
    }
}
