//! Restores a process into its stub.
//!
//! The order matters. The executable and directories are set while the stub may still open anything, and threads are
//! created while it may still choose their TIDs. Then each thread sets its credentials, which drops privileges. State
//! that a credential change resets (dumpable, parent death signals) follows, and timers are started last.

mod confinement;
pub(crate) mod signal_actions;
pub(crate) mod sleepers;
mod thread;

use std::cell::OnceCell;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd, RawFd};

use checkpoint_descriptors::Early;
use checkpoint_descriptors::job::SyscallInjector;
use checkpoint_memory::KEYS;
use checkpoint_model::clocks::Clocks;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::{
    LiveProcess, MemoryFields, PosixTimer, ProcessImage, ProcessState, ThreadImage, TreeImage, WorkingDirectory,
    thread_settings,
};
use checkpoint_model::job::INIT;
use checkpoint_model::obstacles::cause::{Cause, ProcessAttribute};
use checkpoint_sandbox::enter::enter_kinds;
use checkpoint_sandbox::namespaces::restore::CreatedNamespaces;
use checkpoint_sandbox::view::SandboxView;
use serde_bytes::ByteBuf;
use sys::inject::{Address, Slot, SyscallBatch};
use sys::proc::Task;
use sys::process::XstateComponent;
use sys::{fd, libc};

use crate::process::dump::SIGNAL_SET_BYTES;
use crate::process::state::{amx, interval_timers, ldt, memory_barriers, posix_timers, seccomp};
use crate::process::stubs::{Stub, Stubs};

pub(crate) use confinement::confine;
pub(crate) use thread::{set_identity, set_same_users};

const PR_SET_MM_MAP: i32 = 14;
const PR_SET_MDWE: i32 = 65;
const PR_TIMER_CREATE_RESTORE_IDS: i32 = 77;
/// The number of timer IDs that may be skipped on a kernel without PR_TIMER_CREATE_RESTORE_IDS. Each adds about 2 µs of
/// downtime.
pub(crate) const TIMER_IDS_MAX: u32 = 1 << 16;

/// Restores all process state except the part that [`start_clocks`] handles.
pub(crate) fn processes(
    stubs: &mut Stubs,
    tree: &TreeImage,
    xstate: &[XstateComponent],
    nested: &CreatedNamespaces,
) -> Result<()> {
    // Most processes run nothing between their settings and their last batch, so one batch does for both.
    let is_simple = |image: &ProcessImage, live: &LiveProcess| {
        matches!(live.threads.as_slice(), [only] if only.thread == image.process && only.places.is_none())
            && tree.layout.namespaces.member(image.process).is_none()
    };
    let mut batches = Vec::new();
    for (image, live) in alive(tree).filter(|(image, live)| !is_simple(image, live)) {
        batches.push((image.process, settings(stubs.get(image.process)?, live)));
    }
    stubs.run_each(&batches, "setting its signal handlers")?;
    install_common_filters(stubs, tree)?;
    let inherited = Inherited::read(&stubs.inside);
    let inside = stubs.inside.clone();
    let loader =
        thread::Loader { inside: &inside, frozen_at: tree.clocks, components: xstate, local_xstate: OnceCell::new() };
    let (mut last, mut timers, mut leaders) = (Vec::new(), Vec::new(), Vec::new());
    for (image, live) in alive(tree) {
        let limits = raise_hard_limits(stubs.get(image.process)?, live, &inherited.hard_limits)
            .map_err(|error| Error::process(image.process, "reading the limits of this node", error))?;
        let (leader, own) = process(stubs, image, live, tree, nested, &loader)?;
        let mut batch =
            if is_simple(image, live) { settings(stubs.get(image.process)?, live) } else { SyscallBatch::new() };
        batch.append(&own);
        leaders.extend(leader.map(|leader| (image.process, leader)));
        inherited.replace(&stubs.inside, image.process, live)?;
        set_after_identity(&mut batch, live);
        timers.push(create_timers(&mut batch, (image.process, live), tree, &stubs.inside)?);
        set_limits(&mut batch, &limits);
        last.push((image.process, batch));
    }
    let results = stubs.run_each(&last, "setting its credentials, timers and limits")?;
    for (((process, _), timers), results) in last.iter().zip(timers).zip(results) {
        if let Some((id, _)) = timers.iter().find(|(id, place)| results.data(*place, 4) != id.to_ne_bytes()) {
            let cause = Cause::TimerId { id: id.unsigned_abs(), kernel: sys::process::kernel_release() };
            return Err(Error::rejected(*process, cause));
        }
    }
    for (process, image) in leaders {
        let stub = stubs.get(process)?;
        loader.load(process, &mut stub.leader, stub.region, image)?;
    }
    Ok(())
}

