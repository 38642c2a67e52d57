//! A running tree that is to move: pre-copy, freeze, dump.

mod files;
mod frozen;
mod userfaultfd;

use std::collections::BTreeMap;
use std::io;
use std::marker::PhantomData;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use sys::libc;
use sys::proc::Place;
use sys::tape::{Region, Tape};

use crate::descriptors::calm::Calm;
use crate::descriptors::unaccepted::Taken;
use crate::descriptors::{self, Preview, QueueDirectory, Tapes, TreeDescriptors};
use crate::error::{Error, Result};
use crate::external::External;
use crate::files::large::{self, LargeFile};
use crate::files::tmpfs;
use crate::image::{PosixTimer, ProcessImage, ProcessState, TreeImage, VERSION, VERSION_SEVENTH};
use crate::init::protocol::Root;
use crate::memory::{
    Layout, MemoryChunk, MemorySink, REGION_AT, RoundStats, StopProcess, TrackedProcess, Tracker, Zombie,
};
use crate::namespaces::nested::scan::Look;
use crate::namespaces::nested::{self, Namespaces};
use crate::namespaces::settings::Settings;
use crate::namespaces::unshared;
use crate::obstacles::blocker::{self, Blocker};
use crate::obstacles::cause::Cause;
use crate::obstacles::landlock;
use crate::obstacles::move_obstacle::MoveObstacle;
use crate::preflight::offer::{Clocks, Offer};
use crate::preflight::survey;
use crate::process::dump::{self, Reader};
use crate::process::early_threads;
use crate::process::freeze::{self, Frozen};
use crate::process::lineage::Lineage;
use crate::process::state::posix_timers;
use crate::process::state::seccomp::Filters;
use crate::process::stubs::FIRST;
use crate::process::vdso::VdsoRanges;
use crate::sandbox::{Control, Inside, Sandbox};
use crate::sysv;
use files::Files;
use frozen::{Held, SourceTapes, ask};
use userfaultfd::inject;

/// Scans that must agree before an obstacle is reported.
const LOOKS: u32 = 4;
const BETWEEN_LOOKS: Duration = Duration::from_millis(5);

/// How long to look for a calm moment to freeze the tree in, and how long it runs after each stop that wasn't one.
const FOR_CALM: Duration = Duration::from_millis(300);
const PAUSES: [Duration; 3] = [Duration::from_millis(1), Duration::from_millis(2), Duration::from_millis(4)];
const LONGEST_PAUSE: Duration = Duration::from_millis(8);

/// How many instructions a thread may need to come out of a function of the kernel. Telling the time takes some 50; each costs about 3 us.
const STEPS_OUT: u32 = 2000;

/// A running tree that is to move.
///
/// The order of calls is: `blockers`, `offer`, then with pre-copy `copy_round` as often as it pays,
/// then `freeze`, `dump`, and at last `resume` or `discard`. Dropping it at any moment is `resume`.
///
/// After an [`Error::Stuck`] a thread may still be held by the kernel. It runs on when [`sys::ptrace::release_late`] is called after it
/// came out.
#[derive(Debug)]
pub struct Source {
    inside: Inside,
    control: Arc<Control>,
    // Declared before the tracker: the tree runs on before the protection of its memory is lifted.
    frozen: Vec<Held>,
    tracker: Tracker,
    /// File locks that the frozen tree has let go of.
    locks: Vec<descriptors::HeldLock>,
    /// Connections that were taken out of the queues of its listeners.
    unaccepted: Taken,
    connections: descriptors::NodeConnections,
    /// The epoll instances that the job had when it was last looked at.
    epolls: Vec<descriptors::EpollInfo>,
    /// `/dev/shm` and each other tmpfs of the job's.
    tmpfs: Vec<tmpfs::mounted::OwnTmpfs>,
    /// Files in them that the target has.
    early_files: tmpfs::early::Sent,
    /// How to find a calm moment, as of the last round.
    calm: Option<Calm>,
    /// The settings of the job's namespaces.
    settings: Arc<Settings>,
    queue_directory: Option<QueueDirectory>,
    /// [`External::landlock_calls`] when no thread was confined.
    landlock_calls: u64,
    /// Nested namespaces.
    look: Look,
    /// Timers of the frozen tree whose signals were taken, by process, with the clocks of that moment.
    timers: Vec<(u32, Vec<PosixTimer>)>,
    clocks: Clocks,
    /// Names that files of the frozen tree were given for its copy.
    names: Vec<PathBuf>,
    files: Files,
    // ptrace belongs to a thread, so a source does too.
    thread_bound: PhantomData<*const ()>,
}

