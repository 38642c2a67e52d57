//! The flags of a send that a socket pair doesn't pass on. The bridge notes them, and the kernel then executes the call.

use std::os::fd::AsFd;

use api::sockets::SocketKey;
use sys::process::seccomp::Notification;

use crate::bridge::Bridge;
use crate::bridge::socket::{Phase, Socket};

/// The offset of `msg_iov` and `msg_iovlen` in `struct msghdr`.
const VECTOR_AT: u64 = 16;

impl Bridge {
    /// Tells the stack where a write with `MSG_MORE` will end. A connection that a worker has isn't recalled for that.
    pub(in crate::bridge) fn note_more(&mut self, call: &Notification, key: SocketKey) {
        if let Some(Socket { phase: Phase::Connected { id, end, .. }, .. }) = self.sockets.get(&key)
            && let Ok(earlier) = sys::fd::bytes_waiting(end.fd.as_fd())
            && let Some(Ok(ahead)) = self.length_of(call).map(|len| u32::try_from(len.saturating_add(earlier as u64)))
        {
            self.stack.tcp_expect_more(*id, ahead);
        }
    }

    fn length_of(&self, call: &Notification) -> Option<u64> {
        if call.number == libc::SYS_sendto {
            return Some(call.args[2]);
        }
        let words = |address, count: usize| {
            let bytes = self.read_bytes(call, address, 8 * count).ok()?;
            Some(Vec::from_iter(bytes.as_chunks().0.iter().copied().map(u64::from_ne_bytes)))
        };
        let [vector, count] = words(call.args[1].checked_add(VECTOR_AT)?, 2)?[..] else { return None };
        let parts = words(vector, 2 * count.min(libc::UIO_MAXIOV as u64) as usize)?;
        Some(parts.into_iter().skip(1).step_by(2).fold(0, u64::saturating_add))
    }
}