/// Installs the seccomp filters that all threads of a process share. Threads that are created later inherit them.
fn install_common_filters(stubs: &mut Stubs, tree: &TreeImage) -> Result<()> {
    let mut remaining = Vec::new();
    for (image, live) in alive(tree) {
        let installed = stubs.get(image.process)?.filter.as_ref();
        let batches = seccomp::install_common(&tree.filters, (image.process, &live.threads), installed)?;
        remaining.push((image.process, batches.into_iter()));
    }
    loop {
        let next = Vec::from_iter(remaining.iter_mut().filter_map(|(process, own)| Some((*process, own.next()?))));
        if next.is_empty() {
            return Ok(());
        }
        stubs.run_each(&next, "installing its seccomp filters")?;
    }
}

/// The processes of an image that aren't zombies.
pub(crate) fn alive(image: &TreeImage) -> impl Iterator<Item = (&ProcessImage, &LiveProcess)> {
    image.processes.iter().filter_map(|process| match &process.state {
        ProcessState::Alive(live) => Some((process, &**live)),
        ProcessState::Zombie { .. } => None,
    })
}

/// Restores a process's namespaces, its threads and their own seccomp filters. Returns the result of [`thread::set_up`].
fn process<'a>(
    stubs: &mut Stubs,
    image: &ProcessImage,
    live: &'a LiveProcess,
    tree: &TreeImage,
    nested: &CreatedNamespaces,
    loader: &thread::Loader<'_>,
) -> Result<(Option<&'a ThreadImage>, SyscallBatch)> {
    let filters = tree.filters.as_slice();
    let inside = stubs.inside.clone();
    let common = seccomp::common(&live.threads);
    let member = tree.layout.namespaces.member(image.process);
    let users = member.map_or(0, |member| member.users);
    let children = member.and_then(|member| member.children);
    // Threads can't be created once this namespace is set, and it can't be set from inside a nested user namespace.
    let is_single_threaded = live.threads.len() < 2;
    if let Some(children) = children.filter(|children| is_single_threaded && *children != 0) {
        enter_for_children(stubs, image.process, children)?;
    }
    let stub = stubs.get(image.process)?;
    if users == 0 {
        make_missing_threads(stub, live, &inside)?;
    } else {
        enter_user_namespace(stubs, image.process, live, nested.users(users))?;
        make_threads_one_by_one(stubs, image.process, live)?;
    }
    if let Some(children) = children.filter(|children| !is_single_threaded || *children == 0) {
        enter_for_children(stubs, image.process, children)?;
    }
    let stub = stubs.get(image.process)?;
    for thread in &live.threads {
        for batch in seccomp::install(filters, &thread.filters[common..], 0)? {
            stub.run_on(thread.thread, &batch, "installing a thread's seccomp filters")?;
        }
        if let Some(places) = &thread.places {
            thread::set_fs_context(stub, thread.thread, places, live.root_directory.as_bytes())?;
        }
    }
    thread::set_up(stub, live, &thread::Identity { users, namespaces: &tree.layout.namespaces }, loader)
}

/// The settings that all stubs inherit from init.
struct Inherited {
    oom_score_adjust: Option<i32>,
    coredump_filter: Option<u32>,
    /// By resource.
    hard_limits: Vec<u64>,
}

