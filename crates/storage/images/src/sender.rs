//! The sending side of the [protocol](crate::wire).

use std::io::{self, Read, Write};

use serde::Serialize;

use crate::digest::Digest;
use crate::error::{Error, Result};
use crate::source::Source;
use crate::wire::{CHUNK_BYTES, Channel, Frame, PING_BYTES, Request, Response};

/// The state of a transfer. It covers only the layers that the receiver lacks, and counts bytes as they are sent,
/// usually compressed.
#[derive(Clone, Debug, Serialize)]
pub struct Progress {
    /// The position of the current layer among those to send, from 0.
    pub layer: usize,
    /// The number of layers to send.
    pub layers: usize,
    /// The digest of the current layer's blob.
    pub digest: Digest,
    /// The bytes of the current layer that were sent.
    pub bytes: u64,
    /// The size of the current layer, if the source knows it.
    pub total_bytes: Option<u64>,
    /// The bytes of all layers that were sent.
    pub sent_bytes: u64,
    /// The size of all layers to send, as far as it is known; never less than `sent_bytes`.
    pub missing_bytes: u64,
}

/// Sends an image to a [`Store::receive`](crate::Store::receive) at the other end of `stream`, and returns the bytes of
/// layers sent. On success the image is on the receiver's disk. `progress` is called at the start of each layer and
/// after each chunk.
///
/// # Errors
/// The error of the source, the receiver, the stream or `progress`.
pub fn send(
    source: Source,
    mut stream: impl Read + Write,
    progress: &mut dyn FnMut(&Progress) -> io::Result<()>,
) -> Result<u64> {
    Sender { channel: Channel::new(&mut stream), sent_bytes: 0, last_ping_bytes: None }.run(source, progress)
}

struct Sender<'a> {
    channel: Channel<'a>,
    sent_bytes: u64,
    /// The value of `sent_bytes` at the `Ping` whose response is unread.
    last_ping_bytes: Option<u64>,
}

impl Sender<'_> {
    fn run(mut self, mut source: Source, progress: &mut dyn FnMut(&Progress) -> io::Result<()>) -> Result<u64> {
        let Err(error) = self.transfer(&mut source, progress) else { return Ok(self.sent_bytes) };
        match self.channel.failure() {
            // The receiver cleans up just as well if this message is lost.
            None => drop(self.channel.send(&Request::Abort(error.to_string()))),
            Some(io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset) => {
                while let Ok(frame) = self.channel.receive() {
                    if let Frame::Message(Response::Failed(cause)) = frame {
                        return Err(cause);
                    }
                }
            }
            Some(_) => {}
        }
        Err(error)
    }

    fn transfer(&mut self, source: &mut Source, progress: &mut dyn FnMut(&Progress) -> io::Result<()>) -> Result<()> {
        let offer = source.offer();
        self.channel.queue(&Request::Offer(offer.clone()));
        self.channel.send_data(source.config_bytes())?;
        let missing = match self.response()? {
            Response::Stored => return Ok(()),
            Response::Missing(missing) if missing.iter().all(|&position| position < offer.layers.len()) => missing,
            _ => return Err(self.channel.unexpected()),
        };
        let sizes = missing.iter().filter_map(|&position| offer.layers[position].size);
        let missing_bytes = sizes.fold(0, u64::saturating_add);
        let mut report = |state: &Progress| progress(state).map_err(|error| Error::other(error.to_string()));
        for (done, &position) in missing.iter().enumerate() {
            let blob = &offer.layers[position];
            let mut state = Progress {
                layer: done,
                layers: missing.len(),
                digest: blob.digest.clone(),
                bytes: 0,
                total_bytes: blob.size,
                sent_bytes: self.sent_bytes,
                missing_bytes: missing_bytes.max(self.sent_bytes),
            };
            report(&state)?;
            source.copy_layer(position, &mut |data| {
                data.chunks(CHUNK_BYTES).try_for_each(|chunk| {
                    self.send_chunk(chunk)?;
                    state.bytes += chunk.len() as u64;
                    state.sent_bytes = self.sent_bytes;
                    state.missing_bytes = missing_bytes.max(self.sent_bytes);
                    report(&state)
                })
            })?;
            self.channel.send(&Request::EndOfLayer)?;
        }
        self.await_pong()?;
        match self.response()? {
            Response::Stored => Ok(()),
            _ => Err(self.channel.unexpected()),
        }
    }

    fn send_chunk(&mut self, chunk: &[u8]) -> Result<()> {
        if self.sent_bytes - self.last_ping_bytes.unwrap_or(0) >= PING_BYTES {
            self.await_pong()?;
            self.channel.queue(&Request::Ping);
            self.last_ping_bytes = Some(self.sent_bytes);
        }
        self.sent_bytes += chunk.len() as u64;
        self.channel.send_data(chunk)
    }

    fn await_pong(&mut self) -> Result<()> {
        if self.last_ping_bytes.take().is_some() && !matches!(self.response()?, Response::Pong) {
            return Err(self.channel.unexpected());
        }
        Ok(())
    }

    fn response(&mut self) -> Result<Response> {
        match self.channel.receive()? {
            Frame::Message(Response::Failed(error)) => Err(error),
            Frame::Message(response) => Ok(response),
            Frame::Data(_) => Err(self.channel.unexpected()),
        }
    }
}
