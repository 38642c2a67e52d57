//! Finds other hosts in a prefix that is a range of a local network, by ARP probes (RFC 5227 section 2.1.1).
//!
//! A probe has no sender address, so it changes no host's ARP cache. Hosts that are switched off can't be found, and
//! IPv6 prefixes are only compared with the machine's own addresses.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use api::ApiError;
use ipnet::{IpNet, Ipv4AddrRange};
use sys::net::netlink::{Link, Netlink};
use sys::net::packet::FrameSocket;

pub(crate) const ETHERTYPE_ARP: u16 = 0x0806;
/// The most addresses of a prefix that are probed. Each is probed again before a job gets it.
const SCAN_ADDRESSES_MAX: usize = 4096;
/// How long a scan waits for replies after each round of probes.
const SCAN_WAITS: [Duration; 3] = [Duration::from_millis(300); 3];
/// The same for the address of a new job, which waits for the result.
const ADDRESS_WAITS: [Duration; 2] = [Duration::from_millis(10); 2];
/// The number of probes that are sent at once, and the pause after them.
const BURST_PROBES: usize = 16;
const BURST_PAUSE: Duration = Duration::from_millis(5);

/// An address that another host has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Conflict {
    pub address: IpAddr,
    /// The host, for messages.
    pub host: String,
}

/// Refuses a new prefix in which this machine or a host on one of its `uplinks` has an address. Blocks for about a second
/// if the prefix is a range of an uplink's subnet.
///
/// # Errors
/// The conflict, or why the network can't be probed.
pub fn check_prefix(prefix: IpNet, uplinks: &[String]) -> Result<(), ApiError> {
    check_addition(prefix, &[], uplinks)
}

/// As [`check_prefix`], but skips the addresses in the cluster's `existing` prefixes, for which its nodes reply.
pub(crate) fn check_addition(prefix: IpNet, existing: &[IpNet], uplinks: &[String]) -> Result<(), ApiError> {
    let found = scan(prefix, existing, uplinks)
        .map_err(|error| ApiError::internal(format!("can't check whether {prefix} is in use: {error}")))?;
    let Some(Conflict { address, host }) = found else { return Ok(()) };
    let message = format!("{prefix} can't be a prefix of the cluster: {address} belongs to {host}");
    let hint = "choose a range that no machine uses, and that the DHCP server doesn't assign";
    Err(ApiError::new(api::ErrorKind::Invalid, message).hint(hint))
}

fn scan(prefix: IpNet, existing: &[IpNet], uplinks: &[String]) -> io::Result<Option<Conflict>> {
    let is_new = |address: &IpAddr| prefix.contains(address) && !existing.iter().any(|net| net.contains(address));
    let mut netlink = Netlink::open()?;
    let links = netlink.links()?;
    for (device, (address, _)) in netlink.networks()? {
        if let Some(link) = links.iter().find(|link| link.index == device && link.name != "lo" && is_new(&address)) {
            return Ok(Some(Conflict { address, host: format!("this machine's interface {}", link.name) }));
        }
    }
    let IpNet::V4(range) = prefix else { return Ok(None) };
    let Some(link) = link_of(prefix, uplinks)? else { return Ok(None) };
    // Including the first and the last address, which no job gets, but which path probes use.
    let addresses = Ipv4AddrRange::new(range.network(), range.broadcast()).filter(|address| is_new(&(*address).into()));
    probe(&link, &addresses.take(SCAN_ADDRESSES_MAX).collect(), &SCAN_WAITS)
}

/// The Ethernet uplink whose subnet contains `range`.
///
/// # Errors
/// If a netlink request fails.
pub(crate) fn link_of(range: IpNet, uplinks: &[String]) -> io::Result<Option<Link>> {
    let mut netlink = Netlink::open()?;
    let contains = |(address, length)| IpNet::new(address, length).is_ok_and(|subnet| subnet.contains(&range));
    let devices: Vec<_> = netlink.networks()?.into_iter().filter(|(_, subnet)| contains(*subnet)).collect();
    if devices.is_empty() {
        return Ok(None);
    }
    let has_range = |link: &Link| devices.iter().any(|(device, _)| *device == link.index);
    let is_usable = |link: &Link| uplinks.contains(&link.name) && link.up && link.ethernet.is_some();
    Ok(netlink.links()?.into_iter().find(|link| has_range(link) && is_usable(link)))
}

/// Probes the address of a new job. Blocks for some tens of milliseconds.
///
/// # Errors
/// If the probes can't be sent.
pub(crate) fn probe_address(link: &Link, address: Ipv4Addr) -> io::Result<Option<Conflict>> {
    probe(link, &[address].into(), &ADDRESS_WAITS)
}

fn probe(link: &Link, addresses: &BTreeSet<Ipv4Addr>, waits: &[Duration]) -> io::Result<Option<Conflict>> {
    let socket = FrameSocket::open(link.index, ETHERTYPE_ARP, BURST_PAUSE)?;
    let own = link.ethernet.unwrap_or_default();
    let listen = |duration: Duration| {
        let deadline = Instant::now() + duration;
        let mut buffer = [0; 64];
        loop {
            match socket.receive(&mut buffer).map(sender_of) {
                Ok(Some((address, ethernet))) if addresses.contains(&address) && ethernet != own => {
                    let ethernet = ethernet.map(|byte| format!("{byte:02x}")).join(":");
                    let host = format!("the host with the MAC address {ethernet} on {}", link.name);
                    return Ok(Some(Conflict { address: address.into(), host }));
                }
                Err(error) if !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                    return Err(error);
                }
                _ if Instant::now() >= deadline => return Ok(None),
                _ => {}
            }
        }
    };
    for wait in waits {
        for (address, count) in addresses.iter().zip(1..) {
            socket.send(&arp_probe(own, *address))?;
            let pause =
                if count == addresses.len() { Some(*wait) } else { (count % BURST_PROBES == 0).then_some(BURST_PAUSE) };
            if let Some(conflict) = pause.map(listen).transpose()?.flatten() {
                return Ok(Some(conflict));
            }
        }
    }
    Ok(None)
}

/// A broadcast ARP request for `address` without a sender address.
pub(crate) fn arp_probe(own: [u8; 6], address: Ipv4Addr) -> [u8; 42] {
    const REQUEST: u8 = 1;
    let mut frame = sys::net::neighbours::gratuitous_arp(own, address, REQUEST);
    // The sender's IP address and the target's MAC address.
    frame[28..38].fill(0);
    frame
}

/// The sender's addresses in an ARP frame.
fn sender_of(frame: &[u8]) -> Option<(Ipv4Addr, [u8; 6])> {
    let ethernet = *frame.get(22..)?.first_chunk()?;
    Some((Ipv4Addr::from(*frame.get(28..)?.first_chunk::<4>()?), ethernet))
}
