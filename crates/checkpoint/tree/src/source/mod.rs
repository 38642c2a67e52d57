//! The source side of a migration: pre-copy, freeze, dump, then resume or discard.
//!
//! `dump` builds the image, `files` describes the job's files, `frozen` injects syscalls into the frozen processes, and
//! `userfaultfd` and `brief_stops` serve dirty page tracking. `idle` sends state ahead, and `postcopy` leaves pages
//! behind. `census` measures the job for a prediction, and `locks` releases its file locks for the target.

mod brief_stops;
mod census;
mod dump;
mod files;
mod frozen;
mod idle;
mod locks;
mod postcopy;
mod userfaultfd;

use std::collections::HashMap;
use std::io;
use std::marker::PhantomData;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use checkpoint_descriptors::job::{Job, Process};
use checkpoint_descriptors::unaccepted::Taken;
use checkpoint_descriptors::{EpollInfo, Incremental, NodeConnections, Preview, QueueDirectory};
use checkpoint_memory::sink::{MemoryChunk, MemorySink, RoundStats};
use checkpoint_memory::{Tracker, UnreadBatch};
use checkpoint_model::clocks::Clocks;
use checkpoint_model::deadline::Deadline;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::external::External;
use checkpoint_model::image::PosixTimer;
use checkpoint_model::image::layout::{Layout, Zombie};
use checkpoint_model::image::namespaces::Namespaces;
use checkpoint_model::job::TrackedProcess;
use checkpoint_model::obstacles::blocker::Blocker;
use checkpoint_model::ranges::SpanSet;
use checkpoint_sandbox::freeze;
use checkpoint_sandbox::mounts::tmpfs;
use checkpoint_sandbox::namespaces::scan::{self, Scanner};
use checkpoint_sandbox::namespaces::settings::Settings;
use checkpoint_sandbox::sandbox::{Control, Sandbox};
use checkpoint_sandbox::threads::security_labels::Labels;
use checkpoint_sandbox::view::SandboxView;
use rustc_hash::{FxHashMap, FxHashSet};
use sys::helper_thread::Spare;
use sys::libc;
use sys::proc::Task;

use crate::files::large::{self, LargeFile};
use crate::files::tmpfs::early::Sent;
use crate::obstacles::{keys, landlock};
use crate::pause_heap::ItemCounts;
use crate::preflight::offer::Offer;
use crate::preflight::survey;
use crate::process::accounting::CgroupFiles;
use crate::process::dump::{StatusFiles, Unchanged};
use crate::process::early_threads;
use crate::process::lineage::Lineage;
use crate::process::parent_threads::ParentThreads;
use crate::process::restore::signal_actions::EarlyActions;
use crate::process::sleepers::Sleepers;
use crate::process::state::aio;
use crate::process::stubs::NAMESPACE_INIT;
use crate::throttle::{Throttle, ThrottleMeter};
use brief_stops::BriefStops;
use files::Files;
use frozen::FrozenWithRegion;

pub use census::Census;
pub use dump::DumpedMemory;

/// Scans that must agree before an obstacle is reported.
const SCANS: u32 = 4;
const SCAN_INTERVAL: Duration = Duration::from_millis(5);

/// The number of threads that every dump uses besides the tracer.
const DUMP_THREADS: usize = 3;

