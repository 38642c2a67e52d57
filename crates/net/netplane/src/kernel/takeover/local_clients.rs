//! Tells the selector the party of each connection from inside the job, although connect(2) isn't trapped.
//!
//! A program on the loopback interface passes only SYNs whose `SO_MARK` names a party, and records it. The job's own SYNs reach
//! a packet socket instead. The net thread finds the process that sent each, and sends it again with the mark.

use std::cell::LazyCell;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use netstack::Party;
use sys::net::netlink::TcHook;
use sys::net::packet::FrameSocket;
use sys::net::tc::Attachment;
use sys::socket::{self, tcp_diag};

use super::owners::Owners;
use super::selector::{LOOPBACK, Selector, number};
use crate::bridge::sockaddr::Family;

/// The mark, without the party's number.
const MARK: i32 = 0x7570_6700;
const ETHERNET_LEN: usize = 14;
const FRAME_MAX: usize = 1 << 17;
/// Room for about 8,000 SYNs. Clients retransmit those that don't fit.
const QUEUE_BYTES: i32 = 4 << 20;

pub(super) struct LocalClients {
    link: Option<Attachment>,
    unmarked: FrameSocket,
}

/// Starts a non-blocking connection inside the job's network namespace, on behalf of a party.
pub(crate) fn connect(address: SocketAddr, party: Party) -> io::Result<TcpStream> {
    open(address, party, libc::SOCK_STREAM, 0).map(TcpStream::from)
}

impl LocalClients {
    pub fn attach(selector: &Selector) -> io::Result<LocalClients> {
        let unmarked = FrameSocket::open_filtered(LOOPBACK, &selector.object.filter("unmarked_syns")?)?;
        socket::set_int_option(unmarked.as_fd(), libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, QUEUE_BYTES)?;
        let link = Attachment::new(&selector.object.classifier("record_client")?, TcHook::Ingress, LOOPBACK)?;
        Ok(LocalClients { link: Some(link), unmarked })
    }

    /// Sends the waiting SYNs again.
    pub fn admit(&self, owners: &Owners) {
        let mut buffer = vec![0; FRAME_MAX];
        let receive = || self.unmarked.receive(&mut buffer).ok().map(Syn::parse);
        let waiting = Vec::from_iter(std::iter::from_fn(receive).flatten());
        let new = LazyCell::new(|| owners.of(Party::New));
        let send = |syn: &Syn| {
            let client = tcp_diag::find(syn.source, syn.destination)?;
            syn.send(if client.is_some_and(|client| new.contains(client.inode)) { Party::New } else { Party::Old })
        };
        for error in waiting.iter().map(send).filter_map(Result::err) {
            tracing::warn!(%error, "a connection inside the job has to retransmit its SYN");
        }
    }

    pub fn detach(mut self, owners: &Owners) {
        self.link = None;
        self.admit(owners);
    }
}

impl AsFd for LocalClients {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.unmarked.as_fd()
    }
}

struct Syn {
    source: SocketAddr,
    destination: SocketAddr,
    packet: Vec<u8>,
}

impl Syn {
    /// Also computes the checksum, which the loopback interface leaves out.
    fn parse(frame: &[u8]) -> Option<Syn> {
        let mut packet = frame.get(ETHERNET_LEN..)?.to_vec();
        let first = *packet.first()?;
        let (hosts, header_len) = if first >> 4 == 4 { (12..20, usize::from(first & 0xf) * 4) } else { (8..40, 40) };
        let (header, segment) = packet.split_at_mut_checked(header_len)?;
        let hosts = header.get(hosts)?;
        segment.get_mut(16..18)?.fill(0);
        let half = |bytes: &[u8]| u16::from_be_bytes([bytes[0], *bytes.get(1).unwrap_or(&0)]);
        let sum: usize = hosts.chunks(2).chain(segment.chunks(2)).map(half).map(usize::from).sum();
        let checksum = !u16::try_from((sum + segment.len() + libc::IPPROTO_TCP as usize) % 0xffff).ok()?;
        segment[16..18].copy_from_slice(&checksum.to_be_bytes());

        let host = |bytes: &[u8]| match bytes.first_chunk::<16>() {
            Some(octets) => Some(IpAddr::from(*octets)),
            None => bytes.first_chunk::<4>().copied().map(IpAddr::from),
        };
        let (from, to) = hosts.split_at(hosts.len() / 2);
        let (source, destination) = ((host(from)?, half(segment)).into(), (host(to)?, half(&segment[2..])).into());
        Some(Syn { source, destination, packet })
    }

    fn send(&self, party: Party) -> io::Result<()> {
        let raw = open(self.destination, party, libc::SOCK_RAW, libc::IPPROTO_RAW)?;
        sys::fd::write(raw.as_fd(), &self.packet).map(drop)
    }
}

fn open(peer: SocketAddr, party: Party, kind: i32, protocol: i32) -> io::Result<OwnedFd> {
    let family = if peer.is_ipv6() { Family::V6 } else { Family::V4 };
    let socket = socket::socket(family.number(), kind | libc::SOCK_NONBLOCK, protocol)?;
    socket::set_int_option(socket.as_fd(), libc::SOL_SOCKET, libc::SO_MARK, MARK | i32::from(number(party)))?;
    match socket::connect(socket.as_fd(), &family.encode(peer)) {
        Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => Err(error),
        _ => Ok(socket),
    }
}
