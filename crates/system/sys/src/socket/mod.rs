//! Socket calls with raw addresses and option values, descriptor passing, and peeking at receive queues.
//!
//! [`unix`] has non-blocking I/O on socket pairs; [`diag`], [`interfaces`], [`multicast_groups`] and [`tcp`] query
//! socket state.
//!
//! Addresses are the bytes of a `struct sockaddr`, with exactly the length that the kernel reports: with another length
//! an abstract or unnamed Unix address means something else.

pub mod diag;
pub mod interfaces;
pub mod multicast_groups;
pub mod tcp;
pub mod tcp_diag;
pub mod unix;

use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::time::Duration;

use crate::errno::{check, counted, owned};
use crate::fd;

/// The most descriptors that one message can carry (SCM_MAX_FD).
pub const SCM_MAX_FD: usize = 253;

/// `socket(2)`; close-on-exec.
pub fn socket(domain: i32, kind: i32, protocol: i32) -> io::Result<OwnedFd> {
    // SAFETY: socket takes three integers.
    owned(unsafe { libc::socket(domain, kind | libc::SOCK_CLOEXEC, protocol) })
}

/// `socketpair(2)` in AF_UNIX; close-on-exec.
pub fn socket_pair(kind: i32) -> io::Result<(OwnedFd, OwnedFd)> {
    let mut ends = [-1; 2];
    let kind = kind | libc::SOCK_CLOEXEC;
    // SAFETY: the kernel writes two descriptor numbers into an array of two.
    check(unsafe { libc::socketpair(libc::AF_UNIX, kind, 0, ends.as_mut_ptr()) })?;
    Ok((owned(ends[0])?, owned(ends[1])?))
}

/// Drops up to `bytes` from a TCP socket's receive queue, without copying them or waiting. Returns their number.
pub fn discard(socket: BorrowedFd<'_>, bytes: usize) -> io::Result<usize> {
    let flags = libc::MSG_TRUNC | libc::MSG_DONTWAIT;
    // SAFETY: the buffer is null, so a protocol that writes to it fails with EFAULT.
    counted(unsafe { libc::recv(socket.as_raw_fd(), std::ptr::null_mut(), bytes, flags) })
}

fn address_length(address: &[u8]) -> io::Result<u32> {
    u32::try_from(address.len()).map_err(|_| io::Error::from_raw_os_error(libc::EINVAL))
}

/// `bind(2)`.
pub fn bind(fd: BorrowedFd<'_>, address: &[u8]) -> io::Result<()> {
    let length = address_length(address)?;
    // SAFETY: the kernel reads as many bytes as the slice has.
    check(unsafe { libc::bind(fd.as_raw_fd(), address.as_ptr().cast(), length) }).map(drop)
}

/// `connect(2)`.
pub fn connect(fd: BorrowedFd<'_>, address: &[u8]) -> io::Result<()> {
    let length = address_length(address)?;
    // SAFETY: the kernel reads as many bytes as the slice has.
    check(unsafe { libc::connect(fd.as_raw_fd(), address.as_ptr().cast(), length) }).map(drop)
}

/// `listen(2)`.
pub fn listen(fd: BorrowedFd<'_>, backlog: i32) -> io::Result<()> {
    // SAFETY: listen takes two integers.
    check(unsafe { libc::listen(fd.as_raw_fd(), backlog) }).map(drop)
}

/// `accept4(2)`; close-on-exec.
pub fn accept(fd: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let none = std::ptr::null_mut();
    // SAFETY: null is allowed for address and length.
    owned(unsafe { libc::accept4(fd.as_raw_fd(), none, none.cast(), libc::SOCK_CLOEXEC) })
}

/// `getsockname(2)`.
pub fn local_address(fd: BorrowedFd<'_>) -> io::Result<Vec<u8>> {
    let mut buffer = [0u8; 128];
    let mut length: libc::socklen_t = 128;
    // SAFETY: the kernel writes at most `length` bytes into the buffer of that length.
    check(unsafe { libc::getsockname(fd.as_raw_fd(), buffer.as_mut_ptr().cast(), &raw mut length) })?;
    Ok(buffer[..(length as usize).min(128)].to_vec())
}

