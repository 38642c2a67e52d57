//! Socket state from `sock_diag(7)`: Unix sockets and their peers, UDP shutdown state, and packet socket rings.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};

use netlink_packet_core::{NLM_F_DUMP, NLM_F_REQUEST, NetlinkBuffer, NlasIterator};

use crate::fd;
use crate::socket;

/// One Unix socket.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnixSocket {
    /// Its inode.
    pub inode: u64,
    /// SOCK_STREAM, SOCK_DGRAM or SOCK_SEQPACKET.
    pub kind: i32,
    /// TCP_LISTEN (10), TCP_ESTABLISHED (1), TCP_CLOSE (7).
    pub state: u8,
    /// Inode of the peer.
    pub peer: Option<u64>,
    /// The name it is bound to: a path, or what follows the leading zero byte of an abstract name.
    pub name: Option<Name>,
    /// For a listener: inodes of the connecting sockets that wait to be accepted (0: closed already).
    pub waiting: Vec<u64>,
    /// For a listener its backlog; otherwise memory in the send queue, in bytes.
    pub backlog: u32,
    /// Bytes that can be read; for a listener, connections that wait to be accepted.
    pub queued: u32,
    /// RCV_SHUTDOWN (1) and SEND_SHUTDOWN (2).
    pub shutdown: u8,
}

/// The name of a Unix socket.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Name {
    /// A path as given to bind(2), perhaps relative.
    Path(Vec<u8>),
    /// An abstract name.
    Abstract(Vec<u8>),
}

/// Opens a sock_diag socket for the calling thread's network namespace.
pub fn open() -> io::Result<OwnedFd> {
    const NETLINK_SOCK_DIAG: i32 = 4;
    socket::socket(libc::AF_NETLINK, libc::SOCK_RAW, NETLINK_SOCK_DIAG)
}

/// All Unix sockets of the namespace, by inode.
pub fn unix_sockets(diag: &OwnedFd) -> io::Result<HashMap<u64, UnixSocket>> {
    dump(diag, u32::MAX)
}

/// The listening Unix sockets of the namespace, by inode.
pub fn unix_listeners(diag: &OwnedFd) -> io::Result<HashMap<u64, UnixSocket>> {
    const LISTENING: u32 = 10;
    dump(diag, 1 << LISTENING)
}

/// The Unix socket with this inode, if it is in the namespace.
pub fn unix_socket(diag: &OwnedFd, inode: u64) -> io::Result<Option<UnixSocket>> {
    let Some(response) = query_one(diag, inode)? else { return Ok(None) };
    parse(&response).map(Some).ok_or_else(|| io::Error::from_raw_os_error(libc::EBADMSG))
}

/// Device and inode (its low 32 bits) of the file that the Unix socket with this inode is bound to, if it is in the
/// namespace.
pub fn bound_file(diag: &OwnedFd, inode: u64) -> io::Result<Option<(u64, u64)>> {
    const UNIX_DIAG_VFS: u16 = 1;
    let response = query_one(diag, inode)?.unwrap_or_default();
    let file = attributes(response.get(16..).unwrap_or_default()).find(|(kind, _)| *kind == UNIX_DIAG_VFS);
    // The kernel's internal device number has 20 minor bits.
    let device = |device: u32| libc::makedev(device >> 20, device & 0xf_ffff);
    Ok(file.map(|(_, body)| (device(word(body, 4)), u64::from(word(body, 0)))))
}

/// Queries one socket. Returns its `struct unix_diag_msg` and attributes.
fn query_one(diag: &OwnedFd, inode: u64) -> io::Result<Option<Vec<u8>>> {
    let Ok(inode) = u32::try_from(inode) else { return Ok(None) };
    if inode == 0 {
        return Ok(None);
    }
    send_request(diag, 0, u32::MAX, inode)?;
    let mut buffer = vec![0u8; 64 << 10];
    let length = fd::read(diag.as_fd(), &mut buffer)?;
    match message(&buffer[..length])? {
        (Response::Socket, size) => Ok(Some(buffer[16..size].to_vec())),
        (Response::Failed(libc::ENOENT), _) => Ok(None),
        (Response::Failed(code), _) => Err(io::Error::from_raw_os_error(code)),
        (Response::Done, _) => Err(io::Error::from_raw_os_error(libc::EBADMSG)),
    }
}