impl Inherited {
    fn read(inside: &SandboxView) -> Inherited {
        let read = |file| inside.proc.read_text(Task::Process(INIT), file).unwrap_or_default();
        Inherited {
            oom_score_adjust: read("oom_score_adj").trim().parse().ok(),
            coredump_filter: u32::from_str_radix(read("coredump_filter").trim(), 16).ok(),
            hard_limits: inside.proc.limits(INIT).unwrap_or_default().into_iter().map(|(_, hard)| hard).collect(),
        }
    }

    /// Writes the settings in which a process differs from init.
    fn replace(&self, inside: &SandboxView, process: u32, live: &LiveProcess) -> Result<()> {
        let write = |file: &str, content: String| {
            let written = inside.proc.write(Task::Process(process), file, content.as_bytes());
            written.map_err(|error| Error::process(process, format!("setting its {file}"), error))
        };
        if self.oom_score_adjust != Some(live.oom_score_adjust) {
            write("oom_score_adj", live.oom_score_adjust.to_string())?;
        }
        if self.coredump_filter != Some(live.coredump_filter) {
            write("coredump_filter", format!("{:#x}", live.coredump_filter))?;
        }
        Ok(())
    }
}

/// Raises the stub's hard limits to the image's while it is still privileged; some defaults depend on a node's memory.
/// Returns the limits that the process can have on this node.
fn raise_hard_limits(stub: &Stub, live: &LiveProcess, inherited: &[u64]) -> io::Result<Vec<(u64, u64)>> {
    let mut limits = live.limits.clone();
    for (resource, (soft, hard)) in (0u32..).zip(&mut limits) {
        if inherited.get(resource as usize).is_some_and(|inherited| *hard <= *inherited) {
            continue;
        }
        let (now, node_limit) = sys::process::limit(stub.pid, resource)?;
        if *hard > node_limit
            && let Err(error) = sys::process::set_limit(stub.pid, resource, now, *hard)
        {
            tracing::warn!(process = stub.process, resource, wanted = *hard, node_limit, %error, "a resource limit is lower on this node");
            (*soft, *hard) = ((*soft).min(node_limit), node_limit);
        }
    }
    Ok(limits)
}

/// Appends the syscalls that set resource limits. They come last, because low limits could make other steps fail. The
/// process sets them itself: after its UID or GID has changed, another process would need CAP_SYS_RESOURCE.
fn set_limits(batch: &mut SyscallBatch, limits: &[(u64, u64)]) {
    for (resource, &(soft, hard)) in (0u32..).zip(limits) {
        let limit = batch.data(&[soft.to_ne_bytes(), hard.to_ne_bytes()].concat());
        batch.require(libc::SYS_prlimit64, &[0.into(), resource.into(), limit.into(), 0.into()]);
    }
}