/// `getpeername(2)`.
pub fn peer_address(fd: BorrowedFd<'_>) -> io::Result<Vec<u8>> {
    let mut buffer = [0u8; 128];
    let mut length: libc::socklen_t = 128;
    // SAFETY: the kernel writes at most `length` bytes into the buffer of that length.
    check(unsafe { libc::getpeername(fd.as_raw_fd(), buffer.as_mut_ptr().cast(), &raw mut length) })?;
    Ok(buffer[..(length as usize).min(128)].to_vec())
}

/// `getsockopt(2)`: the option's bytes, at most 2,048, which is the size of the longest IPv6 extension header.
pub fn option(fd: BorrowedFd<'_>, level: i32, name: i32) -> io::Result<Vec<u8>> {
    let mut buffer = [0u8; 2048];
    let mut length: libc::socklen_t = 2048;
    // SAFETY: the kernel writes at most `length` bytes into the buffer of that length.
    let result = unsafe { libc::getsockopt(fd.as_raw_fd(), level, name, buffer.as_mut_ptr().cast(), &raw mut length) };
    check(result)?;
    Ok(buffer[..(length as usize).min(buffer.len())].to_vec())
}

/// Offsets in `struct tcp_info`. The first field is a byte, and the times are milliseconds.
const TCPI_PROBES: usize = 3;
const TCPI_UNACKED: usize = 24;
const TCPI_LAST_DATA_RECV: usize = 52;
const TCPI_LAST_ACK_RECV: usize = 56;
const TCPI_NOTSENT_BYTES: usize = 144;

/// The time since a TCP peer last sent data or an ACK. With SO_KEEPALIVE this detects a dead host, because a live
/// kernel acknowledges probes even if its program is busy. TCP_USER_TIMEOUT would also abort the connection of a
/// program that merely stops reading.
///
/// While data waits for the peer's window, the kernel sends window probes instead, at intervals that double. The time
/// is then zero until two of them are unanswered.
pub fn peer_idle_time(fd: BorrowedFd<'_>) -> io::Result<Duration> {
    let info = option(fd, libc::IPPROTO_TCP, libc::TCP_INFO)?;
    let field = |at: usize| info.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |bytes| u32::from_ne_bytes(*bytes));
    let waits_for_window = field(TCPI_UNACKED) == 0 && field(TCPI_NOTSENT_BYTES) > 0;
    if waits_for_window && info.get(TCPI_PROBES).is_some_and(|unanswered| *unanswered < 2) {
        return Ok(Duration::ZERO);
    }
    Ok(Duration::from_millis(field(TCPI_LAST_DATA_RECV).min(field(TCPI_LAST_ACK_RECV)).into()))
}

/// `getsockopt(2)` of an option that is an int.
pub fn int_option(fd: BorrowedFd<'_>, level: i32, name: i32) -> io::Result<i32> {
    let bytes = option(fd, level, name)?;
    bytes.try_into().map(i32::from_ne_bytes).map_err(|_| io::Error::from_raw_os_error(libc::EINVAL))
}

/// Identifies the socket's network namespace (`SO_NETNS_COOKIE`).
pub fn namespace_cookie(fd: BorrowedFd<'_>) -> io::Result<u64> {
    const SO_NETNS_COOKIE: i32 = 71;
    let (mut cookie, mut length) = (0_u64, 8);
    let value = (&raw mut cookie).cast();
    // SAFETY: the kernel writes at most `length` bytes into the value of that length.
    check(unsafe { libc::getsockopt(fd.as_raw_fd(), libc::SOL_SOCKET, SO_NETNS_COOKIE, value, &raw mut length) })?;
    Ok(cookie)
}

