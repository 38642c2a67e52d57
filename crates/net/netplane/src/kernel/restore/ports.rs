//! Gives a restored connection its local port.
//!
//! connect(2) shares an ephemeral port among connections to different peers, but skips every port that bind(2) has
//! assigned. So a connection gets such a port from connect(2), through a range of one port. That needs Linux 6.3.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd};

use libc::{IPPROTO_IP, IPPROTO_TCP};
use sys::socket::{self, int_option, set_int_option};

use crate::bridge::{Family, abi};

// linux/tcp.h
pub(super) const REPAIR_ON: i32 = 1;
const REPAIR_OFF_NO_WP: i32 = -1;

/// The ports that connect(2) can assign: the namespace's `net.ipv4.ip_local_port_range`, or none.
#[derive(Clone, Copy, Debug)]
pub(super) struct EphemeralPorts(u16, u16);

impl EphemeralPorts {
    pub fn read() -> io::Result<EphemeralPorts> {
        let text = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range")?;
        let mut ports = text.split_whitespace().map_while(|port| port.parse().ok());
        let (first, last) = ports.next().zip(ports.next()).ok_or(io::ErrorKind::InvalidData)?;
        let socket = socket::socket(libc::AF_INET, libc::SOCK_STREAM, 0)?;
        let can_choose = int_option(socket.as_fd(), IPPROTO_IP, abi::IP_LOCAL_PORT_RANGE).is_ok();
        Ok(if can_choose { EphemeralPorts(first, last) } else { EphemeralPorts(1, 0) })
    }

    /// Prepares a new socket for [`EphemeralPorts::connect`], and leaves it in repair mode.
    pub fn bind(self, fd: BorrowedFd<'_>, family: Family, local: SocketAddr) -> io::Result<()> {
        if !self.contains(local) {
            return bind(fd, &family.encode(local));
        }
        set_int_option(fd, IPPROTO_IP, libc::IP_BIND_ADDRESS_NO_PORT, 1)?;
        bind(fd, &family.encode(SocketAddr::new(local.ip(), 0)))?;
        set_int_option(fd, IPPROTO_IP, libc::IP_BIND_ADDRESS_NO_PORT, 0)
    }

    /// Connects from `local`, in or out of repair mode, without waiting.
    pub fn connect(self, fd: BorrowedFd<'_>, family: Family, local: SocketAddr, remote: SocketAddr) -> io::Result<()> {
        let connect = || match socket::connect(fd, &family.encode(remote)) {
            Err(error) if error.raw_os_error() == Some(libc::EINPROGRESS) => Ok(()),
            result => result,
        };
        if !self.contains(local) {
            return connect();
        }
        let port = u32::from(local.port());
        set_int_option(fd, IPPROTO_IP, abi::IP_LOCAL_PORT_RANGE, (port << 16 | port).cast_signed())?;
        let shared = connect();
        set_int_option(fd, IPPROTO_IP, abi::IP_LOCAL_PORT_RANGE, 0)?;
        if !shared.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable) {
            return shared;
        }
        // The port is reserved, or another socket is bound to it, such as the connection's listener.
        let was_repairing = int_option(fd, IPPROTO_TCP, libc::TCP_REPAIR)? == REPAIR_ON;
        if was_repairing {
            socket::bind(fd, &family.encode(local))?;
        } else {
            bind(fd, &family.encode(local)).and_then(|()| leave_repair(fd))?;
        }
        connect()
    }

    fn contains(self, local: SocketAddr) -> bool {
        (self.0..=self.1).contains(&local.port())
    }
}

/// Binds a socket regardless of other users of the address, and leaves it in repair mode.
pub(super) fn bind(fd: BorrowedFd<'_>, address: &[u8]) -> io::Result<()> {
    set_int_option(fd, IPPROTO_TCP, libc::TCP_REPAIR, REPAIR_ON)?;
    match socket::bind(fd, address) {
        // A socket keeps an address that its namespace has lost.
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
            set_int_option(fd, IPPROTO_IP, libc::IP_FREEBIND, 1)?;
            socket::bind(fd, address)?;
            set_int_option(fd, IPPROTO_IP, libc::IP_FREEBIND, 0)
        }
        bound => bound,
    }
}

/// Leaves repair mode, which clears `SO_REUSEADDR`.
pub(super) fn leave_repair(fd: BorrowedFd<'_>) -> io::Result<()> {
    set_int_option(fd, IPPROTO_TCP, libc::TCP_REPAIR, REPAIR_OFF_NO_WP)
}
