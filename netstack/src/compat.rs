//! Deprecated names that earlier releases exported.

use crate::{Instant, PrecopiedSockets, SocketCopy, SocketError, SocketId, Stack, StackImage};

#[deprecated(note = "renamed to `PrecopiedSockets`")]
pub type ToldSockets = PrecopiedSockets;

#[doc(hidden)]
impl Stack {
    #[deprecated(note = "renamed to `precopy`")]
    pub fn tell(&mut self, id: SocketId) -> Option<SocketCopy> {
        self.precopy(id)
    }

    #[deprecated(note = "renamed to `is_unchanged`")]
    #[must_use]
    pub fn is_as_told(&self, id: SocketId) -> bool {
        self.is_unchanged(id)
    }

    #[deprecated(note = "renamed to `reset_precopied`")]
    pub fn forget_told(&mut self) {
        self.reset_precopied();
    }

    #[deprecated(note = "renamed to `freeze_changed`")]
    #[must_use]
    pub fn freeze_untold(&self, now: Instant) -> StackImage {
        self.freeze_changed(now)
    }

    #[deprecated(note = "renamed to `tcp_send_unbounded`")]
    pub fn tcp_send_over(&mut self, now: Instant, id: SocketId, data: &[u8]) -> Result<(), SocketError> {
        self.tcp_send_unbounded(now, id, data)
    }
}
