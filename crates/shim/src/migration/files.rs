//! The source shim's part in migrating a job's files. It applies the daemons' plan to the process tree, and reports the
//! job's open files to the daemon.
//!
//! The daemons copy and compare the files. The last round runs while this shim dumps the processes. The image is
//! declared complete only after the daemon has confirmed that round, and every file that the job opened after the plan
//! was made.

use std::collections::{HashMap, HashSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use api::{
    ApiError, Checker, Database, ErrorKind, FilePlan, HeldFile, JobFile, JobId, Obstacle, Request, Survey, Usage,
    request,
};
use checkpoint::process::file_numbers::Need;
use checkpoint::{Source, TreeImage};
use file_record::{Cursor, Recorder};
use handoff::message::{Message, SectionKind};

use super::connection::Peer;
use super::{error_chain, locks, pack};
use crate::job::Job;
use crate::{daemon, obstacles};

/// How long a round may take without any traffic on its connections.
const STALL_TIMEOUT: Duration = Duration::from_secs(9);
/// How often the traffic of a long round is checked, and a waiting target is told that the pause continues.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Describes the running job for a daemon that plans its migration.
///
/// # Errors
/// When the job's processes can't be read.
pub fn survey(job: &Job, plan: &FilePlan) -> anyhow::Result<Survey> {
    let mut tree = job.inspect_processes()?;
    tree.close_connections_to(&close_sockets(plan));
    tree.mark_copied(plan.covered.iter().map(|path| path.to_path_buf()));
    let mut survey = Survey::default();
    let network = job.plane.network();
    survey.needs_gateway = !network.gateways.is_empty() || !network.rules.publish.is_empty();
    survey.has_network_rules = survey.needs_gateway || !network.rules.is_empty();
    survey.has_exec = job.stdio.execs().has_clients();
    survey.obstacles =
        tree.blockers(&job.externals())?.iter().map(obstacles::of_blocker).chain(job.plane.obstacle()).collect();
    if sys::file_internals::load().is_err() {
        let obstacle = |option| {
            let remedy = "restart the job on a node whose kernel has BTF, and no lockdown=confidentiality";
            api::Obstacle::new("kernel_state_unreadable", option).remedy(remedy.to_owned())
        };
        survey.obstacles.extend(job.plane.observations().lost_options.iter().map(ToString::to_string).map(obstacle));
    }
    survey.obstacles.extend(job.shared.containers.lock().inode_ranges.obstacle(&job.shared.file.spec.name));
    survey.switch_obstacles.extend(job.plane.switch_obstacle());
    survey.files = convert(tree.held_files()?);
    settle_all_but_libraries(&mut tree, &survey.files);
    match offer(job, &mut tree) {
        Ok(offer) => {
            survey.socket_memory_bytes = job.plane.socket_memory();
            survey.memory_bytes = offer.memory_bytes + survey.socket_memory_bytes;
            survey.offer = pack(&offer)?;
            survey.locks = locks::survey(&job.shared.file, tree.offered_locks());
        }
        Err(error) => survey.obstacles.extend(obstacles::of_error(&error, || error_chain(&error))),
    }
    Ok(survey)
}

/// Builds the offer, which lists what the job requires of a target.
///
/// # Errors
/// As [`Source::offer`].
pub fn offer(job: &Job, tree: &mut Source) -> checkpoint::Result<checkpoint::Offer> {
    let mut offer = tree.offer()?;
    if let Some(baseline) = job.shared.file.spec.cpu_baseline {
        offer.limit_cpu(|feature| baseline.has(feature), baseline.xstate_features());
    }
    Ok(offer)
}

/// A round of file copying while the job runs.
#[derive(Clone, Copy)]
pub struct FileRound {
    pub ended: Instant,
    pub duration: Duration,
    pub sent_bytes: u64,
}

/// The files of one migration.
pub struct Files {
    plan: FilePlan,
    control: PathBuf,
    job: JobId,
    last_round: Option<Receiver<io::Result<()>>>,
    deadline: Option<Instant>,
}

impl Files {
    /// Applies the plan to `tree`. Call this before any other use of the tree.
    pub fn new(plan: FilePlan, file: &JobFile, tree: &mut Source) -> Files {
        tree.close_connections_to(&close_sockets(&plan));
        tree.mark_copied(plan.copied.iter().chain(&plan.changing).map(|path| path.to_path_buf()));
        tree.send_paths(plan.differing.iter().map(|path| path.to_path_buf()));
        if plan.checker == Checker::Daemons {
            settle_all_but_libraries(tree, &plan.settled);
        }
        Files { plan, control: file.control.clone(), job: file.spec.id, last_round: None, deadline: None }
    }

    /// Whether files are copied, so that there is a last round.
    pub fn are_copied(&self) -> bool {
        self.plan.has_last_round
    }

    /// Makes the daemon copy the file changes made during memory pre-copy, so that less is left for the pause. The
    /// thread returns the daemon's latest round, which predicts the round in the pause.
    pub fn begin_catch_up(&self) -> std::thread::JoinHandle<FileRound> {
        let run = self.round(request::MoreFiles::new(self.job));
        std::thread::spawn(move || {
            let begun = Instant::now();
            let round = run().unwrap_or_else(|error| {
                // Not fatal: the last round either copies these changes or reports the error.
                tracing::warn!(%error, "the extra round of file copying before the pause failed");
                None
            });
            let (duration, sent_bytes) = round.unwrap_or((begun.elapsed(), 0));
            FileRound { ended: Instant::now(), duration, sent_bytes }
        })
    }

    /// Stops waiting for the daemon in the pause once `deadline` has passed.
    pub fn set_deadline(&mut self, deadline: Instant) {
        self.deadline = Some(deadline);
    }

    /// Returns a function that requests a round, and waits for as long as the round makes progress.
    fn round<Q: Request>(&self, request: Q) -> impl FnOnce() -> io::Result<Q::Response> + use<Q> {
        let (control, deadline) = (self.control.clone(), self.deadline);
        let progress = request::FilesProgress::new(self.job);
        move || {
            let (mut carried, mut advanced) = (None, Instant::now());
            let left = |advanced: Instant| {
                let end = deadline.into_iter().fold(advanced + STALL_TIMEOUT, Instant::min);
                end.saturating_duration_since(Instant::now()).min(CHECK_INTERVAL)
            };
            let pending = daemon::Pending::send(&control, &request)?;
            loop {
                if let Some(response) = pending.wait(left(advanced))? {
                    return Ok(response);
                }
                if left(advanced).is_zero() {
                    return Err(io::ErrorKind::TimedOut.into());
                }
                if let Ok(bytes) = daemon::request_with_timeout(&control, &progress, left(advanced))
                    && carried.replace(bytes) != Some(bytes)
                {
                    advanced = Instant::now();
                }
            }
        }
    }

    /// Begins the last round. The job is paused.
    pub fn begin_last_round(&mut self, recorder: Option<&Recorder>) {
        let has_news =
            || recorder.zip(self.plan.record_cursor).is_some_and(|(it, cursor)| it.is_ahead_of(Cursor(cursor)));
        self.plan.has_last_round = self.plan.has_last_round || has_news();
        if self.plan.has_last_round {
            self.last_round = Some(in_background(self.round(request::LastFiles::new(self.job))));
        }
    }

    /// The files in the image that the plan doesn't cover, which the daemon must still check.
    ///
    /// # Errors
    /// As [`Source::dumped_files`].
    pub fn late(&self, tree: &Source, image: &TreeImage) -> checkpoint::Result<Option<Vec<HeldFile>>> {
        if self.plan.checker == Checker::Shim {
            return Ok(None);
        }
        let settled: HashSet<&HeldFile> = self.plan.settled.iter().collect();
        let mut files = convert(tree.dumped_files(image)?);
        // Whether the offset of a half-read directory stays valid depends on the kind of volume.
        let is_checked =
            |usage| usage == Usage::HalfReadDirectory || usage == Usage::Write && self.plan.checks_identity;
        let is_covered = |file: &HeldFile| !is_checked(file.usage) && self.plan.covers(&file.path);
        let is_compared = |file: &HeldFile| {
            file.usage == Usage::Library && !self.plan.changing.iter().any(|it| file.path.starts_with(&**it))
        };
        files.retain(|file| !is_compared(file) && !settled.contains(file) && !is_covered(file));
        Ok((self.plan.checker == Checker::Restore || !files.is_empty()).then_some(files))
    }

    /// Adds the numbers of the job's databases to its image. Any `late` file may be one, and in a checkpoint any file.
    ///
    /// # Errors
    /// As [`Source::keep_file_numbers`].
    pub fn keep_numbers(&self, tree: &Source, image: &mut TreeImage, late: &[HeldFile]) -> checkpoint::Result<()> {
        if self.plan.checker == Checker::Restore {
            return tree.keep_file_numbers(image, &|_| Some(Need::Wanted));
        }
        let late = late.iter().filter(|file| matches!(file.usage, Usage::Read | Usage::Write));
        let late = late.filter_map(|file| Some((tree.number_of(&file.path)?, Need::Wanted)));
        let need = |it: &Database| (it.number, if it.is_required { Need::Required } else { Need::Wanted });
        let needs = HashMap::<_, _>::from_iter(late.chain(self.plan.databases.iter().map(need)));
        if needs.is_empty() { Ok(()) } else { tree.keep_file_numbers(image, &|number| needs.get(&number).copied()) }
    }

    /// Waits until the target has all files, including the `late` ones.
    ///
    /// # Errors
    /// The obstacles that prevented it.
    pub fn finish(&mut self, late: Option<Vec<HeldFile>>, target: &mut Peer) -> Result<(), Vec<Obstacle>> {
        if let Some(round) = self.last_round.take() {
            await_round(&round, target)?;
        }
        let Some(files) = late else { return Ok(()) };
        let round = in_background(self.round(request::LateFiles::new(self.job, files)));
        let obstacles = await_round(&round, target)?;
        if obstacles.is_empty() { Ok(()) } else { Err(obstacles) }
    }
}

fn in_background<T: Send + 'static>(run: impl FnOnce() -> T + Send + 'static) -> Receiver<T> {
    let (sender, result) = mpsc::channel();
    // The migration may have been aborted meanwhile.
    std::thread::spawn(move || drop(sender.send(run())));
    result
}

