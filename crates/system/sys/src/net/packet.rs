//! Packet sockets: for sending gratuitous ARP and neighbour advertisements, for sending with offloads, for exchanging
//! selected frames, and for mapping a socket's ring. Also a raw socket for IP packets.
//!
//! See packet(7). A [`PacketSocket`] receives nothing (protocol 0), so it costs nothing while it is open.

use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use nix::sys::socket::{MsgFlags, SockaddrStorage, sendto, setsockopt, sockopt::ReceiveTimeout};
use nix::sys::time::TimeVal;

use crate::errno::{counted, owned};
use crate::socket;

/// A packet socket that only sends, in the network namespace in which it was opened.
#[derive(Debug)]
pub struct PacketSocket(OwnedFd);

impl PacketSocket {
    /// Opens the socket.
    ///
    /// # Errors
    /// As socket(2); EPERM without CAP_NET_RAW.
    pub fn open() -> io::Result<PacketSocket> {
        // SAFETY: no pointer is passed.
        owned(unsafe { libc::socket(libc::AF_PACKET, libc::SOCK_RAW | libc::SOCK_CLOEXEC, 0) }).map(PacketSocket)
    }

    /// Sends one whole Ethernet frame out of the device with index `link`.
    ///
    /// # Errors
    /// As sendto(2); ENETDOWN when the device is down.
    pub fn send(&self, link: u32, frame: &[u8]) -> io::Result<()> {
        let address = address_of(link, 0)?;
        // sizeof(sockaddr_ll) is 20.
        let length = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
        // SAFETY: both buffers are readable for the lengths given and outlive the call.
        let sent = unsafe {
            libc::sendto(self.0.as_raw_fd(), frame.as_ptr().cast(), frame.len(), 0, (&raw const address).cast(), length)
        };
        counted(sent).map(drop)
    }
}

/// A packet socket that sends frames with a virtio-net header, so that checksums and segmentation are offloaded as on a
/// TUN device. It keeps using the network namespace in which it was opened.
#[derive(Debug)]
pub struct OffloadSocket {
    socket: OwnedFd,
    device: &'static str,
    /// The device's index, or 0 until it is looked up.
    index: u32,
}

impl OffloadSocket {
    /// Opens a socket for the named device, which need not exist yet.
    ///
    /// # Errors
    /// As socket(2); EPERM without CAP_NET_RAW and CAP_NET_ADMIN.
    pub fn open(device: &'static str) -> io::Result<OffloadSocket> {
        const PACKET_VNET_HDR: i32 = 15;
        /// Frames count against the send buffer until the network interface has sent them.
        const SEND_BUFFER_BYTES: i32 = 16 << 20;
        let socket = socket::socket(libc::AF_PACKET, libc::SOCK_RAW | libc::SOCK_NONBLOCK, 0)?;
        socket::set_int_option(socket.as_fd(), libc::SOL_PACKET, PACKET_VNET_HDR, 1)?;
        socket::set_int_option(socket.as_fd(), libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, SEND_BUFFER_BYTES)?;
        Ok(OffloadSocket { socket, device, index: 0 })
    }

