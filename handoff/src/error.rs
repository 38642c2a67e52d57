//! Decoding errors, and the framing constants that their messages cite.

use crate::kind::Kind;

/// The version of the frame header. The version of the messages is negotiated by [`crate::message::Hello`].
pub const VERSION: u16 = 1;
/// The largest payload of a frame, in bytes.
pub const MAX_PAYLOAD: usize = 64 << 20;

/// An error in decoding a frame from the peer.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The magic number is wrong: the stream carries another protocol, or the reader has lost the frame boundary.
    #[error("not a migd frame (begins with {0:02x?})")]
    Magic([u8; 4]),
    /// The peer uses another version of the frame header.
    #[error("frame version {0}, this migd speaks version {VERSION}: run the same release on both nodes")]
    Version(u16),
    /// The message kind is unknown to this release.
    #[error("unknown kind of message {0}")]
    Kind(u16),
    /// The header's length exceeds [`MAX_PAYLOAD`].
    #[error("frame of {0} bytes, the limit is {MAX_PAYLOAD}")]
    TooLarge(u32),
    /// The checksum doesn't match: the frame was corrupted.
    #[error("checksum of a {kind:?} frame is {found:08x}, its header says {expected:08x}")]
    Checksum {
        /// The kind of frame.
        kind: Kind,
        /// The checksum in the header.
        expected: u32,
        /// The checksum computed from the received bytes.
        found: u32,
    },
    /// The payload's length is invalid for its kind, or differs from the length in the header.
    #[error("a {0:?} frame of the wrong length")]
    Length(Kind),
    /// The payload is not a valid message of its kind.
    #[error("a {kind:?} frame does not decode")]
    Payload {
        /// The kind of frame.
        kind: Kind,
        /// The MessagePack error.
        #[source]
        source: rmp_serde::decode::Error,
    },
    /// The section kind is unknown to this release.
    #[error("unknown section {0}")]
    Section(u16),
}
