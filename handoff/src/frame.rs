//! Framing: every message has a fixed header, which is validated before the payload is decoded.
//!
//! ```text
//!  0      4         6      8        12      16
//!  | MIGD | version | kind | length | crc32 | payload, `length` bytes |
//! ```
//!
//! Numbers are big-endian. The checksum covers version, kind, length and payload. A length above [`MAX_PAYLOAD`] is
//! rejected before the payload is read, which bounds the memory that a peer can make the receiver allocate.

use crate::kind::{Kind, PAGES_PREFIX};
use crate::message::Message;

pub use crate::error::{DecodeError, MAX_PAYLOAD, VERSION};

/// The first four bytes of every frame.
pub const MAGIC: [u8; 4] = *b"MIGD";
/// The length of a header, in bytes.
pub const HEADER_LEN: usize = 16;
/// The largest amount of memory or section data that a sender puts into one frame, in bytes.
pub const MAX_CHUNK: usize = 1 << 20;
/// A validated frame header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    kind: Kind,
    payload_len: usize,
    crc: u32,
}

impl Header {
    /// Parses and validates a header.
    ///
    /// # Errors
    /// Fails if the magic number, version, kind or length is invalid.
    pub fn decode(bytes: &[u8; HEADER_LEN]) -> Result<Header, DecodeError> {
        let [m0, m1, m2, m3, v0, v1, k0, k1, l0, l1, l2, l3, c0, c1, c2, c3] = *bytes;
        if [m0, m1, m2, m3] != MAGIC {
            return Err(DecodeError::Magic([m0, m1, m2, m3]));
        }
        let version = u16::from_be_bytes([v0, v1]);
        if version != VERSION {
            return Err(DecodeError::Version(version));
        }
        let kind = u16::from_be_bytes([k0, k1]);
        let kind = Kind::from_number(kind).ok_or(DecodeError::Kind(kind))?;
        let length = u32::from_be_bytes([l0, l1, l2, l3]);
        let payload_len = usize::try_from(length).map_err(|_| DecodeError::TooLarge(length))?;
        if payload_len > MAX_PAYLOAD {
            return Err(DecodeError::TooLarge(length));
        }
        Ok(Header { kind, payload_len, crc: u32::from_be_bytes([c0, c1, c2, c3]) })
    }

    /// The length of the payload that follows this header, in bytes.
    pub fn payload_len(&self) -> usize {
        self.payload_len
    }

    /// Checks the payload against the header and decodes it.
    ///
    /// # Errors
    /// Fails if the payload's length or checksum doesn't match the header, or if the payload can't be decoded.
    pub fn open<'a>(&self, payload: &'a [u8]) -> Result<Message<'a>, DecodeError> {
        if payload.len() != self.payload_len {
            return Err(DecodeError::Length(self.kind));
        }
        let found = checksum(self.kind, self.payload_len as u32, &[payload]);
        if found != self.crc {
            return Err(DecodeError::Checksum { kind: self.kind, expected: self.crc, found });
        }
        Message::decode(self.kind, payload)
    }

    /// Decodes the payload without verifying its checksum. For transports that guarantee integrity, such as TLS.
    ///
    /// # Errors
    /// Fails if the payload's length doesn't match the header, or if the payload can't be decoded.
    pub fn open_authentic<'a>(&self, payload: &'a [u8]) -> Result<Message<'a>, DecodeError> {
        if payload.len() != self.payload_len {
            return Err(DecodeError::Length(self.kind));
        }
        Message::decode(self.kind, payload)
    }
}

/// Appends `message` as one frame to `out`.
///
/// # Panics
/// Panics if the message is larger than [`MAX_PAYLOAD`]. Callers must split bulk data into chunks of [`MAX_CHUNK`] and
/// limit the size of offers.
pub fn encode(message: &Message<'_>, out: &mut Vec<u8>) {
    let start = out.len();
    out.extend_from_slice(&[0; HEADER_LEN]);
    message.encode_payload(out);
    let header = header(message.kind(), &[&out[start + HEADER_LEN..]]);
    out[start..start + HEADER_LEN].copy_from_slice(&header);
}

/// Appends a frame with an already encoded payload, such as a message with extra fields that [`Header::open`] ignores.
///
/// # Panics
/// Panics if the payload is larger than [`MAX_PAYLOAD`].
pub fn encode_payload(kind: Kind, payload: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(&header(kind, &[payload]));
    out.extend_from_slice(payload);
}

/// Returns the bytes that precede `data` in a [`Message::Pages`] frame, so that the caller can send `data` from its own
/// buffer without copying it.
///
/// # Panics
/// Panics if the payload would be larger than [`MAX_PAYLOAD`].
pub fn pages_prefix(process: u32, address: u64, data: &[u8]) -> [u8; HEADER_LEN + PAGES_PREFIX] {
    let location = location(process, address);
    pages_frame(header(Kind::Pages, &[&location, data]), location)
}

/// Like [`pages_prefix`], but without a checksum. The receiver must use [`Header::open_authentic`].
///
/// # Panics
/// Panics if the payload would be larger than [`MAX_PAYLOAD`].
pub fn authentic_pages_prefix(process: u32, address: u64, data: &[u8]) -> [u8; HEADER_LEN + PAGES_PREFIX] {
    pages_frame(header_with(Kind::Pages, PAGES_PREFIX + data.len(), |_| 0), location(process, address))
}

fn location(process: u32, address: u64) -> [u8; PAGES_PREFIX] {
    let mut location = [0; PAGES_PREFIX];
    location[..4].copy_from_slice(&process.to_be_bytes());
    location[4..].copy_from_slice(&address.to_be_bytes());
    location
}

fn pages_frame(header: [u8; HEADER_LEN], location: [u8; PAGES_PREFIX]) -> [u8; HEADER_LEN + PAGES_PREFIX] {
    let mut out = [0; HEADER_LEN + PAGES_PREFIX];
    out[..HEADER_LEN].copy_from_slice(&header);
    out[HEADER_LEN..].copy_from_slice(&location);
    out
}

fn header(kind: Kind, payload: &[&[u8]]) -> [u8; HEADER_LEN] {
    header_with(kind, payload.iter().map(|part| part.len()).sum(), |length| checksum(kind, length, payload))
}

fn header_with(kind: Kind, length: usize, checksum: impl Fn(u32) -> u32) -> [u8; HEADER_LEN] {
    assert!(length <= MAX_PAYLOAD, "{kind:?} frame of {length} bytes exceeds MAX_PAYLOAD");
    // Fits: MAX_PAYLOAD is far below 2^32.
    let length = length as u32;
    let mut out = [0; HEADER_LEN];
    out[..4].copy_from_slice(&MAGIC);
    out[4..6].copy_from_slice(&VERSION.to_be_bytes());
    out[6..8].copy_from_slice(&kind.number().to_be_bytes());
    out[8..12].copy_from_slice(&length.to_be_bytes());
    out[12..].copy_from_slice(&checksum(length).to_be_bytes());
    out
}

fn checksum(kind: Kind, length: u32, payload: &[&[u8]]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&VERSION.to_be_bytes());
    crc.update(&kind.number().to_be_bytes());
    crc.update(&length.to_be_bytes());
    for part in payload {
        crc.update(part);
    }
    crc.finalize()
}