/// The size of `struct inet_diag_msg`, and the position of its inode.
const INET_MESSAGE_BYTES: usize = 72;
const INET_INODE_AT: usize = 68;

/// Sends a `struct inet_diag_req_v2`. `states` has a bit for each state, and `flow` the ports and the addresses.
pub(super) fn request_inet(
    diag: &OwnedFd,
    flags: u16,
    (family, protocol): (i32, i32),
    states: u32,
    flow: &[u8],
) -> io::Result<()> {
    let mut request = header(72, flags);
    request.extend([family as u8, protocol as u8, 0, 0]);
    request.extend(states.to_ne_bytes());
    request.extend(flow);
    request.resize(64, 0);
    // A cookie of all ones matches every socket.
    request.extend([0xff; 8]);
    fd::write(diag.as_fd(), &request).map(drop)
}

/// The `struct inet_diag_msg` of the socket that the kernel finds for these two addresses.
pub(super) fn find_inet(diag: &OwnedFd, protocol: i32, ends: [SocketAddr; 2]) -> io::Result<Option<Vec<u8>>> {
    let hosts = ends.map(|address| match address.ip() {
        IpAddr::V4(host) => (u128::from(host.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(host) => host.octets(),
    });
    let flow = [ends.map(|address| address.port().to_be_bytes()).as_flattened(), hosts.as_flattened()].concat();
    let family = if ends[0].is_ipv6() { libc::AF_INET6 } else { libc::AF_INET };
    request_inet(diag, 0, (family, protocol), u32::MAX, &flow)?;
    let mut buffer = [0; 1024];
    let length = fd::read(diag.as_fd(), &mut buffer)?;
    match message(&buffer[..length])? {
        (Response::Socket, size) => Ok(Some(buffer[16..size].to_vec())),
        (Response::Done | Response::Failed(libc::ENOENT), _) => Ok(None),
        (Response::Failed(code), _) => Err(io::Error::from_raw_os_error(code)),
    }
}

/// The inode of the socket that gets a datagram from `remote` to `local`, unless it is connected. In a `SO_REUSEPORT` group
/// it is the member that the hash selects, even if the group has a program.
pub fn unconnected_udp_receiver(diag: &OwnedFd, local: SocketAddr, remote: SocketAddr) -> io::Result<Option<u64>> {
    const TCP_ESTABLISHED: u8 = 1;
    // For UDP, the kernel takes the addresses as those of a packet.
    let found = find_inet(diag, libc::IPPROTO_UDP, [remote, local])?;
    let found = found.filter(|message| message.len() >= INET_MESSAGE_BYTES && message[1] != TCP_ESTABLISHED);
    Ok(found.map(|message| word(&message, INET_INODE_AT).into()))
}

/// The shutdown flags, RCV_SHUTDOWN (1) and SEND_SHUTDOWN (2), of each UDP socket that has any, by inode. Empty if the
/// kernel lacks UDP sock_diag.
pub fn udp_shutdowns(diag: &OwnedFd) -> io::Result<HashMap<u64, u8>> {
    const INET_DIAG_SHUTDOWN: u16 = 8;
    let mut shutdowns = HashMap::new();
    for family in [libc::AF_INET, libc::AF_INET6] {
        request_inet(diag, NLM_F_DUMP, (family, libc::IPPROTO_UDP), u32::MAX, &[])?;
        let result = each_response(diag, |message| {
            let rest = message.get(INET_MESSAGE_BYTES..).unwrap_or_default();
            let shutdown = attributes(rest).find(|(kind, _)| *kind == INET_DIAG_SHUTDOWN);
            if let Some(shutdown @ 1..) = shutdown.and_then(|(_, body)| body.first().copied()) {
                shutdowns.insert(u64::from(word(message, INET_INODE_AT)), shutdown);
            }
        });
        match result {
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::EINVAL)) => {}
            other => other?,
        }
    }
    Ok(shutdowns)
}