fn calm_failed(error: io::Error) -> Error {
    Error::system("asking about unix sockets", error)
}

/// What is known of the memory of a tree that was dumped, see [`Source::dump_memory`].
#[derive(Debug)]
pub struct DumpedMemory {
    layout: Layout,
    living: Vec<TrackedProcess>,
    reader: Reader,
}

impl Drop for Source {
    fn drop(&mut self) {
        self.undo_dump();
    }
}

impl Source {
    /// Takes hold of the tree in a sandbox; stops nothing.
    pub fn attach(sandbox: &Sandbox) -> Result<Source> {
        let inside = sandbox.inside().clone();
        let stopped = inside.clone();
        let stop = StopProcess::new(move |process| {
            let stopped = freeze::stop(&stopped, Some(process)).map_err(io::Error::other)?;
            Ok(Box::new(stopped))
        });
        let files = Files::of(inside.init);
        let tracker = Tracker::in_namespace_of(inside.init).stopping_with(stop).with_names(files.names.clone());
        let control = sandbox.control();
        Ok(Source {
            tmpfs: tmpfs::mounted::OwnTmpfs::all(inside.init)?,
            inside,
            control,
            frozen: Vec::new(),
            tracker,
            locks: Vec::new(),
            unaccepted: Taken::default(),
            connections: descriptors::NodeConnections::default(),
            epolls: Vec::new(),
            early_files: tmpfs::early::Sent::default(),
            calm: None,
            settings: Arc::default(),
            queue_directory: None,
            landlock_calls: 0,
            look: Look::default(),
            timers: Vec::new(),
            clocks: Clocks::default(),
            names: Vec::new(),
            files,
            thread_bound: PhantomData,
        })
    }

    /// Hands the job's connections to these Unix servers outside it over as closed: at the target it reads what was queued and then the end
    /// of the stream, and writing fails. An abort leaves them intact. To be called before [`Source::blockers`].
    ///
    /// A path is one by which the job reaches the server, or the one that the server has bound. `@name` is an abstract name, and `all`
    /// means every server. Connections to syslog and journald are made again in any case.
    pub fn close_connections_to(&mut self, paths: &[PathBuf]) {
        self.connections.closed.extend_from_slice(paths);
    }

    /// Former name of [`Source::obstacles`].
    ///
    /// # Errors
    /// As there.
    #[deprecated(note = "renamed to `obstacles`")]
    pub fn stay_reasons(&mut self, external: &dyn External) -> Result<Vec<MoveObstacle>> {
        self.obstacles(external)
    }

    /// [`Source::blockers`] as text.
    pub fn obstacles(&mut self, external: &dyn External) -> Result<Vec<MoveObstacle>> {
        Ok(blocker::untyped(&self.blockers(external)?))
    }

    /// What keeps the tree here. Only one that has used Landlock is stopped for a moment.
    ///
    /// What the tree opens and closes while it is looked at may seem to lead out of it: only what is seen each time counts. The dump
    /// looks once more, when all stands still.
    pub fn blockers(&mut self, external: &dyn External) -> Result<Vec<Blocker>> {
        let look = || {
            let processes = self.inside.living()?;
            let blockers = survey::blockers(&self.inside, &processes, external, &self.connections)?;
            // Mappings of kernel objects have no reachable name either.
            if blockers.is_empty() { self.unreachable_mappings(&processes) } else { Ok(blockers) }
        };
        let mut seen = look();
        for _ in 1..LOOKS {
            if seen.as_ref().is_ok_and(Vec::is_empty) {
                break;
            }
            std::thread::sleep(BETWEEN_LOOKS);
            seen = match (seen, look()) {
                (Ok(mut reasons), Ok(again)) => {
                    reasons.retain(|reason| again.contains(reason));
                    Ok(reasons)
                }
                // A number may mean another file by the time that it is asked about.
                (Ok(reasons), Err(_)) => Ok(reasons),
                (Err(_), again) => again,
            };
        }
        let reasons = seen?;
        if reasons.is_empty() { self.confined(external) } else { Ok(reasons) }
    }

