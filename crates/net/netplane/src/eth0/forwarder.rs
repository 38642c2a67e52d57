//! Forwards non-TCP packets between the job's `eth0` and the TUN device.
//!
//! A job's datagram sockets are kernel sockets in its own namespace, so they behave exactly as on Linux, and their data
//! calls aren't intercepted. Their packets and the kernel's own (ICMP errors) leave through `eth0` unchanged. Received
//! packets that aren't for the stack take the reverse path, but only while the plane runs. A migration transfers only
//! the sockets and their queues (see `checkpoint`).
//!
//! Only unicast packets from the job's own addresses are forwarded. Multicast and broadcast stay inside the job unless
//! enabled ([`super::multicast`]).

use std::io::{self, ErrorKind, IoSlice};
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use sys::net::tun::{self, ETHERNET_LEN, HEADER_LEN, Tap};

use crate::capture::Captures;
use crate::capture::pcapng::Direction;
use crate::eth0::ip_header::{Addresses, addresses_of};
use crate::eth0::multicast::MulticastForwarder;
use crate::eth0::udp_sessions::UdpSessions;

/// Maximum packets forwarded per round.
const PACKETS_PER_ROUND: usize = 64;
/// Maximum size of a frame with its virtio-net header.
const BUFFER_LEN: usize = HEADER_LEN + ETHERNET_LEN + 65_536;

const ETHERTYPE_V4: [u8; 2] = [0x08, 0x00];
const ETHERTYPE_V6: [u8; 2] = [0x86, 0xdd];
const ICMP: u8 = 1;
const TCP: u8 = 6;
const ICMPV6: u8 = 58;

/// The virtio-net header of a packet that needs neither checksum nor segmentation offload.
pub(crate) const WHOLE: [u8; HEADER_LEN] = [0; HEADER_LEN];

/// How many packets to forward.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Amount {
    /// Up to [`PACKETS_PER_ROUND`].
    OneRound,
    /// All queued packets.
    Everything,
}

/// Which of the job's sockets see a mirrored packet of the stack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MirrorTo {
    /// Packet sockets only.
    PacketSockets,
    /// Packet sockets and raw sockets.
    RawSockets,
}

/// Selects the sockets that may see a received packet. Raw sockets get only TCP and ICMP errors, because the job's
/// kernel would also reply to a mirrored echo request.
pub(crate) fn mirror_target(packet: &[u8]) -> MirrorTo {
    let is_error = |at: usize, errors: &[u8]| packet.get(at).is_some_and(|kind| errors.contains(kind));
    let is_for_raw = match addresses_of(packet) {
        Some(Addresses { protocol: TCP, .. }) => true,
        // Unreachable, source quench, time exceeded, parameter problem.
        Some(Addresses { protocol: ICMP, .. }) => is_error(usize::from(packet[0] & 0x0f) * 4, &[3, 4, 11, 12]),
        Some(Addresses { protocol: ICMPV6, .. }) => is_error(40, &[1, 2, 3, 4]),
        _ => false,
    };
    if is_for_raw { MirrorTo::RawSockets } else { MirrorTo::PacketSockets }
}

/// A function that transmits one of the job's packets.
pub(crate) type Sink<'a> = dyn FnMut(&[u8; HEADER_LEN], &[u8]) -> io::Result<()> + 'a;

/// The plane's end of the job's `eth0`.
pub(crate) struct Eth0Forwarder {
    device: Tap,
    addresses: Vec<IpAddr>,
    hardware_address: [u8; 6],
    buffer: Box<[u8]>,
    /// `device` may have unread frames.
    pub(crate) readable: bool,
    /// Forward TCP packets too, because the job has packet or raw sockets that can send them.
    pub(crate) sends_tcp: bool,
    /// The packets that were addressed to the job's resolver, instead of the network.
    pub(crate) to_resolver: Vec<Vec<u8>>,
    refused: u64,
    stray: u64,
    pub(crate) groups: MulticastForwarder,
    sessions: UdpSessions,
}

