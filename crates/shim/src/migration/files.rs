//! The source shim's part in migrating a job's files. It applies the daemons' plan to the process tree, and reports the
//! job's open files to the daemon.
//!
//! The daemons copy and compare the files. The last round runs while this shim dumps the processes. The image is
//! declared complete only after the daemon has confirmed that round, and every file that the job opened after the plan
//! was made.

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use api::{ApiError, Checker, ErrorKind, FilePlan, HeldFile, JobFile, Obstacle, Survey, Usage, request};
use checkpoint::{Source, TreeImage};

use super::{error_chain, pack};
use crate::job::Job;
use crate::{daemon, obstacles};

/// How long the daemon may take during the pause. It is bounded by the target's timeout for a paused job.
const PAUSED_TIMEOUT: Duration = Duration::from_secs(9);
/// How long a round may take while the job runs. It is bounded by the target's timeout during pre-copy.
const RUNNING_TIMEOUT: Duration = Duration::from_secs(8);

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
    survey.process_warnings = tree.warnings()?;
    survey.process_warnings.extend(job.plane.observations().lost_options.iter().map(ToString::to_string));
    survey.obstacles =
        tree.blockers(&job.externals())?.iter().map(obstacles::of_blocker).chain(job.plane.obstacle()).collect();
    survey.files = convert(tree.held_files()?);
    settle_all_but_libraries(&mut tree, &survey.files);
    match offer(job, &mut tree) {
        Ok(offer) => (survey.memory_bytes, survey.offer) = (offer.memory_bytes, pack(&offer)?),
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
    job: String,
    last_round: Option<JoinHandle<io::Result<()>>>,
    deadline: Option<Instant>,
}

impl Files {
    /// Applies the plan to `tree`. Call this before any other use of the tree.
    pub fn new(plan: FilePlan, file: &JobFile, tree: &mut Source) -> Files {
        tree.close_connections_to(&close_sockets(&plan));
        tree.mark_copied(plan.copied.iter().map(|path| path.to_path_buf()));
        tree.send_paths(plan.differing.iter().map(|path| path.to_path_buf()));
        if plan.checker == Checker::Daemons {
            settle_all_but_libraries(tree, &plan.settled);
        }
        Files { plan, control: file.control.clone(), job: file.spec.id.clone(), last_round: None, deadline: None }
    }

    /// Whether files are copied, so that there is a last round.
    pub fn are_copied(&self) -> bool {
        self.plan.has_last_round
    }

    /// Makes the daemon copy the file changes made during memory pre-copy, so that less is left for the pause. The
    /// thread returns the daemon's latest round, which predicts the round in the pause.
    pub fn begin_catch_up(&self) -> std::thread::JoinHandle<FileRound> {
        let (control, request) = (self.control.clone(), request::MoreFiles::new(self.job.clone()));
        std::thread::spawn(move || {
            let begun = Instant::now();
            let round = daemon::request_with_timeout(&control, &request, RUNNING_TIMEOUT).unwrap_or_else(|error| {
                // Not fatal: the last round either copies these changes or reports the error.
                tracing::warn!(%error, "the extra round of file copying before the pause failed");
                None
            });
            // Daemons of earlier releases run one round and don't describe it.
            let (duration, sent_bytes) = round.unwrap_or((begun.elapsed(), 0));
            FileRound { ended: Instant::now(), duration, sent_bytes }
        })
    }

    /// Stops waiting for the daemon in the pause once `deadline` has passed.
    pub fn set_deadline(&mut self, deadline: Instant) {
        self.deadline = Some(deadline);
    }

    fn paused_timeout(&self) -> Duration {
        let left = self.deadline.map_or(PAUSED_TIMEOUT, |deadline| deadline.saturating_duration_since(Instant::now()));
        // Zero is not a valid timeout.
        left.clamp(Duration::from_micros(1), PAUSED_TIMEOUT)
    }

    /// Begins the last round. The job is paused.
    pub fn begin_last_round(&mut self) {
        if self.plan.has_last_round {
            let (control, request) = (self.control.clone(), request::LastFiles::new(self.job.clone()));
            let timeout = self.paused_timeout();
            self.last_round =
                Some(std::thread::spawn(move || daemon::request_with_timeout(&control, &request, timeout)));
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
        files.retain(|file| file.usage != Usage::Library && !settled.contains(file) && !is_covered(file));
        Ok((self.plan.checker == Checker::Restore || !files.is_empty()).then_some(files))
    }

    /// Waits until the target has all files, including the `late` ones.
    ///
    /// # Errors
    /// The obstacles that prevented it.
    pub fn finish(&mut self, late: Option<Vec<HeldFile>>) -> Result<(), Vec<Obstacle>> {
        if let Some(round) = self.last_round.take() {
            round.join().unwrap_or_else(|_| Err(io::Error::other("its thread panicked"))).map_err(unconfirmed)?;
        }
        let Some(files) = late else { return Ok(()) };
        let request = request::LateFiles::new(self.job.clone(), files);
        let obstacles: Vec<Obstacle> =
            daemon::request_with_timeout(&self.control, &request, self.paused_timeout()).map_err(unconfirmed)?;
        if obstacles.is_empty() { Ok(()) } else { Err(obstacles) }
    }
}

fn unconfirmed(error: io::Error) -> Vec<Obstacle> {
    let refusal = error.get_ref().and_then(|error| error.downcast_ref::<ApiError>());
    vec![match (refusal, error.kind()) {
        (None, io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {
            let message = format!("the last changes of the job's files took more than {} s", PAUSED_TIMEOUT.as_secs());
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
        // Treat any other usage as writing, which has the strictest requirements.
        _ => Usage::Write,
    };
    files.into_iter().map(|file| HeldFile::new(file.path, usage(file.usage))).collect()
}
