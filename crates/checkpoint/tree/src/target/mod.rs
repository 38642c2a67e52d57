//! The target side of a migration: creates stub processes, fills their memory, restores them and resumes them.
//!
//! `tree` recreates the relations between processes, `container` mounts the containers' roots and `/proc`, `fresh_pages`
//! speeds up the first round, `postcopy` registers missing pages, and `resume` starts the job.

mod container;
mod fresh_pages;
mod postcopy;
mod resume;
mod tree;
mod vdso_proxy;

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::io;
use std::marker::PhantomData;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use checkpoint_descriptors::job::{Job, Process};
use checkpoint_descriptors::readiness;
use checkpoint_descriptors::{Early, Prepared, Preview, Restorer};
use checkpoint_memory::sink::MemoryChunk;
use checkpoint_memory::{Filler, Placement};
use checkpoint_model::error::{Error, Result};
use checkpoint_model::exit_status::Root;
use checkpoint_model::external::ExternalKey;
use checkpoint_model::external::terminal::ExternalTerminal;
use checkpoint_model::image::TreeImage;
use checkpoint_model::image::layout::{Layout, ProcessLayout};
use checkpoint_model::image::namespaces::Namespaces;
use checkpoint_model::obstacles::cause::{Cause, ProcessAttribute};
use checkpoint_sandbox::container::hub;
use checkpoint_sandbox::namespaces::restore::CreatedNamespaces;
use checkpoint_sandbox::namespaces::{files, paths, scan, settings};
use checkpoint_sandbox::sandbox::auxiliary::Auxiliary;
use checkpoint_sandbox::sandbox::{Control, Sandbox};
use checkpoint_sandbox::sysv;
use sys::helper_thread::Spare;
use sys::libc;
use sys::process::XstateComponent;

use crate::files::tmpfs::restore::TargetTmpfs;
use crate::pause_heap::ItemCounts;
use crate::preflight::admission::{self, MappedFiles};
use crate::preflight::offer::Offer;
use crate::process::accounting::{self, Covers, Redirects};
use crate::process::early_filter;
use crate::process::restore::signal_actions::EarlyActions;
use crate::process::restore::sleepers::{self, EarlyImages};
use crate::process::restore::{self, alive};
use crate::process::state::{aio, semaphore_undo};
use crate::process::stubs::Stubs;
use crate::process::terminals::Terminals;
use crate::process::{early_threads, exited, file_numbers, unshared};
use crate::target::vdso_proxy::VdsoProxies;
use fresh_pages::FreshPages;

/// A process tree that is being restored.
///
/// While the job still runs on the source, [`Target::layout`] and [`Target::pages`] build and fill its address spaces.
/// They must be called in the order in which the source called its [`checkpoint_memory::sink::MemorySink`]. [`Target::restore`] restores
/// all other state, and [`Target::run`] resumes the job. Dropping a `Target` before that kills its processes and leaves
/// the sandbox empty.
#[derive(Debug)]
pub struct Target {
    control: Arc<Control>,
    // Dropped before the stubs, which may wait for its pages.
    post_copy: Option<postcopy::PostCopy>,
    stubs: Stubs,
    filler: Filler,
    /// `None` after the first round.
    fresh: Option<FreshPages>,
    /// The nested namespaces created so far.
    nested: CreatedNamespaces,
    container: container::Mounted,
    /// The session of each process in the offer or in a layout.
    sessions: HashMap<u32, u32>,
    /// The exit signal that each stub was created with.
    exit_signals: HashMap<u32, i32>,
    /// File descriptors that were installed in stubs during pre-copy.
    early: Early,
    sleepers: EarlyImages,
    actions: EarlyActions,
    /// `/dev/shm` and each other tmpfs of the job's.
    tmpfs: TargetTmpfs,
    /// The stubs that were created for [`Layout::zombies`].
    zombies: HashSet<u32>,
    /// `None` once [`Target::restore`] has consumed it.
    terminals: Option<Terminals>,
    mapped_files: MappedFiles,
    /// Files and trees that change until the restore.
    copied: Vec<PathBuf>,
    vdso_proxies: VdsoProxies,
    /// Both are `None` if the image has no accounts.
    redirects: Option<Redirects>,
    covers: Option<Covers>,
    /// The XSAVE layout of the source's CPU.
    xstate_components: Vec<XstateComponent>,
    /// See [`Target::anticipate_image`].
    settings: settings::Current,
    spare: Spare,
    /// The number of threads that the source offered.
    threads: usize,
    ready: Option<Ready>,
    // A ptrace tracer is a thread, so a `Target` must not be `Send`.
    thread_bound: PhantomData<*const ()>,
}