/// Sets each process's executable, root and working directory, while the stubs may still open anything. `removed` holds
/// the recreated deleted files and directories.
pub(crate) fn programs_and_directories(
    stubs: &mut Stubs,
    image: &TreeImage,
    removed: &[OwnedFd],
    early: &Early,
) -> Result<()> {
    let programs = if image.programs.is_empty() {
        Vec::new()
    } else {
        checkpoint_descriptors::make_programs(&image.programs, stubs.inside.init)?
    };
    let (mut openings, mut places) = (Vec::new(), Vec::new());
    for (process, live) in alive(image) {
        let mut import = |from: &[OwnedFd], index: u32| {
            let missing =
                || Error::Image(format!("process {} refers to a missing executable or directory", process.process));
            let descriptor = from.get(index as usize).ok_or_else(missing)?;
            SyscallInjector::import(stubs, process.process, descriptor.as_fd())
                .map_err(|error| Error::process(process.process, "passing it its executable or directory", error))
        };
        let program = live.program_content.map(|index| import(&programs, index)).transpose()?;
        let directory = match &live.working_directory {
            Some(WorkingDirectory::Removed(index)) => Some(import(removed, *index)?),
            _ => None,
        };
        let program = match program {
            None if live.program_is_the_jobs => {
                let open = || fd::open_at(None, live.program.as_ref(), libc::O_RDONLY, 0);
                let opened = enter_kinds(stubs.inside.init, libc::CLONE_NEWNS, open)
                    .and_then(|program| SyscallInjector::import(stubs, process.process, program.as_fd()));
                Some(opened.map_err(|error| Error::process(process.process, "opening its program", error))?)
            }
            other => other,
        };
        // PR_SET_MM_MAP reads the fd from memory, so a batch can open the program itself only at a known fd.
        let (mut opening, mut setting) = (SyscallBatch::new(), SyscallBatch::new());
        let program = match (program, early.disposable_fd(process.process, stubs.get(process.process)?.pid)) {
            (Some(imported), _) => Some(imported),
            (None, Some(known)) => {
                let opened = open_program(&mut setting, live);
                setting.require(libc::SYS_dup3, &[opened.into(), known.into(), libc::O_CLOEXEC.into()]);
                setting.require(libc::SYS_close, &[opened.into()]);
                Some(known)
            }
            (None, None) => {
                open_program(&mut opening, live);
                None
            }
        };
        openings.push((process.process, opening));
        places.push((program, directory, setting));
    }
    let opened = stubs.run_each(&openings, "opening its program")?;
    let mut batches = Vec::new();
    for (((process, live), (known, directory, mut batch)), opened) in alive(image).zip(places).zip(opened) {
        let program = known.or_else(|| RawFd::try_from(*opened.values().first()?).ok()).ok_or(Error::Gone)?;
        batch.append(&set_program(live, program, directory));
        batches.push((process.process, batch));
    }
    stubs.run_each(&batches, "setting its program and directories").map(drop)
}

fn open_program(batch: &mut SyscallBatch, live: &LiveProcess) -> Slot {
    let path = batch.string(live.program.as_bytes());
    let flags = libc::O_RDONLY | libc::O_CLOEXEC;
    batch.require(libc::SYS_openat, &[libc::AT_FDCWD.into(), path.into(), flags.into()])
}

/// The syscalls that set a process's executable and directories, and then close the given descriptors.
fn set_program(live: &LiveProcess, program: RawFd, directory: Option<RawFd>) -> SyscallBatch {
    let mut batch = SyscallBatch::new();
    let auxv = batch.data(&live.memory.auxv);
    let map = mm_map(&live.memory, u32::try_from(program).unwrap_or(u32::MAX));
    let place = batch.data(&map);
    const AUXV_AT: usize = 11 * 8;
    batch.link(place.plus(AUXV_AT), auxv);
    let arguments = [libc::PR_SET_MM.into(), PR_SET_MM_MAP.into(), place.into(), map.len().into(), 0.into()];
    batch.require(libc::SYS_prctl, &arguments);
    batch.require(libc::SYS_close, &[program.into()]);
    if live.root_directory != "/" {
        let root = batch.string(live.root_directory.as_bytes());
        batch.require(libc::SYS_chroot, &[root.into()]);
    }
    match directory {
        Some(directory) => {
            batch.require(libc::SYS_fchdir, &[directory.into()]);
            batch.require(libc::SYS_close, &[directory.into()]);
        }
        None => {
            let path = match &live.working_directory {
                Some(WorkingDirectory::Path(path)) => path.as_slice(),
                _ => live.directory.as_bytes(),
            };
            let path = batch.string(inside_root(path, live.root_directory.as_bytes()));
            batch.require(libc::SYS_chdir, &[path.into()]);
        }
    }
    batch
}

/// Converts a path to the form seen by a process with this root directory.
fn inside_root<'a>(path: &'a [u8], root: &[u8]) -> &'a [u8] {
    match path.strip_prefix(root.strip_suffix(b"/").unwrap_or(root)) {
        Some([]) => b"/",
        Some(inner) => inner,
        None => path,
    }
}

