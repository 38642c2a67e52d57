//! The socket calls: `bind`, `listen`, `connect`, `send` and so on.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use super::ports::BindRequest;
use super::socket::{Kind, Socket};
use super::{Flow, Stack};
use crate::tcp::Env;
use crate::tcp::connection::{Connection, Parameters};
use crate::tcp::listener::Listener;
use crate::tcp::urgent::NoUrgent;
use crate::tuple::Tuple;
use crate::{
    Instant, Policy, Reuse, Shutdown, SocketError, SocketId, State, Status, TcpInfo, TcpOption, TcpOptions, Urgent, ip,
};

type Result<T> = std::result::Result<T, SocketError>;

impl Stack {
    pub(super) fn insert_socket(&mut self, options: TcpOptions) -> u32 {
        self.sockets.insert(|index, generation| Socket::new(SocketId::new(index, generation), options))
    }

    /// Returns the socket's current status, or [`Status::CLOSED`] if it doesn't exist.
    #[must_use]
    pub fn status(&self, id: SocketId) -> Status {
        let mut status = Status::CLOSED;
        let Some(socket) = self.socket(id) else {
            return status;
        };
        status.error = socket.error;
        match &socket.kind {
            Kind::Idle => {}
            Kind::Delegated(_) => status.state = State::Established,
            Kind::Listener(listener) => {
                status.state = State::Listen;
                status.acceptable = listener.queue.len();
            }
            Kind::Connection(connection) => {
                let env = self.env(self.clock.latest(), socket);
                status.state = connection.state;
                status.readable = connection.readable();
                status.send_space = connection.send_space(&env);
                status.peer_closed = connection.peer_closed();
                status.unsent = connection.unsent();
                status.unacked = connection.unacked();
                status.urgent = connection.urgent().map(|(ahead, available)| Urgent { ahead, available });
            }
        }
        status
    }

    fn env<'a>(&'a self, now: Instant, socket: &'a Socket) -> Env<'a> {
        Env { now, config: &self.config, is_lean: self.is_lean, options: &socket.options }
    }

    /// `socket(2)`: creates an unbound TCP socket.
    pub fn tcp_open(&mut self) -> SocketId {
        let slot = self.insert_socket(TcpOptions::default());
        self.sockets.get(slot).map_or(SocketId::new(slot, 0), |socket| socket.id)
    }

    /// `bind(2)`: port 0 picks a free port. `[::]` also covers IPv4 unless `IPV6_V6ONLY` is set.
    pub fn tcp_bind(&mut self, id: SocketId, address: SocketAddr, reuse: Reuse) -> Result<()> {
        let socket = self.socket(id).ok_or(SocketError::NoSuchSocket)?;
        if socket.bound.is_some() || !matches!(socket.kind, Kind::Idle) {
            return Err(SocketError::InvalidArgument);
        }
        //= https://www.rfc-editor.org/rfc/rfc9293#section-3.9.1.1
        //# The optional "local IP address" parameter MUST be supported to allow the specification of the local IP
        //# address (MUST-43).
        let host = ip::canonical(address.ip());
        if !host.is_unspecified() && !self.is_looped(host) && !socket.options.free_bind {
            return Err(SocketError::AddressNotAvailable);
        }
        let claim = BindRequest {
            address: SocketAddr::new(host, address.port()),
            v6only: socket.options.v6only,
            reuse_address: reuse.address,
            reuse_port: reuse.port,
            listening: false,
        };
        let is_deferred = address.port() == 0 && socket.policy().defers_port;
        let bound = if is_deferred { claim.address } else { self.claim_port(id.index(), claim)? };
        let socket = self.socket_mut(id).ok_or(SocketError::NoSuchSocket)?;
        socket.options.reuse_address = reuse.address;
        socket.options.reuse_port = reuse.port;
        socket.bound = Some(bound);
        self.ports.add_owner(bound.port(), id.index());
        Ok(())
    }

