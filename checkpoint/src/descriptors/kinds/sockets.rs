//! Sockets that aren't Unix sockets and aren't the caller's: netlink, and UDP, ping, raw and packet sockets in the job's own network namespace.
//! They are made anew with their addresses, options and memberships of groups, and UDP and ping sockets with what waits in their queues
//! ([`super::datagrams`]) and to be sent ([`super::corked`]); a netlink answer that waits to be read keeps the job here for the moment. Packets that
//! wait in a raw or packet socket are lost, as if there had been no room for them, unless they are in its ring ([`super::packet_ring`]).

use std::collections::HashSet;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use serde_bytes::ByteBuf;
use sys::fds::{self, interfaces, sockets};
use sys::unix::Half;
use sys::{Pid, libc};

use super::super::image::{Kind, OpenFile, SocketImage, SocketOption};
use super::super::scan::Seen;
use super::{Dumping, Handler, Problem, View, corked, datagrams, memberships, packet, packet_ring, portless};
use crate::cause::Cause;

/// A netlink or datagram socket.
pub(in super::super) struct Native;

/// Integer options of any socket that can be read and set.
const INTEGERS: &[i32] = &[
    libc::SO_BROADCAST,
    libc::SO_KEEPALIVE,
    libc::SO_OOBINLINE,
    libc::SO_PASSCRED,
    libc::SO_PASSSEC,
    libc::SO_PRIORITY,
    libc::SO_RCVLOWAT,
    libc::SO_REUSEADDR,
    libc::SO_REUSEPORT,
    libc::SO_TIMESTAMP,
    libc::SO_TIMESTAMPNS,
    libc::SO_MARK,
    libc::SO_PEEK_OFF,
    libc::SO_DONTROUTE,
    libc::SO_NO_CHECK,
    libc::SO_RXQ_OVFL,
    libc::SO_BUSY_POLL,
    libc::SO_TIMESTAMPING,
    // SO_PREFER_BUSY_POLL, SO_BUSY_POLL_BUDGET, SO_PASSPIDFD
    69,
    70,
    76,
];

/// Options that aren't integers, or have a meaning of their own.
const RECORDS: &[i32] = &[
    libc::SO_LINGER,
    libc::SO_RCVTIMEO,
    libc::SO_SNDTIMEO,
    libc::SO_BINDTODEVICE,
    libc::SO_MAX_PACING_RATE,
    libc::SO_TXTIME,
];

/// SO_BUF_LOCK: whether the sizes of the buffers are the program's choice. To set a size changes it, so it comes last.
const LAST: &[i32] = &[72];

/// Options of netlink sockets.
const NETLINK: &[i32] = &[
    libc::NETLINK_PKTINFO,
    libc::NETLINK_BROADCAST_ERROR,
    libc::NETLINK_NO_ENOBUFS,
    libc::NETLINK_LISTEN_ALL_NSID,
    libc::NETLINK_CAP_ACK,
    libc::NETLINK_EXT_ACK,
    // NETLINK_GET_STRICT_CHK
    12,
];

/// Options of IP sockets.
const IP: &[i32] = &[
    libc::IP_TOS,
    libc::IP_TTL,
    libc::IP_PKTINFO,
    libc::IP_RECVERR,
    libc::IP_MTU_DISCOVER,
    libc::IP_RECVTTL,
    libc::IP_RECVTOS,
    libc::IP_RECVOPTS,
    libc::IP_RETOPTS,
    libc::IP_RECVORIGDSTADDR,
    libc::IP_MULTICAST_IF,
    libc::IP_MULTICAST_TTL,
    libc::IP_MULTICAST_LOOP,
    libc::IP_MULTICAST_ALL,
    libc::IP_FREEBIND,
    libc::IP_TRANSPARENT,
    libc::IP_BIND_ADDRESS_NO_PORT,
    libc::IP_HDRINCL,
    libc::IP_NODEFRAG,
    // IP_CHECKSUM, IP_RECVFRAGSIZE, IP_RECVERR_RFC4884, IP_LOCAL_PORT_RANGE
    23,
    25,
    26,
    51,
];

