//! Stops every thread of a job, or of one process.
//!
//! # The problem
//!
//! A dump is consistent only if no thread runs, and it needs ptrace to read registers and to inject syscalls. But
//! ptrace stops one thread at a time, and the others keep running meanwhile:
//!
//! * They create threads and processes. If a thread forks after the list was read, stopping the listed threads leaves a
//!   child running, which can change shared memory during the dump.
//! * They wait for each other. A parent in vfork(2) can't stop until its child has called execve(2). If the child is
//!   stopped first, waiting for the parent never ends. A thread in slow disk I/O looks the same from outside.
//! * They call execve(2), which can deadlock with the tracer: see [`exec_guard`].
//!
//! # The rule
//!
//! The children of a traced thread are traced from their creation, so only threads that aren't seized yet can create
//! unknown ones. [`stop_all`] therefore seizes and stops the listed threads, compares them with `/proc`, and repeats
//! that until it finds no new thread. On return none is running.
//!
//! If no further thread stops for [`ATTEMPT_TIMEOUT`], the attempt ends and *all* threads are resumed, since any of
//! them may be the one that the straggler waits for. The job runs until the straggler has left the kernel and
//! [`sys::ptrace::detach_pending`] has released it, and then the next attempt starts. This keeps the job serving while
//! it can't be frozen. After [`FREEZE_TIMEOUT`], the error names the thread and its wait channel.
//!
//! Each stop interrupts a blocking system call, even in a failed attempt. [`interruption`] hides that from the program.

pub mod exec_guard;
pub mod interruption;

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use checkpoint_model::deadline::Deadline;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::job::TrackedProcess;
use rustc_hash::{FxHashMap, FxHashSet};
use sys::Pid;
use sys::proc::Task;
use sys::ptrace::{Progress, Seized, Stopped, back_off, detach_pending};

use crate::freeze::exec_guard::ExecGuard;
use crate::threads::partial_syscalls;
use crate::threads::tracers::Share;
use crate::threads::watched::Barrier;
use crate::view::SandboxView;

/// A process whose threads are all stopped.
#[derive(Debug)]
pub struct Frozen {
    /// Its PID in the job.
    pub process: u32,
    /// Its host PID.
    pub pid: Pid,
    /// Its threads other than the [watched](crate::threads::watched) ones, by TID in the job.
    pub threads: BTreeMap<u32, Stopped>,
    _barrier: Barrier,
    _share: Share,
}

impl Frozen {
    /// The thread with the lowest TID, which is normally the main thread.
    pub fn leader(&mut self) -> Result<&mut Stopped> {
        self.threads.values_mut().next().ok_or(Error::Gone)
    }
}

/// An attempt is abandoned if no further thread stops for this long.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(60);
/// The limit for all attempts together.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the job runs between two checks of the threads that couldn't be stopped.
const RETRY_DELAY: Duration = Duration::from_millis(5);
/// With fewer threads in a process, the order in which they are stopped hardly matters.
const MANY_THREADS: usize = 32;

/// Stops the process `only`, or all processes of the job.
pub fn stop(inside: &SandboxView, only: Option<u32>) -> Result<Vec<Frozen>> {
    note_control_buffers(inside, only)?;
    stop_by(inside, only, &FxHashSet::default(), Deadline::default())
}

/// Prepares a [`stop_by`] for partial recvmsg(2) calls. To save time, it looks only at the processes that an earlier
/// [`stop`] has found in such a call.
pub fn note_known_control_buffers(inside: &SandboxView) -> Result<()> {
    inside.control_buffers.users().into_iter().try_for_each(|process| note_control_buffers(inside, Some(process)))
}

fn note_control_buffers(inside: &SandboxView, only: Option<u32>) -> Result<()> {
    for (process, threads) in list(inside, only)? {
        inside.control_buffers.note(&inside.proc, process, &threads);
    }
    Ok(())
}

/// Like [`stop`], but resumes the threads and fails if some are still running at the deadline. The threads with
/// the TIDs in `idle` are stopped first, so that the others keep serving clients meanwhile.
pub fn stop_by(
    inside: &SandboxView,
    only: Option<u32>,
    idle: &FxHashSet<u32>,
    deadline: Deadline,
) -> Result<Vec<Frozen>> {
    let (_share, start) = (inside.tracers.share(), Instant::now());
    loop {
        let stuck = match try_stop(inside, only, idle, deadline) {
            Err(error @ Error::Stuck { .. }) => error,
            result => return result,
        };
        let mut is_late = true;
        while is_late {
            std::thread::sleep(RETRY_DELAY);
            is_late = detach_pending();
            if start.elapsed() > FREEZE_TIMEOUT || deadline.check().is_err() {
                return Err(stuck);
            }
        }
    }
}

