//! Stubs: empty processes on the target, into which images are restored.
//!
//! A stub is a child of init or of another stub, created with the PID that it has to have. Its only mapping is the
//! region for injected syscalls, and its only open file is the [inbox](checkpoint_sandbox::inbox), from which it gets
//! file descriptors. All stubs are traced and stopped. A process inherits its creator's session and can leave it only
//! for a new one, so each stub is forked by a process in the right session.

mod stub;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::time::Duration;

use checkpoint_descriptors::job::SyscallInjector;
use checkpoint_memory::{Argument, Batch};
use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::layout::{Area, Backing, KernelArea, ProcessLayout};
use checkpoint_model::image::namespaces::{Level, Namespaces};
use checkpoint_model::image::{Credentials, Filter, Rseq, SignalAction};
use checkpoint_model::job::{INIT, REGION_AT};
use checkpoint_model::obstacles::cause::{Cause, ProcessAttribute};
use checkpoint_sandbox::namespaces::restore::Mounts;
use checkpoint_sandbox::view::SandboxView;
use rustc_hash::FxHashSet;
use sys::inject::{Region, Results, Slot, SyscallBatch};
use sys::proc::Task;
use sys::process::clone::CloneArguments;
use sys::ptrace::{Seized, Stopped};
use sys::{Pid, libc};

/// The PID of a PID namespace's init, whose exit kills all other processes in that namespace.
pub(crate) const NAMESPACE_INIT: u32 = 1;
/// How long a new process may take to reach its first ptrace stop.
pub(crate) const FIRST_STOP_TIMEOUT: Duration = Duration::from_secs(5);
const ARCH_MAP_VDSO_64: i32 = 0x2003;

/// A process that is being restored.
#[derive(Debug)]
pub(crate) struct Stub {
    pub process: u32,
    /// Its parent, or the process that will adopt it.
    parent: u32,
    pub pid: Pid,
    pub session: u32,
    /// It inherited its parent's memory.
    pub is_copy: bool,
    /// Its signal actions; empty while it has inherited ones.
    pub actions: Vec<SignalAction>,
    pub leader: Stopped,
    pub region: Region,
    /// Whether `region` is still mapped.
    has_region: bool,
    /// The other threads, by TID in the job.
    pub threads: BTreeMap<u32, Stopped>,
    /// The threads that were created during pre-copy.
    pub early_threads: EarlyThreads,
    /// The seccomp filter that it got during pre-copy, or has inherited from such a stub.
    pub filter: Option<Filter>,
    /// The current address ranges of vvar and vDSO, the vDSO last.
    kernel: Vec<(u64, u64)>,
    /// The nested PID namespaces that it is in, with its PID in each.
    pub levels: Vec<Level>,
    /// The mount namespace that it is in ([`Mounts::number`]); 0 for the job's.
    mounts: u32,
}

/// The threads of a stub that were created during pre-copy.
#[derive(Debug, Default)]
pub(crate) struct EarlyThreads {
    /// The threads whose credentials are already set: by TID, the TIDs in nested PID namespaces.
    pub numbers: HashMap<u32, Vec<u32>>,
    pub credentials: Credentials,
    /// The registrations for membarrier(2) that preceded them.
    pub memory_barriers: u64,
    /// The threads that are restored completely, each with its rseq area and the content that this had before.
    pub restored: BTreeMap<u32, Option<(Rseq, Vec<u8>)>>,
    /// Their TIDs, by the address of that area.
    pub by_rseq: BTreeMap<u64, u32>,
}

impl EarlyThreads {
    /// Whether a thread's credentials are already set.
    pub fn contains(&self, thread: u32) -> bool {
        self.numbers.contains_key(&thread)
    }
}

/// All stubs of a job, and the stopped init that forks the topmost ones.
#[derive(Debug)]
pub(crate) struct Stubs {
    pub inside: SandboxView,
    init: Option<(Stopped, Region)>,
    stubs: BTreeMap<u32, Stub>,
    /// The nested namespaces that processes have to be created in.
    nested: Namespaces,
    /// The nested PID namespaces created so far, by their inodes on the source.
    pid_namespaces: HashMap<u64, OwnedFd>,
    /// Each [`ProcessLayout::parent_thread`] that isn't empty, by PID and parent.
    parent_threads: HashMap<(u32, u32), Vec<u32>>,
}