/// `setsockopt(2)`.
pub fn set_option(fd: BorrowedFd<'_>, level: i32, name: i32, value: &[u8]) -> io::Result<()> {
    let length = address_length(value)?;
    // SAFETY: the kernel reads as many bytes as the slice has.
    check(unsafe { libc::setsockopt(fd.as_raw_fd(), level, name, value.as_ptr().cast(), length) }).map(drop)
}

/// `setsockopt(2)` of an option that is an int.
pub fn set_int_option(fd: BorrowedFd<'_>, level: i32, name: i32, value: i32) -> io::Result<()> {
    set_option(fd, level, name, &value.to_ne_bytes())
}

/// Bytes of a `struct sock_filter`.
const INSTRUCTION_BYTES: usize = 8;

/// The socket's classic BPF filter (SO_ATTACH_FILTER), as encoded instructions. `EACCES` if the filter is eBPF.
pub fn filter(fd: BorrowedFd<'_>) -> io::Result<Option<Vec<u8>>> {
    // The kernel counts instructions here, not bytes.
    let get = |buffer: *mut libc::c_void, mut count: libc::socklen_t| {
        // SAFETY: the kernel writes at most `count` instructions to the buffer, none when it is 0.
        let result = unsafe {
            libc::getsockopt(fd.as_raw_fd(), libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, buffer, &raw mut count)
        };
        check(result).map(|_| count)
    };
    let count = get(std::ptr::null_mut(), 0)?;
    if count == 0 {
        return Ok(None);
    }
    let mut code = vec![0u8; count as usize * INSTRUCTION_BYTES];
    get(code.as_mut_ptr().cast(), count)?;
    Ok(Some(code))
}

/// Attaches a classic BPF filter.
pub fn set_filter(fd: BorrowedFd<'_>, code: &[u8]) -> io::Result<()> {
    set_program(fd, libc::SO_ATTACH_FILTER, code)
}

/// Sets an option of `SOL_SOCKET` whose value is a classic BPF program.
pub fn set_program(fd: BorrowedFd<'_>, name: i32, code: &[u8]) -> io::Result<()> {
    let length =
        u16::try_from(code.len() / INSTRUCTION_BYTES).map_err(|_| io::Error::from_raw_os_error(libc::EINVAL))?;
    let program = libc::sock_fprog { len: length, filter: code.as_ptr().cast_mut().cast() };
    // SAFETY: the kernel reads a struct sock_fprog, and as many instructions as that says from the slice.
    let result = unsafe {
        libc::setsockopt(
            fd.as_raw_fd(),
            libc::SOL_SOCKET,
            name,
            (&raw const program).cast(),
            size_of::<libc::sock_fprog>() as libc::socklen_t,
        )
    };
    check(result).map(drop)
}

/// SO_PEERCRED: PID, UID and GID.
pub fn peer_credentials(fd: BorrowedFd<'_>) -> io::Result<(i32, u32, u32)> {
    let bytes = option(fd, libc::SOL_SOCKET, libc::SO_PEERCRED)?;
    let word = |at: usize| -> io::Result<[u8; 4]> {
        let bytes = bytes.get(at..at + 4).ok_or_else(|| io::Error::from_raw_os_error(libc::EINVAL))?;
        bytes.try_into().map_err(|_| io::Error::from_raw_os_error(libc::EINVAL))
    };
    Ok((i32::from_ne_bytes(word(0)?), u32::from_ne_bytes(word(4)?), u32::from_ne_bytes(word(8)?)))
}

/// `SIOCUNIXFILE`: the file that a Unix socket is bound to, as an O_PATH descriptor. `ENOENT` when it isn't bound to a
/// file.
pub fn bound_file(fd: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    // SIOCPROTOPRIVATE
    const SIOCUNIXFILE: libc::c_ulong = 0x89e0;
    // SAFETY: this ioctl takes no argument.
    let result = unsafe { libc::ioctl(fd.as_raw_fd(), SIOCUNIXFILE, 0) };
    let file = owned(result)?;
    fd::set_close_on_exec(std::os::fd::AsFd::as_fd(&file), true)?;
    Ok(file)
}

