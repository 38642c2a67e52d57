//! Pre-copy of idle sockets.
//!
//! Creating, encoding and decoding the image of ten thousand connections takes longer than the rest of a migration's
//! pause, and nearly all of them are idle. An idle connection's state doesn't change over time, so it can be copied and
//! sent while the stack runs. The stack tracks which sockets are unchanged since then and omits them from the image.

use serde::{Deserialize, Serialize};

use super::socket::{Kind, Socket};
use super::summary::Summaries;
use super::{ImageError, Stack, StackImage};
use crate::slab::{Copies, Slab};
use crate::{SocketId, TcpOptions};

/// A socket's state at the time of [`Stack::precopy`]. It is as sensitive as a [`StackImage`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SocketCopy(pub(super) Box<Socket>);

impl SocketCopy {
    /// The socket's ID.
    #[must_use]
    pub fn id(&self) -> SocketId {
        self.0.id
    }

    /// The socket's options.
    #[must_use]
    pub fn options(&self) -> &TcpOptions {
        &self.0.options
    }
}

impl Stack {
    /// Copies a socket and marks it as unchanged until its next modification. Returns `None` unless the socket
    /// [is idle](Stack::is_idle).
    pub fn precopy(&mut self, id: SocketId) -> Option<SocketCopy> {
        let socket = self.sockets.get_mut(id.index()).filter(|socket| socket.id == id)?;
        let Kind::Connection(connection) = &mut socket.kind else { return None };
        if !connection.is_idle() {
            return None;
        }
        // Free the buffers now, or the release timer would soon invalidate the copy.
        connection.release_idle();
        connection.account(&self.budget);
        let copy = SocketCopy(Box::new(socket.clone()));
        self.sockets.mark_precopied(id.index());
        Some(copy)
    }

    /// Whether a socket is an established connection with empty send and receive buffers.
    #[must_use]
    pub fn is_idle(&self, id: SocketId) -> bool {
        self.socket(id).and_then(Socket::connection).is_some_and(|connection| connection.is_idle())
    }

    /// Whether a socket is unchanged since it was last pre-copied.
    #[must_use]
    pub fn is_unchanged(&self, id: SocketId) -> bool {
        id.stack() == 0 && self.sockets.precopied(id.index()) == Some(id.generation())
    }

    /// The sockets that aren't [unchanged](Stack::is_unchanged).
    pub fn changed_sockets(&self) -> impl Iterator<Item = SocketId> + '_ {
        let slots = self.sockets.indices().filter(|slot| self.sockets.precopied(*slot).is_none());
        slots.filter_map(|slot| Some(self.sockets.get(slot)?.id))
    }

    /// Invalidates all copies made by [`Stack::precopy`].
    pub fn reset_precopied(&mut self) {
        self.sockets.reset_precopied();
    }
}

/// The pre-copied sockets that a target has received, for [`StackImage::complete`].
#[derive(Clone, Debug, Default)]
pub struct PrecopiedSockets {
    copies: Copies<Socket>,
    summaries: Summaries,
}

impl PrecopiedSockets {
    /// Adds a copy, replacing any earlier copy of a socket in the same slot.
    pub fn add(&mut self, copy: SocketCopy) {
        self.summaries.set(&copy.0, self.copies.plausible_len());
        self.copies.add(copy.id().index(), copy.id().generation(), *copy.0);
    }
}

impl StackImage {
    /// Adds the sockets that [`Stack::freeze_changed`] omitted. Outdated copies are ignored, and a complete image is
    /// left unchanged.
    ///
    /// # Errors
    /// Fails if an omitted socket is missing from `precopied`.
    pub fn complete(&mut self, precopied: PrecopiedSockets) -> Result<(), ImageError> {
        let Some(rest) = self.rest.take() else { return Ok(()) };
        let incomplete = |slot| ImageError::Corrupt(format!("the pre-copied socket in slot {slot} is missing"));
        self.sockets = Slab::complete(rest, precopied.copies).map_err(incomplete)?;
        self.summaries = precopied.summaries;
        Ok(())
    }
}
