//! The stack's internal representation of a socket.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::tcp::connection::Connection;
use crate::tcp::listener::Listener;
use crate::tuple::Tuple;
use crate::{Policy, SocketError, SocketId, TcpOptions};

/// A socket.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Socket {
    pub(crate) id: SocketId,
    /// The address from `bind` or `listen`; `None` for accepted and auto-bound connections.
    pub(crate) bound: Option<SocketAddr>,
    pub(crate) options: TcpOptions,
    /// `None` is the default, which nearly all sockets have.
    #[serde(default)]
    pub(crate) policy: Option<Box<Policy>>,
    pub(crate) error: Option<SocketError>,
    pub(crate) kind: Kind,
    /// The socket is in the stack's `ready` queue.
    pub(crate) ready: bool,
    /// The socket is in the stack's `changed` queue.
    pub(crate) changed: bool,
    /// The slot of the listener whose accept queue holds this socket.
    pub(crate) waits_at: Option<u32>,
    /// The socket is included in its local port's connection count.
    pub(crate) counted: bool,
    #[serde(skip)]
    pub(crate) party: Party,
}

/// The owner of a socket during a takeover; see [`crate::Stack::begin_takeover`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Party {
    /// Neither version of the program. Only the stack may listen as this party, to hold connections.
    #[default]
    Neutral,
    /// The old version. Its loopback connections prefer its own listeners.
    Old,
    /// The new version. Its loopback connections reach only its own listeners.
    New,
}

/// A socket's current role.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Kind {
    /// Neither listening nor connected.
    Idle,
    Listener(Listener),
    Connection(Box<Connection>),
    /// The placeholder of a connection that a shard serves.
    #[serde(skip)]
    Delegated(Tuple),
}

impl Socket {
    pub(crate) fn new(id: SocketId, options: TcpOptions) -> Self {
        Socket {
            id,
            bound: None,
            options,
            policy: None,
            error: None,
            kind: Kind::Idle,
            ready: false,
            changed: false,
            waits_at: None,
            counted: false,
            party: Party::Neutral,
        }
    }

    pub(crate) fn policy(&self) -> Policy {
        self.policy.as_deref().copied().unwrap_or_default()
    }

    pub(crate) fn connection(&self) -> Option<&Connection> {
        match &self.kind {
            Kind::Connection(connection) => Some(connection),
            _ => None,
        }
    }

    /// The 4-tuple of the socket's connection, even if that is delegated.
    pub(crate) fn tuple(&self) -> Option<Tuple> {
        match &self.kind {
            Kind::Connection(connection) => Some(connection.tuple),
            Kind::Delegated(tuple) => Some(*tuple),
            Kind::Idle | Kind::Listener(_) => None,
        }
    }

    pub(crate) fn listener_mut(&mut self) -> Option<&mut Listener> {
        match &mut self.kind {
            Kind::Listener(listener) => Some(listener),
            _ => None,
        }
    }
}
