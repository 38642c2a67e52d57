//! Delivers the data that a job has sent before its exit, as the kernel does for orphaned sockets.
//!
//! After an exit of the job's own accord, the stack runs for as long as its connections live, and the job keeps its
//! addresses. A request to stop the job, and a next run that needs the addresses, limit that to [`LIMIT`].

use std::time::{Duration, Instant};

use netplane::NetPlane;
use nix::libc::SIGKILL;

use crate::commands::{Command, Commands};

/// How long the delivery may take if the job was asked to exit, or its addresses are needed.
pub const LIMIT: Duration = Duration::from_secs(20);
/// How long the delivery may delay the report of an exit. Most connections finish within this time.
pub const REPORT_DELAY: Duration = Duration::from_secs(2);
/// How long the stack runs for unacknowledged FINs alone. A peer that has vanished must not delay a restart.
const LIMIT_FOR_FINS: Duration = Duration::from_millis(1500);
/// Linux drops an orphan whose peer's window stays closed for this long. The stack applies that only to a connection
/// whose data it has taken completely.
const STALL_TIMEOUT: Duration = Duration::from_secs(330);
/// The intervals between checks. Each scans the job's sockets.
const STEP: Duration = Duration::from_millis(10);
const LONG_STEP: Duration = Duration::from_millis(100);

/// Waits for at most `limit` until the peers have acknowledged everything.
pub fn within(plane: &NetPlane, limit: Duration) {
    let mut until = Instant::now() + limit;
    while Instant::now() < until && !plane.is_quiet() {
        if plane.has_delivered() {
            until = until.min(Instant::now() + LIMIT_FOR_FINS);
        }
        std::thread::sleep(STEP);
    }
}

/// Waits for at most `limit` until the peers have acknowledged all data. Returns whether they have.
pub fn for_data(plane: &NetPlane, limit: Duration) -> bool {
    let until = Instant::now() + limit;
    while !plane.has_delivered() {
        if Instant::now() >= until {
            return false;
        }
        std::thread::sleep(STEP);
    }
    true
}

/// Waits until the connections have delivered their data or timed out, or until SIGKILL or a shutdown is requested.
pub fn while_progressing(plane: &NetPlane, queue: &mut Commands) {
    let acknowledged =
        || plane.describe().iter().filter_map(|socket| Some(socket.tcp.as_ref()?.bytes_acked)).sum::<u64>();
    let (mut total, mut advanced) = (acknowledged(), Instant::now());
    while !plane.has_delivered() && advanced.elapsed() < STALL_TIMEOUT {
        // Dropping any other request tells its client that the job doesn't run.
        let is_end = |command| matches!(command, Command::Shutdown | Command::Signal { signal: SIGKILL, .. });
        if std::iter::from_fn(|| queue.take()).any(is_end) {
            return;
        }
        std::thread::sleep(LONG_STEP);
        if std::mem::replace(&mut total, acknowledged()) != total {
            advanced = Instant::now();
        }
    }
}
