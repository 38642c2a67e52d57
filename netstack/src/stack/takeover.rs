//! Lets a new version of a program take over the ports of the old one, without refusing or resetting a connection.
//!
//! During a takeover every socket belongs to a [`Party`]. The sockets of different parties don't conflict, so both
//! versions can listen on one address, and the [`Stage`] selects the party that gets new connections. Whenever the
//! selection changes, connections that haven't been accepted yet move to the selected listener. They keep the options
//! that they inherited in their handshake.
//!
//! A takeover is not part of an image, so it must end before the stack is frozen.

use std::net::SocketAddr;

use super::socket::{Kind, Party, Socket};
use super::{Flow, Stack};
use crate::tcp::listener::{BACKLOG_MAX, Listener};
use crate::tuple::Tuple;
use crate::{Instant, SocketId, State};

/// The progress of a takeover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// The old version gets new connections, unless they are held.
    Trial,
    /// The new version gets new connections, on the addresses on which it listens.
    Switched,
}

impl Stack {
    /// Begins a takeover. All existing sockets belong to [`Party::Old`], and new ones to [`Party::Neutral`] until
    /// [`Stack::set_party`] assigns them.
    ///
    /// With `hold`, the old version gets no more connections. The stack completes their handshakes and queues them until
    /// [`Stack::switch_over`], also after the old version has closed its listeners.
    pub fn begin_takeover(&mut self, hold: bool) {
        self.takeover = Some(Stage::Trial);
        self.assign_all(Party::Old);
        if hold {
            self.listener_slots().into_iter().for_each(|slot| self.add_holder(slot));
            self.redistribute();
        }
    }

    /// Assigns a socket to a party. Has no effect outside a takeover.
    pub fn set_party(&mut self, id: SocketId, party: Party) {
        if self.takeover.is_some()
            && let Some(socket) = self.socket_mut(id)
        {
            socket.party = party;
            if socket.listener_mut().is_some() {
                self.redistribute();
            }
        }
    }

    /// The party of a socket. An accepted connection has that of its listener.
    #[must_use]
    pub fn party(&self, id: SocketId) -> Party {
        self.socket(id).map_or(Party::Neutral, |socket| socket.party)
    }

