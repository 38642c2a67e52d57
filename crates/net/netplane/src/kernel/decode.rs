//! Translates the kernel's state of a socket.

use std::io;
use std::time::Duration;

use netstack::State;
use netstack::portable::Connection;
use sys::net::kernel_tcp::{Inspector, Record, Role};

use super::offsets::Offsets;
use super::queues;
use crate::bridge::socket_error;
use crate::queues::Ledger;

const STATES: [State; 11] = [
    State::Established,
    State::SynSent,
    State::SynReceived,
    State::FinWait1,
    State::FinWait2,
    State::TimeWait,
    State::Closed,
    State::CloseWait,
    State::LastAck,
    State::Listen,
    State::Closing,
];

pub(super) fn state(record: &Record) -> State {
    STATES.into_iter().find(|state| state.linux_number() == record.state).unwrap_or(State::Closed)
}

/// The clock of the kernel's TCP timestamps.
pub(super) fn clock_ms() -> u64 {
    sys::process::clock_ns(libc::CLOCK_MONOTONIC).cast_unsigned() / 1_000_000
}

/// The numbers of unread and of unacknowledged bytes. A FIN takes a sequence number, but is no byte.
pub(super) fn queued(record: &Record) -> (u32, u32) {
    let at = &record.variables;
    let unread = at.rcv_nxt.wrapping_sub(at.copied_seq).saturating_sub(at.has_received_fin.into());
    let written = at.write_seq.wrapping_sub(at.snd_una);
    // Closing a socket discards its unread data.
    let unread = if record.role == Role::Orphan { 0 } else { unread };
    match state(record) {
        State::Established | State::CloseWait => (unread, written),
        State::FinWait1 | State::Closing | State::LastAck => (unread, written.saturating_sub(1)),
        State::FinWait2 | State::Closed => (unread, 0),
        State::Listen | State::SynSent | State::SynReceived | State::TimeWait => (0, 0),
    }
}

/// The connection with its data, except what `ledger` takes. `now_ms` is from [`clock_ms`].
pub(super) fn connection(
    (inspector, offsets): (&Inspector, &Offsets),
    record: &Record,
    now_ms: u64,
    mut ledger: Option<&mut Ledger>,
) -> io::Result<Connection> {
    let at = &record.variables;
    let mut new = Connection::new(record.local, record.remote, state(record));
    if new.state == State::SynReceived && record.role != Role::Request {
        return Err(io::Error::new(io::ErrorKind::Interrupted, "a handshake is being completed"));
    }
    let (unread, written) = queued(record);
    let index =
        |seq: u32, first: u32, len: u32| Some(seq.wrapping_sub(first)).filter(|at| *at < len).map(|at| at as usize);
    if ledger.as_mut().is_some_and(|ledger| queues::copy_unread(inspector, record, unread, ledger)) {
        new.unread.omitted = unread as usize;
    } else {
        new.unread.bytes = inspector.unread(record, unread)?;
    }
    new.unread.urgent = at.urgent.and_then(|seq| index(seq, at.copied_seq, unread));
    if let Some(skipped) = at.skipped.and_then(|seq| index(seq, at.copied_seq, unread)) {
        new.unread.bytes.remove(skipped);
    }
    if ledger.is_some_and(|ledger| queues::copy_written(inspector, record, written, ledger)) {
        new.written.omitted = written as usize;
    } else {
        new.written.bytes = inspector.unacknowledged(record, written)?;
    }
    new.written.urgent = index(at.snd_up.wrapping_sub(1), at.snd_una, written);
    if new.state == State::Closed {
        new.error = socket_error(at.error);
    } else {
        new.outstanding = at.snd_nxt.wrapping_sub(at.snd_una) as usize;
        new.owes_ack = at.rcv_wup != at.rcv_nxt;
    }
    (new.snd_una, new.snd_wnd, new.rcv_nxt) = (at.snd_una, at.snd_wnd, at.rcv_nxt);
    new.rcv_wnd = at.rcv_wnd.saturating_sub(at.rcv_nxt.wrapping_sub(at.rcv_wup));
    (new.has_received_fin, new.sack) = (at.has_received_fin, at.sack_ok);
    new.mss = if at.mss_clamp == 0 { new.mss } else { at.mss_clamp };
    new.scales = at.wscale_ok.then_some((at.snd_wscale, at.rcv_wscale));
    new.timestamps = at.timestamps.map(|(offset, recent)| (recent, (now_ms as u32).wrapping_add(offset)));
    new.rtt = (at.srtt_us != 0).then(|| Duration::from_micros(at.srtt_us.into()));
    offsets.apply(&mut new);
    Ok(new)
}
