//! The job's TCP/IP stacks, behind one interface for the bridge.
//!
//! Most methods mirror those of [`netstack::Stack`], whether the stack is local or on the job's home node.
//!
//! Besides its main stack, a job has an *inner* stack for each nested network namespace that has only a loopback
//! interface. An inner stack has no address, so it can't reach the outside, and its 127.0.0.1 is private to that
//! namespace.

mod backend;

use std::net::SocketAddr;

use netstack::{
    DivertedPacket, Handled, Instant, MemoryBudget, Reuse, RxPacket, Shutdown, SocketCopy, SocketError, SocketId,
    StackImage, Status, TcpInfo, TcpOption, TcpOptions, TxPacket,
};

use serde::{Deserialize, Serialize};

use crate::error::NetError;
use crate::home::{HomeServer, RemoteStack, RemoteStackImage};
use crate::random::random;
use backend::Backend;

/// Number of inner stacks at which those without sockets are removed.
const INNER_MAX: usize = 64;

type Result<T> = std::result::Result<T, SocketError>;

/// A job's stacks.
pub(crate) struct Stack {
    /// The stack of the job's own network namespace.
    main: Backend,
    inner: Vec<Inner>,
    /// Shared by all of them.
    pub budget: MemoryBudget,
}

/// The stack of a nested network namespace.
struct Inner {
    /// The stack number in the IDs of its sockets: see [`SocketId::of_stack`].
    number: u8,
    /// The namespace's inode. `None` after a migration, until the bridge looks it up.
    network: Option<u64>,
    stack: Backend,
}

/// The saved state of an inner stack.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct InnerImage {
    number: u8,
    stack: Box<StackImage>,
}

impl Stack {
    pub(crate) fn here(stack: netstack::Stack) -> Stack {
        Stack { budget: stack.memory_budget().clone(), main: Backend::here(stack), inner: Vec::new() }
    }

    pub(crate) fn remote(stack: RemoteStack) -> Stack {
        Stack { budget: MemoryBudget::default(), main: Backend::Remote(Box::new(stack)), inner: Vec::new() }
    }

    fn sharing_budget(&self, mut stack: netstack::Stack) -> Backend {
        stack.set_memory_budget(self.budget.clone());
        Backend::here(stack)
    }

    /// Whether both ends of a connection belong to the job.
    pub(crate) fn is_looped(&self, id: SocketId) -> bool {
        let (local, remote) = self.tcp_endpoints(id);
        local.zip(remote).is_some_and(|(local, remote)| remote.ip().is_loopback() || remote.ip() == local.ip())
    }

    fn of(&self, id: SocketId) -> &Backend {
        let inner = self.inner.iter().find(|inner| inner.number == id.stack());
        inner.map_or(&self.main, |inner| &inner.stack)
    }

    fn of_mut(&mut self, id: SocketId) -> &mut Backend {
        let inner = self.inner.iter_mut().find(|inner| inner.number == id.stack());
        inner.map_or(&mut self.main, |inner| &mut inner.stack)
    }

    /// The number of the stack of a namespace with this inode.
    pub(crate) fn number_of(&self, network: u64) -> Option<u8> {
        self.inner.iter().find(|inner| inner.network == Some(network)).map(|inner| inner.number)
    }

    /// The numbers of the stacks whose namespaces aren't known.
    pub(crate) fn unplaced(&self) -> Vec<u8> {
        self.inner.iter().filter(|inner| inner.network.is_none()).map(|inner| inner.number).collect()
    }

    /// Sets the namespace inode of an inner stack.
    pub(crate) fn place(&mut self, number: u8, network: u64) {
        if let Some(inner) = self.inner.iter_mut().find(|inner| inner.number == number) {
            inner.network = Some(network);
        }
    }

    /// Creates an inner stack for a namespace and returns its number. Removes empty stacks first if there are many.
    pub(crate) fn add(&mut self, now: Instant, network: u64) -> std::result::Result<u8, NetError> {
        if self.inner.len() >= INNER_MAX {
            self.inner.retain(|inner| !inner.stack.sockets().is_empty());
        }
        let is_free = |number: &u8| self.inner.iter().all(|inner| inner.number != *number);
        let number = (1..=u8::MAX).find(is_free);
        let full = || NetError::io("create another TCP stack")(std::io::ErrorKind::OutOfMemory.into());
        let number = number.ok_or_else(full)?;
        let stack = netstack::Stack::new(inner_config(), netstack::Secrets(random()?), now);
        self.inner.push(Inner { number, network: Some(network), stack: self.sharing_budget(stack) });
        Ok(number)
    }

    /// The images of the inner stacks.
    pub(crate) fn freeze_inner(&self, now: Instant) -> Vec<InnerImage> {
        let image = |inner: &Inner| Some(InnerImage { number: inner.number, stack: inner.stack.freeze(now)? });
        self.inner.iter().filter_map(image).collect()
    }