/// Encodes `struct prctl_mm_map`, with a null pointer for the auxiliary vector.
fn mm_map(memory: &MemoryFields, program: u32) -> Vec<u8> {
    let MemoryFields {
        start_code,
        end_code,
        start_data,
        end_data,
        start_brk,
        brk,
        start_stack,
        arg_start,
        arg_end,
        env_start,
        env_end,
        auxv,
    } = memory;
    let words = [
        start_code,
        end_code,
        start_data,
        end_data,
        start_brk,
        brk,
        start_stack,
        arg_start,
        arg_end,
        env_start,
        env_end,
    ];
    let mut bytes: Vec<u8> = words.into_iter().flat_map(|word| word.to_ne_bytes()).collect();
    bytes.extend_from_slice(&[0; 8]);
    bytes.extend_from_slice(&u32::try_from(auxv.len()).unwrap_or_default().to_ne_bytes());
    bytes.extend_from_slice(&program.to_ne_bytes());
    bytes
}

/// The syscalls that restore signal handlers and other process-wide settings.
fn settings(stub: &Stub, live: &LiveProcess) -> SyscallBatch {
    let mut batch = SyscallBatch::new();
    batch.require(libc::SYS_umask, &[live.umask.into()]);
    signal_actions::set(&mut batch, &live.actions, &stub.actions);
    let prctl = |batch: &mut SyscallBatch, what: i32, value: u64| {
        batch.require(libc::SYS_prctl, &[what.into(), value.into(), 0.into(), 0.into(), 0.into()]);
    };
    prctl(&mut batch, libc::PR_SET_CHILD_SUBREAPER, live.subreaper.into());
    prctl(&mut batch, libc::PR_SET_THP_DISABLE, live.huge_pages_disabled.into());
    thread_settings::change(&mut batch, live.personality, &live.settings);
    ldt::write(&mut batch, &live.segments);
    if live.protection_keys != 0 {
        for _ in 0..KEYS {
            batch.syscall(libc::SYS_pkey_alloc, &[0.into(), 0.into()]);
        }
        for key in (1..=KEYS).filter(|key| live.protection_keys >> key & 1 == 0) {
            batch.syscall(libc::SYS_pkey_free, &[u64::from(key).into()]);
        }
    }
    memory_barriers::register(&mut batch, live.memory_barriers);
    if live.may_use_amx {
        amx::permit(&mut batch);
    }
    if is_dumpable_for_root(live) {
        let before = batch.syscall(libc::SYS_setfsgid, &[1.into()]);
        batch.syscall(libc::SYS_setfsgid, &[before.into()]);
    }
    batch
}

/// For each thread except the main thread, its TIDs in the job's and in nested PID namespaces.
fn thread_numbers(process: u32, live: &LiveProcess) -> Vec<Vec<u32>> {
    let others = live.threads.iter().filter(|thread| thread.thread != process);
    others.map(|thread| std::iter::once(thread.thread).chain(thread.numbers.iter().copied()).collect()).collect()
}

/// Creates the threads that weren't pre-created.
fn make_missing_threads(stub: &mut Stub, live: &LiveProcess, inside: &SandboxView) -> Result<()> {
    let mut numbers = thread_numbers(stub.process, live);
    numbers.retain(|numbers| numbers.first().is_some_and(|number| !stub.threads.contains_key(number)));
    stub.make_threads(&numbers, &inside.pids)
}

/// Has a stub call setns(2) after its fd table was restored.
fn join_late(stubs: &mut Stubs, process: u32, namespace: BorrowedFd<'_>, kind: i32, what: &'static str) -> Result<()> {
    let pid = stubs.get(process)?.pid;
    let number = checkpoint_descriptors::hand_over(process, pid, namespace, stubs)
        .map_err(|error| Error::process(process, what, error))?;
    let mut batch = SyscallBatch::new();
    batch.require(libc::SYS_setns, &[number.into(), kind.into()]);
    batch.require(libc::SYS_close, &[number.into()]);
    stubs.get(process)?.run(&batch, what).map(drop)
}

/// Moves a single-threaded stub into its user namespace. Its IDs are set first, because they may be unmapped in that
/// namespace.
fn enter_user_namespace(
    stubs: &mut Stubs,
    process: u32,
    live: &LiveProcess,
    users: Option<BorrowedFd<'_>>,
) -> Result<()> {
    let users = users.ok_or_else(|| Error::Image(format!("process {process} is in an unknown user namespace")))?;
    if let Some(first) = live.threads.first() {
        let mut batch = SyscallBatch::new();
        thread::set_users(&mut batch, &first.credentials);
        stubs.get(process)?.run(&batch, "setting its user and group IDs")?;
    }
    join_late(stubs, process, users, libc::CLONE_NEWUSER, "joining its user namespace")
}

