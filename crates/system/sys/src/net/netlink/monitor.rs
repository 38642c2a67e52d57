//! rtnetlink notifications about changes to devices, addresses, routes and settings.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sys::socket::{AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, socket};

use super::messages::{find_attribute, parse_link, split_messages, word};

/// The multicast groups for links, tc, addresses, routes, rules and netconf, of IPv4 and IPv6 (linux/rtnetlink.h).
const GROUPS: u32 = 1 | 1 << 3 | 1 << 4 | 1 << 6 | 1 << 7 | 1 << 8 | 1 << 10 | 1 << 18 | 1 << 23 | 1 << 24;
const RTM_NEWNETCONF: u16 = 80;
/// `NFT_MSG_NEWGEN` of the nftables subsystem, which ends each change of the rule set.
const NFT_NEW_GENERATION: u16 = 10 << 8 | 15;

/// A change that may have undone network configuration that the caller depends on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    /// A device was created, changed or deleted. A device that goes down loses its routes and proxy entries without
    /// further notifications.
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
    /// A routing rule was removed.
    RuleRemoved,
    /// A tc filter or a qdisc was removed.
    ProgramRemoved,
    /// A device's settings were changed, such as `forwarding`, a tc filter was added, or the nftables rules changed.
    Settings,
    /// The socket's buffer overflowed, and notifications were lost.
    Lost,
    /// A unicast route was added or replaced.
    RouteAdded {
        /// The route's metric.
        metric: u32,
    },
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

    /// Watches the nftables rules of the calling thread's network namespace.
    ///
    /// # Errors
    /// As socket(2) and bind(2).
    pub fn open_nftables() -> io::Result<Monitor> {
        let protocol = SockProtocol::NetlinkNetFilter;
        let fd = socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)?;
        bind(fd.as_raw_fd(), &NetlinkAddr::new(0, 1 << (libc::NFNLGRP_NFTABLES - 1)))?;
        Ok(Monitor(fd))
    }

    /// Blocks until notifications arrive. The result is empty if none of them is relevant.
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
        Ok(split_messages(&buffer[..count]).filter_map(|it| parse(it.message_type(), it.payload())).collect())
    }
}

fn parse(kind: u16, body: &[u8]) -> Option<Notice> {
    let metric = || {
        let metric = find_attribute(body.get(12..)?, libc::RTA_PRIORITY);
        Some(metric.and_then(|value| word(value, 0)).unwrap_or(0))
    };
    match kind {
        libc::RTM_NEWLINK | libc::RTM_DELLINK => Some(Notice::Device { name: parse_link(body)?.name }),
        libc::RTM_NEWADDR | libc::RTM_DELADDR => Some(Notice::Address),
        libc::RTM_DELROUTE => Some(Notice::RouteRemoved { metric: metric()? }),
        libc::RTM_NEWROUTE if *body.get(7)? == libc::RTN_UNICAST => Some(Notice::RouteAdded { metric: metric()? }),
        libc::RTM_DELRULE => Some(Notice::RuleRemoved),
        libc::RTM_DELTFILTER | libc::RTM_DELQDISC => Some(Notice::ProgramRemoved),
        RTM_NEWNETCONF | libc::RTM_NEWTFILTER | NFT_NEW_GENERATION => Some(Notice::Settings),
        _ => None,
    }
}
