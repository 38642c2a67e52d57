//! Retries socket calls that fail with `EINTR`.
//!
//! The kernel never restarts a call on a socket with a timeout (signal(7)), and even an ignored signal can interrupt
//! it: a thread blocks all signals while it spawns a program, so the SIGCHLD of another child is not discarded then,
//! and wakes any other thread. `read_exact`, `read_line` and `write_all` retry; a single `read`, `recv` or `write`
//! needs [`uninterrupted`].

use std::io;

/// Repeats a call while it fails with `EINTR`.
///
/// # Errors
/// Any other error of the call.
pub fn uninterrupted<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match call() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}
