//! A listening socket: its queues and their bounds.
//!
//! The bounds are Linux's: the accept queue holds one more than the backlog. While it is full, SYNs are dropped and
//! final ACKs are ignored; the handshake is retried by the peer's data or by the SYN-ACK timer.

use std::collections::VecDeque;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Instant;

/// The maximum backlog (Linux: `somaxconn`).
pub(crate) const BACKLOG_MAX: u32 = 4096;

/// The state of a listening socket.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Listener {
    pub(crate) backlog: u32,
    /// The number of half-open connections.
    pub(crate) half_open: u32,
    /// The accept queue: socket slots, oldest first.
    pub(crate) queue: VecDeque<u32>,
    /// The number of SYNs and final ACKs that found a queue full.
    pub(crate) overflows: u64,
    /// The time at which the last SYN cookie was sent.
    pub(crate) cookie_sent_at: Option<Instant>,
}

impl Listener {
    pub(crate) fn new(backlog: u32) -> Self {
        Listener { backlog: backlog.min(BACKLOG_MAX), ..Listener::default() }
    }

    pub(crate) fn set_backlog(&mut self, backlog: u32) {
        self.backlog = backlog.min(BACKLOG_MAX);
    }

    /// Linux: `sk_acceptq_is_full`.
    pub(crate) fn accept_queue_is_full(&self) -> bool {
        self.queue.len() > self.backlog as usize
    }

    /// Whether an ACK that matches no connection may carry a SYN cookie (Linux: `tcp_synq_no_recent_overflow`).
    pub(crate) fn expects_cookies(&self, now: Instant) -> bool {
        /// Roughly the maximum lifetime of a cookie.
        const RECENT: Duration = Duration::from_secs(120);
        self.cookie_sent_at.is_some_and(|at| now.since(at) < RECENT)
    }

    /// Linux: `inet_csk_reqsk_queue_is_full`.
    pub(crate) fn syn_queue_is_full(&self) -> bool {
        //= https://www.rfc-editor.org/rfc/rfc4987#section-3.3
        //# The number of half-open connections per listener is limited.
        self.half_open >= self.backlog.max(1)
    }
}
