//! The socket calls on a connection: send, receive, close and set options.

use std::time::Duration;

use super::super::Env;
use super::super::timers::Timer;
use super::super::urgent::NoUrgent;
use super::{Connection, DELAYED_ACK_MAX, KEEP_SMALL, QUICK_ACKS, receive_limit};
use crate::State;

/// The most send buffer space offered in one call. This keeps the ring close to the size of the queued data, and a
/// smaller ring is more likely to stay in the CPU cache.
const SEND_SPACE_PER_CALL: usize = 256 << 10;

impl Connection {
    /// Whether the program may still send.
    pub(crate) const fn can_send(&self) -> bool {
        matches!(self.state, State::Established | State::CloseWait | State::SynSent | State::SynReceived)
            && !self.snd.fin_queued()
    }

    pub(crate) fn send_space(&self, env: &Env<'_>) -> usize {
        if !self.can_send() || matches!(self.state, State::SynSent | State::SynReceived) {
            return 0;
        }
        let space = self.send_limit(env).saturating_sub(self.snd.queued());
        match env.options.notsent_lowat {
            0 | u32::MAX => space,
            // With less than a segment, Nagle's algorithm would delay all data.
            low => space.min((low as usize).max(self.mss()).saturating_sub(self.snd.unsent_payload())),
        }
    }

    pub(crate) fn readable(&self) -> usize {
        self.rcv.readable()
    }

    pub(crate) const fn peer_closed(&self) -> bool {
        self.rcv.finished()
    }

    pub(crate) fn unsent(&self) -> usize {
        self.snd.unsent_payload()
    }

    pub(crate) fn unacked(&self) -> usize {
        self.snd.outstanding()
    }

    pub(crate) fn send_with(&mut self, env: &Env<'_>, fill: impl FnOnce([&mut [u8]; 2]) -> usize) -> usize {
        let space = self.send_space(env);
        let room = self.snd.room(space.min(SEND_SPACE_PER_CALL));
        let available = room[0].len() + room[1].len();
        let written = fill(room).min(available);
        self.snd.commit(written);
        self.before_sending(env);
        written
    }

    /// `MSG_MORE` of the write that ends `ahead` bytes after the queued data.
    pub(crate) fn expect_more(&mut self, ahead: usize) {
        self.awaits_more = [self.awaits_more[1], Some(self.snd.end() + ahead)];
    }

    /// Queues `bytes` regardless of the send buffer's limit.
    pub(crate) fn send_unbounded(&mut self, env: &Env<'_>, bytes: &[u8]) {
        self.snd.append(bytes);
        self.before_sending(env);
    }

    /// Decays cwnd after an idle period (RFC 5681, 4.1), and detects request-response traffic.
    fn before_sending(&mut self, env: &Env<'_>) {
        if self.snd.outstanding() == 0 && self.state != State::SynSent {
            let idle = env.now.since(self.last_data_sent);
            let mss = self.mss();
            if idle > self.rtt.rto() {
                self.congestion.on_idle(idle, self.rtt.rto(), mss);
                self.last_data_sent = env.now;
            }
        }
        // Sending soon after receiving indicates request-response traffic (Linux: `tcp_event_data_sent`).
        let received = self.statistics.data_segments_in > 0;
        if received && env.now.since(self.last_data_received) < DELAYED_ACK_MAX {
            self.acking.interactive = true;
        }
    }

    pub(crate) fn receive_with(&mut self, env: &Env<'_>, take: impl FnOnce([&[u8]; 2]) -> usize) -> usize {
        let before = self.rcv.window();
        let taken = take(self.rcv.readable_parts()).min(self.rcv.readable());
        if taken > 0 {
            self.rcv.consume(env.now, taken, self.rtt.smoothed());
            self.rcv.release_small(KEEP_SMALL);
            self.after_reading(before);
        }
        taken
    }

    /// `send(MSG_OOB)`: queues as much as fits, and marks the last queued byte as urgent.
    pub(crate) fn send_urgent(&mut self, env: &Env<'_>, bytes: &[u8]) -> usize {
        let mut written = 0;
        // `send_with` offers the free space in several steps.
        while written < bytes.len() {
            let rest = &bytes[written..];
            let step = self.send_with(env, |[first, second]| {
                let head = rest.len().min(first.len());
                first[..head].copy_from_slice(&rest[..head]);
                let tail = (rest.len() - head).min(second.len());
                second[..tail].copy_from_slice(&rest[head..head + tail]);
                head + tail
            });
            if step == 0 {
                break;
            }
            written += step;
        }
        if written > 0 {
            self.snd.mark_urgent();
        }
        written
    }

