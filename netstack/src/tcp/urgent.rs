//! Urgent data (RFC 9293, 3.8.5; RFC 6093): a mark in the stream, and the byte before it.
//!
//! The urgent pointer marks the end of urgent data of any length. The sockets API treats only the last urgent byte as
//! out of band: `recv(MSG_OOB)` returns it, and it is removed from the stream unless `SO_OOBINLINE` is set. A read
//! stops at the mark, which `SIOCATMARK` reports. The details follow Linux (`tcp_check_urg`, `tcp_recv_urg`), because
//! programs depend on its quirks.

use serde::{Deserialize, Serialize};

use super::seq::Seq;

/// The urgent byte that the peer announced most recently.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Urgent {
    /// The byte's sequence number.
    pub(crate) at: Seq,
    pub(crate) byte: UrgentByte,
}

/// The byte before the mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum UrgentByte {
    /// Only the urgent pointer has arrived.
    Awaited,
    /// The byte has arrived.
    Held(u8),
    /// The program has read the byte.
    Taken,
}

/// The reason why `recv(MSG_OOB)` has no byte to return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NoUrgent {
    /// No byte was announced, or it was already read, or `SO_OOBINLINE` is set.
    Never,
    /// The byte was announced but has not arrived.
    NotYet,
}

impl Urgent {
    /// Saves the urgent byte if this segment's payload contains it.
    pub(crate) fn capture_byte(&mut self, seq: Seq, payload: &[u8]) {
        if self.byte == UrgentByte::Awaited
            && self.at >= seq
            && let Some(&byte) = payload.get(self.at.since(seq))
        {
            self.byte = UrgentByte::Held(byte);
        }
    }
}
