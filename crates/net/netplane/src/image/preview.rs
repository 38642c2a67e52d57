//! Pre-copy of sockets: images that are sent before the freeze.
//!
//! An idle connection's image doesn't change over time (see [`netstack::Stack::precopy`]), and among thousands of
//! connections nearly all are idle. So the source sends their images while the job still runs. During the pause it only
//! lists the sockets that are unchanged, and sends images of the others.

use netstack::{PrecopiedSockets, SocketCopy};
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};

use crate::bridge::image::pair_pool::SocketPairPool;
use crate::bridge::{SocketImage, SocketKey};
use crate::error::NetError;
use crate::image::NetImage;

/// The target of a pre-copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recipient {
    /// A shim with any engine, or a checkpoint file.
    Any,
    /// A shim with the kernel engine, and of a release after 0.5. It also gets the active connections of that engine.
    KernelEngine,
}

/// Images of some sockets of a job that is still running.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct NetPreview {
    pub(crate) stack: Vec<SocketCopy>,
    pub(crate) sockets: Vec<SocketImage>,
    /// The time of the copies, on their stack's clock.
    #[serde(default)]
    pub(crate) clock: Option<netstack::Instant>,
}

impl NetPreview {
    /// Whether the preview has no sockets.
    pub fn is_empty(&self) -> bool {
        self.stack.is_empty()
    }
}

impl NetPreview {
    /// Encodes the preview. Being non-generic, the encoder is compiled once, with this crate's optimisation level.
    ///
    /// # Errors
    /// A value can't be encoded.
    pub fn to_bytes(&self) -> Result<Vec<u8>, codec::Error> {
        codec::to_vec(self)
    }

    /// Decodes the output of [`NetPreview::to_bytes`].
    ///
    /// # Errors
    /// The bytes aren't a valid preview.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, codec::Error> {
        codec::from_slice(bytes)
    }
}

/// The socket images that a migration's target received during pre-copy.
#[derive(Debug, Default)]
pub struct Precopied {
    stack: PrecopiedSockets,
    sockets: Vec<SocketImage>,
    /// The index of each key in `sockets`.
    indexes: FxHashMap<SocketKey, usize>,
    /// Whether a pool has further sockets.
    has_pool: bool,
}

impl Precopied {
    /// Adds the images of a preview. A later image of a socket replaces the earlier one.
    pub fn add(&mut self, preview: NetPreview) {
        let NetPreview { stack, sockets, clock: _ } = preview;
        stack.into_iter().for_each(|copy| self.stack.add(copy));
        for image in sockets {
            let index = *self.indexes.entry(image.key()).or_insert(self.sockets.len());
            match self.sockets.get_mut(index) {
                Some(earlier) => *earlier = image,
                None => self.sockets.push(image),
            }
        }
    }

    /// Like [`Precopied::add`], but the connections that have a pair in `pool` are built there now instead of in the
    /// pause. The completed image can then be thawed only with that pool.
    pub(crate) fn add_to_pool(&mut self, mut preview: NetPreview, pool: &mut SocketPairPool) {
        for (image, copy) in std::mem::take(&mut preview.sockets).into_iter().zip(&preview.stack) {
            if pool.prepared.knows(image.key()) && !self.indexes.contains_key(&image.key()) {
                pool.prepared.thaw(image, copy);
                self.has_pool = true;
            } else {
                preview.sockets.push(image);
            }
        }
        self.add(preview);
    }

    /// Adds the pre-copied sockets that the final image omits.
    ///
    /// # Errors
    /// The image refers to a socket that was never pre-copied.
    pub fn complete(self, image: &mut NetImage) -> Result<(), NetError> {
        if let Some(stack) = &mut image.stack {
            stack.complete(self.stack)?;
        }
        image.bridge.complete(self.sockets, self.has_pool)
    }
}
