//! A frozen process as an image.
//!
//! What /proc and ptrace tell is read from outside; the rest each thread is asked for with one tape.

mod reader;
mod thread;

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc;

use serde_bytes::ByteBuf;
use sys::proc::{Place, Stat, Status, Timer};
use sys::ptrace::{Cause, Stopped};
use sys::tape::{self, Address, Region, Results, Slot, Tape};
use sys::{fds, libc};

use crate::descriptors::image::{ContentImage, RemovedImage};
use crate::descriptors::{self, DELETED};
use crate::error::{Error, Result};
use crate::filters::Filters;
use crate::freeze::Frozen;
use crate::image::{
    IntervalTimer, LiveProcess, MemoryFields, PosixTimer, ProcessImage, ProcessState, SignalAction, WorkingDirectory,
};
use crate::memory::KEYS;
use crate::own_namespaces::{self, Found};
use crate::posix_timers;
pub(crate) use crate::posix_timers::SIGNAL_SET_BYTES;
use crate::sandbox::{INIT, Inside};
use crate::terminals;
pub(crate) use reader::Reader;
use thread::Shown;

/// Signals are numbered from 1 to this.
pub(crate) const SIGNALS: usize = 64;
/// Bytes of the kernel's `struct sigaction` and of its signal set.
pub(crate) const ACTION_BYTES: usize = 32;

/// An ended process.
pub(crate) fn zombie(process: u32, stat: &Stat) -> ProcessImage {
    place(process, stat, ProcessState::Zombie { status: stat.exit_status })
}

fn place(process: u32, stat: &Stat, state: ProcessState) -> ProcessImage {
    ProcessImage {
        process,
        parent: stat.parent,
        group: stat.group,
        session: stat.session,
        terminal: terminals::controlling(stat),
        name: ByteBuf::from(stat.comm.clone()),
        exit_signal: stat.exit_signal,
        state,
    }
}

/// The path of a program, of which the kernel says when it was replaced since the process has started: then the new one stands for it.
pub(crate) fn program(link: &str) -> &str {
    link.strip_suffix(" (deleted)").unwrap_or(link)
}

/// What the images of all processes of a tree refer to.
pub(crate) struct Context<'a> {
    pub inside: &'a Inside,
    pub filters: Filters,
    /// Nodes that were removed from the file system.
    pub removed: &'a mut Vec<RemovedImage>,
    /// Programs whose files have no name.
    pub programs: Vec<ContentImage>,
    /// Namespaces that programs have made for themselves.
    pub namespaces: Found,
}

/// What /proc tells of a process that stands still. That doesn't concern its tracer, so another thread reads it meanwhile.
pub(crate) struct Facts {
    /// Any of its threads: what a process is shows in each of them. The first may have ended.
    living: u32,
    stat: Stat,
    status: Status,
    timers: Vec<Timer>,
    directory: PathBuf,
    program: PathBuf,
    root: PathBuf,
    limits: Vec<(u64, u64)>,
    auxv: Vec<u8>,
    oom_score_adjust: i64,
    coredump_filter: i64,
    personality: i64,
    /// What each of its threads shows, in the order of their numbers.
    threads: mpsc::Receiver<io::Result<Shown>>,
}

impl Facts {
    /// Reads them. `living` is one of its threads; what comes of `threads` may come later.
    pub fn read(
        inside: &Inside,
        number: u32,
        living: u32,
        threads: mpsc::Receiver<io::Result<Shown>>,
    ) -> Result<Facts> {
        let failed = |what: &'static str| move |error: std::io::Error| Error::process(number, what, error);
        let here = Place::Process(living);
        let link = |file: &'static str| inside.proc.link(here, file).map_err(failed("reading a link of it"));
        let number_in = |file: &'static str, radix: u32| -> Result<i64> {
            let text = inside.proc.read_text(here, file).map_err(failed("reading a setting of it"))?;
            i64::from_str_radix(text.trim(), radix)
                .map_err(|_| Error::Image(format!("process {number}: {file} is {text:?}")))
        };
        Ok(Facts {
            living,
            stat: inside.proc.stat(here).map_err(failed("reading its stat"))?,
            status: inside.proc.status(here).map_err(failed("reading its status"))?,
            timers: inside.proc.timers(living).map_err(failed("reading its timers"))?,
            directory: link("cwd")?,
            program: link("exe")?,
            root: link("root")?,
            limits: inside.proc.limits(living).map_err(failed("reading its limits"))?,
            auxv: inside.proc.read(here, "auxv").map_err(failed("reading its auxiliary vector"))?,
            oom_score_adjust: number_in("oom_score_adj", 10)?,
            coredump_filter: number_in("coredump_filter", 16)?,
            personality: number_in("personality", 16)?,
            threads,
        })
    }
}

