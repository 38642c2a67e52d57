//! The target side of a migration: creates stub processes, fills their memory, restores them and resumes them.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::OsStr;
use std::io;
use std::marker::PhantomData;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;

use sys::inject::SyscallBatch;
use sys::libc;
use sys::proc::Task;
use sys::process::XstateComponent;
use sys::ptrace::Stopped;

use crate::obstacles::cause::{Cause, ProcessAttribute};
use crate::preflight::admission::{self, MappedFiles};
use crate::process::fork_order::{self, Step, TreeEntry};

use crate::descriptors::{self, Early, Preview, Restorer, Scratches};
use crate::error::{Error, Result};
use crate::external::ExternalKey;
use crate::files::tmpfs;
use crate::image::{LiveProcess, ProcessImage, ProcessState, TreeImage, VERSION, VERSION_FIRST};
use crate::init::protocol::Root;
use crate::memory::Zombie;
use crate::memory::{Filler, Layout, ProcessLayout};
use crate::namespaces::nested::restore::CreatedNamespaces;
use crate::namespaces::nested::{self, Namespaces};
use crate::namespaces::settings;
use crate::namespaces::unshared;
use crate::preflight::offer::Offer;
use crate::process::early_threads;
use crate::process::exited;
use crate::process::restore::{self, alive};
use crate::process::stubs::{Stub, Stubs};
use crate::process::vdso_proxy::{self, VdsoProxies};
use crate::sandbox::INIT;
use crate::sandbox::{Control, Sandbox};
use crate::sysv;
use crate::terminals::Terminals;

