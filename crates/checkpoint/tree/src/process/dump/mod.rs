//! Dumps a frozen process.
//!
//! State that /proc and ptrace expose is read from outside. The rest is queried with one batch of injected syscalls per
//! thread; for `idle` processes, before the pause.

mod idle;
mod query;
mod reader;
mod status_files;
mod thread;

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc;

use checkpoint_descriptors::DELETED;
use checkpoint_model::deadline::Deadline;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::accounts::{Account, ProcessAccount, ResourceUsage};
use checkpoint_model::image::descriptors::{ContentImage, RemovedImage};
use checkpoint_model::image::{LiveProcess, MemoryFields, ProcessImage, ProcessState, WorkingDirectory};
use checkpoint_model::job::INIT;
use checkpoint_sandbox::container::hub;
use checkpoint_sandbox::freeze::Frozen;
use checkpoint_sandbox::terminals;
use checkpoint_sandbox::view::SandboxView;
use serde_bytes::ByteBuf;
use sys::inject::Region;
use sys::proc::{Stat, Status, Task, Timer};
use sys::{fd, libc};

use crate::process::accounting;
use crate::process::state::ldt;
use crate::process::state::seccomp::Filters;
use crate::process::unshared::{self, DumpedNamespaces};

pub(crate) use crate::process::state::posix_timers::SIGNAL_SET_BYTES;
pub(crate) use idle::{IdleProcesses, Unchanged};
pub(crate) use query::{PendingQuery, QueryResults};
pub(crate) use reader::Reader;
pub(crate) use status_files::StatusFiles;
pub(crate) use thread::{ThreadDump, ThreadInfo};

/// Signals are numbered from 1 to this.
pub(crate) const SIGNALS: usize = 64;
/// The size of the kernel's `struct sigaction`.
pub(crate) const ACTION_BYTES: usize = 32;

/// The image of a zombie.
pub(crate) fn zombie(inside: &SandboxView, process: u32, stat: &Stat) -> ProcessImage {
    let own = Account { start_ticks: stat.start_time, usage: stat.own.into() };
    let here = ProcessAccount { own, children: stat.children.into(), ..ProcessAccount::default() };
    place(process, stat, accounting::total(inside, process, here), ProcessState::Zombie { status: stat.exit_status })
}

fn place(process: u32, stat: &Stat, account: ProcessAccount, state: ProcessState) -> ProcessImage {
    ProcessImage {
        process,
        parent: stat.parent,
        group: stat.group,
        session: stat.session,
        terminal: terminals::controlling(stat),
        name: ByteBuf::from(stat.comm.clone()),
        exit_signal: stat.exit_signal,
        account: Some(account),
        state,
    }
}

/// Strips " (deleted)" from an executable's path. If the file was replaced after the process started, the new file is
/// used as its executable.
pub(crate) fn program(link: &str) -> &str {
    link.strip_suffix(" (deleted)").unwrap_or(link)
}

/// Tables shared by the images of all processes of a job.
pub(crate) struct Context<'a> {
    pub inside: &'a SandboxView,
    pub deadline: Deadline,
    pub filters: Filters,
    /// Files and directories that were removed.
    pub removed: &'a mut Vec<RemovedImage>,
    /// The contents of executables that have no path.
    pub programs: Vec<ContentImage>,
    /// Namespaces that the job's programs created.
    pub namespaces: DumpedNamespaces,
}

/// The /proc state of a frozen process. It needs no ptrace, so a background thread reads it.
pub(crate) struct ProcessInfo {
    /// A live thread, through which process-wide state is read. The main thread may have exited.
    living: u32,
    stat: Stat,
    status: Status,
    /// The part of its account on this node that can be read from outside.
    account: ProcessAccount,
    private: PrivateInfo,
    directory: PathBuf,
    program: PathBuf,
    root: PathBuf,
    limits: Vec<(u64, u64)>,
    oom_score_adjust: i64,
    coredump_filter: i64,
    /// Read only for an [`idle`] process.
    timer_slack_ns: Option<i64>,
    /// The host TID of `living`.
    pid: sys::Pid,
    /// See [`is_in_job_namespace`] and [`lacks_path`].
    program_is_the_jobs: bool,
    program_lacks_path: bool,
    /// The state of each thread, in TID order.
    threads: mpsc::Receiver<io::Result<ThreadInfo>>,
}

