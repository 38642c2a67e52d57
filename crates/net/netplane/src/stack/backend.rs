//! One TCP/IP stack, which runs either in this thread or on the job's home node.

use std::net::SocketAddr;

use netstack::{
    Handled, Instant, Reuse, RxPacket, Shutdown, SocketCopy, SocketError, SocketId, StackImage, Status, TcpInfo,
    TcpOption, TcpOptions, TxPacket,
};

use super::Result;
use crate::error::NetError;
use crate::home::{HomeServer, RemoteStack, RemoteStackImage};

/// A stack, on this node or at the job's home.
pub(super) enum Backend {
    /// The stack runs in this thread.
    Here(Box<netstack::Stack>, Role),
    /// The stack runs at the job's home, which is another node.
    Remote(Box<RemoteStack>),
}

/// The user of a local stack.
pub(super) enum Role {
    /// Programs on this node, through the bridge.
    Programs,
    /// Programs on another node: this is the job's home.
    Home(Box<HomeServer>),
}

impl Backend {
    pub(super) fn here(mut stack: netstack::Stack) -> Backend {
        stack.set_lean_sending(true);
        Backend::Here(Box::new(stack), Role::Programs)
    }

    /// Makes the local stack serve a process on another node.
    pub(super) fn become_home(&mut self, home: HomeServer) {
        if let Backend::Here(stack, serves) = self {
            // The send buffers must also cover the relay's round trip.
            stack.set_lean_sending(false);
            *serves = Role::Home(Box::new(home));
        }
    }

    /// The home server and its stack, if this node is the job's home.
    pub(super) fn as_home(&mut self) -> Option<(&mut HomeServer, &mut netstack::Stack)> {
        match self {
            Backend::Here(stack, Role::Home(home)) => Some((home, stack)),
            _ => None,
        }
    }

    /// Whether a relay connection has pending work.
    pub(super) fn has_work(&self) -> bool {
        match self {
            Backend::Here(_, Role::Programs) => false,
            Backend::Here(_, Role::Home(home)) => home.has_work(),
            Backend::Remote(remote) => remote.has_work(),
        }
    }

    pub(super) fn handle_packet_with(
        &mut self,
        now: Instant,
        packet: RxPacket<'_>,
        deliver: &mut dyn FnMut(SocketId, [&[u8]; 3]) -> usize,
    ) -> Handled {
        match self {
            Backend::Here(stack, _) => stack.handle_packet_with(now, packet, deliver),
            Backend::Remote(_) => Handled::Taken,
        }
    }

    pub(super) fn poll_foreign(&mut self) -> Option<Vec<u8>> {
        match self {
            Backend::Here(stack, _) => stack.poll_foreign(),
            Backend::Remote(_) => None,
        }
    }

    pub(super) fn poll_transmit(&mut self, now: Instant) -> Option<TxPacket<'_>> {
        match self {
            Backend::Here(stack, _) => stack.poll_transmit(now),
            Backend::Remote(_) => None,
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        match self {
            Backend::Here(stack, _) => stack.poll_timeout(),
            Backend::Remote(_) => None,
        }
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        match self {
            Backend::Here(stack, _) => stack.handle_timeout(now),
            Backend::Remote(_) => {}
        }
    }

    pub(super) fn poll_changed(&mut self) -> Option<SocketId> {
        match self {
            Backend::Here(stack, _) => stack.poll_changed(),
            Backend::Remote(remote) => remote.poll_changed(),
        }
    }

    /// The stack's image, if it is local.
    pub(super) fn freeze(&self, now: Instant) -> Option<Box<StackImage>> {
        match self {
            Backend::Here(stack, _) => Some(Box::new(stack.freeze(now))),
            Backend::Remote(_) => None,
        }
    }

    pub(super) fn precopy(&mut self, id: SocketId) -> Option<SocketCopy> {
        match self {
            Backend::Here(stack, _) => stack.precopy(id),
            Backend::Remote(_) => None,
        }
    }

    pub(super) fn is_idle(&self, id: SocketId) -> bool {
        match self {
            Backend::Here(stack, _) => stack.is_idle(id),
            Backend::Remote(_) => false,
        }
    }