    /// Sends one frame: a virtio-net header, an Ethernet header with this EtherType, and the packet.
    ///
    /// # Errors
    /// As sendmsg(2); ENODEV if the device doesn't exist.
    pub fn send(&mut self, ethertype: u16, parts: &[IoSlice<'_>]) -> io::Result<()> {
        match self.send_once(ethertype, parts) {
            // The index is unknown, or the device was recreated.
            Err(error) if error.raw_os_error() == Some(libc::ENXIO) => {
                let index = socket::interfaces::interface_index(self.socket.as_fd(), self.device.as_bytes())?;
                self.index = index.cast_unsigned();
                self.send_once(ethertype, parts)
            }
            other => other,
        }
    }

    fn send_once(&self, ethertype: u16, parts: &[IoSlice<'_>]) -> io::Result<()> {
        let mut address = address_of(self.index, ethertype)?;
        // SAFETY: an all-zero `msghdr` is a valid one.
        let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
        message.msg_name = (&raw mut address).cast();
        message.msg_namelen = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
        // `IoSlice` has the layout of `iovec`.
        message.msg_iov = parts.as_ptr().cast_mut().cast();
        message.msg_iovlen = parts.len();
        // SAFETY: the kernel only reads the address and the slices, which outlive the call.
        counted(unsafe { libc::sendmsg(self.socket.as_raw_fd(), &raw const message, 0) }).map(drop)
    }
}

/// A raw socket that sends whole IP packets, and receives nothing.
#[derive(Debug)]
pub struct RawIpSocket(OwnedFd);

impl RawIpSocket {
    /// Opens a socket for IPv4 or IPv6 that netfilter's rules take for one of this user and group.
    ///
    /// The calling thread keeps them as its file system IDs, so it should be a helper thread.
    ///
    /// # Errors
    /// As socket(2); EPERM without CAP_NET_RAW.
    pub fn open_as(is_v4: bool, uid: u32, gid: u32) -> io::Result<RawIpSocket> {
        nix::unistd::setfsgid(gid.into());
        nix::unistd::setfsuid(uid.into());
        let family = if is_v4 { libc::AF_INET } else { libc::AF_INET6 };
        socket::socket(family, libc::SOCK_RAW | libc::SOCK_NONBLOCK, libc::IPPROTO_RAW).map(RawIpSocket)
    }

    /// Sends a packet whose destination is `to`.
    ///
    /// # Errors
    /// As sendto(2); EPERM if netfilter drops the packet.
    pub fn send(&self, packet: &[u8], to: IpAddr) -> io::Result<()> {
        sendto(self.0.as_raw_fd(), packet, &SockaddrStorage::from(SocketAddr::new(to, 0)), MsgFlags::empty())?;
        Ok(())
    }
}

/// linux/if_packet.h
const PACKET_IGNORE_OUTGOING: i32 = 23;

/// A packet socket for one EtherType on one device.
#[derive(Debug)]
pub struct FrameSocket(OwnedFd);

impl AsFd for FrameSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl FrameSocket {
    /// Opens a socket for the frames with this EtherType on the device with index `link`. [`FrameSocket::receive`]
    /// waits for at most `timeout`.
    ///
    /// # Errors
    /// As socket(2) and bind(2); EPERM without CAP_NET_RAW.
    pub fn open(link: u32, ethertype: u16, timeout: Duration) -> io::Result<FrameSocket> {
        FrameSocket::bind(socket::socket(libc::AF_PACKET, libc::SOCK_RAW, 0)?, link, ethertype, timeout)
    }

    /// Like [`FrameSocket::open`], but receives only incoming frames that have one of the big-endian `words`, given as
    /// (offset, value) in ascending order of offset. `link` 0 means all devices. With `ETH_P_ALL`, the socket gets a
    /// frame before any tc filter; with another EtherType, after all of them.
    ///
    /// # Errors
    /// As [`FrameSocket::open`].
    pub fn open_matching(
        link: u32,
        ethertype: u16,
        timeout: Duration,
        words: &[(u32, u32)],
    ) -> io::Result<FrameSocket> {
        // Classic BPF opcodes (linux/bpf_common.h).
        const LOAD_WORD: u16 = 0x20;
        const JUMP_EQUAL: u16 = 0x15;
        const RETURN: u16 = 0x06;
        let test = |&(offset, value): &(u32, u32)| [(LOAD_WORD, 0, offset), (JUMP_EQUAL, 1, value), (RETURN, 0, 256)];
        let encode = |(code, if_false, operand): (u16, u8, u32)| {
            [&code.to_ne_bytes()[..], &[0, if_false], &operand.to_ne_bytes()].concat()
        };
        let program: Vec<u8> = words.iter().flat_map(test).chain([(RETURN, 0, 0)]).flat_map(encode).collect();
        let socket = socket::socket(libc::AF_PACKET, libc::SOCK_RAW, 0)?;
        socket::set_filter(socket.as_fd(), &program)?;
        socket::set_int_option(socket.as_fd(), libc::SOL_PACKET, PACKET_IGNORE_OUTGOING, 1)?;
        FrameSocket::bind(socket, link, ethertype, timeout)
    }

    /// Opens a non-blocking socket for the incoming frames that `filter` keeps. It gets them before any tc filter.
    ///
    /// # Errors
    /// As [`FrameSocket::open`].
    pub fn open_filtered(link: u32, filter: &super::ebpf::Filter) -> io::Result<FrameSocket> {
        let socket = socket::socket(libc::AF_PACKET, libc::SOCK_RAW | libc::SOCK_NONBLOCK, 0)?;
        socket::set_int_option(socket.as_fd(), libc::SOL_SOCKET, libc::SO_ATTACH_BPF, filter.as_fd().as_raw_fd())?;
        socket::set_int_option(socket.as_fd(), libc::SOL_PACKET, PACKET_IGNORE_OUTGOING, 1)?;
        FrameSocket::bind(socket, link, libc::ETH_P_ALL as u16, Duration::ZERO)
    }

    fn bind(socket: OwnedFd, link: u32, ethertype: u16, timeout: Duration) -> io::Result<FrameSocket> {
        setsockopt(
            &socket,
            ReceiveTimeout,
            &TimeVal::from(libc::timeval {
                tv_sec: timeout.as_secs().cast_signed(),
                tv_usec: timeout.subsec_micros().into(),
            }),
        )?;
        let address = address_of(link, ethertype)?;
        let length = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
        // SAFETY: the address is readable for the length given and outlives the call.
        counted(unsafe { libc::bind(socket.as_raw_fd(), (&raw const address).cast(), length) } as isize)?;
        Ok(FrameSocket(socket))
    }

    /// Sends one whole Ethernet frame.
    ///
    /// # Errors
    /// As send(2); ENETDOWN when the device is down.
    pub fn send(&self, frame: &[u8]) -> io::Result<()> {
        // SAFETY: the buffer is readable for the length given and outlives the call.
        counted(unsafe { libc::send(self.0.as_raw_fd(), frame.as_ptr().cast(), frame.len(), 0) }).map(drop)
    }

    /// Receives a frame, truncated to the size of `buffer`.
    ///
    /// # Errors
    /// As recv(2); EAGAIN on timeout, ENETDOWN if the device was removed.
    pub fn receive<'b>(&self, buffer: &'b mut [u8]) -> io::Result<&'b [u8]> {
        // SAFETY: the buffer is writable for the length given and outlives the call.
        let count = counted(unsafe { libc::recv(self.0.as_raw_fd(), buffer.as_mut_ptr().cast(), buffer.len(), 0) })?;
        Ok(&buffer[..count])
    }
}

