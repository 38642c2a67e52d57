//! The bridge's part in [delegating connections](crate::workers) to other threads.
//!
//! A delegated socket stays in the bridge, without its connection and without our end of its pair. A system call on it
//! is deferred until the worker has returned both.

use std::net::SocketAddr;
use std::os::fd::AsFd;

use api::NetThreads;
use api::sockets::SocketKey;
use netstack::{DelegatedConnection, SocketId, State};
use serde::{Deserialize, Serialize};
use sys::process::seccomp::Notification;

use super::stream::StreamState;
use crate::bridge::Bridge;
use crate::bridge::socket::{Connected, DetachedEnd, End, Ended, Phase, Socket};

/// The saved state of a job's net threads.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ThreadsImage {
    /// The job's own setting.
    pub(crate) setting: Option<NetThreads>,
    /// The number of threads that the load has needed. The target starts with it.
    pub(crate) wanted: usize,
}

/// A connection on its way to a worker.
pub(crate) struct Delegated {
    pub(in crate::bridge) key: SocketKey,
    pub(in crate::bridge) connection: DelegatedConnection,
    pub(in crate::bridge) end: DetachedEnd,
    pub(in crate::bridge) connected: Connected,
    /// Whether received data may be spliced into the pair.
    pub(in crate::bridge) allows_zero_copy: bool,
}

/// A connection on its way back.
pub(crate) struct Returned {
    pub(in crate::bridge) delegated: Delegated,
    /// The worker's last finding. A reset shows in the pair only once, so the bridge couldn't find it again.
    pub(in crate::bridge) verdict: StreamState,
}

impl Returned {
    pub(crate) fn key(&self) -> SocketKey {
        self.delegated.key
    }
}

/// The request to return a connection.
pub(crate) struct Recall(pub(crate) SocketKey);

/// The bridge's state of delegation.
#[derive(Default)]
pub(in crate::bridge) struct Delegation {
    /// The number of delegated sockets.
    count: usize,
    /// The number of uses after which a connection is busy; `None` while nothing is to be delegated.
    busy_after: Option<u8>,
    /// The busy connections that were used in this round.
    busy: Vec<SocketKey>,
    recalls: Vec<Recall>,
    /// Deferred calls, each with the socket that it waits for. `None` means all sockets.
    deferred: Vec<(Notification, Option<SocketKey>)>,
}

impl Delegation {
    /// Records that data may have passed a connection's pair.
    pub(in crate::bridge) fn note_use(&mut self, key: SocketKey, end: &mut End) {
        if let Some(busy_after) = self.busy_after {
            end.uses = end.uses.saturating_add(1);
            if end.uses >= busy_after && self.busy.last() != Some(&key) {
                self.busy.push(key);
            }
        }
    }
}

impl Bridge {
    /// Whether connections may be delegated now. If not, the caller must recall them all.
    pub(crate) fn allows_delegation(&mut self) -> bool {
        let serves_programs = self.stack.as_here().is_some() && self.stack.as_home().is_none();
        let waits_for_all = self.delegation.deferred.iter().any(|(_, key)| key.is_none());
        serves_programs && self.takeover.is_none() && !waits_for_all
    }

    /// Returns the busy connections that were used since the last call, and sets the threshold for the next.
    pub(crate) fn take_busy(&mut self, busy_after: Option<u8>) -> Vec<SocketKey> {
        self.delegation.busy_after = busy_after;
        std::mem::take(&mut self.delegation.busy)
    }

    pub(crate) fn take_recalls(&mut self) -> Vec<Recall> {
        std::mem::take(&mut self.delegation.recalls)
    }

    pub(crate) fn key_of(&self, id: SocketId) -> Option<SocketKey> {
        self.by_id.get(&id).copied()
    }

    /// The local and remote address of a socket that can be delegated. Loopback connections normally can't, because each
    /// of their packets would have to be passed between the threads.
    pub(crate) fn delegable(&mut self, key: SocketKey, even_loopback: bool) -> Option<(SocketAddr, SocketAddr)> {
        let Socket {
            phase: Phase::Connected { id, end, .. }, native: None, shut_read: false, shut_write: false, ..
        } = self.sockets.get(&key)?
        else {
            return None;
        };
        let is_awaited = self.has_pending_peek(key) || self.delegation.deferred.iter().any(|(_, it)| *it == Some(key));
        // A system call resets the uses.
        let is_ready = end.uses > 0 && !end.read_hung_up && !is_awaited;
        let stack = self.stack.as_here().filter(|_| id.stack() == 0 && is_ready)?;
        let (local, remote) = stack.tcp_endpoints(*id);
        let is_looped =
            |remote: &SocketAddr| remote.ip().is_loopback() || stack.config().addresses.contains(&remote.ip());
        let is_established = stack.status(*id).state == State::Established;
        let remote = remote.filter(|remote| remote.ip() != crate::RESOLVER && (even_loopback || !is_looped(remote)));
        local.zip(remote).filter(|_| is_established)
    }

