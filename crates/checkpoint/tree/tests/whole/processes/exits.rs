//! Jobs that exit, are stopped or outlive their main process around a migration, and aborted migrations.

use std::io::Write;
use std::time::{Duration, Instant};

use checkpoint::{Event, ExitStatus, Sandbox};
use libtest_mimic::Trial;

use crate::ensure;
use crate::support::{COUNTER, Job, Moment, Outcome, Precopy, slow_trial, trial, wait_event};

pub fn trials() -> Vec<Trial> {
    vec![
        trial("exits::a_daemon_migrates_after_its_main_process_has_exited", daemon),
        trial("exits::sigkill_kills_every_process", killed),
        trial("exits::stopped_job_stays_stopped", stopped),
        trial("exits::abort_leaves_the_job_running", abort),
        trial("exits::abort_leaves_a_thread_running_that_could_not_be_stopped", unstoppable),
        slow_trial("exits::sigkill_kills_a_job_with_a_thread_that_could_not_be_stopped", unstoppable_killed),
        trial("exits::the_first_resumed_thread_may_exit_its_process", first_thread_exits),
    ]
}

/// Multithreaded processes in which every thread exits the process once a file exists.
const EXITERS: &str = r#"
import os, sys, threading, time
def end():
    while not os.path.exists(sys.argv[1]):
        time.sleep(0.01)
    os._exit(3)
for _ in range(6):
    if os.fork() == 0:
        for _ in range(8):
            threading.Thread(target=end).start()
        end()
print("ready", flush=True)
print(*(os.waitstatus_to_exitcode(os.wait()[1]) for _ in range(6)), flush=True)
sys.stdin.readline()
"#;

/// The file is created during the pause, so the first thread to resume kills the threads that are still stopped.
fn first_thread_exits() -> Outcome {
    let directory = tempfile::tempdir()?;
    let flag = directory.path().join("flag");
    let mut job = Job::start(&["python3", "-S", "-c", EXITERS, &flag.to_string_lossy()])?;
    ensure!(job.line()? == "ready", "it didn't start");
    job.migrate_while(Precopy::None, |moment, _| match moment {
        Moment::Frozen => Ok(std::fs::write(&flag, "")?),
        Moment::Round => Ok(()),
    })?;
    let line = job.line()?;
    ensure!(line == "3 3 3 3 3 3", "{line}");
    job.migrate(Precopy::None)?;
    job.say("end")?;
    Ok(())
}

/// The main process forks a child (in the same session, a new one, or one whose leader exits) and exits on SIGUSR1.
const DAEMON: &str = r#"
import os, select, signal, sys
signal.signal(signal.SIGUSR1, lambda number, frame: os._exit(3))
if os.fork():
    while True:
        select.select([], [], [], 0.1)
if sys.argv[1] != "background":
    os.setsid()
if sys.argv[1] == "daemon" and os.fork():
    os._exit(0)
def end(number, frame):
    os.write(1, b"term\n")
    os._exit(0)
signal.signal(signal.SIGTERM, end)
while True:
    # Python handles a signal between two of its own instructions; one that comes when it is about to read would wait for a line.
    while not select.select([0], [], [], 0.1)[0]:
        pass
    if not (line := sys.stdin.readline()):
        break
    print(line.strip(), os.getpid(), os.getpgid(0), os.getsid(0), flush=True)
"#;

/// When the main process exits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Before,
    During(Moment),
}

fn daemon() -> Outcome {
    let ends = [End::Before, End::During(Moment::Round), End::During(Moment::Frozen)];
    for kind in ["background", "session", "daemon"] {
        for end in ends {
            without_main_process(kind, end).map_err(|error| format!("{kind}, {end:?}: {error}"))?;
        }
    }
    Ok(())
}

fn without_main_process(kind: &str, end: End) -> Outcome {
    let root_exit = Event::RootExited { status: ExitStatus::Code(3) };
    let mut job = Job::start(&["python3", "-c", DAEMON, kind])?;
    job.say("at")?;
    let before = job.line()?;
    ensure!(before.starts_with("at "), "before the first migration: {before}");
    if end == End::Before {
        exit_main_process(&job.sandbox)?;
        wait_event(&mut job.sandbox, |event| *event == root_exit)?;
        job.migrate_and_abort(Precopy::Rounds(1))?;
    }
    job.migrate_while(Precopy::Rounds(2), |moment, sandbox| match end {
        End::During(when) if when == moment && moment == Moment::Round => exit_main_process(sandbox),
        // The signal is delivered when the process resumes.
        End::During(when) if when == moment => Ok(sandbox.signal_root(sys::libc::SIGUSR1)?),
        _ => Ok(()),
    })?;
    for precopy in [Precopy::None, Precopy::Rounds(2)] {
        // Every new sandbox reports the main process's exit status.
        wait_event(&mut job.sandbox, |event| *event == root_exit)?;
        ensure!(job.sandbox.root_pid().is_none(), "the job has a main process again");
        job.say("at")?;
        let line = job.line()?;
        ensure!(line == before, "{line} after a migration, {before} before");
        job.migrate(precopy)?;
    }
    wait_event(&mut job.sandbox, |event| *event == root_exit)?;
    // Without a main process, the signal goes to init's children.
    job.sandbox.signal(sys::libc::SIGTERM)?;
    let line = job.line()?;
    ensure!(line == "term", "after the signal: {line}");
    wait_event(&mut job.sandbox, |event| *event == Event::JobEmpty)?;
    ensure!(job.sandbox.signal(sys::libc::SIGTERM).is_err(), "an empty job took a signal");
    Ok(())
}

