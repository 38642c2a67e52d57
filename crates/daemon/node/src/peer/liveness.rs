//! Notices that the machine at the other end of a connection has gone silent.
//!
//! TCP keepalive isn't enough: once sent data awaits its acknowledgment, Linux retransmits it for a quarter of an hour.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::net::{Shutdown, shutdown};
use tokio::task::JoinHandle;

use crate::task::{self, boxed};

/// A peer that is silent for this long is considered dead. TCP keepalive probes it every two seconds.
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between checks of a peer's idle time.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Whether the peer has been silent for too long.
pub fn is_dead(socket: BorrowedFd<'_>) -> bool {
    !sys::socket::peer_idle_time(socket).is_ok_and(|silence| silence < DEAD_PEER_TIMEOUT)
}

/// Completes when [`is_dead`] holds.
#[boxed]
pub async fn wait_until_dead(socket: &OwnedFd) {
    while !is_dead(socket.as_fd()) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Shuts a connection down when its peer is dead, which ends all reads and writes. Keeps it open until dropped.
#[derive(Debug)]
#[must_use]
pub struct Watchdog(JoinHandle<()>);

impl Watchdog {
    /// Begins to watch a socket.
    ///
    /// # Errors
    /// As dup(2).
    pub fn start(socket: BorrowedFd<'_>) -> io::Result<Watchdog> {
        let socket = socket.try_clone_to_owned()?;
        Ok(Watchdog(task::spawn(async move {
            wait_until_dead(&socket).await;
            // Keepalive may have closed it already.
            let _ = shutdown(socket, Shutdown::Both);
        })))
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.0.abort();
    }
}