/// A running process tree that is being migrated.
///
/// Call [`blockers`](Self::blockers), [`offer`](Self::offer), [`copy_round`](Self::copy_round) for each pre-copy round,
/// [`freeze`](Self::freeze), [`dump_memory`](Self::dump_memory), [`dump_rest`](Self::dump_rest), and finally
/// [`resume`](Self::resume) or [`discard`](Self::discard). Dropping a `Source` at any point resumes the job.
///
/// After an [`Error::Stuck`], a thread may still be attached and blocked in the kernel. Once its system call has
/// returned, [`sys::ptrace::detach_pending`] resumes it.
#[derive(Debug)]
pub struct Source {
    inside: SandboxView,
    control: Arc<Control>,
    // Dropped before the tracker, so that the job resumes without waiting for write protection to be removed.
    frozen: Vec<FrozenWithRegion>,
    sleepers: Option<Sleepers>,
    unchanged: Unchanged,
    early_actions: EarlyActions,
    /// See [`Source::verify_idle_state`].
    verifies: bool,
    tracker: Tracker,
    throttle: Throttle,
    stops: Rc<BriefStops>,
    /// By PID, the pages that the target has freed for post-copy.
    given_up: HashMap<u32, SpanSet>,
    locks: locks::Locks,
    /// Pending connections that were removed from the job's accept queues.
    unaccepted: Taken,
    connections: NodeConnections,
    /// The job's epoll instances as of the last scan.
    epolls: Vec<EpollInfo>,
    incremental: Option<Incremental>,
    /// `/dev/shm` and each other tmpfs of the job's.
    tmpfs: Vec<tmpfs::mounted::OwnTmpfs>,
    /// The tmpfs files that were pre-copied.
    early_files: Sent,
    /// The settings of the job's namespaces.
    settings: Arc<Settings>,
    queue_directory: Option<QueueDirectory>,
    cgroup_files: CgroupFiles,
    /// The value of [`External::landlock_calls`] when a probe last found no confined thread.
    landlock_calls: u64,
    /// The value of [`External::key_calls`] when a probe last found no key.
    key_calls: u64,
    /// Nested namespaces.
    scanner: Scanner,
    parent_threads: ParentThreads,
    /// By PID, the timers whose signals the dump dequeued. An abort rearms them relative to `clocks`.
    timers: Vec<(u32, Vec<PosixTimer>)>,
    clocks: Clocks,
    /// Temporary hard links that the dump created for the target.
    names: Vec<PathBuf>,
    files: Files,
    deadline: Deadline,
    /// Threads for the dump, which are started during pre-copy.
    spares: Vec<Spare>,
    /// The TIDs of the threads that were idle at the last preview.
    idle_threads: FxHashSet<u32>,
    statuses: Arc<StatusFiles>,
    // A ptrace tracer is a thread, so a `Source` must not be `Send`.
    thread_bound: PhantomData<*const ()>,
}

impl Drop for Source {
    fn drop(&mut self) {
        self.throttle.stop();
        self.undo_dump();
        if let Err(error) = self.retake_locks() {
            tracing::error!(%error, "the job was killed, because it has lost a file lock");
        }
    }
}

impl Source {
    /// Attaches to the process tree in a sandbox without stopping it.
    pub fn attach(sandbox: &Sandbox) -> Result<Source> {
        let inside = sandbox.inside().clone();
        let throttle = Throttle::new(inside.clone());
        let stops = BriefStops::new(inside.clone(), throttle.clone());
        let files = Files::of(inside.init);
        let tracker =
            Tracker::in_namespace_of(inside.init).stopping_with(stops.callbacks()).with_names(files.names.clone());
        let control = sandbox.control();
        Ok(Source {
            tmpfs: tmpfs::mounted::OwnTmpfs::all(inside.init)?,
            inside,
            control,
            frozen: Vec::new(),
            sleepers: None,
            unchanged: Unchanged::default(),
            early_actions: EarlyActions::default(),
            verifies: false,
            tracker,
            throttle,
            stops,
            given_up: HashMap::new(),
            locks: locks::Locks::default(),
            unaccepted: Taken::default(),
            connections: NodeConnections::default(),
            epolls: Vec::new(),
            incremental: None,
            early_files: Sent::default(),
            settings: Arc::default(),
            queue_directory: None,
            cgroup_files: CgroupFiles::of(sandbox.inside()),
            landlock_calls: 0,
            key_calls: 0,
            scanner: Scanner::default(),
            parent_threads: ParentThreads::default(),
            timers: Vec::new(),
            clocks: Clocks::default(),
            names: Vec::new(),
            files,
            deadline: Deadline::default(),
            spares: Vec::new(),
            idle_threads: FxHashSet::default(),
            statuses: Arc::default(),
            thread_bound: PhantomData,
        })
    }

