//! Captures the packet that a UDP socket sends, and prevents its delivery.
//!
//! A cgroup program ([`crate::net::ebpf`]) sees the packets of all sockets. It copies and drops this socket's packets
//! before they are fragmented or reach an interface. By then the kernel has already looped back a copy of a multicast
//! or broadcast packet, so the program also drops that copy on ingress.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::atomic::Ordering;

use crate::net::ebpf::Arithmetic::{Add, And, Set};
use crate::net::ebpf::Condition::{Equal, NotEqual};
use crate::net::ebpf::Register::{R0, R1, R3, R4, R7, R8, R10};
use crate::net::ebpf::{Assembler, Condition, SharedWords, SkbField};
use crate::socket;

/// A power of two larger than any packet.
const PACKET_MAX: usize = 1 << 17;
// Indexes into the shared words.
const LENGTH: i16 = 0;
const SEGMENT_SIZE: i16 = 1;
const PACKET: usize = 2;
/// `PACKET_LOOPBACK` (linux/if_packet.h): the looped-back copy of a multicast or broadcast packet.
const OWN_COPY: i32 = 5;
/// Offset of the UDP header in an IPv4 packet without options.
const UDP_OFFSET: i32 = 20;

const PASS: i32 = 1;
const DROP: i32 = 0;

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
/// As [`Assembler::attach_to_sockets`], before `send` is called; then the error of `send`.
pub fn intercept(socket: BorrowedFd<'_>, send: impl FnOnce() -> io::Result<()>) -> io::Result<Option<Intercepted>> {
    let shared = SharedWords::new(PACKET + PACKET_MAX / size_of::<u64>())?;
    let attached = program(&shared, cookie(socket)?, port(socket)?).attach_to_sockets()?;
    send()?;
    drop(attached);
    let words = shared.words();
    let word = |index: i16| words[index.cast_unsigned() as usize].load(Ordering::Relaxed);
    let length = usize::try_from(word(LENGTH)).unwrap_or(0);
    if length == 0 {
        return Ok(None);
    }
    let packet = words[PACKET..].iter().take(length.div_ceil(size_of::<u64>()));
    let mut packet: Vec<u8> = packet.flat_map(|word| word.load(Ordering::Relaxed).to_ne_bytes()).collect();
    packet.truncate(length);
    Ok(Some(Intercepted { packet, segment_size: u16::try_from(word(SEGMENT_SIZE)).unwrap_or(0) }))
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

fn program(shared: &SharedWords, cookie: u64, port: [u8; 2]) -> Assembler {
    let mut code = Assembler::new();
    code.load_field(R8, SkbField::IngressIfindex);
    let received = code.jump_if(NotEqual, R8, 0);

    code.load_cookie();
    code.set(R1, cookie);
    let of_others = code.jump_if(NotEqual, R0, R1);
    code.load_field(R4, SkbField::Len);
    code.apply(And, R4, PACKET_MAX as i32 - 1);
    let has_bytes = code.jump_if(Condition::AtLeast, R4, 1);
    code.finish(DROP);
    code.patch_jumps([has_bytes]);
    code.address(R7, shared, 0);
    code.store(R7, LENGTH, R4);
    code.load_field(R8, SkbField::GsoSize);
    code.store(R7, SEGMENT_SIZE, R8);
    code.address(R3, shared, PACKET);
    code.copy_packet(0);
    code.finish(DROP);

    code.patch_jumps([received]);
    code.load_field(R8, SkbField::PktType);
    let not_a_copy = code.jump_if(NotEqual, R8, OWN_COPY);
    code.apply(Set, R3, R10);
    code.apply(Add, R3, -8);
    code.apply(Set, R4, 8);
    code.copy_packet(UDP_OFFSET);
    let too_short = code.jump_if(NotEqual, R0, 0);
    code.load(R8, R10, -1);
    code.apply(And, R8, 0xffff);
    let own = code.jump_if(Equal, R8, i32::from(u16::from_ne_bytes(port)));
    code.patch_jumps([of_others, not_a_copy, too_short]);
    code.finish(PASS);
    code.patch_jumps([own]);
    code.finish(DROP);
    code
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
