//! Copies the addresses, routes and rules of a network namespace to another, as raw rtnetlink messages without counters
//! and other kernel-generated state.

use std::io;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::messages::{Request, find_attribute, parse_attributes, word};
use super::{IFA_F_NODAD, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, Netlink, ignore_absent};

// linux/if_addr.h
/// User-settable address flags: `home`, `mngtmpaddr`, `noprefixroute` and `autojoin` of ip-address(8).
const IFA_F_CHOSEN: u32 = 0x10 | 0x100 | 0x200 | 0x400;
const IFA_FLAGS: u16 = 8;
const IFA_RT_PRIORITY: u16 = 9;
const FOREVER: u32 = u32::MAX;
// linux/rtnetlink.h
const RTA_NH_ID: u16 = 30;
const RTNH_F_ONLINK: u32 = 4;
const RTM_F_CLONED: u32 = 0x200;
/// How long to wait for an IPv6 address to become usable.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(10);

/// The kind of an [`Entry`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Table {
    /// An address of a device.
    Addresses,
    /// A route to a directly connected network.
    Links,
    /// A route via a gateway.
    Routes,
    /// A routing rule.
    Rules,
}

/// An address, a route or a rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The kind of entry.
    pub table: Table,
    /// The name of its device, because interface indices differ between namespaces.
    #[serde(default)]
    pub device: Option<String>,
    /// The rtnetlink message that adds the entry, without its header and with the interface index zeroed.
    #[serde(with = "serde_bytes")]
    pub message: Vec<u8>,
}

impl Entry {
    /// The offset of the interface index in `message`.
    fn ifindex_offset(&self) -> Option<usize> {
        let place = match self.table {
            Table::Addresses => 4,
            Table::Rules => return None,
            Table::Links | Table::Routes => {
                let mut at = 12;
                loop {
                    let head = word(&self.message, at)?;
                    let (length, kind) = (head as u16, (head >> 16) as u16);
                    if kind == libc::RTA_OIF {
                        break at + 4;
                    }
                    at += usize::from(length.max(4)).next_multiple_of(4);
                }
            }
        };
        (place + 4 <= self.message.len()).then_some(place)
    }
}

impl Netlink {
    /// All entries of the namespace, in an order in which they can be added. Omits the "local" routing table, which the
    /// kernel maintains.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn entries(&mut self) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        let mut dump = |kind: u16, family: i32, length: usize, parse: fn(&[u8]) -> Option<Entry>| {
            let mut body = vec![0; length];
            body[0] = family as u8;
            let found = self.exchange(Request::new(kind, NLM_F_DUMP, &body), |_, body| entries.extend(parse(body)));
            match found {
                // A kernel without IPv6, or without rules.
                Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => Ok(()),
                other => other,
            }
        };
        for family in [libc::AF_INET, libc::AF_INET6] {
            dump(libc::RTM_GETADDR, family, 8, address)?;
            dump(libc::RTM_GETROUTE, family, 12, route)?;
            dump(libc::RTM_GETRULE, family, 12, rule)?;
        }
        entries.sort_by_key(|entry| entry.table);
        let links = self.links()?;
        for entry in &mut entries {
            let Some(place) = entry.ifindex_offset() else { continue };
            let number = word(&entry.message, place);
            entry.device = links.iter().find(|link| Some(link.index) == number).map(|link| link.name.clone());
            entry.message[place..place + 4].fill(0);
        }
        Ok(entries)
    }

    /// The entry's message with the interface index that its device has in this namespace.
    fn message(&mut self, entry: &Entry) -> io::Result<Vec<u8>> {
        let mut message = entry.message.clone();
        if let (Some(device), Some(place)) = (&entry.device, entry.ifindex_offset()) {
            message[place..place + 4].copy_from_slice(&self.link(device)?.index.to_ne_bytes());
        }
        Ok(message)
    }

    /// Adds an entry; an existing one is not an error.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn add_entry(&mut self, entry: &Entry) -> io::Result<()> {
        let kind = match entry.table {
            Table::Addresses => libc::RTM_NEWADDR,
            Table::Links | Table::Routes => libc::RTM_NEWROUTE,
            Table::Rules => libc::RTM_NEWRULE,
        };
        let request = Request::new(kind, NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL, &self.message(entry)?);
        match self.exchange(request, |_, _| {}) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            other => other,
        }
    }

    /// Removes an entry; a missing one is not an error.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn remove_entry(&mut self, entry: &Entry) -> io::Result<()> {
        let kind = match entry.table {
            Table::Addresses => libc::RTM_DELADDR,
            Table::Links | Table::Routes => libc::RTM_DELROUTE,
            Table::Rules => libc::RTM_DELRULE,
        };
        let request = Request::new(kind, NLM_F_ACK, &self.message(entry)?);
        match self.exchange(request, |_, _| {}) {
            Err(error) if error.raw_os_error() == Some(libc::EADDRNOTAVAIL) => Ok(()),
            other => ignore_absent(other),
        }
    }

    /// Waits until all IPv6 addresses can receive packets. The kernel adds an address's local route asynchronously,
    /// even without duplicate address detection, and no address flag shows when it has.
    ///
    /// # Errors
    /// The kernel's netlink error; `TimedOut`.
    pub fn wait_for_addresses(&mut self) -> io::Result<()> {
        let until = Instant::now() + ADDRESS_TIMEOUT;
        let mut waiting = self.ipv6_attributes(libc::RTM_GETADDR, 8, |_, attributes| {
            // With a peer, IFA_ADDRESS is the peer's.
            attribute(attributes, libc::IFA_LOCAL).or_else(|| attribute(attributes, libc::IFA_ADDRESS))
        })?;
        loop {
            let routed = self.ipv6_attributes(libc::RTM_GETROUTE, 12, |head, attributes| {
                attribute(attributes, libc::RTA_DST).filter(|_| head[7] == libc::RTN_LOCAL)
            })?;
            // A multicast address added with `autojoin` gets no local route.
            waiting.retain(|address| address.first() != Some(&0xff) && !routed.contains(address));
            if waiting.is_empty() {
                return Ok(());
            }
            if Instant::now() > until {
                return Err(io::ErrorKind::TimedOut.into());
            }
            std::thread::sleep(Duration::from_micros(100));
        }
    }

    /// Dumps IPv6 objects and collects the values that `pick` extracts. `length` is the size of the fixed header.
    fn ipv6_attributes(
        &mut self,
        kind: u16,
        length: usize,
        pick: fn(&[u8], &[u8]) -> Option<Vec<u8>>,
    ) -> io::Result<Vec<Vec<u8>>> {
        let mut body = vec![0; length];
        body[0] = libc::AF_INET6 as u8;
        let mut found = Vec::new();
        self.exchange(Request::new(kind, NLM_F_DUMP, &body), |_, message| {
            // A kernel without IPv6 dumps all other families instead.
            let parts = message.split_at_checked(length).filter(|(head, _)| head[0] == body[0]);
            found.extend(parts.and_then(|(head, attributes)| pick(head, attributes)));
        })?;
        Ok(found)
    }
}

