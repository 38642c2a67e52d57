//! Who may ask the daemon: root, but no job, even if it runs as root.

use std::io;

use api::{ApiError, ErrorKind};
use sys::proc::{Place, Proc};
use tokio::net::UnixStream;

use crate::machine::shim_of;

/// Refuses a client of the control socket that may not give orders.
///
/// # Errors
/// Why not.
pub fn refuse(stream: &UnixStream) -> Result<(), ApiError> {
    let refused = |message: &str, hint: &str| Err(ApiError::new(ErrorKind::Invalid, message).hint(hint));
    let client = stream.peer_cred().map_err(ApiError::internal)?;
    if client.uid() != 0 && client.uid() != rustix::process::geteuid().as_raw() {
        return refused("only root may ask the daemon", "run the command with sudo");
    }
    // Jobs are in namespaces below this one. A client in another has no number here.
    let process = client.pid().and_then(|pid| u32::try_from(pid).ok()).filter(|pid| *pid != 0);
    if process.is_some_and(|process| is_of_a_job(&Proc::own(), process).unwrap_or(true)) {
        return refused("a job may not ask the daemon", "run the command outside of jobs");
    }
    Ok(())
}

/// Whether a process descends from a shim. A shim itself doesn't: its parent is a daemon, or nobody.
fn is_of_a_job(proc: &Proc, process: u32) -> io::Result<bool> {
    let mut parent = proc.stat(Place::Process(process))?.parent;
    while parent > 1 {
        if shim_of(&proc.read(Place::Process(parent), "cmdline")?).is_some() {
            return Ok(true);
        }
        parent = proc.stat(Place::Process(parent))?.parent;
    }
    Ok(false)
}
