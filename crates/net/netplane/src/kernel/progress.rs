//! The short record of a connection that has only carried data since the target restored it.

use std::time::Duration;

use api::sockets::SocketKey;
use netstack::State;
use netstack::portable::{Buffered, Connection};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use sys::net::kernel_tcp::{Record, Variables};

use super::decode;

/// The variables and queues of an established connection. It is encoded without field names.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Progress(pub(super) SocketKey, [u32; 8], bool, [(ByteBuf, usize); 2]);

impl Progress {
    /// `None` if the connection has urgent data.
    pub(super) fn take_from(key: SocketKey, it: &mut Connection) -> Option<Progress> {
        if it.unread.urgent.is_some() || it.written.urgent.is_some() {
            return None;
        }
        let ((recent, clock), rtt_us) =
            (it.timestamps.unwrap_or_default(), it.rtt.map_or(0, |it| it.as_micros() as u32));
        let numbers = [it.snd_una, it.outstanding as u32, it.snd_wnd, it.rcv_nxt, it.rcv_wnd, recent, clock, rtt_us];
        let queues = [&mut it.unread, &mut it.written].map(|it| (std::mem::take(&mut it.bytes).into(), it.omitted));
        Some(Progress(key, numbers, it.owes_ack, queues))
    }

    /// Updates the connection that was sent during pre-copy.
    pub(super) fn apply(self, it: &mut Connection) {
        let Progress(_, [snd_una, outstanding, snd_wnd, rcv_nxt, rcv_wnd, recent, clock, rtt_us], owes_ack, queues) =
            self;
        (it.snd_una, it.outstanding, it.snd_wnd) = (snd_una, outstanding as usize, snd_wnd);
        (it.rcv_nxt, it.rcv_wnd, it.owes_ack) = (rcv_nxt, rcv_wnd, owes_ack);
        it.timestamps = it.timestamps.map(|_| (recent, clock));
        it.rtt = (rtt_us != 0).then(|| Duration::from_micros(rtt_us.into()));
        [it.unread, it.written] = queues.map(|(bytes, omitted)| {
            let mut queue = Buffered::default();
            (queue.bytes, queue.omitted) = (bytes.into_vec(), omitted);
            queue
        });
    }
}

/// Whether a socket is established, and has no state that a [`Progress`] lacks.
pub(super) fn is_ordinary(record: &Record) -> bool {
    let at = &record.variables;
    let is_special = at.is_read_shut || at.urgent.is_some() || at.skipped.is_some() || at.error != 0;
    // A program that has sent data doesn't wait in connect(2).
    decode::state(record) == State::Established && !is_special && !(at.is_connecting && at.bytes_acked <= 1)
}

/// Whether a [`Progress`] turns the `earlier` state of a socket into this one.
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