    /// Migrates the job's connections to these external Unix servers as closed: on the target, the job reads the queued
    /// data and then EOF, and writes fail. An abort leaves the connections intact. Call this before
    /// [`Source::blockers`].
    ///
    /// A path is either the one that the job connects to or the one that the server bound. `@name` is an abstract name,
    /// and `all` means every server. Connections to syslog and journald are always reestablished.
    pub fn close_connections_to(&mut self, paths: &[PathBuf]) {
        self.connections.closed.extend_from_slice(paths);
    }

    /// Leaves the processes of these sessions out of the obstacles, the files and the offer. This is for inspecting a
    /// job in which they will be killed before a migration; such a `Source` can't dump the job.
    pub fn ignore_sessions(&mut self, sessions: Vec<u32>) {
        self.inside.ignored_sessions = sessions;
    }

    /// Finds the obstacles to migrating the job. Only a job that may use Landlock or keyrings is briefly stopped.
    ///
    /// A file descriptor that is opened or closed during a scan can look like a connection out of the job, so an
    /// obstacle is reported only if repeated scans agree. The dump checks again while the job is frozen.
    pub fn blockers(&mut self, external: &dyn External) -> Result<Vec<Blocker>> {
        let scan = || {
            let processes = self.inside.living()?;
            let blockers = survey::blockers(&self.inside, &processes, external, &self.connections)?;
            // Mappings of kernel objects have no reachable name either.
            if blockers.is_empty() { self.unreachable_mappings(&processes) } else { Ok(blockers) }
        };
        let mut seen = scan();
        for _ in 1..SCANS {
            if seen.as_ref().is_ok_and(Vec::is_empty) {
                break;
            }
            std::thread::sleep(SCAN_INTERVAL);
            seen = match (seen, scan()) {
                (Ok(mut reasons), Ok(again)) => {
                    reasons.retain(|reason| again.contains(reason));
                    Ok(reasons)
                }
                // A scan can fail because the job reused an fd number meanwhile.
                (Ok(reasons), Err(_)) => Ok(reasons),
                (Err(_), again) => again,
            };
        }
        let mut reasons = seen?;
        if reasons.is_empty() {
            reasons = self.held_keys(external)?;
        }
        if reasons.is_empty() { self.confined(external) } else { Ok(reasons) }
    }

    /// Describes the changes during pre-copy that the dump has missed, one sentence each. Call it after the commit.
    pub fn late_warnings(&self) -> Vec<String> {
        let sysctls = self.settings.missed(self.inside.init).into_iter();
        let sysctls =
            sysctls.map(|name| format!("a change of {name} during pre-copy was lost; set it again with `migd exec`"));
        sysctls.collect()
    }

    /// Probes for kernel [`keys`]. The pause repeats that only if the job may have added any since the last probe.
    fn held_keys(&mut self, external: &dyn External) -> Result<Vec<Blocker>> {
        let calls = external.key_calls();
        if !self.frozen.is_empty() && calls == self.key_calls {
            return Ok(Vec::new());
        }
        let keys = keys::Keys::list(&self.inside)?;
        let held = if !keys.may_be_the_jobs() {
            Vec::new()
        } else if self.frozen.is_empty() {
            keys.obstacles(freeze::stop(&self.inside, None)?.iter_mut(), calls > 0)?
        } else {
            keys.obstacles(self.frozen.iter_mut().map(|held| &mut held.frozen), calls > 0)?
        };
        if held.is_empty() {
            self.key_calls = calls;
        }
        Ok(held)
    }

    /// Probes for [`landlock`] rules if the job may have added any since the last probe.
    fn confined(&mut self, external: &dyn External) -> Result<Vec<Blocker>> {
        let calls = external.landlock_calls();
        let confined = if calls == self.landlock_calls {
            Vec::new()
        } else if self.frozen.is_empty() {
            landlock::obstacles(freeze::stop(&self.inside, None)?.iter_mut())?
        } else {
            landlock::obstacles(self.frozen.iter_mut().map(|held| &mut held.frozen))?
        };
        if confined.is_empty() {
            self.landlock_calls = calls;
        }
        Ok(confined)
    }

