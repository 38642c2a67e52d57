//! The hard limit on the downtime.

use std::io;
use std::net::{Shutdown, TcpStream};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use api::Obstacle;

/// The limit of a pause that has begun. At the deadline, a thread shuts the connection down for writing, which fails
/// the current write and all later ones. Dropping this value prevents that.
#[derive(Debug)]
pub(super) struct TimeLimit {
    pub deadline: Instant,
    _watchdog: Sender<()>,
}

impl TimeLimit {
    /// Begins a pause that may last for `limit`.
    pub fn begin(limit: Duration, connection: TcpStream) -> io::Result<TimeLimit> {
        /// Longer limits make no difference, and could overflow an `Instant`.
        const LONGEST: Duration = Duration::from_secs(86_400);
        let deadline = Instant::now() + limit.min(LONGEST);
        let (watchdog, dropped) = mpsc::channel();
        std::thread::Builder::new().name("time limit".into()).spawn(move || {
            if dropped.recv_timeout(deadline.saturating_duration_since(Instant::now()))
                == Err(RecvTimeoutError::Timeout)
            {
                // This fails only if the connection is broken already.
                let _ = connection.shutdown(Shutdown::Write);
            }
        })?;
        Ok(TimeLimit { deadline, _watchdog: watchdog })
    }

    /// Whether the deadline has passed.
    pub fn has_passed(&self) -> bool {
        Instant::now() >= self.deadline
    }
}

/// The obstacle for a pause that was aborted after `used`, in `phase`.
pub(super) fn exceeded(limit: Duration, used: Duration, phase: &str) -> Obstacle {
    let ms = |duration: Duration| duration.as_secs_f64() * 1e3;
    let message = format!(
        "the pause could not end within --max-downtime ({} ms), and was aborted after {:.1} ms in the {phase} phase",
        limit.as_micros() as f64 / 1e3,
        ms(used)
    );
    let higher = (2 * limit.max(used).as_millis()).max(1).next_multiple_of(10);
    let remedy = format!(
        "repeat the command with a higher limit, such as --max-downtime {higher}ms, or when the job is less busy"
    );
    Obstacle::new(Obstacle::DOWNTIME_LIMIT, message).remedy(remedy)
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_blocked_write_fails_at_the_deadline() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let limit = TimeLimit::begin(Duration::from_millis(30), stream.try_clone().unwrap()).unwrap();
        while stream.write_all(&[0; 1 << 16]).is_ok() {}
        assert!(limit.has_passed());
    }
}