/// A process tree that is being restored.
///
/// While the job still runs on the source, [`Target::layout`] and [`Target::pages`] build and fill its address spaces.
/// They must be called in the order in which the source called its [`crate::MemorySink`]. [`Target::restore`] restores
/// all other state, and [`Target::run`] resumes the job. Dropping a `Target` before that kills its processes and leaves
/// the sandbox empty.
#[derive(Debug)]
pub struct Target {
    control: Arc<Control>,
    stubs: Stubs,
    filler: Filler,
    /// The nested namespaces created so far.
    nested: CreatedNamespaces,
    /// The session of each process in the offer or in a layout.
    sessions: HashMap<u32, u32>,
    /// The exit signal that each stub was created with.
    exit_signals: HashMap<u32, i32>,
    /// File descriptors that were installed in stubs during pre-copy.
    early: Early,
    /// `/dev/shm` and each other tmpfs of the job's.
    tmpfs: tmpfs::restore::TargetTmpfs,
    /// The stubs that were created for [`Layout::zombies`].
    zombies: HashSet<u32>,
    expects_early_files: bool,
    expects_shared_memory: bool,
    /// `None` once [`Target::restore`] has consumed it.
    terminals: Option<Terminals>,
    mapped_files: MappedFiles,
    /// Files and trees that change until the restore.
    copied: Vec<PathBuf>,
    vdso_proxies: VdsoProxies,
    /// The XSAVE layout of the source's CPU.
    xstate_components: Vec<XstateComponent>,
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
        let mut filler = Filler::in_namespace_of(inside.init);
        let tmpfs = tmpfs::restore::TargetTmpfs::new(inside.init, &offer.tmpfs)?;
        tmpfs.roots()?.into_iter().for_each(|(device, root)| filler.know_memory_system(device, root));
        let mut copied: Vec<PathBuf> = tmpfs.given().map(|own| own.place.clone()).collect();
        if let Some(settled) = &offer.file_details.settled {
            filler.defer_all_but(settled.stable.iter().cloned().collect());
            copied.extend(settled.copied.iter().map(|path| PathBuf::from(OsStr::from_bytes(path))));
        }
        Ok(Target {
            control: sandbox.control(),
            filler,
            copied,
            terminals: Some(Terminals::of(inside.init)),
            stubs: Stubs::new(inside)?,
            nested: CreatedNamespaces::default(),
            sessions: offer.processes.iter().map(|summary| (summary.process, summary.session)).collect(),
            exit_signals: HashMap::new(),
            zombies: HashSet::new(),
            early: Early::default(),
            tmpfs,
            expects_early_files: offer.has_early_files,
            expects_shared_memory: offer.shares_memory,
            mapped_files,
            vdso_proxies: VdsoProxies::new(offer),
            xstate_components: offer.xstate_components.clone(),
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
        self.vdso_proxies.replace_in(&mut layout)?;
        self.mapped_files.prefer_files(&mut layout);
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
        let (early, waiting) = nested::paths::without_copied(&layout.namespaces, &self.copied);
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
        for system in nested::scan::in_memory(namespaces) {
            if let Some(root) = self.nested.system(system.device) {
                let root = root.try_clone_to_owned().map_err(memory_error("opening a tmpfs"))?;
                self.filler.know_memory_system(system.device, root);
            }
        }
        for process in self.stubs.numbers() {
            let mounts = namespaces.member(process).map_or(0, |member| member.mounts);
            if mounts != 0 && self.nested.mounts(mounts).is_none() {
                return Err(Error::Image(format!("process {process} is in an unknown mount namespace")));
            }
            self.stubs.join_mounts(process, self.nested.mounts(mounts))?;
        }
        Ok(())
    }

    /// Creates stubs for new processes, and new sessions for existing stubs.
    fn create_processes(&mut self, layout: &Layout) -> Result<()> {
        let mut wanted: Vec<TreeEntry> = Vec::with_capacity(layout.processes.len());
        for next in &layout.processes {
            let session = match next.session {
                // Older sources don't report sessions. Assume the last known one or the parent's; the image corrects a
                // wrong guess.
                0 => {
                    let known = self.sessions.get(&next.process).or_else(|| self.sessions.get(&next.parent));
                    known.copied().unwrap_or(next.process)
                }
                // The process may have called setsid(2) since the offer.
                reported => reported,
            };
            self.sessions.insert(next.process, session);
            wanted.push(TreeEntry { process: next.process, parent: next.parent, session });
        }
        for &Zombie { process, parent, session, .. } in &layout.zombies {
            // A PID can't be allocated while an existing session uses it as its ID.
            let is_taken = self.stubs.contains(process) || self.stubs.member_of(process).is_some();
            if !is_taken && layout.process(process).is_none() && (parent == INIT || layout.process(parent).is_some()) {
                self.zombies.insert(process);
                wanted.push(TreeEntry { process, parent, session });
            }
        }
        let of_zombies = layout.zombies.iter().map(|zombie| (zombie.process, zombie.exit_signal));
        let exit_signals: HashMap<u32, i32> = of_zombies.chain(layout.exit_signals.iter().copied()).collect();
        let steps = fork_order::plan(&wanted, |process| self.stubs.session_of(process));
        let terminals: BTreeMap<u32, u32> =
            layout.processes.iter().filter_map(|process| Some((process.process, process.terminal?))).collect();
        for step in steps {
            let process = match step {
                Step::Create(TreeEntry { process, parent, session }) => {
                    let exit_signal = exit_signals.get(&process).copied().unwrap_or(libc::SIGCHLD);
                    self.exit_signals.insert(process, exit_signal);
                    if layout.process(process).is_some_and(|next| next.begins_as_parent) {
                        self.stubs.create_copy(process, parent, session, exit_signal)?;
                    } else {
                        self.stubs.create(process, parent, session, exit_signal)?;
                    }
                    process
                }
                Step::Setsid(process) => {
                    self.lead_session(process)?;
                    process
                }
            };
            // Set the controlling terminal before forking children, which inherit it.
            if let Some(&number) = terminals.get(&process) {
                self.set_controlling_terminal(process, number)?;
            }
        }
        for next in layout.processes.iter().filter(|next| next.begins_as_parent) {
            if !self.stubs.get(next.process)?.is_copy {
                return Err(Error::Image(format!("process {} was created before its parent had memory", next.process)));
            }
        }
        // Existing stubs may have acquired a controlling terminal since the last layout.
        for (&process, &number) in &terminals {
            self.set_controlling_terminal(process, number)?;
        }
        Ok(())
    }

    /// Gives a process its controlling terminal, if it leads a session.
    fn set_controlling_terminal(&mut self, process: u32, number: u32) -> Result<()> {
        match &mut self.terminals {
            Some(terminals) if self.stubs.session_of(process) == Some(process) => {
                terminals.control(process, number, &mut self.stubs)
            }
            _ => Ok(()),
        }
    }

    /// Makes a stub a session leader, if it exists and isn't one yet.
    fn lead_session(&mut self, process: u32) -> Result<()> {
        if !self.stubs.contains(process) {
            return Ok(());
        }
        let stub = self.stubs.get(process)?;
        if stub.session != process {
            let mut batch = SyscallBatch::new();
            batch.require(libc::SYS_setsid, &[]);
            stub.run(&batch, "creating its session")?;
            stub.session = process;
            self.sessions.entry(process).and_modify(|session| *session = process);
        }
        Ok(())
    }

    /// Writes pages into a stub's memory.
    pub fn pages(&mut self, process: u32, address: u64, data: &[u8]) -> Result<()> {
        self.filler.pages(process, address, data).map_err(memory_error("writing the job's memory"))
    }

    /// Installs the caller's file descriptors, one per slot of the preview, at the fd numbers in the preview, and
    /// creates the epoll instances that watch them. They must be non-blocking. Descriptors that can't be installed are
    /// skipped: see [`Target::early_keys`].
    pub fn place_early(&mut self, preview: &Preview, descriptors: &[OwnedFd]) -> Result<()> {
        let process = preview.process;
        if !self.stubs.contains(process) {
            return Ok(());
        }
        if let Some(threads) = preview.threads.as_ref().filter(|_| !self.stubs.is_nested(process)) {
            let (pids, owner) = (Arc::clone(&self.stubs.inside.pids), self.stubs.inside.owner);
            early_threads::make(self.stubs.get(process)?, threads, &pids, owner)?;
        }
        let us = (self.stubs.get(process)?.pid, self.stubs.inside.owner);
        descriptors::place_early(&mut self.early, preview, descriptors, us, &mut self.stubs)
            .map_err(|error| Error::process(process, "installing file descriptors", error))
    }

    /// Whether the source supports [`crate::Source::share_memory`].
    pub fn expects_shared_memory(&self) -> bool {
        self.expects_shared_memory
    }

    /// Whether the source supports [`crate::Source::early_files`].
    pub fn expects_early_files(&self) -> bool {
        self.expects_early_files
    }

    /// Creates the tmpfs files in a message from [`crate::Source::early_files`].
    pub fn take_early_files(&mut self, message: &[u8]) -> Result<()> {
        self.tmpfs.take_early(message, |(device, inode)| self.filler.object(device, inode).is_some())
    }

    /// The file descriptors that are already installed, and that [`Target::restore`] therefore won't request.
    pub fn early_keys(&self) -> HashSet<ExternalKey> {
        self.early.slots.values().copied().collect()
    }

    /// Discards the descriptors from [`Target::place_early`] for which `is_kept` is false.
    pub fn keep_early(&mut self, is_kept: impl Fn(ExternalKey) -> bool) {
        self.early.slots.retain(|_, key| is_kept(*key));
    }

    /// Restores all state other than memory contents, and leaves the processes stopped. The job's files must be final
    /// by now.
    pub fn restore(
        &mut self,
        mut image: TreeImage,
        externals: &mut dyn FnMut(ExternalKey) -> io::Result<OwnedFd>,
    ) -> Result<()> {
        if !(VERSION_FIRST..=VERSION).contains(&image.version) {
            return Err(Error::Image(format!(
                "it has version {}, this release reads {VERSION_FIRST} to {VERSION}: run the same release on both nodes",
                image.version
            )));
        }
        let first = image.first()?;
        early_threads::discard_mismatched(&mut self.stubs, &image)?;
        // The tmpfs files come first, because nested namespaces may bind-mount them.
        self.tmpfs.restore(&image.shm, &image.tmpfs)?;
        self.stubs.expect(&image.layout.namespaces);
        self.create_namespaces(&image.layout.namespaces)?;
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
        settings::restore(self.stubs.inside.init, image.host.as_ref(), &image.settings)?;
        settings::restore_network(self.stubs.inside.init, &image.network)?;
        sysv::restore(self.stubs.inside.init, &image.system_v)?;
        nested::files::restore(&self.nested, &image.layout.namespaces, &image.memory_files)
            .map_err(|error| Error::system("restoring tmpfs files", error))?;
        self.create_exited(&image)?;
        self.set_sessions_and_groups(&image)?;

        let descriptors = std::mem::take(&mut image.descriptors);
        // Zombies are included: another process may hold a pidfd for one.
        let listed = self.listed(&image)?;
        let job = descriptors::Job { init: self.stubs.inside.init, processes: &listed };
        let loggers = descriptors::reconnect_loggers(&descriptors, &job, &mut self.stubs)?;
        let removed = descriptors::make_removed(&descriptors, self.stubs.inside.init)?;
        let namespaces = unshared::restore(&mut self.stubs, &image, &self.nested)?;
        restore::programs_and_directories(&mut self.stubs, &image, &removed)?;
        let mut opened = match self.terminals.take() {
            Some(terminals) => terminals.restore(&image.processes, &descriptors, &mut self.stubs)?,
            None => return Err(Error::Image("it was already restored".into())),
        };

        opened.extend(exited::open(&descriptors, &image.processes, &mut self.stubs)?);
        let restorer = Restorer::new(descriptors, &job)?.with_opened(opened).with_removed(removed);
        let restorer =
            restorer.with_namespaces(namespaces).with_clock_offset(self.stubs.inside.clock_offsets.monotonic_ns);
        let mut restorer = restorer.with_early(std::mem::take(&mut self.early)).with_loggers(loggers);
        let filler = &self.filler;
        let mut objects = |device: (u32, u32), inode: u64| {
            filler.object(device, inode).and_then(|object| object.try_clone_to_owned().ok())
        };
        restorer.place(&mut self.stubs, externals, &mut objects)?;
        restorer.name_private_sockets(&self.tmpfs.given().map(|own| own.device).collect::<Vec<_>>())?;
        self.tmpfs.finish(&image.shm, &image.tmpfs)?;

        restore::processes(&mut self.stubs, &image, &self.xstate_components, &self.nested)?;
        let number_for = |observer: u32, thread: u32| {
            let depth = image.layout.namespaces.member(observer).map_or(0, |member| member.levels.len());
            let mut threads = alive(&image).flat_map(|(_, live)| &live.threads);
            let numbers = threads.find(|image| image.thread == thread).map(|thread| thread.numbers.as_slice());
            let inner = depth.checked_sub(1).and_then(|index| numbers?.get(index).copied());
            inner.unwrap_or(thread)
        };
        restorer.open_threads(&mut self.stubs, number_for)?;
        self.exit_zombies_and_placeholders(&image)?;
        self.set_nested_last_pids(&image);
        self.set_last_pid(image.last_pid)?;
        self.ready = Some(Ready { image, first, restorer });
        Ok(())
    }

    fn listed(&mut self, image: &TreeImage) -> Result<Vec<descriptors::Process>> {
        let numbers = image.processes.iter().map(|process| process.process);
        numbers.map(|process| Ok(descriptors::Process { process, pid: self.stubs.get(process)?.pid })).collect()
    }

    /// Creates stubs for zombies, and placeholders for exited processes whose PIDs are still referenced.
    fn create_exited(&mut self, image: &TreeImage) -> Result<()> {
        for process in &image.processes {
            if self.stubs.contains(process.process) {
                continue;
            }
            if matches!(process.state, ProcessState::Alive(_)) {
                return Err(Error::Image(format!("process {} has no memory", process.process)));
            }
            // The process led a session when its stub was killed, and that session keeps its PID in use.
            if self.stubs.member_of(process.process).is_some() {
                return Err(Error::rejected(
                    process.process,
                    Cause::ChangedDuringCopy { attribute: ProcessAttribute::Session },
                ));
            }
            self.stubs.create(process.process, process.parent, process.session, process.exit_signal)?;
        }
        // Browser sandboxes chroot into the /proc directory of a process that then exits, to get an empty root.
        for process in &image.processes {
            let ProcessState::Alive(live) = &process.state else { continue };
            for path in [&live.root_directory, &live.directory] {
                let number = path.strip_prefix("/proc/").and_then(|rest| rest.split('/').next()?.parse().ok());
                if let Some(number) = number
                    && number > 1
                    && !self.stubs.contains(number)
                {
                    self.stubs.create(number, 1, number, 0)?;
                }
            }
        }
        // A process group outlives its leader, so a placeholder with the leader's PID recreates it. A session leader's
        // group needs no placeholder, because the session's members inherit it.
        for process in &image.processes {
            // All processes of a terminal's foreground group may have exited.
            let foreground = process.terminal.map_or(0, |terminal| terminal.foreground);
            if foreground > 1 && !self.stubs.contains(foreground) && self.stubs.member_of(foreground).is_none() {
                self.stubs.create(foreground, 1, process.session, 0)?;
            }
            if !self.stubs.contains(process.group) && self.stubs.member_of(process.group).is_none() {
                self.stubs.create(process.group, 1, process.session, 0)?;
            }
        }
        Ok(())
    }

    fn set_sessions_and_groups(&mut self, image: &TreeImage) -> Result<()> {
        for process in &image.processes {
            let stub = self.stubs.get(process.process)?;
            if stub.session == process.session {
                continue;
            }
            if process.session != process.process {
                return Err(Error::rejected(
                    process.process,
                    Cause::ChangedDuringCopy { attribute: ProcessAttribute::Session },
                ));
            }
            self.lead_session(process.process)?;
        }
        // Leaders come first: a group must exist before it can be joined.
        let foreground = |process: &ProcessImage| process.terminal.map_or(0, |terminal| terminal.foreground);
        let is_leader = |number: &u32| {
            let mut processes = image.processes.iter();
            let is_made = !processes.clone().any(|process| process.process == *number);
            processes.any(|process| process.group == *number || is_made && foreground(process) == *number)
        };
        let leaders = self.stubs.numbers().into_iter().filter(is_leader);
        for leader in leaders.collect::<Vec<_>>() {
            self.join_group(leader, leader)?;
        }
        for process in &image.processes {
            self.join_group(process.process, process.group)?;
        }
        Ok(())
    }

    fn join_group(&mut self, process: u32, group: u32) -> Result<()> {
        let number = self.stubs.number_for(process, group);
        if self.group_of(process)? == group {
            return Ok(());
        }
        let mut batch = SyscallBatch::new();
        if number == 0 {
            return Err(Error::rejected(process, Cause::ChangedDuringCopy { attribute: ProcessAttribute::Group }));
        }
        batch.require(libc::SYS_setpgid, &[0.into(), number.into()]);
        self.stubs.get(process)?.run(&batch, "joining its process group")?;
        Ok(())
    }

    fn group_of(&mut self, process: u32) -> Result<u32> {
        let outside = sys::process::group(self.stubs.get(process)?.pid);
        let inside = &self.stubs.inside;
        // Only /proc can translate the ID of a group whose leader has exited.
        let group = outside.and_then(|group| inside.pids.inside(group));
        let group = group.or_else(|_| inside.proc.stat(Task::Process(process)).map(|stat| stat.group));
        group.map_err(|error| Error::process(process, "reading its stat", error))
    }

    /// Turns the stubs of zombies into zombies, and kills the placeholders.
    fn exit_zombies_and_placeholders(&mut self, image: &TreeImage) -> Result<()> {
        // Children exit first, or they would be reparented.
        for process in image.processes.iter().rev() {
            if let ProcessState::Zombie { status } = process.state
                && let Some(stub) = self.stubs.remove(process.process)
            {
                restore::end(stub, &process.name, status)?;
            }
        }
        for process in self.stubs.numbers() {
            if !image.processes.iter().any(|wanted| wanted.process == process) {
                self.stubs.kill(process);
            }
        }
        Ok(())
    }

    /// Sets `ns_last_pid` of each nested PID namespace to the highest ID in use there.
    fn set_nested_last_pids(&self, image: &TreeImage) {
        let mut last: HashMap<u64, u32> = HashMap::new();
        for member in &image.layout.namespaces.members {
            let process = image.processes.iter().find(|process| process.process == member.process);
            let threads = process.map_or([].as_slice(), |process| match &process.state {
                ProcessState::Alive(live) => live.threads.as_slice(),
                ProcessState::Zombie { .. } => &[],
            });
            for (index, level) in member.levels.iter().enumerate() {
                let numbers = threads.iter().filter_map(|thread| thread.numbers.get(index).copied());
                let highest = numbers.fold(level.number, u32::max);
                last.entry(level.namespace).and_modify(|last| *last = highest.max(*last)).or_insert(highest);
            }
        }
        // Outer namespaces come last: allocating a PID in an inner one also allocates one in each ancestor.
        let depth = |namespace: u64| {
            let levels = image.layout.namespaces.members.iter().map(|member| &member.levels);
            levels.filter_map(|levels| levels.iter().position(|level| level.namespace == namespace)).next()
        };
        let mut last: Vec<(u64, u32)> = last.into_iter().collect();
        last.sort_by_key(|(namespace, _)| std::cmp::Reverse(depth(*namespace)));
        for (namespace, number) in last {
            let opened = self.stubs.pid_namespace(namespace);
            // This fails if the namespace's init has exited, but then no further PID can be allocated.
            if let Err(error) =
                opened.and_then(|namespace| sys::namespaces::helper_process::set_last_pid(namespace.as_fd(), number))
            {
                tracing::debug!(%error, "failed to set ns_last_pid of a nested PID namespace");
            }
        }
    }

    /// Sets `ns_last_pid`, so that PID allocation continues where it stopped on the source.
    fn set_last_pid(&mut self, last: u32) -> Result<()> {
        let mut batch = SyscallBatch::new();
        let path = batch.string(b"/proc/sys/kernel/ns_last_pid");
        let flags = libc::O_WRONLY | libc::O_CLOEXEC;
        let file = batch.syscall(libc::SYS_openat, &[libc::AT_FDCWD.into(), path.into(), flags.into()]);
        let text = last.to_string();
        let place = batch.data(text.as_bytes());
        batch.syscall(libc::SYS_write, &[file.into(), place.into(), text.len().into()]);
        batch.syscall(libc::SYS_close, &[file.into()]);
        self.stubs.run_on_init(&batch)
    }

    /// Calls [`Target::complete`] and resumes the job.
    pub fn run(self) -> Result<()> {
        self.complete()?.run()
    }

    /// Performs the last steps of the restore. On failure the processes are killed before any of the job's code has
    /// run.
    pub fn complete(mut self) -> Result<CompleteTree> {
        let Some(Ready { image, first, mut restorer }) = self.ready.take() else {
            return Err(Error::Image("it wasn't restored".into()));
        };
        let socket_names = restorer.finish_revocably(&mut self.stubs)?;
        // Children come first, because a parent has to consume a stopped child's notification. Processes between two
        // stopped ones form a batch.
        let mut living: Vec<_> = alive(&image).collect();
        living.reverse();
        for some in living.split_inclusive(|(_, live)| live.stopped_by.is_some()) {
            self.complete_processes(&image, some)?;
        }
        self.control.adopt(first)?;
        Ok(CompleteTree { target: self, image, socket_names })
    }
}

/// A fully restored process tree that is ready to resume. Dropping it kills the processes.
#[derive(Debug)]
pub struct CompleteTree {
    target: Target,
    image: TreeImage,
    /// Unix socket paths taken over from the source, which needs them back if the job never runs on the target.
    socket_names: Scratches,
}

impl CompleteTree {
    /// Resumes the job.
    pub fn run(self) -> Result<()> {
        let CompleteTree { mut target, image, mut socket_names } = self;
        socket_names.keep();
        // Threads in a futex wait are resumed last: they are idle until woken, and there may be thousands.
        let (mut first, mut waiting) = (Vec::new(), Vec::new());
        let waits = |thread: &mut Stopped| thread.registers().is_ok_and(|all| all.call() == Some(libc::SYS_futex));
        for (process, _) in alive(&image) {
            let Some(Stub { process, mut leader, threads, .. }) = target.stubs.remove(process.process) else {
                continue;
            };
            // The main thread is resumed before or after all others: if they exit the process, it can only be reaped
            // last.
            let at = if waits(&mut leader) { threads.len() } else { 0 };
            let mut threads = Vec::from_iter(threads.into_values());
            threads.insert(at, leader);
            for mut thread in threads {
                if waits(&mut thread) { &mut waiting } else { &mut first }.push((process, thread));
            }
        }
        for (process, thread) in first.into_iter().chain(waiting) {
            // ESRCH is ignored: a thread that was already resumed may have killed this one.
            if let Err(error) = thread.release()
                && error.raw_os_error() != Some(libc::ESRCH)
            {
                return Err(Error::process(process, "resuming it", error));
            }
        }
        target.stubs.release_init()?;
        target.control.adopted()
    }
}

impl Target {
    /// Prepares processes to resume, and stops those again that a signal had stopped on the source.
    fn complete_processes(&mut self, image: &TreeImage, processes: &[(&ProcessImage, &LiveProcess)]) -> Result<()> {
        let numbered: Vec<_> = processes.iter().map(|(process, live)| (process.process, *live)).collect();
        restore::start_clocks(&mut self.stubs, &numbered, image.clocks)?;
        let inside = self.stubs.inside.clone();
        for &(process, live) in &numbered {
            let stub = self.stubs.get(process)?;
            if image.layout.process(process).is_some_and(|layout| !vdso_proxy::uses_vdso(layout, live)) {
                stub.remove_kernel_areas()?;
            }
            if live.first_thread_ended {
                stub.exit_main_thread(&inside.proc)?;
            }
        }
        self.stubs.remove_regions(&Vec::from_iter(numbered.iter().map(|(process, _)| *process)))?;
        for &(process, live) in processes {
            match live.stopped_by {
                Some(_) if live.stop_seen => self.stop_without_notification(process)?,
                Some(signal) => sys::process::kill(self.stubs.get(process.process)?.pid, signal)
                    .map_err(|error| Error::process(process.process, "stopping it again", error))?,
                None => {}
            }
        }
        Ok(())
    }

    /// Stops a process and consumes the notification in its parent, which had already collected it on the source.
    fn stop_without_notification(&mut self, image: &ProcessImage) -> Result<()> {
        let number = self.stubs.number_for(image.parent, image.process);
        let stub = self.stubs.get(image.process)?;
        let failed = |error| Error::process(image.process, "stopping it again", error);
        let mut threads: Vec<_> = std::iter::once(&mut stub.leader).chain(stub.threads.values_mut()).collect();
        threads.iter_mut().try_for_each(|thread| thread.settle()).map_err(failed)?;
        sys::process::kill(stub.pid, libc::SIGSTOP).map_err(failed)?;
        threads.iter_mut().try_for_each(|thread| thread.enter_group_stop()).map_err(failed)?;
        if self.stubs.contains(image.parent) {
            let mut batch = SyscallBatch::new();
            let options = libc::WSTOPPED | libc::WNOHANG;
            batch.syscall(libc::SYS_waitid, &[libc::P_PID.into(), number.into(), 0.into(), options.into(), 0.into()]);
            // The SIGCHLD is discarded with the other signals that the restore caused.
            self.stubs.get(image.parent)?.run(&batch, "collecting the stop of a child")?;
        }
        Ok(())
    }
}