/// Sets the PID namespace for a process's future children; 0 creates a new one.
fn enter_for_children(stubs: &mut Stubs, process: u32, namespace: u64) -> Result<()> {
    if namespace == 0 {
        let mut batch = SyscallBatch::new();
        batch.require(libc::SYS_unshare, &[libc::CLONE_NEWPID.into()]);
        stubs.get(process)?.run(&batch, "creating a PID namespace for its children")?;
        return Ok(());
    }
    let failed = |error| Error::process(process, "finding the PID namespace of its children", error);
    let namespace = stubs.pid_namespace(namespace).map_err(failed)?;
    join_late(stubs, process, namespace.as_fd(), libc::CLONE_NEWPID, "entering a PID namespace for its children")
}

/// Creates the threads of a process in a nested user namespace. It may not use `set_tid`, so TIDs are chosen through
/// `ns_last_pid`.
fn make_threads_one_by_one(stubs: &mut Stubs, process: u32, live: &LiveProcess) -> Result<()> {
    let failed = |error| Error::process(process, "choosing a thread ID", error);
    let pids = stubs.inside.pids.clone();
    let mut namespaces = vec![stubs.pid_namespace(0).map_err(failed)?];
    for level in stubs.get(process)?.levels.clone() {
        namespaces.push(stubs.pid_namespace(level.namespace).map_err(failed)?);
    }
    let numbers = thread_numbers(process, live);
    let follows = |one: &Vec<u32>, next: &Vec<u32>| one.iter().zip(next).all(|(one, next)| one + 1 == *next);
    for group in numbers.chunk_by(follows) {
        let Some(first) = group.first() else { continue };
        // Innermost first: the helper that writes `ns_last_pid` consumes a PID in each outer namespace.
        for (namespace, number) in namespaces.iter().zip(first).rev() {
            sys::namespaces::helper_process::set_last_pid(namespace.as_fd(), number.saturating_sub(1))
                .map_err(failed)?;
        }
        stubs.get(process)?.make_threads(&vec![Vec::new(); group.len()], &pids)?;
    }
    let stub = stubs.get(process)?;
    match numbers.iter().filter_map(|numbers| numbers.first()).find(|number| !stub.threads.contains_key(number)) {
        Some(_) => Err(Error::rejected(process, Cause::ChangedDuringCopy { attribute: ProcessAttribute::ThreadIds })),
        None => Ok(()),
    }
}

/// Appends the syscalls for state that a credential change resets.
fn set_after_identity(batch: &mut SyscallBatch, live: &LiveProcess) {
    if !is_dumpable_for_root(live) {
        let dumpable = u32::from(live.dumpable == 1);
        batch.require(libc::SYS_prctl, &[libc::PR_SET_DUMPABLE.into(), dumpable.into(), 0.into(), 0.into(), 0.into()]);
    }
    if live.memory_deny_write_execute != 0 {
        let value = live.memory_deny_write_execute;
        batch.require(libc::SYS_prctl, &[PR_SET_MDWE.into(), value.into(), 0.into(), 0.into(), 0.into()]);
    }
}

/// Whether a process gets the mode 2 of PR_SET_DUMPABLE. Only a change of credentials sets it, on a node whose
/// `fs.suid_dumpable` has that value.
fn is_dumpable_for_root(live: &LiveProcess) -> bool {
    live.dumpable == 2 && std::fs::read("/proc/sys/fs/suid_dumpable").is_ok_and(|mode| mode.starts_with(b"2"))
}

/// Checks that the kernel can create timers with all IDs below `timer_ids`.
fn check_timer_ids(inside: &SandboxView, timer_ids: u32) -> Result<()> {
    if inside.chooses_timer_ids || timer_ids <= TIMER_IDS_MAX {
        return Ok(());
    }
    Err(Error::rejected(
        checkpoint_model::job::INIT,
        Cause::TimerId { id: timer_ids - 1, kernel: sys::process::kernel_release() },
    ))
}

