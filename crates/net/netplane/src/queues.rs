//! Pre-copy of queued socket data.
//!
//! # The problem
//!
//! A server with 500 slow clients can have a megabyte queued for each, which would take the pause four seconds at 1
//! Gbit/s. Copying the queues early isn't enough, because they keep moving: the client acknowledges bytes at one end,
//! and the program appends at the other. Nor can a copy be recognized by its addresses and length. A new connection
//! from the same port may have queued as many bytes, and would be restored with the data of its predecessor.
//!
//! # The rule
//!
//! Each queue is a window on a stream whose bytes never change, so a [`Span`] of offsets identifies its content, and
//! the span's incarnation identifies the stream. The source's [`Ledger`] remembers the span that the target's
//! [`Copies`] have of each queue. If the queue starts within that span and doesn't end before it, only the new bytes
//! are sent. Otherwise all are.
//!
//! ```text
//! offset          1000      4000      9000      12000
//! target's copy   [-------------------)
//! queue now                 [-------------------)
//! update                    [keep 5000|3000 new )
//! ```
//!
//! The freeze is one more such round: its image has the last updates, and only the lengths of the queues. The target
//! rejects an image for which a copy is missing or has another length. A queue shorter than [`QUEUE_BYTES_MIN`] stays
//! in the image.

use std::ops::Range;

use api::sockets::SocketKey;
use netstack::{Direction, QueueCopy, QueueId};
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};

use crate::error::NetError;

/// A shorter queue costs less in the image than its updates would.
const QUEUE_BYTES_MIN: u64 = 512;
/// The most data in one update, and in one message. The net thread copies about this much at a time.
const BATCH_BYTES: usize = 512 << 10;
/// An upper bound of an encoded update without its data.
const UPDATE_BYTES: usize = 160;

/// Names a queue in both engines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum QueueKey {
    /// A queue of a connection. A send queue continues in the socket pair.
    Connection(QueueId),
    /// The data that waits for the program in a socket pair.
    Unread(SocketKey),
}

/// A part of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    /// Differs between successive streams with the same key.
    pub incarnation: u128,
    pub offsets: Range<u64>,
}

/// Makes the target drop all but the last `keep` bytes of its copy, and append `bytes`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Update {
    pub key: QueueKey,
    pub keep: usize,
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}

/// A step of a round, from [`crate::NetPlane::copy_queues`].
#[derive(Debug, Default)]
pub struct QueueBatch {
    updates: Vec<Update>,
    /// The bytes in the queues of this step.
    pub queued_bytes: u64,
    /// Those among them that the target didn't have.
    pub new_bytes: u64,
    /// The others of the send queues whose start has moved, which a kernel socket must get again.
    pub shifted_bytes: u64,
    /// The connections of this step, none of which is pre-copied as idle.
    pub connections: u32,
    /// Whether this step ends the round.
    pub is_last: bool,
}

impl QueueBatch {
    /// The messages for [`crate::Arrival::add_queues`], each shorter than 1 MiB.
    pub fn messages(&self) -> impl Iterator<Item = Result<Vec<u8>, codec::Error>> + '_ {
        let mut rest = &self.updates[..];
        std::iter::from_fn(move || {
            let mut size = 0;
            let fitting = rest.iter().take_while(|update| {
                size += UPDATE_BYTES + update.bytes.len();
                size <= UPDATE_BYTES + BATCH_BYTES
            });
            let message = rest.split_off(..fitting.count())?;
            (!message.is_empty()).then(|| codec::to_vec(&message))
        })
    }

    pub(crate) fn into_updates(self) -> Vec<Update> {
        self.updates
    }
}

/// The source's record of the target's copies.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// The queues of this round.
    current: FxHashMap<QueueKey, Span>,
    /// Those of the previous round that this one hasn't visited.
    earlier: FxHashMap<QueueKey, Span>,
    pub batch: QueueBatch,
}

impl Ledger {
    /// Brings the target's copy of a queue up to date, and returns whether it now equals the queue.
    ///
    /// `read(count)` returns the queue's last `count` bytes. It returns fewer, from the end, if the queue is in use.
    pub fn update(&mut self, key: QueueKey, queue: Span, read: impl FnOnce(usize) -> Vec<u8>) -> bool {
        let Range { start, end } = queue.offsets;
        if end - start < QUEUE_BYTES_MIN {
            return false;
        }
        self.batch.queued_bytes += end - start;
        self.current.extend(self.earlier.remove_entry(&key));
        let sent = self.current.get(&key).filter(|sent| sent.incarnation == queue.incarnation);
        let known = match sent {
            Some(sent) if *sent == queue => return true,
            Some(sent) if sent.offsets.contains(&start) && sent.offsets.end <= end => sent.offsets.end,
            _ => start,
        };
        let is_send_queue = matches!(key, QueueKey::Connection(id) if id.direction() == Direction::Send);
        if is_send_queue && sent.is_some_and(|sent| sent.offsets.start != start) {
            self.batch.shifted_bytes += known - start;
        }
        let missing = (end - known) as usize;
        let bytes = if missing > 0 { read(missing) } else { Vec::new() };
        self.batch.new_bytes += missing as u64;
        let is_whole = bytes.len() == missing;
        if is_whole || !bytes.is_empty() {
            let keep = if is_whole { (known - start) as usize } else { 0 };
            self.current.insert(key, Span { offsets: end - (keep + bytes.len()) as u64..end, ..queue });
            self.push(key, keep, bytes);
        }
        is_whole
    }

