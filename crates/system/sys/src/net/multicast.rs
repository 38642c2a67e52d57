//! Sends and receives multicast and broadcast packets on a host interface, on behalf of a namespace that has no
//! interface on that network.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use crate::errno::counted;
use crate::socket;

/// `SKF_AD_OFF + SKF_AD_PROTOCOL` (linux/filter.h)
const PROTOCOL: u32 = 0xffff_f000;
/// Classic BPF opcodes (linux/bpf_common.h).
const LOAD_HALF: u16 = 0x28;
const LOAD_BYTE: u16 = 0x30;
const JUMP_EQUAL: u16 = 0x15;
const JUMP_AT_LEAST: u16 = 0x35;
const RETURN: u16 = 0x06;

/// Accepts multicast and broadcast IP packets, judged by the first byte of the destination address.
const FILTER: [(u16, u8, u8, u32); 9] = [
    (LOAD_HALF, 0, 0, PROTOCOL),
    (JUMP_EQUAL, 0, 2, libc::ETH_P_IP as u32),
    (LOAD_BYTE, 0, 0, 16),
    (JUMP_AT_LEAST, 3, 4, 224),
    (JUMP_EQUAL, 0, 3, libc::ETH_P_IPV6 as u32),
    (LOAD_BYTE, 0, 0, 24),
    (JUMP_EQUAL, 0, 1, 0xff),
    (RETURN, 0, 0, 0x0004_0000),
    (RETURN, 0, 0, 0),
];

/// A packet socket for the multicast and broadcast IP packets of one interface.
#[derive(Debug)]
pub struct MulticastSocket {
    socket: OwnedFd,
    link: i32,
}

impl MulticastSocket {
    /// Opens a socket on the interface with index `link` in the calling thread's network namespace, and enables
    /// all-multicast mode.
    ///
    /// # Errors
    /// As socket(2) and bind(2); EPERM without CAP_NET_RAW.
    pub fn open(link: u32) -> io::Result<MulticastSocket> {
        /// `SOL_PACKET`, `PACKET_ADD_MEMBERSHIP`, `PACKET_MR_ALLMULTI` (linux/if_packet.h)
        const ADD_MEMBERSHIP: (i32, i32) = (263, 1);
        const ALL_GROUPS: u16 = 2;
        let link = i32::try_from(link).map_err(|_| io::Error::from_raw_os_error(libc::EINVAL))?;
        // With SOCK_DGRAM the kernel adds and strips Ethernet headers. Protocol 0 receives nothing until bind(2).
        let socket = socket::socket(libc::AF_PACKET, libc::SOCK_DGRAM | libc::SOCK_NONBLOCK, 0)?;
        let program: Vec<u8> = FILTER.iter().flat_map(instruction).collect();
        socket::set_filter(socket.as_fd(), &program)?;
        socket::bind(socket.as_fd(), &address(link, libc::ETH_P_ALL as u16, &[]))?;
        // struct packet_mreq: index, type, length of the address, address.
        let mut request = link.to_ne_bytes().to_vec();
        request.extend(ALL_GROUPS.to_ne_bytes());
        request.extend([0; 10]);
        socket::set_option(socket.as_fd(), ADD_MEMBERSHIP.0, ADD_MEMBERSHIP.1, &request)?;
        Ok(MulticastSocket { socket, link })
    }

    /// Sends an IP packet to a multicast group or as a broadcast.
    ///
    /// # Errors
    /// As sendto(2); ENETDOWN when the device is down.
    pub fn send(&self, packet: &[u8], destination: IpAddr) -> io::Result<()> {
        let protocol = if destination.is_ipv4() { libc::ETH_P_IP } else { libc::ETH_P_IPV6 };
        socket::send_as(self.socket.as_fd(), packet, &address(self.link, protocol as u16, &hardware(destination)), None)
            .map(drop)
    }

    /// Receives a packet; returns its length.
    ///
    /// # Errors
    /// As recv(2); EAGAIN when there is none.
    pub fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        // SAFETY: the buffer is writable for the length given.
        counted(unsafe { libc::recv(self.socket.as_raw_fd(), buffer.as_mut_ptr().cast(), buffer.len(), 0) })
    }
}

impl AsFd for MulticastSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

fn instruction(&(code, yes, no, value): &(u16, u8, u8, u32)) -> Vec<u8> {
    [&code.to_ne_bytes()[..], &[yes, no], &value.to_ne_bytes()].concat()
}

/// `struct sockaddr_ll`
fn address(link: i32, protocol: u16, hardware: &[u8]) -> Vec<u8> {
    let mut address = (libc::AF_PACKET as u16).to_ne_bytes().to_vec();
    address.extend(protocol.to_be_bytes());
    address.extend(link.to_ne_bytes());
    address.extend([0, 0, 0, hardware.len() as u8]);
    address.extend(hardware);
    address.resize(20, 0);
    address
}

/// The MAC address of a multicast group (RFC 1112, 6.4; RFC 2464, 7), or the broadcast address.
fn hardware(destination: IpAddr) -> [u8; 6] {
    match destination {
        IpAddr::V4(group) if group.is_multicast() => {
            let [_, first, second, third] = group.octets();
            [0x01, 0x00, 0x5e, first & 0x7f, second, third]
        }
        IpAddr::V4(_) => [0xff; 6],
        IpAddr::V6(group) => {
            let octets = group.octets();
            [0x33, 0x33, octets[12], octets[13], octets[14], octets[15]]
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_have_hardware_addresses() {
        assert_eq!(hardware("224.129.2.3".parse().unwrap()), [0x01, 0x00, 0x5e, 0x01, 2, 3]);
        assert_eq!(hardware("255.255.255.255".parse().unwrap()), [0xff; 6]);
        assert_eq!(hardware("ff02::1:2".parse().unwrap()), [0x33, 0x33, 0, 1, 0, 2]);
    }
}