/// The part of [`ProcessInfo`] that only the process itself can change.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PrivateInfo {
    timers: Vec<Timer>,
    auxv: Vec<u8>,
    namespaces: unshared::Inodes,
}

impl ProcessInfo {
    /// Reads the state through the thread `living`. Items may arrive on `threads` later. `known` is set for an [`idle`]
    /// process.
    fn read(
        inside: &SandboxView,
        number: u32,
        living: u32,
        known: Option<&PrivateInfo>,
        threads: mpsc::Receiver<io::Result<ThreadInfo>>,
    ) -> Result<ProcessInfo> {
        let failed = |what: &'static str| move |error: std::io::Error| Error::process(number, what, error);
        let task = Task::Process(living);
        let link = |file: &'static str| inside.proc.link(task, file).map_err(failed("reading a link in /proc"));
        let number_in = |file: &'static str, radix: u32| -> Result<i64> {
            let text = inside.proc.read_text(task, file).map_err(failed("reading a setting in /proc"))?;
            i64::from_str_radix(text.trim(), radix)
                .map_err(|_| Error::Image(format!("process {number}: {file} is {text:?}")))
        };
        let pid = inside.pids.outside(living).map_err(failed("translating its PID"))?;
        let program = link("exe")?;
        let program_is_the_jobs = is_in_job_namespace(inside, task, &program);
        let private = match known {
            Some(known) => known.clone(),
            None => PrivateInfo {
                timers: inside.proc.timers(living).map_err(failed("reading its timers"))?,
                auxv: inside.proc.read(task, "auxv").map_err(failed("reading its auxiliary vector"))?,
                namespaces: unshared::inodes(pid).map_err(failed("reading its namespaces"))?,
            },
        };
        let stat = inside.proc.stat(task).map_err(failed("reading its stat"))?;
        let main =
            if living == number { pid } else { inside.pids.outside(number).map_err(failed("translating its PID"))? };
        let status = inside.proc.status(task).map_err(failed("reading its status"))?;
        let usage = ResourceUsage {
            cpu_ns: sys::process::cpu_time_ns(main),
            peak_resident_kb: status.peak_resident >> 10,
            voluntary_switches: status.voluntary_switches,
            involuntary_switches: status.involuntary_switches,
            ..stat.own.into()
        };
        Ok(ProcessInfo {
            account: ProcessAccount {
                own: Account { start_ticks: stat.start_time, usage },
                children: stat.children.into(),
                io: accounting::io_counters(inside, number),
                lead_ticks: accounting::lead_ticks(inside, pid),
            },
            living,
            pid,
            private,
            program_is_the_jobs,
            program_lacks_path: !program_is_the_jobs && lacks_path(inside, task, &program),
            stat,
            status,
            directory: link("cwd")?,
            program,
            root: link("root")?,
            limits: inside.proc.limits(living).map_err(failed("reading its limits"))?,
            oom_score_adjust: number_in("oom_score_adj", 10)?,
            coredump_filter: number_in("coredump_filter", 16)?,
            timer_slack_ns: known.and_then(|_| number_in("timerslack_ns", 10).ok()),
            threads,
        })
    }
}

