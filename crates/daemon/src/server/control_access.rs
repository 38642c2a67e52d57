//! Access control for the control socket: only root may use it, and jobs may not, even if they run as root.

use std::io;

use api::{ApiError, ErrorKind};
use sys::proc::{Proc, Task};
use tokio::net::UnixStream;

use crate::machine::shim_of;

/// Refuses a client that may not use the control socket.
///
/// # Errors
/// The reason for the refusal.
pub fn refuse(stream: &UnixStream) -> Result<(), ApiError> {
    let refused = |message: &str, hint: &str| Err(ApiError::new(ErrorKind::Invalid, message).hint(hint));
    let client = stream.peer_cred().map_err(ApiError::internal)?;
    if client.uid() != 0 && client.uid() != rustix::process::geteuid().as_raw() {
        return refused("only root may use the daemon", "run the command with sudo");
    }
    // Jobs run in descendant PID namespaces. A client in an unrelated namespace has PID 0 here.
    let process = client.pid().and_then(|pid| u32::try_from(pid).ok()).filter(|pid| *pid != 0);
    if process.is_some_and(|process| is_of_a_job(&Proc::own(), process).unwrap_or(true)) {
        return refused("a job may not use the daemon", "run the command outside the job");
    }
    Ok(())
}

/// Whether a process descends from a shim. A shim itself doesn't: its parent is a daemon or init.
fn is_of_a_job(proc: &Proc, process: u32) -> io::Result<bool> {
    let mut parent = proc.stat(Task::Process(process))?.parent;
    while parent > 1 {
        if shim_of(&proc.read(Task::Process(parent), "cmdline")?).is_some() {
            return Ok(true);
        }
        parent = proc.stat(Task::Process(parent))?.parent;
    }
    Ok(false)
}
