//! Aborts a migration that is cancelled or runs out of time before the pause.
//!
//! The main thread may be blocked on the connection for long, so another thread shuts the connection down.

use std::io;
use std::net::{Shutdown, TcpStream};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use api::Obstacle;

use crate::commands::CancelFlag;

const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// See the module documentation. Dropping it ends the watch.
#[derive(Debug)]
pub struct Watchdog(Option<(Sender<()>, JoinHandle<Option<Obstacle>>)>);

impl Watchdog {
    /// # Errors
    /// The thread can't be started.
    pub fn start(cancel: CancelFlag, timeout: Option<Duration>, connection: TcpStream) -> io::Result<Watchdog> {
        let (started, (stop, stopped)) = (Instant::now(), mpsc::channel());
        let reason = move || match timeout {
            _ if cancel.is_set() => Some(Obstacle::cancelled()),
            Some(timeout) if started.elapsed() >= timeout => Some(Obstacle::time_limit(timeout)),
            _ => None,
        };
        let thread = thread::Builder::new().name("watchdog".into()).spawn(move || {
            while stopped.recv_timeout(CHECK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if let Some(reason) = reason() {
                    // Closing the connection must drop the queued pages. At a low bandwidth, the target would otherwise
                    // keep receiving them for seconds, and refuse the job meanwhile. Both calls fail if it is broken.
                    let _ = rustix::net::sockopt::set_socket_linger(&connection, Some(Duration::ZERO));
                    let _ = connection.shutdown(Shutdown::Both);
                    return Some(reason);
                }
            }
            reason()
        })?;
        Ok(Watchdog(Some((stop, thread))))
    }

    /// Ends the watch. The first call returns the reason for an abort, if there is one.
    pub fn stop(&mut self) -> Option<Obstacle> {
        let (stop, thread) = self.0.take()?;
        drop(stop);
        thread.join().ok()?
    }
}