impl Eth0Forwarder {
    pub(crate) fn new(
        device: OwnedFd,
        addresses: Vec<IpAddr>,
        groups: MulticastForwarder,
        sessions: UdpSessions,
    ) -> io::Result<Eth0Forwarder> {
        let device = Tap::from(device);
        let hardware_address = device.hardware_address()?;
        let buffer = vec![0; BUFFER_LEN].into_boxed_slice();
        Ok(Eth0Forwarder {
            device,
            addresses,
            hardware_address,
            buffer,
            readable: true,
            sends_tcp: false,
            to_resolver: Vec::new(),
            refused: 0,
            stray: 0,
            groups,
            sessions,
        })
    }

    pub(crate) fn as_fd(&self) -> BorrowedFd<'_> {
        self.device.as_fd()
    }

    /// Passes the job's outgoing packets to `send`, each with its virtio-net header.
    pub(crate) fn send_outward(&mut self, amount: Amount, captures: &mut Captures, send: &mut Sink<'_>) {
        match amount {
            Amount::OneRound => {
                for _ in 0..PACKETS_PER_ROUND {
                    if !self.readable {
                        return;
                    }
                    self.send_next(captures, send);
                }
            }
            Amount::Everything => {
                self.readable = true;
                while self.readable {
                    self.send_next(captures, send);
                }
            }
        }
    }

    fn send_next(&mut self, captures: &mut Captures, send: &mut Sink<'_>) {
        let length = match self.device.receive(&mut self.buffer) {
            Ok(length) => length,
            Err(error) => {
                self.readable = false;
                if error.kind() != ErrorKind::WouldBlock {
                    tracing::warn!(%error, "can't read the job's eth0");
                }
                return;
            }
        };
        let Some(frame) = self.buffer.get(..length) else { return };
        let Some((header, frame)) = frame.split_first_chunk::<HEADER_LEN>() else { return };
        let Some(packet) = frame.get(ETHERNET_LEN..) else { return };
        if !may_leave(packet, &self.addresses, self.sends_tcp) {
            if !self.groups.send(header, packet, &self.addresses) {
                self.stray += 1;
                tracing::debug!(count = self.stray, "dropped a packet of the job that isn't for the network");
            }
            return;
        }
        if captures.is_on() {
            captures.packet(Direction::Out, &[packet]);
        }
        if crate::resolver::is_to_resolver(packet) {
            return self.to_resolver.push(packet.to_vec());
        }
        let mut header = *header;
        tun::shift(&mut header, -(ETHERNET_LEN as isize));
        let sent = send(&header, packet);
        self.note(sent);
    }

    /// Delivers a received packet to the job. `header` is its virtio-net header from the TUN device.
    pub(crate) fn receive(&mut self, header: &[u8; HEADER_LEN], packet: &[u8]) {
        let Some(kind) = packet.first().and_then(|first| ethertype(*first)) else { return };
        let mut header = *header;
        tun::shift(&mut header, ETHERNET_LEN as isize);
        let mut ethernet = [0; ETHERNET_LEN];
        ethernet[..6].copy_from_slice(&self.hardware_address);
        // A dummy source MAC address. No frame is ever sent to it.
        ethernet[6] = 0x02;
        if let Some(index) = self.sessions.note(packet) {
            ethernet[8..12].copy_from_slice(&(u32::from(index) + 1).to_be_bytes());
        }
        ethernet[12..].copy_from_slice(&kind);
        let sent = self.device.send(&[IoSlice::new(&header), IoSlice::new(&ethernet), IoSlice::new(packet)]);
        self.note(sent);
    }

    /// Delivers multicast and broadcast packets from the uplinks to the job, if `admits` accepts them.
    pub(crate) fn receive_from_groups(&mut self, mut admits: impl FnMut(&[u8]) -> bool) {
        if !self.groups.readable {
            return;
        }
        let mut groups = std::mem::take(&mut self.groups);
        let mut buffer = std::mem::take(&mut self.buffer);
        let addresses = std::mem::take(&mut self.addresses);
        groups.receive(&mut buffer, &addresses, |header, packet| {
            if admits(packet) {
                self.receive(header, packet);
            }
        });
        (self.groups, self.buffer, self.addresses) = (groups, buffer, addresses);
    }

    /// Mirrors a packet of the stack, given as several slices, to the job's packet or raw sockets.
    pub(crate) fn mirror(&mut self, parts: &[&[u8]], to: MirrorTo) {
        let first = parts.iter().find_map(|part| part.first());
        let Some(kind) = first.and_then(|first| ethertype(*first)) else { return };
        let mut ethernet = [0; ETHERNET_LEN];
        // Neither MAC address is that of `eth0`, so the job's kernel doesn't process the packet as its own.
        (ethernet[0], ethernet[6], ethernet[11]) = (0x02, 0x02, 1);
        if to == MirrorTo::RawSockets {
            ethernet[..6].fill(0xff);
        }
        ethernet[12..].copy_from_slice(&kind);
        let mut slices = vec![IoSlice::new(&WHOLE), IoSlice::new(&ethernet)];
        slices.extend(parts.iter().map(|part| IoSlice::new(part)));
        // Mirroring is best effort.
        let _ = self.device.send(&slices);
    }

    /// Counts a failed write as packet loss, with rate-limited logging.
    fn note(&mut self, sent: io::Result<()>) {
        if let Err(error) = sent {
            self.refused += 1;
            if self.refused.is_power_of_two() {
                tracing::warn!(%error, count = self.refused, "the kernel refuses packets to or from the job's eth0");
            }
        }
    }
}