/// Options of IPv6 sockets.
const IPV6: &[i32] = &[
    libc::IPV6_V6ONLY,
    libc::IPV6_RECVPKTINFO,
    libc::IPV6_UNICAST_HOPS,
    libc::IPV6_RECVERR,
    libc::IPV6_RECVHOPLIMIT,
    libc::IPV6_RECVTCLASS,
    libc::IPV6_TCLASS,
    libc::IPV6_MTU_DISCOVER,
    libc::IPV6_DONTFRAG,
    libc::IPV6_MULTICAST_HOPS,
    libc::IPV6_MULTICAST_LOOP,
    libc::IPV6_FREEBIND,
    libc::IPV6_TRANSPARENT,
    libc::IPV6_RECVORIGDSTADDR,
    libc::IPV6_ADDR_PREFERENCES,
    libc::IPV6_HDRINCL,
    // IPV6_RECVPATHMTU, IPV6_AUTOFLOWLABEL, IPV6_RECVFRAGSIZE, IPV6_MULTICAST_ALL
    60,
    70,
    77,
    29,
];

/// Options of UDP sockets (linux/udp.h): UDP_CORK, UDP_NO_CHECK6_TX and _RX, UDP_SEGMENT, UDP_GRO.
const UDP: &[i32] = &[1, 101, 102, 103, 104];

/// Options of raw sockets: ICMP_FILTER, IPV6_CHECKSUM (linux/in6.h).
const RAW: &[i32] = &[1, 7];
/// `SOL_RAW` (linux/socket.h)
const SOL_RAW: i32 = 255;
/// Options of raw ICMPv6 sockets: ICMP6_FILTER (linux/icmpv6.h).
const ICMPV6: &[i32] = &[1];

/// Buffer sizes: the kernel reports twice what is asked for.
const BUFFERS: [(i32, i32); 2] = [(libc::SO_SNDBUF, libc::SO_SNDBUFFORCE), (libc::SO_RCVBUF, libc::SO_RCVBUFFORCE)];

/// The options of a socket, as far as it has them.
pub(in super::super) fn options(fd: BorrowedFd<'_>, domain: i32) -> Vec<SocketOption> {
    // An IPv6 socket that takes IPv4 as well has the options of both.
    let of_family: &[(i32, &[i32])] = match domain {
        libc::AF_NETLINK => &[(libc::SOL_NETLINK, NETLINK)],
        libc::AF_INET => &[(libc::IPPROTO_IP, IP), (libc::IPPROTO_UDP, UDP), (SOL_RAW, RAW)],
        libc::AF_INET6 => &[
            (libc::IPPROTO_IPV6, IPV6),
            (libc::IPPROTO_IP, IP),
            (libc::IPPROTO_UDP, UDP),
            (SOL_RAW, RAW),
            (libc::IPPROTO_ICMPV6, ICMPV6),
        ],
        libc::AF_PACKET => &[(packet::SOL_PACKET, packet::OPTIONS), (packet::SOL_PACKET, &[packet::PACKET_FANOUT])],
        _ => &[],
    };
    let buffers = BUFFERS.map(|(name, _)| name);
    let general = [INTEGERS, RECORDS, &buffers, LAST].concat();
    let names = general.into_iter().map(|name| (libc::SOL_SOCKET, name));
    let names = names.chain(of_family.iter().flat_map(|(level, names)| names.iter().map(|name| (*level, *name))));
    let values = names.filter_map(|(level, name)| {
        let value = sockets::option(fd, level, name).ok()?;
        Some(SocketOption { level, name, value: ByteBuf::from(value) })
    });
    // The program's filter looks like an option, with its code as the value.
    let filter = sockets::filter(fd).ok().flatten().map(|code| SocketOption {
        level: libc::SOL_SOCKET,
        name: libc::SO_ATTACH_FILTER,
        value: ByteBuf::from(code),
    });
    values.chain(filter).collect()
}

