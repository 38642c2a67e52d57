//! Access control for the control socket.
//!
//! Root may send any request. Members of the group that owns the socket's file may send those that [`is_read_only`]
//! lists. Jobs may send none, even if they run as root.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;

use api::{ApiError, DaemonRequest, ErrorKind, ShimRequest, VolumeRequest};
use daemon_node::machine::shim_of;
use nix::libc::{SO_PEERGROUPS, SOL_SOCKET};
use sys::proc::{Proc, Task};
use tokio::net::unix::SocketAddr;
use tokio::net::{UnixListener, UnixStream};

use super::control_group::GROUP;

/// The requests that a client may send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// All.
    Full,
    /// Those that change nothing and reveal no secret.
    ReadOnly,
}

impl Access {
    /// Checks a request.
    ///
    /// # Errors
    /// If the client may not send it.
    pub fn check(self, request: &DaemonRequest) -> Result<(), ApiError> {
        if self == Access::Full || is_read_only(request) {
            return Ok(());
        }
        let message = format!("this command requires root; the group {GROUP} may only list, inspect and read logs");
        Err(ApiError::new(ErrorKind::Invalid, message).hint("run the command with sudo"))
    }
}

/// Whether a request changes nothing, doesn't disturb jobs, and reveals no environment, token, key, memory or packet.
fn is_read_only(request: &DaemonRequest) -> bool {
    match request {
        DaemonRequest::Status
        | DaemonRequest::Nodes
        | DaemonRequest::Stats
        | DaemonRequest::ListLabels
        | DaemonRequest::SinglePoints
        | DaemonRequest::Displaced { .. }
        | DaemonRequest::CheckKernelTcp { .. }
        | DaemonRequest::Jobs { .. }
        | DaemonRequest::Inspect { .. }
        | DaemonRequest::Logs { .. }
        | DaemonRequest::LogTimes { .. }
        | DaemonRequest::History(_)
        | DaemonRequest::Events(_)
        | DaemonRequest::Attach { input: false, .. }
        | DaemonRequest::Doctor { .. }
        | DaemonRequest::Volumes(VolumeRequest::List { .. })
        | DaemonRequest::ListImages
        | DaemonRequest::Nat(None)
        | DaemonRequest::Ports
        | DaemonRequest::Connections { .. }
        | DaemonRequest::Addresses
        | DaemonRequest::Blocks
        | DaemonRequest::CheckStore { repair: false }
        | DaemonRequest::BalanceStatus => true,
        // The shim obeys whatever the daemon forwards.
        DaemonRequest::Ask { question, .. } => {
            [ShimRequest::Status, ShimRequest::Sockets].iter().any(|allowed| *question == serde_json::json!(allowed))
        }
        _ => false,
    }
}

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

/// Whether the client runs as root or as the daemon's user.
pub fn is_privileged(stream: &UnixStream) -> bool {
    stream.peer_cred().is_ok_and(|client| client.uid() == 0 || client.uid() == rustix::process::geteuid().as_raw())
}

/// Whether the client was in the socket file's group when it connected, and the file's mode admits that group.
fn is_in_group(stream: &UnixStream) -> io::Result<bool> {
    let address = stream.local_addr()?;
    let file = address.as_pathname().ok_or(io::ErrorKind::NotFound)?.metadata()?;
    if file.gid() == 0 || file.mode() & 0o020 == 0 {
        return Ok(false);
    }
    Ok(stream.peer_cred()?.gid() == file.gid()
        || sys::socket::option(stream.as_fd(), SOL_SOCKET, SO_PEERGROUPS)?
            .as_chunks()
            .0
            .contains(&file.gid().to_ne_bytes()))
}

/// Determines a client's access from its credentials.
///
/// # Errors
/// If the client may not use the control socket.
pub fn admit(stream: &UnixStream) -> Result<Access, ApiError> {
    let refused = |message: &str, hint: &str| Err(ApiError::new(ErrorKind::Invalid, message).hint(hint));
    let client = stream.peer_cred().map_err(ApiError::internal)?;
    let access = if is_privileged(stream) { Access::Full } else { Access::ReadOnly };
    if access == Access::ReadOnly && !is_in_group(stream).unwrap_or(false) {
        return refused(&format!("only root and the group {GROUP} may use the daemon"), "run the command with sudo");
    }
    // Jobs run in descendant PID namespaces. A client in an unrelated namespace has PID 0 here.
    let process = client.pid().and_then(|pid| u32::try_from(pid).ok()).filter(|pid| *pid != 0);
    let unavailable = |message: String, hint: &str| Err(ApiError::new(ErrorKind::Unavailable, message).hint(hint));
    match process.map_or(Ok(false), |process| is_of_a_job(&Proc::own(), process)) {
        Ok(false) => Ok(access),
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