/// The state that [`Target::restore`] leaves for [`Target::complete`].
#[derive(Debug)]
struct Ready {
    image: TreeImage,
    first: Root,
    restorer: Restorer,
    /// Whether [`Target::complete_privately`] has completed the processes.
    is_complete: bool,
}

fn memory_error(what: &'static str) -> impl Fn(io::Error) -> Error {
    move |error| Error::system(what, error)
}

impl Target {
    /// Checks the offer against this node, and prepares to restore the job into an empty sandbox.
    pub fn create(sandbox: &mut Sandbox, offer: &Offer) -> Result<Target> {
        let inside = sandbox.inside().clone();
        let mapped_files = admission::check(&inside, offer)?;
        if !inside.processes()?.is_empty() {
            return Err(Error::Refused("the sandbox isn't empty".into()));
        }
        inside.libraries.set(offer.libraries.clone());
        let settings = offer.settings.restore(inside.init)?;
        let mut filler = Filler::in_namespace_of(inside.init);
        let tmpfs = TargetTmpfs::new(inside.init, &offer.tmpfs)?;
        tmpfs.roots()?.into_iter().for_each(|(device, root)| filler.know_memory_system(device, root));
        for offered in &offer.tmpfs {
            let (root, _) = hub::split(Path::new(OsStr::from_bytes(&offered.place)));
            let cgroup = inside.containers.get(&root).and_then(|container| container.cgroup);
            cgroup.into_iter().for_each(|cgroup| filler.charge_device(offered.device, cgroup));
        }
        let mut copied: Vec<PathBuf> = tmpfs.given().map(|own| own.place.clone()).collect();
        if let Some(settled) = &offer.settled {
            filler.defer_all_but(settled.stable.iter().cloned().collect());
            copied.extend(settled.copied.iter().map(|path| PathBuf::from(OsStr::from_bytes(path))));
        }
        Ok(Target {
            control: sandbox.control(),
            post_copy: None,
            filler,
            fresh: Some(FreshPages::default()),
            copied,
            terminals: Some(Terminals::of(inside.init)),
            container: container::Mounted::new(&inside.containers)?,
            redirects: offer.code.as_ref().map(Redirects::new),
            covers: if offer.code.is_some() { Covers::new(&inside)? } else { None },
            stubs: Stubs::new(inside)?,
            nested: CreatedNamespaces::default(),
            sessions: offer.processes.iter().map(|summary| (summary.process, summary.session)).collect(),
            exit_signals: HashMap::new(),
            zombies: HashSet::new(),
            early: Early::default(),
            sleepers: EarlyImages::default(),
            actions: EarlyActions::default(),
            tmpfs,
            mapped_files,
            vdso_proxies: VdsoProxies::new(offer),
            xstate_components: offer.xstate_components.clone(),
            settings,
            spare: Spare::default(),
            threads: offer.processes.iter().map(|process| process.threads as usize).sum(),
            ready: None,
            thread_bound: PhantomData,
        })
    }

    /// Mapped files that are missing or different on the target. Pass them to [`crate::Source::send_files`] before the
    /// first round.
    pub fn wanted_files(&self) -> &[String] {
        &self.mapped_files.wanted
    }

