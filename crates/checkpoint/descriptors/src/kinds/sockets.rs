//! Netlink, UDP, ping, raw and packet sockets in the job's network namespaces.
//!
//! They are recreated with their addresses, options and multicast memberships. UDP and ping sockets keep their receive
//! queues ([`super::datagrams`]), and UDP sockets their corked data ([`super::corked`]). An unread netlink response is
//! a transient obstacle. Packets queued on a raw or packet socket are dropped, as if its buffer had been full, unless
//! they are in its ring ([`super::packet_ring`]).

use std::collections::HashSet;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use checkpoint_model::image::descriptors::{Kind, OpenFile, SocketImage};
use checkpoint_model::obstacles::cause::Cause;
use serde_bytes::ByteBuf;
use sys::socket::unix::Half;
use sys::socket::{self, interfaces};
use sys::{Pid, fd, file_internals, libc};

use super::{
    DumpContext, DumpError, Handler, ScanContext, corked, datagrams, multicast, packet_ring, raw_peer, reuseport,
};
use crate::scan::ScannedFile;
use crate::socket_options::{is_filter, is_filter_lock, is_last, packet};

pub(crate) use crate::socket_options::{options, set_options};

/// A netlink or datagram socket.
pub(crate) struct Native;

fn domain(seen: &ScannedFile) -> io::Result<i32> {
    socket::int_option(seen.file()?.as_fd(), libc::SOL_SOCKET, libc::SO_DOMAIN)
}

fn kind(seen: &ScannedFile) -> io::Result<i32> {
    socket::int_option(seen.file()?.as_fd(), libc::SOL_SOCKET, libc::SO_TYPE)
}

/// Whether a UDP socket has a datagram that the dump would miss.
fn has_hidden_datagram(seen: &ScannedFile, domain: i32) -> io::Result<bool> {
    let fd = seen.file()?.as_fd();
    Ok(matches!(domain, libc::AF_INET | libc::AF_INET6)
        && kind(seen)? == libc::SOCK_DGRAM
        && socket::int_option(fd, libc::SOL_SOCKET, libc::SO_PROTOCOL)? == libc::IPPROTO_UDP
        && file_internals::has_hidden_message(fd, true).unwrap_or(false))
}

/// Checks that a socket of this family and type can be recreated.
fn classify(domain: i32, kind: i32) -> Result<(), Cause> {
    match (domain, kind) {
        (libc::AF_NETLINK | libc::AF_PACKET, _)
        | (libc::AF_INET | libc::AF_INET6, libc::SOCK_DGRAM | libc::SOCK_RAW) => Ok(()),
        (libc::AF_INET | libc::AF_INET6, libc::SOCK_STREAM) => Err(Cause::KernelTcpSocket),
        (libc::AF_ALG, _) => Err(Cause::UnsupportedDescriptor { kind: "AF_ALG socket".into() }),
        (libc::AF_VSOCK, _) => Err(Cause::UnsupportedDescriptor { kind: "AF_VSOCK socket".into() }),
        _ => Err(Cause::UnsupportedDescriptor { kind: format!("socket of family {domain}") }),
    }
}

/// Returns a socket's network namespace and a member process: 0 and init for the job's own, otherwise its inode.
fn network(seen: &ScannedFile, view: &ScanContext<'_>) -> Result<(u64, Pid), DumpError> {
    let networks = view.nested_networks();
    if networks.is_empty() {
        return Ok((0, view.job.init));
    }
    let inode = fd::status(interfaces::network_namespace(seen.file()?.as_fd())?.as_fd())?.inode;
    let jobs = sys::proc::namespace(view.job.init, "net")?;
    let known = networks.iter().copied().find(|(known, _)| *known == inode);
    let known = known.or_else(|| (inode == jobs).then_some((0, view.job.init)));
    known.ok_or(DumpError::Blocked(Cause::SocketInUnusedNetwork))
}

impl Handler for Native {
    fn recognises(&self, seen: &ScannedFile) -> bool {
        seen.socket().is_some()
    }

    fn obstacle(&self, seen: &ScannedFile, view: &ScanContext<'_>) -> io::Result<Option<Cause>> {
        let domain = domain(seen)?;
        match network(seen, view).and_then(|(_, member)| packet_ring::find(seen, member, view)) {
            Ok(_) => {}
            Err(DumpError::Blocked(cause)) => return Ok(Some(cause)),
            Err(DumpError::System(error)) => return Err(error),
        }
        match classify(domain, kind(seen)?) {
            Ok(()) if socket::filter(seen.file()?.as_fd()).is_err() => Ok(Some(Cause::EbpfSocketFilter)),
            Ok(()) if domain == libc::AF_PACKET => Ok(None),
            Ok(()) if has_hidden_datagram(seen, domain)? => Ok(Some(Cause::EmptyMessageUnread)),
            Ok(()) => {
                let fd = seen.file()?.as_fd();
                reuseport::member(fd).map_or_else(|cause| Ok(Some(cause)), |_| corked::obstacle(fd))
            }
            Err(cause) => Ok(Some(cause)),
        }
    }