    /// The job's clocks now.
    pub fn clocks(&self) -> Clocks {
        self.inside.clocks()
    }

    /// Builds the job's requirements on a target.
    pub fn offer(&mut self) -> Result<Offer> {
        let processes = self.inside.living()?;
        if processes.is_empty() {
            return Err(Error::Gone);
        }
        self.settings =
            Arc::new(Settings::open(self.inside.init, &Vec::from_iter(processes.iter().map(|next| next.pid)))?);
        // On failure the dump retries and reports the error.
        self.queue_directory = QueueDirectory::open(self.inside.init).ok();
        let mut offer = survey::offer(&self.inside, &processes)?;
        let by_content = self.offer_files(&mut offer, &processes)?.by_content;
        for LargeFile { kind, file, memory_bytes } in large::find(&self.tmpfs, &processes, &by_content) {
            offer.memory_bytes += memory_bytes;
            self.tracker.keep(kind, file).map_err(|error| Error::system("inspecting a large file", error))?;
        }
        crate::preflight::tmpfs::offer(&self.tmpfs, &mut offer)?;
        let labels = Labels::read(&self.inside.proc, processes.iter().map(|next| next.process))?;
        offer.libraries = self.inside.libraries.current(processes.iter().map(|next| next.pid));
        offer.settings = self.settings.offer(self.inside.init)?;
        offer.labels = labels.required();
        // Read last: the target's clocks would otherwise lag by the time spent reading files.
        offer.clocks = self.inside.clocks();
        Ok(offer)
    }

    /// Sends copy-on-write pages shared since a fork only once. Call it before the first round.
    pub fn share_memory(&mut self) {
        self.tracker.copy_parents();
    }

    /// Runs one pre-copy round: sends the pages dirtied since the last round, or all pages in the first. Each process
    /// is briefly stopped in its first round to start dirty page tracking, and later to track large new mappings.
    pub fn copy_round(&mut self, sink: &mut dyn MemorySink) -> Result<RoundStats> {
        let processes = self.inside.living()?;
        if processes.is_empty() {
            return Err(Error::Gone);
        }
        self.spares.resize_with(DUMP_THREADS, || Spare::start("dump"));
        let zombies = self.note_lineage(&processes)?;
        let inside = &self.inside;
        let namespaces =
            self.scanner.scan(inside).map_err(|error| Error::system("inspecting nested namespaces", error))?;
        self.tracker.know_memory_devices(scan::memory_devices(&namespaces));
        let scanner = &mut self.scanner;
        let sink = &mut WithCloneAttributes {
            sink,
            inside,
            zombies,
            exit_signals: FxHashMap::default(),
            parent_threads: &mut self.parent_threads,
            scan: Box::new(|| scanner.scan(inside)),
            deadline: Deadline::default(),
        };
        let mut inject = |process| self.stops.inject(process);
        self.tracker
            .round(&processes, &mut inject, sink)
            .map_err(|error| Error::system("copying memory while the job runs", error))
    }

    /// The bytes dirtied since the last round.
    pub fn dirty_bytes(&mut self) -> Result<u64> {
        self.tracker.dirty().map_err(|error| Error::system("counting dirty pages", error))
    }

    /// The memory that the pause would read besides the dirty pages.
    pub fn untracked_memory(&mut self) -> Result<checkpoint_memory::sink::Untracked> {
        self.tracker.untracked().map_err(|error| Error::system("measuring untracked memory", error))
    }

    /// Measures the job's memory and how much of it is dirtied in `interval`, without copying any.
    pub fn sample(&mut self, interval: Duration) -> Result<checkpoint_memory::sink::Sample> {
        let namespaces = self.scanner.scan(&self.inside);
        let namespaces = namespaces.map_err(|error| Error::system("inspecting nested namespaces", error))?;
        self.tracker.know_memory_devices(scan::memory_devices(&namespaces));
        let mut inject = |process| self.stops.inject(process);
        let sample = self.tracker.sample(&self.inside.living()?, &mut inject, interval);
        sample.map_err(|error| Error::system("measuring the dirty rate", error))
    }

