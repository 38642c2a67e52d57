//! Measures the path MTU to another node.
//!
//! The probe is a UDP datagram of the currently known MTU that may not be fragmented. A router with a smaller MTU
//! returns an ICMP error, and the kernel caches the new value. The other node simply drops the datagram.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::time::Duration;

use sys::libc;
use sys::socket::{int_option, set_int_option};

/// How long to wait for an ICMP error.
const ICMP_TIMEOUT: Duration = Duration::from_millis(300);
/// Size of the IP and UDP headers, for IPv4 and IPv6.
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
    // Repeat, because each router on the path may lower the MTU further.
    let mut before = known()?;
    loop {
        // `send` reports pending ICMP errors, which are expected here.
        let _ = socket.send(&vec![0; (before as usize).saturating_sub(headers).min(usize::from(u16::MAX) - headers)]);
        tokio::time::sleep(ICMP_TIMEOUT).await;
        let now = known()?;
        if now >= before {
            return Ok(now);
        }
        before = now;
    }
}
