//! Dumps a frozen job, and reverts the dump's side effects if the migration is aborted.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use checkpoint_descriptors::job::{Job, Process, SyscallInjector};
use checkpoint_descriptors::{Incremental, Known};
use checkpoint_memory::sink::MemorySink;
use checkpoint_memory::vdso::VdsoRanges;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::exit_status::Root;
use checkpoint_model::external::External;
use checkpoint_model::image::descriptors::TreeDescriptors;
use checkpoint_model::image::layout::Layout;
use checkpoint_model::image::namespaces::Namespaces;
use checkpoint_model::image::{ProcessImage, ProcessState, TreeImage, VERSION};
use checkpoint_model::job::{INIT, TrackedProcess};
use checkpoint_model::obstacles::blocker::Blocker;
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_model::parallel;
use checkpoint_sandbox::freeze::Frozen;
use checkpoint_sandbox::namespaces::{files, scan};
use checkpoint_sandbox::threads::security_labels::Labels;
use checkpoint_sandbox::view::ledger::Subject;
use checkpoint_sandbox::{sysv, view};
use sys::inject::SyscallBatch;
use sys::libc;
use sys::proc::{Stat, Task};

use super::frozen::{SourceInjector, install_regions, query_all};
use super::{Source, WithCloneAttributes};
use crate::process::accounting;
use crate::process::dump::{self, Reader};
use crate::process::state::seccomp::Filters;
use crate::process::state::{aio, posix_timers, semaphore_undo};
use crate::process::unshared;

/// The limit for single-stepping a thread out of the vDSO. Reading the clock takes about 50 steps of 3 µs each.
const VDSO_STEPS_MAX: u32 = 2000;
/// The processes that get their injection regions between two checks of the deadline.
const PROCESSES_PER_STEP: usize = 64;

/// The result of [`Source::dump_memory`], to be passed to [`Source::dump_rest`].
#[derive(Debug)]
pub struct DumpedMemory {
    pub(super) layout: Layout,
    pub(super) living: Vec<TrackedProcess>,
    reader: Reader,
}

impl Source {
    /// The first half of a dump: sends the remaining dirty pages. The sink isn't needed afterwards.
    pub fn dump_memory(&mut self, sink: &mut dyn MemorySink) -> Result<DumpedMemory> {
        if self.frozen.is_empty() {
            self.freeze()?;
        }
        self.deadline.check()?;
        let reader = Reader::start(
            &self.inside,
            self.frozen.iter().map(|held| &held.frozen),
            Arc::clone(&self.statuses),
            self.spares.pop().unwrap_or_default(),
        )?;
        self.leave_vdso()?;
        self.find_idle_processes();
        self.deadline.check()?;
        let living = self.inside.living()?;
        let zombies = self.note_lineage(&living)?;
        let namespaces =
            self.scanner.scan(&self.inside).map_err(|error| Error::system("inspecting nested namespaces", error))?;
        self.tracker.know_memory_devices(scan::memory_devices(&namespaces));
        let proc = &self.inside.proc;
        let exit_signal =
            |next: &TrackedProcess| Some((next.process, proc.stat(Task::Process(next.process)).ok()?.exit_signal));
        let exit_signals = parallel::map(&living, exit_signal).into_iter().flatten().collect();
        // Memory is dumped before the injection regions are mapped, since those aren't part of the job.
        let mut sink = WithCloneAttributes {
            sink,
            inside: &self.inside,
            zombies,
            exit_signals,
            parent_threads: &mut self.parent_threads,
            scan: Box::new(|| Ok(namespaces.clone())),
            deadline: self.deadline,
        };
        let finished = self.tracker.finish(&living, &mut sink);
        drop(sink);
        let (mut layout, _) = finished.map_err(|error| Error::system("copying the remaining dirty pages", error))?;
        layout.namespaces = namespaces;
        Ok(DumpedMemory { layout, living, reader })
    }