    /// Checks `claim` for conflicts and returns the address to bind, choosing an ephemeral port for port 0.
    fn claim_port(&mut self, slot: u32, claim: BindRequest) -> Result<SocketAddr> {
        if claim.address.port() != 0 {
            let taken = self.ports.conflicts(&self.sockets, &claim, slot);
            return if taken { Err(SocketError::AddressInUse) } else { Ok(claim.address) };
        }
        let start = self.keys.random();
        // Prefer unused ports; share one only as a last resort.
        for only_free in [true, false] {
            for port in ephemeral(self.port_range(slot), start, false) {
                if only_free && self.ports.is_used(port) {
                    continue;
                }
                let address = SocketAddr::new(claim.address.ip(), port);
                if !self.ports.conflicts(&self.sockets, &BindRequest { address, ..claim }, slot) {
                    return Ok(address);
                }
            }
        }
        Err(SocketError::AddressInUse)
    }

    fn port_range(&self, slot: u32) -> (u16, u16) {
        self.sockets.get(slot).map(Socket::policy).unwrap_or_default().narrow(self.config.ephemeral_ports)
    }

    /// `listen(2)`: an unbound socket gets a port first; on a listener it sets a new backlog.
    pub fn tcp_listen(&mut self, now: Instant, id: SocketId, backlog: u32) -> Result<()> {
        self.clock.enter(now);
        let has_v6 = self.config.addresses.iter().any(IpAddr::is_ipv6);
        let socket = self.socket_mut(id).ok_or(SocketError::NoSuchSocket)?;
        if socket.waits_at.is_some() {
            // A socket in an accept queue doesn't belong to the program yet, even if its connection was reset.
            return Err(SocketError::InvalidArgument);
        }
        match &mut socket.kind {
            Kind::Listener(listener) => {
                listener.set_backlog(backlog);
                return Ok(());
            }
            Kind::Connection(connection) if connection.state != State::Closed => {
                return Err(SocketError::InvalidArgument);
            }
            Kind::Delegated(_) => return Err(SocketError::InvalidArgument),
            _ => {}
        }
        if socket.bound.is_none() {
            let any = if has_v6 { IpAddr::V6(Ipv6Addr::UNSPECIFIED) } else { IpAddr::V4(Ipv4Addr::UNSPECIFIED) };
            let reuse = socket.options.reuse();
            socket.kind = Kind::Idle;
            self.tcp_bind(id, SocketAddr::new(any, 0), reuse)?;
        }
        let socket = self.socket(id).ok_or(SocketError::NoSuchSocket)?;
        let Some(address) = socket.bound else {
            return Err(SocketError::InvalidArgument);
        };
        let claim = BindRequest {
            address,
            v6only: socket.options.v6only,
            reuse_address: socket.options.reuse_address,
            reuse_port: socket.options.reuse_port,
            listening: true,
        };
        //= https://www.rfc-editor.org/rfc/rfc9293#section-3.9.1.1
        //# Every passive OPEN call either creates a new connection record in LISTEN state, or it returns an error; it
        //# MUST NOT affect any previously created connection record (MUST-41).
        let bound = self.claim_port(id.index(), claim)?;
        if bound != address {
            self.ports.remove_owner(address.port(), id.index());
            self.ports.add_owner(bound.port(), id.index());
        }
        let socket = self.socket_mut(id).ok_or(SocketError::NoSuchSocket)?;
        (socket.bound, socket.kind) = (Some(bound), Kind::Listener(Listener::new(backlog)));
        self.redistribute();
        Ok(())
    }

    /// `accept(2)`: removes the oldest connection from a listener's accept queue.
    pub fn tcp_accept(&mut self, now: Instant, id: SocketId) -> Option<SocketId> {
        self.clock.enter(now);
        let slot = self.socket_mut(id)?.listener_mut()?.queue.pop_front()?;
        let socket = self.sockets.get_mut(slot)?;
        socket.waits_at = None;
        let accepted = socket.id;
        // Report the events that occurred while the socket was queued.
        self.note_change(slot);
        Some(accepted)
    }