/// Makes the main process exit, and waits for that.
fn exit_main_process(sandbox: &Sandbox) -> Outcome {
    let deadline = Instant::now() + Duration::from_secs(30);
    // It may already have exited in an earlier round.
    let Ok(()) = sandbox.signal_root(sys::libc::SIGUSR1) else { return Ok(()) };
    while sandbox.root_pid().is_some() {
        ensure!(Instant::now() < deadline, "the main process doesn't exit");
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

fn killed() -> Outcome {
    let mut job = Job::start(&["sh", "-c", "sh -c 'sleep 1000; true' & echo up; sleep 1000; true"])?;
    ensure!(job.line()? == "up", "it didn't start");
    job.migrate(Precopy::None)?;
    job.sandbox.signal(sys::libc::SIGKILL)?;
    let status = ExitStatus::Signal(sys::libc::SIGKILL);
    wait_event(&mut job.sandbox, |event| *event == Event::RootExited { status })?;
    wait_event(&mut job.sandbox, |event| *event == Event::JobEmpty)?;
    Ok(())
}

fn stopped() -> Outcome {
    let mut job = Job::start(&["sh", "-c", "echo ready; read line; echo got $line; read line"])?;
    ensure!(job.line()? == "ready", "it didn't start");
    job.sandbox.signal_root(sys::libc::SIGSTOP)?;
    let state = |job: &Job| -> Option<u8> {
        let pid = job.sandbox.root_pid()?.as_raw().unsigned_abs();
        Some(sys::proc::Proc::own().stat(sys::proc::Task::Process(pid)).ok()?.state)
    };
    let wait_stopped = |job: &Job| {
        let start = Instant::now();
        while state(job) != Some(b'T') && start.elapsed() < Duration::from_secs(30) {
            std::thread::sleep(Duration::from_millis(1));
        }
        state(job)
    };
    ensure!(wait_stopped(&job) == Some(b'T'), "it doesn't stop");
    job.migrate(Precopy::None)?;
    job.say("word")?;
    ensure!(wait_stopped(&job) == Some(b'T'), "it isn't stopped any more: {:?}", state(&job));
    job.sandbox.signal_root(sys::libc::SIGCONT)?;
    ensure!(job.line()? == "got word", "it didn't resume");
    Ok(())
}

fn abort() -> Outcome {
    let mut job = Job::start(&["python3", "-c", COUNTER])?;
    let mut expected = 1;
    for precopy in [Precopy::None, Precopy::Rounds(2), Precopy::None, Precopy::Rounds(1)] {
        for _ in 0..5 {
            let line = job.line()?;
            ensure!(line.starts_with(&format!("{expected} ")), "line {expected} is {line:?}");
            expected += 1;
        }
        job.migrate_and_abort(precopy)?;
    }
    // The abort leaves no injection region and no tracer behind.
    let root = job.sandbox.root_pid().ok_or("it has no root")?;
    let maps = std::fs::read_to_string(format!("/proc/{root}/maps"))?;
    ensure!(!maps.starts_with("00100000-"), "the injection region is still mapped:\n{maps}");
    let status = std::fs::read_to_string(format!("/proc/{root}/status"))?;
    ensure!(status.contains("TracerPid:\t0\n"), "it is still traced");
    for _ in 0..5 {
        let line = job.line()?;
        ensure!(line.starts_with(&format!("{expected} ")), "line {expected} is {line:?}");
        expected += 1;
    }
    job.migrate(Precopy::Rounds(2))?;
    ensure!(job.line()?.starts_with(&format!("{expected} ")), "it didn't resume");
    Ok(())
}

/// Blocks in vfork until its child has read a byte.
const VFORK: &str = r#"
import ctypes, os
# clone(2) with CLONE_VFORK: the parent waits until the child exits or executes a program.
if ctypes.PyDLL(None).syscall(56, 0x4000 | 17, 0, 0, 0, 0) == 0:
    os.write(1, b"waiting\n")
    os.read(0, 1)
    os._exit(0)
os.write(1, b"runs on\n")
os.read(0, 1)
"#;

/// Starts a job that can't be stopped, and makes two failing attempts to migrate it.
fn start_unstoppable() -> Result<Job, Box<dyn std::error::Error>> {
    let mut job = Job::start(&["python3", "-S", "-c", VFORK])?;
    ensure!(job.line()? == "waiting", "it didn't start");
    for precopy in [Precopy::Rounds(1), Precopy::None] {
        let Err(error) = job.migrate_and_abort(precopy) else { return Err("it was stopped".into()) };
        ensure!(error.to_string().contains("vfork"), "with {precopy:?}: {error}");
    }
    Ok(job)
}

fn unstoppable() -> Outcome {
    let mut job = start_unstoppable()?;
    job.input.write_all(b"x")?;
    let deadline = Instant::now() + Duration::from_secs(60);
    while sys::ptrace::detach_pending() {
        ensure!(Instant::now() < deadline, "it is still traced");
        std::thread::sleep(Duration::from_millis(1));
    }
    ensure!(job.line()? == "runs on", "it didn't resume");
    job.migrate(Precopy::Rounds(1))?;
    job.input.write_all(b"x")?;
    wait_event(&mut job.sandbox, |event| *event == Event::JobEmpty)?;
    Ok(())
}

fn unstoppable_killed() -> Outcome {
    let mut job = start_unstoppable()?;
    job.sandbox.signal(sys::libc::SIGKILL)?;
    wait_event(&mut job.sandbox, |event| *event == Event::JobEmpty)?;
    // Dropping the sandbox of such a job doesn't hang either.
    drop(start_unstoppable()?);
    Ok(())
}