/// Appends the syscalls that create POSIX timers. Returns each wanted ID with the address at which the kernel stores
/// the actual one.
fn create_timers(
    batch: &mut SyscallBatch,
    (process, live): (u32, &LiveProcess),
    tree: &TreeImage,
    inside: &SandboxView,
) -> Result<Vec<(i32, Address)>> {
    // The kernel allocates IDs after the last one, so the highest has to come last.
    let mut timers: Vec<&PosixTimer> = live.posix_timers.iter().collect();
    timers.sort_by_key(|timer| timer.id);
    let Some(last) = timers.last() else { return Ok(Vec::new()) };
    check_timer_ids(inside, last.id.unsigned_abs().saturating_add(1))?;
    let restoring = |batch: &mut SyscallBatch, on: u64| {
        if inside.chooses_timer_ids {
            let arguments = [PR_TIMER_CREATE_RESTORE_IDS.into(), on.into(), 0.into(), 0.into(), 0.into()];
            batch.require(libc::SYS_prctl, &arguments);
        }
    };
    restoring(batch, 1);
    let mut created = Vec::new();
    let mut next = 0;
    for timer in timers {
        if !inside.chooses_timer_ids {
            // IDs count up from 0 in each process. A timer_create(2) that fails with EFAULT consumes an ID without
            // leaving a timer.
            for _ in next..timer.id {
                batch.syscall(libc::SYS_timer_create, &[libc::CLOCK_MONOTONIC.into(), 0.into(), u64::MAX.into()]);
            }
            next = timer.id.saturating_add(1);
        }
        let timer = posix_timers::recreatable(timer, (process, live), tree);
        // struct sigevent: value, signal, notify, thread.
        let mut event = timer.value.to_ne_bytes().to_vec();
        event.extend_from_slice(&timer.signal.to_ne_bytes());
        event.extend_from_slice(&timer.notify.to_ne_bytes());
        event.extend_from_slice(&timer.thread.to_ne_bytes());
        event.resize(64, 0);
        let event = batch.data(&event);
        let id = batch.data(&timer.id.to_ne_bytes());
        batch.require(libc::SYS_timer_create, &[timer.clock.into(), event.into(), id.into()]);
        created.push((timer.id, id));
    }
    restoring(batch, 0);
    Ok(created)
}

/// Queues pending signals and starts timers, which has to wait until the processes are about to resume.
pub(crate) fn start_clocks(stubs: &mut Stubs, processes: &[(u32, &LiveProcess)], frozen_at: Clocks) -> Result<()> {
    let now = stubs.inside.clocks();
    let mut batches = Vec::with_capacity(processes.len());
    for &(process, live) in processes {
        let stub = stubs.get(process)?;
        let waiting = live.pending.iter().chain(live.threads.iter().flat_map(|thread| &thread.pending));
        let waiting: Vec<&[u8]> = waiting.map(|info| info.as_slice()).collect();
        for thread in std::iter::once(&mut stub.leader).chain(stub.threads.values_mut()) {
            thread.keep_pending(&waiting).map_err(|error| Error::process(process, "queueing its signals", error))?;
        }
        let mut batch = discard_signals(stub);
        batch.append(&signals_and_timers(stub.innermost_pid(), live, frozen_at, now));
        batches.extend((!batch.is_empty()).then_some((process, batch)));
    }
    stubs.run_each(&batches, "starting its timers")?;
    interval_timers::start_real_timers(stubs, processes, frozen_at)?;
    for &(process, live) in processes {
        let stub = stubs.get(process)?;
        for thread in live.threads.iter().filter(|thread| !thread.pending.is_empty()) {
            let mut batch = SyscallBatch::new();
            let number = thread.numbers.last().copied().unwrap_or(thread.thread);
            queue(&mut batch, stub.innermost_pid(), Some(number), &thread.pending);
            stub.run_on(thread.thread, &batch, "queueing a thread's signals")?;
        }
    }
    Ok(())
}