/// Waits for a round in the pause. The target's shim doesn't see its traffic, so empty frames restart its timer.
fn await_round<T>(round: &Receiver<io::Result<T>>, target: &mut Peer) -> Result<T, Vec<Obstacle>> {
    loop {
        match round.recv_timeout(CHECK_INTERVAL) {
            Ok(result) => return result.map_err(unconfirmed),
            Err(RecvTimeoutError::Disconnected) => return Err(unconfirmed(io::Error::other("its thread panicked"))),
            Err(RecvTimeoutError::Timeout) => {
                let empty = Message::Section { kind: SectionKind::Tree, data: &[] };
                target.send(&empty).and_then(|()| target.flush()).map_err(unconfirmed)?;
            }
        }
    }
}

fn unconfirmed(error: io::Error) -> Vec<Obstacle> {
    let refusal = error.get_ref().and_then(|error| error.downcast_ref::<ApiError>());
    vec![match (refusal, error.kind()) {
        (None, io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {
            let message = format!("the last round of the job's files sent nothing for {} s", STALL_TIMEOUT.as_secs());
            Obstacle::new("files_too_slow", message).remedy("migrate the job when it writes less".to_owned())
        }
        (refusal, _) => Obstacle::new("files_not_copied", format!("the last round of the job's files failed: {error}"))
            .transient(refusal.is_none_or(|refusal| refusal.kind != ErrorKind::Conflict)),
    }]
}

fn close_sockets(plan: &FilePlan) -> Vec<PathBuf> {
    plan.close_sockets.iter().map(PathBuf::from).collect()
}

/// Tells the tree to check only libraries. The daemons check all other files, including those that the job opens later.
fn settle_all_but_libraries(tree: &mut Source, files: &[HeldFile]) {
    let libraries = files.iter().filter(|file| file.usage == Usage::Library);
    let libraries: HashSet<PathBuf> = libraries.map(|file| file.path.to_path_buf()).collect();
    tree.settle_files(move |path: &Path| !libraries.contains(path));
}

fn convert(files: Vec<checkpoint::HeldFile>) -> Vec<HeldFile> {
    use checkpoint::Usage as Held;
    let usage = |usage| match usage {
        Held::Read => Usage::Read,
        Held::Append { is_stdio: true } => Usage::Output,
        Held::Append { is_stdio: false } => Usage::Append,
        Held::Mapped { is_identified: true } => Usage::Library,
        Held::Mapped { is_identified: false } | Held::MappedShared => Usage::Mapped,
        Held::WorkingDirectory => Usage::WorkingDirectory,
        Held::Directory { is_half_read: false } => Usage::Directory,
        Held::Directory { is_half_read: true } => Usage::HalfReadDirectory,
        Held::Watched => Usage::Watched,
        Held::Fifo => Usage::Fifo,
        Held::Socket => Usage::Socket,
        Held::Parent => Usage::Parent,
        Held::HardLink => Usage::HardLink,
        Held::Write => Usage::Write,
    };
    files.into_iter().map(|file| HeldFile::new(file.path, usage(file.usage))).collect()
}