fn step(process: u32, what: &'static str) -> impl Fn(io::Error) -> Error {
    move |error| Error::process(process, what, error)
}

impl Stubs {
    /// Stops init and prepares it to fork stubs.
    pub fn new(inside: SandboxView) -> Result<Stubs> {
        let failed = |error| Error::system("stopping init", error);
        let seized = Seized::new(inside.init).map_err(failed)?;
        seized.interrupt().map_err(failed)?;
        let mut init = seized.wait_stop(FIRST_STOP_TIMEOUT).map_err(failed)?.ok_or(Error::Gone)?;
        let region = Region::install(&mut init, REGION_AT, false).map_err(failed)?;
        Ok(Stubs {
            inside,
            init: Some((init, region)),
            stubs: BTreeMap::new(),
            nested: Namespaces::default(),
            pid_namespaces: HashMap::new(),
            parent_threads: HashMap::new(),
        })
    }

    /// Whether a process is in a nested namespace.
    pub fn is_nested(&self, process: u32) -> bool {
        self.nested.member(process).is_some()
    }

    /// Sets the nested namespaces that later stubs are created in.
    pub fn expect(&mut self, nested: &Namespaces) {
        if self.nested != *nested {
            self.nested = nested.clone();
        }
    }

    /// Sets the threads that fork later stubs.
    pub fn expect_parent_threads(&mut self, processes: &[ProcessLayout]) {
        let forked = processes.iter().filter(|next| !next.parent_thread.is_empty());
        self.parent_threads = forked.map(|next| ((next.process, next.parent), next.parent_thread.clone())).collect();
    }

    /// Opens a PID namespace by its inode on the source; 0 is the job's.
    pub fn pid_namespace(&self, inode: u64) -> io::Result<OwnedFd> {
        match self.pid_namespaces.get(&inode) {
            Some(namespace) => namespace.try_clone(),
            None if inode == 0 => File::open(format!("/proc/{}/ns/pid", self.inside.init)).map(OwnedFd::from),
            None => Err(io::Error::new(io::ErrorKind::NotFound, "the PID namespace has no process")),
        }
    }

    /// The PID of `process` in the PID namespace of `observer`; 0 if it isn't visible there.
    pub fn number_for(&self, observer: u32, process: u32) -> u32 {
        let levels = |process: u32| self.stubs.get(&process).map(|stub| stub.levels.as_slice()).unwrap_or_default();
        let Some(Level { namespace, .. }) = levels(observer).last() else { return process };
        let seen = levels(process).iter().find(|level| level.namespace == *namespace);
        seen.map_or(0, |level| level.number)
    }