fn attribute(attributes: &[u8], wanted: u16) -> Option<Vec<u8>> {
    find_attribute(attributes, wanted).map(<[u8]>::to_vec)
}

/// Builds a message from `head` and only the `wanted` attributes.
fn with(head: &[u8], attributes: &[u8], wanted: &[u16]) -> Request {
    let mut message = Request(head.to_vec());
    for (kind, value) in parse_attributes(attributes).filter(|(kind, _)| wanted.contains(kind)) {
        message.attribute(kind, value);
    }
    message
}

fn address(body: &[u8]) -> Option<Entry> {
    let (head, attributes) = body.split_at_checked(8)?;
    let mut head = head.to_vec();
    let is_v6 = i32::from(head[0]) == libc::AF_INET6;
    let chosen = parse_attributes(attributes).find(|(kind, _)| *kind == IFA_FLAGS);
    let chosen = chosen.and_then(|(_, value)| word(value, 0)).unwrap_or_default() & IFA_F_CHOSEN;
    head[2] = if is_v6 { IFA_F_NODAD } else { 0 };
    let kept = [libc::IFA_ADDRESS, libc::IFA_LOCAL, libc::IFA_LABEL, libc::IFA_BROADCAST, IFA_RT_PRIORITY];
    let mut message = with(&head, attributes, &kept);
    if chosen != 0 {
        message.attribute(IFA_FLAGS, &(chosen | u32::from(head[2])).to_ne_bytes());
    }
    // `struct ifa_cacheinfo`: keep the preferred and valid lifetimes, and zero the two timestamps.
    if let Some((kind, times)) = parse_attributes(attributes).find(|(kind, _)| *kind == libc::IFA_CACHEINFO)
        && (word(times, 0)?, word(times, 4)?) != (FOREVER, FOREVER)
    {
        message.attribute(kind, &[times.get(..8)?, &[0; 8]].concat());
    }
    Some(Entry { table: Table::Addresses, device: None, message: message.0 })
}

fn route(body: &[u8]) -> Option<Entry> {
    let (head, attributes) = body.split_at_checked(12)?;
    let flags = word(head, 8)?;
    if head[4] == libc::RT_TABLE_LOCAL || flags & RTM_F_CLONED != 0 {
        return None;
    }
    let mut head = head.to_vec();
    head[8..12].copy_from_slice(&(flags & RTNH_F_ONLINK).to_ne_bytes());
    let has = |wanted: u16| parse_attributes(attributes).any(|(kind, _)| kind == wanted);
    let is_over_neighbour = has(libc::RTA_GATEWAY) || has(super::messages::RTA_VIA) || has(libc::RTA_MULTIPATH);
    let mut message = Request(head);
    for (kind, value) in
        parse_attributes(attributes).filter(|(kind, _)| ![libc::RTA_CACHEINFO, RTA_NH_ID].contains(kind))
    {
        message.attribute(kind, value);
    }
    let table = if is_over_neighbour { Table::Routes } else { Table::Links };
    Some(Entry { table, device: None, message: message.0 })
}

fn rule(body: &[u8]) -> Option<Entry> {
    let is_whole = body.len() >= 12;
    is_whole.then(|| Entry { table: Table::Rules, device: None, message: body.to_vec() })
}
