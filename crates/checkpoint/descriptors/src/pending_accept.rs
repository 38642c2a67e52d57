//! Detects transient state for which the freeze should be retried: data on Unix connections that the server hasn't
//! accepted yet.
//!
//! Such data can only be read by accepting the connection (see [`crate::unaccepted`]), which is hard to undo.

use std::io;
use std::os::fd::OwnedFd;

use checkpoint_sandbox::enter;
use sys::Pid;
use sys::socket::diag;

use crate::kinds::unix;

/// Checks one job for data on unaccepted connections. Create it before the freeze: that spawns a thread and lists all
/// of the job's Unix sockets.
#[derive(Debug)]
pub struct PendingAcceptCheck {
    /// `None` if the job had no listening Unix socket. That skips the check, which takes milliseconds with many
    /// sockets.
    diag: Option<OwnedFd>,
}

impl PendingAcceptCheck {
    /// Prepares the check for the job whose init process is `init`.
    ///
    /// # Errors
    /// If entering the job's namespaces or sock_diag(7) fails.
    pub fn new(init: Pid) -> io::Result<PendingAcceptCheck> {
        let diag = enter::enter(init, diag::open)?;
        let listens = !diag::unix_listeners(&diag)?.is_empty();
        Ok(PendingAcceptCheck { diag: listens.then_some(diag) })
    }

    /// Whether no unaccepted connection has data queued.
    ///
    /// # Errors
    /// If sock_diag(7) fails.
    pub fn is_clear(&self) -> io::Result<bool> {
        let unaccepted = self.diag.as_ref().map(unix::has_unaccepted_data).transpose()?;
        Ok(unaccepted != Some(true))
    }
}