    /// See [`landlock`].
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

    /// What the tree needs of a target.
    pub fn offer(&mut self) -> Result<Offer> {
        let processes = self.inside.living()?;
        if processes.is_empty() {
            return Err(Error::Gone);
        }
        self.settings = Arc::new(Settings::open(self.inside.init)?);
        // If that fails, the dump tries again and says why.
        self.queue_directory = QueueDirectory::open(self.inside.init).ok();
        let mut offer = survey::offer(&self.inside, &processes)?;
        let by_content = self.offer_files(&mut offer, &processes)?.by_content;
        for LargeFile { kind, file, memory_bytes } in large::find(&self.tmpfs, &processes, &by_content) {
            offer.memory_bytes += memory_bytes;
            self.tracker.keep(kind, file).map_err(|error| Error::system("looking at a large file", error))?;
        }
        tmpfs::dump::offer(&self.tmpfs, &mut offer)?;
        if self.connections.has_logger() || !offer.tmpfs.is_empty() {
            offer.image_version = offer.image_version.max(VERSION_SEVENTH);
        }
        // Last, because reading files takes time, by which the target's clocks would lag.
        offer.clocks = self.inside.clocks();
        Ok(offer)
    }

    /// Sends memory that processes share since a fork once. To be called before the first round, and only if the target asks for it.
    pub fn share_memory(&mut self) {
        self.tracker.copy_parents();
    }

    /// Sends what was written to since the last round (the first: everything), while the tree runs on. Each process stops for a
    /// moment at its first round, from which on its writes are tracked.
    pub fn copy_round(&mut self, sink: &mut dyn MemorySink) -> Result<RoundStats> {
        let processes = self.inside.living()?;
        if processes.is_empty() {
            return Err(Error::Gone);
        }
        self.calm = Some(self.look_for_calm()?);
        let zombies = self.note_lineage(&processes)?;
        let inside = &self.inside;
        let namespaces = self.look.look(inside).map_err(|error| Error::system("looking at its namespaces", error))?;
        self.tracker.know_memory_devices(nested::scan::memory_devices(&namespaces));
        let look = &mut self.look;
        let sink = &mut WithBirths { sink, inside, zombies, look: Box::new(|| look.look(inside)) };
        let mut inject = |process: TrackedProcess| inject(inside, process).map_err(io::Error::other);
        self.tracker
            .round(&processes, &mut inject, sink)
            .map_err(|error| Error::system("copying memory while the job runs", error))
    }

    /// Tells the tracker which processes the target has to create together, and returns the zombies among them.
    fn note_lineage(&mut self, living: &[TrackedProcess]) -> Result<Vec<Zombie>> {
        let (processes, zombies) = Lineage::read(&self.inside, living)?.interdependent();
        self.tracker.announce_together(processes);
        Ok(zombies)
    }

    fn look_for_calm(&self) -> Result<Calm> {
        Calm::new(self.inside.init).map_err(calm_failed)
    }

    /// Which of the caller's sockets the running tree has open, in parts of at most `most`, and its threads, for
    /// [`crate::Target::place_early`].
    pub fn preview(&mut self, external: &dyn External, most: usize) -> Result<Vec<Preview>> {
        let living = self.inside.living()?;
        let processes: Vec<descriptors::Process> =
            living.iter().map(|process| descriptors::Process { process: process.process, pid: process.pid }).collect();
        let job = descriptors::Job { init: self.inside.init, processes: &processes };
        let (mut parts, epolls) = descriptors::preview(&job, external, most)?;
        self.epolls = epolls;
        parts.extend(early_threads::preview(&self.inside, &living));
        Ok(parts)
    }