    /// Updates the stubs and their mappings to match the source's current memory layout.
    pub fn layout(&mut self, mut layout: Layout) -> Result<()> {
        self.fresh = self.fresh.take().map(|_| FreshPages::default());
        self.vdso_proxies.replace_in(&mut layout)?;
        if self.redirects.is_some() {
            Redirects::add_mapping(&mut layout);
        }
        self.mapped_files.prefer_files(&mut layout);
        sleepers::before_layout(&mut self.stubs, self.filler.current_layout(), &layout)?;
        // Kill only processes of earlier layouts; placeholders for session leaders stay.
        let is_gone = |process: &u32| match self.zombies.contains(process) {
            true => layout.zombies.iter().all(|zombie| zombie.process != *process),
            false => self.sessions.contains_key(process) && layout.process(*process).is_none(),
        };
        let gone: Vec<u32> = self.stubs.numbers().into_iter().filter(is_gone).collect();
        let parents: Vec<(u32, u32)> = layout.processes.iter().map(|next| (next.process, next.parent)).collect();
        self.stubs.kill_all(&gone, &parents)?;
        for process in gone {
            self.zombies.remove(&process);
            self.early.forget(process);
            if let Some(terminals) = &mut self.terminals {
                terminals.forget(process);
            }
        }
        self.stubs.expect(&layout.namespaces);
        self.create_processes(&layout)?;
        self.charge_containers(&layout);
        self.mount_container_procs(&layout.namespaces)?;
        self.list_container_mounts()?;
        let (early, waiting) = paths::without_copied(&layout.namespaces, &self.copied, self.container.is_provisional());
        self.create_namespaces(&early)?;
        self.filler.defer_processes(waiting);
        for next in &layout.processes {
            self.stubs.make_room(next)?;
        }
        let kernel_areas: Vec<ProcessLayout> = layout.processes.clone();
        self.filler.layout(layout, &mut self.stubs).map_err(memory_error("mapping the job's memory"))?;
        for next in &kernel_areas {
            self.stubs.place_kernel_areas(next)?;
        }
        Ok(())
    }

    /// Creates nested namespaces and moves stubs into their mount namespaces. Work done for an earlier layout is
    /// reused.
    fn create_namespaces(&mut self, namespaces: &Namespaces) -> Result<()> {
        let stubs = &self.stubs;
        self.nested
            .make(namespaces, stubs.inside.init, &|inode| stubs.pid_namespace(inode).ok())
            .map_err(|error| Error::system("creating nested namespaces", error))?;
        for system in scan::in_memory(namespaces) {
            if let Some(root) = self.nested.system(system.device) {
                let root = root.try_clone_to_owned().map_err(memory_error("opening a tmpfs"))?;
                self.filler.know_memory_system(system.device, root);
            }
        }
        let mut wanted = Vec::new();
        for process in self.stubs.numbers() {
            let mounts = namespaces.member(process).map_or(0, |member| member.mounts);
            if mounts != 0 && self.nested.mounts(mounts).is_none() {
                return Err(Error::Image(format!("process {process} is in an unknown mount namespace")));
            }
            wanted.push((process, self.nested.mounts(mounts)));
        }
        self.stubs.join_mounts(wanted)
    }

    /// Writes pages into a stub's memory.
    pub fn pages(&mut self, process: u32, address: u64, data: &[u8]) -> Result<()> {
        self.batch(&[MemoryChunk { process, address, data }])
    }