    /// `recv(MSG_OOB)`
    pub(crate) fn receive_urgent(&mut self, peek: bool) -> Result<u8, NoUrgent> {
        self.rcv.take_urgent(peek)
    }

    /// The number of bytes before the urgent mark, and whether the urgent byte is available.
    pub(crate) fn urgent(&self) -> Option<(usize, bool)> {
        self.rcv.urgent()
    }

    /// Discards all unread data, including data after the urgent mark.
    pub(super) fn discard_unread(&mut self, env: &Env<'_>) {
        while self.rcv.readable() > 0 {
            let unread = self.rcv.readable();
            self.receive_with(env, |_| unread);
        }
    }

    /// After a read, schedules a window update if the window can double, or a pending ACK if the buffer is now empty
    /// (Linux: `__tcp_cleanup_rbuf`).
    pub(super) fn after_reading(&mut self, advertised_window: usize) {
        if self.rcv.finished() || !self.is_synchronized() {
            return;
        }
        let possible = self.rcv.window_to_offer();
        let segment = usize::from(self.size.own).min(self.rcv.limit() / 2);
        let can_double = possible >= 2 * advertised_window && possible >= advertised_window + segment;
        if can_double || self.rcv.can_reopen() {
            self.acking.now = true;
        }
        if self.acking.owed && !self.acking.interactive && self.rcv.readable() == 0 {
            self.acking.soon = true;
        }
    }

    /// `shutdown(SHUT_WR)`: queues a FIN after the buffered data.
    pub(crate) fn shutdown_write(&mut self) {
        match self.state {
            State::Established => self.state = State::FinWait1,
            // RFC 9293 (3.10.4): the FIN waits for the handshake.
            State::SynReceived => {}
            State::CloseWait => self.state = State::LastAck,
            _ => return,
        }
        self.snd.queue_fin();
    }

    /// `shutdown(SHUT_RD)`: discards unread and future data.
    pub(crate) fn shutdown_read(&mut self, env: &Env<'_>) {
        self.read_shut = true;
        self.discard_unread(env);
    }

    /// `close(2)`: orphans the connection and queues a FIN.
    pub(crate) fn close(&mut self, env: &Env<'_>) {
        self.orphan = true;
        self.shutdown_write();
        self.timers.stop(Timer::KeepAlive);
        if self.state == State::FinWait2 {
            self.start_fin_wait_2(env);
        }
    }

    /// Limits how long an orphan waits for the peer's FIN (`TCP_LINGER2`).
    pub(super) fn start_fin_wait_2(&mut self, env: &Env<'_>) {
        if self.orphan {
            let timeout = env.options.linger2.unwrap_or(Duration::ZERO);
            self.timers.set(Timer::FinWait2, env.now + timeout);
        }
    }

    /// Applies a changed socket option.
    pub(crate) fn options_changed(&mut self, env: &Env<'_>, option: crate::TcpOption) {
        use crate::TcpOption;
        match option {
            TcpOption::NoDelay(true) | TcpOption::Cork(false) => self.uncorked = self.snd.end(),
            TcpOption::QuickAck(true) => {
                self.acking.interactive = false;
                self.acking.quick = QUICK_ACKS;
                self.acking.now |= self.acking.owed;
            }
            TcpOption::QuickAck(false) => self.acking.interactive = true,
            TcpOption::KeepAlive(_) | TcpOption::KeepIdle(_) | TcpOption::KeepInterval(_) => self.set_keepalive(env),
            TcpOption::ReceiveBuffer(_) | TcpOption::WindowClamp(_) => self.rcv.set_limit(receive_limit(env)),
            TcpOption::Congestion(kind) => self.congestion.switch(kind),
            TcpOption::OobInline(inline) => self.rcv.set_urgent_inline(inline),
            _ => {}
        }
    }

    pub(super) fn set_keepalive(&mut self, env: &Env<'_>) {
        if !env.options.keepalive || !self.is_synchronized() || self.orphan {
            self.timers.stop(Timer::KeepAlive);
            return;
        }
        self.timers.set(Timer::KeepAlive, self.last_received + env.options.keep_idle);
    }
}