    /// `connect(2)`: starts the handshake. [`Stack::status`] reports its progress.
    pub fn tcp_connect(&mut self, now: Instant, id: SocketId, remote: SocketAddr) -> Result<()> {
        let now = self.clock.enter(now);
        let socket = self.socket(id).ok_or(SocketError::NoSuchSocket)?;
        if socket.waits_at.is_some() {
            return Err(SocketError::InvalidArgument);
        }
        match &socket.kind {
            Kind::Listener(_) | Kind::Delegated(_) => return Err(SocketError::IsConnected),
            Kind::Connection(connection) => match connection.state {
                State::SynSent | State::SynReceived => return Err(SocketError::AlreadyInProgress),
                State::Closed => {}
                _ => return Err(SocketError::IsConnected),
            },
            Kind::Idle => {}
        }
        let target = self.connect_target(ip::canonical(remote.ip()))?;
        if !socket.policy().covers(target) {
            return Err(SocketError::NetworkUnreachable);
        }
        let local = self.connect_source(socket.bound, target)?;
        let bound = socket.bound.filter(|bound| bound.port() != 0);
        if remote.port() == 0 {
            return Err(SocketError::ConnectionRefused);
        }
        let mut tuple = Tuple { local, local_port: 0, remote: target, remote_port: remote.port() };
        tuple.local_port = match bound {
            Some(bound) => bound.port(),
            None => self.choose_port(id.index(), &tuple)?,
        };
        let isn = self.reclaim_tuple(now, &tuple)?;
        let parameters = Parameters {
            tuple,
            iss: isn.unwrap_or_else(|| self.keys.initial_sequence(&tuple, now)),
            timestamp_offset: self.keys.timestamp_offset(&tuple),
            flow_label: self.keys.flow_label(&tuple),
            looped: self.is_looped(target),
        };
        let slot = id.index();
        let socket = self.sockets.get_mut(slot).ok_or(SocketError::NoSuchSocket)?;
        let env = Env { now, config: &self.config, is_lean: self.is_lean, options: &socket.options };
        socket.kind = Kind::Connection(Box::new(Connection::connect(&env, parameters)));
        socket.error = None;
        socket.counted = bound.is_none();
        if socket.bound.take_if(|bound| bound.port() == 0).is_some() {
            self.ports.remove_owner(0, slot);
        }
        if socket.counted {
            self.ports.add_connection(tuple.local_address(), socket.options.reuse());
        }
        self.flows.insert(tuple, Flow::Socket(slot));
        self.touch(slot);
        Ok(())
    }

    /// Resolves the destination of `connect`. As on Linux, the unspecified address means loopback.
    fn connect_target(&self, target: IpAddr) -> Result<IpAddr> {
        let target = match target {
            IpAddr::V4(address) if address.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
            IpAddr::V6(address) if address.is_unspecified() => IpAddr::V6(Ipv6Addr::LOCALHOST),
            target => target,
        };
        //= https://www.rfc-editor.org/rfc/rfc9293#section-3.9.1.1
        //# A TCP implementation MUST reject as an error a local OPEN call for an invalid remote IP address (e.g., a
        //# broadcast or multicast address) (MUST-46).
        // The stack has no link layer, so other hosts' link-local addresses are unreachable.
        let on_link = matches!(target, IpAddr::V6(address) if address.is_unicast_link_local());
        let reachable = ip::is_unicast(target) && (!on_link || self.is_own(target));
        if reachable { Ok(target) } else { Err(SocketError::NetworkUnreachable) }
    }

