//! A worker's part of the bridge: copies data between its shard of the stack and the pairs of its connections.
//!
//! Everything else is left to the bridge. The shard *releases* a connection as soon as it needs more than that.

use std::collections::VecDeque;
use std::os::fd::AsFd;

use api::sockets::SocketKey;
use netstack::{Instant, MemoryBudget, RxPacket, SocketId, State};
use rustc_hash::FxHashMap;
use sys::fd::epoll::{Epoll, Interest};

use super::delegation::{Delegated, Returned};
use super::stream::{StreamState, move_bytes};
use crate::bridge::socket::zero_copy::ZeroCopySender;
use crate::bridge::socket::{Connected, End};
use crate::stack::Stack;

/// See the module documentation.
pub(crate) struct Shard {
    stack: Stack,
    budget: MemoryBudget,
    epoll: Epoll,
    connections: FxHashMap<SocketKey, Adopted>,
    by_id: FxHashMap<SocketId, SocketKey>,
    /// Connections that need service.
    queue: VecDeque<SocketKey>,
    /// Connections whose pairs hold zero-copy pages.
    zero_copy_sockets: Vec<SocketKey>,
    released: Vec<Returned>,
}

struct Adopted {
    id: SocketId,
    end: End,
    connected: Connected,
    allows_zero_copy: bool,
    is_queued: bool,
}

impl Shard {
    /// Creates a shard that adds our ends of the pairs to `epoll`, with their keys as tokens.
    pub(crate) fn new(stack: netstack::Stack, epoll: Epoll) -> Shard {
        let (connections, by_id, queue, zero_copy_sockets, released) = Default::default();
        Shard {
            budget: stack.memory_budget().clone(),
            stack: Stack::here(stack),
            epoll,
            connections,
            by_id,
            queue,
            zero_copy_sockets,
            released,
        }
    }

    pub(crate) fn epoll(&self) -> &Epoll {
        &self.epoll
    }

    pub(crate) fn stack(&mut self) -> &mut netstack::Stack {
        self.stack.as_here().expect("a shard's stack is local")
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.connections.is_empty()
    }

    pub(crate) fn adopt(&mut self, now: Instant, delegated: Delegated) {
        let Delegated { key, connection, end, connected, allows_zero_copy } = delegated;
        let (id, end) = (self.stack().adopt(now, connection), end.attach());
        let watched = crate::bridge::watch(&self.epoll, key, end.fd.as_fd());
        self.by_id.insert(id, key);
        self.connections.insert(key, Adopted { id, end, connected, allows_zero_copy, is_queued: false });
        if watched.is_err() {
            self.release(key);
        }
    }

    /// Records an epoll event on our end of a pair.
    pub(crate) fn handle_event(&mut self, key: SocketKey, ready: Interest) {
        if let Some(connection) = self.connections.get_mut(&key) {
            connection.end.note(ready);
            self.enqueue(key);
        }
    }

    /// Like [`crate::bridge::Bridge::handle_packet`].
    pub(crate) fn handle_packet(&mut self, now: Instant, packet: RxPacket<'_>, zero_copy: &ZeroCopySender) {
        let Shard { stack, budget, epoll, connections, by_id, zero_copy_sockets, .. } = self;
        stack.handle_packet_with(now, packet, &mut |id, parts| {
            let Some((key, connection)) = by_id.get(&id).and_then(|key| Some((*key, connections.get_mut(key)?))) else {
                return 0;
            };
            connection.end.uses = 1;
            let zero_copy = connection.allows_zero_copy.then_some((zero_copy, &mut *zero_copy_sockets));
            let before = connection.end.written;
            let count = connection.end.deliver(epoll, key, parts, packet.data.len(), zero_copy);
            connection.end.note_pushed(now, before, budget);
            count
        });
    }

    /// Like [`crate::bridge::Bridge::reclaim_slots`].
    pub(crate) fn reclaim_slots(&mut self) {
        let has_slots = |key: &SocketKey| self.connections.get_mut(key).is_some_and(|it| it.end.reclaim_slots());
        self.zero_copy_sockets.retain(has_slots);
    }

    /// Whether a connection needs service.
    pub(crate) fn has_work(&mut self) -> bool {
        while let Some(id) = self.stack.poll_changed() {
            if let Some(&key) = self.by_id.get(&id) {
                self.enqueue(key);
            }
        }
        !self.queue.is_empty()
    }

    /// Serves one connection, and returns the number of bytes read from its pair; `None` if none needs service.
    pub(crate) fn serve_next(&mut self, now: Instant) -> Option<usize> {
        let key = self.has_work().then(|| self.queue.pop_front())??;
        let Some(Adopted { id, end, connected, is_queued, .. }) = self.connections.get_mut(&key) else {
            return Some(0);
        };
        (*is_queued, end.uses) = (false, 1);
        let verdict = move_bytes(&mut self.stack, now, *id, end, connected, false, false);
        end.watch_for_room(&self.epoll, key);
        let pulled = std::mem::take(&mut end.pulled);
        let is_closing = end.read_hung_up || self.stack.status(*id).state != State::Established;
        if verdict != StreamState::Open || is_closing || end.from_program.needs_resize() {
            self.release_with(key, verdict);
        }
        Some(pulled)
    }

    /// Releases a connection, unless that has happened already.
    pub(crate) fn release(&mut self, key: SocketKey) {
        self.release_with(key, StreamState::Open);
    }

    pub(crate) fn release_some(&mut self, count: usize) {
        let keys: Vec<SocketKey> = self.connections.keys().copied().take(count).collect();
        keys.into_iter().for_each(|key| self.release(key));
    }

    /// Releases the connections that haven't been used since the last call.
    pub(crate) fn release_idle(&mut self) {
        let idle =
            self.connections.iter_mut().filter_map(|(key, it)| (std::mem::take(&mut it.end.uses) == 0).then_some(*key));
        idle.collect::<Vec<_>>().into_iter().for_each(|key| self.release(key));
    }

    /// The connections that were released since the last call.
    pub(crate) fn take_released(&mut self) -> Vec<Returned> {
        std::mem::take(&mut self.released)
    }

    fn release_with(&mut self, key: SocketKey, verdict: StreamState) {
        let Some(Adopted { id, end, connected, allows_zero_copy, .. }) = self.connections.remove(&key) else { return };
        self.by_id.remove(&id);
        if let Some(connection) = self.stack().release(id) {
            let delegated = Delegated { key, connection, end: end.detach(&self.epoll), connected, allows_zero_copy };
            self.released.push(Returned { delegated, verdict });
        }
    }

    fn enqueue(&mut self, key: SocketKey) {
        if let Some(connection) = self.connections.get_mut(&key)
            && !std::mem::replace(&mut connection.is_queued, true)
        {
            self.queue.push_back(key);
        }
    }
}