    /// Restores the inner stacks from the images of [`Stack::freeze_inner`].
    pub(crate) fn thaw_inner(&mut self, now: Instant, images: Vec<InnerImage>) -> std::result::Result<(), NetError> {
        for InnerImage { number, stack } in images {
            let stack = self.sharing_budget(netstack::Stack::thaw(*stack, now, inner_config())?);
            self.inner.push(Inner { number, network: None, stack });
        }
        Ok(())
    }

    /// Opens a socket in the stack with this number (0 is the main stack). Fails only if the home node is unreachable.
    pub(crate) fn tcp_open(&mut self, number: u8) -> Result<SocketId> {
        match self.inner.iter_mut().find(|inner| inner.number == number) {
            Some(inner) => inner.stack.tcp_open().map(|id| id.of_stack(number)),
            None => self.main.tcp_open(),
        }
    }

    pub(crate) fn tcp_accept(&mut self, now: Instant, id: SocketId) -> Option<SocketId> {
        let accepted = self.of_mut(id).tcp_accept(now, id.of_stack(0))?;
        Some(accepted.of_stack(id.stack()))
    }

    pub(crate) fn poll_transmit(&mut self, now: Instant) -> Option<TxPacket<'_>> {
        for inner in &mut self.inner {
            // Polling delivers an inner stack's loopback packets. It has no other destination.
            while inner.stack.poll_transmit(now).is_some() {}
        }
        self.main.poll_transmit(now)
    }

    fn all(&self) -> impl Iterator<Item = &Backend> {
        std::iter::once(&self.main).chain(self.inner.iter().map(|inner| &inner.stack))
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.all().filter_map(Backend::poll_timeout).min()
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        self.main.handle_timeout(now);
        self.inner.iter_mut().for_each(|inner| inner.stack.handle_timeout(now));
    }

    pub(crate) fn poll_changed(&mut self) -> Option<SocketId> {
        let changed = |inner: &mut Inner| inner.stack.poll_changed().map(|id| id.of_stack(inner.number));
        self.main.poll_changed().or_else(|| self.inner.iter_mut().find_map(changed))
    }

    pub(crate) fn sockets(&self) -> Vec<SocketId> {
        let mut sockets = self.main.sockets();
        for inner in &self.inner {
            sockets.extend(inner.stack.sockets().into_iter().map(|id| id.of_stack(inner.number)));
        }
        sockets
    }

    /// Pre-copies an idle socket. Sockets of inner stacks are never pre-copied.
    pub(crate) fn precopy(&mut self, id: SocketId) -> Option<SocketCopy> {
        if id.stack() == 0 { self.main.precopy(id) } else { None }
    }

    pub(crate) fn is_unchanged(&self, id: SocketId) -> bool {
        id.stack() == 0 && self.main.is_unchanged(id)
    }

    pub(crate) fn reset_precopied(&mut self) {
        self.main.reset_precopied();
    }

    /// The state that the target needs to use the sockets `ids` home-routed. Inner stacks always migrate with the
    /// process.
    pub(crate) fn remote_image(&mut self, ids: &[SocketId]) -> std::result::Result<RemoteStackImage, NetError> {
        let ids: Vec<SocketId> = ids.iter().copied().filter(|id| id.stack() == 0).collect();
        self.main.remote_image(&ids)
    }

    /// Like `refresh`, for every socket.
    pub(crate) fn refresh_all(&mut self) {
        self.main.refresh_all();
    }

    pub(crate) fn tcp_send_with(
        &mut self,
        now: Instant,
        id: SocketId,
        fill: impl FnOnce([&mut [u8]; 2]) -> usize,
    ) -> Result<usize> {
        self.of_mut(id).tcp_send_with(now, id.of_stack(0), fill)
    }

    /// Makes the local stack serve a process on another node.
    pub(crate) fn become_home(&mut self, home: HomeServer) {
        self.main.become_home(home)
    }

    /// The home server and its stack, if this node is the job's home.
    pub(crate) fn as_home(&mut self) -> Option<(&mut HomeServer, &mut netstack::Stack)> {
        self.main.as_home()
    }

    /// Whether a relay connection has pending work.
    pub(crate) fn has_work(&self) -> bool {
        self.main.has_work()
    }

    pub(crate) fn handle_packet_with(
        &mut self,
        now: Instant,
        packet: RxPacket<'_>,
        deliver: &mut dyn FnMut(SocketId, [&[u8]; 3]) -> usize,
    ) -> Handled {
        self.main.handle_packet_with(now, packet, deliver)
    }

    pub(crate) fn poll_diverted(&mut self) -> Option<DivertedPacket> {
        self.as_here()?.poll_diverted()
    }

    pub(crate) fn handle_diverted(&mut self, now: Instant, packet: DivertedPacket) {
        if let Some(stack) = self.as_here() {
            stack.handle_diverted(now, packet);
        }
    }

    pub(crate) fn poll_foreign(&mut self) -> Option<Vec<u8>> {
        self.main.poll_foreign()
    }

    pub(crate) fn is_idle(&self, id: SocketId) -> bool {
        self.of(id).is_idle(id.of_stack(0))
    }

    /// The stack, if it is local.
    pub(crate) fn as_here(&mut self) -> Option<&mut netstack::Stack> {
        self.main.as_here()
    }

    /// The proxy for the stack, if the sockets are home-routed.
    pub(crate) fn as_remote(&mut self) -> Option<&mut RemoteStack> {
        self.main.as_remote()
    }

    /// Whether the socket's full state is known on this node. Until then, its status must not be acted on.
    pub(crate) fn is_settled(&self, id: SocketId) -> bool {
        self.of(id).is_settled(id.of_stack(0))
    }

    /// Whether the home node is permanently unreachable.
    pub(crate) fn is_lost(&self) -> bool {
        self.main.is_lost()
    }

    /// Fetches a home-routed socket's `TCP_INFO` and its counts of unsent and unacknowledged bytes.
    pub(crate) fn refresh(&mut self, id: SocketId) {
        self.of_mut(id).refresh(id.of_stack(0))
    }

    pub(crate) fn status(&self, id: SocketId) -> Status {
        self.of(id).status(id.of_stack(0))
    }

    pub(crate) fn tcp_bind(&mut self, id: SocketId, address: SocketAddr, reuse: Reuse) -> Result<()> {
        self.of_mut(id).tcp_bind(id.of_stack(0), address, reuse)
    }

    pub(crate) fn tcp_listen(&mut self, now: Instant, id: SocketId, backlog: u32) -> Result<()> {
        self.of_mut(id).tcp_listen(now, id.of_stack(0), backlog)
    }

    pub(crate) fn tcp_connect(&mut self, now: Instant, id: SocketId, peer: SocketAddr) -> Result<()> {
        self.of_mut(id).tcp_connect(now, id.of_stack(0), peer)
    }

    pub(crate) fn tcp_recv_with(
        &mut self,
        now: Instant,
        id: SocketId,
        take: impl FnOnce([&[u8]; 2]) -> usize,
    ) -> Result<usize> {
        self.of_mut(id).tcp_recv_with(now, id.of_stack(0), take)
    }

    /// Sends an urgent byte. On a home-routed socket it is sent as ordinary data.
    pub(crate) fn tcp_send_urgent(&mut self, now: Instant, id: SocketId, byte: u8) -> Result<usize> {
        self.of_mut(id).tcp_send_urgent(now, id.of_stack(0), byte)
    }

    /// The urgent byte, if it has arrived; `peek` leaves it in the stack.
    pub(crate) fn tcp_recv_urgent(&mut self, id: SocketId, peek: bool) -> Option<u8> {
        self.of_mut(id).tcp_recv_urgent(id.of_stack(0), peek)
    }

    pub(crate) fn tcp_shutdown(&mut self, now: Instant, id: SocketId, how: Shutdown) -> Result<()> {
        self.of_mut(id).tcp_shutdown(now, id.of_stack(0), how)
    }

    pub(crate) fn tcp_close(&mut self, now: Instant, id: SocketId) {
        self.of_mut(id).tcp_close(now, id.of_stack(0))
    }

    pub(crate) fn tcp_abort(&mut self, now: Instant, id: SocketId) {
        self.of_mut(id).tcp_abort(now, id.of_stack(0))
    }

    pub(crate) fn tcp_endpoints(&self, id: SocketId) -> (Option<SocketAddr>, Option<SocketAddr>) {
        self.of(id).tcp_endpoints(id.of_stack(0))
    }

    pub(crate) fn tcp_set(&mut self, now: Instant, id: SocketId, option: TcpOption) -> Result<()> {
        self.of_mut(id).tcp_set(now, id.of_stack(0), option)
    }

    /// It has no effect on a home-routed socket.
    pub(crate) fn tcp_expect_more(&mut self, id: SocketId, ahead: u32) {
        if let Some(stack) = self.of_mut(id).as_here() {
            stack.tcp_expect_more(id.of_stack(0), ahead);
        }
    }

    /// Returns false for a home-routed socket, which keeps its policy.
    pub(crate) fn tcp_set_policy(&mut self, id: SocketId, policy: netstack::Policy) -> bool {
        self.of_mut(id).as_here().map(|stack| stack.tcp_set_policy(id.of_stack(0), policy)).is_some()
    }

    pub(crate) fn tcp_options(&self, id: SocketId) -> &TcpOptions {
        self.of(id).tcp_options(id.of_stack(0))
    }

    pub(crate) fn tcp_info(&self, now: Instant, id: SocketId) -> TcpInfo {
        self.of(id).tcp_info(now, id.of_stack(0))
    }

    pub(crate) fn take_error(&mut self, id: SocketId) -> Option<SocketError> {
        self.of_mut(id).take_error(id.of_stack(0))
    }
}

/// The configuration of an inner stack, which has only loopback.
fn inner_config() -> netstack::Config {
    netstack::Config { addresses: Vec::new(), mtu: 65_535, ..netstack::Config::default() }
}
