//! The [`Stack`]: everything between packets and sockets.
//!
//! * this file: the stack's tables, timers and queues, and the teardown of connections;
//! * [`calls`]: the socket calls;
//! * [`receive`]: input processing;
//! * [`transmit`], [`reply`]: output processing and loopback;
//! * [`cookie_offload`]: SYN cookies that the driver sends;
//! * [`takeover`]: two versions of a program on the same ports;
//! * [`delegation`]: connections that other threads serve;
//! * [`image`], [`idle_acks`]: freeze and thaw;
//! * [`precopied`], [`queues`]: pre-copy of idle sockets and of queued data;
//! * [`exchange`], [`foreign_tcp`]: handoff to and from another TCP implementation;
//! * [`socket`], [`ports`], [`clock`], [`rate_limit`], [`crate::slab`], [`crate::timer_queue`]: data structures.

mod calls;
mod clock;
mod cookie_offload;
mod delegation;
mod exchange;
mod foreign_tcp;
mod idle_acks;
mod image;
mod ports;
mod precopied;
mod queues;
mod rate_limit;
mod receive;
mod reply;
mod socket;
mod summary;
mod takeover;
mod transmit;

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use self::clock::Clock;
use self::delegation::Delegation;
use self::ports::Ports;
use self::rate_limit::Limiter;
use self::reply::Replies;
use self::socket::{Kind, Socket};
use self::transmit::Scratch;
use crate::fragments::Fragments;
use crate::hash::{Key, Keys};
use crate::slab::Slab;
use crate::tcp::Env;
use crate::tcp::connection::{Connection, Verdict};
use crate::tcp::half_open::{HalfOpen, OnTimeout};
use crate::tcp::time_wait::TimeWait;
use crate::timer_queue::TimerQueue;
use crate::tuple::Tuple;
use crate::{Config, Instant, MemoryBudget, Secrets, SocketId, State, TcpOptions};

pub use self::cookie_offload::CookieOffer;
pub use self::delegation::{DelegatedConnection, DivertedPacket};
pub use self::image::{ImageError, StackImage};
pub use self::precopied::{PrecopiedSockets, SocketCopy};
pub use self::queues::{Queue, QueueCopy, QueueId};
pub use self::socket::Party;

/// The owner of a 4-tuple, to which its segments are delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flow {
    Socket(u32),
    HalfOpen(u32),
    TimeWait(u32),
}

/// The TCP/IP stack of one host. See the [crate documentation](crate) for how to drive it.
pub struct Stack {
    config: Config,
    budget: MemoryBudget,
    is_lean: bool,
    keys: Keys,
    clock: Clock,
    sockets: Slab<Socket>,
    half_open: Slab<HalfOpen>,
    time_wait: Slab<TimeWait>,
    flows: HashMap<Tuple, Flow, Key>,
    ports: Ports,
    socket_timers: TimerQueue,
    half_open_timers: TimerQueue,
    time_wait_timers: TimerQueue,
    /// Connections that may have something to send, each at most once.
    ready: VecDeque<u32>,
    /// The driver has more received packets to deliver; see [`Stack::set_more_queued`].
    more_queued: bool,
    /// Connections whose ACK is deferred until `more_queued` is cleared.
    held: Vec<u32>,
    /// Sockets whose status has changed, each at most once.
    changed: VecDeque<u32>,
    replies: Replies,
    /// Limits the rate of ICMP errors.
    limiter: Limiter,
    /// Incomplete datagrams.
    fragments: Fragments,
    /// Reassembled non-TCP packets, for [`Stack::poll_foreign`].
    foreign: VecDeque<Vec<u8>>,
    /// The loopback queue.
    looped: VecDeque<Vec<u8>>,
    scratch: Scratch,
    default_options: TcpOptions,
    idle_acks: Option<idle_acks::IdleAcks>,
    takeover: Option<takeover::Stage>,
    delegation: Delegation,
    foreign_tcp: Option<Box<foreign_tcp::ForeignTcp>>,
}

impl Stack {
    /// Creates a stack without sockets.
    #[must_use]
    pub fn new(config: Config, secrets: Secrets, now: Instant) -> Stack {
        Stack::with_keys(config, Keys::new(&secrets), Clock::new(now))
    }

