//! Delegation of connections to *shards*, so that several threads can serve one host without sharing any state.
//!
//! A shard is a stack that has only established connections. The main stack keeps everything that connections share:
//! listeners, ports, handshakes and TIME-WAIT. It also keeps a placeholder for each delegated connection, which reserves
//! its ID, port and 4-tuple.
//!
//! ```text
//!   main stack                         shard
//!   delegate  --- the connection --->  adopt
//!   reclaim   <-- the connection ----  release
//!   poll_diverted  <-- packets -->     poll_diverted
//! ```
//!
//! A packet that reaches the wrong stack is *diverted*: it gets no reply there, and the driver passes it on.
//! Delegation is not part of an image, so all connections must be reclaimed before a freeze.

use std::collections::VecDeque;

use super::receive::{Arrival, original_segment};
use super::socket::{Kind, Socket};
use super::{Flow, Stack};
use crate::icmp::{self, Message};
use crate::ip::{Datagram, protocol};
use crate::tcp::connection::Connection;
use crate::tuple::Tuple;
use crate::{Instant, SocketError, SocketId, State, TcpOptions};

/// The limit of the queue of diverted packets. Further ones are dropped.
const DIVERTED_MAX: usize = 1024;

/// A stack's part in delegation.
#[derive(Debug, Default)]
pub(super) struct Delegation {
    is_shard: bool,
    /// The number of placeholders.
    pub(super) delegated: usize,
    diverted: VecDeque<DivertedPacket>,
}

/// A connection with its buffers, on its way between a stack and a shard. Dropping it loses the connection.
#[derive(Debug)]
#[must_use]
pub struct DelegatedConnection {
    connection: Box<Connection>,
    options: TcpOptions,
    error: Option<SocketError>,
    /// No time in the connection's past is later than this.
    latest: Instant,
}

/// A packet for another stack of the same host, from [`Stack::poll_diverted`].
#[derive(Debug)]
pub struct DivertedPacket {
    owner: Option<SocketId>,
    data: Vec<u8>,
    verify: bool,
    gso_size: Option<u16>,
    looped: bool,
}

impl DivertedPacket {
    /// The main stack's ID of the delegated connection that the packet belongs to. `None` if the packet comes from a
    /// shard, and is for the main stack.
    #[must_use]
    pub fn owner(&self) -> Option<SocketId> {
        self.owner
    }
}