    /// The local address of a connection to `target`.
    //= https://www.rfc-editor.org/rfc/rfc9293#section-3.9.1.1
    //# If an application on a multihomed host does not specify the local IP address when actively opening a TCP
    //# connection, then the TCP implementation MUST ask the IP layer to select a local IP address before sending the
    //# (first) SYN (MUST-44).
    fn connect_source(&self, bound: Option<SocketAddr>, target: IpAddr) -> Result<IpAddr> {
        match bound.map(|bound| bound.ip()) {
            Some(local) if !local.is_unspecified() => {
                match (local, target) {
                    // A socket of the IPv6 family that was bound to a mapped address.
                    (IpAddr::V4(_), IpAddr::V6(_)) => return Err(SocketError::AddressFamily),
                    (IpAddr::V6(_), IpAddr::V4(_)) => return Err(SocketError::NetworkUnreachable),
                    _ => {}
                }
                // A loopback source address can't reach other hosts.
                if local.is_loopback() && !self.is_looped(target) {
                    return Err(SocketError::InvalidArgument);
                }
                // As on Linux, IP_FREEBIND allows listening on a non-local address, but not connecting from one.
                if !self.is_looped(local) {
                    return Err(SocketError::NetworkUnreachable);
                }
                Ok(local)
            }
            Some(IpAddr::V4(_)) if target.is_ipv6() => Err(SocketError::AddressFamily),
            _ if self.is_looped(target) => Ok(target),
            _ => {
                let own = self.config.addresses.iter().find(|own| own.is_ipv4() == target.is_ipv4());
                own.copied().ok_or(SocketError::NetworkUnreachable)
            }
        }
    }

    /// Chooses an ephemeral port that makes the 4-tuple unique (RFC 6056).
    fn choose_port(&mut self, slot: u32, tuple: &Tuple) -> Result<u16> {
        let start = self.keys.port_offset(tuple);
        // Replace a TIME-WAIT connection only if no other port is free.
        for reuse_time_wait in [false, true] {
            for port in ephemeral(self.port_range(slot), start, true) {
                if !self.ports.owners(port).is_empty() {
                    continue;
                }
                let free = match self.flows.get(&Tuple { local_port: port, ..*tuple }) {
                    None => true,
                    Some(Flow::TimeWait(_)) => reuse_time_wait,
                    Some(_) => false,
                };
                if free {
                    return Ok(port);
                }
            }
        }
        Err(SocketError::AddressNotAvailable)
    }

    /// Checks that `tuple` is free, or frees it from TIME-WAIT and returns an ISN above the old connection's numbers.
    fn reclaim_tuple(&mut self, now: Instant, tuple: &Tuple) -> Result<Option<u32>> {
        match self.flows.get(tuple).copied() {
            None => Ok(None),
            Some(Flow::TimeWait(index)) => {
                let entry = self.time_wait.get(index).ok_or(SocketError::AddressNotAvailable)?;
                //= https://www.rfc-editor.org/rfc/rfc6191#section-2
                //# An active open reuses a 4-tuple in TIME-WAIT once timestamps can distinguish the two connections.
                // RFC 6191: timestamps distinguish old segments from new ones once the clock has ticked.
                if !entry.timestamps || now.since(entry.timestamp_recent_at).as_secs() < 1 {
                    return Err(SocketError::AddressNotAvailable);
                }
                let isn = entry.successor_isn();
                self.drop_time_wait(index);
                Ok(Some(isn))
            }
            Some(_) => Err(SocketError::AddressNotAvailable),
        }
    }

    /// The error for a send on a socket that can't send.
    fn unusable(socket: &Socket) -> SocketError {
        match &socket.kind {
            Kind::Connection(connection) if connection.state == State::Closed => {
                socket.error.unwrap_or(SocketError::BrokenPipe)
            }
            Kind::Connection(_) => SocketError::BrokenPipe,
            _ => SocketError::NotConnected,
        }
    }

    /// `send(2)`: passes `fill` two slices of free send buffer, together at most [`Status::send_space`] bytes and at
    /// most 256 KiB. `fill` writes to them in order and returns the number of bytes written, which this method returns
    /// too.
    pub fn tcp_send_with(
        &mut self,
        now: Instant,
        id: SocketId,
        fill: impl FnOnce([&mut [u8]; 2]) -> usize,
    ) -> Result<usize> {
        let now = self.clock.enter(now);
        let socket = self.socket(id).ok_or(SocketError::NoSuchSocket)?;
        if !socket.connection().is_some_and(Connection::can_send) {
            return Err(Self::unusable(socket));
        }
        let written = self.with_connection(now, id.index(), |connection, env| connection.send_with(env, fill));
        let written = written.ok_or(SocketError::NotConnected)?;
        if written > 0 {
            self.touch(id.index());
        }
        Ok(written)
    }