/// Dumps a frozen process. Only an [`idle`] one may lack an injection region.
pub(crate) fn process(
    context: &mut Context<'_>,
    frozen: &mut Frozen,
    region: Option<Region>,
    queried: QueryResults,
) -> Result<ProcessImage> {
    let inside = context.inside;
    let number = frozen.process;
    let failed = |what: &'static str| move |error: std::io::Error| Error::process(number, what, error);
    let QueryResults { facts, pending, stopped_by, timers_read_ns, process: injected, leader } = queried;
    let ProcessInfo { living, stat, status, pid, program_is_the_jobs, .. } = facts;
    let task = Task::Process(living);
    let first_thread_ended = living != number && !frozen.threads.contains_key(&number);
    let text = |path: &Path| path.to_string_lossy().into_owned();

    let personality = leader.settings.personality;
    let Context { filters, deadline, .. } = context;
    let mut threads =
        ThreadDump::new(inside, (number, region), filters, *deadline).frozen(frozen, leader, &facts.threads)?;
    // The main thread comes first.
    threads.sort_by_key(|thread| (thread.thread != number, thread.thread));

    let segments =
        if injected.has_segments { ldt::read(frozen.leader()?, region.ok_or(Error::Gone)?) } else { Ok(Vec::new()) };
    let segments = segments.map_err(|error| Error::process(number, "reading its LDT", error))?;
    let working_directory =
        working_directory(context, task, &facts.directory).map_err(failed("opening its working directory"))?;
    let program_content = facts.program_lacks_path.then(|| program_content(context, task, &facts.program));
    let program_content = program_content.transpose().map_err(failed("reading its program"))?;
    let live = LiveProcess {
        memory: MemoryFields {
            start_code: stat.start_code,
            end_code: stat.end_code,
            start_data: stat.start_data,
            end_data: stat.end_data,
            start_brk: stat.start_brk,
            brk: injected.brk,
            start_stack: stat.start_stack,
            arg_start: stat.arg_start,
            arg_end: stat.arg_end,
            env_start: stat.env_start,
            env_end: stat.env_end,
            auxv: ByteBuf::from(facts.private.auxv),
        },
        program: program(&text(&facts.program)).to_owned(),
        directory: text(&facts.directory),
        root_directory: text(&facts.root),
        umask: status.umask,
        actions: injected.actions,
        pending,
        interval_timers: injected.interval_timers,
        posix_timers: injected.posix_timers,
        timers_read_ns,
        limits: facts.limits,
        stopped_by,
        // Filled in later by querying the parent.
        stop_seen: false,
        was_continued: false,
        dumpable: injected.dumpable,
        subreaper: injected.subreaper,
        huge_pages_disabled: injected.huge_pages_disabled,
        memory_deny_write_execute: injected.memory_deny_write_execute,
        memory_barriers: injected.memory_barriers,
        may_use_amx: injected.may_use_amx,
        oom_score_adjust: i32::try_from(facts.oom_score_adjust).unwrap_or_default(),
        coredump_filter: u32::try_from(facts.coredump_filter).unwrap_or_default(),
        personality,
        threads,
        first_thread_ended,
        segments,
        working_directory,
        program_content,
        program_is_the_jobs,
        locks_memory_to_come: future_mlock_flags(pid, &status, region).map_err(failed("reading its memory"))?,
        settings: injected.settings,
        protection_keys: injected.protection_keys,
        namespaces: unshared::dump(pid, facts.private.namespaces, &mut context.namespaces)?,
        // The caller fills these in.
        apparmor_labels: Default::default(),
        semaphore_adjustments: Vec::new(),
        aio_rings: Vec::new(),
        unchanged_threads: Vec::new(),
    };
    // If the main thread has exited, `stat` is another's, which lacks the process's exit signal, name and start time.
    let main = first_thread_ended.then(|| inside.proc.stat(Task::Process(number)));
    let stat = match main.transpose().map_err(failed("reading its stat"))? {
        Some(Stat { exit_signal, comm, start_time, .. }) => Stat { exit_signal, comm, start_time, ..stat },
        None => stat,
    };
    let [own, children] = injected.usage;
    let here = ProcessAccount {
        own: Account { start_ticks: stat.start_time, usage: own.max(facts.account.own.usage) },
        children: children.max(facts.account.children),
        ..facts.account
    };
    let account = accounting::total(inside, number, here);
    Ok(place(number, &stat, account, ProcessState::Alive(Box::new(live))))
}

