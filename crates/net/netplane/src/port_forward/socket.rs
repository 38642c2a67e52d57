//! The socket of a forwarded connection, in either TCP engine.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsFd;

use api::port_forward::CHUNK_MAX;
use netstack::{Instant, Party, Shutdown, SocketError, SocketId, State, TcpOption};
use sys::fd::epoll::{Epoll, Interest};

use crate::kernel::takeover;
use crate::stack::Stack;

pub(super) enum Socket {
    User(SocketId),
    Kernel(KernelSocket),
}

#[derive(Clone, Copy)]
pub(super) struct Status {
    pub is_connecting: bool,
    pub is_closed: bool,
    pub has_data: bool,
    pub has_room: bool,
    /// All written data precedes a shutdown.
    pub is_flushed: bool,
    pub peer_closed: bool,
    pub error: Option<SocketError>,
}

/// A kernel socket with a buffer for each direction, so that its status takes no system call.
pub(super) struct KernelSocket {
    stream: TcpStream,
    received: Vec<u8>,
    unsent: Vec<u8>,
    is_connecting: bool,
    peer_closed: bool,
    error: Option<SocketError>,
}

impl Socket {
    /// Starts connecting. `None` if the address is unreachable.
    pub fn connect_user(
        stack: &mut Stack,
        now: Instant,
        address: SocketAddr,
        party: Party,
    ) -> Result<Option<Socket>, SocketError> {
        let id = stack.tcp_open(0)?;
        stack.as_here().into_iter().for_each(|stack| stack.set_party(id, party));
        let _ = stack.tcp_set(now, id, TcpOption::NoDelay(true));
        Ok(stack.tcp_connect(now, id, address).map_err(|_| stack.tcp_close(now, id)).ok().map(|()| Socket::User(id)))
    }

    /// As [`Socket::connect_user`]. An event with `token` calls for [`Socket::handle_event`].
    pub fn connect_kernel(epoll: &Epoll, token: u64, address: SocketAddr, party: Party) -> io::Result<Option<Socket>> {
        const UNREACHABLE: [i32; 4] = [libc::ECONNREFUSED, libc::ENETUNREACH, libc::EADDRNOTAVAIL, libc::EAFNOSUPPORT];
        let stream = match takeover::connect(address, party) {
            Err(error) if error.raw_os_error().is_some_and(|number| UNREACHABLE.contains(&number)) => return Ok(None),
            result => result?,
        };
        stream.set_nodelay(true)?;
        epoll.add(stream.as_fd(), token, Interest::IN | Interest::OUT | Interest::EDGE)?;
        // A socket that was given the unused port as its own connects to itself.
        let error = (stream.local_addr()? == address).then_some(SocketError::ConnectionRefused);
        let (received, unsent) = Default::default();
        Ok(Some(Socket::Kernel(KernelSocket {
            stream,
            received,
            unsent,
            is_connecting: true,
            peer_closed: false,
            error,
        })))
    }

    pub fn handle_event(&mut self) {
        if let Socket::Kernel(socket) = self {
            socket.transfer();
        }
    }

    /// Whether the status is current. That of a home-routed socket may not be.
    pub fn is_settled(&self, stack: &Stack) -> bool {
        !matches!(self, Socket::User(id) if !stack.is_settled(*id))
    }

    pub fn status(&self, stack: &Stack) -> Status {
        match self {
            Socket::User(id) => {
                let status = stack.status(*id);
                Status {
                    is_connecting: matches!(status.state, State::SynSent | State::SynReceived),
                    is_closed: status.state == State::Closed,
                    has_data: status.readable > 0,
                    has_room: status.send_space > 0,
                    is_flushed: true,
                    peer_closed: status.peer_closed,
                    error: status.error,
                }
            }
            Socket::Kernel(socket) => Status {
                is_connecting: socket.is_connecting && socket.error.is_none(),
                is_closed: socket.error.is_some(),
                has_data: !socket.received.is_empty(),
                has_room: socket.unsent.is_empty(),
                is_flushed: socket.unsent.is_empty(),
                peer_closed: socket.peer_closed,
                error: socket.error,
            },
        }
    }

