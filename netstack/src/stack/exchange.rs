//! Builds a stack from [portable] sockets, and reads them from an image.

use super::socket::{Kind, Socket};
use super::{Flow, SocketCopy, Stack, StackImage};
use crate::Direction;
use crate::fragments::Fragments;
use crate::tcp::connection::{Connection, Parameters, mss_of, path_mtu};
use crate::tcp::half_open::HalfOpen;
use crate::tcp::listener::Listener;
use crate::tcp::portable::{self, Endpoint};
use crate::tcp::time_wait::{self, TimeWait};
use crate::tcp::{Env, MSS_MIN};
use crate::{Instant, SocketId, State, TcpOptions};

impl Stack {
    /// Adds a socket of a program, without checking its address for conflicts.
    pub fn import(&mut self, now: Instant, options: &TcpOptions, endpoint: &Endpoint) -> SocketId {
        let now = self.clock.enter(now);
        let slot = self.insert_socket(options.clone());
        let (bound, kind) = match endpoint {
            Endpoint::Connection(connection) => return self.import_connection(now, slot, connection, None),
            Endpoint::Idle(bound) => (*bound, Kind::Idle),
            Endpoint::Listener(address, backlog, waiting) => {
                let queue = waiting.iter().map(|connection| {
                    let child = self.insert_socket(options.clone());
                    self.import_connection(now, child, connection, Some(slot)).index()
                });
                (
                    Some(*address),
                    Kind::Listener(Listener { backlog: *backlog, queue: queue.collect(), ..Listener::default() }),
                )
            }
        };
        bound.into_iter().for_each(|bound| self.ports.add_owner(bound.port(), slot));
        let socket = self.sockets.get_mut(slot).expect("it was just inserted");
        (socket.bound, socket.kind) = (bound, kind);
        socket.id
    }

    fn import_connection(
        &mut self,
        now: Instant,
        slot: u32,
        from: &portable::Connection,
        listener: Option<u32>,
    ) -> SocketId {
        let tuple = from.tuple();
        let fresh = Parameters {
            tuple,
            iss: self.keys.initial_sequence(&tuple, now),
            timestamp_offset: self.keys.timestamp_offset(&tuple),
            flow_label: self.keys.flow_label(&tuple),
            looped: self.is_looped(tuple.remote),
        };
        let socket = self.sockets.get_mut(slot).expect("the caller has inserted it");
        let connection = Connection::import(
            &Env { now, config: &self.config, is_lean: self.is_lean, options: &socket.options },
            from,
            fresh,
        );
        let (id, has_work) = (socket.id, !connection.is_idle() || from.owes_ack);
        socket.kind = Kind::Connection(Box::new(connection));
        (socket.waits_at, socket.error, socket.counted) = (listener, from.error, from.state != State::Closed);
        if socket.counted {
            self.ports.add_connection(from.local, socket.options.reuse());
            self.flows.insert(tuple, Flow::Socket(slot));
        }
        if has_work {
            self.touch(slot);
            self.note_change(slot);
        }
        self.watch_timers(slot);
        id
    }

    /// Adds a connection that is half-open or that its program has closed, unless another has its addresses. Import the listeners first.
    pub fn import_unowned(&mut self, driver_now: Instant, from: &portable::Connection) {
        let (now, tuple) = (self.clock.enter(driver_now), from.tuple());
        let (timestamp_recent, timestamp_offset) = from.timestamps_at(now);
        let (snd_scale, rcv_scale) = from.scales.unwrap_or_default();
        match from.state {
            State::SynReceived => self.add_half_open(HalfOpen {
                tuple,
                listener: 0,
                iss: from.snd_una.wrapping_sub(1),
                irs: from.rcv_nxt.wrapping_sub(1),
                agreed: from.agreed(),
                peer_mss: from.mss.max(MSS_MIN),
                own_mss: mss_of(path_mtu(&self.config, self.is_looped(tuple.remote)), tuple.remote),
                snd_scale,
                rcv_scale,
                offered: u16::try_from(from.rcv_wnd).unwrap_or(u16::MAX),
                timestamp_offset,
                timestamp_recent,
                timestamp_recent_at: now,
                timeouts: 0,
                created_at: now,
                sent_at: now,
                acked: false,
                replied_at: None,
            }),
            State::TimeWait => self.add_time_wait(TimeWait {
                tuple,
                snd_nxt: from.snd_una,
                rcv_nxt: from.rcv_nxt,
                window: u16::try_from(from.rcv_wnd >> rcv_scale).unwrap_or(u16::MAX),
                rcv_wnd: from.rcv_wnd,
                timestamps: from.timestamps.is_some(),
                timestamp_offset,
                timestamp_recent,
                timestamp_recent_at: now,
                acked_at: None,
                ends_at: now + time_wait::DURATION,
                reuse_address: true,
                reuse_port: true,
            }),
            _ if self.flows.contains_key(&tuple) => {}
            _ => {
                let slot =
                    self.insert_socket(TcpOptions { reuse_address: true, reuse_port: true, ..TcpOptions::default() });
                let id = self.import_connection(now, slot, from, None);
                self.tcp_close(driver_now, id);
            }
        }
    }

    /// Makes all listeners accept this stack's SYN cookies, of which the last was sent at [this time](Stack::own_time).
    pub fn expect_cookies(&mut self, sent_at: Instant) {
        let listeners = self.sockets.iter().filter(|(_, socket)| matches!(socket.kind, Kind::Listener(_)));
        for slot in Vec::from_iter(listeners.map(|(slot, _)| slot)) {
            self.with_listener(slot, |listener| listener.cookie_sent_at = Some(sent_at));
        }
    }

