//! Notices when a job uses an option of a kernel socket that a migration can't keep.

use std::collections::{BTreeSet, VecDeque};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use sys::process::seccomp::Notification;
use sys::socket::unix;

use crate::bridge::Bridge;
use crate::bridge::notify::int;

/// Most servers read `SO_PEERCRED` only within this time of their first read, to authenticate a client.
const HANDSHAKE: Duration = Duration::from_secs(1);
const SOCKETS_MAX: usize = 256;

/// An option that a migration changes. It is displayed as a warning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum LostOption {
    /// The kernel doesn't return the value that was set.
    #[error("the job has set {0} on a datagram socket, which is reset; reload the program if it depends on that")]
    WriteOnly(&'static str),
    /// A helper process recreates named Unix connections.
    #[error(
        "the job rereads SO_PEERCRED, which reports PID 0 for existing Unix connections; let their clients reconnect"
    )]
    PeerPid,
}

#[derive(Debug, Default)]
pub(crate) struct LostOptions {
    pub used: BTreeSet<LostOption>,
    /// The inodes of the latest sockets whose `SO_PEERCRED` was read, and the time of the first read.
    identified: VecDeque<(u64, Instant)>,
}

impl LostOptions {
    fn note_peer_read(&mut self, inode: u64, now: Instant) {
        if let Some((_, first)) = self.identified.iter().find(|(known, _)| *known == inode) {
            self.used.extend((now - *first > HANDSHAKE).then_some(LostOption::PeerPid));
        } else {
            self.identified.truncate(SOCKETS_MAX - 1);
            self.identified.push_front((inode, now));
        }
    }
}

impl Bridge {
    /// Examines a trapped call that the kernel will execute.
    pub(in crate::bridge) fn note_lost_option(&mut self, call: &Notification) {
        let mut write_only = |name| _ = self.lost_options.used.insert(LostOption::WriteOnly(name));
        match (call.number, int(call.args[1]), int(call.args[2])) {
            (libc::SYS_setsockopt, libc::IPPROTO_IPV6, libc::IPV6_MTU) => write_only("IPV6_MTU"),
            (libc::SYS_setsockopt, libc::IPPROTO_IPV6, libc::IPV6_PKTINFO) => write_only("IPV6_PKTINFO"),
            (libc::SYS_getsockopt, libc::SOL_SOCKET, libc::SO_PEERCRED) => {
                let socket = self.processes.duplicate(call.thread, int(call.args[0]));
                if let Ok(inode) = socket.and_then(|socket| unix::inode(socket.as_fd())) {
                    self.lost_options.note_peer_read(inode, Instant::now());
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_read_of_the_same_peer_counts() {
        let (mut options, now) = (LostOptions::default(), Instant::now());
        for (inode, at) in [(1, now), (1, now + HANDSHAKE), (2, now + 2 * HANDSHAKE)] {
            options.note_peer_read(inode, at);
        }
        assert!(options.used.is_empty());
        options.note_peer_read(1, now + 2 * HANDSHAKE);
        assert_eq!(options.used, [LostOption::PeerPid].into());
    }
}