/// Whether an option is to be set once everything else is done: filling a queue changes the lock of the buffers, and a filter is for what comes,
/// not for what has come.
fn is_last(option: &SocketOption) -> bool {
    is_filter(option)
        || option.level == libc::SOL_SOCKET && LAST.contains(&option.name)
        || (option.level, option.name) == (packet::SOL_PACKET, packet::PACKET_FANOUT)
}

fn is_filter(option: &SocketOption) -> bool {
    (option.level, option.name) == (libc::SOL_SOCKET, libc::SO_ATTACH_FILTER)
}

/// Gives a new socket these options, where it doesn't have them anyway.
pub(in super::super) fn set_options(fd: BorrowedFd<'_>, options: &[SocketOption]) -> io::Result<()> {
    for option in options {
        let SocketOption { level, name, value } = option;
        if is_filter(option) {
            sockets::set_filter(fd, value)?;
            continue;
        }
        if sockets::option(fd, *level, *name).is_ok_and(|now| now == value.as_slice()) {
            continue;
        }
        let forced = BUFFERS.iter().find(|(buffer, _)| *level == libc::SOL_SOCKET && buffer == name);
        match (forced, <[u8; 4]>::try_from(value.as_slice())) {
            (Some((_, force)), Ok(bytes)) => {
                let half = i32::from_ne_bytes(bytes) / 2;
                sockets::set_int_option(fd, *level, *force, half)?;
            }
            _ => sockets::set_option(fd, *level, *name, value)
                .map_err(|error| io::Error::other(format!("socket option {level}/{name}: {error}")))?,
        }
    }
    Ok(())
}

fn domain(seen: &Seen) -> io::Result<i32> {
    sockets::int_option(seen.file()?.as_fd(), libc::SOL_SOCKET, libc::SO_DOMAIN)
}

fn kind(seen: &Seen) -> io::Result<i32> {
    sockets::int_option(seen.file()?.as_fd(), libc::SOL_SOCKET, libc::SO_TYPE)
}

/// What a family and type are called, and whether a socket of it can be made anew.
fn judge(domain: i32, kind: i32) -> Result<(), Cause> {
    match (domain, kind) {
        (libc::AF_NETLINK | libc::AF_PACKET, _)
        | (libc::AF_INET | libc::AF_INET6, libc::SOCK_DGRAM | libc::SOCK_RAW) => Ok(()),
        (libc::AF_INET | libc::AF_INET6, libc::SOCK_STREAM) => Err(Cause::KernelTcpSocket),
        (libc::AF_ALG, _) => Err(Cause::UnsupportedDescriptor { kind: "AF_ALG socket".into() }),
        (libc::AF_VSOCK, _) => Err(Cause::UnsupportedDescriptor { kind: "AF_VSOCK socket".into() }),
        _ => Err(Cause::UnsupportedDescriptor { kind: format!("socket of family {domain}") }),
    }
}

/// The network of a socket: 0 and init for the job's, or else its inode and a process in it.
fn network(seen: &Seen, view: &View<'_>) -> Result<(u64, Pid), Problem> {
    let networks = view.own_networks();
    if networks.is_empty() {
        return Ok((0, view.job.init));
    }
    let inode = fds::status(interfaces::network_of(seen.file()?.as_fd())?.as_fd())?.inode;
    let jobs = sys::proc::namespace(view.job.init, "net")?;
    let known = networks.iter().copied().find(|(known, _)| *known == inode);
    let known = known.or_else(|| (inode == jobs).then_some((0, view.job.init)));
    known.ok_or(Problem::Blocked(Cause::SocketInUnusedNetwork))
}

impl Handler for Native {
    fn recognises(&self, seen: &Seen) -> bool {
        seen.socket().is_some()
    }

    fn obstacle(&self, seen: &Seen, view: &View<'_>) -> io::Result<Option<Cause>> {
        let domain = domain(seen)?;
        match network(seen, view).and_then(|(_, member)| packet_ring::find(seen, member, view)) {
            Ok(_) => {}
            Err(Problem::Blocked(cause)) => return Ok(Some(cause)),
            Err(Problem::System(error)) => return Err(error),
        }
        match judge(domain, kind(seen)?) {
            Ok(()) if sockets::filter(seen.file()?.as_fd()).is_err() => Ok(Some(Cause::EbpfSocketFilter)),
            Ok(()) if domain == libc::AF_PACKET => Ok(None),
            Ok(()) => corked::obstacle(seen.file()?.as_fd()),
            Err(cause) => Ok(Some(cause)),
        }
    }