    /// `recv(2)`: passes `take` the received data as two slices. `take` returns the number of bytes consumed, which
    /// this method returns too. The stack sends a window update if needed.
    pub fn tcp_recv_with(
        &mut self,
        now: Instant,
        id: SocketId,
        take: impl FnOnce([&[u8]; 2]) -> usize,
    ) -> Result<usize> {
        let now = self.clock.enter(now);
        let socket = self.socket(id).ok_or(SocketError::NoSuchSocket)?;
        if socket.connection().is_none() {
            return Err(SocketError::NotConnected);
        }
        let taken = self.with_connection(now, id.index(), |connection, env| connection.receive_with(env, take));
        let taken = taken.ok_or(SocketError::NotConnected)?;
        if taken > 0 {
            self.touch(id.index());
        }
        Ok(taken)
    }

    /// `send(MSG_OOB)`: queues as much of `bytes` as fits, and marks the last queued byte as urgent. Returns the count.
    pub fn tcp_send_urgent(&mut self, now: Instant, id: SocketId, bytes: &[u8]) -> Result<usize> {
        let now = self.clock.enter(now);
        let socket = self.socket(id).ok_or(SocketError::NoSuchSocket)?;
        if !socket.connection().is_some_and(Connection::can_send) {
            return Err(Self::unusable(socket));
        }
        let written = self.with_connection(now, id.index(), |connection, env| connection.send_urgent(env, bytes));
        self.touch(id.index());
        written.ok_or(SocketError::NotConnected)
    }

    /// `recv(MSG_OOB)`, with `MSG_PEEK` if `peek` is set. Returns the urgent byte, or `None` if it has been announced
    /// but not received (EAGAIN, or end of stream if [`Status::peer_closed`]). Fails with
    /// [`SocketError::InvalidArgument`] if there is no urgent byte or `SO_OOBINLINE` is set.
    pub fn tcp_recv_urgent(&mut self, id: SocketId, peek: bool) -> Result<Option<u8>> {
        let socket = self.socket_mut(id).ok_or(SocketError::NoSuchSocket)?;
        let Kind::Connection(connection) = &mut socket.kind else {
            return Err(SocketError::NotConnected);
        };
        match connection.receive_urgent(peek) {
            Ok(byte) => Ok(Some(byte)),
            Err(NoUrgent::NotYet) => Ok(None),
            Err(NoUrgent::Never) => Err(SocketError::InvalidArgument),
        }
    }

    /// `MSG_MORE`, for the write that will end `ahead` bytes after the data that is queued now. Its last partial segment
    /// waits for the next write, as with `TCP_CORK`.
    pub fn tcp_expect_more(&mut self, id: SocketId, ahead: u32) {
        if let Some(Kind::Connection(connection)) = self.socket_mut(id).map(|socket| &mut socket.kind) {
            connection.expect_more(ahead as usize);
        }
    }

    /// Queues `data` regardless of [`Status::send_space`], so that a driver can flush its own buffers before a freeze.
    pub fn tcp_send_unbounded(&mut self, now: Instant, id: SocketId, data: &[u8]) -> Result<()> {
        let now = self.clock.enter(now);
        let socket = self.socket(id).ok_or(SocketError::NoSuchSocket)?;
        if !socket.connection().is_some_and(Connection::can_send) {
            return Err(Self::unusable(socket));
        }
        self.with_connection(now, id.index(), |connection, env| connection.send_unbounded(env, data));
        self.touch(id.index());
        Ok(())
    }

