//! Tracks whether the job has packet sockets (tcpdump) or raw TCP sockets (`traceroute -T`).
//!
//! The job's TCP traffic never crosses its `eth0`. While such sockets exist, each packet of the stack is therefore
//! mirrored to `eth0` in a frame addressed to another host, which the job's kernel shows to packet sockets and then
//! drops. Packets for raw sockets are mirrored in a broadcast frame, which the kernel's TCP ignores. TCP packets may
//! leave through `eth0` only while such sockets exist.
//!
//! The kernel doesn't report when the last such socket is closed, so the socket lists in /proc are polled.

use std::time::{Duration, Instant};

/// The socket lists of the calling thread's network namespace.
const FILES: &str = "/proc/thread-self/net";
/// Fallback if `/proc` belongs to the job's PID namespace: the lists of the job's init.
const FILES_IN_JOB: &str = "/proc/1/net";
/// Polling interval while such sockets exist.
const INTERVAL: Duration = Duration::from_secs(1);

/// Whether the job has packet sockets or raw TCP sockets.
#[derive(Debug, Default)]
pub(crate) struct PacketSocketTracker {
    /// The time of the next poll. `None` if the job has no such sockets.
    due: Option<Instant>,
    /// The job has raw sockets for IPPROTO_TCP or IPPROTO_RAW.
    raw: bool,
}

impl PacketSocketTracker {
    /// Records that the job is about to create a packet socket or a raw socket.
    pub(crate) fn expect(&mut self, is_raw: bool) {
        self.due = Some(Instant::now() + INTERVAL);
        self.raw |= is_raw;
    }

    /// Rereads the socket lists of the calling thread's network namespace.
    pub(crate) fn refresh(&mut self) {
        let read = |name: &str| {
            let list = |files| std::fs::read_to_string(format!("{files}/{name}"));
            list(FILES).or_else(|_| list(FILES_IN_JOB)).unwrap_or_default()
        };
        self.raw = ["raw", "raw6"].into_iter().any(|name| read(name).lines().any(is_of_tcp));
        // The first line is the heading.
        let any = self.raw || read("packet").lines().nth(1).is_some();
        self.due = any.then(|| Instant::now() + INTERVAL);
    }

    /// Whether the stack's packets must be mirrored.
    #[inline]
    pub(crate) fn any(&mut self) -> bool {
        if self.due.is_some_and(|due| due <= Instant::now()) {
            self.refresh();
        }
        self.due.is_some()
    }

    /// Whether mirrored packets must reach raw sockets too.
    pub(crate) fn any_raw(&mut self) -> bool {
        self.any() && self.raw
    }
}

/// Whether a line of /proc/net/raw, like `6: 00000000:0006 00000000:0000 07 ...`, is for IPPROTO_TCP or IPPROTO_RAW.
fn is_of_tcp(line: &str) -> bool {
    let protocol = line.split_whitespace().nth(1).and_then(|local| local.rsplit_once(':'));
    protocol.is_some_and(|(_, protocol)| ["0006", "00FF"].contains(&protocol))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raw_sockets_are_identified_by_protocol() {
        let heading = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode ref pointer drops";
        let line = |protocol: &str| format!("   6: 00000000:{protocol} 00000000:0000 07 00000000:00000000 00:00000000");
        for (line, is) in [(heading.into(), false), (line("0006"), true), (line("00FF"), true), (line("0001"), false)] {
            assert_eq!(is_of_tcp(&line), is, "{line}");
        }
    }
}
