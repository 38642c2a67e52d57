//! The image of a job's network, which moves with the job.

pub(crate) mod preview;

use serde::{Deserialize, Serialize};

use crate::bridge::BridgeImage;
use crate::capture::CaptureImage;
use crate::home::{Packet, RemoteStackImage};
use crate::stack::InnerImage;

/// Everything of a job's network that moves: the sockets, and the state that the bridge has beside them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NetImage {
    /// Every connection, in every state; `None` when the sockets stay at the job's home.
    pub stack: Option<Box<netstack::StackImage>>,
    /// What the process's next node must know about sockets at home.
    pub away: Option<RemoteStackImage>,
    /// Connections within networks that programs have made for themselves.
    #[serde(default)]
    pub inner: Vec<InnerImage>,
    /// The programs' sockets, and the bytes that waited between them and the stack.
    pub bridge: BridgeImage,
    /// Recordings of its packets.
    pub recordings: Vec<CaptureImage>,
    /// From a node that was the job's home until now: the last packets for the process's kernel, with their numbers.
    #[serde(skip)]
    pub packets: Vec<(u64, Packet)>,
}

impl NetImage {
    /// Encodes the image for sending. This function is here, and not in the crate that sends, so that it is compiled
    /// once, and for speed.
    ///
    /// # Errors
    /// When a value can't be encoded.
    pub fn to_bytes(&self) -> Result<Vec<u8>, codec::Error> {
        codec::to_vec(self)
    }

    /// Decodes what [`NetImage::to_bytes`] returned.
    ///
    /// # Errors
    /// When the bytes are no such image.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, codec::Error> {
        codec::from_slice(bytes)
    }
}