/// `SIOCOUTQ`: the memory used by sent data that the peer hasn't read. For a UDP socket, this is the datagrams not yet
/// transmitted, including one corked by [`begin_datagram`]. It includes buffer overhead, so only zero is exact.
pub fn send_memory(fd: BorrowedFd<'_>) -> io::Result<usize> {
    let mut count: libc::c_int = 0;
    // SAFETY: TIOCOUTQ writes an int, and the pointer refers to one.
    check(unsafe { libc::ioctl(fd.as_raw_fd(), libc::TIOCOUTQ, &raw mut count) })?;
    Ok(usize::try_from(count).unwrap_or(0))
}

#[repr(C, align(8))]
struct Control([u8; 2048]);

/// Sends data with descriptors (at most [`SCM_MAX_FD`]) without blocking.
pub fn send_with_descriptors(fd: BorrowedFd<'_>, data: &[u8], descriptors: &[RawFd]) -> io::Result<usize> {
    if descriptors.len() > SCM_MAX_FD {
        return Err(io::Error::from_raw_os_error(libc::EINVAL));
    }
    let mut control = Control([0; 2048]);
    let length = control_message(&mut control.0, libc::SCM_RIGHTS, descriptors);
    send_message(fd, data, &[], &control.0[..length], 0)
}

