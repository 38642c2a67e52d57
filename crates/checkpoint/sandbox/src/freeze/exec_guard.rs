//! Ends the deadlock between seizing a process's threads and its execve(2).
//!
//! `PTRACE_SEIZE` waits for the execve(2), and that waits until the tracees that it has killed are reaped. Any other
//! thread of the tracer's process can reap them.

use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::Duration;

use checkpoint_model::error::{Error, Result};
use sys::proc::Task;

use crate::view::SandboxView;

/// The longest duration of the deadlock. Most guards are dropped earlier, and so read nothing.
const REAP_INTERVAL: Duration = Duration::from_millis(500);

/// Reaps the job's killed threads until it is dropped.
pub struct ExecGuard {
    _stop: Sender<()>,
}

impl ExecGuard {
    pub fn start(inside: &SandboxView) -> Result<ExecGuard> {
        let (inside, (stop, stopped)) = (inside.clone(), mpsc::channel());
        let reap = move || {
            while stopped.recv_timeout(REAP_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                inside.processes().unwrap_or_default().into_iter().for_each(|process| reap_killed(&inside, process));
            }
        };
        let thread = std::thread::Builder::new().name("exec-guard".into()).spawn(reap);
        thread.map(|_| ExecGuard { _stop: stop }).map_err(|error| Error::system("starting a thread", error))
    }
}

/// The kernel releases the main thread automatically.
fn reap_killed(inside: &SandboxView, process: u32) {
    for number in inside.proc.threads(process).unwrap_or_default().into_iter().filter(|number| *number != process) {
        if inside.proc.stat(Task::Thread(process, number)).is_ok_and(|stat| stat.is_zombie())
            && let Ok(tid) = inside.pids.outside(number)
        {
            // The tracer of the sleepers won't learn of this exit, so it has to give up all of them.
            let mut watched = inside.watched.lock();
            watched.is_recalled |= matches!(sys::process::reap_if_ended(tid), Ok(Some(_)));
        }
    }
}
