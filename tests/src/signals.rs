//! Calls on sockets with a time-out, in a process that has children.
//!
//! The kernel never restarts such a call (signal(7)), and interrupts it even for a signal that nobody handles: a thread blocks all signals
//! while it starts a program, so the SIGCHLD of another child isn't dropped then, and wakes any other thread. `read_exact`, `read_line` and
//! `write_all` allow for that; a single `read`, `recv` or `write` needs [`uninterrupted`].

use std::io;

/// Makes a call again for as long as a signal interrupts it.
///
/// # Errors
/// Any other of the call's.
pub fn uninterrupted<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match call() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}