    /// Single-steps threads out of the vDSO, whose code may differ on the target, and out of the routine that returns to it.
    fn leave_vdso(&mut self) -> Result<()> {
        for held in &mut self.frozen {
            self.deadline.check()?;
            let Frozen { process, pid, threads, .. } = &mut held.frozen;
            let code = match self.tracker.code(*process) {
                Some(code) => code,
                None => VdsoRanges::find(*pid, &sys::memory::vm::maps(*pid).unwrap_or_default(), VdsoRanges::default()),
            };
            for thread in threads.values_mut() {
                thread
                    .step_out_of(
                        |address| code.contains(address) || accounting::ROUTINE.contains(&address),
                        VDSO_STEPS_MAX,
                    )
                    .map_err(|error| Error::process(*process, "stepping it out of the vDSO", error))?;
            }
        }
        Ok(())
    }

    /// The second half of a dump: everything except memory.
    pub fn dump_rest(&mut self, external: &dyn External, memory: DumpedMemory) -> Result<TreeImage> {
        let DumpedMemory { layout, living, reader } = memory;
        self.deadline.check()?;
        let blockers = [self.confined(external)?, self.held_keys(external)?].concat();
        if !blockers.is_empty() {
            return Err(Error::Blocked(blockers));
        }
        let mut image = self.dump_processes(external, &living, &layout, reader)?;
        image.layout = layout;
        self.early_actions.omit_from(&mut image);
        Ok(image)
    }

