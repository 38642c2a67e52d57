//! The options of kernel sockets that are copied, and the order in which they are set.

pub(crate) mod packet;

use std::io;
use std::os::fd::BorrowedFd;

use checkpoint_model::image::descriptors::SocketOption;
use serde_bytes::ByteBuf;
use sys::file_internals::{self, WriteOnlyOptions};
use sys::{libc, socket};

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

/// Options that aren't plain integers.
const RECORDS: &[i32] = &[
    libc::SO_LINGER,
    libc::SO_RCVTIMEO,
    libc::SO_SNDTIMEO,
    libc::SO_BINDTODEVICE,
    libc::SO_MAX_PACING_RATE,
    libc::SO_TXTIME,
];

/// Options to set last, because the restore changes them: setting a buffer size changes SO_BUF_LOCK (72), and filling a
/// queue changes SO_INCOMING_CPU.
const LAST: &[i32] = &[72, libc::SO_INCOMING_CPU];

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

/// `SO_PASSRIGHTS` (Linux 6.16), which is on by default.
const SO_PASSRIGHTS: i32 = 83;

/// Options that few programs set, by level. They are copied only if they differ from their default, because the
/// target's kernel may not have them.
const RARE: &[(i32, &[i32])] = &[
    (
        libc::SOL_SOCKET,
        &[libc::SO_DEBUG, libc::SO_WIFI_STATUS, libc::SO_NOFCS, libc::SO_SELECT_ERR_QUEUE, SO_PASSRIGHTS],
    ),
    // SO_ZEROCOPY, SO_TIMESTAMP_NEW, SO_TIMESTAMPNS_NEW, SO_TIMESTAMPING_NEW, SO_RCVMARK, SO_RCVPRIORITY, SO_INQ
    (libc::SOL_SOCKET, &[60, 63, 64, 65, 75, 82, 84]),
    (
        libc::IPPROTO_IP,
        &[libc::IP_OPTIONS, libc::IP_ROUTER_ALERT, libc::IP_PASSSEC, libc::IP_MINTTL, libc::IP_UNICAST_IF],
    ),
    (
        libc::IPPROTO_IPV6,
        &[
            libc::IPV6_2292PKTINFO,
            libc::IPV6_2292HOPOPTS,
            libc::IPV6_2292DSTOPTS,
            libc::IPV6_2292RTHDR,
            libc::IPV6_2292HOPLIMIT,
            libc::IPV6_FLOWINFO,
            libc::IPV6_FLOWINFO_SEND,
            libc::IPV6_MULTICAST_IF,
            libc::IPV6_UNICAST_IF,
            libc::IPV6_ROUTER_ALERT,
            libc::IPV6_RECVHOPOPTS,
            libc::IPV6_HOPOPTS,
            libc::IPV6_RTHDRDSTOPTS,
            libc::IPV6_RECVRTHDR,
            libc::IPV6_RTHDR,
            libc::IPV6_RECVDSTOPTS,
            libc::IPV6_DSTOPTS,
            libc::IPV6_MINHOPCOUNT,
        ],
    ),
    // IPV6_ROUTER_ALERT_ISOLATE, IPV6_RECVERR_RFC4884
    (libc::IPPROTO_IPV6, &[30, 31]),
    // UDP_ENCAP
    (libc::IPPROTO_UDP, &[100]),
    // PACKET_COPY_THRESH, PACKET_VNET_HDR_SZ
    (packet::SOL_PACKET, &[7, 24]),
];

/// Buffer sizes. The kernel reports twice the requested size.
const BUFFERS: [(i32, i32); 2] = [(libc::SO_SNDBUF, libc::SO_SNDBUFFORCE), (libc::SO_RCVBUF, libc::SO_RCVBUFFORCE)];