    /// The addresses on which a party listens.
    pub fn listening(&self, party: Party) -> impl Iterator<Item = SocketAddr> + '_ {
        let listens = move |socket: &&Socket| socket.party == party && matches!(socket.kind, Kind::Listener(_));
        self.sockets.iter().map(|(_, socket)| socket).filter(listens).filter_map(|socket| socket.bound)
    }

    /// Sends waiting and future connections to the new version. If it closes a listener, they go to the old one again.
    pub fn switch_over(&mut self) {
        if let Some(stage) = &mut self.takeover {
            *stage = Stage::Switched;
            self.redistribute();
        }
    }

    /// Ends the takeover, after one of the versions has closed its sockets. Held connections for which no version
    /// listens are reset.
    pub fn end_takeover(&mut self, now: Instant) {
        self.switch_over();
        let is_holder = |socket: &Socket| socket.party == Party::Neutral && matches!(socket.kind, Kind::Listener(_));
        if self.takeover.is_some() {
            let holders: Vec<_> = self.sockets.iter().filter(|(_, it)| is_holder(it)).map(|(_, it)| it.id).collect();
            holders.into_iter().for_each(|id| self.tcp_close(now, id));
        }
        self.takeover = None;
        self.assign_all(Party::Neutral);
    }

    /// The parties whose listeners may get the connection `tuple`, in order of preference.
    pub(super) fn parties_for(&self, tuple: &Tuple) -> &'static [Party] {
        let Some(stage) = self.takeover else { return &[Party::Neutral] };
        let reversed = Tuple {
            local: tuple.remote,
            local_port: tuple.remote_port,
            remote: tuple.local,
            remote_port: tuple.local_port,
        };
        let client = match self.flows.get(&reversed) {
            Some(&Flow::Socket(slot)) => self.sockets.get(slot).map_or(Party::Neutral, |socket| socket.party),
            _ => Party::Neutral,
        };
        match (client, stage) {
            (Party::New, _) => &[Party::New],
            (Party::Old, Stage::Trial) => &[Party::Old, Party::Neutral],
            (Party::Old, Stage::Switched) => &[Party::Old, Party::New, Party::Neutral],
            (Party::Neutral, Stage::Trial) => &[Party::Neutral, Party::Old],
            (Party::Neutral, Stage::Switched) => &[Party::New, Party::Neutral, Party::Old],
        }
    }

    /// Moves every unaccepted connection to the party that would get it now.
    pub(super) fn redistribute(&mut self) {
        if self.takeover.is_some() {
            self.listener_slots().into_iter().for_each(|slot| self.pass_on(slot));
        }
    }

    /// Passes the unaccepted connections of a closing listener to other listeners, where there are any.
    pub(super) fn bequeath(&mut self, slot: u32) {
        if self.takeover.is_none() {
            return;
        }
        // Without its address, the listener matches no connection.
        let Some(bound) = self.sockets.get_mut(slot).and_then(|socket| socket.bound.take()) else { return };
        self.share_cookies(slot, bound.port());
        self.pass_on(slot);
        if let Some(socket) = self.sockets.get_mut(slot) {
            socket.bound = Some(bound);
        }
    }

    fn pass_on(&mut self, from: u32) {
        let Some(Socket { kind: Kind::Listener(listener), bound, .. }) = self.sockets.get(from) else { return };
        let (queue, port) = (listener.queue.clone(), bound.map(|bound| bound.port()));
        if let Some(port) = port {
            self.share_cookies(from, port);
        }
        let mut kept = std::collections::VecDeque::new();
        for waiting in queue {
            let connection = self.sockets.get(waiting).and_then(Socket::connection);
            let connection = connection.filter(|connection| connection.state != State::Closed);
            let Some((to, party)) = connection.and_then(|connection| self.heir(from, &connection.tuple)) else {
                kept.push_back(waiting);
                continue;
            };
            if let Some(socket) = self.sockets.get_mut(waiting) {
                (socket.waits_at, socket.party) = (Some(to), party);
            }
            self.with_listener(to, |listener| listener.queue.push_back(waiting));
            self.note_change(to);
            self.note_change(from);
        }
        self.with_listener(from, |listener| listener.queue = kept);
        let half_open = self.half_open.iter().filter(|(_, entry)| entry.listener == from);
        let moved: Vec<_> =
            half_open.filter_map(|(index, entry)| Some((index, self.heir(from, &entry.tuple)?.0))).collect();
        for (index, to) in moved {
            if let Some(entry) = self.half_open.get_mut(index) {
                entry.listener = to;
            }
            self.with_listener(from, |listener| listener.half_open = listener.half_open.saturating_sub(1));
            self.with_listener(to, |listener| listener.half_open += 1);
        }
    }

    /// The listener that should have a connection that waits at `from`, unless it is in the right place.
    fn heir(&self, from: u32, tuple: &Tuple) -> Option<(u32, Party)> {
        let to = self.listener_for(tuple)?;
        let (holder, party) = (self.sockets.get(from)?, self.sockets.get(to)?.party);
        (party != holder.party || holder.bound.is_none()).then_some((to, party))
    }

    /// Makes all listeners on `port` accept the SYN cookies that the one in `slot` has sent.
    fn share_cookies(&mut self, slot: u32, port: u16) {
        let sent_at = self.with_listener(slot, |listener| listener.cookie_sent_at).flatten();
        for other in self.ports.owners(port).to_vec() {
            self.with_listener(other, |listener| listener.cookie_sent_at = listener.cookie_sent_at.max(sent_at));
        }
    }

    /// Adds a neutral listener on the address of the one in `slot`.
    fn add_holder(&mut self, slot: u32) {
        let Some(Socket { bound: Some(bound), options, policy, .. }) = self.sockets.get(slot) else { return };
        let (bound, options, policy) = (*bound, options.clone(), policy.clone());
        let holder = self.insert_socket(options);
        if let Some(socket) = self.sockets.get_mut(holder) {
            (socket.bound, socket.kind) = (Some(bound), Kind::Listener(Listener::new(BACKLOG_MAX)));
            socket.policy = policy;
        }
        self.ports.add_owner(bound.port(), holder);
    }

    fn assign_all(&mut self, party: Party) {
        for slot in self.sockets.iter().map(|(slot, _)| slot).collect::<Vec<_>>() {
            if let Some(socket) = self.sockets.get_mut(slot) {
                socket.party = party;
            }
        }
    }

    fn listener_slots(&self) -> Vec<u32> {
        let listeners = self.sockets.iter().filter(|(_, socket)| matches!(socket.kind, Kind::Listener(_)));
        listeners.map(|(slot, _)| slot).collect()
    }

    pub(super) fn with_listener<T>(&mut self, slot: u32, act: impl FnOnce(&mut Listener) -> T) -> Option<T> {
        self.sockets.get_mut(slot).and_then(Socket::listener_mut).map(act)
    }
}