    fn dump_processes(
        &mut self,
        external: &dyn External,
        living: &[TrackedProcess],
        layout: &Layout,
        reader: Reader,
    ) -> Result<TreeImage> {
        for some in self.frozen.chunks_mut(PROCESSES_PER_STEP) {
            install_regions(some.iter_mut().filter(|held| !self.unchanged.contains(held.frozen.process)))?;
            self.deadline.check()?;
        }
        let mut by_pid: BTreeMap<_, _> = self.frozen.iter_mut().map(|held| (held.frozen.process, held)).collect();
        let facts = reader.facts(self.unchanged.clone(), self.spares.pop().unwrap_or_default())?;
        let processes: Vec<Process> = living.iter().map(|p| Process { process: p.process, pid: p.pid }).collect();
        let job = Job { init: self.inside.init, processes: &processes };
        let (settings, init) = (Arc::clone(&self.settings), self.inside.init);
        let settings = self.spares.pop().unwrap_or_default().call(move || settings.changes(init));
        let settings = settings.map_err(|error| Error::system("starting a thread for the dump", error))?;
        let batches = &mut SourceInjector(&mut by_pid);
        let known = Known {
            queues: self.queue_directory.as_ref(),
            names: self.files.names.clone(),
            connections: Some(&self.connections),
            deadline: self.deadline,
            incremental: self.incremental.as_mut(),
        };
        let mut descriptors = checkpoint_descriptors::dump(&job, external, layout, &mut self.epolls, batches, known)?;
        checkpoint_descriptors::adjust_timer_clocks(&mut descriptors, self.inside.clock_offsets.monotonic_ns);

        self.names = checkpoint_descriptors::names_for_the_move(&descriptors);
        let (host, sysctls, network) = match settings.recv() {
            Ok(settings) => settings?,
            Err(_) => return Err(Error::Image("the thread that reads namespace settings panicked".into())),
        };
        self.deadline.check()?;
        let system_v = sysv::dump(self.inside.init)?;
        self.early_files.forget(&self.tracker.objects());
        let (shm, tmpfs) = crate::files::tmpfs::dump::dump(&self.tmpfs, layout, &self.early_files, self.deadline)?;
        let pid_of = |process: u32| {
            processes.iter().find(|candidate| candidate.process == process).map(|candidate| candidate.pid)
        };
        let memory_files = files::dump(&layout.namespaces, layout, &pid_of, self.deadline)
            .map_err(|error| Error::system("reading tmpfs files", error))?;
        self.deadline.check()?;
        let init = self.inside.proc.status(Task::Process(1));
        let init = init.map_err(|error| Error::system("reading the status of a job's init", error))?;
        let early_filters = self.sleepers.as_ref().and_then(|sleepers| sleepers.filters());
        let mut context = dump::Context {
            inside: &self.inside,
            deadline: self.deadline,
            filters: early_filters.unwrap_or_else(|| Filters::new(init.seccomp_filters)),
            removed: &mut descriptors.removed,
            programs: Vec::new(),
            namespaces: unshared::DumpedNamespaces::new(self.inside.init, Arc::clone(&self.settings))
                .map_err(|error| Error::system("reading the job's namespaces", error))?,
        };
        let mut queried = query_all(&mut by_pid, &facts, &self.unchanged, self.deadline)?;
        self.clocks = self.inside.clocks();
        let expired = queried.iter().map(|(process, queried)| (*process, queried.expired_timers()));
        self.timers.extend(expired.filter(|(_, timers)| !timers.is_empty()));
        let mut images = Vec::new();
        let mut last_pid = 1;
        for process in self.inside.processes()? {
            self.deadline.check()?;
            let image = match by_pid.get_mut(&process) {
                Some(held) => {
                    // The entry is missing if the process was killed meanwhile.
                    let queried = queried.remove(&process).ok_or(Error::Gone)?;
                    self.unchanged.verify(process, &queried)?;
                    let common = (held.frozen.leader()?.thread(), queried.settings());
                    let mut image = dump::process(&mut context, &mut held.frozen, held.region, queried)?;
                    if let (ProcessState::Alive(live), 1..) = (&mut image.state, self.inside.watched.count(process)) {
                        let sleepers = self.sleepers.as_ref().ok_or(Error::Gone)?;
                        let dumped = sleepers.dump_changed(
                            (process, held.region()?),
                            common,
                            &mut context.filters,
                            self.deadline,
                        )?;
                        tracing::info!(process, unchanged = dumped.unchanged.len(), "sleeping threads were skipped");
                        live.threads.extend(dumped.changed);
                        last_pid = dumped.unchanged.iter().copied().fold(last_pid, u32::max);
                        live.unchanged_threads = dumped.unchanged;
                    }
                    image
                }
                None => {
                    let stat = match self.inside.proc.stat(Task::Process(process)) {
                        Ok(stat) => stat,
                        // Init isn't frozen, and has just reaped this zombie.
                        Err(error) if has_gone(&error) => continue,
                        Err(error) => return Err(Error::process(process, "reading its stat", error)),
                    };
                    if !stat.is_zombie() {
                        return Err(Error::Image(format!("process {process} appeared during the freeze")));
                    }
                    dump::zombie(&self.inside, process, &stat)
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
            namespaces: unshared::DumpedNamespaces { all: namespaces, .. },
            ..
        } = context;
        record_notifications(&mut images, &layout.namespaces, &mut SourceInjector(&mut by_pid))?;
        check_terminals(&images, &descriptors)?;
        let mut profiles = Labels::read(&self.inside.proc, by_pid.keys().copied())?.profiles;
        for ProcessImage { process, state, .. } in &mut images {
            let ProcessState::Alive(live) = state else { continue };
            live.apparmor_labels = profiles.remove(process).unwrap_or_default();
            let Some(pid) = pid_of(*process) else { continue };
            self.deadline.check()?;
            live.aio_rings =
                aio::dump(pid).map_err(|error| Error::process(*process, "reading its AIO rings", error))?;
            let (pids, sets) = ((pid, self.inside.init), (&system_v, namespaces.as_slice()));
            live.semaphore_adjustments =
                semaphore_undo::dump((*process, live), pids, sets, &mut SourceInjector(&mut by_pid))?;
        }
        descriptors.baseline = self.incremental.as_ref().and_then(Incremental::difference);
        view::sort_parents_first(&mut images, |image| (image.process, image.parent));
        // Queried last: a main process that init hasn't reaped by now is certain to be in `images`.
        let (root, root_exit) = match self.control.first()? {
            Root::Runs(root) => (u32::try_from(root).map_err(|_| Error::Gone)?, None),
            Root::Ended(status) => (0, Some(status)),
        };
        self.deadline.check()?;
        self.unaccepted.take(&mut descriptors, &job)?;
        let of_init = |stat: Stat| self.inside.account(Subject::Process(INIT), stat.start_time, Default::default());
        let init_start_ticks = self.inside.proc.stat(Task::Process(INIT)).ok().map(|stat| of_init(stat).start_ticks);
        let cgroup_times = crate::process::accounting::cgroup_totals(&self.inside, &self.cgroup_files);
        // The clocks are read last: time that is counted twice makes a timer fire late, which is allowed, but never
        // early.
        let image = TreeImage {
            version: VERSION,
            clocks: self.inside.clocks(),
            root,
            root_exit,
            last_pid,
            init_start_ticks,
            cgroup_times,
            layout: Layout::default(),
            processes: images,
            descriptors,
            file_numbers: Vec::new(),
            system_v,
            shm,
            filters,
            programs,
            host: Some(host),
            sysctls,
            network,
            namespaces,
            memory_files,
            tmpfs,
        };
        self.note_locks(&image)?;
        Ok(image)
    }

    /// Reverts the dump's side effects: temporary links, dequeued connections and timers.
    pub(super) fn undo_dump(&mut self) {
        if let Err(error) = checkpoint_descriptors::remove_names(self.inside.init, &std::mem::take(&mut self.names)) {
            tracing::warn!(%error, "failed to remove a temporary hard link");
        }
        let mut by_pid = self.frozen.iter_mut().map(|held| (held.frozen.process, held)).collect();
        std::mem::take(&mut self.unaccepted).put_back(&mut SourceInjector(&mut by_pid));
        for (process, timers) in std::mem::take(&mut self.timers) {
            let mut batch = SyscallBatch::new();
            posix_timers::arm(&mut batch, &timers, self.clocks, self.inside.clocks());
            if let Err(error) = SourceInjector(&mut by_pid).run(process, &batch) {
                tracing::error!(process, %error, "failed to rearm the job's timers");
            }
        }
    }
}

/// Records whether each process's parent has collected the notification that it was stopped or continued.
fn record_notifications(
    images: &mut [ProcessImage],
    nested: &Namespaces,
    injector: &mut SourceInjector<'_, '_>,
) -> Result<()> {
    let (mut batches, mut children) = (BTreeMap::<u32, SyscallBatch>::new(), Vec::new());
    // The notification matters only if the parent is a process of the job.
    for image in images.iter_mut().filter(|image| injector.0.contains_key(&image.parent)) {
        let ProcessState::Alive(live) = &mut image.state else { continue };
        let batch = batches.entry(image.parent).or_default();
        let info = batch.reserve(128);
        let event = if live.stopped_by.is_some() { libc::WSTOPPED } else { libc::WCONTINUED };
        let options = event | libc::WNOHANG | libc::WNOWAIT | libc::__WALL;
        let number = nested.number_for(image.parent, image.process).unwrap_or(0);
        let wait = [libc::P_PID.into(), number.into(), info.into(), options.into(), 0.into()];
        children.push((image.parent, live, batch.syscall(libc::SYS_waitid, &wait), info));
    }
    let batches = Vec::from_iter(batches);
    let results = injector.run_each(&batches, "querying its children")?;
    let results = BTreeMap::from_iter(batches.iter().map(|(parent, _)| *parent).zip(results));
    for (parent, live, wait, info) in children {
        let Some(results) = results.get(&parent).filter(|results| results.get(wait).is_ok()) else { continue };
        // siginfo_t: si_pid stays 0 if no notification is pending.
        let is_pending = results.word(info.plus(16)) & 0xffff_ffff != 0;
        live.stop_seen = live.stopped_by.is_some() && !is_pending;
        live.was_continued = live.stopped_by.is_none() && is_pending;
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
    let foreign = alive.filter(|process| process.terminal.is_some_and(|terminal| !is_own(process, terminal.number)));
    let reasons: Vec<Blocker> =
        foreign.map(|process| Blocker::process(process.process, Cause::ForeignControllingTerminal)).collect();
    if reasons.is_empty() { Ok(()) } else { Err(Error::Blocked(reasons)) }
}

/// Whether an error from reading /proc means that the process no longer exists.
fn has_gone(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESRCH))
}
