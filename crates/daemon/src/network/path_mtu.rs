//! Finds out how long packets to another node may be without being cut on the way.
//!
//! A datagram as long as the first link allows asks for it: a router with a shorter link behind it answers with an ICMP
//! error, which the kernel remembers. Nobody has to answer the datagram itself, which the other node drops.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::time::Duration;

use sys::fds::sockets::{int_option, set_int_option};
use sys::libc;

/// How long an error may take to come back.
const PATIENCE: Duration = Duration::from_millis(300);
/// Headers of IP and UDP.
const HEADERS_LEN: (usize, usize) = (28, 48);

/// The path's MTU in bytes.
///
/// # Errors
/// There is no route, or the kernel refuses a socket.
pub async fn measure(own: IpAddr, node: SocketAddr) -> io::Result<u32> {
    let (level, discover, mtu, headers) = if node.is_ipv4() {
        (libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, libc::IP_MTU, HEADERS_LEN.0)
    } else {
        (libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, libc::IPV6_MTU, HEADERS_LEN.1)
    };
    let socket = UdpSocket::bind(SocketAddr::new(own, 0))?;
    set_int_option(socket.as_fd(), level, discover, libc::IP_PMTUDISC_DO)?;
    socket.connect(node)?;
    let known = || int_option(socket.as_fd(), level, mtu).map(|mtu| u32::try_from(mtu).unwrap_or(0));
    // One router after the other may have a shorter link.
    let mut before = known()?;
    loop {
        // An error that has come meanwhile is reported here, and is what this is about.
        let _ = socket.send(&vec![0; (before as usize).saturating_sub(headers).min(usize::from(u16::MAX) - headers)]);
        tokio::time::sleep(PATIENCE).await;
        let now = known()?;
        if now >= before {
            return Ok(now);
        }
        before = now;
    }
}