    /// Moves stubs into nested mount namespaces, or into the job's for `None`. This resets their roots and working
    /// directories.
    pub fn join_mounts(&mut self, wanted: Vec<(u32, Option<Mounts<'_>>)>) -> Result<()> {
        let failed = |error| Error::system("opening the job's mount namespace", error);
        let jobs = File::open(format!("/proc/{}/ns/mnt", self.inside.init)).map_err(failed)?;
        let mut joining: BTreeMap<u32, (BorrowedFd<'_>, Vec<u32>)> = BTreeMap::new();
        for (process, mounts) in wanted {
            let (stub, Mounts { file, number }) =
                (self.get(process)?, mounts.unwrap_or(Mounts { file: jobs.as_fd(), number: 0 }));
            if std::mem::replace(&mut stub.mounts, number) != number {
                // Only a single-threaded process can change its mount namespace.
                stub.end_threads(|_| false)?;
                joining.entry(number).or_insert((file, Vec::new())).1.push(process);
            }
        }
        let what = "joining a mount namespace";
        let mut batches = Vec::new();
        for (namespace, processes) in joining.into_values() {
            let offer =
                self.inside.inbox.offer(&[namespace.as_raw_fd()]).map_err(|error| Error::system(what, error))?;
            let mut batch = SyscallBatch::new();
            let receipt = offer.accept(&mut batch);
            let results =
                self.run_each(&Vec::from_iter(processes.iter().map(|process| (*process, batch.clone()))), what)?;
            for (process, results) in processes.into_iter().zip(results) {
                batches
                    .push((process, setns(receipt.number(&results).map_err(step(process, what))?, libc::CLONE_NEWNS)));
            }
        }
        self.run_each(&batches, what).map(drop)
    }

    /// Has a stub call setns(2). For a PID namespace this affects only its future children.
    pub fn join(&mut self, process: u32, namespace: BorrowedFd<'_>, kind: i32, what: &'static str) -> Result<()> {
        let offer = self.inside.inbox.offer(&[namespace.as_raw_fd()]).map_err(step(process, what))?;
        let mut run = |batch: &SyscallBatch| match process {
            INIT => self.run_on_init(batch),
            _ => self.get(process)?.run(batch, what),
        };
        let mut batch = SyscallBatch::new();
        let receipt = offer.accept(&mut batch);
        let number = receipt.number(&run(&batch)?).map_err(step(process, what))?;
        run(&setns(number, kind)).map(drop)
    }

    pub fn get(&mut self, process: u32) -> Result<&mut Stub> {
        self.stubs.get_mut(&process).ok_or_else(|| Error::Image(format!("process {process} is in no memory layout")))
    }

    pub fn contains(&self, process: u32) -> bool {
        self.stubs.contains_key(&process)
    }

    /// All PIDs, in an order in which the stubs can be killed: the init of a PID namespace follows its other processes.
    pub fn numbers(&self) -> Vec<u32> {
        let mut numbers: Vec<u32> = self.stubs.keys().copied().collect();
        numbers.sort_by_key(|number| self.stubs.get(number).map_or(0, Stub::kill_rank));
        numbers
    }

    pub fn remove(&mut self, process: u32) -> Option<Stub> {
        self.stubs.remove(&process)
    }

    /// Creates a stub without memory, with this PID, parent and session. The parent must exist.
    pub fn create(&mut self, process: u32, parent: u32, session: u32, exit_signal: i32) -> Result<()> {
        if session == process || self.session_of(parent) == Some(session) {
            return self.create_by(parent, process, parent, session, exit_signal, false);
        }
        // The process is in another session than its parent, so it was adopted. A member of the session forks it
        // through a helper, whose exit reparents it.
        let member = match self.member_below(parent, session) {
            Some(member) => member,
            None if self.contains(session) || self.member_of(session).is_some() => {
                return Err(Error::rejected(
                    process,
                    Cause::ChangedDuringCopy { attribute: ProcessAttribute::Session },
                ));
            }
            None => {
                self.create(session, parent, session, 0)?;
                session
            }
        };
        let helper = self.unused();
        self.create_by(member, helper, member, session, 0, false)?;
        self.create_by(helper, process, parent, session, exit_signal, false)?;
        self.set_subreaper(parent, true)?;
        self.kill(helper);
        self.set_subreaper(parent, false)
    }

    /// Like [`Stubs::create`], but the stub inherits its parent's memory. It must be in its parent's session or lead
    /// its own.
    pub fn create_copy(&mut self, process: u32, parent: u32, session: u32, exit_signal: i32) -> Result<()> {
        if session != process && self.session_of(parent) != Some(session) {
            return Err(Error::Image(format!(
                "process {process} inherits its parent's memory but is in another session"
            )));
        }
        self.create_by(parent, process, parent, session, exit_signal, true)
    }

    /// Has `creator` fork a stub, which inherits the creator's session unless it leads its own.
    fn create_by(
        &mut self,
        creator: u32,
        process: u32,
        parent: u32,
        session: u32,
        exit_signal: i32,
        keeps_memory: bool,
    ) -> Result<()> {
        let levels = self.levels_of(process, creator);
        let child = self.fork(process, creator, u64::from(exit_signal.unsigned_abs()), &levels)?;
        let mounts = self.stubs.get(&creator).map_or(0, |creator| creator.mounts);
        let mut stub = Stub {
            levels,
            mounts,
            process,
            parent,
            pid: child.thread(),
            session,
            is_copy: keeps_memory,
            actions: Vec::new(),
            leader: child,
            region: self.region_of(creator)?,
            has_region: true,
            threads: BTreeMap::new(),
            early_threads: EarlyThreads::default(),
            filter: self.stubs.get(&creator).and_then(|creator| creator.filter.clone()),
            kernel: self
                .stubs
                .get(&creator)
                .filter(|_| keeps_memory)
                .map(|stub| stub.kernel.clone())
                .unwrap_or_default(),
        };
        stub.drop_inherited_state(self.inside.inbox.number, session == process, keeps_memory)?;
        self.stubs.insert(process, stub);
        Ok(())
    }

    /// Sets whether a process is a child subreaper, which adopts its orphaned descendants.
    fn set_subreaper(&mut self, process: u32, adopts: bool) -> Result<()> {
        if process == INIT {
            return Ok(());
        }
        let mut batch = SyscallBatch::new();
        batch.require(libc::SYS_prctl, &[libc::PR_SET_CHILD_SUBREAPER.into(), u64::from(adopts).into()]);
        self.get(process)?.run(&batch, "adopting a process")?;
        Ok(())
    }

    /// Finds a free PID for a temporary process.
    pub fn unused(&self) -> u32 {
        (2..30_000).rev().find(|number| self.is_free(*number)).unwrap_or(30_000)
    }

    /// Returns this PID if it is free, and otherwise another free one.
    pub fn free_or_unused(&self, number: u32) -> u32 {
        if number > INIT && self.is_free(number) { number } else { self.unused() }
    }

    fn is_free(&self, number: u32) -> bool {
        let uses_it = |stub: &Stub| stub.session == number || stub.threads.contains_key(&number);
        !self.contains(number) && !self.is_nested(number) && !self.stubs.values().any(uses_it)
    }

    /// Finds any member of a session. While one exists, the exited leader's PID can't be reused.
    pub fn member_of(&self, session: u32) -> Option<u32> {
        self.stubs.values().find(|stub| stub.session == session).map(|stub| stub.process)
    }

    /// Finds a member of a session whose orphans `ancestor` can adopt: a descendant or, for the init of a PID namespace,
    /// any process in it.
    fn member_below(&self, ancestor: u32, session: u32) -> Option<u32> {
        let level = self.stubs.get(&ancestor).and_then(|stub| stub.levels.last());
        let led = level.filter(|level| level.number == NAMESPACE_INIT).map(|level| level.namespace);
        let descends = |stub: &&Stub| {
            if led.is_some() && stub.levels.last().map(|level| level.namespace) == led {
                return true;
            }
            let mut parent = stub.parent;
            while parent != ancestor && parent != INIT {
                match self.stubs.get(&parent) {
                    Some(stub) => parent = stub.parent,
                    None => break,
                }
            }
            parent == ancestor
        };
        self.stubs.values().filter(|stub| stub.session == session).find(descends).map(|stub| stub.process)
    }

    /// The session of a stub, if the stub exists.
    pub fn session_of(&self, process: u32) -> Option<u32> {
        self.stubs.get(&process).map(|stub| stub.session)
    }

    fn region_of(&self, process: u32) -> Result<Region> {
        let init = self.init.as_ref().filter(|_| process == INIT).map(|(_, region)| *region);
        init.or_else(|| self.stubs.get(&process).map(|stub| stub.region))
            .ok_or_else(|| Error::Image(format!("parent process {process} is missing")))
    }

    /// The nested PID namespaces of a new stub. A placeholder or helper is created in its creator's namespaces.
    fn levels_of(&self, process: u32, creator: u32) -> Vec<Level> {
        if let Some(member) = self.nested.member(process) {
            return member.levels.clone();
        }
        let inherited = self.stubs.get(&creator).map(|stub| stub.levels.as_slice()).unwrap_or_default();
        let known = self.nested.members.iter().map(|member| member.levels.as_slice());
        let taken: Vec<Level> =
            known.chain(self.stubs.values().map(|stub| stub.levels.as_slice())).flatten().copied().collect();
        let unused = |namespace: u64| {
            let is_free = |number: &u32| !taken.contains(&Level { namespace, number: *number });
            Level { namespace, number: (2..30_000).rev().find(is_free).unwrap_or(30_000) }
        };
        inherited.iter().map(|level| unused(level.namespace)).collect()
    }

    /// Moves a stub into a process group that its next child can only inherit, because the child's PID namespace can't
    /// see that group.
    fn enter_group(&mut self, process: u32, group: u32) -> Result<()> {
        let stat = |process: u32| self.inside.proc.stat(Task::Process(process));
        let is_in = |process: u32| stat(process).is_ok_and(|stat| stat.group == group);
        if process == INIT || is_in(process) {
            return Ok(());
        }
        if group != process && self.contains(group) && !is_in(group) {
            let mut batch = SyscallBatch::new();
            batch.syscall(libc::SYS_setpgid, &[0.into(), 0.into()]);
            self.get(group)?.run(&batch, "creating its process group")?;
        }
        let number = if group == process { 0 } else { self.number_for(process, group) };
        let mut batch = SyscallBatch::new();
        // A failure is detected later, when the groups are compared with the image.
        batch.syscall(libc::SYS_setpgid, &[0.into(), number.into()]);
        self.get(process)?.run(&batch, "joining a process group")?;
        Ok(())
    }

    fn fork(&mut self, process: u32, creator: u32, exit_signal: u64, levels: &[Level]) -> Result<Stopped> {
        let namespace_of = |levels: &[Level]| levels.last().map_or(0, |level| level.namespace);
        let current = self.stubs.get(&creator).map_or(0, |creator| namespace_of(&creator.levels));
        let wanted = namespace_of(levels);
        let is_new = wanted != current && !self.pid_namespaces.contains_key(&wanted);
        let failed = |error| Error::process(process, "creating its PID namespace", error);
        if wanted != current {
            if let Some(group) = self.nested.member(process).and_then(|member| member.outer_group) {
                self.enter_group(creator, group)?;
            }
            if !is_new {
                let namespace = self.pid_namespace(wanted).map_err(failed)?;
                self.join(creator, namespace.as_fd(), libc::CLONE_NEWPID, "entering a PID namespace")?;
            }
        }
        let flags = if is_new { u64::from(libc::CLONE_NEWPID.unsigned_abs()) } else { 0 };
        let numbers: Vec<u32> = std::iter::once(process).chain(levels.iter().map(|level| level.number)).collect();
        // Only the main thread has entered an existing namespace.
        let thread = if wanted == current || is_new { self.parent_thread(process, creator)? } else { creator };
        let arguments = CloneArguments { exit_signal, flags, ..CloneArguments::default() };
        let child = self.clone_from((creator, thread), arguments, &numbers);
        if wanted != current && !is_new {
            let namespace = self.pid_namespace(current).map_err(failed)?;
            self.join(creator, namespace.as_fd(), libc::CLONE_NEWPID, "leaving a PID namespace")?;
        }
        let child = child?;
        if is_new {
            let namespace = File::open(format!("/proc/{}/ns/pid", child.thread())).map_err(failed)?;
            self.pid_namespaces.insert(wanted, namespace.into());
        }
        Ok(child)
    }

    /// The TID of the thread of `creator` that has to fork a process. It is created if necessary.
    fn parent_thread(&mut self, process: u32, creator: u32) -> Result<u32> {
        let (Some(numbers @ [thread, ..]), Some(stub)) =
            (self.parent_threads.get(&(process, creator)).map(Vec::as_slice), self.stubs.get_mut(&creator))
        else {
            return Ok(creator);
        };
        if stub.early_threads.contains(*thread) {
            // It has dropped the privileges for choosing a PID.
            stub.end_threads(|other| other != *thread)?;
        }
        if !stub.threads.contains_key(thread)
            && let Err(error) = stub.make_threads(&[numbers.to_vec()], &self.inside.pids)
        {
            // The stub of a process that has exited may still have the TID.
            tracing::debug!(process, thread, %error, "failed to create the thread that forked a process");
        }
        Ok(*thread)
    }

    fn clone_from(
        &mut self,
        (creator, thread): (u32, u32),
        arguments: CloneArguments,
        numbers: &[u32],
    ) -> Result<Stopped> {
        let process = numbers.first().copied().unwrap_or_default();
        // A pre-created thread may have exited on the source, and its TID may have been reused for this process.
        if let Some(stub) = self.stubs.values_mut().find(|stub| stub.threads.contains_key(&process)) {
            stub.end_threads(|thread| thread != process)?;
        }
        let region = self.region_of(creator)?;
        let thread = match (&mut self.init, creator) {
            (Some((init, _)), INIT) => init,
            _ => self.get(creator)?.thread(thread),
        };
        let mut batch = SyscallBatch::new();
        clone(&mut batch, arguments, numbers);
        batch.run(thread, region).map_err(|error| Error::process(process, "creating the process", error))?;
        let child = thread.take_children().pop().ok_or(Error::Gone)?;
        Seized::auto_attached(child)
            .wait_stop(FIRST_STOP_TIMEOUT)
            .map_err(step(process, "waiting for the new process"))?
            .ok_or(Error::Gone)
    }

    /// Kills and reaps a stub.
    pub fn kill(&mut self, process: u32) {
        let parent = self.inside.proc.stat(Task::Process(process)).map(|stat| stat.parent).unwrap_or(INIT);
        let number = self.number_for(parent, process);
        let Some(stub) = self.stubs.remove(&process) else { return };
        stub.kill();
        self.reap(parent, number);
    }

    /// Kills stubs, and has their orphans adopted according to `parents`, a list of (process, parent).
    pub fn kill_all(&mut self, processes: &[u32], parents: &[(u32, u32)]) -> Result<()> {
        let has_changed =
            |(process, parent): &&(u32, u32)| self.stubs.get(process).is_some_and(|stub| stub.parent != *parent);
        let orphans: Vec<(u32, u32)> = parents.iter().filter(has_changed).copied().collect();
        let is_staying = |parent: &u32| self.contains(*parent) && !processes.contains(parent);
        let reapers: HashSet<u32> = orphans.iter().map(|(_, parent)| *parent).filter(is_staying).collect();
        reapers.iter().try_for_each(|reaper| self.set_subreaper(*reaper, true))?;
        for process in processes {
            self.kill(*process);
        }
        reapers.iter().try_for_each(|reaper| self.set_subreaper(*reaper, false))
    }

    /// Whether a process has this parent.
    pub fn has_parent(&mut self, process: u32, parent: u32) -> Result<bool> {
        if self.get(process)?.parent != parent {
            let stat = self.inside.proc.stat(Task::Process(process)).map_err(step(process, "reading its stat"))?;
            self.get(process)?.parent = stat.parent;
        }
        Ok(self.get(process)?.parent == parent)
    }

    /// Has a parent reap the child that it sees as PID `number`. Init is stopped and won't do so, and the PID may be
    /// needed again.
    pub fn reap(&mut self, parent: u32, number: u32) {
        let mut batch = SyscallBatch::new();
        let options = libc::WNOHANG | libc::__WALL;
        batch.syscall(libc::SYS_wait4, &[number.into(), 0.into(), options.into()]);
        match self.stubs.get_mut(&parent) {
            Some(parent) => drop(batch.run(&mut parent.leader, parent.region)),
            None => drop(self.run_on_init(&batch)),
        }
    }

    /// Unmaps the stub's vDSO and relocates its injection region if they conflict with the layout's mappings.
    pub fn make_room(&mut self, next: &ProcessLayout) -> Result<()> {
        let stub = self.get(next.process)?;
        let wanted = kernel_areas(next);
        // If the layout has no vDSO, the stub's may stay wherever it doesn't overlap.
        let conflicts = match wanted.as_slice() {
            [] => stub.kernel.iter().any(|span| next.areas.iter().any(|area| overlaps(*span, (area.start, area.end)))),
            wanted => stub.kernel != wanted,
        };
        if conflicts {
            let mut batch = SyscallBatch::new();
            for (start, end) in std::mem::take(&mut stub.kernel) {
                batch.require(libc::SYS_munmap, &[start.into(), (end - start).into()]);
            }
            stub.run(&batch, "moving the vdso")?;
        }
        stub.relocate_region(&next.areas)
    }

    /// Maps vvar and vDSO at the layout's addresses.
    pub fn place_kernel_areas(&mut self, next: &ProcessLayout) -> Result<()> {
        let stub = self.get(next.process)?;
        let wanted = kernel_areas(next);
        let start = match wanted.first() {
            Some(_) if stub.kernel == wanted => return Ok(()),
            None if !stub.kernel.is_empty() => return Ok(()),
            Some((start, _)) => *start,
            None => stub.room_for_vdso(&next.areas)?,
        };
        let mut batch = SyscallBatch::new();
        batch.require(libc::SYS_arch_prctl, &[ARCH_MAP_VDSO_64.into(), start.into()]);
        stub.run(&batch, "mapping the vdso")?;
        let placed: Vec<(u64, u64)> = sys::memory::vm::maps(stub.pid)
            .map_err(step(next.process, "reading its mappings"))?
            .into_iter()
            .filter(|map| [b"[vdso]".as_slice(), b"[vvar]", b"[vvar_vclock]"].contains(&map.name.as_slice()))
            .map(|map| (map.start, map.end))
            .collect();
        if placed.is_empty() || !wanted.is_empty() && placed != wanted {
            return Err(Error::rejected(next.process, Cause::VdsoLayout));
        }
        stub.kernel = placed;
        Ok(())
    }

    /// Unmaps the injection regions of these stubs, and leaves their main threads ready to resume.
    pub fn remove_regions(&mut self, processes: &[u32]) -> Result<()> {
        let selected: FxHashSet<u32> = processes.iter().copied().collect();
        let mut stubs: Vec<&mut Stub> =
            self.stubs.values_mut().filter(|stub| selected.contains(&stub.process)).collect();
        stubs.iter_mut().for_each(|stub| stub.has_region = false);
        let regions: Vec<Region> = stubs.iter().map(|stub| stub.region).collect();
        let mut leaders: Vec<&mut Stopped> = stubs.iter_mut().map(|stub| &mut stub.leader).collect();
        let mut removed = Region::remove_each(&mut leaders, &regions).into_iter().zip(&stubs);
        removed.try_for_each(|(removed, stub)| {
            removed.map_err(step(stub.process, "unmapping the pages for injected syscalls"))
        })
    }

    /// Injects syscalls into init.
    pub fn run_on_init(&mut self, batch: &SyscallBatch) -> Result<Results> {
        let (init, region) = self.init.as_mut().ok_or(Error::Gone)?;
        batch.run(init, *region).map_err(|error| Error::process(INIT, "injecting syscalls", error))
    }

    /// Resumes init.
    pub fn release_init(&mut self) -> Result<()> {
        let Some((mut init, region)) = self.init.take() else { return Ok(()) };
        let failed = |error| Error::system("resuming init", error);
        region.remove(&mut init).map_err(failed)?;
        init.release().map_err(failed)
    }
}

impl Drop for Stubs {
    fn drop(&mut self) {
        for process in self.numbers() {
            // The init of a PID namespace can't exit while the stopped init of the job has a zombie in it.
            if self.stubs.get(&process).is_some_and(|stub| stub.parent == INIT && !stub.levels.is_empty()) {
                self.kill(process);
            } else if let Some(stub) = self.stubs.remove(&process) {
                stub.kill();
            }
        }
        if let Err(error) = self.release_init() {
            tracing::warn!(%error, "failed to resume the sandbox's init");
        }
    }
}

/// The syscalls that enter a namespace and close its fd.
fn setns(namespace: RawFd, kind: i32) -> SyscallBatch {
    let mut batch = SyscallBatch::new();
    batch.require(libc::SYS_setns, &[namespace.into(), kind.into()]);
    batch.require(libc::SYS_close, &[namespace.into()]);
    batch
}

/// Appends a clone3(2) whose child gets these PIDs, ordered from the job's PID namespace to the innermost one.
pub(crate) fn clone(batch: &mut SyscallBatch, arguments: CloneArguments, numbers: &[u32]) -> Slot {
    const SET_TID_AT: usize = 64;
    let tid = batch.data(&numbers.iter().rev().flat_map(|number| number.to_ne_bytes()).collect::<Vec<_>>());
    let bytes = CloneArguments { set_tid_size: numbers.len() as u64, ..arguments }.bytes();
    let place = batch.data(&bytes);
    // Without `set_tid` the kernel allocates the PID.
    if !numbers.is_empty() {
        batch.link(place.plus(SET_TID_AT), tid);
    }
    batch.require(libc::SYS_clone3, &[place.into(), bytes.len().into()])
}

/// Whether the layout has a vDSO, which is true unless the program unmapped it.
pub(crate) fn has_vdso(layout: &ProcessLayout) -> bool {
    layout.areas.iter().any(|area| matches!(area.backing, Backing::Kernel(KernelArea::Vdso)))
}

fn overlaps(one: (u64, u64), other: (u64, u64)) -> bool {
    one.0 < other.1 && other.0 < one.1
}

/// The address ranges of vvar and vDSO; empty if the program unmapped the vDSO.
fn kernel_areas(layout: &ProcessLayout) -> Vec<(u64, u64)> {
    if !has_vdso(layout) {
        return Vec::new();
    }
    let is_kernels = |area: &&Area| {
        matches!(area.backing, Backing::Kernel(KernelArea::Vdso | KernelArea::Vvar | KernelArea::VvarClock))
    };
    layout.areas.iter().filter(is_kernels).map(|area| (area.start, area.end)).collect()
}

impl checkpoint_memory::Stubs for Stubs {
    fn pid(&self, process: u32) -> Option<Pid> {
        self.stubs.get(&process).map(|stub| stub.pid)
    }

    fn run(&mut self, process: u32, request: &Batch) -> io::Result<Vec<i64>> {
        let mut batch = SyscallBatch::new();
        let data = batch.data(&request.data);
        let mut slots: Vec<Slot> = Vec::with_capacity(request.calls.len());
        for call in &request.calls {
            let mut arguments = [sys::inject::Argument::Value(0); 6];
            for (place, argument) in arguments.iter_mut().zip(call.arguments) {
                *place = match argument {
                    Argument::Value(value) => value.into(),
                    Argument::Data(offset) => data.plus(offset).into(),
                    Argument::Result(index) => slots.get(index).copied().ok_or(io::ErrorKind::InvalidInput)?.into(),
                };
            }
            slots.push(batch.syscall(call.number, &arguments));
        }
        Ok(SyscallInjector::run(self, process, &batch)?.values().to_vec())
    }

    fn import(&mut self, process: u32, descriptor: BorrowedFd<'_>) -> io::Result<u64> {
        let number = SyscallInjector::import(self, process, descriptor)?;
        u64::try_from(number).map_err(io::Error::other)
    }
}

impl SyscallInjector for Stubs {
    fn run(&mut self, process: u32, batch: &SyscallBatch) -> io::Result<Results> {
        let stub = self.stubs.get_mut(&process).ok_or_else(|| io::Error::from_raw_os_error(libc::ESRCH))?;
        Ok(batch.run(&mut stub.leader, stub.region)?)
    }

    fn run_each(&mut self, batches: &[(u32, SyscallBatch)], what: &'static str) -> Result<Vec<Results>> {
        let mut stubs: HashMap<u32, &mut Stub> = self.stubs.values_mut().map(|stub| (stub.process, stub)).collect();
        let mut runs = Vec::with_capacity(batches.len());
        for (process, batch) in batches {
            let missing = || Error::Image(format!("process {process} is in no memory layout, or is listed twice"));
            let stub = stubs.remove(process).ok_or_else(missing)?;
            runs.push((&mut stub.leader, stub.region, batch));
        }
        let results = sys::inject::run_in_processes(&mut runs).into_iter().zip(batches);
        results.map(|(result, (process, _))| result.map_err(|error| Error::process(*process, what, error))).collect()
    }

    fn import(&mut self, process: u32, descriptor: BorrowedFd<'_>) -> io::Result<RawFd> {
        let offer = self.inside.inbox.offer(&[descriptor.as_raw_fd()])?;
        let mut batch = SyscallBatch::new();
        let receipt = offer.accept(&mut batch);
        receipt.number(&SyscallInjector::run(self, process, &batch)?)
    }
}
