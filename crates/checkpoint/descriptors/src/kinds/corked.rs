//! Corked UDP datagrams, which a program has partially written with MSG_MORE or UDP_CORK.
//!
//! The kernel has no interface for reading one. The dump therefore flushes the socket, intercepts the packet
//! ([`sys::net::intercept`]), and writes the partial datagram again: immediately on the source, in case the migration
//! is aborted, and on the target.
//!
//! Not preserved: a segment size set by a UDP_SEGMENT control message, if at most one segment has been written. The
//! socket option is preserved.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};

use checkpoint_model::image::descriptors::CorkedImage;
use checkpoint_model::obstacles::cause::Cause;
use serde_bytes::ByteBuf;
use sys::net::intercept::{Intercepted, intercept};
use sys::{libc, socket};

use super::DumpError;
use super::datagrams::{RawSenders, SOL_UDP, write_address};

/// `UDP_CORK`, `UDP_SEGMENT` (linux/udp.h)
const UDP_CORK: i32 = 1;
const UDP_SEGMENT: i32 = 103;
const UDP_HEADER_LEN: usize = 8;
/// Temporary send buffer size, for a datagram that doesn't fit when it is written in one call.
const ROOM: i32 = 1 << 20;

/// Reports an obstacle if the socket has a corked datagram and the kernel doesn't support intercepting it.
pub(super) fn obstacle(fd: BorrowedFd<'_>) -> io::Result<Option<Cause>> {
    let is_udp = socket::int_option(fd, libc::SOL_SOCKET, libc::SO_PROTOCOL)? == libc::IPPROTO_UDP
        && socket::int_option(fd, libc::SOL_SOCKET, libc::SO_TYPE)? == libc::SOCK_DGRAM;
    if !is_udp || socket::send_memory(fd)? == 0 {
        return Ok(None);
    }
    // Test with a separate socket, because the job may be sending on this one.
    let other = socket::socket(libc::AF_INET, libc::SOCK_DGRAM, 0)?;
    Ok(intercept(other.as_fd(), || Ok(())).err().map(|error| cause(&error)))
}

fn cause(error: &io::Error) -> Cause {
    Cause::CorkedDatagram { error: error.to_string() }
}

/// Reads a socket's corked datagram, and writes it back.
pub(super) fn take(fd: BorrowedFd<'_>, domain: i32) -> Result<Option<CorkedImage>, DumpError> {
    if socket::send_memory(fd)? == 0 {
        return Ok(None);
    }
    let cork = socket::int_option(fd, SOL_UDP, UDP_CORK)?;
    let push = || {
        socket::set_int_option(fd, SOL_UDP, UDP_CORK, 0)?;
        socket::set_int_option(fd, SOL_UDP, UDP_CORK, cork)
    };
    let Some(caught) = intercept(fd, push).map_err(|error| DumpError::Blocked(cause(&error)))? else {
        return Ok(None);
    };
    let image = read(&caught).ok_or_else(|| io::Error::other("the socket's corked data is not a valid datagram"))?;
    if let Err(error) = put(fd, domain, &image) {
        let (to, bytes) = (image.destination, image.data.len());
        tracing::error!(%error, %to, bytes, "can't put back a corked datagram; it is lost if the migration is aborted");
    }
    Ok(Some(image))
}

