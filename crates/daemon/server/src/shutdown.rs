//! Stops a node's jobs when the machine shuts down, while it still has its network and file systems.
//!
//! This needs no daemon. The service runs it after the daemon has stopped, so the jobs keep their records until the node
//! returns and restarts those that have a restart policy, or until `migd node forget` restarts them elsewhere. A job's
//! standby copy gets a last refresh, because the job may start there.

use std::os::fd::{AsFd, OwnedFd};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::bail;
use api::JobId;
use daemon_node::machine::{self, RunningShim};
use daemon_node::node::files::shutdown_marker;
use daemon_node::state_dir;
use daemon_storage::transfer::standby::last_refresh::LastRefresh;
use host::paths::{JobPaths, StatePaths};
use nix::libc::SIGTERM;
use sys::process::{pidfd_open, pidfd_send_signal};

/// How long the shims may take. A shim kills its job at most 40 seconds after SIGTERM, and then closes its connections.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Makes each shim of this node terminate its job, and waits until they have exited and the standby copies are
/// refreshed. Returns their number.
///
/// # Errors
/// If a shim doesn't exit in time. A failed refresh is only reported.
pub fn stop_jobs() -> anyhow::Result<usize> {
    let (deadline, shims) = (Instant::now() + TIMEOUT, machine::shims());
    let state = shims.iter().find_map(|shim| Some(StatePaths::new(shim.directory.parent()?.parent()?)));
    // A daemon that still runs has the lock, and refreshes the copies itself.
    let locked = state.and_then(|state| Some((state_dir::lock(&state).ok()?, state)));
    let prepare = |shim: &RunningShim| Some((shim.job, LastRefresh::prepare(&locked.as_ref()?.1, shim).transpose()?));
    let refreshes: Vec<_> = shims.iter().filter_map(prepare).collect();
    let signalled: Vec<_> = shims.into_iter().filter_map(|shim| Some((terminate(&shim)?, shim))).collect();
    for failure in take_all(refreshes, deadline) {
        eprintln!("migd: {failure}; the job's last writes are unavailable until this machine returns");
    }
    let remaining = signalled.iter().filter(|(process, _)| !machine::wait_for_exit(process.as_fd(), deadline));
    let remaining: Vec<_> = remaining.map(|(_, shim)| format!("{} (PID {})", shim.job, shim.process)).collect();
    if !remaining.is_empty() {
        bail!("the shims of these jobs did not exit within {} s: {}", TIMEOUT.as_secs(), remaining.join(", "));
    }
    Ok(signalled.len())
}

/// Takes the jobs' last refreshes side by side, and describes those that fail.
fn take_all(refreshes: Vec<(JobId, anyhow::Result<LastRefresh>)>, deadline: Instant) -> Vec<String> {
    let take = move |(job, refresh): (JobId, anyhow::Result<LastRefresh>)| {
        refresh.and_then(|refresh| refresh.take(deadline)).err().map(|error| format!("job {job:.12}: {error:#}"))
    };
    let threads: Vec<_> = refreshes.into_iter().map(|refresh| thread::spawn(move || take(refresh))).collect();
    // A panic has already been printed.
    threads.into_iter().filter_map(|thread| thread.join().ok()?).collect()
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