    /// Limits the rate at which the job dirties memory, by pausing its writing threads for up to `longest_pause` at a
    /// time. Later calls change only the rate. Throttling ends with the freeze, or when the `Source` is dropped.
    pub fn throttle(&mut self, bytes_per_second: u64, longest_pause: Duration) -> Result<()> {
        self.throttle.limit(bytes_per_second, longest_pause).map_err(|error| Error::system("throttling the job", error))
    }

    /// A handle that reads the effect of [`Source::throttle`].
    pub fn throttle_meter(&self) -> ThrottleMeter {
        self.throttle.meter()
    }

    /// Tells the tracker which processes the target has to create together, and returns the zombies among them.
    fn note_lineage(&mut self, living: &[TrackedProcess]) -> Result<Vec<Zombie>> {
        let (processes, zombies) = Lineage::read(&self.inside, living)?.interdependent();
        self.tracker.announce_together(processes);
        Ok(zombies)
    }

    /// Describes the running job's external sockets, in parts of at most `most`, and its threads, for
    /// [`crate::Target::place_early`].
    pub fn preview(&mut self, external: &dyn External, most: usize) -> Result<Vec<Preview>> {
        let living = self.inside.living()?;
        let processes: Vec<Process> =
            living.iter().map(|process| Process { process: process.process, pid: process.pid }).collect();
        let job = Job { init: self.inside.init, processes: &processes };
        let (mut parts, epolls) = checkpoint_descriptors::preview(&job, external, most)?;
        self.epolls = epolls;
        self.incremental = self.incremental.take().or_else(|| Incremental::new(&processes, self.verifies));
        self.idle_threads = freeze::idle_threads(&self.inside, &living).into_iter().flat_map(|(_, all)| all).collect();
        self.prepare_dump(&living, parts.iter().map(|part| part.slots.len()).sum());
        parts.extend(self.stops.filters.borrow().preview(&living));
        parts.extend(early_threads::preview(&self.inside, &living));
        Ok(parts)
    }

    /// Opens files and allocates memory for the dump.
    fn prepare_dump(&mut self, living: &[TrackedProcess], sockets: usize) {
        let proc = &self.inside.proc;
        let threads_of =
            |process| freeze::unwatched_threads(&self.inside, process).into_iter().map(move |tid| (process, tid));
        let threads: Vec<_> = living.iter().flat_map(|next| threads_of(next.process)).collect();
        self.statuses = Arc::new(StatusFiles::open(proc, &threads));
        let counts = ItemCounts { processes: living.len(), threads: threads.len(), sockets };
        self.spares.iter().for_each(|spare| spare.prefault(counts.reader_bytes()));
        sys::heap::prefault(counts.tracer_bytes());
    }