/// The mapped ring of a packet socket (`PACKET_MMAP`).
#[derive(Debug)]
pub struct RingMemory {
    start: *mut libc::c_void,
    bytes: usize,
}

impl RingMemory {
    /// Maps the socket's ring, which must be `bytes` long.
    ///
    /// # Errors
    /// As mmap(2); EINVAL when the ring has another size.
    pub fn map(socket: BorrowedFd<'_>, bytes: usize) -> io::Result<RingMemory> {
        let protection = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: a new mapping at an address of the kernel's choice.
        let start =
            unsafe { libc::mmap(std::ptr::null_mut(), bytes, protection, libc::MAP_SHARED, socket.as_raw_fd(), 0) };
        if start == libc::MAP_FAILED { Err(io::Error::last_os_error()) } else { Ok(RingMemory { start, bytes }) }
    }

    /// The ring's memory, which the kernel writes concurrently.
    pub fn words(&self) -> &[AtomicU32] {
        // SAFETY: the mapping has this length, is page-aligned, and lives as long as `self`; all access is atomic.
        unsafe { std::slice::from_raw_parts(self.start.cast(), self.bytes / 4) }
    }
}

impl Drop for RingMemory {
    fn drop(&mut self) {
        // SAFETY: the mapping was made by `map` with this length, and nothing borrows it any more.
        unsafe { libc::munmap(self.start, self.bytes) };
    }
}

fn address_of(link: u32, ethertype: u16) -> io::Result<libc::sockaddr_ll> {
    // SAFETY: an all-zero `sockaddr_ll` is a valid one.
    let mut address: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
    address.sll_family = libc::AF_PACKET as u16;
    address.sll_protocol = ethertype.to_be();
    address.sll_ifindex = i32::try_from(link).map_err(|_| io::Error::from_raw_os_error(libc::EINVAL))?;
    Ok(address)
}
