//! The owner's handle of an auxiliary process.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, PoisonError};

use checkpoint_model::error::{Error, Result};
use checkpoint_model::exit_status::ExitStatus;
use sys::proc::{Proc, Task};
use sys::process::{PidNamespace, WaitStatus};
use sys::{Pid, fd, libc};

/// A process that [`crate::sandbox::Sandbox::spawn_auxiliary`] started in a running job, or the main process of an added
/// container. It leads a session and a process group.
///
/// Any thread may use the handle. Dropping it leaves the process running.
#[derive(Debug)]
pub struct Auxiliary {
    pid: u32,
    pids: Arc<PidNamespace>,
    /// The job's /proc.
    proc: Arc<Proc>,
    /// Init writes the wait status into this pipe.
    pipe: OwnedFd,
    status: Mutex<Option<ExitStatus>>,
}

impl Auxiliary {
    pub fn new(pid: u32, pids: &Arc<PidNamespace>, proc: &Arc<Proc>, pipe: OwnedFd) -> Auxiliary {
        Auxiliary { pid, pids: Arc::clone(pids), proc: Arc::clone(proc), pipe, status: Mutex::default() }
    }

    /// Creates the read end and the write end of the pipe for a wait status.
    pub fn pipe() -> Result<(OwnedFd, OwnedFd)> {
        fd::pipe(libc::O_NONBLOCK | libc::O_CLOEXEC).map_err(|error| Error::system("creating a pipe", error))
    }

    /// Its PID in the job.
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Its exit status, once it has exited. Never blocks.
    pub fn try_wait(&self) -> Option<ExitStatus> {
        let mut status = self.status.lock().unwrap_or_else(PoisonError::into_inner);
        if status.is_none() {
            let mut bytes = [0; 4];
            *status = match fd::read(self.pipe.as_fd(), &mut bytes) {
                Ok(4) => Some(ExitStatus::of(WaitStatus(i32::from_le_bytes(bytes)))),
                Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => None,
                // Init has exited, which kills every process of the job.
                _ => Some(ExitStatus::Signal(libc::SIGKILL)),
            };
        }
        *status
    }

    /// Sends a signal to its process group.
    ///
    /// # Errors
    /// [`Error::Gone`] if the process has exited.
    pub fn signal_group(&self, signal: i32) -> Result<()> {
        self.send(signal, |leader| Pid::from_raw(-leader.as_raw()))
    }

    /// Sends a signal to the process alone.
    ///
    /// # Errors
    /// [`Error::Gone`] if it has exited.
    pub fn signal(&self, signal: i32) -> Result<()> {
        self.send(signal, |leader| leader)
    }

    fn send(&self, signal: i32, recipient: fn(Pid) -> Pid) -> Result<()> {
        let leader = self.pids.outside(self.pid).map_err(|_| Error::Gone)?;
        // Checked after the translation, because the PID of a reaped process may be reused.
        if self.try_wait().is_some() || leader.as_raw() <= 1 {
            return Err(Error::Gone);
        }
        sys::process::kill(recipient(leader), signal).map_err(|error| match error.raw_os_error() {
            Some(libc::ESRCH) => Error::Gone,
            _ => Error::system("sending a signal", error),
        })
    }

    /// Sends SIGKILL to the processes of its session, also after its own exit. Returns whether any was still alive.
    pub fn kill_session(&self) -> bool {
        let is_member = |process: &u32| {
            self.proc.stat(Task::Process(*process)).is_ok_and(|stat| stat.session == self.pid && !stat.is_zombie())
        };
        let members = self.proc.processes().unwrap_or_default().into_iter().filter(is_member);
        let kill = |process| self.pids.outside(process).and_then(|pid| sys::process::kill(pid, libc::SIGKILL));
        members.map(kill).filter(io::Result::is_ok).count() > 0
    }
}

impl AsFd for Auxiliary {
    /// Readable once the process has exited.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.pipe.as_fd()
    }
}
