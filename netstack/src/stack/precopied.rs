//! Copies of sockets that leave before the freeze.
//!
//! The image of ten thousand connections takes longer to make, to write and to read than the rest of a move takes, and
//! nearly all of them are idle. All times in an image are told by the stack's own clock, so an idle connection's part of it is the
//! same whenever it is made: it can be made and sent while the stack runs. The stack remembers which of its sockets have not been touched
//! since, and leaves them out of its image.

use serde::{Deserialize, Serialize};

use super::slab::{Copies, Slab};
use super::socket::{Kind, Socket};
use super::{ImageError, Stack, StackImage};
use crate::SocketId;

/// A socket as it was when [`Stack::precopy`] was called. To be treated like a [`StackImage`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SocketCopy(Box<Socket>);

impl SocketCopy {
    /// Its name.
    #[must_use]
    pub fn id(&self) -> SocketId {
        self.0.id
    }
}

impl Stack {
    /// A copy of a socket, which counts as unchanged from now on, until something touches it. Only a connection that holds
    /// nothing is worth that.
    pub fn precopy(&mut self, id: SocketId) -> Option<SocketCopy> {
        let socket = self.socket_mut(id)?;
        let Kind::Connection(connection) = &mut socket.kind else { return None };
        if !connection.is_idle() {
            return None;
        }
        // Or the timer for that would touch it soon.
        connection.release_idle();
        let copy = SocketCopy(Box::new(socket.clone()));
        self.sockets.mark_precopied(id.index());
        Some(copy)
    }

    /// Whether a socket is an established connection that holds nothing, neither for its peer nor for its program.
    #[must_use]
    pub fn is_idle(&self, id: SocketId) -> bool {
        self.socket(id).and_then(Socket::connection).is_some_and(|connection| connection.is_idle())
    }

    /// Whether a socket is as it was when it was last precopied.
    #[must_use]
    pub fn is_unchanged(&self, id: SocketId) -> bool {
        self.socket(id).is_some() && self.sockets.is_precopied(id.index())
    }

    /// Copies that were made before don't count any more.
    pub fn reset_precopied(&mut self) {
        self.sockets.reset_precopied();
    }

    /// Former name of [`Stack::precopy`].
    #[deprecated(note = "renamed to `precopy`")]
    pub fn tell(&mut self, id: SocketId) -> Option<SocketCopy> {
        self.precopy(id)
    }

    /// Former name of [`Stack::is_unchanged`].
    #[deprecated(note = "renamed to `is_unchanged`")]
    #[must_use]
    pub fn is_as_told(&self, id: SocketId) -> bool {
        self.is_unchanged(id)
    }

    /// Former name of [`Stack::reset_precopied`].
    #[deprecated(note = "renamed to `reset_precopied`")]
    pub fn forget_told(&mut self) {
        self.reset_precopied();
    }

    /// Former name of [`Stack::freeze_changed`].
    #[deprecated(note = "renamed to `freeze_changed`")]
    #[must_use]
    pub fn freeze_untold(&self, now: crate::Instant) -> StackImage {
        self.freeze_changed(now)
    }
}

/// Sockets that were precopied, gathered for the image that will lack them.
#[derive(Clone, Debug, Default)]
pub struct PrecopiedSockets(Copies<Socket>);

/// Former name of [`PrecopiedSockets`].
#[deprecated(note = "renamed to `PrecopiedSockets`")]
pub type ToldSockets = PrecopiedSockets;

impl PrecopiedSockets {
    /// Takes one in. Of those that had a place one after the other the last counts.
    pub fn add(&mut self, copy: SocketCopy) {
        self.0.add(copy.id().index(), copy.id().generation(), *copy.0);
    }
}

impl StackImage {
    /// Puts the sockets in that were left out of an image that [`Stack::freeze_changed`] made. Copies that are out of date by now
    /// are ignored. Nothing happens to an image that is complete.
    ///
    /// # Errors
    /// One is missing.
    pub fn complete(&mut self, precopied: PrecopiedSockets) -> Result<(), ImageError> {
        let Some(rest) = self.rest.take() else { return Ok(()) };
        let incomplete = |slot| ImageError::Corrupt(format!("the socket at place {slot} was never copied"));
        self.sockets = Slab::complete(rest, precopied.0).map_err(incomplete)?;
        Ok(())
    }
}