    /// Takes a [delegable](Bridge::delegable) socket's connection and our end of its pair.
    pub(crate) fn delegate(&mut self, key: SocketKey) -> Option<Delegated> {
        let socket = self.sockets.get_mut(&key)?;
        let Phase::Connected { id, .. } = socket.phase else { return None };
        let connection = self.stack.as_here()?.delegate(id)?;
        let Phase::Connected { end, connected, .. } = std::mem::replace(&mut socket.phase, Phase::Delegated { id })
        else {
            return None;
        };
        self.delegation.count += 1;
        Some(Delegated { key, connection, end: end.detach(&self.epoll), connected, allows_zero_copy: !self.spliced })
    }

    /// Puts a connection back into its socket.
    pub(crate) fn take_back(&mut self, Returned { delegated, verdict }: Returned) {
        let Delegated { key, connection, end, connected, allows_zero_copy: _ } = delegated;
        let (Some(socket), Some(stack)) = (self.sockets.get_mut(&key), self.stack.as_here()) else { return };
        let Phase::Delegated { id } = socket.phase else { return };
        self.delegation.count -= 1;
        stack.reclaim(self.now, id, connection);
        let end = end.attach();
        let watched = crate::bridge::watch(&self.epoll, key, end.fd.as_fd());
        socket.phase = Phase::Connected { id, end, connected };
        match watched {
            Ok(()) => self.conclude(key, verdict),
            Err(error) => {
                tracing::error!(%error, %key, "can't watch a socket pair; the connection is reset");
                self.break_pair(key, libc::ECONNRESET, Ended::Broken);
                self.stack.tcp_abort(self.now, id);
            }
        }
        self.enqueue(key);
    }

    /// Terminates a socket whose worker has exited without returning it.
    pub(crate) fn lose_delegated(&mut self, key: SocketKey) {
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        let Phase::Delegated { id } = socket.phase else { return };
        socket.error = Some(libc::ECONNRESET);
        self.delegation.count -= 1;
        self.set_gone(key, Ended::Broken);
        self.stack.tcp_abort(self.now, id);
    }

    /// Defers a call if its socket is delegated, and returns whether it did.
    pub(in crate::bridge) fn defer_for(&mut self, call: &Notification, key: SocketKey) -> bool {
        let is_delegated = self.recall_if_delegated(key);
        if is_delegated {
            self.delegation.deferred.push((*call, Some(key)));
        }
        is_delegated
    }

    /// Notes a call on a socket, and returns whether the socket must first come back from its worker.
    pub(in crate::bridge) fn recall_if_delegated(&mut self, key: SocketKey) -> bool {
        let Some(socket) = self.sockets.get_mut(&key) else { return false };
        if let Some(end) = socket.end_mut() {
            end.uses = 0;
        }
        let is_delegated = matches!(socket.phase, Phase::Delegated { .. });
        if is_delegated {
            self.delegation.recalls.push(Recall(key));
        }
        is_delegated
    }

    /// Defers a call if any socket is delegated, and returns whether it did.
    pub(in crate::bridge) fn defer_for_all(&mut self, call: &Notification) -> bool {
        if self.delegation.count > 0 {
            self.delegation.deferred.push((*call, None));
        }
        self.delegation.count > 0
    }

    /// Whether [`Bridge::handle_deferred_calls`] has a call to handle.
    pub(crate) fn has_deferred_call(&self) -> bool {
        self.next_deferred().is_some()
    }

    /// Handles the deferred calls whose sockets are back.
    pub(crate) fn handle_deferred_calls(&mut self) {
        while let Some(index) = self.next_deferred() {
            let (call, _) = self.delegation.deferred.remove(index);
            if self.listener.is_valid(call.id) {
                self.handle_call(&call);
            }
        }
    }

    fn next_deferred(&self) -> Option<usize> {
        let is_back = |key| !matches!(self.sockets.get(key), Some(Socket { phase: Phase::Delegated { .. }, .. }));
        self.delegation.deferred.iter().position(|(_, key)| key.as_ref().map_or(self.delegation.count == 0, is_back))
    }
}
