//! Notices when a job uses an option of a kernel socket that a migration can keep only with [`sys::file_internals`].

use sys::process::seccomp::Notification;

use crate::bridge::Bridge;
use crate::bridge::notify::int;

/// An option whose value the kernel doesn't return. It is displayed as an obstacle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[error("the job has set {0} on a datagram socket, and migd can't read the value from this kernel")]
pub struct LostOption(&'static str);

impl Bridge {
    /// Examines a trapped call that the kernel will execute.
    pub(in crate::bridge) fn note_lost_option(&mut self, call: &Notification) {
        let name = match (call.number, int(call.args[1]), int(call.args[2])) {
            (libc::SYS_setsockopt, libc::IPPROTO_IPV6, libc::IPV6_MTU) => "IPV6_MTU",
            (libc::SYS_setsockopt, libc::IPPROTO_IPV6, libc::IPV6_PKTINFO) => "IPV6_PKTINFO",
            _ => return,
        };
        self.lost_options.insert(LostOption(name));
    }
}