    /// Sends what is in the job's own tmpfs and not mapped, in messages for [`crate::Target::take_early_files`], while the tree runs on. To be
    /// called once at most, and only if the target asks for it.
    pub fn early_files(&mut self, send: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> Result<()> {
        self.early_files
            .send(&self.tmpfs, &self.inside.living()?, self.tracker.objects(), send)
            .map_err(|error| Error::system("sending files in memory while the job runs", error))
    }

    /// Stops every thread, at a moment when nothing is on its way that can't be looked at: until it finds one it stops the tree and lets it
    /// run in turn, for [`FOR_CALM`] at most. The dump then tells what there is.
    pub fn freeze(&mut self) -> Result<()> {
        if !self.frozen.is_empty() {
            return Ok(());
        }
        let calm = match self.calm.take() {
            Some(calm) => calm,
            None => self.look_for_calm()?,
        };
        let start = Instant::now();
        let mut pauses = PAUSES.into_iter();
        let frozen = loop {
            let frozen = freeze::stop(&self.inside, None)?;
            if frozen.is_empty() {
                return Err(Error::Gone);
            }
            if start.elapsed() > FOR_CALM || calm.is_calm().map_err(calm_failed)? {
                break frozen;
            }
            drop(frozen);
            std::thread::sleep(pauses.next().unwrap_or(LONGEST_PAUSE));
        };
        self.files.names.pause();
        self.frozen = frozen.into_iter().map(|frozen| Held { frozen, region: None }).collect();
        Ok(())
    }

    /// The first half of a dump: memory. The sink is not needed after it.
    pub fn dump_memory(&mut self, sink: &mut dyn MemorySink) -> Result<DumpedMemory> {
        if self.frozen.is_empty() {
            self.freeze()?;
        }
        let reader = Reader::start(&self.inside, self.frozen.iter().map(|held| &held.frozen));
        self.leave_vdso()?;
        let living = self.inside.living()?;
        let zombies = self.note_lineage(&living)?;
        let namespaces =
            self.look.look(&self.inside).map_err(|error| Error::system("looking at its namespaces", error))?;
        self.tracker.know_memory_devices(nested::scan::memory_devices(&namespaces));
        // Memory first: the pages that tapes run in aren't the job's.
        let mut sink = WithBirths { sink, inside: &self.inside, zombies, look: Box::new(|| Ok(namespaces.clone())) };
        let finished = self.tracker.finish(&living, &mut sink);
        drop(sink);
        let (mut layout, _) = finished.map_err(|error| Error::system("copying the rest of the memory", error))?;
        layout.namespaces = namespaces;
        Ok(DumpedMemory { layout, living, reader })
    }

    /// Lets threads come out of functions of the kernel, which the target may have elsewhere.
    fn leave_vdso(&mut self) -> Result<()> {
        for held in &mut self.frozen {
            let Frozen { process, pid, threads } = &mut held.frozen;
            let code = match self.tracker.code(*process) {
                Some(code) => code,
                None => VdsoRanges::find(*pid, &sys::vm::maps(*pid).unwrap_or_default(), VdsoRanges::default()),
            };
            for thread in threads.values_mut() {
                thread.step_out_of(|address| code.contains(address), STEPS_OUT).map_err(|error| {
                    Error::process(*process, "letting it come out of a function of the kernel", error)
                })?;
            }
        }
        Ok(())
    }

    /// The second half: all else.
    pub fn dump_rest(&mut self, external: &dyn External, memory: DumpedMemory) -> Result<TreeImage> {
        let DumpedMemory { layout, living, reader } = memory;
        let confined = self.confined(external)?;
        if !confined.is_empty() {
            return Err(Error::Blocked(confined));
        }
        let mut image = self.dump_processes(external, &living, &layout, reader)?;
        image.layout = layout;
        Ok(image)
    }

    /// Gives each frozen process a region to run tapes in.
    fn install_regions(&mut self) -> Result<()> {
        let mut lacking: Vec<&mut Held> = self.frozen.iter_mut().filter(|held| held.region.is_none()).collect();
        let mut leaders = lacking.iter_mut().map(|held| held.frozen.leader()).collect::<Result<Vec<_>>>()?;
        let regions = Region::install_each(&mut leaders, REGION_AT);
        // Each one that is there must be known, to be removed again.
        let mut outcome = Ok(());
        for (held, region) in lacking.into_iter().zip(regions) {
            match region {
                Ok(region) => held.region = Some(region),
                Err(error) => {
                    outcome = Err(Error::process(held.frozen.process, "mapping pages to run calls in", error))
                }
            }
        }
        outcome
    }

    fn dump_processes(
        &mut self,
        external: &dyn External,
        living: &[TrackedProcess],
        layout: &Layout,
        reader: Reader,
    ) -> Result<TreeImage> {
        self.install_regions()?;
        let mut by_number: BTreeMap<_, _> = self.frozen.iter_mut().map(|held| (held.frozen.process, held)).collect();
        let facts = reader.facts();
        let processes: Vec<descriptors::Process> =
            living.iter().map(|p| descriptors::Process { process: p.process, pid: p.pid }).collect();
        let job = descriptors::Job { init: self.inside.init, processes: &processes };
        let (settings, init) = (Arc::clone(&self.settings), self.inside.init);
        let settings = std::thread::spawn(move || settings.changes(init));
        let tapes = &mut SourceTapes(&mut by_number);
        let known = descriptors::Known {
            queues: self.queue_directory.as_ref(),
            names: self.files.names.clone(),
            connections: Some(&self.connections),
        };
        let mut descriptors = descriptors::dump_for(&job, external, layout, &mut self.epolls, tapes, known, true)?;
        descriptors::tell_timers(&mut descriptors, self.inside.clock_offsets.monotonic_ns);

        self.names = descriptors::names_for_the_move(&descriptors);
        let (host, settings, network) = match settings.join() {
            Ok(settings) => settings?,
            Err(_) => return Err(Error::Image("a thread that read settings ended early".into())),
        };
        let system_v = sysv::dump(self.inside.init)?;
        self.early_files.forget(&self.tracker.objects());
        let (shm, tmpfs) = tmpfs::dump::dump(&self.tmpfs, layout, &self.early_files)?;
        let pid_of = |process: u32| {
            processes.iter().find(|candidate| candidate.process == process).map(|candidate| candidate.pid)
        };
        let memory_files = nested::files::dump(&layout.namespaces, layout, &pid_of)
            .map_err(|error| Error::system("reading files in memory", error))?;
        let init = self.inside.proc.status(Place::Process(1));
        let init = init.map_err(|error| Error::system("reading the status of a job's init", error))?;
        let mut context = dump::Context {
            inside: &self.inside,
            filters: Filters::new(init.seccomp_filters),
            removed: &mut descriptors.removed,
            programs: Vec::new(),
            namespaces: unshared::Found::new(self.inside.init)
                .map_err(|error| Error::system("reading the job's namespaces", error))?,
        };
        let mut answered = ask(&mut by_number, &facts)?;
        self.clocks = self.inside.clocks();
        let expired = answered.iter().map(|(process, answered)| (*process, answered.expired_timers()));
        self.timers.extend(expired.filter(|(_, timers)| !timers.is_empty()));
        let mut images = Vec::new();
        let mut last_pid = 1;
        for process in self.inside.processes()? {
            let image = match by_number.get_mut(&process) {
                Some(held) => {
                    let region = held.region.ok_or(Error::Gone)?;
                    // A process that was killed meanwhile is in no list any more.
                    let answered = answered.remove(&process).ok_or(Error::Gone)?;
                    dump::process(&mut context, &mut held.frozen, region, answered)?
                }
                None => {
                    let stat = match self.inside.proc.stat(Place::Process(process)) {
                        Ok(stat) => stat,
                        // Init isn't frozen, and has just collected it.
                        Err(error) if has_gone(&error) => continue,
                        Err(error) => return Err(Error::process(process, "reading its stat", error)),
                    };
                    if !stat.is_zombie() {
                        return Err(Error::Image(format!("process {process} appeared during the freeze")));
                    }
                    dump::zombie(process, &stat)
                }
            };
            if let ProcessState::Alive(live) = &image.state {
                last_pid = live.threads.iter().map(|thread| thread.thread).fold(last_pid, u32::max);
            }
            last_pid = last_pid.max(process);
            images.push(image);
        }
        let dump::Context {
            filters: Filters { found: filters, .. },
            programs,
            namespaces: unshared::Found { all: namespaces, .. },
            ..
        } = context;
        ask_parents(&mut images, &layout.namespaces, &mut SourceTapes(&mut by_number))?;
        check_terminals(&images, &descriptors)?;
        survey::sort_by_descent(&mut images, |image| (image.process, image.parent));
        // Asked last: what hasn't been collected by now is in the list for sure.
        let (root, root_exit) = match self.control.first()? {
            Root::Runs(root) => (u32::try_from(root).map_err(|_| Error::Gone)?, None),
            Root::Ended(status) => (0, Some(status)),
        };
        self.unaccepted.take(&mut descriptors, &job)?;
        // Source and target can't both have them, and the target takes them before the source hears of that.
        self.locks = descriptors::held_locks(&descriptors);
        for lock in &self.locks {
            if let Err(error) = lock.release(&mut SourceTapes(&mut by_number)) {
                tracing::error!(%error, ?lock, "the job does not let go of a file lock");
            }
        }
        // Read last: time that is counted twice makes a timer late, which is allowed, and never early.
        let mut image = TreeImage {
            version: VERSION,
            clocks: self.inside.clocks(),
            root,
            root_exit,
            last_pid,
            layout: Layout::default(),
            processes: images,
            descriptors,
            system_v,
            shm,
            filters,
            programs,
            host: Some(host),
            settings,
            network,
            namespaces,
            memory_files,
            tmpfs,
        };
        self.clocks = image.clocks;
        image.version = image.version_needed();
        Ok(image)
    }

    /// Has the tree take again what it let go of for its copy, and takes back what was made for that.
    fn undo_dump(&mut self) {
        if let Err(error) = descriptors::remove_names(self.inside.init, &std::mem::take(&mut self.names)) {
            tracing::warn!(%error, "a name that was made for a move stays behind");
        }
        let locks = std::mem::take(&mut self.locks);
        let mut by_number = self.frozen.iter_mut().map(|held| (held.frozen.process, held)).collect();
        std::mem::take(&mut self.unaccepted).put_back(&mut SourceTapes(&mut by_number));
        for (process, timers) in std::mem::take(&mut self.timers) {
            let mut tape = Tape::new();
            posix_timers::arm(&mut tape, &timers, self.clocks, self.inside.clocks());
            if let Err(error) = SourceTapes(&mut by_number).run(process, &tape) {
                tracing::error!(process, %error, "timers of the job don't go on");
            }
        }
        for lock in locks {
            if let Err(error) = lock.take(&mut SourceTapes(&mut by_number)) {
                tracing::error!(%error, ?lock, "the job has lost a file lock: somebody took it while the job was to move");
            }
        }
    }

    /// Lets the tree run on as if nothing had been.
    pub fn resume(mut self) -> Result<()> {
        self.undo_dump();
        for mut held in std::mem::take(&mut self.frozen) {
            let process = held.frozen.process;
            if let Some(region) = held.region.take() {
                region
                    .remove(held.frozen.leader()?)
                    .map_err(|error| Error::process(process, "taking our pages away", error))?;
            }
            for (_, thread) in std::mem::take(&mut held.frozen.threads) {
                thread.release().map_err(|error| Error::process(process, "letting a thread run on", error))?;
            }
        }
        Ok(())
    }

    /// Kills the tree without a trace, after it runs elsewhere.
    pub fn discard(mut self) {
        self.locks.clear();
        self.unaccepted = Taken::default();
        self.timers.clear();
        self.names.clear();
        let mut frozen = std::mem::take(&mut self.frozen);
        // The first process of a PID namespace ends after all others there.
        let depth = |held: &Held| {
            let status = self.inside.proc.status(Place::Process(held.frozen.process));
            let numbers = status.map(|status| status.numbers).unwrap_or_default();
            if numbers.len() > 1 && numbers.last() == Some(&FIRST) { usize::MAX - numbers.len() } else { 0 }
        };
        frozen.sort_by_cached_key(depth);
        for held in &mut frozen {
            held.forget_robust();
            // It can only be that it is dead already.
            let _ = sys::process::kill(held.frozen.pid, libc::SIGKILL);
        }
        for mut held in frozen {
            held.region = None;
            // The first thread can be collected only after the others.
            let process = held.frozen.process;
            let first = held.frozen.threads.remove(&process);
            for (_, thread) in std::mem::take(&mut held.frozen.threads) {
                thread.bury();
            }
            if let Some(first) = first {
                first.bury();
            }
        }
    }
}

/// Adds to each layout what its processes can only be born with: their namespaces, and the signal of their end.
struct WithBirths<'a> {
    sink: &'a mut dyn MemorySink,
    inside: &'a Inside,
    zombies: Vec<Zombie>,
    look: Box<dyn FnMut() -> io::Result<Namespaces> + 'a>,
}