    fn push(&mut self, key: QueueKey, keep: usize, bytes: Vec<u8>) {
        if bytes.len() <= BATCH_BYTES {
            return self.batch.updates.push(Update { key, keep, bytes });
        }
        let pieces = bytes.chunks(BATCH_BYTES).zip((keep..).step_by(BATCH_BYTES));
        self.batch.updates.extend(pieces.map(|(bytes, keep)| Update { key, keep, bytes: bytes.to_vec() }));
    }

    /// Whether the net thread should return to its packets.
    pub fn is_batch_full(&self) -> bool {
        self.batch.new_bytes >= BATCH_BYTES as u64 || self.batch.connections >= 256
    }

    /// Drops the copies of the queues that this round hasn't found.
    pub fn end_round(&mut self) {
        let gone = std::mem::replace(&mut self.earlier, std::mem::take(&mut self.current));
        gone.into_keys().for_each(|key| self.push(key, 0, Vec::new()));
        self.batch.is_last = true;
    }
}

/// The target's copies of the queues.
#[derive(Debug)]
pub(crate) struct Copies {
    queues: FxHashMap<QueueKey, QueueCopy>,
    /// The bytes that may still be added.
    room: usize,
}

impl Copies {
    pub fn new(room: usize) -> Copies {
        Copies { queues: FxHashMap::default(), room }
    }

    pub fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    pub fn apply(&mut self, updates: Vec<Update>) -> Result<(), NetError> {
        for Update { key, keep, bytes } in updates {
            let mut copy = self.queues.remove(&key).unwrap_or_default();
            let dropped = copy.len().checked_sub(keep).ok_or_else(|| key.missing())?;
            let no_memory =
                || NetError::io("keep the data of the job's sockets")(std::io::ErrorKind::OutOfMemory.into());
            self.room = (self.room + dropped).checked_sub(bytes.len()).ok_or_else(no_memory)?;
            copy.advance(keep, &bytes);
            self.queues.extend((!copy.is_empty()).then_some((key, copy)));
        }
        Ok(())
    }

    pub fn get(&self, key: QueueKey) -> Option<&QueueCopy> {
        self.queues.get(&key)
    }

    /// Removes a copy, and returns it if it has this length.
    pub fn take(&mut self, key: QueueKey, len: usize) -> Option<QueueCopy> {
        self.queues.remove(&key).filter(|copy| copy.len() == len)
    }
}

/// Decodes one of a batch's [messages](QueueBatch::messages).
pub(crate) fn decode(message: &[u8]) -> Result<Vec<Update>, NetError> {
    codec::from_slice(message).map_err(|error| NetError::Corrupt(error.to_string()))
}

impl QueueKey {
    pub fn missing(self) -> NetError {
        NetError::Corrupt(format!("the data of {self:?} was never copied"))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KEY: QueueKey = QueueKey::Unread(SocketKey(1));

    /// The last `count` bytes of a span.
    fn content(span: &Span, count: usize) -> Vec<u8> {
        let byte = |offset: u64| ((offset ^ span.incarnation as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as u8;
        (span.offsets.end - count as u64..span.offsets.end).map(byte).collect()
    }

    /// Ends a round, and returns the length of its messages.
    fn deliver(ledger: &mut Ledger, copies: &mut Copies) -> Result<usize, NetError> {
        ledger.end_round();
        let batch = std::mem::take(&mut ledger.batch);
        let messages = batch.messages().map(Result::unwrap).inspect(|message| assert!(message.len() < 1 << 20));
        messages.map(|message| copies.apply(decode(&message)?).map(|()| message.len())).sum()
    }

    proptest! {
        #[test]
        fn the_copy_equals_the_queue_after_any_rounds(
            rounds in proptest::collection::vec((0..3000u64, 0..4000u64, 0..6u8, 0..5000usize), 1..12),
        ) {
            let (mut ledger, mut copies) = (Ledger::default(), Copies::new(5000));
            let mut span = Span { incarnation: 0, offsets: 0..0 };
            for (consumed, len, reconnects, readable) in rounds {
                span.offsets = span.offsets.start + consumed..span.offsets.start + consumed + len;
                ledger.update(KEY, span.clone(), |count| content(&span, count.min(readable)));
                deliver(&mut ledger, &mut copies).unwrap();
                span.incarnation += u128::from(reconnects == 0);
            }
            span.offsets.end += QUEUE_BYTES_MIN;
            prop_assert!(ledger.update(KEY, span.clone(), |count| content(&span, count)));
            deliver(&mut ledger, &mut copies).unwrap();
            let len = span.offsets.clone().count();
            prop_assert_eq!(copies.take(KEY, len).unwrap().split_tail(len), content(&span, len));
        }
    }

    #[test]
    fn only_new_bytes_are_sent_and_the_target_keeps_its_limit() {
        let (mut ledger, mut copies) = (Ledger::default(), Copies::new(2_000_000));
        let mut round = |key, offsets| {
            let span = Span { incarnation: 0, offsets };
            ledger.update(key, span.clone(), |count| content(&span, count));
            deliver(&mut ledger, &mut copies)
        };
        assert!(round(KEY, 0..1_500_000).unwrap() > 1_500_000);
        assert_eq!(round(KEY, 0..1_500_000).unwrap(), 0);
        assert!((1000..1200).contains(&round(KEY, 1000..1_501_000).unwrap()));
        round(KEY, 0..0).unwrap();
        let other = QueueKey::Unread(SocketKey(2));
        round(other, 0..2_000_000).expect("the first copy was dropped");
        assert!(round(other, 0..2_000_001).is_err());
    }
}