    pub(super) fn is_unchanged(&self, id: SocketId) -> bool {
        match self {
            Backend::Here(stack, _) => stack.is_unchanged(id),
            Backend::Remote(_) => false,
        }
    }

    pub(super) fn reset_precopied(&mut self) {
        match self {
            Backend::Here(stack, _) => stack.reset_precopied(),
            Backend::Remote(_) => {}
        }
    }

    /// The state that the target needs to use the sockets `ids` home-routed.
    pub(super) fn remote_image(&mut self, ids: &[SocketId]) -> std::result::Result<RemoteStackImage, NetError> {
        match self {
            Backend::Here(stack, _) => Ok(RemoteStackImage::of_stack(stack, ids.iter().copied())),
            Backend::Remote(remote) => remote.freeze(),
        }
    }

    /// The stack, if it is local.
    pub(super) fn as_here(&mut self) -> Option<&mut netstack::Stack> {
        match self {
            Backend::Here(stack, _) => Some(stack),
            Backend::Remote(_) => None,
        }
    }

    /// The proxy for the stack, if the sockets are home-routed.
    pub(super) fn as_remote(&mut self) -> Option<&mut RemoteStack> {
        match self {
            Backend::Here(..) => None,
            Backend::Remote(remote) => Some(remote),
        }
    }

    /// Whether the socket's full state is known on this node. Until then, its status must not be acted on.
    pub(super) fn is_settled(&self, id: SocketId) -> bool {
        match self {
            Backend::Here(..) => true,
            Backend::Remote(remote) => remote.is_settled(id),
        }
    }

    /// Whether the home node is permanently unreachable.
    pub(super) fn is_lost(&self) -> bool {
        match self {
            Backend::Here(..) => false,
            Backend::Remote(remote) => remote.lost().is_some(),
        }
    }

    /// Fetches a home-routed socket's `TCP_INFO` and its counts of unsent and unacknowledged bytes.
    pub(super) fn refresh(&mut self, id: SocketId) {
        match self {
            Backend::Here(..) => {}
            Backend::Remote(remote) => remote.refresh(id),
        }
    }

    /// Like `refresh`, for every socket.
    pub(super) fn refresh_all(&mut self) {
        match self {
            Backend::Here(..) => {}
            Backend::Remote(remote) => remote.refresh_all(),
        }
    }

    pub(super) fn sockets(&self) -> Vec<SocketId> {
        match self {
            Backend::Here(stack, _) => stack.sockets().collect(),
            Backend::Remote(remote) => remote.sockets(),
        }
    }

    pub(super) fn status(&self, id: SocketId) -> Status {
        match self {
            Backend::Here(stack, _) => stack.status(id),
            Backend::Remote(remote) => remote.status(id),
        }
    }

    /// Opens a socket. Fails only if the home node is unreachable.
    pub(super) fn tcp_open(&mut self) -> Result<SocketId> {
        match self {
            Backend::Here(stack, _) => Ok(stack.tcp_open()),
            Backend::Remote(remote) => remote.tcp_open(),
        }
    }

    pub(super) fn tcp_bind(&mut self, id: SocketId, address: SocketAddr, reuse: Reuse) -> Result<()> {
        match self {
            Backend::Here(stack, _) => stack.tcp_bind(id, address, reuse),
            Backend::Remote(remote) => remote.tcp_bind(id, address, reuse),
        }
    }

    pub(super) fn tcp_listen(&mut self, now: Instant, id: SocketId, backlog: u32) -> Result<()> {
        match self {
            Backend::Here(stack, _) => stack.tcp_listen(now, id, backlog),
            Backend::Remote(remote) => remote.tcp_listen(id, backlog),
        }
    }

    pub(super) fn tcp_accept(&mut self, now: Instant, id: SocketId) -> Option<SocketId> {
        match self {
            Backend::Here(stack, _) => stack.tcp_accept(now, id),
            Backend::Remote(remote) => remote.tcp_accept(id),
        }
    }

