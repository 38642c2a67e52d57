//! Captures the packet that a UDP socket sends, and prevents its delivery.
//!
//! A cgroup program ([`crate::net::ebpf`]) sees the packets of all sockets. It copies and drops this socket's packets
//! before they are fragmented or reach an interface. By then the kernel has already looped back a copy of a multicast
//! or broadcast packet, so the program also drops that copy on ingress.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU8, AtomicU32};

use crate::net::ebpf::{Attached, Shared};
use crate::{bpf_loader, socket};

#[derive(zerocopy::FromBytes)]
#[repr(C)]
struct Caught {
    len: AtomicU32,
    segment_size: AtomicU32,
    bytes: [AtomicU8; 1 << 17],
}

/// A captured packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Intercepted {
    /// The packet from its IP header on.
    pub packet: Vec<u8>,
    /// Payload bytes per datagram if the packet is to be segmented (`UDP_SEGMENT`); otherwise 0.
    pub segment_size: u16,
}

/// Calls `send`, which makes a UDP socket send a packet, and returns that packet instead of delivering it. `None` if
/// nothing was sent. The socket must not be used concurrently.
///
/// # Errors
/// As bpf(2), or ENODEV without cgroup v2, before `send` is called; then the error of `send`.
pub fn intercept(socket: BorrowedFd<'_>, send: impl FnOnce() -> io::Result<()>) -> io::Result<Option<Intercepted>> {
    let caught = Shared::<Caught>::new()?;
    let loader = bpf_loader!("intercept").set("cookie", cookie(socket)?).set("port", port(socket)?);
    let attached = Attached::new(&loader.share("caught", &caught).load()?.program("intercept")?)?;
    send()?;
    drop(attached);
    let bytes = caught.bytes.iter().take(caught.len.load(Relaxed) as usize);
    let packet = Vec::from_iter(bytes.map(|byte| byte.load(Relaxed)));
    let segment_size = u16::try_from(caught.segment_size.load(Relaxed)).unwrap_or(0);
    Ok((!packet.is_empty()).then_some(Intercepted { packet, segment_size }))
}

/// SO_COOKIE
fn cookie(socket: BorrowedFd<'_>) -> io::Result<u64> {
    let bytes = socket::option(socket, libc::SOL_SOCKET, libc::SO_COOKIE)?;
    bytes.try_into().map(u64::from_ne_bytes).map_err(|_| io::Error::from_raw_os_error(libc::EINVAL))
}

/// The socket's source port, in network byte order.
fn port(socket: BorrowedFd<'_>) -> io::Result<[u8; 2]> {
    let address = socket::local_address(socket)?;
    let port = address.get(2..4).and_then(|port| port.try_into().ok());
    port.ok_or_else(|| io::Error::from_raw_os_error(libc::EAFNOSUPPORT))
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, UdpSocket};
    use std::os::fd::AsFd;

    use super::*;

    /// Needs root.
    #[test]
    fn an_intercepted_packet_is_not_delivered() {
        let [receiver, sender, other] = [0; 3].map(|_| UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a socket"));
        let to = receiver.local_addr().expect("an address");
        let caught = intercept(sender.as_fd(), || {
            sender.send_to(b"caught", to).expect_err("it is dropped");
            other.send_to(b"of another", to).map(drop)
        });
        let caught = caught.expect("interception is permitted").expect("something was sent");
        assert_eq!((caught.packet.len(), &caught.packet[28..], caught.segment_size), (34, &b"caught"[..], 0));
        sender.send_to(b"later", to).expect("it is sent");
        let mut buffer = [0; 16];
        for expected in [&b"of another"[..], b"later"] {
            let length = receiver.recv(&mut buffer).expect("a datagram");
            assert_eq!(&buffer[..length], expected);
        }
        assert_eq!(intercept(sender.as_fd(), || Ok(())).expect("interception is permitted"), None);
    }
}