    fn with_keys(config: Config, keys: Keys, clock: Clock) -> Stack {
        Stack {
            config,
            budget: MemoryBudget::default(),
            is_lean: false,
            clock,
            sockets: Slab::default(),
            half_open: Slab::default(),
            time_wait: Slab::default(),
            flows: HashMap::with_hasher(keys.table),
            ports: Ports::new(keys.table),
            keys,
            socket_timers: TimerQueue::default(),
            half_open_timers: TimerQueue::default(),
            time_wait_timers: TimerQueue::default(),
            ready: VecDeque::new(),
            more_queued: false,
            held: Vec::new(),
            changed: VecDeque::new(),
            replies: Replies::default(),
            limiter: Limiter::default(),
            fragments: Fragments::default(),
            foreign: VecDeque::new(),
            looped: VecDeque::new(),
            scratch: Scratch::default(),
            default_options: TcpOptions::default(),
            idle_acks: None,
            takeover: None,
            delegation: Delegation::default(),
            foreign_tcp: None,
        }
    }

    /// The stack's configuration.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The budget of the connections' buffers. It is not part of an image.
    #[must_use]
    pub fn memory_budget(&self) -> &MemoryBudget {
        &self.budget
    }

    /// Replaces the budget, also for the shards that are created from now on.
    pub fn set_memory_budget(&mut self, budget: MemoryBudget) {
        self.budget = budget;
    }

    /// Limits autotuned send buffers to the data that the peer can take in the next round trip, plus 32 KiB. This suits a
    /// driver that buffers the program's writes itself. New shards inherit the setting, and images don't have it.
    pub fn set_lean_sending(&mut self, is_lean: bool) {
        self.is_lean = is_lean;
    }