/// A process that stands still, with a region to run tapes in.
pub(crate) fn process(
    context: &mut Context<'_>,
    frozen: &mut Frozen,
    region: Region,
    facts: Facts,
) -> Result<ProcessImage> {
    let inside = context.inside;
    let number = frozen.process;
    let failed = |what: &'static str| move |error: std::io::Error| Error::process(number, what, error);
    let Facts { living, stat, status, timers, .. } = facts;
    let here = Place::Process(living);
    let first_thread_ended = living != number && !frozen.threads.contains_key(&number);
    let text = |path: &Path| path.to_string_lossy().into_owned();

    let leader = frozen.leader()?;
    let stopped_by = match leader.cause() {
        Cause::Group(signal) => Some(signal),
        Cause::Interrupted => None,
    };
    let pending = leader.pending_signals(true).map_err(failed("reading its pending signals"))?;
    let mut pending: Vec<ByteBuf> = pending.into_iter().map(|info| ByteBuf::from(info.to_vec())).collect();
    // One without a period has its signal and is done.
    let periodic = periodic_timers(leader, region, &timers, &pending)
        .map_err(|error| Error::process(number, "asking for its timers", error))?;
    let expired = posix_timers::take_expired(leader, region, &mut pending, |timer| periodic.contains(&timer))
        .map_err(|error| Error::process(number, "taking the signals of its timers", error))?;
    let mut tape = Tape::new();
    let question = Question::ask(&mut tape, &timers);
    // Each key that is tried is allowed in a register of the thread.
    let registers = leader.xstate().map_err(failed("reading its registers"))?;
    let results = tape.run(leader, region).map_err(|error| Error::process(number, "asking it", error))?;
    if question.left_keys.iter().any(|key| results.get(*key).is_ok()) {
        leader.set_xstate(&registers).map_err(failed("setting its registers"))?;
    }
    let mut answer = question.answer(&results, &timers);
    for (id, times) in expired {
        answer.posix_timers.iter_mut().filter(|timer| timer.id == id).for_each(|timer| timer.expired = times);
    }

    let mut threads =
        thread::threads(inside, number, &mut frozen.threads, region, &mut context.filters, &facts.threads)?;
    if threads.len() > 1 {
        thread::places(inside, number, living, &frozen.threads, &mut threads)
            .map_err(failed("reading where its threads are"))?;
    }
    // The first is the one that has the process's number.
    sys::sort::by_key(&mut threads, |thread| (thread.thread != number, thread.thread));

    let working_directory =
        working_directory(context, here, &facts.directory).map_err(failed("opening its directory"))?;
    let program_is_the_jobs = is_the_jobs(inside, here, &facts.program);
    let program_content = if program_is_the_jobs {
        None
    } else {
        program_content(context, here, &facts.program).map_err(failed("reading its program"))?
    };
    let pid = inside.pids.outside(living).map_err(failed("finding it"))?;
    let live = LiveProcess {
        memory: MemoryFields {
            start_code: stat.start_code,
            end_code: stat.end_code,
            start_data: stat.start_data,
            end_data: stat.end_data,
            start_brk: stat.start_brk,
            brk: answer.brk,
            start_stack: stat.start_stack,
            arg_start: stat.arg_start,
            arg_end: stat.arg_end,
            env_start: stat.env_start,
            env_end: stat.env_end,
            auxv: ByteBuf::from(facts.auxv),
        },
        program: program(&text(&facts.program)).to_owned(),
        directory: text(&facts.directory),
        root_directory: text(&facts.root),
        umask: status.umask,
        actions: answer.actions,
        pending,
        interval_timers: answer.interval_timers,
        posix_timers: answer.posix_timers,
        limits: facts.limits,
        stopped_by,
        // Only its parent knows.
        stop_seen: false,
        dumpable: answer.dumpable,
        subreaper: answer.subreaper,
        huge_pages_disabled: answer.huge_pages_disabled,
        memory_deny_write_execute: answer.memory_deny_write_execute,
        memory_barriers: answer.memory_barriers,
        oom_score_adjust: i32::try_from(facts.oom_score_adjust).unwrap_or_default(),
        coredump_filter: u32::try_from(facts.coredump_filter).unwrap_or_default(),
        personality: u32::try_from(facts.personality).unwrap_or_default(),
        threads,
        first_thread_ended,
        working_directory,
        program_content,
        program_is_the_jobs,
        locks_memory_to_come: locks_memory_to_come(pid, &status, region).map_err(failed("reading its memory"))?,
        settings: answer.settings,
        protection_keys: answer.protection_keys,
        namespaces: own_namespaces::dump(pid, living, &mut context.namespaces)?,
    };
    let mut image = place(number, &stat, ProcessState::Alive(Box::new(live)));
    if first_thread_ended {
        // A thread has none of its own.
        let own = inside.proc.stat(Place::Process(number)).map_err(failed("reading its stat"))?;
        (image.exit_signal, image.name) = (own.exit_signal, ByteBuf::from(own.comm));
    }
    Ok(image)
}

