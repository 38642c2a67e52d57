//! Packet sockets: for sending gratuitous ARP and neighbour advertisements, for exchanging frames with a custom
//! EtherType, and for mapping a socket's ring.
//!
//! See packet(7). A [`PacketSocket`] receives nothing (protocol 0), so it costs nothing while it is open.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt::ReceiveTimeout};
use nix::sys::time::TimeVal;

use crate::errno::{counted, owned};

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

/// A packet socket for one EtherType on one device.
#[derive(Debug)]
pub struct FrameSocket(OwnedFd);

impl FrameSocket {
    /// Opens a socket for the frames with this EtherType on the device with index `link`. [`FrameSocket::receive`]
    /// waits for at most `timeout`.
    ///
    /// # Errors
    /// As socket(2) and bind(2); EPERM without CAP_NET_RAW.
    pub fn open(link: u32, ethertype: u16, timeout: Duration) -> io::Result<FrameSocket> {
        // SAFETY: no pointer is passed.
        let socket = owned(unsafe { libc::socket(libc::AF_PACKET, libc::SOCK_RAW | libc::SOCK_CLOEXEC, 0) })?;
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
