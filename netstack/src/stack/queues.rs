//! Access to the connections' queued data, so that a driver can transfer it apart from the image.
//!
//! A byte doesn't change while it is queued, so it can be copied long before the freeze. [`Stack::omitting`] then makes
//! an image that has only the lengths of such queues, and [`StackImage::fill`] adds the copies without copying them again.
//! An image with an unfilled queue can't be thawed.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::socket::{Kind, Socket};
use super::{ImageError, Stack, StackImage};
use crate::socket::Direction;
use crate::tcp::ring::Ring;
use crate::tuple::Tuple;
use crate::{SocketId, State};

/// Names a queue among those of a host's open connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct QueueId(Tuple, Direction);

impl QueueId {
    /// The ID of a queue of the connection with these addresses.
    #[must_use]
    pub const fn new(local: SocketAddr, remote: SocketAddr, direction: Direction) -> QueueId {
        let (local_port, remote_port) = (local.port(), remote.port());
        QueueId(Tuple { local: local.ip(), local_port, remote: remote.ip(), remote_port }, direction)
    }

    /// Which of its connection's queues this is.
    #[must_use]
    pub const fn direction(&self) -> Direction {
        self.1
    }
}

/// The content of a queue, from [`Stack::queue`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Queue<'a> {
    /// The queue's name.
    pub id: QueueId,
    /// Differs between successive connections with the same addresses.
    pub incarnation: u128,
    /// The offset of the first queued byte in the stream.
    pub start: u64,
    /// The data.
    pub parts: [&'a [u8]; 2],
}

/// A copy of a queue, which becomes the connection's buffer in [`StackImage::fill`].
#[derive(Debug, Default)]
pub struct QueueCopy(Ring);

impl QueueCopy {
    /// The number of bytes.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether it has no bytes.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The bytes from `offset` on, in two parts.
    #[must_use]
    pub fn parts_from(&self, offset: usize) -> [&[u8]; 2] {
        let offset = offset.min(self.len());
        self.0.parts(offset, self.len() - offset)
    }

    /// Drops all but the last `keep` bytes, and appends `bytes`.
    pub fn advance(&mut self, keep: usize, bytes: &[u8]) {
        self.0.consume(self.len().saturating_sub(keep));
        self.0.append(bytes);
    }

    /// Removes and returns up to `count` bytes from the end.
    pub fn split_tail(&mut self, count: usize) -> Vec<u8> {
        match self.len().saturating_sub(count) {
            0 => std::mem::take(&mut self.0).into_vec(),
            at => self.0.split_off(at),
        }
    }
}

impl Stack {
    /// A queue of an open connection. Returns `None` if it is empty, or has out-of-order data.
    #[must_use]
    pub fn queue(&self, id: SocketId, direction: Direction) -> Option<Queue<'_>> {
        let connection = self.socket(id)?.connection().filter(|connection| connection.state != State::Closed)?;
        let (ring, initial, first) = connection.queue(direction);
        (!ring.is_empty() && ring.extent() == ring.len()).then(|| Queue {
            id: QueueId(connection.tuple, direction),
            incarnation: u128::from(id.index()) << 64 | u128::from(id.generation()) << 32 | u128::from(initial.wire()),
            start: first.since(initial + 1) as u64,
            parts: ring.parts(0, ring.len()),
        })
    }

    /// Calls `freeze`, such as [`Stack::freeze`], so that its image omits the content of these [queues](Stack::queue).
    pub fn omitting<T>(&mut self, queues: &[(SocketId, Direction)], freeze: impl FnOnce(&Stack) -> T) -> T {
        let take = |&(id, direction): &(SocketId, Direction)| {
            self.queue(id, direction)?;
            Some((id, direction, self.socket_mut(id)?.ring_mut(direction)?.take_content()))
        };
        let taken: Vec<_> = queues.iter().filter_map(take).collect();
        let image = freeze(self);
        for (id, direction, content) in taken {
            *self.socket_mut(id).and_then(|socket| socket.ring_mut(direction)).expect("it was just taken") = content;
        }
        image
    }
}

impl StackImage {
    /// Fills each omitted queue with the result of `copy`, which gets its socket, its ID and its length. If a send queue
    /// can take more data, its copy may be longer.
    ///
    /// # Errors
    /// A copy is missing or has the wrong length.
    pub fn fill(
        &mut self,
        mut copy: impl FnMut(SocketId, QueueId, usize) -> Option<QueueCopy>,
    ) -> Result<(), ImageError> {
        let changed = self.rest.iter_mut().flat_map(|rest| rest.values_mut());
        for socket in changed.chain(self.sockets.changed_mut()) {
            let Kind::Connection(connection) = &mut socket.kind else { continue };
            for direction in [Direction::Send, Direction::Receive] {
                let id = QueueId(connection.tuple, direction);
                let may_grow = direction == Direction::Send && connection.can_send();
                let ring = connection.ring_mut(direction);
                if ring.is_omitted() {
                    let fits = |copy: &QueueCopy| copy.len() == ring.len() || may_grow && copy.len() > ring.len();
                    let missing = || ImageError::Corrupt(format!("the data of {id:?} is missing"));
                    *ring = copy(socket.id, id, ring.len()).filter(fits).ok_or_else(missing)?.0;
                }
            }
        }
        Ok(())
    }
}

impl Socket {
    pub(super) fn ring_mut(&mut self, direction: Direction) -> Option<&mut Ring> {
        let Kind::Connection(connection) = &mut self.kind else { return None };
        Some(connection.ring_mut(direction))
    }
}