/// `struct tpacket_req3`
pub type RingRequest = [u32; 7];

/// The RX and TX ring settings of the packet socket with this inode. `None` if it has no such ring, or if the kernel
/// lacks packet sock_diag.
pub fn packet_rings(diag: &OwnedFd, inode: u64) -> io::Result<(Option<RingRequest>, Option<RingRequest>)> {
    /// Bytes of `struct packet_diag_req` with its header, and of `struct packet_diag_msg`.
    const REQUEST: u32 = 36;
    const MESSAGE: usize = 16;
    const PACKET_SHOW_RING_CFG: u32 = 4;
    const PACKET_DIAG_RX_RING: u16 = 2;
    const PACKET_DIAG_TX_RING: u16 = 3;
    let mut request = header(REQUEST, NLM_F_DUMP);
    request.extend([libc::AF_PACKET as u8, 0, 0, 0, 0, 0, 0, 0]);
    request.extend(PACKET_SHOW_RING_CFG.to_ne_bytes());
    request.resize(REQUEST as usize, 0);
    fd::write(diag.as_fd(), &request)?;
    let mut rings = (None, None);
    let result = each_response(diag, |message| {
        let ring = |wanted| {
            let (_, body) = attributes(message.get(MESSAGE..)?).find(|(kind, _)| *kind == wanted)?;
            Some(std::array::from_fn(|index| word(body, index * 4)))
        };
        if u64::from(word(message, 4)) == inode {
            rings = (ring(PACKET_DIAG_RX_RING), ring(PACKET_DIAG_TX_RING));
        }
    });
    match result {
        Err(error) if error.raw_os_error() != Some(libc::ENOENT) => Err(error),
        _ => Ok(rings),
    }
}