    /// Pre-copies the unmapped files of the job's tmpfs mounts, as messages for [`crate::Target::take_early_files`].
    /// Call it at most once, and only if the target requests it.
    pub fn early_files(&mut self, send: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> Result<()> {
        self.early_files
            .send(&self.tmpfs, &self.inside.living()?, self.tracker.objects(), send)
            .map_err(|error| Error::system("pre-copying tmpfs files", error))
    }

    /// Makes the freeze and the dump fail at the end of their current step once `deadline` has passed.
    pub fn set_deadline(&mut self, deadline: Instant) {
        self.deadline = Deadline(Some(deadline));
    }

    /// Stops every thread.
    pub fn freeze(&mut self) -> Result<()> {
        if !self.frozen.is_empty() {
            return Ok(());
        }
        self.throttle.stop();
        self.deadline.check()?;
        freeze::note_known_control_buffers(&self.inside)?;
        let frozen = freeze::stop_by(&self.inside, None, &self.idle_threads, self.deadline)?;
        if frozen.is_empty() {
            return Err(Error::Gone);
        }
        self.sleepers.iter().for_each(|sleepers| sleepers.find_changed(self.verifies));
        self.files.names.pause();
        self.frozen = frozen.into_iter().map(|frozen| FrozenWithRegion { frozen, region: None }).collect();
        self.frozen.iter().try_for_each(|held| aio::drain(held.frozen.process, held.frozen.pid))
    }

    /// Resumes the job on the source, with the dump's side effects reverted. See also [`Source::release_locks`].
    pub fn resume(mut self) -> Result<()> {
        self.undo_dump();
        self.retake_locks()?;
        for mut held in std::mem::take(&mut self.frozen) {
            let process = held.frozen.process;
            if let Some(region) = held.region.take() {
                region
                    .remove(held.frozen.leader()?)
                    .map_err(|error| Error::process(process, "unmapping the pages for injected syscalls", error))?;
            }
            for (_, thread) in std::mem::take(&mut held.frozen.threads) {
                thread.release().map_err(|error| Error::process(process, "resuming a thread", error))?;
            }
        }
        Ok(())
    }

    /// Kills the source's copy of the job after the migration was committed.
    pub fn discard(mut self) {
        self.locks = locks::Locks::default();
        self.unaccepted = Taken::default();
        self.timers.clear();
        self.names.clear();
        let mut frozen = std::mem::take(&mut self.frozen);
        // The exit of a PID namespace's init would kill its other processes before their robust futexes are forgotten.
        let depth = |held: &FrozenWithRegion| {
            let status = self.inside.proc.status(Task::Process(held.frozen.process));
            let numbers = status.map(|status| status.numbers).unwrap_or_default();
            if numbers.len() > 1 && numbers.last() == Some(&NAMESPACE_INIT) { usize::MAX - numbers.len() } else { 0 }
        };
        frozen.sort_by_cached_key(depth);
        for held in &mut frozen {
            held.forget_robust();
            // This fails only if the process is already dead.
            let _ = sys::process::kill(held.frozen.pid, libc::SIGKILL);
        }
        let threads = frozen.iter_mut().flat_map(|held| {
            held.region = None;
            std::mem::take(&mut held.frozen.threads).into_values()
        });
        sys::ptrace::Stopped::reap_all(threads.collect());
    }
}

/// Adds to each layout the attributes that can be set only by clone(2): namespaces, exit signals and parent threads.
struct WithCloneAttributes<'a> {
    sink: &'a mut dyn MemorySink,
    inside: &'a SandboxView,
    zombies: Vec<Zombie>,
    /// The exit signals that are known already, by PID.
    exit_signals: FxHashMap<u32, i32>,
    parent_threads: &'a mut ParentThreads,
    scan: Box<dyn FnMut() -> io::Result<Namespaces> + 'a>,
    deadline: Deadline,
}

impl MemorySink for WithCloneAttributes<'_> {
    fn layout(&mut self, mut layout: Layout) -> io::Result<()> {
        let namespaces = (self.scan)()?;
        for next in &mut layout.processes {
            let read = || Some(self.inside.proc.stat(Task::Process(next.process)).ok()?.exit_signal);
            let signal = self.exit_signals.get(&next.process).copied().or_else(read);
            next.exit_signal = signal.filter(|signal| *signal >= 0 && *signal != libc::SIGCHLD);
            next.parent_thread = self.parent_threads.of(self.inside, next.process, next.parent);
        }
        self.sink.layout(Layout { namespaces, zombies: self.zombies.clone(), ..layout })
    }

    fn pages(&mut self, chunk: MemoryChunk<'_>) -> io::Result<()> {
        self.sink.pages(chunk)
    }

    fn batch(&mut self, chunks: &[MemoryChunk<'_>]) -> io::Result<()> {
        self.sink.batch(chunks)
    }

    fn delegate(&mut self, batch: UnreadBatch) -> io::Result<Option<UnreadBatch>> {
        self.sink.delegate(batch)
    }

    fn await_reads(&mut self) -> io::Result<()> {
        self.sink.await_reads()
    }

    fn check_deadline(&self) -> io::Result<()> {
        self.deadline.check_io().and_then(|()| self.sink.check_deadline())
    }
}