    /// When [`Stack::handle_timeout`] is to be called next.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let queues = [&self.socket_timers, &self.half_open_timers, &self.time_wait_timers];
        let timers =
            queues.into_iter().filter_map(TimerQueue::next).chain(self.idle_acks.as_ref().map(|acks| acks.due));
        timers.chain(self.fragments.next_timeout()).min().map(|at| self.clock.leave(at))
    }

    /// Runs all timers that have expired by `now`.
    pub fn handle_timeout(&mut self, now: Instant) {
        let now = self.clock.enter(now);
        while let Some(slot) = self.due_socket(now) {
            let outcome = self.with_connection(now, slot, |connection, env| connection.handle_timeout(env));
            match outcome {
                Some(Err(verdict)) => self.finish(now, slot, verdict),
                Some(Ok(())) => self.touch(slot),
                None => {}
            }
        }
        self.send_idle_acks(now);
        self.expire_fragments(now);
        while let Some(index) =
            self.half_open_timers.take_due(now, |index| self.half_open.get(index).map(HalfOpen::deadline))
        {
            self.half_open_timeout(now, index);
        }
        while let Some(index) =
            self.time_wait_timers.take_due(now, |index| self.time_wait.get(index).map(|entry| entry.ends_at))
        {
            self.drop_time_wait(index);
        }
    }

    fn due_socket(&mut self, now: Instant) -> Option<u32> {
        self.socket_timers.take_due(now, |slot| self.sockets.get(slot)?.connection()?.next_timeout())
    }

    /// Returns the next socket whose [`Stack::status`] has changed since this method last returned it.
    pub fn poll_changed(&mut self) -> Option<SocketId> {
        while let Some(slot) = self.changed.pop_front() {
            if let Some(socket) = self.sockets.get_mut(slot) {
                socket.changed = false;
                return Some(socket.id);
            }
        }
        None
    }

    /// Every socket, including those that wait to be accepted and orphans.
    pub fn sockets(&self) -> impl Iterator<Item = SocketId> + '_ {
        self.sockets.iter().map(|(_, socket)| socket.id)
    }

    /// The number of connections that have a socket, including those that wait to be accepted and orphans.
    #[must_use]
    pub fn connection_count(&self) -> usize {
        self.flows.len().saturating_sub(self.half_open.len() + self.time_wait.len())
    }

    /// The numbers of half-open and of TIME-WAIT connections, neither of which has a socket.
    #[must_use]
    pub fn connections_without_socket(&self) -> (usize, usize) {
        (self.half_open.len(), self.time_wait.len())
    }

    // Helpers for the submodules.

    fn socket(&self, id: SocketId) -> Option<&Socket> {
        self.sockets.get(id.index()).filter(|socket| socket.id == id)
    }

    fn socket_mut(&mut self, id: SocketId) -> Option<&mut Socket> {
        self.sockets.get_mut(id.index()).filter(|socket| socket.id == id)
    }

    /// Whether the address is this host's.
    fn is_own(&self, address: IpAddr) -> bool {
        self.config.addresses.contains(&address)
    }

    /// Whether packets to the address use loopback.
    fn is_looped(&self, address: IpAddr) -> bool {
        address.is_loopback() || self.is_own(address)
    }

    /// Calls `act` on the connection in `slot`, if there is one.
    fn with_connection<R>(
        &mut self,
        now: Instant,
        slot: u32,
        act: impl FnOnce(&mut Connection, &Env<'_>) -> R,
    ) -> Option<R> {
        let Socket { options, kind, .. } = self.sockets.get_mut(slot)?;
        let Kind::Connection(connection) = kind else {
            return None;
        };
        let env = Env { now, config: &self.config, is_lean: self.is_lean, options };
        let result = act(connection, &env);
        connection.account(&self.budget);
        Some(result)
    }

    /// Adds the connection in `slot` to the transmit queue and schedules its timers.
    fn touch(&mut self, slot: u32) {
        let Some(socket) = self.sockets.get_mut(slot) else {
            return;
        };
        if !socket.ready {
            socket.ready = true;
            self.ready.push_back(slot);
        }
        self.watch_timers(slot);
    }

    fn watch_timers(&mut self, slot: u32) {
        let deadline = self.sockets.get(slot).and_then(Socket::connection).and_then(Connection::next_timeout);
        if let Some(deadline) = deadline {
            self.socket_timers.at_latest(slot, deadline);
        }
    }

    /// Queues the socket in `slot` for [`Stack::poll_changed`].
    fn note_change(&mut self, slot: u32) {
        let Some(socket) = self.sockets.get_mut(slot) else {
            return;
        };
        let orphan = socket.connection().is_some_and(|connection| connection.orphan);
        if !socket.changed && !orphan && socket.waits_at.is_none() {
            socket.changed = true;
            self.changed.push_back(slot);
        }
    }

    /// Applies the verdict of a segment or timer. The caller has already sent any RST in reply to the segment.
    fn finish(&mut self, now: Instant, slot: u32, verdict: Verdict) {
        let (error, reset) = match verdict {
            Verdict::Continue | Verdict::Reject => return self.touch(slot),
            Verdict::TimeWait => {
                self.enter_time_wait(now, slot);
                (None, false)
            }
            Verdict::Closed(error) => (error, false),
            Verdict::Refuse => (None, false),
            Verdict::Abort(error) => (error, true),
        };
        if reset {
            self.send_reset(now, slot);
        }
        self.end_connection(slot);
        let Some(socket) = self.sockets.get_mut(slot) else {
            return;
        };
        socket.error = error.or(socket.error);
        let orphan = socket.connection().is_none_or(|connection| connection.orphan);
        if orphan {
            self.free(slot);
        } else {
            self.note_change(slot);
        }
    }

    /// Sends an RST for the connection in `slot`, if its state calls for one.
    fn send_reset(&mut self, now: Instant, slot: u32) {
        let Some(Socket { options, kind: Kind::Connection(connection), .. }) = self.sockets.get(slot) else {
            return;
        };
        if !connection.abort_needs_reset() {
            return;
        }
        let header = connection.reset_header(now);
        let ip_fields =
            reply::IpFields { ttl: options.ttl, traffic_class: options.tos, flow_label: connection.flow_label() };
        self.replies.push_segment(&connection.tuple, &header, &ip_fields, connection.looped);
    }

    /// Closes the connection in `slot`. The socket and its unread data remain.
    fn end_connection(&mut self, slot: u32) {
        let Some(socket) = self.sockets.get_mut(slot) else {
            return;
        };
        let reuse = socket.options.reuse();
        let counted = std::mem::take(&mut socket.counted);
        let Some(tuple) = socket.tuple() else {
            return;
        };
        match &mut socket.kind {
            Kind::Connection(connection) if connection.state == State::Closed => {}
            Kind::Connection(connection) => {
                connection.end();
                connection.account(&self.budget);
            }
            placeholder => {
                *placeholder = Kind::Idle;
                self.delegation.delegated -= 1;
            }
        }
        self.socket_timers.remove(slot);
        if self.flows.get(&tuple) == Some(&Flow::Socket(slot)) {
            self.flows.remove(&tuple);
        }
        if counted {
            self.ports.remove_connection(tuple.local_address(), reuse);
        }
    }

    /// Destroys the socket in `slot`.
    fn free(&mut self, slot: u32) {
        self.end_connection(slot);
        self.socket_timers.remove(slot);
        let Some(socket) = self.sockets.remove(slot) else {
            return;
        };
        if let Some(bound) = socket.bound {
            self.ports.remove_owner(bound.port(), slot);
        }
        if let Some(listener) = socket.waits_at
            && let Some(listener) = self.sockets.get_mut(listener).and_then(Socket::listener_mut)
        {
            listener.queue.retain(|&waiting| waiting != slot);
        }
    }

    /// Replaces the connection in `slot` by a record in TIME-WAIT and acknowledges the peer's FIN.
    fn enter_time_wait(&mut self, now: Instant, slot: u32) {
        let Some(Socket { options, kind: Kind::Connection(connection), .. }) = self.sockets.get(slot) else {
            return;
        };
        let entry = connection.to_time_wait(now, options.reuse());
        let ip_fields =
            reply::IpFields { ttl: options.ttl, traffic_class: options.tos, flow_label: connection.flow_label() };
        let (tuple, looped) = (connection.tuple, connection.looped);
        if connection.is_ack_pending() {
            self.replies.push_segment(&tuple, &entry.ack(now), &ip_fields, looped);
        }
        self.end_connection(slot);
        while self.time_wait.len() >= self.config.time_wait_limit.max(1) {
            let Some((due, oldest)) = self.time_wait_timers.first() else {
                break;
            };
            match self.time_wait.get(oldest).map(|entry| entry.ends_at) {
                // The entry's TIME-WAIT period was restarted, so it may not be the oldest.
                Some(ends_at) if ends_at > due => {
                    self.time_wait_timers.remove(oldest);
                    self.time_wait_timers.at_latest(oldest, ends_at);
                }
                _ => self.drop_time_wait(oldest),
            }
        }
        self.add_time_wait(entry);
    }

    fn drop_time_wait(&mut self, index: u32) {
        self.time_wait_timers.remove(index);
        let Some(entry) = self.time_wait.remove(index) else {
            return;
        };
        if self.flows.get(&entry.tuple) == Some(&Flow::TimeWait(index)) {
            self.flows.remove(&entry.tuple);
        }
        self.ports.remove_connection(entry.tuple.local_address(), entry.reuse());
    }

    fn drop_half_open(&mut self, index: u32) -> Option<HalfOpen> {
        self.half_open_timers.remove(index);
        let entry = self.half_open.remove(index)?;
        if self.flows.get(&entry.tuple) == Some(&Flow::HalfOpen(index)) {
            self.flows.remove(&entry.tuple);
        }
        if let Some(listener) = self.sockets.get_mut(entry.listener).and_then(Socket::listener_mut) {
            listener.half_open = listener.half_open.saturating_sub(1);
        }
        Some(entry)
    }

    fn half_open_timeout(&mut self, now: Instant, index: u32) {
        let Some(entry) = self.half_open.get_mut(index) else {
            return;
        };
        let defer = self.sockets.get(entry.listener).map_or(Duration::ZERO, |socket| socket.options.defer_accept);
        match entry.on_timeout(now, defer) {
            OnTimeout::SendSynAck => self.send_syn_ack(now, index),
            OnTimeout::Wait => {
                let deadline = entry.deadline();
                self.half_open_timers.at_latest(index, deadline);
            }
            OnTimeout::Remove => {
                self.drop_half_open(index);
            }
        }
    }

    /// Sends the SYN-ACK of a half-open connection (again) and starts its timer.
    fn send_syn_ack(&mut self, now: Instant, index: u32) {
        let Some(entry) = self.half_open.get(index) else {
            return;
        };
        let ip_fields = self.ip_fields(entry.listener, &entry.tuple);
        let looped = self.is_looped(entry.tuple.remote);
        let header = entry.syn_ack(now);
        let deadline = entry.deadline();
        self.replies.push_segment(&entry.tuple, &header, &ip_fields, looped);
        self.half_open_timers.remove(index);
        self.half_open_timers.at_latest(index, deadline);
    }

    fn ip_fields(&self, slot: u32, tuple: &Tuple) -> reply::IpFields {
        let flow_label = self.keys.flow_label(tuple);
        self.sockets.get(slot).map_or(reply::IpFields { flow_label, ..reply::IpFields::default() }, |socket| {
            reply::IpFields { ttl: socket.options.ttl, traffic_class: socket.options.tos, flow_label }
        })
    }
}
