//! What the job's packet sockets (tcpdump, for example) and raw TCP sockets (`traceroute -T`) see of the stack's packets.
//!
//! The job's TCP never passes its `eth0`. While the job has such sockets, a copy of each packet that the stack handles is therefore put
//! there, in a frame for another host: the job's kernel shows it to packet sockets and drops it. What raw sockets are to see as well is in a
//! frame for everybody: the kernel's own TCP doesn't answer that. Only meanwhile may TCP packets leave that such sockets send.
//!
//! The kernel reports nothing when the last such socket is closed. So the lists of them are looked at now and then.

use std::time::{Duration, Instant};

/// The network files of the calling thread's namespace.
const FILES: &str = "/proc/thread-self/net";
/// The same where `/proc` isn't ours: the job's init, which is in that namespace.
const FILES_IN_JOB: &str = "/proc/1/net";
/// How often the lists are looked at while there are such sockets.
const INTERVAL: Duration = Duration::from_secs(1);

/// The job's sockets that see or send the stack's kind of packets.
#[derive(Debug, Default)]
pub(crate) struct PacketSocketTracker {
    /// When the lists are looked at next; `None`: the job has none.
    due: Option<Instant>,
    /// There are raw sockets for TCP, or for packets with any header.
    raw: bool,
}

impl PacketSocketTracker {
    /// The job is about to make a packet socket, or a raw one.
    pub(crate) fn expect(&mut self, is_raw: bool) {
        self.due = Some(Instant::now() + INTERVAL);
        self.raw |= is_raw;
    }

    /// Looks whether there are any, in the network namespace of the calling thread.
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

    /// Whether packets are to be shown.
    #[inline]
    pub(crate) fn any(&mut self) -> bool {
        if self.due.is_some_and(|due| due <= Instant::now()) {
            self.refresh();
        }
        self.due.is_some()
    }

    /// Whether raw sockets are to see them, too.
    pub(crate) fn any_raw(&mut self) -> bool {
        self.any() && self.raw
    }
}

/// Whether a line like `   6: 00000000:0006 00000000:0000 07 ...` is of a socket for TCP, or for packets with any header.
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