impl MemorySink for WithBirths<'_> {
    fn layout(&mut self, layout: Layout) -> io::Result<()> {
        let namespaces = (self.look)()?;
        let exit_signal = |process| Some((process, self.inside.proc.stat(Place::Process(process)).ok()?.exit_signal));
        let all = layout.processes.iter().filter_map(|next| exit_signal(next.process));
        let exit_signals = all.filter(|(_, signal)| *signal >= 0 && *signal != libc::SIGCHLD).collect();
        self.sink.layout(Layout { namespaces, exit_signals, zombies: self.zombies.clone(), ..layout })
    }

    fn pages(&mut self, chunk: MemoryChunk<'_>) -> io::Result<()> {
        self.sink.pages(chunk)
    }

    fn batch(&mut self, chunks: &[MemoryChunk<'_>]) -> io::Result<()> {
        self.sink.batch(chunks)
    }
}

/// Notes of which processes that are stopped their parents have been told.
fn ask_parents(images: &mut [ProcessImage], nested: &Namespaces, tapes: &mut SourceTapes<'_, '_>) -> Result<()> {
    for image in images {
        let ProcessState::Alive(live) = &mut image.state else { continue };
        // That of a process which has no parent in the job nobody wants to know.
        if live.stopped_by.is_none() || !tapes.0.contains_key(&image.parent) {
            continue;
        }
        let mut tape = Tape::new();
        let told = tape.room(128);
        let options = libc::WSTOPPED | libc::WNOHANG | libc::WNOWAIT;
        let number = nested.number_for(image.parent, image.process).unwrap_or(0);
        let asked = [libc::P_PID.into(), number.into(), told.into(), options.into(), 0.into()];
        let asked = tape.syscall(libc::SYS_waitid, &asked);
        let failed = |error| Error::process(image.parent, "asking for a child that is stopped", error);
        let results = tapes.run(image.parent, &tape).map_err(failed)?;
        // siginfo_t: si_pid stays 0 when there is nothing to tell.
        live.stop_seen = results.get(asked).is_ok() && results.word(told.plus(16)) & 0xffff_ffff == 0;
    }
    Ok(())
}

/// Every controlling terminal must be one of the job's.
fn check_terminals(processes: &[ProcessImage], descriptors: &TreeDescriptors) -> Result<()> {
    let is_own = |process: &ProcessImage, number: u32| {
        descriptors.terminals.iter().any(|terminal| {
            let session = terminal.live.as_ref().and_then(|live| live.session);
            terminal.number == Some(number) && session == Some(process.session)
        })
    };
    let alive = processes.iter().filter(|process| matches!(process.state, ProcessState::Alive(_)));
    let astray = alive.filter(|process| process.terminal.is_some_and(|terminal| !is_own(process, terminal.number)));
    let reasons: Vec<Blocker> =
        astray.map(|process| Blocker::process(process.process, Cause::ForeignControllingTerminal)).collect();
    if reasons.is_empty() { Ok(()) } else { Err(Error::Blocked(reasons)) }
}

/// Whether the process whose file was read isn't there any more.
fn has_gone(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESRCH))
}
