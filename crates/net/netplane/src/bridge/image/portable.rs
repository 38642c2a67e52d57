//! Converts between images and [`ProgramSocket`]s, in which the bridge's and the stack's parts of a socket are one.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use netstack::portable::{Buffered, Connection, Endpoint};
use netstack::{Instant, SocketError, SocketId, Stack, State, TcpOptions};

use super::{BridgeImage, Ended, PhaseImage, SocketImage, SocketKey};
use crate::bridge::errno;
use crate::bridge::options::kernel_options::SocketOptions;

/// A socket that a program holds.
#[derive(Debug)]
pub(crate) struct ProgramSocket {
    pub key: SocketKey,
    /// A second key under which processes hold it.
    pub alias: Option<SocketKey>,
    pub options: Arc<SocketOptions>,
    pub endpoint: Endpoint,
    pub connect: Connect,
    pub is_read_shut: bool,
}

/// The progress of connect(2), as the program sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Connect {
    /// No call awaits its result.
    Reported,
    /// The next call, which may be a restarted one, returns the result.
    Pending,
    /// As `Pending`, and the handshake has failed.
    Failed,
}

/// The error of a connection for this errno.
pub(crate) fn socket_error(number: i32) -> Option<SocketError> {
    use SocketError::{BrokenPipe, ConnectionRefused, ConnectionReset, HostUnreachable, NetworkUnreachable, TimedOut};
    let mut errors = [BrokenPipe, ConnectionRefused, HostUnreachable, NetworkUnreachable, TimedOut].into_iter();
    (number != 0).then(|| errors.find(|error| errno(*error) == number).unwrap_or(ConnectionReset))
}

impl BridgeImage {
    /// An image with these sockets, which omits the `precopied` ones.
    pub(crate) fn set_sockets(&mut self, sockets: Vec<SocketImage>, precopied: Vec<SocketKey>) {
        let last = sockets.iter().map(|socket| &socket.key).chain(&precopied).max();
        self.next_key = last.map_or(self.next_key, |key| key.0 + 1);
        (self.sockets, self.precopied) = (sockets, precopied);
    }

    pub(crate) fn omitted(&self) -> &[SocketKey] {
        &self.precopied
    }

    pub(crate) fn take_sockets(&mut self) -> Vec<SocketImage> {
        std::mem::take(&mut self.sockets)
    }
}

impl SocketImage {
    /// The stack's part of the socket.
    pub(crate) fn id(&self) -> Option<SocketId> {
        self.phase.ids().next()
    }

    /// Adds the stack's part of a socket to `stack`, and returns the bridge's.
    pub(crate) fn import(socket: ProgramSocket, stack: &mut Stack, now: Instant) -> SocketImage {
        let ProgramSocket { key, alias: _, options, mut endpoint, connect, is_read_shut } = socket;
        let (mut unread, mut gone, mut shut_write) = (Buffered::default(), None, false);
        if let Endpoint::Connection(connection) = &mut endpoint {
            // The bridge passes no more data to such sockets.
            if is_read_shut || connection.state == State::Closed {
                unread = std::mem::take(&mut connection.unread);
            }
            gone = (connection.state == State::Closed).then_some((connection.remote, connection.error));
            shut_write = connection.is_write_shut();
        }
        let mut id = || {
            let id = stack.import(now, &options.tcp, &endpoint);
            stack.tcp_set_policy(id, options.other.policy());
            id
        };
        let phase = match &endpoint {
            Endpoint::Listener(..) => PhaseImage::Listening { id: id(), returned: Vec::new() },
            Endpoint::Connection(Connection { state: State::SynSent, .. }) => {
                PhaseImage::Connecting { id: id(), filled: true }
            }
            Endpoint::Connection(Connection { state: State::Closed, local, error, has_received_fin, .. }) => {
                let ended = match connect {
                    Connect::Failed => Ended::Failed,
                    _ if *has_received_fin && error.is_none() => Ended::Finished,
                    _ => Ended::Broken,
                };
                let error_pending = error.is_some_and(|error| error != SocketError::BrokenPipe);
                PhaseImage::Gone { local: Some(*local), ended, error_pending }
            }
            Endpoint::Connection(_) => PhaseImage::Connected {
                id: id(),
                reported: connect == Connect::Reported,
                end_passed: false,
                finished: shut_write,
            },
            _ => PhaseImage::Idle { id: id() },
        };
        SocketImage {
            key,
            family: options.family,
            phase,
            options: options.other.clone(),
            undelivered: None,
            error: gone.and_then(|(_, error)| error).map(errno),
            kept: gone.map(|_| Box::new(options.tcp.clone())),
            bound: matches!(endpoint, Endpoint::Listener(..) | Endpoint::Idle(Some(_))),
            shut_write,
            shut_read: is_read_shut,
            former_port: 0,
            former_peer: gone.map(|(peer, _)| peer),
            path_mtu: None,
            unread: unread.bytes,
            written: Vec::new(),
            unread_mark: unread.urgent,
            written_mark: None,
            native: None,
            omitted: Default::default(),
        }
    }