/// Reads the options that a socket supports.
pub(crate) fn options(fd: BorrowedFd<'_>, domain: i32) -> Vec<SocketOption> {
    // A dual-stack socket has both IPv6 and IPv4 options.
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
    let read = |(level, name): (i32, i32)| {
        let value = socket::option(fd, level, name).ok()?;
        Some(SocketOption { level, name, value: ByteBuf::from(value) })
    };
    let has_level = |level: i32| level == libc::SOL_SOCKET || of_family.iter().any(|(known, _)| *known == level);
    let rare = RARE.iter().filter(|(level, _)| has_level(*level));
    let rare = rare.flat_map(|(level, names)| names.iter().map(|name| (*level, *name)));
    let values = names.filter_map(read).chain(rare.filter_map(read).filter(|option| !is_default(option)));
    let lock = read((libc::SOL_SOCKET, libc::SO_LOCK_FILTER)).filter(|option| !is_default(option));
    // Store the socket filter as an option whose value is the BPF code.
    let filter = socket::filter(fd).ok().flatten().map(|code| SocketOption {
        level: libc::SOL_SOCKET,
        name: libc::SO_ATTACH_FILTER,
        value: ByteBuf::from(code),
    });
    let write_only = (domain == libc::AF_INET6).then(|| write_only(fd)).into_iter().flatten();
    values.chain(write_only).chain(filter).chain(lock).collect()
}

/// The IPv6 options that were set, and that getsockopt(2) doesn't return. They are lost if the kernel's structures
/// can't be read.
fn write_only(fd: BorrowedFd<'_>) -> impl Iterator<Item = SocketOption> {
    let values = |WriteOnlyOptions { mtu, source, interface }| {
        let information = [&source.octets()[..], &interface.to_ne_bytes()].concat();
        [(libc::IPV6_MTU, mtu.to_ne_bytes().to_vec()), (libc::IPV6_PKTINFO, information)]
    };
    let values = file_internals::write_only_options(fd).into_iter().flat_map(values);
    let option = |(name, value): (i32, Vec<u8>)| SocketOption { level: libc::IPPROTO_IPV6, name, value: value.into() };
    values.map(option).filter(|option| !is_default(option))
}

/// Whether one of [`RARE`], or any option that is off by default, has its default value.
fn is_default(option: &SocketOption) -> bool {
    match (option.level, option.name) {
        (libc::SOL_SOCKET, SO_PASSRIGHTS) => option.value == 1i32.to_ne_bytes(),
        _ => option.value.iter().all(|byte| *byte == 0),
    }
}

/// Whether an option must be set last. Filling a queue changes SO_BUF_LOCK, and a filter must not apply to the restored
/// packets.
pub(crate) fn is_last(option: &SocketOption) -> bool {
    is_filter(option)
        || is_filter_lock(option)
        || option.level == libc::SOL_SOCKET && LAST.contains(&option.name)
        || (option.level, option.name) == (packet::SOL_PACKET, packet::PACKET_FANOUT)
}

pub(crate) fn is_filter_lock(option: &SocketOption) -> bool {
    (option.level, option.name) == (libc::SOL_SOCKET, libc::SO_LOCK_FILTER)
}

pub(crate) fn is_filter(option: &SocketOption) -> bool {
    (option.level, option.name) == (libc::SOL_SOCKET, libc::SO_ATTACH_FILTER)
}

/// Whether [`set_options`] would change nothing.
pub(crate) fn has_options(fd: BorrowedFd<'_>, options: &[SocketOption]) -> bool {
    options.iter().all(|option| !is_filter(option) && has_option(fd, option))
}

fn has_option(fd: BorrowedFd<'_>, option: &SocketOption) -> bool {
    // If this kernel lacks an option, that is acceptable as long as it had its default value.
    socket::option(fd, option.level, option.name).map_or(is_default(option), |now| now == option.value.as_slice())
}

/// Sets the options that differ from a new socket's current values.
pub(crate) fn set_options(fd: BorrowedFd<'_>, options: &[SocketOption]) -> io::Result<()> {
    for option in options {
        let SocketOption { level, name, value } = option;
        if is_filter(option) {
            socket::set_filter(fd, value)?;
            continue;
        }
        if has_option(fd, option) {
            continue;
        }
        let forced = BUFFERS.iter().find(|(buffer, _)| *level == libc::SOL_SOCKET && buffer == name);
        match (forced, <[u8; 4]>::try_from(value.as_slice())) {
            (Some((_, force)), Ok(bytes)) => {
                let half = i32::from_ne_bytes(bytes) / 2;
                socket::set_int_option(fd, *level, *force, half)?;
            }
            _ => socket::set_option(fd, *level, *name, value)
                .map_err(|error| io::Error::other(format!("socket option {level}/{name}: {error}")))?,
        }
    }
    Ok(())
}
