//! Makes an error pending on a native socket, so that reads, writes and polls report it as on Linux.
//!
//! Linux has no interface for setting a socket's error. The error is therefore provoked with a real loopback connection
//! in the job's namespace.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};

use sys::{fd, socket};

use crate::bridge::sockaddr::Family;

/// An `AF_UNSPEC` address, with which connect(2) dissolves a connection.
const UNSPEC_ADDRESS: [u8; 16] = [0; 16];

/// Makes the errno `number` pending on `end`, a new non-blocking kernel TCP socket. With `has_failed` the socket then
/// looks like a failed connection attempt, otherwise as if it was never connected. Returns `false` if this errno can't
/// be provoked.
pub(in crate::bridge) fn inject_error(
    end: BorrowedFd<'_>,
    family: Family,
    number: i32,
    has_failed: bool,
) -> io::Result<bool> {
    if !matches!(number, libc::ECONNREFUSED | libc::ECONNRESET) {
        return Ok(false);
    }
    let loopback = match family {
        Family::V4 => IpAddr::V4(Ipv4Addr::LOCALHOST),
        Family::V6 => IpAddr::V6(Ipv6Addr::LOCALHOST),
    };
    let peer = socket::socket(family.number(), libc::SOCK_STREAM, 0)?;
    socket::bind(peer.as_fd(), &family.encode(SocketAddr::new(loopback, 0)))?;
    if number == libc::ECONNRESET {
        socket::listen(peer.as_fd(), 1)?;
    }
    match socket::connect(end, &socket::local_address(peer.as_fd())?) {
        Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => return Err(error),
        _ => {}
    }
    if number == libc::ECONNRESET || !has_failed {
        socket::connect(end, &UNSPEC_ADDRESS)?;
    }
    Ok(fd::readiness(end, libc::POLLOUT)? & libc::POLLERR != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_reports_the_injected_error() {
        for family in [Family::V4, Family::V6] {
            for number in [libc::ECONNREFUSED, libc::ECONNRESET] {
                let end = socket::socket(family.number(), libc::SOCK_STREAM | libc::SOCK_NONBLOCK, 0).expect("socket");
                assert!(inject_error(end.as_fd(), family, number, true).expect("an error"));
                assert_eq!(socket::int_option(end.as_fd(), libc::SOL_SOCKET, libc::SO_ERROR).expect("option"), number);
            }
            let end = socket::socket(family.number(), libc::SOCK_STREAM | libc::SOCK_NONBLOCK, 0).expect("socket");
            assert!(!inject_error(end.as_fd(), family, libc::ETIMEDOUT, true).expect("no error"));
        }
    }
}