    /// Joins the socket with its part in the stack, which `in_stack` exports. `None` if the two don't fit.
    pub(crate) fn export(
        self,
        mut in_stack: impl FnMut(SocketId) -> Option<(TcpOptions, Endpoint)>,
    ) -> Option<ProgramSocket> {
        let (tcp, mut endpoint) = match self.phase {
            PhaseImage::Gone { local, ended, error_pending } => {
                (self.kept.as_deref().cloned().unwrap_or_default(), self.terminated(local, ended, error_pending))
            }
            _ => in_stack(self.id()?)?,
        };
        let is_restarted = |number| self.undelivered.is_some_and(|call| call.number == number && call.result.is_ok());
        let mut connect = if is_restarted(libc::SYS_connect) { Connect::Pending } else { Connect::Reported };
        match (&self.phase, &mut endpoint) {
            (PhaseImage::Listening { returned, .. }, Endpoint::Listener(_, _, queue)) => {
                for id in returned.iter().rev() {
                    let (_, Endpoint::Connection(connection)) = in_stack(*id)? else { return None };
                    queue.insert(0, connection);
                }
            }
            (phase, Endpoint::Connection(connection)) => {
                connect = match (phase, connection.state) {
                    (PhaseImage::Gone { ended: Ended::Failed, .. } | PhaseImage::Connecting { .. }, State::Closed) => {
                        Connect::Failed
                    }
                    (PhaseImage::Connecting { .. } | PhaseImage::Connected { reported: false, .. }, _) => {
                        Connect::Pending
                    }
                    _ => connect,
                };
                self.add_pair(connection);
            }
            (_, Endpoint::Idle(bound)) if is_restarted(libc::SYS_bind) => *bound = None,
            _ => {}
        }
        let options = Arc::new(SocketOptions { family: self.family, tcp, other: self.options });
        let alias = self.native.map(|native| native.key);
        Some(ProgramSocket { key: self.key, alias, options, endpoint, connect, is_read_shut: self.shut_read })
    }

    /// Adds the data and the EOF that wait in the socket pair.
    fn add_pair(&self, connection: &mut Connection) {
        if !self.unread.is_empty() {
            let later = std::mem::take(&mut connection.unread);
            connection.unread.append(&self.unread, self.unread_mark);
            connection.unread.append(&later.bytes, later.urgent);
        }
        if connection.state != State::Closed {
            connection.written.append(&self.written, self.written_mark);
        }
        connection.state = match connection.state {
            State::Established if self.shut_write => State::FinWait1,
            State::CloseWait if self.shut_write => State::LastAck,
            state => state,
        };
    }

    fn terminated(&self, local: Option<SocketAddr>, ended: Ended, error_pending: bool) -> Endpoint {
        if ended == Ended::NotConnected {
            return Endpoint::Idle(local.filter(|_| self.bound));
        }
        // No packet is sent, so any addresses can replace those that the bridge has forgotten.
        let any = |port| SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port);
        let known = local.filter(|local| local.port() != 0 && !local.ip().is_unspecified());
        let local = known.unwrap_or(any(self.former_port.max(1)));
        let remote = self.former_peer.filter(|_| known.is_some()).unwrap_or((local.ip(), 2).into());
        let mut connection = Connection::new(local, remote, State::Closed);
        let is_pending = error_pending || self.native.is_some() || self.error == Some(libc::EPIPE);
        connection.error = self.error.filter(|_| is_pending).and_then(socket_error);
        connection.has_received_fin = matches!(ended, Ended::Shut | Ended::Finished) || self.error == Some(libc::EPIPE);
        Endpoint::Connection(connection)
    }
}