/// The timers with a period, if a signal of any timer waits.
fn periodic_timers(
    leader: &mut Stopped,
    region: Region,
    timers: &[Timer],
    pending: &[ByteBuf],
) -> std::result::Result<Vec<i32>, tape::Error> {
    if timers.is_empty() || pending.is_empty() {
        return Ok(Vec::new());
    }
    let mut tape = Tape::new();
    let rooms: Vec<Address> = timers
        .iter()
        .map(|timer| {
            let room = tape.room(32);
            tape.syscall(libc::SYS_timer_gettime, &[timer.id.into(), room.into()]);
            room
        })
        .collect();
    let results = tape.run(leader, region)?;
    let has_period = |room: Address| results.word(room) != 0 || results.word(room.plus(8)) != 0;
    Ok(timers.iter().zip(rooms).filter(|(_, room)| has_period(*room)).map(|(timer, _)| timer.id).collect())
}

/// A working directory that its path doesn't lead to.
fn working_directory(context: &mut Context<'_>, here: Place, path: &Path) -> io::Result<Option<WorkingDirectory>> {
    let bytes = path.as_os_str().as_bytes();
    if bytes.ends_with(DELETED) {
        let cwd = context.inside.proc.path(here, "cwd");
        let directory = fds::open_at(None, cwd.as_os_str(), libc::O_PATH | libc::O_DIRECTORY, 0)?;
        // One may really be called so.
        if fds::status(directory.as_fd())?.links == 0 {
            return descriptors::add_removed(context.removed, &directory, bytes)
                .map(WorkingDirectory::Removed)
                .map(Some);
        }
    }
    Ok(path.to_str().is_none().then(|| WorkingDirectory::Path(ByteBuf::from(bytes))))
}

/// Whether a process has other mounts than the job, and its program isn't among them but the job's: it was started before it made them.
fn is_the_jobs(inside: &Inside, here: Place, exe: &Path) -> bool {
    let mounts = |place: Place| inside.proc.link(place, "ns/mnt").ok();
    if mounts(here) == mounts(Place::Process(INIT)) {
        return false;
    }
    let identity = |path: std::path::PathBuf| std::fs::metadata(path).map(|file| (file.dev(), file.ino())).ok();
    let path = format!("root{}", exe.to_string_lossy());
    let own = identity(inside.proc.path(here, "exe"));
    own.is_some()
        && identity(inside.proc.path(here, &path)) != own
        && identity(inside.proc.path(Place::Process(INIT), &path)) == own
}

/// Whether nothing is at the path of a program, in words of the kernel's. If something is, that stands for it: see [`program`]. A process with
/// other mounts than the job may see another file there, or none.
pub(crate) fn is_without_file(inside: &Inside, here: Place, exe: &Path) -> bool {
    let path = exe.to_string_lossy();
    let there = std::fs::metadata(inside.proc.path(here, &format!("root{}", program(&path))));
    path.ends_with(" (deleted)") && there.is_err()
        || there.is_err()
            && inside.proc.link(here, "ns/mnt").ok() != inside.proc.link(Place::Process(INIT), "ns/mnt").ok()
}

/// The program of a process, as an index of those that travel, if the target can't have it by its path.
fn program_content(context: &mut Context<'_>, here: Place, exe: &Path) -> io::Result<Option<u32>> {
    if !is_without_file(context.inside, here, exe) {
        return Ok(None);
    }
    let file = File::open(context.inside.proc.path(here, "exe"))?;
    let (metadata, programs) = (file.metadata()?, &mut context.programs);
    let identity = (fds::device_numbers(metadata.dev()), metadata.ino());
    let known = programs.iter().position(|known| (known.device, known.inode) == identity);
    let index = match known {
        Some(known) => known,
        None => {
            programs.push(descriptors::program_content(&file, exe.as_os_str().as_bytes())?);
            programs.len() - 1
        }
    };
    u32::try_from(index).map(Some).map_err(io::Error::other)
}