/// Lists, by PID, the threads that wait for a futex or in a restarted call, in processes with many threads. The result
/// is only a hint, so it needn't be current.
pub fn idle_threads(inside: &SandboxView, processes: &[TrackedProcess]) -> Vec<(u32, Vec<u32>)> {
    let calls = [sys::libc::SYS_futex, sys::libc::SYS_restart_syscall].map(|number| format!("{number} "));
    let idle = |&TrackedProcess { process, .. }: &TrackedProcess| {
        let mut threads = Some(unwatched_threads(inside, process)).filter(|all| all.len() >= MANY_THREADS)?;
        threads.retain(|thread| {
            let call = inside.proc.read(Task::Thread(process, *thread), "syscall").unwrap_or_default();
            calls.iter().any(|number| call.starts_with(number.as_bytes()))
        });
        (!threads.is_empty()).then_some((process, threads))
    };
    processes.iter().filter_map(idle).collect()
}

/// The TIDs of the threads that a freeze of this process stops.
pub fn unwatched_threads(inside: &SandboxView, process: u32) -> Vec<u32> {
    inside.watched.others(process, inside.proc.threads(process).unwrap_or_default())
}

fn try_stop(inside: &SandboxView, only: Option<u32>, idle: &FxHashSet<u32>, deadline: Deadline) -> Result<Vec<Frozen>> {
    let _guard = ExecGuard::start(inside)?;
    let _barrier = inside.watched.barrier();
    let (mut running, mut stopped) = (Vec::new(), Vec::new());
    match stop_all(inside, only, idle, deadline, &mut running, &mut stopped) {
        Ok(listed) => collect(inside, &listed, stopped),
        Err(error) => {
            // Resume the stopped threads first: the others may be waiting for them.
            stopped.into_iter().for_each(|mut thread| interruption::hide(inside, &mut thread));
            Err(error)
        }
    }
}

/// Stops threads until none is left running, and lists them.
fn stop_all(
    inside: &SandboxView,
    only: Option<u32>,
    idle: &FxHashSet<u32>,
    deadline: Deadline,
    running: &mut Vec<Seized>,
    stopped: &mut Vec<Stopped>,
) -> Result<Vec<Listed>> {
    let mut known: FxHashSet<Pid> = FxHashSet::default();
    let mut listed = list(inside, only)?;
    let only_idle = |(process, threads): &Listed| {
        (*process, threads.iter().copied().filter(|(thread, _)| idle.contains(thread)).collect())
    };
    let mut is_unchecked = seize_new(inside, &Vec::from_iter(listed.iter().map(only_idle)), &mut known, running)?;
    wait_all(inside, running, stopped, &mut known, deadline)?;
    for thread in stopped.iter_mut() {
        // This saves the thread's state. After a failure, `collect` tries again and reports the error.
        let _ = thread.registers();
    }
    while seize_new(inside, &listed, &mut known, running)? | std::mem::take(&mut is_unchecked) {
        wait_all(inside, running, stopped, &mut known, deadline)?;
        if !is_complete(inside, only, &listed, stopped) {
            listed = list(inside, only)?;
        }
    }
    // The early images of watched threads are relative to the main thread, so they are useless once that has exited.
    for &(process, _) in listed.iter().filter(|(process, _)| inside.watched.count(*process) > 0) {
        if !inside.pids.outside(process).is_ok_and(|pid| stopped.iter().any(|thread| thread.thread() == pid)) {
            inside.watched.lock().is_recalled = true;
            return Err(stuck(inside, process));
        }
    }
    let own: FxHashSet<Pid> = listed.iter().flat_map(|(_, threads)| threads).map(|(_, tid)| *tid).collect();
    // Children that the process forked meanwhile are stopped too.
    if only.is_some() && stopped.iter().any(|thread| !own.contains(&thread.thread())) {
        listed = list(inside, None)?;
    }
    deadline.check().map(|()| listed)
}

/// Whether all listed threads are stopped and no others exist. Counting thousands of threads is faster than listing
/// them again.
fn is_complete(inside: &SandboxView, only: Option<u32>, listed: &[Listed], stopped: &[Stopped]) -> bool {
    let stopped: FxHashSet<Pid> = stopped.iter().map(Stopped::thread).collect();
    let is_whole = |(process, threads): &Listed| {
        threads.iter().all(|(_, tid)| stopped.contains(tid))
            && inside
                .proc
                .thread_count(*process)
                .is_ok_and(|count| count == threads.len() + inside.watched.count(*process))
    };
    let numbers = listed.iter().map(|(process, _)| *process);
    listed.iter().all(is_whole) && (only.is_some() || inside.processes().is_ok_and(|now| now.into_iter().eq(numbers)))
}

/// A process's PID, and its threads as (TID in the job, host TID).
type Listed = (u32, Vec<(u32, Pid)>);

/// Lists the threads of one process, or of all. Threads that exit meanwhile are left out.
fn list(inside: &SandboxView, only: Option<u32>) -> Result<Vec<Listed>> {
    let processes = match only {
        Some(process) => vec![process],
        None => inside.processes()?,
    };
    let threads = |process| {
        let numbers = unwatched_threads(inside, process).into_iter();
        (process, numbers.filter_map(|number| Some((number, inside.pids.outside(number).ok()?))).collect())
    };
    Ok(processes.into_iter().map(threads).collect())
}