    /// `shutdown(2)`.
    pub fn tcp_shutdown(&mut self, now: Instant, id: SocketId, how: Shutdown) -> Result<()> {
        let now = self.clock.enter(now);
        let socket = self.socket(id).ok_or(SocketError::NoSuchSocket)?;
        match &socket.kind {
            Kind::Idle | Kind::Delegated(_) => return Err(SocketError::NotConnected),
            Kind::Listener(_) => {
                // As on Linux, shutdown(SHUT_RD) stops a listener but leaves it bound.
                if how != Shutdown::Write {
                    self.stop_listening(now, id.index());
                    if let Some(socket) = self.sockets.get_mut(id.index()) {
                        socket.kind = Kind::Idle;
                    }
                    self.note_change(id.index());
                }
                return Ok(());
            }
            Kind::Connection(connection) if connection.state == State::Closed => {
                return Err(SocketError::NotConnected);
            }
            Kind::Connection(connection) if connection.state == State::SynSent => {
                self.end_connection(id.index());
                self.note_change(id.index());
                return Ok(());
            }
            Kind::Connection(_) => {}
        }
        self.with_connection(now, id.index(), |connection, env| {
            if how != Shutdown::Write {
                connection.shutdown_read(env);
            }
            if how != Shutdown::Read {
                connection.shutdown_write();
            }
        });
        self.touch(id.index());
        Ok(())
    }

    /// `close(2)`: sends a FIN after the queued data. The stack keeps the connection as an orphan until it terminates.
    /// `id` must not be used again.
    pub fn tcp_close(&mut self, now: Instant, id: SocketId) {
        let now = self.clock.enter(now);
        let slot = id.index();
        let Some(socket) = self.socket(id) else {
            return;
        };
        match &socket.kind {
            Kind::Idle | Kind::Delegated(_) => self.free(slot),
            Kind::Listener(_) => {
                self.stop_listening(now, slot);
                self.free(slot);
            }
            Kind::Connection(connection) if matches!(connection.state, State::Closed | State::SynSent) => {
                self.free(slot)
            }
            Kind::Connection(_) => {
                self.with_connection(now, slot, |connection, env| connection.close(env));
                self.touch(slot);
            }
        }
    }

    /// Resets the connection and destroys the socket, like `close(2)` with `SO_LINGER` 0 or with unread data.
    pub fn tcp_abort(&mut self, now: Instant, id: SocketId) {
        let now = self.clock.enter(now);
        let slot = id.index();
        let Some(socket) = self.socket(id) else {
            return;
        };
        if matches!(socket.kind, Kind::Listener(_)) {
            self.stop_listening(now, slot);
        }
        self.send_reset(now, slot);
        self.free(slot);
    }

    /// Resets the connections in the accept queue and drops the half-open ones (Linux: `inet_csk_listen_stop`).
    fn stop_listening(&mut self, now: Instant, slot: u32) {
        self.bequeath(slot);
        let Some(listener) = self.sockets.get_mut(slot).and_then(Socket::listener_mut) else {
            return;
        };
        let queue = std::mem::take(&mut listener.queue);
        for waiting in queue {
            self.send_reset(now, waiting);
            self.free(waiting);
        }
        let entries: Vec<u32> =
            self.half_open.iter().filter(|(_, entry)| entry.listener == slot).map(|(index, _)| index).collect();
        for index in entries {
            self.drop_half_open(index);
        }
    }

    /// The socket's local and remote addresses. IPv4 addresses are never returned in IPv4-mapped form.
    #[must_use]
    pub fn tcp_endpoints(&self, id: SocketId) -> (Option<SocketAddr>, Option<SocketAddr>) {
        let Some(socket) = self.socket(id) else {
            return (None, None);
        };
        match socket.tuple() {
            Some(tuple) => (Some(tuple.local_address()), Some(tuple.remote_address())),
            None => (socket.bound, None),
        }
    }

