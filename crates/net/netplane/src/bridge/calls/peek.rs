//! recv(2) with MSG_PEEK and MSG_WAITALL. For TCP, Linux blocks until the full length is available, whereas a Unix
//! socket returns immediately. The bridge therefore blocks the call until the pair holds enough data, and then lets the
//! kernel execute it.

use std::os::fd::{AsFd, OwnedFd};

use api::sockets::SocketKey;
use sys::fd;
use sys::process::seccomp::Notification;
use sys::socket::unix::{self, Timeout};

use crate::bridge::Bridge;
use crate::bridge::notify::{Reply, int};
use crate::bridge::socket::{Phase, Socket, Waiter};

/// Maximum number of iovecs in a message (`UIO_MAXIOV`).
const PARTS_MAX: usize = 1024;

/// A blocked syscall.
pub(in crate::bridge) struct PendingPeek {
    key: SocketKey,
    waiter: Waiter,
    wanted: usize,
}

impl Bridge {
    /// Lets the kernel execute the call once the requested length is available.
    pub(in crate::bridge) fn call_peek(&mut self, call: &Notification, key: SocketKey, end: &OwnedFd) -> Reply {
        let flags = int(if call.number == libc::SYS_recvfrom { call.args[3] } else { call.args[2] });
        let waits = flags & libc::MSG_DONTWAIT == 0 && !unix::is_nonblocking(end.as_fd()).unwrap_or(true);
        // If the arguments can't be read, let the kernel report the error.
        let Some(wanted) = self.asked_for(call).filter(|_| waits) else { return Reply::Proceed };
        if self.can_peek(key, end, wanted) {
            return Reply::Proceed;
        }
        let timeout = unix::timeout(end.as_fd(), Timeout::Receive).ok().flatten();
        let deadline = timeout.map(|timeout| self.now + timeout);
        if let Some(deadline) = deadline {
            self.deadlines.insert((deadline, key, call.id));
        }
        // A thread blocks in one call at a time, so any older call of this thread was cancelled.
        self.pending_peeks.retain(|pending| pending.waiter.call.thread != call.thread);
        self.pending_peeks.push(PendingPeek { key, waiter: Waiter { call: *call, deadline }, wanted });
        Reply::Taken
    }

    /// The total size of the call's buffers.
    fn asked_for(&self, call: &Notification) -> Option<usize> {
        if call.number == libc::SYS_recvfrom {
            return usize::try_from(call.args[2]).ok();
        }
        // Read `msg_iov` and `msg_iovlen` of struct msghdr, then `iov_len` of each struct iovec.
        let word = |bytes: &[u8]| bytes.first_chunk().map(|bytes| u64::from_ne_bytes(*bytes));
        let header = self.read_bytes(call, call.args[1] + 16, 16).ok()?;
        let count = usize::try_from(word(&header[8..])?).ok().filter(|count| *count <= PARTS_MAX)?;
        let parts = self.read_bytes(call, word(&header)?, count * 16).ok()?;
        let length = |part: &[u8; 16]| usize::try_from(word(&part[8..])?).ok();
        parts.as_chunks::<16>().0.iter().map(length).try_fold(0usize, |sum, length| sum.checked_add(length?))
    }

    /// Whether the pair holds `wanted` bytes, or can't receive any more.
    fn can_peek(&self, key: SocketKey, program_end: &OwnedFd, wanted: usize) -> bool {
        let Some(Socket { phase: Phase::Connected { end, connected, .. }, shut_read, .. }) = self.sockets.get(&key)
        else {
            return true;
        };
        let is_over = *shut_read || connected.end_passed || !end.writable;
        is_over || fd::bytes_waiting(program_end.as_fd()).map_or(true, |count| count >= wanted)
    }

    pub(in crate::bridge) fn has_pending_peek(&self, key: SocketKey) -> bool {
        self.pending_peeks.iter().any(|pending| pending.key == key)
    }

    /// Releases the blocked peeks for which enough data has arrived.
    pub(in crate::bridge) fn serve_pending_peeks(&mut self) {
        for pending in std::mem::take(&mut self.pending_peeks) {
            let PendingPeek { key, waiter, wanted } = pending;
            // If the program's end is closed, there is no reason to keep the call blocked.
            let is_ready = self.program_end(key).is_none_or(|end| self.can_peek(key, &end, wanted));
            if is_ready {
                self.forget_deadline(key, &waiter);
                self.reply(&waiter.call, None, Reply::Proceed);
            } else {
                self.pending_peeks.push(pending);
            }
        }
    }

    /// Completes a blocked peek that timed out, with the data that is available.
    pub(in crate::bridge) fn end_peek(&mut self, call: u64) {
        let Some(at) = self.pending_peeks.iter().position(|pending| pending.waiter.call.id == call) else { return };
        let PendingPeek { key, waiter, .. } = self.pending_peeks.swap_remove(at);
        let has_any = |end: OwnedFd| fd::bytes_waiting(end.as_fd()).is_ok_and(|count| count > 0);
        // With no data, the kernel would block for another full timeout.
        let reply =
            if self.program_end(key).is_some_and(has_any) { Reply::Proceed } else { Reply::Done(Err(libc::EAGAIN)) };
        self.reply(&waiter.call, None, reply);
    }
}
