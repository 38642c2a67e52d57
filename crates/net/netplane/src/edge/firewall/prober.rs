//! Builds and sends the [probes](host::firewall) of the node's firewall, and looks up their results.

use std::hash::{BuildHasher, RandomState};
use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use host::firewall::{DEVICE, MARKER_AT, PASSED, ProbeKey, TABLE, Ticket};
use sys::net::netlink::{Netfilter, Netlink};
use sys::net::packet::{OffloadSocket, RawIpSocket};
use sys::net::tun::HEADER_LEN;

use super::{Answer, Probe, Question};
use crate::edge::packet::{ICMP, ICMPV6, TCP, UDP};
use crate::edge::rewrite;

/// How long the MAC address of an interface is cached.
const MAC_LIFETIME: Duration = Duration::from_secs(1);
/// Outgoing probes come from the ports of translated connections, which the node's own connections don't use. With the
/// job's port, the job could make its probe pass for one of those.
const FIRST_SOURCE_PORT: u16 = 61000;

/// Sockets in the node's network namespace.
#[derive(Debug)]
pub(super) struct Prober {
    pub(super) key: ProbeKey,
    routes: Netlink,
    netfilter: Netfilter,
    injector: OffloadSocket,
    output4: RawIpSocket,
    /// `None` if the kernel has no IPv6.
    output6: Option<RawIpSocket>,
    /// The last interface on which a probe arrived, its MAC address, and when that was read.
    interface: Option<(u32, [u8; 6], Instant)>,
    /// All shims of the node share the set, so the tickets are random.
    tickets: RandomState,
    sent: u64,
}

impl Prober {
    /// Opens the sockets in the calling thread's namespace. That thread gets the file system IDs of `owner`.
    pub(super) fn open(key: ProbeKey, (uid, gid): (u32, u32)) -> io::Result<Prober> {
        Ok(Prober {
            key,
            routes: Netlink::open()?,
            netfilter: Netfilter::open()?,
            injector: OffloadSocket::open(DEVICE)?,
            output4: RawIpSocket::open_as(true, uid, gid)?,
            output6: RawIpSocket::open_as(false, uid, gid).ok(),
            interface: None,
            tickets: RandomState::new(),
            sent: 0,
        })
    }

    /// Sends a probe between the remote host and the address that the node would use for it.
    pub(super) fn probe(&mut self, question: Question, source_port: u16) -> io::Result<Answer> {
        self.sent += 1;
        let [a, b, c, d, e, f, ..] = self.tickets.hash_one(self.sent).to_ne_bytes();
        let (probe, remote) = (Probe(question, [a, b, c, d]), question.remote);
        let path = self.routes.path_to(remote)?;
        if question.is_incoming {
            // The node's programs couldn't reply without a route.
            let Some(path) = path else { return Ok(Answer::Dropped) };
            self.inject(path.device, &self.packet(probe, (remote, source_port), path.source))?;
            return Ok(if self.has_passed(probe)? { Answer::Accepted } else { Answer::Pending(probe) });
        }
        // The node's own addresses have no unicast path. For other hosts without one, sending fails.
        let source = path.map_or(remote, |path| path.source);
        let port = FIRST_SOURCE_PORT + u16::from_ne_bytes([e, f]) % (u16::MAX - FIRST_SOURCE_PORT);
        let output = if remote.is_ipv4() { Some(&self.output4) } else { self.output6.as_ref() };
        match output.ok_or(io::ErrorKind::Unsupported)?.send(&self.packet(probe, (source, port), remote), remote) {
            Err(error) if error.raw_os_error() == Some(libc::EPERM) => self.has_passed(probe).map(Answer::of),
            Err(error) => Err(error),
            Ok(()) if self.netfilter.has_table(TABLE, remote)? => Ok(Answer::Pending(probe)),
            // A flush of the rule set has removed migd's table, so the probe has left the node.
            Ok(()) => Ok(Answer::Accepted),
        }
    }

    pub(super) fn has_passed(&mut self, Probe(question, ticket): Probe) -> io::Result<bool> {
        self.netfilter.has_record(TABLE, PASSED, question.remote, ticket)
    }

    fn packet(&self, Probe(question, ticket): Probe, (from, port): (IpAddr, u16), to: IpAddr) -> Vec<u8> {
        rewrite::build(from, to, question.protocol, payload(question, port, self.key, ticket))
    }

    /// Makes the packet arrive on an interface.
    fn inject(&mut self, device: u32, packet: &[u8]) -> io::Result<()> {
        let mac = match self.interface {
            Some((known, mac, read)) if known == device && read.elapsed() < MAC_LIFETIME => mac,
            _ => {
                let mac = self.routes.link_at(device)?.and_then(|link| link.ethernet).unwrap_or_default();
                self.interface.insert((device, mac, Instant::now())).1
            }
        };
        let ethertype: u16 = if packet[0] >> 4 == 4 { 0x0800 } else { 0x86dd };
        let ethernet = [&mac[..], &[0x02, 0], &device.to_be_bytes(), &ethertype.to_be_bytes()].concat();
        self.injector.send(ethertype, &[&[0; HEADER_LEN][..], &ethernet, packet].map(IoSlice::new))
    }
}

/// A transport header that conntrack takes for the start of a connection, then the marker and the ticket.
fn payload(question: Question, source_port: u16, key: ProbeKey, ticket: Ticket) -> Vec<u8> {
    let end = [&key.marker()[..], &ticket].concat();
    let len = MARKER_AT as u8 + end.len() as u8;
    let ports = [source_port, question.port].map(u16::to_be_bytes);
    let mut bytes = match question.protocol {
        TCP => {
            // Some firewalls drop a SYN without a plausible MSS option.
            let (syn, window, mss) = ([(len / 4) << 4, 0x02], [0xfa, 0xf0], [2, 4, 0x05, 0xb4]);
            [ports.as_flattened(), &ticket, &[0; 4], &syn, &window, &[0; 4], &mss].concat()
        }
        UDP => [ports.as_flattened(), &[0, len]].concat(),
        ICMP => [[8, 0, 0, 0], ticket].concat(),
        ICMPV6 => [[128, 0, 0, 0], ticket].concat(),
        _ => Vec::new(),
    };
    bytes.resize(MARKER_AT as usize, 0);
    [bytes, end].concat()
}
