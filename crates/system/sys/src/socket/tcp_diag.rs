//! The TCP sockets of the calling thread's network namespace, from sock_diag(7). The kernel selects them by state or by address.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use netlink_packet_core::NLM_F_DUMP;

use super::diag::{self, word};

/// A set of TCP states, with a bit for each number of include/net/tcp_states.h.
#[derive(Clone, Copy, Debug)]
pub struct States(u32);

impl States {
    /// LISTEN
    pub const LISTENING: States = States(1 << 10);
    /// SYN-RECEIVED
    pub const HANDSHAKE: States = States(1 << 3);
    /// ESTABLISHED, FIN-WAIT-1, FIN-WAIT-2 and CLOSE-WAIT
    pub const CONNECTED: States = States(1 << 1 | 1 << 4 | 1 << 5 | 1 << 8);
}

/// A socket. IPv4 addresses are never in their mapped form.
#[derive(Clone, Copy, Debug)]
pub struct TcpSocket {
    /// Its own address.
    pub local: SocketAddr,
    /// Its peer's address.
    pub remote: SocketAddr,
    /// 0 before it is accepted, and after it is closed.
    pub inode: u64,
    /// The connections in a listener's accept queue, or a connection's unread bytes.
    pub queued: usize,
    state: u8,
}

impl TcpSocket {
    /// Whether its state is one of these.
    pub fn is_in(&self, states: States) -> bool {
        states.0 >> self.state & 1 != 0
    }
}

/// The sockets in these states.
pub fn list(states: States) -> io::Result<Vec<TcpSocket>> {
    let (diag, mut sockets) = (diag::open()?, Vec::new());
    for family in [libc::AF_INET, libc::AF_INET6] {
        diag::request_inet(&diag, NLM_F_DUMP, (family, libc::IPPROTO_TCP), states.0, &[])?;
        diag::each_response(&diag, |message| sockets.extend(parse(message)))?;
    }
    Ok(sockets)
}

/// The connection with these addresses.
pub fn find(local: SocketAddr, remote: SocketAddr) -> io::Result<Option<TcpSocket>> {
    let found = diag::find_inet(&diag::open()?, libc::IPPROTO_TCP, [local, remote])?;
    // Without a connection, the kernel returns the listener.
    Ok(found.and_then(|message| parse(&message)).filter(|socket| !socket.is_in(States::LISTENING)))
}

/// Decodes a `struct inet_diag_msg`.
fn parse(message: &[u8]) -> Option<TcpSocket> {
    let message = message.get(..72)?;
    let address = |port_at: usize, host_at: usize| {
        let host = match i32::from(message[0]) {
            libc::AF_INET => IpAddr::from(*message[host_at..].first_chunk::<4>()?),
            _ => Ipv6Addr::from(*message[host_at..].first_chunk::<16>()?).to_canonical(),
        };
        Some(SocketAddr::new(host, u16::from_be_bytes(*message[port_at..].first_chunk()?)))
    };
    let (queued, inode) = (word(message, 56) as usize, word(message, 68).into());
    Some(TcpSocket { local: address(4, 8)?, remote: address(6, 24)?, inode, queued, state: message[1] })
}
