//! Stops a node's jobs when the machine shuts down, while it still has its network and file systems.
//!
//! This needs no daemon. The service runs it after the daemon has stopped, so the jobs keep their records until the node
//! returns and restarts those that have a restart policy, or until `migd node forget` restarts them elsewhere.

use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use anyhow::bail;
use daemon_node::machine::{self, RunningShim};
use daemon_node::node::files::shutdown_marker;
use host::paths::JobPaths;
use nix::libc::SIGTERM;
use sys::process::{pidfd_open, pidfd_send_signal};

/// How long the shims may take. A shim kills its job at most 40 seconds after SIGTERM, and then closes its connections.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Makes each shim of this node terminate its job, and waits until they have exited. Returns their number.
///
/// # Errors
/// If a shim doesn't exit in time.
pub fn stop_jobs() -> anyhow::Result<usize> {
    let deadline = Instant::now() + TIMEOUT;
    let signalled: Vec<_> = machine::shims().into_iter().filter_map(|shim| Some((terminate(&shim)?, shim))).collect();
    let remaining = signalled.iter().filter(|(process, _)| !machine::wait_for_exit(process.as_fd(), deadline));
    let remaining: Vec<_> = remaining.map(|(_, shim)| format!("{} (PID {})", shim.job, shim.process)).collect();
    if !remaining.is_empty() {
        bail!("the shims of these jobs did not exit within {} s: {}", TIMEOUT.as_secs(), remaining.join(", "));
    }
    Ok(signalled.len())
}

/// Sends SIGTERM to a shim and returns its pidfd; `None` if it has exited already.
fn terminate(shim: &RunningShim) -> Option<OwnedFd> {
    let process = pidfd_open(sys::Pid::from_raw(shim.process.try_into().ok()?)).ok()?;
    // Check again after opening the pidfd, because the PID may have been reused.
    machine::shim_of(&std::fs::read(format!("/proc/{}/cmdline", shim.process)).ok()?)?;
    let paths = JobPaths::new(&shim.directory);
    if !paths.exit().exists() {
        // Without the file, the job's exit status decides whether it is restarted.
        let _ = std::fs::write(shutdown_marker(&paths), "");
    }
    pidfd_send_signal(process.as_fd(), SIGTERM).ok()?;
    Some(process)
}
