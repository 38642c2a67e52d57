//! Decides whether the short [`Progress`](crate::bridge::Progress) record can describe what has happened to a socket.

use netstack::State;
use sys::net::kernel_tcp::{Record, Variables};

use super::decode;

/// Whether a socket is established, and has no state that such a record lacks.
pub(super) fn is_ordinary(record: &Record) -> bool {
    let at = &record.variables;
    let is_special = at.is_read_shut || at.urgent.is_some() || at.skipped.is_some() || at.error != 0;
    // A program that has sent data doesn't wait in connect(2).
    decode::state(record) == State::Established && !is_special && !(at.is_connecting && at.bytes_acked <= 1)
}

/// Whether such a record turns the `earlier` state of a socket into this one.
pub(super) fn follows(earlier: &Record, record: &Record) -> bool {
    let identity = |it: &Record| {
        let Variables { mss_clamp, snd_wscale, rcv_wscale, sack_ok, timestamps, .. } = it.variables;
        (
            it.address,
            it.local,
            it.remote,
            it.options,
            (mss_clamp, snd_wscale, rcv_wscale, sack_ok, timestamps.is_some()),
        )
    };
    is_ordinary(record) && identity(earlier) == identity(record)
}

/// The state of a socket whose queues have been emptied.
pub(super) fn without_queues(record: &Record) -> Record {
    let Variables { write_seq, rcv_nxt, .. } = record.variables;
    let variables = Variables { snd_una: write_seq, snd_nxt: write_seq, snd_up: write_seq, ..record.variables.clone() };
    Record { variables: Variables { copied_seq: rcv_nxt, rcv_wup: rcv_nxt, ..variables }, ..record.clone() }
}