impl Stack {
    /// Creates a shard: a stack that serves connections of this one, typically in another thread. Drive it like any
    /// stack and with the same clock, but use its sockets only to send, to receive and to query their status. Return a
    /// connection when it is no longer established, or to make another call on it.
    ///
    /// ```
    /// # use netstack::{Config, Instant, Reuse, Secrets, Stack};
    /// # let (address, now) = ("127.0.0.1:7".parse()?, Instant::ZERO);
    /// # let mut stack = Stack::new(Config::default(), Secrets([1; 32]), now);
    /// # let (listener, client) = (stack.tcp_open(), stack.tcp_open());
    /// # stack.tcp_bind(listener, address, Reuse::default())?;
    /// # stack.tcp_listen(now, listener, 16)?;
    /// # stack.tcp_connect(now, client, address)?;
    /// # assert!(stack.poll_transmit(now).is_none());
    /// let server = stack.tcp_accept(now, listener).ok_or("no connection")?;
    /// let mut shard = stack.new_shard();
    /// let adopted = shard.adopt(now, stack.delegate(server).ok_or("not established")?);
    ///
    /// stack.tcp_send_unbounded(now, client, b"hello")?;
    /// assert!(stack.poll_transmit(now).is_none());
    /// let packet = stack.poll_diverted().ok_or("no packet")?;
    /// assert_eq!(packet.owner(), Some(server));
    /// shard.handle_diverted(now, packet);
    ///
    /// stack.reclaim(now, server, shard.release(adopted).ok_or("no such socket")?);
    /// assert_eq!(stack.status(server).readable, 5);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn new_shard(&self) -> Stack {
        let mut shard = Stack::with_keys(self.config.clone(), self.keys.clone(), self.clock.clone());
        shard.delegation.is_shard = true;
        (shard.budget, shard.is_lean) = (self.budget.clone(), self.is_lean);
        shard
    }

    /// Takes a connection out of this stack, for [`Stack::adopt`]. Returns `None` unless the connection is established
    /// and a program holds it.
    ///
    /// Until [`Stack::reclaim`], the socket keeps its addresses and counts as established, but transfers no data.
    /// Closing it forgets the connection without notifying the peer.
    pub fn delegate(&mut self, id: SocketId) -> Option<DelegatedConnection> {
        let socket = self.socket(id).filter(|socket| socket.waits_at.is_none() && !self.delegation.is_shard)?;
        let connection = socket.connection().filter(|it| it.state == State::Established && !it.orphan)?;
        let connection = self.take_connection(id, Kind::Delegated(connection.tuple))?;
        self.delegation.delegated += 1;
        Some(connection)
    }

    /// Adds a delegated connection to this shard, and returns its ID here.
    pub fn adopt(&mut self, now: Instant, connection: DelegatedConnection) -> SocketId {
        let id = self.tcp_open();
        self.flows.insert(connection.connection.tuple, Flow::Socket(id.index()));
        self.put_connection(now, id, connection);
        id
    }

    /// Removes a connection from this shard, for [`Stack::reclaim`].
    pub fn release(&mut self, id: SocketId) -> Option<DelegatedConnection> {
        let tuple = self.socket(id).filter(|_| self.delegation.is_shard)?.connection()?.tuple;
        if self.flows.get(&tuple) == Some(&Flow::Socket(id.index())) {
            self.flows.remove(&tuple);
        }
        let connection = self.take_connection(id, Kind::Idle);
        self.free(id.index());
        connection
    }

    /// Puts a connection back into the socket `id`, from which it was delegated. It may have terminated meanwhile.
    pub fn reclaim(&mut self, now: Instant, id: SocketId, connection: DelegatedConnection) {
        let Some(Socket { kind: Kind::Delegated(tuple), .. }) = self.socket(id) else { return };
        if *tuple == connection.connection.tuple {
            self.delegation.delegated -= 1;
            self.put_connection(now, id, connection);
        }
    }

    /// The next packet that has reached this stack, but belongs to another. Poll after handling a packet, and after
    /// [`Stack::poll_transmit`], which delivers loopback packets.
    pub fn poll_diverted(&mut self) -> Option<DivertedPacket> {
        self.delegation.diverted.pop_front()
    }

    /// Processes a packet from another stack of the same host. It is diverted again if its connection has moved on.
    pub fn handle_diverted(&mut self, now: Instant, packet: DivertedPacket) {
        let now = self.clock.enter(now);
        let DivertedPacket { owner: _, data, verify, gso_size, looped } = packet;
        let arrival = Arrival { data: &data, verify, gso_size, looped };
        if self.receive(now, arrival, &mut |_, _| 0) == crate::Handled::Foreign {
            self.queue_foreign(data);
        }
    }

    /// Queues a packet for [`Stack::poll_diverted`] if it belongs to another stack, and returns whether it does.
    pub(super) fn divert(&mut self, arrival: &Arrival<'_>, datagram: &Datagram<'_>) -> bool {
        if !self.delegation.is_shard && self.delegation.delegated == 0 {
            return false;
        }
        let socket = match tuple_of(datagram).and_then(|tuple| self.flows.get(&tuple)) {
            Some(&Flow::Socket(slot)) => self.sockets.get(slot),
            _ => None,
        };
        let owner = match socket {
            Some(Socket { kind: Kind::Delegated(_), id, .. }) => Some(*id),
            None if self.delegation.is_shard => None,
            _ => return false,
        };
        if self.delegation.diverted.len() < DIVERTED_MAX {
            let Arrival { data, verify, gso_size, looped } = *arrival;
            self.delegation.diverted.push_back(DivertedPacket { owner, data: data.to_vec(), verify, gso_size, looped });
        }
        true
    }

    fn take_connection(&mut self, id: SocketId, replacement: Kind) -> Option<DelegatedConnection> {
        let latest = self.clock.latest();
        self.socket_timers.remove(id.index());
        let socket = self.socket_mut(id)?;
        let Kind::Connection(connection) = std::mem::replace(&mut socket.kind, replacement) else { return None };
        Some(DelegatedConnection { connection, options: socket.options.clone(), error: socket.error.take(), latest })
    }

    fn put_connection(&mut self, now: Instant, id: SocketId, connection: DelegatedConnection) {
        let DelegatedConnection { connection, options, error, latest } = connection;
        // The other thread may have read the clock later than this one.
        self.clock.enter(now.max(self.clock.leave(latest)));
        let is_closed = connection.state == State::Closed;
        if let Some(socket) = self.socket_mut(id) {
            (socket.kind, socket.options, socket.error) = (Kind::Connection(connection), options, error);
        }
        if is_closed {
            self.end_connection(id.index());
        } else {
            self.touch(id.index());
        }
        self.note_change(id.index());
    }
}

/// The connection that a segment belongs to, or that an ICMP error is about.
fn tuple_of(datagram: &Datagram<'_>) -> Option<Tuple> {
    match datagram.protocol {
        _ if datagram.fragment.is_some() => None,
        protocol::TCP => {
            let &[a, b, c, d] = datagram.payload.first_chunk()?;
            let (remote_port, local_port) = (u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d]));
            Some(Tuple { local: datagram.destination, local_port, remote: datagram.source, remote_port })
        }
        protocol::ICMP | protocol::ICMPV6 => match icmp::parse(datagram, false)? {
            Message::Failed(failure) => original_segment(failure.original).map(|(tuple, _)| tuple),
            Message::Echo(_) => None,
        },
        _ => None,
    }
}
