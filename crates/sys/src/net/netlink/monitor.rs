//! What others do to devices, addresses, routes and settings, as the kernel reports it.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sys::socket::{AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, socket};

use super::messages::{Attributes, parse_link, split_message, word};

/// linux/rtnetlink.h: links, programs, addresses, routes, rules and settings (NETCONF), of IPv4 and IPv6.
const GROUPS: u32 = 1 | 1 << 3 | 1 << 4 | 1 << 6 | 1 << 7 | 1 << 8 | 1 << 10 | 1 << 18 | 1 << 23 | 1 << 24;
const RTM_NEWNETCONF: u16 = 80;

/// A change that can undo what was set up before.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    /// A device was made or changed, or is gone. A device that goes down loses its routes and proxy entries without
    /// further notice.
    Device {
        /// Its name.
        name: String,
    },
    /// An address was added or removed.
    Address,
    /// A route was removed.
    RouteRemoved {
        /// The route's metric.
        metric: u32,
    },
    /// A rule that chooses a routing table was removed.
    RuleRemoved,
    /// A program or the hooks for programs were removed from a device.
    ProgramRemoved,
    /// A device's settings were changed, such as `forwarding`.
    Settings,
    /// There were more changes than the kernel keeps for this process.
    Lost,
}

/// Reports changes in a network namespace.
#[derive(Debug)]
pub struct Monitor(OwnedFd);

impl Monitor {
    /// Watches the calling thread's network namespace.
    ///
    /// # Errors
    /// As socket(2) and bind(2).
    pub fn open() -> io::Result<Monitor> {
        let fd = socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkRoute)?;
        bind(fd.as_raw_fd(), &NetlinkAddr::new(0, GROUPS))?;
        Ok(Monitor(fd))
    }

    /// Waits for the next changes; they may be none that matter.
    ///
    /// # Errors
    /// As recv(2).
    pub fn next(&self) -> io::Result<Vec<Notice>> {
        let mut buffer = vec![0; 64 << 10];
        let count = match recv(self.0.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
            Err(nix::errno::Errno::EINTR) => return Ok(Vec::new()),
            Err(nix::errno::Errno::ENOBUFS) => return Ok(vec![Notice::Lost]),
            other => other?,
        };
        let mut notices = Vec::new();
        let mut rest = &buffer[..count];
        while let Some((header, body, next)) = split_message(rest) {
            rest = next;
            notices.extend(parse(header.kind, body));
        }
        Ok(notices)
    }
}

fn parse(kind: u16, body: &[u8]) -> Option<Notice> {
    match kind {
        libc::RTM_NEWLINK | libc::RTM_DELLINK => Some(Notice::Device { name: parse_link(body)?.name }),
        libc::RTM_NEWADDR | libc::RTM_DELADDR => Some(Notice::Address),
        libc::RTM_DELROUTE => {
            let metric = Attributes(body.get(12..)?).find(|(kind, _)| *kind == libc::RTA_PRIORITY);
            Some(Notice::RouteRemoved { metric: metric.and_then(|(_, value)| word(value, 0)).unwrap_or(0) })
        }
        libc::RTM_DELRULE => Some(Notice::RuleRemoved),
        libc::RTM_DELTFILTER | libc::RTM_DELQDISC => Some(Notice::ProgramRemoved),
        RTM_NEWNETCONF => Some(Notice::Settings),
        _ => None,
    }
}