    pub(super) fn tcp_connect(&mut self, now: Instant, id: SocketId, peer: SocketAddr) -> Result<()> {
        match self {
            Backend::Here(stack, _) => stack.tcp_connect(now, id, peer),
            Backend::Remote(remote) => remote.tcp_connect(id, peer),
        }
    }

    pub(super) fn tcp_send_with(
        &mut self,
        now: Instant,
        id: SocketId,
        fill: impl FnOnce([&mut [u8]; 2]) -> usize,
    ) -> Result<usize> {
        match self {
            Backend::Here(stack, _) => stack.tcp_send_with(now, id, fill),
            Backend::Remote(remote) => remote.tcp_send_with(id, fill),
        }
    }

    pub(super) fn tcp_recv_with(
        &mut self,
        now: Instant,
        id: SocketId,
        take: impl FnOnce([&[u8]; 2]) -> usize,
    ) -> Result<usize> {
        match self {
            Backend::Here(stack, _) => stack.tcp_recv_with(now, id, take),
            Backend::Remote(remote) => remote.tcp_recv_with(id, take),
        }
    }

    /// Sends an urgent byte. On a home-routed socket it is sent as ordinary data.
    pub(super) fn tcp_send_urgent(&mut self, now: Instant, id: SocketId, byte: u8) -> Result<usize> {
        match self {
            Backend::Here(stack, _) => stack.tcp_send_urgent(now, id, &[byte]),
            Backend::Remote(remote) => remote.tcp_send_with(id, |[first, second]| {
                let room = if first.is_empty() { second } else { first };
                room.first_mut().map_or(0, |place| {
                    *place = byte;
                    1
                })
            }),
        }
    }

    /// The urgent byte, if it has arrived; `peek` leaves it in the stack.
    pub(super) fn tcp_recv_urgent(&mut self, id: SocketId, peek: bool) -> Option<u8> {
        match self {
            Backend::Here(stack, _) => stack.tcp_recv_urgent(id, peek).ok().flatten(),
            Backend::Remote(_) => None,
        }
    }

    pub(super) fn tcp_shutdown(&mut self, now: Instant, id: SocketId, how: Shutdown) -> Result<()> {
        match self {
            Backend::Here(stack, _) => stack.tcp_shutdown(now, id, how),
            Backend::Remote(remote) => remote.tcp_shutdown(id, how),
        }
    }

    pub(super) fn tcp_close(&mut self, now: Instant, id: SocketId) {
        match self {
            Backend::Here(stack, _) => stack.tcp_close(now, id),
            Backend::Remote(remote) => remote.tcp_close(id),
        }
    }

    pub(super) fn tcp_abort(&mut self, now: Instant, id: SocketId) {
        match self {
            Backend::Here(stack, _) => stack.tcp_abort(now, id),
            Backend::Remote(remote) => remote.tcp_abort(id),
        }
    }

    pub(super) fn tcp_endpoints(&self, id: SocketId) -> (Option<SocketAddr>, Option<SocketAddr>) {
        match self {
            Backend::Here(stack, _) => stack.tcp_endpoints(id),
            Backend::Remote(remote) => remote.tcp_endpoints(id),
        }
    }

    pub(super) fn tcp_set(&mut self, now: Instant, id: SocketId, option: TcpOption) -> Result<()> {
        match self {
            Backend::Here(stack, _) => stack.tcp_set(now, id, option),
            Backend::Remote(remote) => remote.tcp_set(id, option),
        }
    }

    pub(super) fn tcp_options(&self, id: SocketId) -> &TcpOptions {
        match self {
            Backend::Here(stack, _) => stack.tcp_options(id),
            Backend::Remote(remote) => remote.tcp_options(id),
        }
    }

    pub(super) fn tcp_info(&self, now: Instant, id: SocketId) -> TcpInfo {
        match self {
            Backend::Here(stack, _) => stack.tcp_info(now, id),
            Backend::Remote(remote) => remote.tcp_info(id),
        }
    }

    pub(super) fn take_error(&mut self, id: SocketId) -> Option<SocketError> {
        match self {
            Backend::Here(stack, _) => stack.take_error(id),
            Backend::Remote(remote) => remote.take_error(id),
        }
    }
}