    /// Sets an option.
    pub fn tcp_set(&mut self, now: Instant, id: SocketId, option: TcpOption) -> Result<()> {
        let now = self.clock.enter(now);
        let socket = self.socket_mut(id).ok_or(SocketError::NoSuchSocket)?;
        let before = socket.options.reuse();
        socket.options.set(option);
        let after = socket.options.reuse();
        if let Some(tuple) = socket.tuple().filter(|_| socket.counted && before != after) {
            self.ports.remove_connection(tuple.local_address(), before);
            self.ports.add_connection(tuple.local_address(), after);
        }
        self.with_connection(now, id.index(), |connection, env| connection.options_changed(env, option));
        self.touch(id.index());
        Ok(())
    }

    /// Replaces the options of a [`Policy`], also for the connections in a listener's accept queue.
    pub fn tcp_set_policy(&mut self, id: SocketId, policy: Policy) {
        let Some(socket) = self.socket_mut(id) else { return };
        let is_sending = socket.connection().is_some_and(|connection| connection.unsent() > 0);
        let waiting = socket.listener_mut().map(|listener| listener.queue.clone()).unwrap_or_default();
        for slot in waiting.into_iter().chain([id.index()]) {
            if let Some(socket) = self.sockets.get_mut(slot) {
                socket.policy = (policy != Policy::default()).then(|| Box::new(policy));
            }
        }
        if is_sending {
            self.touch(id.index());
        }
    }

    /// All options of a socket; the defaults for one that does not exist.
    #[must_use]
    pub fn tcp_options(&self, id: SocketId) -> &TcpOptions {
        self.socket(id).map_or(&self.default_options, |socket| &socket.options)
    }

    /// `TCP_INFO`.
    #[must_use]
    pub fn tcp_info(&self, now: Instant, id: SocketId) -> TcpInfo {
        let Some(socket) = self.socket(id) else {
            return TcpInfo::default();
        };
        match &socket.kind {
            Kind::Idle => TcpInfo { state: Some(State::Closed), ..TcpInfo::default() },
            Kind::Delegated(_) => TcpInfo { state: Some(State::Established), ..TcpInfo::default() },
            Kind::Listener(listener) => TcpInfo {
                state: Some(State::Listen),
                unacked: u32::try_from(listener.queue.len()).unwrap_or(u32::MAX),
                sacked: listener.backlog,
                ..TcpInfo::default()
            },
            Kind::Connection(connection) => connection.info(&self.env(self.clock.peek(now), socket)),
        }
    }

    /// `SO_ERROR`: returns and clears the pending error.
    pub fn take_error(&mut self, id: SocketId) -> Option<SocketError> {
        self.socket_mut(id)?.error.take()
    }
}

/// The ephemeral ports in the order in which to try them, beginning at the offset `start`. As on Linux, `connect` and
/// `bind` prefer ports of opposite parity, so that connecting to a port that was just bound and closed is unlikely to
/// pick it as the source port and connect to itself.
fn ephemeral((first, last): (u16, u16), start: u64, for_connect: bool) -> impl Iterator<Item = u16> {
    let pairs = (u64::from(last.saturating_sub(first)) + 1).div_ceil(2);
    let preferred = u64::from(!for_connect);
    [preferred, 1 - preferred].into_iter().flat_map(move |parity| {
        (0..pairs).filter_map(move |step| {
            let offset = (start % pairs + step) % pairs * 2 + parity;
            u16::try_from(u64::from(first) + offset).ok().filter(|&port| port <= last.max(first))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::ephemeral;

    #[test]
    fn each_ephemeral_port_is_tried_once_with_the_preferred_parity_first() {
        for (first, last) in [(32_768, 60_999), (1000, 1000), (7, 12)] {
            for for_connect in [true, false] {
                let ports: Vec<u16> = ephemeral((first, last), 123_456_789, for_connect).collect();
                let mut sorted = ports.clone();
                sorted.sort_unstable();
                assert_eq!(sorted, (first..=last).collect::<Vec<_>>());
            }
        }
        assert_eq!(ephemeral((32_768, 60_999), 5, true).next().map(|port| port % 2), Some(0));
        assert_eq!(ephemeral((32_768, 60_999), 5, false).next().map(|port| port % 2), Some(1));
    }
}