/// The EtherType for an IP packet with this first byte.
fn ethertype(first: u8) -> Option<[u8; 2]> {
    match first >> 4 {
        4 => Some(ETHERTYPE_V4),
        6 => Some(ETHERTYPE_V6),
        _ => None,
    }
}

/// Whether a packet is unicast from one of the job's addresses. TCP is allowed only with `sends_tcp`, since it can only
/// come from packet and raw sockets.
fn may_leave(packet: &[u8], addresses: &[IpAddr], sends_tcp: bool) -> bool {
    let Some(Addresses { protocol, source, destination }) = addresses_of(packet) else { return false };
    let to_one = match destination {
        IpAddr::V4(to) => !to.is_multicast() && !to.is_broadcast() && !to.is_unspecified(),
        IpAddr::V6(to) => !to.is_multicast() && !to.is_unicast_link_local() && !to.is_unspecified(),
    };
    (protocol != TCP || sends_tcp) && addresses.contains(&source) && to_one && !destination.is_loopback()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn v4(source: [u8; 4], destination: [u8; 4], protocol: u8) -> Vec<u8> {
        let mut packet = vec![0; 28];
        packet[0] = 0x45;
        packet[9] = protocol;
        packet[12..16].copy_from_slice(&source);
        packet[16..20].copy_from_slice(&destination);
        packet
    }

    #[test]
    fn only_unicast_from_the_jobs_addresses_is_forwarded() {
        let own: Vec<IpAddr> = vec!["10.77.0.5".parse().unwrap(), "fd77::5".parse().unwrap()];
        let (mine, other) = ([10, 77, 0, 5], [10, 77, 0, 6]);
        for (packet, leaves) in [
            (v4(mine, other, 17), true),
            (v4(mine, other, 1), true),
            (v4(mine, other, TCP), false),
            (v4(other, mine, 17), false),
            (v4(mine, [224, 0, 0, 1], 17), false),
            (v4(mine, [255; 4], 17), false),
            (v4(mine, [127, 0, 0, 1], 17), false),
            (v4(mine, other, 17)[..15].to_vec(), false),
            (Vec::new(), false),
        ] {
            assert_eq!(may_leave(&packet, &own, false), leaves, "{packet:?}");
        }
        let mut v6 = vec![0; 48];
        v6[0] = 0x60;
        v6[6] = 17;
        v6[8] = 0xfd;
        v6[9] = 0x77;
        v6[23] = 5;
        v6[24] = 0xfd;
        assert!(may_leave(&v6, &own, false));
        v6[24] = 0xff;
        assert!(!may_leave(&v6, &own, true));
        assert!(may_leave(&v4(mine, other, TCP), &own, true));
    }
}
