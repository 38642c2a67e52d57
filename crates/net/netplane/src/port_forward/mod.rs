//! Connections from outside the job to ports on its loopback, for `migd port-forward` and health checks.
//!
//! Each is a socket of the job's TCP engine that no program holds. Its data passes through a Unix socket to the *client*,
//! in the chunks that [`api::port_forward`] defines. The connections aren't part of an image: they are reset before a
//! freeze, so they never hinder a migration.

mod socket;

use std::io::{self, ErrorKind, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;

use api::port_forward::HEADER_LEN;
use netstack::{Instant, Party, SocketError};
use rustc_hash::FxHashMap;
use sys::fd::epoll::{Epoll, Interest};
use sys::socket::unix::{self, Receive};
use tokio::sync::oneshot;

use self::socket::Socket;
use crate::stack::Stack;

/// The epoll tokens of the connections. They are above all socket keys.
pub(crate) const TOKENS: Range<u64> = 1 << 60..1 << 61;
/// Maximum number of connections. Each round of the pump looks at all of them.
const CONNECTIONS_MAX: usize = 256;

/// The reason why a port can't be forwarded.
#[derive(Debug, thiserror::Error)]
pub enum ForwardError {
    /// No socket of the job accepts the connection.
    #[error("nothing listens on that port")]
    Refused,
    /// The job is paused, or doesn't run on this node.
    #[error("the job is paused or has left")]
    Absent,
    /// The job has too many forwarded connections.
    #[error("the job already has {CONNECTIONS_MAX} forwarded connections")]
    Limit,
    /// A socket can't be created or watched.
    #[error(transparent)]
    Io(io::Error),
    /// The listener's queue has stayed full.
    #[error("the connection timed out")]
    TimedOut,
    /// The job's sockets were home-routed, and are lost with their node.
    #[error("the job's home node is unreachable")]
    HomeLost,
}

/// A request for a connection.
pub(crate) struct Request {
    pub port: u16,
    /// Selects the version of the job during an upgrade.
    pub party: Party,
    pub client: OwnedFd,
    pub reply: oneshot::Sender<Result<(), ForwardError>>,
}

/// The forwarded connections of a job.
pub(crate) struct Forwards {
    /// The addresses to try, in order: a server may listen on only one of them.
    addresses: Vec<IpAddr>,
    connections: FxHashMap<u64, Connection>,
    next_token: u64,
    is_kernel: bool,
}

struct Connection {
    socket: Socket,
    client: OwnedFd,
    /// `None` once the connection is established.
    attempt: Option<Attempt>,
    is_readable: bool,
    is_writable: bool,
    /// The part of the client's next header that has arrived.
    header: Vec<u8>,
    /// The bytes of the client's current chunk that are still to be read.
    remaining: usize,
    /// The part of a chunk that the client's socket hasn't accepted yet.
    unsent: Vec<u8>,
    has_client_finished: bool,
    has_job_finished: bool,
}

struct Attempt {
    dialer: Dialer,
    reply: oneshot::Sender<Result<(), ForwardError>>,
}

struct Dialer {
    party: Party,
    untried: std::vec::IntoIter<SocketAddr>,
    /// With the kernel's TCP, the epoll instance and the token for the sockets.
    kernel: Option<(Rc<Epoll>, u64)>,
}

/// One side has failed or disappeared, so the other is reset.
struct Broken;

impl Forwards {
    /// `own` are the job's addresses. `is_kernel` tells whether it uses the kernel's TCP.
    pub(crate) fn new(own: &[IpAddr], is_kernel: bool) -> Forwards {
        let addresses = [&[Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()], own].concat();
        Forwards { addresses, connections: FxHashMap::default(), next_token: TOKENS.start, is_kernel }
    }

    /// Starts a connection. The reply is sent once it is established or has failed.
    pub(crate) fn open(&mut self, request: Request, stack: &mut Stack, epoll: &Rc<Epoll>, now: Instant) {
        let Request { port, party, client, reply } = request;
        let untried = Vec::from_iter(self.addresses.iter().map(|ip| SocketAddr::new(*ip, port))).into_iter();
        let mut dialer = Dialer { party, untried, kernel: self.is_kernel.then(|| (Rc::clone(epoll), self.next_token)) };
        let socket = if self.connections.len() < CONNECTIONS_MAX {
            let watched = epoll.add(client.as_fd(), self.next_token, Interest::IN | Interest::OUT | Interest::EDGE);
            watched.map_err(ForwardError::Io).and_then(|()| dialer.connect(stack, now))
        } else {
            Err(ForwardError::Limit)
        };
        let socket = match socket {
            Ok(socket) => socket,
            Err(error) => return drop(reply.send(Err(error))),
        };
        let connection = Connection {
            socket,
            client,
            attempt: Some(Attempt { dialer, reply }),
            is_readable: true,
            is_writable: true,
            header: Vec::new(),
            remaining: 0,
            unsent: Vec::new(),
            has_client_finished: false,
            has_job_finished: false,
        };
        self.connections.insert(self.next_token, connection);
        self.next_token += 1;
    }

    /// Records an epoll event on a socket of a connection.
    pub(crate) fn note(&mut self, token: u64) {
        if let Some(connection) = self.connections.get_mut(&token) {
            (connection.is_readable, connection.is_writable) = (true, true);
            connection.socket.handle_event();
        }
    }

    pub(crate) fn has_work(&self, stack: &Stack) -> bool {
        self.connections.values().any(|connection| connection.has_work(stack))
    }

    /// Whether the clients have received all that the job sent, and its end of stream.
    pub(crate) fn is_quiet(&self) -> bool {
        self.connections.values().all(|connection| connection.has_job_finished && connection.unsent.is_empty())
    }

    /// Advances each connection by at most one chunk in each direction.
    pub(crate) fn serve(&mut self, stack: &mut Stack, now: Instant) {
        let has_ended = |_: &u64, connection: &mut Connection| {
            connection.has_work(stack) && (connection.serve(stack, now).is_err() || connection.is_finished())
        };
        for (_, connection) in Vec::from_iter(self.connections.extract_if(has_ended)) {
            if connection.is_finished() {
                connection.socket.close(stack, now)
            } else {
                connection.socket.abort(stack, now)
            }
        }
    }

    /// Resets all connections. Returns whether there were any.
    pub(crate) fn reset(&mut self, stack: &mut Stack, now: Instant) -> bool {
        self.connections.drain().map(|(_, connection)| connection.socket.abort(stack, now)).count() > 0
    }
}

impl Dialer {
    /// Starts connecting to the next reachable address.
    fn connect(&mut self, stack: &mut Stack, now: Instant) -> Result<Socket, ForwardError> {
        let mut connect = |address| match &self.kernel {
            Some((epoll, token)) => {
                Socket::connect_kernel(epoll, *token, address, self.party).map_err(ForwardError::Io)
            }
            None => Socket::connect_user(stack, now, address, self.party).map_err(|_| ForwardError::HomeLost),
        };
        self.untried.find_map(|address| connect(address).transpose()).unwrap_or(Err(ForwardError::Refused))
    }
}

impl Connection {
    fn is_finished(&self) -> bool {
        self.has_client_finished && self.has_job_finished && self.unsent.is_empty()
    }

    /// Whether [`Connection::serve`] would make progress.
    fn has_work(&self, stack: &Stack) -> bool {
        if !self.socket.is_settled(stack) {
            return false;
        }
        let status = self.socket.status(stack);
        if let Some(attempt) = &self.attempt {
            return attempt.reply.is_closed() || !status.is_connecting;
        }
        let has_ended = (status.peer_closed || status.is_closed) && !self.has_job_finished;
        let is_broken = status.is_closed && !self.has_client_finished;
        let can_send = !self.unsent.is_empty() || status.has_data || has_ended || is_broken;
        self.is_writable && can_send || self.can_receive(stack)
    }

    fn can_receive(&self, stack: &Stack) -> bool {
        let status = self.socket.status(stack);
        self.is_readable && if self.remaining == 0 { status.is_flushed } else { status.has_room && !status.is_closed }
    }

    fn serve(&mut self, stack: &mut Stack, now: Instant) -> Result<(), Broken> {
        if let Some(attempt) = self.attempt.take() {
            return self.finish_attempt(attempt, stack, now);
        }
        if self.is_writable {
            self.send(stack, now)?;
        }
        if !self.is_finished() && self.can_receive(stack) { self.receive(stack, now) } else { Ok(()) }
    }

    fn finish_attempt(&mut self, mut attempt: Attempt, stack: &mut Stack, now: Instant) -> Result<(), Broken> {
        let next = match self.socket.status(stack).error {
            _ if stack.is_lost() => Err(ForwardError::HomeLost),
            Some(SocketError::TimedOut) => Err(ForwardError::TimedOut),
            Some(SocketError::ConnectionRefused) => attempt.dialer.connect(stack, now),
            _ => return attempt.reply.send(Ok(())).map_err(|_| Broken),
        };
        match next {
            Ok(socket) => {
                std::mem::replace(&mut self.socket, socket).abort(stack, now);
                self.attempt = Some(attempt);
                Ok(())
            }
            Err(error) => {
                let _ = attempt.reply.send(Err(error));
                Err(Broken)
            }
        }
    }

    /// Passes the job's data to the client.
    fn send(&mut self, stack: &mut Stack, now: Instant) -> Result<(), Broken> {
        if self.unsent.is_empty() {
            let status = self.socket.status(stack);
            if status.has_data {
                let data = Some(self.socket.read(stack, now)).filter(|data| !data.is_empty()).ok_or(Broken)?;
                self.unsent = [&api::port_forward::header(data.len()), &data[..]].concat();
            } else if status.peer_closed && status.error.is_none() && !self.has_job_finished {
                self.has_job_finished = true;
                self.unsent = api::port_forward::header(0).into();
            } else {
                return if status.is_closed { Err(Broken) } else { Ok(()) };
            }
        }
        let sent = unix::send(self.client.as_fd(), &[IoSlice::new(&self.unsent)]);
        self.unsent.drain(..progress(sent, &mut self.is_writable)?);
        Ok(())
    }

    /// Passes the client's data to the job.
    fn receive(&mut self, stack: &mut Stack, now: Instant) -> Result<(), Broken> {
        let client = self.client.as_fd();
        let read = |buffer: &mut [u8]| unix::receive(client, &mut [IoSliceMut::new(buffer)], Receive::empty());
        if self.remaining > 0 {
            let mut received = Ok(0);
            let sent = self.socket.write_with(stack, now, self.remaining, |room| {
                received = read(room);
                *received.as_ref().unwrap_or(&0)
            });
            sent.map_err(|_| Broken)?;
            self.remaining -= progress(received, &mut self.is_readable)?;
            return Ok(());
        }
        let mut buffer = [0; HEADER_LEN];
        let count = progress(read(&mut buffer[self.header.len()..]), &mut self.is_readable)?;
        self.header.extend_from_slice(&buffer[self.header.len()..][..count]);
        if let Ok(header) = self.header[..].try_into() {
            self.remaining = api::port_forward::length(header).filter(|_| !self.has_client_finished).ok_or(Broken)?;
            self.header.clear();
            if self.remaining == 0 {
                self.has_client_finished = true;
                self.socket.finish(stack, now);
            }
        }
        Ok(())
    }
}

/// The number of bytes that a read or write on the client's socket has transferred. Clears `is_ready` if the call would
/// have blocked.
fn progress(result: io::Result<usize>, is_ready: &mut bool) -> Result<usize, Broken> {
    match result {
        Ok(count @ 1..) => Ok(count),
        Err(error) if error.kind() == ErrorKind::Interrupted => Ok(0),
        Err(error) if error.kind() == ErrorKind::WouldBlock => {
            *is_ready = false;
            Ok(0)
        }
        _ => Err(Broken),
    }
}