/// Seizes and interrupts the threads that aren't traced yet. Returns whether there were any.
fn seize_new(
    inside: &SandboxView,
    listed: &[Listed],
    known: &mut FxHashSet<Pid>,
    running: &mut Vec<Seized>,
) -> Result<bool> {
    let (before, repair) = (running.len(), interruption::repair(inside));
    for &(process, ref threads) in listed {
        for &(thread, tid) in threads {
            if known.contains(&tid) {
                continue;
            }
            match Seized::new(tid) {
                Ok(seized) => {
                    known.insert(tid);
                    running.push(seized.repair_on_drop(&repair));
                }
                Err(error) if has_exited(inside, process, thread, &error) => {}
                Err(error) => return Err(Error::process(process, "tracing a thread", error)),
            }
        }
    }
    // The downtime begins here: seizing doesn't stop a thread.
    running[before..]
        .iter()
        .try_for_each(Seized::interrupt)
        .map_err(|error| Error::system("stopping a thread", error))?;
    Ok(running.len() > before)
}

/// Whether tracing a thread has failed because it has exited.
pub fn has_exited(inside: &SandboxView, process: u32, thread: u32, error: &io::Error) -> bool {
    error.raw_os_error() == Some(sys::libc::ESRCH)
        || inside.proc.stat(Task::Thread(process, thread)).map_or(true, |stat| stat.is_zombie())
}

/// Waits until all traced threads have stopped or exited.
fn wait_all(
    inside: &SandboxView,
    running: &mut Vec<Seized>,
    stopped: &mut Vec<Stopped>,
    known: &mut FxHashSet<Pid>,
    deadline: Deadline,
) -> Result<()> {
    let mut progress = Instant::now();
    while !running.is_empty() {
        let before = running.len();
        for mut seized in std::mem::take(running) {
            let born = seized.take_children();
            let mut born_later = Vec::new();
            match seized.poll_stop().map_err(|error| Error::system("waiting for a thread to stop", error))? {
                Progress::Running(seized) => running.push(seized),
                Progress::Stopped(mut thread) => {
                    born_later = thread.take_children();
                    stopped.push(thread);
                }
                Progress::Ended => {}
            }
            for child in born.into_iter().chain(born_later) {
                if known.insert(child) {
                    running.push(Seized::auto_attached(child));
                }
            }
        }
        if running.len() < before {
            progress = Instant::now();
        } else if progress.elapsed() > ATTEMPT_TIMEOUT {
            return Err(stuck(inside, inside.pids.inside(running[0].thread()).unwrap_or_default()));
        } else {
            deadline.check()?;
            back_off(progress.elapsed());
        }
    }
    Ok(())
}

/// The error for a thread that doesn't stop.
pub fn stuck(inside: &SandboxView, thread: u32) -> Error {
    let process = inside.process_of(thread).unwrap_or(thread);
    let mut place = inside.proc.read_text(Task::Thread(process, thread), "wchan").unwrap_or_default();
    if place == "kernel_clone" {
        place += " (vfork: until its child executes a program or exits)";
    }
    Error::Stuck { process, thread, place }
}

/// Groups stopped threads by process.
fn collect(inside: &SandboxView, listed: &[Listed], stopped: Vec<Stopped>) -> Result<Vec<Frozen>> {
    let mut by_thread: FxHashMap<Pid, Stopped> = stopped.into_iter().map(|thread| (thread.thread(), thread)).collect();
    let now = inside.clocks();
    // The number of seccomp filters that every thread inherits from init, read at most once.
    let mut known = None;
    let mut filters = || match known {
        Some(count) => Ok(count),
        None => {
            let count = inside.proc.status(Task::Process(1))?.seccomp_filters as usize;
            known = Some(count);
            Ok(count)
        }
    };
    let mut all = Vec::new();
    for &(process, ref numbers) in listed {
        let mut threads = BTreeMap::new();
        for &(number, tid) in numbers {
            if let Some(mut thread) = by_thread.remove(&tid) {
                inside
                    .timeouts
                    .note(number, &mut thread)
                    .and_then(|()| inside.calls.note(number, &mut thread, now, &mut filters))
                    .map_err(|error| Error::process(process, "reading registers", error))?;
                threads.insert(number, thread);
            }
        }
        if threads.is_empty() {
            continue;
        }
        let pid =
            inside.pids.outside(process).map_err(|error| Error::process(process, "translating its PID", error))?;
        for (number, thread) in &mut threads {
            if let Err(error) = partial_syscalls::finish_later(pid, thread, &inside.control_buffers) {
                // The call then returns a short count, as if a signal had interrupted it.
                tracing::debug!(process, thread = number, %error, "failed to arrange the completion of a partial system call");
            }
        }
        all.push(Frozen { process, pid, threads, _barrier: inside.watched.barrier(), _share: inside.tracers.share() });
    }
    Ok(all)
}
