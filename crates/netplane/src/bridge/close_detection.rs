//! Finds the native sockets that their programs have closed.
//!
//! No event tells of that. sock_diag(7) could, but while anybody listens to it, the kernel hands each TCP socket that is closed on the
//! whole machine to a worker thread. An epoll instance forgets a file at its last close, though, and its fdinfo lists the rest. The bridge
//! reads that list, a *sweep*, wherever a close would show:
//!
//! * before a SYN reaches the stack, and when a program wants a port or connects to one,
//! * when the connection that makes a native listener readable is reset,
//! * again and again while a connected socket has a native one in some process, or the stack is on another node,
//! * before sockets are listed or frozen, and a moment after new ones were made.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use api::sockets::SocketKey;
use netstack::Instant;
use rustc_hash::FxHashSet;
use sys::fd::epoll::{Epoll, Events, Interest};

use super::processes::watch_of;

/// The token of what calls for a sweep in the pump's epoll instance; keys of sockets begin at 1.
pub(super) const CLOSE_TOKEN: SocketKey = SocketKey(0);
/// The pause between repeated sweeps doubles from the one to the other.
pub(super) const SWEEP_INTERVAL_MIN: Duration = Duration::from_millis(1);
pub(super) const SWEEP_INTERVAL_MAX: Duration = Duration::from_millis(64);
/// SYNs get a sweep this often on average, and less often for each native socket: about a hundred times what it takes.
const SPACING: Duration = Duration::from_millis(1);
const SPACING_PER_SOCKET: Duration = Duration::from_micros(100);
/// How far a burst of SYNs may run ahead of that.
const BURST: Duration = Duration::from_millis(100);

/// The sockets whose close is to be found, and when to look.
pub(super) struct CloseDetector {
    open: Epoll,
    /// The fdinfo of `open`.
    listing: File,
    /// The next sweep, and the pause before it.
    due: Option<(Instant, Duration)>,
    /// Sweeps for SYNs have used up their share until then.
    spent_until: Instant,
}

impl CloseDetector {
    pub(super) fn new() -> io::Result<CloseDetector> {
        let open = Epoll::new()?;
        let listing = File::open(format!("/proc/self/fdinfo/{}", open.as_fd().as_raw_fd()))?;
        Ok(CloseDetector { open, listing, due: None, spent_until: Instant::ZERO })
    }

    /// Lists `key` until the last close of `end`.
    pub(super) fn watch(&self, key: SocketKey, end: BorrowedFd<'_>) -> io::Result<()> {
        match self.open.add(end, key.0, Interest::ONCE) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ => Ok(()),
        }
    }

    /// The watched sockets that are open at this moment, in any process.
    pub(super) fn open_keys(&self) -> io::Result<FxHashSet<SocketKey>> {
        let mut info = String::with_capacity(1024);
        (&self.listing).rewind()?;
        (&self.listing).read_to_string(&mut info)?;
        let number = self.open.as_fd().as_raw_fd();
        Ok(info.lines().filter_map(|line| watch_of(line, number)).map(|(_, watch)| SocketKey(watch.data)).collect())
    }

    /// Whether a socket that isn't listening is still open after our duplicate `end` of it has gone.
    pub(super) fn outlives(&self, native: SocketKey, end: OwnedFd) -> bool {
        // Such a socket is always ready, so it causes an event if it is still open.
        let interest = Interest::OUT | Interest::ONCE;
        // The duplicate may have the number with which the socket was first added.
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

    /// When the next sweep is.
    pub(super) fn due(&self) -> Option<Instant> {
        self.due.map(|(due, _)| due)
    }

    /// Has the next sweep come after `pause`, or sooner.
    pub(super) fn sweep_within(&mut self, now: Instant, pause: Duration) {
        let (due, former) = self.due.unwrap_or((now + pause, pause));
        self.due = Some((due.min(now + pause), former.min(pause)));
    }

    /// If a sweep is due, the pause that came before it.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<Duration> {
        self.due.take_if(|(due, _)| *due <= now).map(|(_, pause)| pause)
    }

    /// Whether a SYN gets a sweep of so many sockets, which is then counted.
    pub(super) fn can_afford_sweep(&mut self, now: Instant, sockets: usize) -> bool {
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