/// Dumps a working directory that was removed or whose path isn't UTF-8.
fn working_directory(context: &mut Context<'_>, task: Task, path: &Path) -> io::Result<Option<WorkingDirectory>> {
    let bytes = path.as_os_str().as_bytes();
    if bytes.ends_with(DELETED) {
        let cwd = context.inside.proc.path(task, "cwd");
        let directory = fd::open_at(None, cwd.as_os_str(), libc::O_PATH | libc::O_DIRECTORY, 0)?;
        // A directory's real name may end in " (deleted)".
        if fd::status(directory.as_fd())?.links == 0 {
            let (Task::Process(process) | Task::Thread(process, _)) = task;
            let root = if context.inside.containers.has_hub() { hub::root_through(process) } else { String::new() };
            return checkpoint_descriptors::add_removed(
                context.removed,
                &directory,
                &[root.as_bytes(), bytes].concat(),
            )
            .map(WorkingDirectory::Removed)
            .map(Some);
        }
    }
    Ok(path.to_str().is_none().then(|| WorkingDirectory::Path(ByteBuf::from(bytes))))
}

/// Whether the executable's path is valid in the job's mount namespace but not in the process's own, as after execve(2)
/// followed by unshare(2).
pub(crate) fn is_in_job_namespace(inside: &SandboxView, task: Task, exe: &Path) -> bool {
    let mounts = |place: Task| inside.proc.link(place, "ns/mnt").ok();
    if mounts(task) == mounts(Task::Process(INIT)) {
        return false;
    }
    let identity = |path: std::path::PathBuf| std::fs::metadata(path).map(|file| (file.dev(), file.ino())).ok();
    let path = format!("root{}", exe.to_string_lossy());
    let own = identity(inside.proc.path(task, "exe"));
    own.is_some()
        && identity(inside.proc.path(task, &path)) != own
        && identity(inside.proc.path(Task::Process(INIT), &path)) == own
}

/// Whether the executable can't be restored by path: it was deleted and not [replaced](program), it is missing from the
/// process's mount namespace, or its path isn't UTF-8.
pub(crate) fn lacks_path(inside: &SandboxView, task: Task, exe: &Path) -> bool {
    let Some(path) = exe.to_str() else { return true };
    let found = std::fs::metadata(inside.proc.path(task, &format!("root{}", program(path))));
    path.ends_with(" (deleted)") && found.is_err()
        || found.is_err()
            && inside.proc.link(task, "ns/mnt").ok() != inside.proc.link(Task::Process(INIT), "ns/mnt").ok()
}

/// Adds an executable's contents to `context.programs`, and returns the index.
fn program_content(context: &mut Context<'_>, task: Task, exe: &Path) -> io::Result<u32> {
    let file = File::open(context.inside.proc.path(task, "exe"))?;
    let (metadata, programs) = (file.metadata()?, &mut context.programs);
    let identity = (fd::device_numbers(metadata.dev()), metadata.ino());
    let known = programs.iter().position(|known| (known.device, known.inode) == identity);
    let index = match known {
        Some(known) => known,
        None => {
            programs.push(checkpoint_descriptors::program_content(&file, exe.as_os_str().as_bytes())?);
            programs.len() - 1
        }
    };
    u32::try_from(index).map_err(io::Error::other)
}

/// The mlockall(2) flags for future mappings. The kernel doesn't expose them, but they apply to the newly mapped
/// injection region.
fn future_mlock_flags(pid: sys::Pid, status: &Status, region: Option<Region>) -> io::Result<i32> {
    let Some(region) = region.filter(|_| status.locked > 0) else { return Ok(0) };
    let mappings = sys::memory::vm::detailed_maps(pid)?;
    let has = |flag: &[u8; 2]| mappings.iter().any(|own| own.mapping.end == region.end() && own.has(flag));
    Ok(match (has(b"lo"), has(b"lf")) {
        (false, _) => 0,
        (true, false) => libc::MCL_FUTURE,
        (true, true) => libc::MCL_FUTURE | libc::MCL_ONFAULT,
    })
}
