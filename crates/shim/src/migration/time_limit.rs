//! The hard limit on the downtime.

use std::io;
use std::net::{Shutdown, TcpStream};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

/// The limit of a pause that has begun. At the deadline, a thread shuts the connection down in one direction,
/// which ends a blocked write or read. Dropping this value prevents that.
#[derive(Debug)]
pub(super) struct TimeLimit {
    pub deadline: Instant,
    _watchdog: Sender<()>,
}

impl TimeLimit {
    /// Begins a pause that may last for `limit`.
    pub fn begin(limit: Duration, connection: TcpStream, direction: Shutdown) -> io::Result<TimeLimit> {
        /// Longer limits make no difference, and could overflow an `Instant`.
        const LONGEST: Duration = Duration::from_secs(86_400);
        let deadline = Instant::now() + limit.min(LONGEST);
        let (watchdog, dropped) = mpsc::channel();
        std::thread::Builder::new().name("time limit".into()).spawn(move || {
            if outlasts(&dropped, deadline) {
                // This fails only if the connection is broken already.
                let _ = connection.shutdown(direction);
            }
        })?;
        Ok(TimeLimit { deadline, _watchdog: watchdog })
    }

    /// Whether the deadline has passed.
    pub fn has_passed(&self) -> bool {
        Instant::now() >= self.deadline
    }

    /// Runs `step`. If the deadline passes meanwhile, another thread calls `on_expiry` at once.
    pub fn watch<T>(&self, step: impl FnOnce() -> T, on_expiry: impl FnOnce() + Send) -> io::Result<T> {
        std::thread::scope(|scope| {
            let (_running, dropped) = mpsc::channel();
            let watch = move || outlasts(&dropped, self.deadline).then(on_expiry);
            std::thread::Builder::new().name("time limit".into()).spawn_scoped(scope, watch)?;
            Ok(step())
        })
    }
}

/// Waits until the sender is dropped. Returns true if the deadline comes first.
fn outlasts(dropped: &Receiver<()>, deadline: Instant) -> bool {
    dropped.recv_timeout(deadline.saturating_duration_since(Instant::now())) == Err(RecvTimeoutError::Timeout)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;

    use super::*;

    fn begin(limit_ms: u64, direction: Shutdown) -> (TimeLimit, TcpStream, TcpListener) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let limit = TimeLimit::begin(Duration::from_millis(limit_ms), stream.try_clone().unwrap(), direction);
        (limit.unwrap(), stream, listener)
    }

    #[test]
    fn a_blocked_write_fails_at_the_deadline() {
        let (limit, mut stream, _listener) = begin(30, Shutdown::Write);
        while stream.write_all(&[0; 1 << 16]).is_ok() {}
        assert!(limit.has_passed());
    }

    #[test]
    fn a_blocked_read_ends_at_the_deadline_and_the_abort_can_be_sent() {
        let (limit, mut stream, _listener) = begin(30, Shutdown::Read);
        assert_eq!(stream.read(&mut [0]).unwrap(), 0);
        assert!(limit.has_passed());
        stream.write_all(b"abort").unwrap();
    }

    #[test]
    fn only_a_late_step_is_reported_and_before_it_ends() {
        let (report, reported) = mpsc::channel();
        begin(3_600_000, Shutdown::Read).0.watch(|| (), || report.send("early").unwrap()).unwrap();
        let (limit, ..) = begin(30, Shutdown::Read);
        assert_eq!(limit.watch(|| reported.recv(), || report.send("late").unwrap()).unwrap(), Ok("late"));
        assert!(limit.has_passed());
    }
}
