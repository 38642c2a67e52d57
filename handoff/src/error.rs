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
    #[error("not a migd frame: bad magic number {0:02x?}")]
    Magic([u8; 4]),
    /// The peer uses another version of the frame header.
    #[error("unsupported frame version {0} (expected {VERSION}): run the same migd release on both nodes")]
    Version(u16),
    /// The message kind is unknown to this release.
    #[error("unknown message kind {0}")]
    Kind(u16),
    /// The header's length exceeds [`MAX_PAYLOAD`].
    #[error("frame of {0} bytes exceeds the limit of {MAX_PAYLOAD} bytes")]
    TooLarge(u32),
    /// The checksum doesn't match: the frame was corrupted.
    #[error("checksum mismatch in {kind:?} frame: computed {found:08x}, expected {expected:08x}")]
    Checksum {
        /// The kind of frame.
        kind: Kind,
        /// The checksum in the header.
        expected: u32,
        /// The checksum computed from the received bytes.
        found: u32,
    },
    /// The payload's length is invalid for its kind, or differs from the length in the header.
    #[error("{0:?} frame has an invalid length")]
    Length(Kind),
    /// The payload is not a valid message of its kind.
    #[error("cannot decode {kind:?} frame")]
    Payload {
        /// The kind of frame.
        kind: Kind,
        /// The MessagePack error.
        #[source]
        source: rmp_serde::decode::Error,
    },
    /// The section kind is unknown to this release.
    #[error("unknown image section {0}")]
    Section(u16),
}