/// What mlockall(2) said of memory to come. The kernel tells nobody, but our own pages came after it.
fn locks_memory_to_come(pid: sys::Pid, status: &Status, region: Region) -> io::Result<i32> {
    if status.locked == 0 {
        return Ok(0);
    }
    let mappings = sys::vm::detailed_maps(pid)?;
    let has = |flag: &[u8; 2]| mappings.iter().any(|own| own.mapping.end == region.end() && own.has(flag));
    Ok(match (has(b"lo"), has(b"lf")) {
        (false, _) => 0,
        (true, false) => libc::MCL_FUTURE,
        (true, true) => libc::MCL_FUTURE | libc::MCL_ONFAULT,
    })
}

/// What only the process itself knows, on a tape.
struct Question {
    actions: Vec<Address>,
    interval_timers: [Address; 3],
    posix_timers: Vec<Address>,
    brk: Slot,
    dumpable: Slot,
    subreaper: Address,
    huge_pages: Slot,
    deny: Slot,
    barriers: Slot,
    time_stamps: Address,
    memory_errors: Slot,
    speculation: [Slot; 3],
    flushes: Slot,
    merges: Slot,
    /// Memory protection keys that it hasn't: the kernel tells nobody which a process has, but gives it those that are left.
    left_keys: Vec<Slot>,
}

struct Answer {
    actions: Vec<SignalAction>,
    interval_timers: [IntervalTimer; 3],
    posix_timers: Vec<PosixTimer>,
    brk: u64,
    dumpable: u32,
    subreaper: bool,
    huge_pages_disabled: bool,
    memory_deny_write_execute: u64,
    memory_barriers: u64,
    settings: Vec<(i32, u64, u64)>,
    protection_keys: u16,
}

const PR_SET_IO_FLUSHER: i32 = 57;
const PR_GET_IO_FLUSHER: i32 = 58;
const PR_SET_MEMORY_MERGE: i32 = 67;
const PR_GET_MEMORY_MERGE: i32 = 68;
const PR_GET_MDWE: i32 = 66;
const MEMBARRIER_CMD_GET_REGISTRATIONS: i32 = 1 << 9;

impl Question {
    fn ask(tape: &mut Tape, timers: &[Timer]) -> Question {
        let actions = (1..=SIGNALS)
            .map(|signal| {
                let room = tape.room(ACTION_BYTES);
                let set = SIGNAL_SET_BYTES;
                tape.require(libc::SYS_rt_sigaction, &[signal.into(), 0.into(), room.into(), set.into()]);
                room
            })
            .collect();
        let interval_timers = [libc::ITIMER_REAL, libc::ITIMER_VIRTUAL, libc::ITIMER_PROF].map(|which| {
            let room = tape.room(32);
            tape.require(libc::SYS_getitimer, &[which.into(), room.into()]);
            room
        });
        let posix_timers = timers
            .iter()
            .map(|timer| {
                let room = tape.room(32);
                tape.require(libc::SYS_timer_gettime, &[timer.id.into(), room.into()]);
                room
            })
            .collect();
        let time_stamps = tape.room(8);
        tape.syscall(libc::SYS_prctl, &[libc::PR_GET_TSC.into(), time_stamps.into()]);
        let mut get = |what: i32, which: u64| {
            tape.syscall(libc::SYS_prctl, &[what.into(), which.into(), 0.into(), 0.into(), 0.into()])
        };
        let speculation = [0, 1, 2].map(|which| get(libc::PR_GET_SPECULATION_CTRL, which));
        let memory_errors = get(libc::PR_MCE_KILL_GET, 0);
        let flushes = get(PR_GET_IO_FLUSHER, 0);
        let merges = get(PR_GET_MEMORY_MERGE, 0);
        const PKRU: u32 = 9;
        let keys = if sys::process::xstate_features() >> PKRU & 1 == 0 { 0 } else { KEYS };
        let left_keys: Vec<Slot> =
            (0..keys).map(|_| tape.syscall(libc::SYS_pkey_alloc, &[0.into(), 0.into()])).collect();
        for key in &left_keys {
            tape.syscall(libc::SYS_pkey_free, &[(*key).into()]);
        }
        let subreaper = tape.room(8);
        tape.require(libc::SYS_prctl, &[libc::PR_GET_CHILD_SUBREAPER.into(), subreaper.into()]);
        Question {
            actions,
            time_stamps,
            memory_errors,
            speculation,
            flushes,
            merges,
            left_keys,
            interval_timers,
            posix_timers,
            brk: tape.require(libc::SYS_brk, &[0.into()]),
            dumpable: tape.require(libc::SYS_prctl, &[libc::PR_GET_DUMPABLE.into()]),
            subreaper,
            huge_pages: tape.require(libc::SYS_prctl, &[libc::PR_GET_THP_DISABLE.into()]),
            deny: tape.syscall(libc::SYS_prctl, &[PR_GET_MDWE.into()]),
            // Fails in a kernel that was built without membarrier(2).
            barriers: tape
                .syscall(libc::SYS_membarrier, &[MEMBARRIER_CMD_GET_REGISTRATIONS.into(), 0.into(), 0.into()]),
        }
    }