    fn dump(&self, seen: &Seen, _: usize, dump: &mut Dumping<'_>) -> Result<Kind, Problem> {
        let (domain, kind) = (domain(seen)?, kind(seen)?);
        judge(domain, kind).map_err(Problem::Blocked)?;
        let fd = seen.file()?.as_fd();
        if domain == libc::AF_NETLINK && fds::readiness(fd, libc::POLLIN)? & libc::POLLIN != 0 {
            return Err(Problem::Blocked(Cause::NetlinkResponseUnread));
        }
        let local = sockets::local_address(fd)?;
        let (network, member) = network(seen, dump.view)?;
        let protocol = sockets::int_option(fd, libc::SOL_SOCKET, libc::SO_PROTOCOL)?;
        let (queue, corked) = if domain != libc::AF_NETLINK && protocol == libc::IPPROTO_UDP {
            // In this order: an error that is pending would be taken for one of putting back what is corked.
            (datagrams::queue(fd, domain)?, corked::take(fd, domain)?)
        } else if kind == libc::SOCK_DGRAM && matches!(protocol, libc::IPPROTO_ICMP | libc::IPPROTO_ICMPV6) {
            (datagrams::queue(fd, domain)?, None)
        } else {
            (Vec::new(), None)
        };
        let has_ports = !matches!(domain, libc::AF_INET | libc::AF_INET6)
            || matches!(protocol, libc::IPPROTO_UDP | libc::IPPROTO_UDPLITE);
        let remote = match seen.socket() {
            Some(inode) if !has_ports => portless::peer(member, domain, kind, inode),
            _ => sockets::peer_address(fd).ok().filter(|peer| is_bound(domain, peer)),
        };
        let ring = packet_ring::find(seen, member, dump.view)?.map(|ring| packet_ring::dump(fd, ring)).transpose()?;
        Ok(Kind::Socket(SocketImage {
            domain,
            kind,
            protocol,
            interface: if domain == libc::AF_PACKET { packet::interface(fd, &local)? } else { None },
            memberships: memberships::of(fd, member, domain)?,
            local: is_bound(domain, &local).then(|| ByteBuf::from(local)),
            remote: remote.map(ByteBuf::from),
            options: options(fd, domain),
            queue,
            corked,
            shutdown: if domain == libc::AF_NETLINK { 0 } else { dump.view.shutdown(seen)? },
            network,
            ring: ring.map(Box::new),
        }))
    }
}

/// Whether an address says anything: a port or host, for netlink a port number or groups, for packet sockets a protocol or interface.
fn is_bound(domain: i32, address: &[u8]) -> bool {
    let (from, length) = match domain {
        libc::AF_NETLINK => (4, 8),
        libc::AF_INET | libc::AF_PACKET => (2, 6),
        _ => (2, 22),
    };
    let said = address.get(from..).unwrap_or_default();
    said.iter().take(length).any(|byte| *byte != 0)
}

/// Makes the sockets of one network, inside its namespace; by index of the file.
pub(in super::super) fn make(files: &[OpenFile], network: u64) -> io::Result<Vec<(usize, OwnedFd)>> {
    let mut unbound = Vec::new();
    for (index, file) in files.iter().enumerate() {
        if let Kind::Socket(image) = &file.kind
            && image.network == network
        {
            unbound.push((index, image, make_unbound(image)?));
        }
    }
    let mut ports = HashSet::new();
    let finished = unbound.into_iter().map(|(index, image, fd)| {
        // `sin_port` and `sin6_port` are at the same place.
        let port = image.local.as_ref().and_then(|local| local.get(2..4));
        let shares_port = !ports.insert((image.protocol, port));
        Ok((index, image, finish(image, fd, shares_port)?))
    });
    let finished = finished.collect::<io::Result<Vec<_>>>()?;
    for (_, image, fd) in finished.iter().filter(|(_, image, _)| is_bound_udp(image)) {
        let allowed = allowances(image);
        let own = image.options.iter().filter(|option| allowed.contains(&(option.level, option.name)));
        set_options(fd.as_fd(), &Vec::from_iter(own.cloned()))?;
    }
    Ok(finished.into_iter().map(|(index, _, fd)| (index, fd)).collect())
}

