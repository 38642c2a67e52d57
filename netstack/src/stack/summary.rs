//! The few facts about an idle connection that a thaw needs.
//!
//! A target extracts them during pre-copy, when it also validates the connection. The thaw then needn't load the
//! connection itself, which is many cache lines long.

use super::socket::Socket;
use crate::slab::Slab;
use crate::tuple::Tuple;
use crate::{Instant, Reuse, SocketId, State};

/// A connection's entries in the lookup tables and timer queues.
#[derive(Clone, Copy, Debug)]
pub(super) struct Summary {
    pub id: SocketId,
    pub bound_port: Option<u16>,
    pub tuple: Tuple,
    pub is_open: bool,
    pub counted: bool,
    pub reuse: Reuse,
    pub deadline: Option<Instant>,
    /// The time of the last activity, if it is idle.
    pub idle_since: Option<Instant>,
}

impl Summary {
    /// Returns `None` unless the socket is a connection.
    pub fn of(socket: &Socket) -> Option<Summary> {
        let connection = socket.connection()?;
        Some(Summary {
            id: socket.id,
            bound_port: socket.bound.map(|bound| bound.port()),
            tuple: connection.tuple,
            is_open: connection.state != State::Closed,
            counted: socket.counted,
            reuse: socket.options.reuse(),
            deadline: connection.next_timeout(),
            idle_since: connection.idle_since(),
        })
    }
}

/// The summaries of the valid, idle connections among the pre-copied sockets, by slot.
#[derive(Clone, Debug, Default)]
pub(super) struct Summaries(Vec<Option<Summary>>);

impl Summaries {
    /// Replaces the summary of a socket's slot, if that is among the first `slots`.
    pub fn set(&mut self, socket: &Socket, slots: usize) {
        self.0.resize(slots.min(socket.id.index() as usize + 1).max(self.0.len()), None);
        if let Some(entry) = self.0.get_mut(socket.id.index() as usize) {
            let is_valid = socket.options.is_consistent()
                && socket.connection().is_some_and(|connection| connection.is_consistent() && connection.is_idle());
            *entry = if is_valid { Summary::of(socket) } else { None };
        }
    }

    /// The summary of a slot whose socket is still the pre-copied one.
    pub fn get(&self, sockets: &Slab<Socket>, slot: u32) -> Option<&Summary> {
        self.0.get(slot as usize)?.as_ref().filter(|summary| sockets.precopied(slot) == Some(summary.id.generation()))
    }
}
