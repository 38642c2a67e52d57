//! The protocol that copies an image into a store.
//!
//! ```text
//! sender                                  receiver
//!   Offer, data (the config)        ->
//!                                   <-    Missing, or Stored if it has every layer
//!   for each missing layer:
//!     data ..., EndOfLayer          ->
//!                                   <-    Stored
//! ```
//!
//! A frame is a kind (one byte), a length (four bytes, big-endian) and a payload: JSON for a message, or raw data.
//!
//! The stream blocks, so a sender that only wrote would never see an early `Failed`. It therefore sends a `Ping` after
//! every [`PING_BYTES`], and first reads the response to the previous one. After `Failed`, the receiver discards frames
//! until the sender's `Abort`: closing a TCP connection with unread data could destroy the message. A sender whose
//! source fails sends `Abort` too. Neither side reads beyond the protocol's last frame.

use std::io::{self, Read, Write};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::error::{Error, Result, invalid_data};
use crate::limits::Limits;

pub(crate) const VERSION: u32 = 1;
pub(crate) const PING_BYTES: u64 = 8 << 20;
/// The usual size of a data frame.
pub(crate) const CHUNK_BYTES: usize = 256 << 10;

const MAX_PAYLOAD_BYTES: usize = Limits::CONFIG_BYTES;
const MESSAGE: u8 = b'M';
const DATA: u8 = b'D';

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Request {
    Offer(Offer),
    Ping,
    EndOfLayer,
    Abort(String),
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Response {
    /// Positions in [`Offer::layers`], ascending.
    Missing(Vec<usize>),
    Pong,
    Stored,
    Failed(Error),
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Offer {
    pub version: u32,
    /// Bottom first.
    pub layers: Vec<Blob>,
    pub naming: Naming,
}

/// A layer as it is transferred.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Blob {
    pub digest: Digest,
    pub size: Option<u64>,
}

/// The references by which the receiver is to find the image.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Naming {
    pub names: Vec<String>,
    /// `REPOSITORY@MANIFEST-DIGEST`. Aliases aren't listed, and don't protect an image from pruning.
    pub aliases: Vec<String>,
    /// Whether a name is taken from another image that has it.
    pub replace: bool,
}

pub(crate) enum Frame<T> {
    Message(T),
    Data(Vec<u8>),
}

/// One end of the stream.
pub(crate) struct Channel<'a> {
    stream: &'a mut dyn Stream,
    buffer: Vec<u8>,
    failure: Option<io::ErrorKind>,
}

pub(crate) trait Stream: Read + Write {}

impl<T: Read + Write> Stream for T {}

impl<'a> Channel<'a> {
    pub(crate) fn new(stream: &'a mut dyn Stream) -> Channel<'a> {
        Channel { stream, buffer: Vec::new(), failure: None }
    }

    /// The kind of error that has made the stream unusable.
    pub(crate) fn failure(&self) -> Option<io::ErrorKind> {
        self.failure
    }

    /// Adds a message to the next write.
    pub(crate) fn queue(&mut self, message: &impl Serialize) {
        self.append(MESSAGE, &serde_json::to_vec(message).expect("messages have only string keys"));
    }

    pub(crate) fn send(&mut self, message: &impl Serialize) -> Result<()> {
        self.queue(message);
        self.flush()
    }

    pub(crate) fn send_data(&mut self, data: &[u8]) -> Result<()> {
        self.append(DATA, data);
        self.flush()
    }

    pub(crate) fn receive<T: DeserializeOwned>(&mut self) -> Result<Frame<T>> {
        self.read_frame().map_err(|error| self.fail(&error))
    }

    /// The error for a frame that the protocol doesn't allow at this point.
    pub(crate) fn unexpected(&mut self) -> Error {
        self.fail(&invalid_data("unexpected message"))
    }

    fn append(&mut self, kind: u8, payload: &[u8]) {
        self.buffer.push(kind);
        self.buffer.extend(u32::try_from(payload.len()).unwrap_or(u32::MAX).to_be_bytes());
        self.buffer.extend_from_slice(payload);
    }

    fn flush(&mut self) -> Result<()> {
        let result = self.stream.write_all(&self.buffer).and_then(|()| self.stream.flush());
        self.buffer.clear();
        result.map_err(|error| self.fail(&error))
    }

    fn read_frame<T: DeserializeOwned>(&mut self) -> io::Result<Frame<T>> {
        let mut header = [0; 5];
        self.stream.read_exact(&mut header)?;
        let [kind, length @ ..] = header;
        let length = u32::from_be_bytes(length) as usize;
        if !matches!(kind, MESSAGE | DATA) || length > MAX_PAYLOAD_BYTES {
            return Err(invalid_data("invalid frame"));
        }
        let mut payload = vec![0; length];
        self.stream.read_exact(&mut payload)?;
        Ok(if kind == DATA { Frame::Data(payload) } else { Frame::Message(serde_json::from_slice(&payload)?) })
    }

    fn fail(&mut self, error: &io::Error) -> Error {
        self.failure = Some(error.kind());
        Error::other(match error.kind() {
            io::ErrorKind::UnexpectedEof => "the image transfer was interrupted: the connection was closed".into(),
            io::ErrorKind::WouldBlock => "the image transfer was interrupted: the connection timed out".into(),
            _ => format!("the image transfer was interrupted: {error}"),
        })
    }
}