/// The syscalls that discard the signals which the restore itself has caused: SIGCHLD from temporary children, and the
/// others from terminal setup and exiting session leaders.
fn discard_signals(stub: &Stub) -> SyscallBatch {
    let mut batch = SyscallBatch::new();
    // The kernel sends them to the process, and always queues their `siginfo_t`.
    if stub.leader.pending_signals(true).is_ok_and(|all| all.is_empty()) {
        return batch;
    }
    let left = [libc::SIGCHLD, libc::SIGHUP, libc::SIGCONT, libc::SIGWINCH];
    let set = left.iter().fold(0u64, |set, signal| set | 1 << (signal - 1));
    let set = batch.data(&set.to_ne_bytes());
    let no_timeout = batch.data(&[0; 16]);
    for _ in left {
        batch.syscall(libc::SYS_rt_sigtimedwait, &[set.into(), 0.into(), no_timeout.into(), SIGNAL_SET_BYTES.into()]);
    }
    batch
}

/// The process-wide syscalls of [`start_clocks`]. `number` is the process's PID in its own namespace.
fn signals_and_timers(number: u32, live: &LiveProcess, frozen_at: Clocks, now: Clocks) -> SyscallBatch {
    let mut batch = SyscallBatch::new();
    queue(&mut batch, number, None, &live.pending);
    interval_timers::start_cpu_timers(&mut batch, live);
    posix_timers::arm(&mut batch, &live.posix_timers, live.timers_read_at(frozen_at), now);
    if live.locks_memory_to_come != 0 {
        batch.syscall(libc::SYS_mlockall, &[live.locks_memory_to_come.into()]);
    }
    batch
}

/// Appends the syscalls that requeue pending signals. A thread may forge a `siginfo_t` only for itself, so the main
/// thread queues process-directed signals and each thread queues its own.
///
/// Failures are ignored: after the commit, losing a signal is better than losing the job.
fn queue(batch: &mut SyscallBatch, process: u32, thread: Option<u32>, pending: &[ByteBuf]) {
    for info in pending {
        let Some(signal) = info.get(..4).and_then(|bytes| bytes.try_into().ok()).map(i32::from_ne_bytes) else {
            continue;
        };
        let info = batch.data(info);
        match thread {
            None => batch.syscall(libc::SYS_rt_sigqueueinfo, &[process.into(), signal.into(), info.into()]),
            Some(thread) => {
                let arguments = [process.into(), thread.into(), signal.into(), info.into()];
                batch.syscall(libc::SYS_rt_tgsigqueueinfo, &arguments)
            }
        };
    }
}

/// Makes a stub exit with this name and wait status.
pub(crate) fn end(mut stub: Stub, name: &[u8], status: i32) -> Result<()> {
    let process = stub.process;
    let mut batch = SyscallBatch::new();
    let name = batch.string(name);
    batch.require(libc::SYS_prctl, &[libc::PR_SET_NAME.into(), name.into()]);
    let no_core = batch.data(&[0; 16]);
    batch.require(libc::SYS_setrlimit, &[libc::RLIMIT_CORE.into(), no_core.into()]);
    let signal = status & 0x7f;
    if signal != 0 {
        let default = batch.data(&[0; 32]);
        // Fails for SIGKILL and SIGSTOP, whose action is the default anyway.
        let set = SIGNAL_SET_BYTES;
        batch.syscall(libc::SYS_rt_sigaction, &[signal.into(), default.into(), 0.into(), set.into()]);
        stub.run(&batch, "preparing its exit")?;
        return stub.leader.kill_with(signal).map_err(|error| Error::process(process, "terminating it", error));
    }
    stub.run(&batch, "preparing its exit")?;
    let mut batch = SyscallBatch::new();
    batch.syscall(libc::SYS_exit_group, &[(status >> 8 & 0xff).into()]);
    // This always fails, because the process exits before the batch completes.
    let _ = batch.run(&mut stub.leader, stub.region);
    stub.leader.forget();
    Ok(())
}
