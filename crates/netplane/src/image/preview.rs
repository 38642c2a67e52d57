//! Images of sockets that are sent before the freeze.
//!
//! An idle connection's image is the same whenever it is made (see [`netstack::Stack::precopy`]), and of ten thousand
//! connections nearly all are idle. So the source of a move sends their images while the job still runs. In the freeze
//! it only names the sockets that haven't changed since, and sends the images of the others.

use netstack::{PrecopiedSockets, SocketCopy};
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};

use crate::bridge::{SocketImage, SocketKey};
use crate::error::NetError;
use crate::image::NetImage;

/// Images of some sockets of a job that is still running.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct NetPreview {
    pub(crate) stack: Vec<SocketCopy>,
    pub(crate) sockets: Vec<SocketImage>,
}

impl NetPreview {
    /// Whether there is no socket in it.
    pub fn is_empty(&self) -> bool {
        self.stack.is_empty()
    }
}

impl NetPreview {
    /// Encodes the preview for sending. This function is here, and not in the crate that sends, so that it is compiled
    /// once, and for speed.
    ///
    /// # Errors
    /// When a value can't be encoded.
    pub fn to_bytes(&self) -> Result<Vec<u8>, codec::Error> {
        codec::to_vec(self)
    }

    /// Decodes what [`NetPreview::to_bytes`] returned.
    ///
    /// # Errors
    /// When the bytes are no such preview.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, codec::Error> {
        codec::from_slice(bytes)
    }
}

/// The images that the target of a move received before the freeze.
#[derive(Debug, Default)]
pub struct Precopied {
    stack: PrecopiedSockets,
    sockets: FxHashMap<SocketKey, SocketImage>,
}

impl Precopied {
    /// Adds the images of a preview. A later image of a socket replaces the earlier one.
    pub fn add(&mut self, preview: NetPreview) {
        let NetPreview { stack, sockets } = preview;
        stack.into_iter().for_each(|copy| self.stack.add(copy));
        self.sockets.extend(sockets.into_iter().map(|image| (image.key(), image)));
    }

    /// Adds to the final image the sockets that were left out of it.
    ///
    /// # Errors
    /// The image names a socket that was never precopied.
    pub fn complete(mut self, image: &mut NetImage) -> Result<(), NetError> {
        if let Some(stack) = &mut image.stack {
            stack.complete(self.stack)?;
        }
        image.bridge.complete(|key| self.sockets.remove(&key))
    }
}