    /// Writes several runs of pages, with as few system calls as possible.
    pub fn batch(&mut self, chunks: &[MemoryChunk<'_>]) -> Result<()> {
        let written = match self.plan_batch(chunks)? {
            Some(placement) => placement.write(chunks),
            None => self.filler.batch(chunks),
        };
        written.map_err(memory_error("writing the job's memory"))
    }

    /// Lets another thread write these chunks, if possible; otherwise call [`Target::batch`]. The write must have ended
    /// before any other method is called, and before the same pages are written again.
    pub fn plan_batch(&mut self, chunks: &[MemoryChunk<'_>]) -> Result<Option<Placement>> {
        sleepers::before_pages(&mut self.stubs, chunks)?;
        let Some(layout) = self.filler.layout_if_plain(chunks) else { return Ok(None) };
        let (stub, ends) = (self.stubs.get(layout.process)?, [0, chunks.len() - 1].map(|index| chunks[index].address));
        let fresh = self.fresh.as_mut().and_then(|fresh| fresh.get(stub, layout, ends));
        Ok(Some(Placement { pid: stub.pid, fresh }))
    }

    /// Installs the caller's file descriptors, one per slot of the preview, at the fd numbers in the preview, and
    /// creates the epoll instances that watch them. They must be non-blocking. Descriptors that can't be installed are
    /// skipped: see [`Target::early_keys`].
    pub fn place_early(&mut self, preview: &Preview, descriptors: &[OwnedFd]) -> Result<()> {
        let process = preview.process;
        if !self.stubs.contains(process) {
            return Ok(());
        }
        let inbox = self.stubs.inside.inbox.clone();
        if let Some(filter) = &preview.filter {
            early_filter::install(self.stubs.get(process)?, filter)?;
        }
        let are_possible = early_threads::are_possible(&self.filler.current_layout().namespaces, process);
        if let Some(threads) = preview.threads.as_ref().filter(|_| are_possible) {
            let pids = Arc::clone(&self.stubs.inside.pids);
            early_threads::make(self.stubs.get(process)?, threads, &pids, inbox.number)?;
        }
        let stub = (self.stubs.get(process)?.pid, &inbox);
        checkpoint_descriptors::place_early(&mut self.early, preview, descriptors, stub, &mut self.stubs)
            .map_err(|error| Error::process(process, "installing file descriptors", error))
    }

    /// Takes a message from [`crate::Source::baseline`].
    ///
    /// This consumes the initial EPOLLOUT of the early sockets' edge-triggered watches. From now on the caller must
    /// change such a socket only in ways that wake its waiters, or replace it.
    pub fn take_baseline(&mut self, message: &[u8]) -> Result<()> {
        let entries = codec::from_slice(message).map_err(|error| Error::Image(error.to_string()))?;
        checkpoint_descriptors::take_baseline(&mut self.early, entries, &mut self.stubs)
    }

    /// Restores the threads in a message from [`crate::Source::sleeper_images`].
    pub fn take_sleepers(&mut self, message: &[u8]) -> Result<()> {
        let images = codec::from_slice(message).map_err(|error| Error::Image(error.to_string()))?;
        self.sleepers.add(images, &mut self.stubs, self.filler.current_layout(), &self.xstate_components)
    }

    /// Takes a message from [`crate::Source::signal_actions`]. [`Target::anticipate_image`] restores them.
    pub fn take_signal_actions(&mut self, message: &[u8]) -> Result<()> {
        let actions: Vec<(u32, _)> = codec::from_slice(message).map_err(|error| Error::Image(error.to_string()))?;
        self.actions.0.extend(actions);
        Ok(())
    }

    /// Creates the tmpfs files in a message from [`crate::Source::early_files`].
    pub fn take_early_files(&mut self, message: &[u8]) -> Result<()> {
        self.tmpfs
            .take_early(message, self.filler.allocator(), |(device, inode)| self.filler.object(device, inode).is_some())
    }

    /// Does the work of [`Target::restore`] that doesn't depend on the image. Call it after each pre-copy round.
    pub fn anticipate_image(&mut self) {
        self.fresh = None;
        self.settings.refresh(self.stubs.inside.init);
        if let Err(error) = self.actions.restore(&mut self.stubs) {
            tracing::debug!(%error, "can't set signal handlers during pre-copy");
        }
        for process in self.filler.current_layout().processes.iter().map(|next| next.process) {
            let Some(stub) = self.host_pid(process).map(|pid| Process { process, pid }) else { continue };
            if let Err(error) = checkpoint_descriptors::create_early_pair(&mut self.early, stub, &mut self.stubs) {
                tracing::debug!(process, %error, "can't create a socket pair during pre-copy");
            }
        }
        if let Some(covers) = &mut self.covers {
            let layout = self.filler.current_layout();
            let processes = Vec::from_iter(layout.processes.iter().map(|next| next.process));
            if let Err(error) = covers.update(&processes, &mut self.stubs, (&layout.namespaces, &self.nested)) {
                tracing::debug!(%error, "can't cover the files in /proc/PID during pre-copy");
            }
        }
        if !self.spare.is_started() {
            self.spare = Spare::start("in the job");
            let (processes, sockets) = (self.stubs.numbers().len(), self.early.keys().count());
            sys::heap::prefault(ItemCounts { processes, threads: self.threads, sockets }.tracer_bytes());
        }
        // The first call executes CPUID, which is slow in a virtual machine.
        sys::process::xstate_components();
    }

    /// The host PID of a process's stub.
    pub fn host_pid(&self, process: u32) -> Option<sys::Pid> {
        checkpoint_memory::Stubs::pid(&self.stubs, process)
    }

    /// The file descriptors that are already installed, and that [`Target::restore`] therefore won't request.
    pub fn early_keys(&self) -> HashSet<ExternalKey> {
        self.early.keys().collect()
    }

    /// Tests for membership in [`Target::early_keys`], and is several times faster to build and to query.
    pub fn early_key_filter(&self) -> impl Fn(ExternalKey) -> bool + use<> {
        let keys = rustc_hash::FxHashSet::from_iter(Vec::from_iter(self.early.keys()));
        move |key| keys.contains(&key)
    }

    /// Discards the descriptors from [`Target::place_early`] for which `is_kept` is false.
    pub fn keep_early(&mut self, is_kept: impl Fn(ExternalKey) -> bool) {
        self.early.retain(is_kept);
    }

    /// Takes the master of a terminal that [`checkpoint_model::external::External::terminals`] listed on the source; otherwise the terminal
    /// is hung up. Call this before [`Target::restore`], and don't use the terminal until the job runs.
    pub fn external_terminal(&mut self, number: u32) -> Result<ExternalTerminal> {
        self.terminals.as_mut().ok_or_else(|| Error::Image("it was already restored".into()))?.external(number)
    }

    /// Returns a handle of the auxiliary process with this PID in the job. Call this before [`Target::complete`].
    pub fn auxiliary(&mut self, pid: u32) -> Result<Auxiliary> {
        if pid <= checkpoint_model::job::INIT || i32::try_from(pid).is_err() {
            return Err(Error::Image(format!("{pid} is not the PID of an auxiliary process")));
        }
        self.control.watch(pid)
    }

    /// Restores all state other than memory contents, and leaves the processes stopped. The job's files must be final
    /// by now.
    pub fn restore(
        &mut self,
        mut image: TreeImage,
        externals: &mut dyn FnMut(ExternalKey) -> io::Result<OwnedFd>,
    ) -> Result<()> {
        self.fresh = None;
        let first = image.first()?;
        self.for_containers(Target::mount_container_roots)?;
        self.actions.complete(&mut image);
        self.sleepers.complete(&mut image, &mut self.stubs)?;
        early_threads::discard_mismatched(&mut self.stubs, &image)?;
        // The tmpfs files come first, because nested namespaces may bind-mount them.
        self.tmpfs.restore(&image.shm, &image.tmpfs)?;
        self.stubs.expect(&image.layout.namespaces);
        self.for_containers(|target| target.create_namespaces(&image.layout.namespaces))?;
        self.filler.map_deferred(&mut self.stubs).map_err(memory_error("mapping the job's files"))?;
        for (process, live) in alive(&image) {
            // execve(2) and reparenting reset the exit signal to SIGCHLD.
            let made = self.exit_signals.get(&process.process);
            if made.is_some_and(|made| ![libc::SIGCHLD, process.exit_signal].contains(made)) {
                return Err(Error::rejected(
                    process.process,
                    Cause::ChangedDuringCopy { attribute: ProcessAttribute::ExitSignal },
                ));
            }
            if self.stubs.contains(process.process) && !self.stubs.has_parent(process.process, process.parent)? {
                return Err(Error::rejected(
                    process.process,
                    Cause::ChangedDuringCopy { attribute: ProcessAttribute::Parent },
                ));
            }
            self.vdso_proxies.install(process, live, &mut self.stubs, &mut self.filler)?;
        }
        self.filler.finish(&mut self.stubs).map_err(memory_error("finishing the job's memory"))?;
        if let Some(redirects) = &self.redirects {
            redirects.install(&image, self.filler.current_layout(), &mut self.stubs)?;
        }
        self.register_missing_pages()?;
        self.settings.restore(self.stubs.inside.init, image.host.as_ref(), &image.sysctls, &image.network)?;
        sysv::restore(self.stubs.inside.init, &image.system_v)?;
        files::restore(&self.nested, &image.layout.namespaces, &image.memory_files)
            .map_err(|error| Error::system("restoring tmpfs files", error))?;
        self.create_exited(&image)?;
        self.set_sessions_and_groups(&image)?;
        // The job may have such a file open.
        self.cover_proc_files(&image)?;

        let mut descriptors = std::mem::take(&mut image.descriptors);
        let source_readiness = descriptors.readiness.take();
        // Zombies are included: another process may hold a pidfd for one.
        let listed = self.listed(&image)?;
        let job = Job { init: self.stubs.inside.init, processes: &listed };
        let loggers = checkpoint_descriptors::reconnect_loggers(&descriptors, &job, &mut self.stubs)?;
        let removed = checkpoint_descriptors::make_removed(&descriptors, self.stubs.inside.init)?;
        let namespaces = unshared::restore(&mut self.stubs, &image, &self.nested)?;
        restore::programs_and_directories(&mut self.stubs, &image, &removed, &self.early)?;
        let mut opened = match self.terminals.take() {
            Some(terminals) => terminals.restore(&image.processes, &descriptors, &mut self.stubs)?,
            None => return Err(Error::Image("it was already restored".into())),
        };

        opened.extend(exited::open(&descriptors, &image.processes, &mut self.stubs)?);
        let prepared = Prepared {
            early: std::mem::take(&mut self.early),
            opened,
            loggers,
            removed,
            namespaces,
            clock_offset_ns: self.stubs.inside.clock_offsets.monotonic_ns,
            spare: std::mem::take(&mut self.spare),
        };
        let mut restorer = Restorer::new(descriptors, &job, prepared)?;
        let filler = &self.filler;
        let mut objects = |device: (u32, u32), inode: u64| {
            filler.object(device, inode).and_then(|object| object.try_clone_to_owned().ok())
        };
        restorer.place(&mut self.stubs, externals, &mut objects)?;
        file_numbers::restore(&mut image, self.filler.current_layout(), &mut self.stubs)?;
        if let Some(source) = &source_readiness {
            readiness::verify(source, &readiness::read(&listed)?)?;
        }
        restorer.name_private_sockets(&self.tmpfs.given().map(|own| own.device).collect::<Vec<_>>())?;
        self.tmpfs.finish(&image.shm, &image.tmpfs)?;

        for (process, live) in alive(&image) {
            for adjustment in &live.semaphore_adjustments {
                semaphore_undo::restore(process.process, *adjustment, &mut self.stubs)?;
            }
            for ring in &live.aio_rings {
                aio::restore((process.process, self.stubs.get(process.process)?.pid), ring, &mut self.stubs)
                    .map_err(|error| Error::process(process.process, "restoring its AIO rings", error))?;
            }
        }
        restore::processes(&mut self.stubs, &image, &self.xstate_components, &self.nested)?;
        let number_for = |observer: u32, thread: u32| {
            let depth = image.layout.namespaces.member(observer).map_or(0, |member| member.levels.len());
            let mut threads = alive(&image).flat_map(|(_, live)| &live.threads);
            let numbers = threads.find(|image| image.thread == thread).map(|thread| thread.numbers.as_slice());
            let inner = depth.checked_sub(1).and_then(|index| numbers?.get(index).copied());
            inner.unwrap_or(thread)
        };
        self.cover_proc_files(&image)?;
        accounting::record(&self.stubs.inside, &image);
        restorer.open_threads(&mut self.stubs, number_for)?;
        self.exit_zombies_and_placeholders(&image)?;
        for (process, live) in alive(&image).filter(|(_, live)| !live.apparmor_labels.is_empty()) {
            restore::confine(&mut self.stubs, process.process, &live.apparmor_labels)?;
        }
        self.set_nested_last_pids(&image);
        self.set_last_pid(image.last_pid)?;
        self.ready = Some(Ready { image, first, restorer, is_complete: false });
        Ok(())
    }

    fn cover_proc_files(&mut self, image: &TreeImage) -> Result<()> {
        let Some(covers) = &mut self.covers else { return Ok(()) };
        let processes = Vec::from_iter(image.processes.iter().map(|process| process.process));
        covers.update(&processes, &mut self.stubs, (&image.layout.namespaces, &self.nested))
    }

    fn listed(&mut self, image: &TreeImage) -> Result<Vec<Process>> {
        let numbers = image.processes.iter().map(|process| process.process);
        numbers.map(|process| Ok(Process { process, pid: self.stubs.get(process)?.pid })).collect()
    }
}
