//! The kernel engine's part in the [pre-copy of queued data](crate::queues).

use netstack::{Direction, QueueId, State};
use sys::net::kernel_tcp::{Inspector, Record};

use crate::queues::{Ledger, QueueKey, Span};

/// Added to the kernel's byte counters, which may not include the data of a restore.
const FIRST_OFFSET: u64 = 1 << 32;

/// Updates the target's copy of the `len` unread bytes, and returns whether the image can omit them.
pub(super) fn copy_unread(inspector: &Inspector, record: &Record, len: u32, ledger: &mut Ledger) -> bool {
    let at = &record.variables;
    // In these cases the image needs the data in another form.
    let is_special = at.urgent.is_some() || at.skipped.is_some() || at.is_read_shut && !at.has_received_fin;
    let start = FIRST_OFFSET + at.bytes_received - u64::from(at.rcv_nxt.wrapping_sub(at.copied_seq));
    let read = |seq, count| inspector.sample_unread(record, seq, count);
    !is_special && copy(record, Direction::Receive, (at.copied_seq, start), len, ledger, read)
}

/// Like [`copy_unread`], for the unacknowledged data.
pub(super) fn copy_written(inspector: &Inspector, record: &Record, len: u32, ledger: &mut Ledger) -> bool {
    let at = &record.variables;
    let has_urgent = at.snd_up.wrapping_sub(1).wrapping_sub(at.snd_una) < len;
    let read = |seq, count| inspector.sample_unacknowledged(record, seq, count);
    !has_urgent && copy(record, Direction::Send, (at.snd_una, at.bytes_acked), len, ledger, read)
}

/// The queue has `len` bytes, of which the first has the sequence number `seq` and the offset `start`.
fn copy(
    record: &Record,
    direction: Direction,
    (seq, start): (u32, u64),
    len: u32,
    ledger: &mut Ledger,
    read: impl FnOnce(u32, u32) -> std::io::Result<Vec<u8>>,
) -> bool {
    let key = QueueKey::Connection(QueueId::new(record.local, record.remote, direction));
    // A record whose counter and sequence number disagree, because it was read during a change, matches no other.
    let incarnation = u128::from(u64::from(record.address)) << 32 | u128::from(seq.wrapping_sub(start as u32));
    let span = Span { incarnation, offsets: start..start + u64::from(len) };
    let read = |count: usize| read(seq.wrapping_add(len - count as u32), count as u32).unwrap_or_default();
    // The length in such a record may also be negative.
    len.cast_signed() > 0 && record.state != State::Closed.linux_number() && ledger.update(key, span, read)
}