    /// Takes at most a chunk of the job's data. The result is empty after an error.
    pub fn read(&mut self, stack: &mut Stack, now: Instant) -> Vec<u8> {
        let mut chunk = Vec::new();
        match self {
            Socket::User(id) => {
                let _ = stack.tcp_recv_with(now, *id, |[data, rest]| {
                    let data = if data.is_empty() { rest } else { data };
                    chunk = data[..data.len().min(CHUNK_MAX)].to_vec();
                    chunk.len()
                });
            }
            Socket::Kernel(socket) => {
                chunk = std::mem::take(&mut socket.received);
                socket.transfer();
            }
        }
        chunk
    }

    /// Sends the bytes that `fill` puts into a buffer of at most `limit` bytes. The socket must have room.
    pub fn write_with(
        &mut self,
        stack: &mut Stack,
        now: Instant,
        limit: usize,
        fill: impl FnOnce(&mut [u8]) -> usize,
    ) -> Result<(), SocketError> {
        match self {
            Socket::User(id) => {
                stack.tcp_send_with(now, *id, |[room, rest]| {
                    let room = if room.is_empty() { rest } else { room };
                    let length = room.len().min(limit);
                    fill(&mut room[..length])
                })?;
            }
            Socket::Kernel(socket) => {
                socket.unsent = vec![0; limit];
                let length = fill(&mut socket.unsent);
                socket.unsent.truncate(length);
                socket.transfer();
            }
        }
        Ok(())
    }

    /// Sends a FIN. If the connection has failed, the status shows that.
    pub fn finish(&self, stack: &mut Stack, now: Instant) {
        match self {
            Socket::User(id) => _ = stack.tcp_shutdown(now, *id, Shutdown::Write),
            Socket::Kernel(socket) => _ = socket.stream.shutdown(std::net::Shutdown::Write),
        }
    }

    pub fn close(self, stack: &mut Stack, now: Instant) {
        if let Socket::User(id) = self {
            stack.tcp_close(now, id);
        }
    }

    /// Closes the socket with a reset.
    pub fn abort(self, stack: &mut Stack, now: Instant) {
        match self {
            Socket::User(id) => stack.tcp_abort(now, id),
            // An address of zeros is AF_UNSPEC, which dissolves the connection.
            Socket::Kernel(socket) => _ = sys::socket::connect(socket.stream.as_fd(), &[0; 16]),
        }
    }
}

impl KernelSocket {
    /// Empties and fills the buffers as far as possible. Data that arrived before an error is still read.
    fn transfer(&mut self) {
        if !self.unsent.is_empty() {
            match self.stream.write(&self.unsent) {
                Ok(count) => drop(self.unsent.drain(..count)),
                Err(error) => self.note(&error),
            }
        }
        if self.peer_closed {
            // Reads no longer report a reset.
            self.stream.take_error().into_iter().flatten().for_each(|error| self.note(&error));
        } else if self.received.is_empty() {
            let mut buffer = [0; CHUNK_MAX];
            match self.stream.read(&mut buffer) {
                Ok(0) => self.peer_closed = true,
                Ok(count) => self.received = buffer[..count].to_vec(),
                Err(error) => self.note(&error),
            }
        }
        self.is_connecting =
            self.is_connecting && self.received.is_empty() && !self.peer_closed && self.stream.peer_addr().is_err();
    }

    fn note(&mut self, error: &io::Error) {
        self.error.get_or_insert(match error.kind() {
            ErrorKind::WouldBlock => return,
            ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => SocketError::ConnectionReset,
            ErrorKind::TimedOut => SocketError::TimedOut,
            _ => SocketError::ConnectionRefused,
        });
    }
}
