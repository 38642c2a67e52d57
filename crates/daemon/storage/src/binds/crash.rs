//! The places between two durable steps at which the simulation may stop the daemon. Outside tests they do nothing.

use std::io;

#[cfg(test)]
thread_local! {
    /// How many crash points are passed before the one that fails.
    pub static CRASH_AFTER: std::cell::Cell<Option<u8>> = const { std::cell::Cell::new(None) };
}

pub fn crash_point() -> io::Result<()> {
    #[cfg(test)]
    if CRASH_AFTER.replace(CRASH_AFTER.get().and_then(|left| left.checked_sub(1))) == Some(0) {
        return Err(io::Error::other("crash"));
    }
    Ok(())
}
