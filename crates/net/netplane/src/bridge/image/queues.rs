//! The bridge's part in the [pre-copy of queued data](crate::queues).
//!
//! A pair that has carried urgent data stays in the image, because that byte may leave its stream out of order.

use std::io::IoSliceMut;
use std::os::fd::{AsFd, BorrowedFd};

use netstack::{Direction, SocketId, StackImage, State};
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};
use sys::socket::unix::{self, Receive};
use sys::{fd, socket};

use super::{BridgeImage, SocketKey};
use crate::bridge::Bridge;
use crate::bridge::socket::buffers::MINIMAL_BYTES;
use crate::bridge::socket::{Phase, Socket};
use crate::error::NetError;
use crate::queues::{Copies, Ledger, QueueKey, Span};

/// The offset of a pair's first write. The data of a thaw precedes it.
const FIRST_WRITE: u64 = 1 << 32;

/// The lengths of a pair's queues that its image omits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct OmittedPair {
    pub(super) unread: usize,
    pub(super) written: usize,
    /// The part of `written` that returns to the pair. The stack takes the rest, which needs no copy.
    returned: usize,
}

impl OmittedPair {
    pub(super) fn is_empty(&self) -> bool {
        *self == OmittedPair::default()
    }
}

/// The queues of which the target has exact copies.
#[derive(Debug, Default)]
pub(crate) struct Copied {
    pub in_stack: Vec<(SocketId, Direction)>,
    pub(super) in_pairs: FxHashMap<SocketKey, OmittedPair>,
}

impl Bridge {
    /// The sockets of the local main stack that may have queued data.
    pub(crate) fn changed_sockets(&mut self) -> Vec<SocketId> {
        self.stack.as_here().map(|stack| stack.changed_sockets().collect()).unwrap_or_default()
    }

    /// Updates the target's copies of one socket's queues.
    pub(crate) fn copy_queues(&mut self, id: SocketId, ledger: &mut Ledger, copied: &mut Copied) {
        let (key, is_looped) = (self.key_of(id), self.stack.is_looped(id));
        let unread = key.and_then(|key| self.copy_unread(key, ledger)).unwrap_or(0);
        let mut omitted = OmittedPair { unread, ..OmittedPair::default() };
        let Some(stack) = self.stack.as_here() else { return };
        let is_sending = matches!(stack.status(id).state, State::Established | State::CloseWait);
        let end = key.and_then(|key| match &self.sockets.get(&key)?.phase {
            Phase::Connected { end, .. } if is_sending && !end.marks => Some(end.fd.as_fd()),
            _ => None,
        });
        for (direction, pair) in [(Direction::Send, end), (Direction::Receive, None)] {
            let Some(queue) = stack.queue(id, direction) else { continue };
            let [first, second] = queue.parts;
            let in_pair = pair.and_then(|pair| fd::bytes_waiting(pair).ok()).unwrap_or(0);
            let offsets = queue.start..queue.start + (first.len() + second.len() + in_pair) as u64;
            let read = |count| {
                let third = pair.filter(|_| in_pair > 0).map_or(Some(Vec::new()), |pair| peek_exactly(pair, in_pair));
                third.map(|third| last_bytes(&[first, second, &third], count)).unwrap_or_default()
            };
            if ledger.update(QueueKey::Connection(queue.id), Span { incarnation: queue.incarnation, offsets }, read) {
                copied.in_stack.push((id, direction));
                omitted.written += in_pair;
            }
        }
        // The pair of a loopback connection grows when it is full, so the stack would gain data with every migration.
        omitted.returned = if is_looped { omitted.written } else { omitted.written.min(MINIMAL_BYTES) };
        copied.in_pairs.extend(key.filter(|_| !omitted.is_empty()).map(|key| (key, omitted)));
    }

    /// Returns the length of the data that waits for the program, if the target now has it.
    fn copy_unread(&mut self, key: SocketKey, ledger: &mut Ledger) -> Option<usize> {
        let Socket { phase: Phase::Connected { end, .. }, options, inode, .. } = self.sockets.get(&key)? else {
            return None;
        };
        if end.has_written_urgent || options.peek_offset.is_some() || socket::send_memory(end.fd.as_fd()).ok()? == 0 {
            return None;
        }
        let (incarnation, last) = (u128::from(*inode), FIRST_WRITE + end.written);
        let theirs = self.program_end(key)?;
        let len = fd::bytes_waiting(theirs.as_fd()).ok()?;
        // Only this thread writes, so the peek is short if the program has read meanwhile.
        let read = |count| peek_exactly(theirs.as_fd(), len).map(|all| last_bytes(&[&all], count)).unwrap_or_default();
        ledger
            .update(QueueKey::Unread(key), Span { incarnation, offsets: last - len as u64..last }, read)
            .then_some(len)
    }
}

impl BridgeImage {
    /// Adds the omitted data to this image and to the stack's.
    pub(crate) fn fill(&mut self, stack: &mut StackImage, copies: &mut Copies) -> Result<(), NetError> {
        copies.apply(std::mem::take(&mut self.queue_updates))?;
        let mut writers = FxHashMap::default();
        for socket in self.sockets.iter_mut().filter(|socket| !socket.omitted.is_empty()) {
            let (key, len) = (QueueKey::Unread(socket.key), std::mem::take(&mut socket.omitted.unread));
            if len > 0 {
                socket.unread = copies.take(key, len).ok_or_else(|| key.missing())?.split_tail(len);
            }
            writers.extend(socket.id().map(|id| (id, socket)));
        }
        stack.fill(|id, queue, len| {
            let key = QueueKey::Connection(queue);
            let Some(socket) =
                writers.get_mut(&id).filter(|it| queue.direction() == Direction::Send && it.omitted.written > 0)
            else {
                return copies.take(key, len);
            };
            let OmittedPair { written, returned, .. } = std::mem::take(&mut socket.omitted);
            let mut copy = copies.take(key, len.checked_add(written)?)?;
            socket.written = copy.split_tail(returned);
            Some(copy)
        })?;
        self.check_filled()
    }

    /// Fails if the image still omits data.
    pub(super) fn check_filled(&self) -> Result<(), NetError> {
        match self.sockets.iter().find(|socket| !socket.omitted.is_empty()) {
            Some(socket) => Err(NetError::Corrupt(format!("the data of socket {} is missing", socket.key))),
            None => Ok(()),
        }
    }
}

/// The first `len` bytes that wait at an end of a pair, without changing it.
fn peek_exactly(end: BorrowedFd<'_>, len: usize) -> Option<Vec<u8>> {
    let mut bytes = vec![0; len];
    (unix::receive(end, &mut [IoSliceMut::new(&mut bytes)], Receive::PEEK).ok()? == len).then_some(bytes)
}

/// The last `count` bytes of the concatenated parts.
fn last_bytes(parts: &[&[u8]], count: usize) -> Vec<u8> {
    let mut skip = parts.iter().map(|part| part.len()).sum::<usize>() - count;
    let mut bytes = Vec::with_capacity(count);
    for part in parts {
        bytes.extend_from_slice(part.get(skip..).unwrap_or_default());
        skip = skip.saturating_sub(part.len());
    }
    bytes
}