/// Receives data with its descriptors, which are close-on-exec. The kernel drops those that exceed `RLIMIT_NOFILE`.
pub fn receive_with_descriptors(fd: BorrowedFd<'_>, data: &mut [u8]) -> io::Result<(usize, Vec<OwnedFd>)> {
    let mut control = Control([0; 2048]);
    loop {
        match receive_message(fd, data, &mut [], &mut control.0, libc::MSG_CMSG_CLOEXEC) {
            Ok((length, _, control_length, _)) => return Ok((length, descriptors_in(&control.0[..control_length]))),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

/// Writes one control message of SOL_SOCKET that carries ints; returns its length in bytes.
fn control_message(control: &mut [u8; 2048], kind: i32, values: &[i32]) -> usize {
    if values.is_empty() {
        return 0;
    }
    // struct cmsghdr: length (size_t), level, type; 16 bytes in all, its data follow.
    let length = 16 + values.len() * 4;
    control[..8].copy_from_slice(&length.to_ne_bytes());
    control[8..12].copy_from_slice(&libc::SOL_SOCKET.to_ne_bytes());
    control[12..16].copy_from_slice(&kind.to_ne_bytes());
    for (place, value) in control[16..].as_chunks_mut::<4>().0.iter_mut().zip(values) {
        *place = value.to_ne_bytes();
    }
    length.next_multiple_of(8)
}

/// The buffer size needed to receive a control message with `count` descriptors.
pub fn rights_message_bytes(count: usize) -> usize {
    (16 + count * 4).next_multiple_of(8)
}

/// Sends one message without blocking. An empty `address` means the connected peer. `credentials` (PID, UID, GID)
/// replace the caller's own.
pub fn send_as(
    fd: BorrowedFd<'_>,
    data: &[u8],
    address: &[u8],
    credentials: Option<(i32, u32, u32)>,
) -> io::Result<usize> {
    send_as_with_descriptors(fd, data, address, credentials, &[])
}

/// [`send_as`], with descriptors (at most [`SCM_MAX_FD`]).
pub fn send_as_with_descriptors(
    fd: BorrowedFd<'_>,
    data: &[u8],
    address: &[u8],
    credentials: Option<(i32, u32, u32)>,
    descriptors: &[RawFd],
) -> io::Result<usize> {
    send_as_with_flags(fd, data, address, credentials, descriptors, 0)
}

/// [`send_as_with_descriptors`], with `MSG_*` flags.
pub fn send_as_with_flags(
    fd: BorrowedFd<'_>,
    data: &[u8],
    address: &[u8],
    credentials: Option<(i32, u32, u32)>,
    descriptors: &[RawFd],
    flags: i32,
) -> io::Result<usize> {
    if descriptors.len() > SCM_MAX_FD {
        return Err(io::Error::from_raw_os_error(libc::EINVAL));
    }
    let mut control = Control([0; 2048]);
    let mut bytes = Vec::new();
    if let Some((pid, uid, gid)) = credentials {
        let values = [pid, i32::from_ne_bytes(uid.to_ne_bytes()), i32::from_ne_bytes(gid.to_ne_bytes())];
        let length = control_message(&mut control.0, libc::SCM_CREDENTIALS, &values);
        bytes.extend_from_slice(&control.0[..length]);
    }
    let length = control_message(&mut control.0, libc::SCM_RIGHTS, descriptors);
    bytes.extend_from_slice(&control.0[..length]);
    send_message(fd, data, address, &bytes, flags)
}

/// Receives and discards the urgent byte. Its mark stays in the stream.
pub fn discard_urgent(fd: BorrowedFd<'_>) -> io::Result<()> {
    receive_message(fd, &mut [0], &mut [], &mut [], libc::MSG_OOB | libc::MSG_DONTWAIT).map(drop)
}

/// Sends the first part of a corked datagram (MSG_MORE). `control` holds the level, type and data of each control
/// message.
pub fn begin_datagram(
    fd: BorrowedFd<'_>,
    data: &[u8],
    address: &[u8],
    control: &[(i32, i32, Vec<u8>)],
) -> io::Result<()> {
    let mut bytes = Vec::new();
    for (level, kind, body) in control {
        bytes.extend_from_slice(&(16 + body.len()).to_ne_bytes());
        bytes.extend_from_slice(&level.to_ne_bytes());
        bytes.extend_from_slice(&kind.to_ne_bytes());
        bytes.extend_from_slice(body);
        bytes.resize(bytes.len().next_multiple_of(8), 0);
    }
    send_message(fd, data, address, &bytes, libc::MSG_MORE).map(drop)
}

fn send_message(fd: BorrowedFd<'_>, data: &[u8], address: &[u8], control: &[u8], flags: i32) -> io::Result<usize> {
    let mut part = libc::iovec { iov_base: data.as_ptr().cast_mut().cast(), iov_len: data.len() };
    let mut message = empty_message();
    message.msg_iov = &raw mut part;
    message.msg_iovlen = 1;
    if !control.is_empty() {
        message.msg_control = control.as_ptr().cast_mut().cast();
        message.msg_controllen = control.len();
    }
    if !address.is_empty() {
        message.msg_name = address.as_ptr().cast_mut().cast();
        message.msg_namelen = address_length(address)?;
    }
    let flags = flags | libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
    // SAFETY: all pointers of the message are to slices that outlive the call, with their lengths; all are only read.
    let sent = unsafe { libc::sendmsg(fd.as_raw_fd(), &raw const message, flags) };
    counted(sent)
}

fn empty_message() -> libc::msghdr {
    // SAFETY: a msghdr of zeros is valid: null pointers with zero lengths.
    unsafe { MaybeUninit::zeroed().assume_init() }
}

fn receive_message(
    fd: BorrowedFd<'_>,
    data: &mut [u8],
    name: &mut [u8],
    control: &mut [u8],
    flags: i32,
) -> io::Result<(usize, usize, usize, i32)> {
    let mut part = libc::iovec { iov_base: data.as_mut_ptr().cast(), iov_len: data.len() };
    let mut message = empty_message();
    message.msg_iov = &raw mut part;
    message.msg_iovlen = 1;
    message.msg_control = control.as_mut_ptr().cast();
    message.msg_controllen = control.len();
    message.msg_name = name.as_mut_ptr().cast();
    message.msg_namelen = address_length(name)?;
    // SAFETY: all pointers of the message are to slices held exclusively for the call, with their lengths.
    let received = unsafe { libc::recvmsg(fd.as_raw_fd(), &raw mut message, flags) };
    let received = counted(received)?;
    let name_length = (message.msg_namelen as usize).min(name.len());
    Ok((received, name_length, message.msg_controllen.min(control.len()), message.msg_flags))
}

fn each_control(mut control: &[u8], mut take: impl FnMut(i32, i32, &[u8])) {
    while let Some(header) = control.get(..16) {
        let (size, rest) = header.split_at(8);
        let length = usize::from_ne_bytes(size.try_into().unwrap_or([0; 8]));
        let level = i32::from_ne_bytes(rest[..4].try_into().unwrap_or([0; 4]));
        let kind = i32::from_ne_bytes(rest[4..8].try_into().unwrap_or([0; 4]));
        let Some(body) = control.get(16..length) else { return };
        take(level, kind, body);
        control = control.get(length.next_multiple_of(8)..).unwrap_or(&[]);
    }
}

/// One message in a socket's queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Peeked {
    /// Its data.
    pub data: Vec<u8>,
    /// The sender's address; empty when it has none.
    pub sender: Vec<u8>,
    /// The sender's PID, UID and GID, if the socket has SO_PASSCRED.
    pub credentials: Option<(i32, u32, u32)>,
    /// Whether descriptors came with the message.
    pub carries_descriptors: bool,
}

/// The SO_PEEK_OFF value that disables the offset. The first message is read this way, because with an offset the
/// kernel skips empty messages that were already peeked at.
const NO_OFFSET: i32 = -1;

/// Reads a socket's whole queue without removing anything.
///
/// This temporarily changes SO_PEEK_OFF, so the socket must not be used concurrently. Stream data is returned in chunks
/// of arbitrary size.
pub fn peek_queue(fd: BorrowedFd<'_>, stream: bool) -> io::Result<Vec<Peeked>> {
    Ok(peek_messages(fd, stream)?.into_iter().map(|(peeked, _)| peeked).collect())
}

/// [`peek_queue`], with a duplicate of each descriptor that comes with a message.
pub fn peek_messages(fd: BorrowedFd<'_>, stream: bool) -> io::Result<Vec<(Peeked, Vec<OwnedFd>)>> {
    let before = int_option(fd, libc::SOL_SOCKET, libc::SO_PEEK_OFF)?;
    let result = set_int_option(fd, libc::SOL_SOCKET, libc::SO_PEEK_OFF, if stream { 0 } else { NO_OFFSET })
        .and_then(|()| peek_from_position(fd, stream));
    set_option(fd, libc::SOL_SOCKET, libc::SO_PEEK_OFF, &before.to_ne_bytes())?;
    result
}

/// Duplicates the descriptors in a Unix socket's next message, and returns whether more messages may follow. Safe while
/// the socket is in use.
pub fn peek_descriptors(fd: BorrowedFd<'_>) -> io::Result<(Vec<OwnedFd>, bool)> {
    // Don't peek if an error is pending, because that would clear it.
    if fd::readiness(fd, libc::POLLIN)? & (libc::POLLIN | libc::POLLERR) != libc::POLLIN {
        return Ok((Vec::new(), false));
    }
    // If the program uses SO_PEEK_OFF, this peek would advance its offset.
    if int_option(fd, libc::SOL_SOCKET, libc::SO_PEEK_OFF)? >= 0 {
        return Ok((Vec::new(), false));
    }
    let mut buffer = vec![0u8; 256 << 10];
    let mut control = Control([0; 2048]);
    let flags = libc::MSG_PEEK | libc::MSG_DONTWAIT | libc::MSG_CMSG_CLOEXEC;
    let (length, _, control_length, _) = match receive_message(fd, &mut buffer, &mut [], &mut control.0, flags) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok((Vec::new(), false)),
        other => other?,
    };
    let descriptors = descriptors_in(&control.0[..control_length]);
    // For datagram sockets, FIONREAD counts only the next datagram.
    let is_datagram = int_option(fd, libc::SOL_SOCKET, libc::SO_TYPE)? == libc::SOCK_DGRAM;
    let has_more = !descriptors.is_empty() && (is_datagram || fd::bytes_waiting(fd)? > length);
    Ok((descriptors, has_more))
}

/// The descriptors that came with a message.
fn descriptors_in(control: &[u8]) -> Vec<OwnedFd> {
    let mut descriptors = Vec::new();
    each_control(control, |level, kind, body| {
        if (level, kind) == (libc::SOL_SOCKET, libc::SCM_RIGHTS) {
            let numbers = body.as_chunks::<4>().0.iter().map(|word| i32::from_ne_bytes(*word));
            // recvmsg has installed these descriptors in this process, so take ownership.
            descriptors.extend(numbers.filter_map(|number| owned(number).ok()));
        }
    });
    descriptors
}

/// A datagram in the queue of an IP socket.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeekedDatagram {
    /// Its data.
    pub data: Vec<u8>,
    /// The sender's address (`struct sockaddr`).
    pub sender: Vec<u8>,
    /// The control messages that the socket's options request: level, type and bytes of each.
    pub control: Vec<(i32, i32, Vec<u8>)>,
}