/// Writes a corked datagram. For a new socket, this must run in the job's network namespace.
pub(super) fn put(fd: BorrowedFd<'_>, domain: i32, image: &CorkedImage) -> io::Result<()> {
    let int = |value: u8| i32::from(value).to_ne_bytes().to_vec();
    let (hops, class) = (int(image.hop_limit.max(1)), int(image.traffic_class));
    let mut control = match image.source {
        // struct in_pktinfo { int index; struct in_addr spec_dst, addr; }
        IpAddr::V4(source) => vec![
            (libc::IPPROTO_IP, libc::IP_PKTINFO, [[0; 4], source.octets(), [0; 4]].concat()),
            (libc::IPPROTO_IP, libc::IP_TTL, hops),
            (libc::IPPROTO_IP, libc::IP_TOS, class),
        ],
        // struct in6_pktinfo { struct in6_addr addr; unsigned index; }
        IpAddr::V6(source) => vec![
            (libc::IPPROTO_IPV6, libc::IPV6_PKTINFO, [&source.octets()[..], &[0; 4]].concat()),
            (libc::IPPROTO_IPV6, libc::IPV6_HOPLIMIT, hops),
            (libc::IPPROTO_IPV6, libc::IPV6_TCLASS, class),
        ],
    };
    if image.segment_size != 0 {
        control.push((SOL_UDP, UDP_SEGMENT, image.segment_size.to_ne_bytes().to_vec()));
    }
    if let IpAddr::V6(destination) = image.destination.ip() {
        // The route is chosen at the first write, so the destination address must be ready.
        RawSenders::default().wait_until_usable(destination)?;
    }
    let address = write_address(image.destination, domain);
    let begin = || socket::begin_datagram(fd, &image.data, &address, &control);
    match begin() {
        Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => {
            let before = socket::int_option(fd, libc::SOL_SOCKET, libc::SO_SNDBUF)?;
            socket::set_int_option(fd, libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, ROOM)?;
            let begun = begin();
            // The kernel doubles the requested size.
            socket::set_int_option(fd, libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, before / 2)?;
            begun
        }
        begun => begun,
    }
}

/// Parses the intercepted packet.
fn read(caught: &Intercepted) -> Option<CorkedImage> {
    let packet = caught.packet.as_slice();
    let v6 = |at: usize| Some(IpAddr::from(*packet.get(at..)?.first_chunk::<16>()?));
    let v4 = |at: usize| Some(IpAddr::from(*packet.get(at..)?.first_chunk::<4>()?));
    let first = *packet.first()?;
    let (source, destination, hop_limit, traffic_class, udp) = if first >> 4 == 4 {
        (v4(12)?, v4(16)?, *packet.get(8)?, *packet.get(1)?, usize::from(first & 0x0f) * 4)
    } else {
        (v6(8)?, v6(24)?, *packet.get(7)?, first << 4 | packet.get(1)? >> 4, after_extensions(packet)?)
    };
    let port = u16::from_be_bytes(*packet.get(udp + 2..)?.first_chunk()?);
    Some(CorkedImage {
        data: ByteBuf::from(packet.get(udp + UDP_HEADER_LEN..)?),
        source,
        destination: SocketAddr::new(destination, port),
        hop_limit,
        traffic_class,
        segment_size: caught.segment_size,
    })
}

/// Finds the UDP header in an IPv6 packet, after any options and routing headers (RFC 8200, section 4).
fn after_extensions(packet: &[u8]) -> Option<usize> {
    let (mut next, mut at) = (*packet.get(6)?, 40);
    while matches!(next, 0 | 43 | 60) {
        next = *packet.get(at)?;
        at += (usize::from(*packet.get(at + 1)?) + 1) * 8;
    }
    Some(at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_udp_header_after_ipv6_extension_headers() {
        let mut packet = vec![0x6a, 0xb0, 0, 0, 0, 27, 60, 9];
        packet.extend_from_slice(&[[0xfd; 16], [0xfe; 16]].concat());
        packet.extend_from_slice(&[17, 0, 1, 4, 0, 0, 0, 0]);
        packet.extend_from_slice(&[0, 1, 0, 53, 0, 11, 0, 0]);
        packet.extend_from_slice(b"odd");
        let read = |packet: &[u8]| read(&Intercepted { packet: packet.to_vec(), segment_size: 0 });
        let image = read(&packet).expect("a datagram");
        assert_eq!((image.data.as_slice(), image.destination.port()), (&b"odd"[..], 53));
        assert_eq!((image.hop_limit, image.traffic_class), (9, 0xab));
        assert!((0..55).all(|length| read(&packet[..length]).is_none()));
    }
}