    fn dump(&self, seen: &ScannedFile, _: usize, dump: &mut DumpContext<'_>) -> Result<Kind, DumpError> {
        let (domain, kind) = (domain(seen)?, kind(seen)?);
        classify(domain, kind).map_err(DumpError::Blocked)?;
        let fd = seen.file()?.as_fd();
        if domain == libc::AF_NETLINK && fd::readiness(fd, libc::POLLIN)? & libc::POLLIN != 0 {
            return Err(DumpError::Blocked(Cause::NetlinkResponseUnread));
        }
        if has_hidden_datagram(seen, domain)? {
            return Err(DumpError::Blocked(Cause::EmptyMessageUnread));
        }
        let local = socket::local_address(fd)?;
        let (network, member) = network(seen, dump.view)?;
        let is_obsolete = kind == packet::SOCK_PACKET;
        let protocol = match seen.socket() {
            Some(inode) if is_obsolete => packet::obsolete_protocol(member, inode)?,
            _ => socket::int_option(fd, libc::SOL_SOCKET, libc::SO_PROTOCOL)?,
        };
        // A raw socket can have UDP's protocol number too.
        let is_ip_datagram = matches!(domain, libc::AF_INET | libc::AF_INET6) && kind == libc::SOCK_DGRAM;
        let (queue, corked) = if is_ip_datagram && protocol == libc::IPPROTO_UDP {
            // Read the queue first: a pending socket error would otherwise make rewriting the corked datagram fail.
            (datagrams::queue(fd, domain)?, corked::take(fd, domain)?)
        } else if is_ip_datagram && matches!(protocol, libc::IPPROTO_ICMP | libc::IPPROTO_ICMPV6) {
            (datagrams::queue(fd, domain)?, None)
        } else {
            (Vec::new(), None)
        };
        let has_ports = !matches!(domain, libc::AF_INET | libc::AF_INET6)
            || is_ip_datagram && matches!(protocol, libc::IPPROTO_UDP | libc::IPPROTO_UDPLITE);
        let remote = match seen.socket() {
            Some(inode) if !has_ports => raw_peer::peer(member, domain, kind, inode),
            _ => socket::peer_address(fd).ok().filter(|peer| is_bound(domain, peer)),
        };
        let ring = packet_ring::find(seen, member, dump.view)?.map(|ring| packet_ring::dump(fd, ring)).transpose()?;
        let group = reuseport::member(fd).map_err(DumpError::Blocked)?;
        Ok(Kind::Socket(SocketImage {
            group: group.map(Box::new),
            domain,
            kind,
            protocol,
            interface: if domain == libc::AF_PACKET && !is_obsolete { packet::interface(fd, &local)? } else { None },
            memberships: multicast::of(fd, member, domain)?,
            // A SOCK_PACKET socket has an address in the image even if it isn't bound.
            local: (is_obsolete || is_bound(domain, &local)).then(|| ByteBuf::from(local)),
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

/// Whether an address isn't the wildcard: it has a port or host, a netlink port ID or groups, or a packet protocol or
/// interface.
fn is_bound(domain: i32, address: &[u8]) -> bool {
    let (from, length) = match domain {
        libc::AF_NETLINK => (4, 8),
        libc::AF_INET | libc::AF_PACKET => (2, 6),
        _ => (2, 22),
    };
    let said = address.get(from..).unwrap_or_default();
    said.iter().take(length).any(|byte| *byte != 0)
}

/// Recreates the sockets of one network namespace, in which it must run. Returns them with their file indexes.
pub(crate) fn make(files: &[OpenFile], network: u64) -> io::Result<Vec<(usize, OwnedFd)>> {
    let mut images = Vec::new();
    for (index, file) in files.iter().enumerate() {
        if let Kind::Socket(image) = &file.kind
            && image.network == network
        {
            images.push((index, image));
        }
    }
    // A SOCK_PACKET socket receives from the start, and must not see the packets that fill the rings of others.
    // A socket's index in its SO_REUSEPORT group is the order of binding.
    images
        .sort_by_key(|(_, image)| (image.kind == packet::SOCK_PACKET, image.group.as_ref().map(|member| member.index)));
    let unbound = images.into_iter().map(|(index, image)| Ok((index, image, make_unbound(image)?)));
    let unbound = unbound.collect::<io::Result<Vec<_>>>()?;
    let mut ports = HashSet::new();
    let finished = unbound.into_iter().map(|(index, image, fd)| {
        // `sin_port` and `sin6_port` have the same offset.
        let port = image.local.as_ref().and_then(|local| local.get(2..4));
        let shares_port = !ports.insert((image.protocol, port));
        Ok((index, image, finish(image, fd, shares_port)?))
    });
    let finished = finished.collect::<io::Result<Vec<_>>>()?;
    for (_, image, fd) in finished.iter().filter(|(_, image, _)| is_bound_udp(image)) {
        let allowed = bind_overrides(image);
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

/// Options that are enabled until all UDP sockets are bound. The program may have disabled them after binding, and a
/// bound address may no longer exist.
fn bind_overrides(image: &SocketImage) -> [(i32, i32); 2] {
    let is_v6 = image.domain == libc::AF_INET6;
    let any_address =
        if is_v6 { (libc::IPPROTO_IPV6, libc::IPV6_FREEBIND) } else { (libc::IPPROTO_IP, libc::IP_FREEBIND) };
    [(libc::SOL_SOCKET, libc::SO_REUSEADDR), any_address]
}

fn make_unbound(image: &SocketImage) -> io::Result<OwnedFd> {
    // A packet socket receives from all interfaces before it is bound, unless it has no protocol yet.
    let protocol =
        if image.domain == libc::AF_PACKET && image.kind != packet::SOCK_PACKET { 0 } else { image.protocol };
    let fd = socket::socket(image.domain, image.kind, protocol)?;
    let options: Vec<_> = image.options.iter().filter(|option| !is_last(option)).cloned().collect();
    set_options(fd.as_fd(), &options)?;
    for (level, name) in bind_overrides(image).into_iter().filter(|_| is_bound_udp(image)) {
        socket::set_int_option(fd.as_fd(), level, name, 1)?;
    }
    if let Some(ring) = &image.ring {
        packet_ring::make(fd.as_fd(), ring)?;
    }
    Ok(fd)
}

fn finish(image: &SocketImage, fd: OwnedFd, shares_port: bool) -> io::Result<OwnedFd> {
    match &image.local {
        Some(local) if image.kind == packet::SOCK_PACKET && !is_bound(image.domain, local) => {}
        Some(local) if image.kind == packet::SOCK_PACKET => socket::bind(fd.as_fd(), local)?,
        Some(local) if image.domain == libc::AF_PACKET => {
            let address = packet::local_address(fd.as_fd(), local, image.interface.as_deref())?;
            socket::bind(fd.as_fd(), &address)?;
        }
        Some(local) => socket::bind(fd.as_fd(), local)?,
        None => {}
    }
    multicast::join(fd.as_fd(), &image.memberships)?;
    // Fill the queue before connecting, because queued datagrams may come from other senders than the current peer.
    match &image.group {
        // Connecting to each sender would take a socket with a wildcard address out of its group.
        Some(member) => {
            if !image.queue.is_empty() {
                reuseport::direct_to(fd.as_fd(), member.index)?;
                datagrams::fill(fd.as_fd(), image.domain, &image.queue, false)?;
            }
            if !image.queue.is_empty() || member.program.is_some() || member.index > 0 {
                reuseport::restore_program(fd.as_fd(), member)?;
            }
        }
        None => datagrams::fill(fd.as_fd(), image.domain, &image.queue, shares_port)?,
    }
    if let Some(remote) = &image.remote {
        socket::connect(fd.as_fd(), remote)?;
    }
    if let Some(corked) = &image.corked {
        corked::put(fd.as_fd(), image.domain, corked)?;
    }
    let (lock, last): (Vec<_>, Vec<_>) =
        image.options.iter().filter(|option| is_last(option)).cloned().partition(is_filter_lock);
    set_options(fd.as_fd(), &last)?;
    if image.ring.is_some() && !last.iter().any(is_filter) {
        packet_ring::open(fd.as_fd())?;
    }
    set_options(fd.as_fd(), &lock)?;
    match shut(fd.as_fd(), image.shutdown) {
        // inet_shutdown() applies the shutdown despite this error.
        Err(error) if error.raw_os_error() == Some(libc::ENOTCONN) => Ok(fd),
        result => result.map(|()| fd),
    }
}

/// Restores a socket's shutdown state: RCV_SHUTDOWN (1), SEND_SHUTDOWN (2).
pub(crate) fn shut(fd: BorrowedFd<'_>, shutdown: u8) -> io::Result<()> {
    match shutdown & 3 {
        0 => Ok(()),
        1 => sys::socket::unix::shutdown(fd, Half::Read),
        2 => sys::socket::unix::shutdown(fd, Half::Write),
        _ => sys::socket::unix::shutdown(fd, Half::Both),
    }
}
