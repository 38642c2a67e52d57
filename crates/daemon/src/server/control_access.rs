//! Access control for the control socket: only root may use it, and jobs may not, even if they run as root.

use std::fs::File;
use std::io;

use api::{ApiError, ErrorKind};
use sys::proc::{Proc, Task};
use tokio::net::unix::SocketAddr;
use tokio::net::{UnixListener, UnixStream};

use crate::machine::shim_of;

/// Accepts a connection. When descriptors run out, gives up the `spare` one, so that the client is told instead of
/// waiting in the backlog.
///
/// # Errors
/// As accept(2).
pub async fn accept(listener: &UnixListener, spare: &mut Option<File>) -> io::Result<(UnixStream, SocketAddr)> {
    if spare.is_none() {
        *spare = File::open("/dev/null").ok();
    }
    match listener.accept().await {
        Err(error) if lacks_descriptors(&error) && spare.take().is_some() => listener.accept().await,
        accepted => accepted,
    }
}

fn lacks_descriptors(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(nix::libc::EMFILE | nix::libc::ENFILE))
}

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
    let unavailable = |message: String, hint: &str| Err(ApiError::new(ErrorKind::Unavailable, message).hint(hint));
    match process.map_or(Ok(false), |process| is_of_a_job(&Proc::own(), process)) {
        Ok(false) => Ok(()),
        Ok(true) => refused("a job may not use the daemon", "run the command outside the job"),
        Err(error) if lacks_descriptors(&error) => unavailable(
            format!("the daemon has run out of file descriptors: {error}"),
            "stop some of its clients (pgrep -af 'migd (run|logs)'), or raise LimitNOFILE= with: systemctl edit migd",
        ),
        Err(error) => unavailable(format!("the daemon can't identify the client's process: {error}"), "try again"),
    }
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