fn is_bound_udp(image: &SocketImage) -> bool {
    matches!(image.domain, libc::AF_INET | libc::AF_INET6)
        && image.protocol == libc::IPPROTO_UDP
        && image.kind == libc::SOCK_DGRAM
        && image.local.is_some()
}

/// Options that are on until all UDP sockets are bound. A program may have switched them off since it bound its own, and an address may
/// have gone.
fn allowances(image: &SocketImage) -> [(i32, i32); 2] {
    let is_v6 = image.domain == libc::AF_INET6;
    let any_address =
        if is_v6 { (libc::IPPROTO_IPV6, libc::IPV6_FREEBIND) } else { (libc::IPPROTO_IP, libc::IP_FREEBIND) };
    [(libc::SOL_SOCKET, libc::SO_REUSEADDR), any_address]
}

fn make_unbound(image: &SocketImage) -> io::Result<OwnedFd> {
    // A packet socket receives from all interfaces before it is bound, unless it has no protocol yet.
    let protocol = if image.domain == libc::AF_PACKET { 0 } else { image.protocol };
    let fd = sockets::socket(image.domain, image.kind, protocol)?;
    let options: Vec<_> = image.options.iter().filter(|option| !is_last(option)).cloned().collect();
    set_options(fd.as_fd(), &options)?;
    for (level, name) in allowances(image).into_iter().filter(|_| is_bound_udp(image)) {
        sockets::set_int_option(fd.as_fd(), level, name, 1)?;
    }
    if let Some(ring) = &image.ring {
        packet_ring::make(fd.as_fd(), ring)?;
    }
    Ok(fd)
}

fn finish(image: &SocketImage, fd: OwnedFd, shares_port: bool) -> io::Result<OwnedFd> {
    match &image.local {
        Some(local) if image.domain == libc::AF_PACKET => {
            let address = packet::address_here(fd.as_fd(), local, image.interface.as_deref())?;
            sockets::bind(fd.as_fd(), &address)?;
        }
        Some(local) => sockets::bind(fd.as_fd(), local)?,
        None => {}
    }
    memberships::join(fd.as_fd(), &image.memberships)?;
    // Before it is connected: what waits may come from others than its peer of now.
    datagrams::fill(fd.as_fd(), image.domain, &image.queue, shares_port)?;
    if let Some(remote) = &image.remote {
        sockets::connect(fd.as_fd(), remote)?;
    }
    if let Some(corked) = &image.corked {
        corked::put(fd.as_fd(), image.domain, corked)?;
    }
    let last: Vec<_> = image.options.iter().filter(|option| is_last(option)).cloned().collect();
    set_options(fd.as_fd(), &last)?;
    if image.ring.is_some() && !last.iter().any(is_filter) {
        packet_ring::open(fd.as_fd())?;
    }
    match shut(fd.as_fd(), image.shutdown) {
        // It has been done all the same (inet_shutdown).
        Err(error) if error.raw_os_error() == Some(libc::ENOTCONN) => Ok(fd),
        result => result.map(|()| fd),
    }
}

/// Ends directions of a socket: RCV_SHUTDOWN (1), SEND_SHUTDOWN (2).
pub(in super::super) fn shut(fd: BorrowedFd<'_>, shutdown: u8) -> io::Result<()> {
    match shutdown & 3 {
        0 => Ok(()),
        1 => sys::unix::shutdown(fd, Half::Read),
        2 => sys::unix::shutdown(fd, Half::Write),
        _ => sys::unix::shutdown(fd, Half::Both),
    }
}