    /// Removes a socket without notifying its peer.
    pub fn discard(&mut self, id: SocketId) {
        if self.socket(id).is_some() {
            self.free(id.index());
        }
    }

    /// An empty stack with the same configuration, secrets and clock.
    #[must_use]
    pub fn sibling(&self) -> Stack {
        Stack::with_keys(self.config.clone(), self.keys.clone(), self.clock.clone())
    }

    /// Copies everything but the sockets from a [sibling](Stack::sibling). This stack's connections take precedence.
    pub fn copy_unowned(&mut self, sibling: &Stack) {
        sibling.half_open.iter().for_each(|(_, entry)| self.add_half_open(entry.clone()));
        sibling.time_wait.iter().for_each(|(_, entry)| self.add_time_wait(entry.clone()));
        self.fragments = Fragments::thaw(sibling.fragments.freeze());
        (self.replies, self.foreign) = (sibling.replies.clone(), sibling.foreign.clone());
    }

    fn add_half_open(&mut self, entry: HalfOpen) {
        let (tuple, deadline) = (entry.tuple, entry.deadline());
        let Some(listener) = self.listener_for(&tuple).filter(|_| !self.flows.contains_key(&tuple)) else { return };
        if let Some(listener) = self.sockets.get_mut(listener).and_then(Socket::listener_mut) {
            listener.half_open += 1;
        }
        let index = self.half_open.insert(|_, _| HalfOpen { listener, ..entry });
        self.flows.insert(tuple, Flow::HalfOpen(index));
        self.half_open_timers.at_latest(index, deadline);
    }

    pub(super) fn add_time_wait(&mut self, entry: TimeWait) {
        let (tuple, ends_at) = (entry.tuple, entry.ends_at);
        if !self.flows.contains_key(&tuple) && self.time_wait.len() < self.config.time_wait_limit.max(1) {
            self.ports.add_connection(tuple.local_address(), entry.reuse());
            let index = self.time_wait.insert(|_, _| entry);
            self.flows.insert(tuple, Flow::TimeWait(index));
            self.time_wait_timers.at_latest(index, ends_at);
        }
    }

    /// The time on the stack's own clock, for [`SocketCopy::export`].
    #[must_use]
    pub fn own_time(&self, now: Instant) -> Instant {
        self.clock.peek(now)
    }
}

impl Socket {
    fn export(&self, now: Instant) -> Option<portable::Connection> {
        let connection = self.connection().filter(|connection| connection.is_consistent())?;
        Some(portable::Connection { error: self.error, ..connection.export(now) })
    }
}

impl SocketCopy {
    /// The socket as of [this time](Stack::own_time). `None` if the copy is corrupt.
    #[must_use]
    pub fn export(&self, at: Instant) -> Option<(TcpOptions, Endpoint)> {
        Some((self.0.options.clone(), Endpoint::Connection(self.0.export(at)?)))
    }
}

impl StackImage {
    /// A socket of a program. `None` if it is missing or corrupt.
    #[must_use]
    pub fn export(&self, id: SocketId) -> Option<(TcpOptions, Endpoint)> {
        let socket = self.sockets.get(id.index()).filter(|socket| socket.id == id)?;
        let endpoint = match &socket.kind {
            Kind::Idle => Endpoint::Idle(socket.bound),
            Kind::Listener(listener) => {
                let queue = listener.queue.iter().map(|slot| self.sockets.get(*slot)?.export(self.frozen_at));
                Endpoint::Listener(socket.bound?, listener.backlog, queue.collect::<Option<_>>()?)
            }
            Kind::Connection(_) | Kind::Delegated(_) => Endpoint::Connection(socket.export(self.frozen_at)?),
        };
        Some((socket.options.clone(), endpoint))
    }

    /// [Exports](StackImage::export) a socket for the last time, which saves copying its send queue.
    pub fn take(&mut self, id: SocketId) -> Option<(TcpOptions, Endpoint)> {
        let socket = self.sockets.get_mut(id.index()).filter(|socket| socket.id == id)?;
        if !socket.connection().is_some_and(Connection::is_consistent) {
            return self.export(id);
        }
        let bytes = socket.ring_mut(Direction::Send)?.take_content().into_vec();
        let mut connection = socket.connection()?.export(self.frozen_at);
        (connection.error, connection.written.bytes, connection.written.omitted) = (socket.error, bytes, 0);
        Some((socket.options.clone(), Endpoint::Connection(connection)))
    }

    /// The connections that their programs have closed, except those in TIME-WAIT.
    pub fn export_orphans(&self) -> impl Iterator<Item = portable::Connection> {
        let is_orphan = |socket: &&Socket| socket.connection().is_some_and(|connection| connection.orphan);
        self.sockets
            .iter()
            .map(|(_, socket)| socket)
            .filter(is_orphan)
            .filter_map(|socket| socket.export(self.frozen_at))
    }

    /// When a listener last sent a SYN cookie, on the [stack's own clock](Stack::own_time).
    #[must_use]
    pub fn last_cookie(&self) -> Option<Instant> {
        let sent_at = |socket: &Socket| if let Kind::Listener(it) = &socket.kind { it.cookie_sent_at } else { None };
        self.sockets.iter().filter_map(|(_, socket)| sent_at(socket)).max()
    }
}