/// Reads the queue of an IP datagram socket without removing anything. As with [`peek_queue`], the socket must not be
/// used concurrently.
///
/// Like any receive, this clears a pending socket error. An empty datagram after the first one is skipped if it was
/// already peeked at, because the kernel marks it as seen.
pub fn peek_datagrams(fd: BorrowedFd<'_>) -> io::Result<Vec<PeekedDatagram>> {
    // Ping sockets don't support SO_PEEK_OFF, so only their first datagram can be read.
    let before = match int_option(fd, libc::SOL_SOCKET, libc::SO_PEEK_OFF) {
        Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => None,
        before => Some(before?),
    };
    if before.is_some() {
        set_int_option(fd, libc::SOL_SOCKET, libc::SO_PEEK_OFF, NO_OFFSET)?;
    }
    let mut queue = Vec::new();
    // No datagram is longer than this buffer.
    let mut buffer = vec![0u8; 1 << 16];
    let mut name = [0u8; 128];
    let mut control = Control([0; 2048]);
    let mut errors = 0;
    let result = loop {
        let flags = libc::MSG_PEEK | libc::MSG_DONTWAIT;
        match receive_message(fd, &mut buffer, &mut name, &mut control.0, flags) {
            Ok((length, name_length, control_length, _)) => {
                let mut messages = Vec::new();
                each_control(&control.0[..control_length], |level, kind, body| {
                    messages.push((level, kind, body.to_vec()))
                });
                let sender = name[..name_length].to_vec();
                // A socket that is shut down for reading keeps returning 0 bytes without a sender.
                if length == 0 && sender.is_empty() {
                    break Ok(queue);
                }
                queue.push(PeekedDatagram { data: buffer[..length].to_vec(), sender, control: messages });
                if before.is_none() {
                    break Ok(queue);
                }
                if queue.len() == 1
                    && let Err(error) = set_int_option(fd, libc::SOL_SOCKET, libc::SO_PEEK_OFF, length as i32)
                {
                    break Err(error);
                }
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break Ok(queue),
            Err(_) if errors < ERRORS_MAX => errors += 1,
            Err(error) => break Err(error),
        }
    };
    if let Some(before) = before {
        set_int_option(fd, libc::SOL_SOCKET, libc::SO_PEEK_OFF, before)?;
    }
    result
}

/// An upper bound for the number of pending errors on a datagram socket.
const ERRORS_MAX: usize = 8;

/// Bytes of memory used by the socket's receive queue (SO_MEMINFO).
pub fn receive_memory(fd: BorrowedFd<'_>) -> io::Result<usize> {
    // linux/socket.h; the first of an array of words (linux/sock_diag.h, SK_MEMINFO_RMEM_ALLOC).
    const SO_MEMINFO: i32 = 55;
    let words = option(fd, libc::SOL_SOCKET, SO_MEMINFO)?;
    let first = words.first_chunk().copied().unwrap_or_default();
    Ok(usize::try_from(u32::from_ne_bytes(first)).unwrap_or(0))
}

fn peek_from_position(fd: BorrowedFd<'_>, stream: bool) -> io::Result<Vec<(Peeked, Vec<OwnedFd>)>> {
    let mut queue = Vec::new();
    // The buffer grows below if a datagram is larger.
    let mut buffer = vec![0u8; 256 << 10];
    let mut name = [0u8; 128];
    let mut control = Control([0; 2048]);
    let flags = libc::MSG_PEEK | libc::MSG_DONTWAIT | libc::MSG_CMSG_CLOEXEC | if stream { 0 } else { libc::MSG_TRUNC };
    let mut seen_bytes = 0;
    loop {
        // An empty queue returns EAGAIN; a socket that is shut down returns 0 bytes, as an empty datagram does.
        let ready = fd::readiness(fd, libc::POLLIN)?;
        if ready & libc::POLLIN == 0 {
            return Ok(queue);
        }
        // A pending error is reported after all data, and reading it would clear it.
        if ready & libc::POLLERR != 0 && seen_bytes >= fd::bytes_waiting(fd)? {
            return Ok(queue);
        }
        let position = int_option(fd, libc::SOL_SOCKET, libc::SO_PEEK_OFF)?;
        let (length, name_length, control_length, received) =
            match receive_message(fd, &mut buffer, &mut name, &mut control.0, flags) {
                Ok(result) => result,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(queue),
                Err(error) => return Err(error),
            };
        let mut credentials = None;
        let descriptors = descriptors_in(&control.0[..control_length]);
        each_control(&control.0[..control_length], |_, kind, body| {
            if kind == libc::SCM_CREDENTIALS && body.len() >= 12 {
                let word = |at: usize| u32::from_ne_bytes([body[at], body[at + 1], body[at + 2], body[at + 3]]);
                credentials = Some((i32::from_ne_bytes(word(0).to_ne_bytes()), word(4), word(8)));
            }
        });
        if length > buffer.len() {
            buffer.resize(length.next_power_of_two(), 0);
            set_option(fd, libc::SOL_SOCKET, libc::SO_PEEK_OFF, &position.to_ne_bytes())?;
            continue;
        }
        if length == 0 && (stream || is_at_end(fd, seen_bytes)?) {
            return Ok(queue);
        }
        if position == NO_OFFSET {
            set_int_option(fd, libc::SOL_SOCKET, libc::SO_PEEK_OFF, length.try_into().map_err(io::Error::other)?)?;
        }
        if received & libc::MSG_CTRUNC != 0 {
            return Err(io::Error::other("a queued socket message has too many file descriptors to receive"));
        }
        seen_bytes += length;
        let peeked = Peeked {
            data: buffer[..length].to_vec(),
            // The address of an unnamed sender consists of the family alone.
            sender: if name_length > 2 { name[..name_length].to_vec() } else { Vec::new() },
            credentials,
            carries_descriptors: !descriptors.is_empty(),
        };
        queue.push((peeked, descriptors));
    }
}

/// Whether only EOF follows the first `seen_bytes`. Among message sockets, only SOCK_SEQPACKET has an EOF.
fn is_at_end(fd: BorrowedFd<'_>, seen_bytes: usize) -> io::Result<bool> {
    Ok(int_option(fd, libc::SOL_SOCKET, libc::SO_TYPE)? == libc::SOCK_SEQPACKET
        && fd::readiness(fd, libc::POLLRDHUP)? & (libc::POLLRDHUP | libc::POLLHUP) != 0
        && seen_bytes >= fd::bytes_waiting(fd)?)
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn a_peer_that_only_stops_reading_is_not_idle() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let [mut blocked, quiet] = [(); 2].map(|()| TcpStream::connect(listener.local_addr().unwrap()).unwrap());
        blocked.set_nonblocking(true).unwrap();
        while blocked.write(&[0; 4096]).is_ok() {}
        // The window probes are more than a second apart by then.
        std::thread::sleep(Duration::from_millis(2500));
        assert_eq!(peer_idle_time(blocked.as_fd()).unwrap(), Duration::ZERO);
        assert!(peer_idle_time(quiet.as_fd()).unwrap() > Duration::from_secs(2));
    }
}
