//! Multicast and broadcast between a job and its node's networks, for jobs started with `migd run --multicast`.
//!
//! Cluster addresses are routed, and routers don't forward such packets. They are therefore sent through a packet
//! socket on each uplink. Packets received there are passed to the job's `eth0`, where the kernel filters them by the
//! groups that programs have joined. Membership reports (IGMP, MLD) are sent the same way, so that switches see them.
//! The job also receives packets from the node's own programs, but they don't receive the job's.

use std::net::IpAddr;
use std::os::fd::AsFd;

use sys::fd::epoll::{Epoll, Interest};
use sys::net::multicast::MulticastSocket;
use sys::net::tun::{self, Checksum, ETHERNET_LEN, HEADER_LEN};

use crate::eth0::ip_header::{Addresses, addresses_of};

/// Maximum packets read from one uplink per round.
const PACKETS_PER_ROUND: usize = 64;
/// ICMPv6 types of neighbour and router discovery (RFC 4861, 4). They aren't forwarded: the job's `eth0` has no
/// neighbours.
const DISCOVERY: std::ops::RangeInclusive<u8> = 133..=137;
const ICMPV6: u8 = 58;

/// The packet sockets on the uplinks. Empty unless the job may use multicast.
#[derive(Debug, Default)]
pub(crate) struct MulticastForwarder {
    uplinks: Vec<MulticastSocket>,
    /// An uplink may have unread packets.
    pub(crate) readable: bool,
}

impl MulticastForwarder {
    pub(crate) fn new(uplinks: Vec<MulticastSocket>) -> MulticastForwarder {
        MulticastForwarder { readable: !uplinks.is_empty(), uplinks }
    }

    /// Registers each uplink with `epoll` under `token`.
    pub(crate) fn watch(&self, epoll: &Epoll, token: u64) -> std::io::Result<()> {
        self.uplinks.iter().try_for_each(|uplink| epoll.add(uplink.as_fd(), token, Interest::IN | Interest::EDGE))
    }

    /// Sends a multicast or broadcast packet of the job on all uplinks. Returns `false` for other packets, or if the
    /// job may not use multicast. Offsets in the virtio-net `header` are relative to the Ethernet frame.
    pub(crate) fn send(&self, header: &[u8; HEADER_LEN], packet: &[u8], own: &[IpAddr]) -> bool {
        let Some(Addresses { source, destination, .. }) = addresses_of(packet) else { return false };
        let is_to_all = match destination {
            IpAddr::V4(to) => to.is_multicast() || to.is_broadcast(),
            IpAddr::V6(to) => to.is_multicast(),
        };
        // An MLD report has an unspecified source while the interface has no link-local address (RFC 3590).
        if self.uplinks.is_empty() || !is_to_all || !(own.contains(&source) || source.is_unspecified()) {
            return false;
        }
        let packet = with_checksum(header, packet);
        for uplink in &self.uplinks {
            if let Err(error) = uplink.send(&packet, destination) {
                tracing::debug!(%error, %destination, "can't send a multicast packet on an uplink");
            }
        }
        true
    }

    /// Reads packets from the uplinks and passes those for the job to `deliver`.
    pub(crate) fn receive(
        &mut self,
        buffer: &mut [u8],
        own: &[IpAddr],
        mut deliver: impl FnMut(&[u8; HEADER_LEN], &[u8]),
    ) {
        if !std::mem::take(&mut self.readable) {
            return;
        }
        for uplink in &self.uplinks {
            for count in 1.. {
                let Ok(length) = uplink.receive(buffer) else { break };
                let packet = &buffer[..length];
                if is_for_job(packet, own) {
                    deliver(&without_check(packet), packet);
                }
                if count == PACKETS_PER_ROUND {
                    self.readable = true;
                    break;
                }
            }
        }
    }
}