/// The `struct nlmsghdr` of a request whose total size is `length`.
pub(super) fn header(length: u32, flags: u16) -> Vec<u8> {
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    let mut request = Vec::with_capacity(length as usize);
    request.extend(length.to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend((NLM_F_REQUEST | flags).to_ne_bytes());
    request.extend([0; 8]);
    request
}

/// The attributes of a netlink message: kind, content.
fn attributes(bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    NlasIterator::new(bytes).into_iter().flatten().map(|attribute| (attribute.kind(), attribute.value()))
}

/// Requests all sockets in certain states, or the one with this inode.
fn send_request(diag: &OwnedFd, flags: u16, states: u32, inode: u32) -> io::Result<()> {
    // struct unix_diag_req follows the header.
    // NAME | VFS | PEER | ICONS | RQLEN
    const SHOW: u32 = 1 | 2 | 4 | 8 | 16;
    let mut request = header(40, flags);
    request.extend([libc::AF_UNIX as u8, 0, 0, 0]);
    request.extend(states.to_ne_bytes());
    request.extend(inode.to_ne_bytes());
    request.extend(SHOW.to_ne_bytes());
    // A cookie of all ones matches every socket.
    request.extend([0xff; 8]);
    fd::write(diag.as_fd(), &request).map(drop)
}

fn dump(diag: &OwnedFd, states: u32) -> io::Result<HashMap<u64, UnixSocket>> {
    send_request(diag, NLM_F_DUMP, states, 0)?;
    let mut sockets = HashMap::new();
    each_response(diag, |message| {
        if let Some(socket) = parse(message) {
            sockets.insert(socket.inode, socket);
        }
    })?;
    Ok(sockets)
}

/// Calls `take` for each message of a dump.
pub(super) fn each_response(diag: &OwnedFd, mut take: impl FnMut(&[u8])) -> io::Result<()> {
    let mut buffer = vec![0u8; 64 << 10];
    loop {
        let length = fd::read(diag.as_fd(), &mut buffer)?;
        let mut rest = &buffer[..length];
        while rest.len() >= 16 {
            let (response, size) = message(rest)?;
            match response {
                Response::Done => return Ok(()),
                Response::Failed(code) => return Err(io::Error::from_raw_os_error(code)),
                Response::Socket => take(&rest[16..size]),
            }
            rest = rest.get(size.next_multiple_of(4)..).unwrap_or(&[]);
        }
        if length == 0 {
            return Err(io::Error::from_raw_os_error(libc::EBADMSG));
        }
    }
}

/// A netlink message, decoded.
pub(super) enum Response {
    Done,
    /// An errno.
    Failed(i32),
    Socket,
}

/// Decodes the first message, and returns its size in bytes too.
pub(super) fn message(bytes: &[u8]) -> io::Result<(Response, usize)> {
    let message = NetlinkBuffer::new(bytes).map_err(|_| io::Error::from_raw_os_error(libc::EBADMSG))?;
    let response = match i32::from(message.message_type()) {
        libc::NLMSG_DONE => Response::Done,
        libc::NLMSG_ERROR => Response::Failed(-word(message.payload(), 0).cast_signed()),
        _ => Response::Socket,
    };
    Ok((response, message.length() as usize))
}

pub(super) fn word(bytes: &[u8], at: usize) -> u32 {
    bytes.get(at..at + 4).and_then(|bytes| bytes.try_into().ok()).map_or(0, u32::from_ne_bytes)
}

/// `struct unix_diag_msg` and its attributes.
fn parse(message: &[u8]) -> Option<UnixSocket> {
    if message.len() < 16 {
        return None;
    }
    let mut socket = UnixSocket {
        kind: i32::from(message[1]),
        state: message[2],
        inode: u64::from(word(message, 4)),
        ..UnixSocket::default()
    };
    for (kind, body) in attributes(&message[16..]) {
        match kind {
            // UNIX_DIAG_NAME
            0 => socket.name = Some(name(body)),
            // UNIX_DIAG_PEER
            2 => socket.peer = Some(u64::from(word(body, 0))),
            // UNIX_DIAG_ICONS
            3 => socket.waiting = (0..body.len() / 4).map(|index| u64::from(word(body, index * 4))).collect(),
            // UNIX_DIAG_RQLEN
            4 => (socket.queued, socket.backlog) = (word(body, 0), word(body, 4)),
            // UNIX_DIAG_SHUTDOWN
            6 => socket.shutdown = body.first().copied().unwrap_or(0),
            _ => {}
        }
    }
    Some(socket)
}

fn name(body: &[u8]) -> Name {
    match body.split_first() {
        Some((0, rest)) => Name::Abstract(rest.to_vec()),
        _ => Name::Path(body.strip_suffix(&[0]).unwrap_or(body).to_vec()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_query_agrees_with_the_dump() {
        let diag = open().expect("a netlink socket");
        let (one, other) = crate::socket::unix::pair(false).expect("a pair");
        let inode = crate::socket::unix::inode(one.as_fd()).expect("it has one");
        let peer = crate::socket::unix::inode(other.as_fd()).expect("it has one");
        let found = unix_socket(&diag, inode).expect("sock_diag responds").expect("it is there");
        assert_eq!(found.peer, Some(peer));
        assert_eq!(unix_sockets(&diag).expect("sock_diag responds").get(&inode), Some(&found));
        assert!(!unix_listeners(&diag).expect("sock_diag responds").contains_key(&inode));
        drop((one, other));
        assert_eq!(unix_socket(&diag, inode).expect("sock_diag responds"), None);
    }
}