    fn answer(&self, results: &Results, timers: &[Timer]) -> Answer {
        let word = |address: Address, index: usize| results.word(address.plus(index * 8));
        let value = |slot: Slot| results.get(slot).unwrap_or_default();
        let actions = self.actions.iter().map(|&at| SignalAction {
            handler: word(at, 0),
            flags: word(at, 1),
            restorer: word(at, 2),
            mask: word(at, 3),
        });
        let interval_timers = self.interval_timers.map(|at| IntervalTimer {
            interval_us: word(at, 0) * 1_000_000 + word(at, 1),
            left_us: word(at, 2) * 1_000_000 + word(at, 3),
        });
        let posix_timers = timers.iter().zip(&self.posix_timers).map(|(timer, &at)| PosixTimer {
            id: timer.id,
            clock: timer.clock,
            notify: timer.notify,
            signal: timer.signal,
            value: timer.value,
            thread: timer.target,
            interval_ns: word(at, 0) * 1_000_000_000 + word(at, 1),
            left_ns: word(at, 2) * 1_000_000_000 + word(at, 3),
            expired: 0,
        });
        Answer {
            actions: actions.collect(),
            interval_timers,
            posix_timers: posix_timers.collect(),
            brk: value(self.brk),
            dumpable: u32::try_from(value(self.dumpable)).unwrap_or_default(),
            subreaper: word(self.subreaper, 0) & 0xffff_ffff != 0,
            huge_pages_disabled: value(self.huge_pages) != 0,
            memory_deny_write_execute: value(self.deny),
            memory_barriers: value(self.barriers),
            settings: self.settings(results),
            protection_keys: self.protection_keys(results),
        }
    }

    fn protection_keys(&self, results: &Results) -> u16 {
        if self.left_keys.is_empty() {
            return 0;
        }
        let all = (1..=KEYS).fold(0u16, |keys, key| keys | 1 << key);
        let left = self.left_keys.iter().filter_map(|key| u32::try_from(results.get(*key).ok()?).ok());
        left.fold(all, |keys, key| keys & !1u16.checked_shl(key).unwrap_or(0))
    }

    /// Settings that aren't what they are at first, as the prctl(2) that sets each.
    fn settings(&self, results: &Results) -> Vec<(i32, u64, u64)> {
        let mut settings = Vec::new();
        if results.word(self.time_stamps) & 0xffff_ffff == libc::PR_TSC_SIGSEGV as u64 {
            settings.push((libc::PR_SET_TSC, libc::PR_TSC_SIGSEGV as u64, 0));
        }
        // Early, late; at first it is as the machine has it.
        if let Ok(kill @ (0 | 1)) = results.get(self.memory_errors) {
            settings.push((libc::PR_MCE_KILL, libc::PR_MCE_KILL_SET as u64, kill));
        }
        const CAN_BE_SET: u64 = 1;
        for (which, slot) in (0u64..).zip(self.speculation) {
            let state = results.get(slot).unwrap_or_default();
            // Disabled for good, until the next program, for now.
            let disabled = [1 << 3, 1 << 4, 1 << 2].into_iter().find(|bit| state & bit != 0);
            if let Some(disabled) = disabled.filter(|_| state & CAN_BE_SET != 0) {
                settings.push((libc::PR_SET_SPECULATION_CTRL, which, disabled));
            }
        }
        if let Ok(1) = results.get(self.flushes) {
            settings.push((PR_SET_IO_FLUSHER, 1, 0));
        }
        if let Ok(1) = results.get(self.merges) {
            settings.push((PR_SET_MEMORY_MERGE, 1, 0));
        }
        settings
    }
}
