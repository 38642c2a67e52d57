//! Packet sockets. Their address contains an interface index, which may differ on the target.

use std::io;
use std::os::fd::BorrowedFd;

use sys::socket::interfaces;
use sys::{Pid, libc};

/// The obsolete type of packet sockets, whose address is the name of an interface (packet(7)).
pub(crate) const SOCK_PACKET: i32 = 10;
/// `SOL_PACKET` (linux/socket.h)
pub(crate) const SOL_PACKET: i32 = 263;
/// `PACKET_FANOUT` (linux/if_packet.h), which can only be set after bind(2).
pub(crate) const PACKET_FANOUT: i32 = 18;
/// Other options that can be read and set: PACKET_AUXDATA, PACKET_ORIGDEV, PACKET_VERSION, PACKET_RESERVE, PACKET_LOSS,
/// PACKET_VNET_HDR, PACKET_TIMESTAMP, PACKET_TX_HAS_OFF, PACKET_QDISC_BYPASS, PACKET_IGNORE_OUTGOING.
pub(crate) const OPTIONS: &[i32] = &[8, 9, 10, 12, 14, 15, 17, 19, 20, 23];

/// The position of `sll_ifindex` in `struct sockaddr_ll`, and the struct's size.
const INDEX: std::ops::Range<usize> = 4..8;
const ADDRESS_LEN: usize = 20;

/// The name of the interface in the address of a packet socket; `None`: the socket is for all interfaces.
pub(crate) fn interface(fd: BorrowedFd<'_>, address: &[u8]) -> io::Result<Option<String>> {
    let index = address.get(INDEX).and_then(|bytes| bytes.try_into().ok()).map_or(0, i32::from_ne_bytes);
    if index <= 0 {
        return Ok(None);
    }
    interfaces::interface_name(fd, index).map(|name| Some(String::from_utf8_lossy(&name).into_owned()))
}

/// Builds the address for bind(2), with the interface's index on this node.
pub(crate) fn local_address(fd: BorrowedFd<'_>, address: &[u8], interface: Option<&str>) -> io::Result<Vec<u8>> {
    let mut address = address.to_vec();
    address.resize(ADDRESS_LEN, 0);
    let index = interface.map_or(Ok(0), |name| interfaces::interface_index(fd, name.as_bytes()))?;
    address[INDEX].copy_from_slice(&index.to_ne_bytes());
    Ok(address)
}

/// The protocol of a [`SOCK_PACKET`] socket in the network of `member`, as socket(2) takes it. Only /proc reports it.
pub(crate) fn obsolete_protocol(member: Pid, inode: u64) -> io::Result<i32> {
    let table = std::fs::read_to_string(format!("/proc/{member}/net/packet"))?;
    // "sk RefCnt Type Proto Iface R Rmem User Inode"
    let protocol = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, _, _, protocol, .., own] if own.parse() == Ok(inode) => u16::from_str_radix(protocol, 16).ok(),
        _ => None,
    };
    let protocol = table.lines().find_map(protocol).ok_or(io::ErrorKind::NotFound)?;
    Ok(protocol.to_be().into())
}

/// Whether the socket has a PACKET_MMAP ring.
pub(crate) fn has_ring(fd: BorrowedFd<'_>) -> bool {
    // Setting PACKET_RESERVE fails with EBUSY once a ring exists (packet(7)).
    let reserve = sys::socket::int_option(fd, SOL_PACKET, PACKET_RESERVE);
    let again = reserve.and_then(|bytes| sys::socket::set_int_option(fd, SOL_PACKET, PACKET_RESERVE, bytes));
    again.is_err_and(|error| error.raw_os_error() == Some(libc::EBUSY))
}

const PACKET_RESERVE: i32 = 12;