/// Returns a copy of the packet, with the checksum completed if the job's kernel offloaded it (RFC 1071).
fn with_checksum(header: &[u8; HEADER_LEN], packet: &[u8]) -> Vec<u8> {
    let mut packet = packet.to_vec();
    let Checksum::Partial { start, offset } = tun::Header::decode(header).checksum else { return packet };
    let Some(from) = usize::from(start).checked_sub(ETHERNET_LEN) else { return packet };
    let Some(covered) = packet.get_mut(from..) else { return packet };
    let word = |pair: &[u8]| u64::from(u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or(0)]));
    let mut sum: u64 = covered.chunks(2).map(word).sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    // In UDP a checksum of 0 means that there is none.
    let checksum = match !(sum as u16) {
        0 => 0xffff,
        checksum => checksum,
    };
    if let Some(place) = covered.get_mut(usize::from(offset)..).and_then(|rest| rest.first_chunk_mut::<2>()) {
        *place = checksum.to_be_bytes();
    }
    packet
}

/// Builds a virtio-net header that makes the job's kernel skip UDP checksum verification. Either the network interface
/// has verified the checksum, or a local sender offloaded it and it is incomplete.
fn without_check(packet: &[u8]) -> [u8; HEADER_LEN] {
    const UDP: u8 = 17;
    const UDP_CHECKSUM: u16 = 6;
    let length = match packet.first() {
        Some(first) if first >> 4 == 4 => u16::from(first & 0x0f) * 4,
        _ => 40,
    };
    let is_udp = addresses_of(packet).is_some_and(|addresses| addresses.protocol == UDP);
    let checksum = if is_udp { Checksum::Partial { start: length, offset: UDP_CHECKSUM } } else { Checksum::Full };
    tun::Header { checksum, segmentation: None }.encode()
}

/// Filters out neighbour discovery, and the job's own packets, which a packet socket also receives.
fn is_for_job(packet: &[u8], own: &[IpAddr]) -> bool {
    let Some(Addresses { source, protocol, .. }) = addresses_of(packet) else { return false };
    let is_discovery = protocol == ICMPV6 && packet.get(40).is_some_and(|kind| DISCOVERY.contains(kind));
    !own.contains(&source) && !source.is_unspecified() && !is_discovery
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_gets_neither_its_own_packets_nor_discovery() {
        let own: Vec<IpAddr> = vec!["10.77.0.5".parse().unwrap()];
        let mut packet = vec![0x45; 28];
        packet[12..20].copy_from_slice(&[10, 99, 0, 1, 224, 0, 0, 251]);
        assert!(is_for_job(&packet, &own));
        packet[12..16].copy_from_slice(&[10, 77, 0, 5]);
        assert!(!is_for_job(&packet, &own));
        let mut solicitation = vec![0x60; 48];
        solicitation[6] = ICMPV6;
        solicitation[40] = 135;
        assert!(!is_for_job(&solicitation, &own));
        solicitation[40] = 128;
        assert!(is_for_job(&solicitation, &own));
        assert!(!MulticastForwarder::default().send(&[0; HEADER_LEN], &packet, &own));
    }

    #[test]
    fn a_partial_checksum_is_completed() {
        // The checksum field holds the sum of the pseudo-header.
        let mut packet = vec![0u8; 20];
        packet.extend_from_slice(&[0x1b, 0x59, 0x1b, 0x59, 0, 9, 0x12, 0x34, b'q']);
        let partial = Checksum::Partial { start: 34, offset: 6 };
        let header = tun::Header { checksum: partial, segmentation: None }.encode();
        let finished = with_checksum(&header, &packet);
        let sum: u32 =
            finished[20..].chunks(2).map(|pair| u32::from(pair[0]) << 8 | u32::from(*pair.get(1).unwrap_or(&0))).sum();
        // With the pseudo header, which was there before, all words add up to 0xffff.
        let sum = sum + 0x1234;
        assert_eq!((sum & 0xffff) + (sum >> 16), 0xffff);
        assert_eq!(with_checksum(&[0; HEADER_LEN], &packet), packet);
    }
}
