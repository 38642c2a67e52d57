//! Pseudo-terminals of a job whose master the caller holds.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use sys::fd::{self, tty};
use sys::libc;

/// A pseudo-terminal in the job's `/dev/pts` whose master is outside the job.
///
/// It migrates with its modes and queued data if [`crate::external::External::terminals`] lists it. The caller must neither read
/// nor write it while the job is frozen. Dropping it hangs up the terminal.
#[derive(Debug)]
pub struct ExternalTerminal {
    number: u32,
    master: OwnedFd,
    /// Keeps the master from reporting a hang-up while the job has no slave open.
    slave: OwnedFd,
}

impl ExternalTerminal {
    /// Creates a terminal through `ptmx`.
    pub fn create(ptmx: &str) -> io::Result<ExternalTerminal> {
        let master = fd::open_at(None, OsStr::new(ptmx), libc::O_RDWR | libc::O_NOCTTY | libc::O_NONBLOCK, 0)?;
        tty::set_locked(master.as_fd(), false)?;
        ExternalTerminal::of(master)
    }

    /// Takes over an unlocked, non-blocking master.
    pub fn of(master: OwnedFd) -> io::Result<ExternalTerminal> {
        let slave = tty::open_slave(master.as_fd(), libc::O_RDWR | libc::O_NOCTTY)?;
        Ok(ExternalTerminal { number: tty::index(master.as_fd())?, master, slave })
    }

    /// Its number in the job's `/dev/pts`.
    pub fn number(&self) -> u32 {
        self.number
    }

    /// The master, which is non-blocking.
    pub fn master(&self) -> BorrowedFd<'_> {
        self.master.as_fd()
    }

    /// Opens the slave for a program.
    ///
    /// # Errors
    /// As `TIOCGPTPEER` in ioctl_tty(2).
    pub fn open_slave(&self) -> io::Result<OwnedFd> {
        tty::open_slave(self.master(), libc::O_RDWR | libc::O_NOCTTY)
    }

    /// Makes a user the owner of the slave, so that the user's programs can open it by its name.
    ///
    /// # Errors
    /// As fchown(2).
    pub fn set_owner(&self, uid: u32) -> io::Result<()> {
        fd::set_owner(self.slave.as_fd(), uid, fd::status(self.slave.as_fd())?.gid)
    }

    /// Sets the window size. If it changes, the foreground process group gets a SIGWINCH.
    ///
    /// # Errors
    /// As `TIOCSWINSZ` in ioctl_tty(2).
    pub fn resize(&self, rows: u16, columns: u16) -> io::Result<()> {
        tty::set_window(self.master(), &tty::Window { rows, columns, width: 0, height: 0 })
    }
}
