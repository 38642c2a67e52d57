//! Detects native sockets that their programs have closed.
//!
//! No event reports such a close. sock_diag(7) could, but while it has a subscriber the kernel defers every TCP close
//! on the machine to a worker thread. However, an epoll instance drops a file at its last close, and its fdinfo lists
//! the remaining files. The bridge reads that list (a *sweep*) whenever a close would be observable:
//!
//! * before a SYN reaches the stack, and when a program binds or connects to a port,
//! * when the loopback connection that makes a native listener readable is reset,
//! * periodically while a process still holds the native socket of a connected socket, or the stack is home-routed,
//! * before sockets are listed or frozen, and shortly after new ones were created.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use api::sockets::SocketKey;
use netstack::Instant;
use rustc_hash::FxHashSet;
use sys::fd::epoll::{Epoll, Events, Interest};

use crate::bridge::fds::processes::watch_of;

/// The epoll token of events that trigger a sweep. It can't collide with a socket key, since keys start at 1.
pub(in crate::bridge) const CLOSE_TOKEN: SocketKey = SocketKey(0);
/// The interval between repeated sweeps doubles from this minimum up to [`SWEEP_INTERVAL_MAX`].
pub(in crate::bridge) const SWEEP_INTERVAL_MIN: Duration = Duration::from_millis(1);
pub(in crate::bridge) const SWEEP_INTERVAL_MAX: Duration = Duration::from_millis(64);
/// Minimum average time between sweeps triggered by SYNs: a base, plus an amount per native socket. This is about 100
/// times the cost of a sweep.
const SPACING: Duration = Duration::from_millis(1);
const SPACING_PER_SOCKET: Duration = Duration::from_micros(100);
/// Burst allowance of the rate limit for sweeps triggered by SYNs.
const BURST: Duration = Duration::from_millis(100);

/// The sockets that are watched for their last close, and the schedule of sweeps.
pub(in crate::bridge) struct CloseDetector {
    open: Epoll,
    /// The fdinfo of `open`.
    listing: File,
    /// The time of the next sweep, and the interval that precedes it.
    due: Option<(Instant, Duration)>,
    /// Rate limiter for sweeps triggered by SYNs: the time up to which the budget is used.
    spent_until: Instant,
}

impl CloseDetector {
    pub(in crate::bridge) fn new() -> io::Result<CloseDetector> {
        let open = Epoll::new()?;
        let listing = File::open(format!("/proc/self/fdinfo/{}", open.as_fd().as_raw_fd()))?;
        Ok(CloseDetector { open, listing, due: None, spent_until: Instant::ZERO })
    }

    /// Watches `end`, so that `key` is reported as open until the last fd for that socket is closed.
    pub(in crate::bridge) fn watch(&self, key: SocketKey, end: BorrowedFd<'_>) -> io::Result<()> {
        match self.open.add(end, key.0, Interest::ONCE) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ => Ok(()),
        }
    }

    /// The watched sockets that are open at this moment, in any process.
    pub(in crate::bridge) fn open_keys(&self) -> io::Result<FxHashSet<SocketKey>> {
        let mut info = String::with_capacity(1024);
        (&self.listing).rewind()?;
        (&self.listing).read_to_string(&mut info)?;
        let number = self.open.as_fd().as_raw_fd();
        Ok(info.lines().filter_map(|line| watch_of(line, number)).map(|(_, watch)| SocketKey(watch.data)).collect())
    }

    /// Closes our duplicate `end` of a non-listening socket, and returns whether another fd still refers to the socket.
    pub(in crate::bridge) fn outlives(&self, native: SocketKey, end: OwnedFd) -> bool {
        // Such a socket is always ready, so it causes an event if it is still open.
        let interest = Interest::OUT | Interest::ONCE;
        // EEXIST is possible: the duplicate may have the same fd number under which the socket was first added.
        let added = self.open.add(end.as_fd(), native.0, interest);
        if added.or_else(|_| self.open.modify(end.as_fd(), native.0, interest)).is_err() {
            return true;
        }
        drop(end);
        let mut events = Events::with_capacity(64);
        loop {
            if self.open.wait(&mut events, Some(Duration::ZERO)).is_err() {
                return true;
            }
            if events.is_empty() {
                return false;
            }
            if events.iter().any(|event| event.token == native.0) {
                return true;
            }
        }
    }

    /// The time of the next sweep.
    pub(in crate::bridge) fn due(&self) -> Option<Instant> {
        self.due.map(|(due, _)| due)
    }

    /// Schedules a sweep no later than `pause` from now.
    pub(in crate::bridge) fn sweep_within(&mut self, now: Instant, pause: Duration) {
        let (due, former) = self.due.unwrap_or((now + pause, pause));
        self.due = Some((due.min(now + pause), former.min(pause)));
    }

    /// If a sweep is due, unschedules it and returns the interval that preceded it.
    pub(in crate::bridge) fn take_due(&mut self, now: Instant) -> Option<Duration> {
        self.due.take_if(|(due, _)| *due <= now).map(|(_, pause)| pause)
    }

    /// Returns whether the rate limit allows a SYN to trigger a sweep of `sockets` sockets, and if so charges for it.
    pub(in crate::bridge) fn can_afford_sweep(&mut self, now: Instant, sockets: usize) -> bool {
        let can = self.spent_until <= now + BURST;
        if can {
            self.spent_until = self.spent_until.max(now) + SPACING + SPACING_PER_SOCKET * sockets as u32;
        }
        can
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_socket_is_listed_until_its_last_close() {
        let closes = CloseDetector::new().expect("fdinfo");
        let socket = sys::socket::socket(libc::AF_INET, libc::SOCK_STREAM, 0).expect("socket");
        let copy = socket.try_clone().expect("duplicate");
        closes.watch(SocketKey(7), socket.as_fd()).expect("watch");
        drop(socket);
        assert_eq!(Vec::from_iter(closes.open_keys().expect("fdinfo")), [SocketKey(7)]);
        assert!(!closes.outlives(SocketKey(7), copy));
        assert!(closes.open_keys().expect("fdinfo").is_empty());
    }

    #[test]
    fn each_syn_gets_a_sweep_unless_there_are_thousands() {
        let swept = |a_second: u64| {
            let mut closes = CloseDetector::new().expect("fdinfo");
            let times = (0..a_second).map(|syn| Instant::from_nanos(syn * 1_000_000_000 / a_second));
            times.filter(|&now| closes.can_afford_sweep(now, 1)).count()
        };
        assert_eq!((swept(900), swept(20_000)), (900, 1000));
    }
}
