//! The receiving side of the [protocol](crate::wire).
//!
//! A transfer pins the image's layers, creates the missing ones in `tmp`, syncs, and adds them with the image in one
//! step. Transfers never wait for each other: if two create the same layer, the later copy is discarded.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use super::disk::LayerRecord;
use super::image::Image;
use super::index::{Shared, Staged};
use crate::config::Document;
use crate::digest::Digest;
use crate::error::{Context, Error, Result};
use crate::layer::{self, NewLayer};
use crate::limits::Limits;
use crate::name::normalize_name;
use crate::wire::{self, Blob, Channel, Frame, Offer, PING_BYTES, Request, Response};

/// A sender notices a failure within two pings.
const MAX_DISCARDED_BYTES: u64 = 4 * PING_BYTES;

pub(super) fn run(shared: &Arc<Shared>, limits: Limits, channel: Channel<'_>) -> Result<Image> {
    let mut receiver = Receiver { shared, limits, channel, aborted: false };
    match receiver.receive() {
        Ok(image) => receiver.channel.send(&Response::Stored).map(|()| image),
        Err(error) => {
            receiver.report(&error);
            Err(error)
        }
    }
}

struct Receiver<'a, 'b> {
    shared: &'a Arc<Shared>,
    limits: Limits,
    channel: Channel<'b>,
    aborted: bool,
}

/// Keeps layers from deletion until it is dropped.
struct Pins<'a> {
    shared: &'a Shared,
    chain_ids: Vec<Digest>,
}

impl Drop for Pins<'_> {
    fn drop(&mut self) {
        self.shared.lock().unpin(&self.chain_ids);
        self.shared.collect_garbage();
    }
}

impl Receiver<'_, '_> {
    fn receive(&mut self) -> Result<Image> {
        let (offer, document) = self.read_offer()?;
        let (shared, chain_ids) = (self.shared, document.chain_ids());
        let missing = shared.lock().pin(&chain_ids);
        let pins = Pins { shared, chain_ids };
        let mut staged = Vec::new();
        if !missing.is_empty() {
            let file_system = shared.disk.open_for_sync()?;
            self.channel.send(&Response::Missing(missing.clone()))?;
            let mut trees = Vec::new();
            for (position, chain_id) in pins.chain_ids.iter().enumerate() {
                let mut directory = shared.disk.layer(chain_id);
                if missing.contains(&position) {
                    let blob = &offer.layers[position];
                    let layer = self.stage(chain_id, blob, &document.diff_ids[position], &trees);
                    let layer = layer.map_err(|error| match self.is_connected() {
                        true => error.within(format_args!("layer {}", blob.digest.short())),
                        false => error,
                    })?;
                    directory = layer.directory.path().into();
                    staged.push(layer);
                }
                trees.push(directory.join(layer::TREE));
            }
            rustix::fs::syncfs(file_system).at(shared.disk.root())?;
        }
        let entry = shared.lock().commit(&shared.disk, Arc::new(document), &staged, &offer.naming)?;
        Ok(Image::new(shared, entry))
    }

    fn read_offer(&mut self) -> Result<(Offer, Document)> {
        let Frame::Message(Request::Offer(offer)) = self.channel.receive()? else {
            return Err(self.channel.unexpected());
        };
        if offer.version != wire::VERSION {
            return Err(Error::other(format!("the sender uses the unsupported image protocol {}", offer.version)));
        }
        let Frame::<Request>::Data(config) = self.channel.receive()? else { return Err(self.channel.unexpected()) };
        let document = Document::parse(config)?;
        let (blobs, diff_ids) = (offer.layers.len(), document.diff_ids.len());
        if blobs != diff_ids {
            return Err(Error::invalid(format!("the image's manifest has {blobs} layers, and its config {diff_ids}")));
        }
        for name in offer.naming.names.iter().chain(&offer.naming.aliases) {
            if normalize_name(name)? != *name {
                return Err(Error::invalid(format!("the image name {name:?} isn't normalized")));
            }
        }
        Ok((offer, document))
    }

    fn stage(&mut self, chain_id: &Digest, blob: &Blob, diff_id: &Digest, parents: &[PathBuf]) -> Result<Staged> {
        let directory = self.shared.disk.temporary();
        fs::create_dir(directory.path()).at(directory.path())?;
        let layer = NewLayer { directory: directory.path(), parents, blob, diff_id, limits: self.limits };
        let sizes = layer.create(&mut || self.next_chunk())?;
        let record = LayerRecord {
            blob_digest: blob.digest.clone(),
            blob_bytes: sizes.blob_bytes,
            unpacked_bytes: sizes.unpacked_bytes,
        };
        directory.describe_layer(&record)?;
        Ok(Staged { chain_id: chain_id.clone(), record, directory })
    }

    fn next_chunk(&mut self) -> Result<Option<Vec<u8>>> {
        loop {
            match self.channel.receive()? {
                Frame::Data(chunk) => return Ok(Some(chunk)),
                Frame::Message(Request::EndOfLayer) => return Ok(None),
                Frame::Message(Request::Ping) => self.channel.send(&Response::Pong)?,
                Frame::Message(Request::Abort(reason)) => {
                    self.aborted = true;
                    return Err(Error::other(format!("the sender aborted the image transfer: {reason}")));
                }
                Frame::Message(Request::Offer(_)) => return Err(self.channel.unexpected()),
            }
        }
    }

    fn is_connected(&self) -> bool {
        !self.aborted && self.channel.failure().is_none()
    }

    /// Sends an error, and waits until the sender has seen it.
    fn report(&mut self, error: &Error) {
        if !self.is_connected() || self.channel.send(&Response::Failed(error.clone())).is_err() {
            return;
        }
        let mut discarded_bytes = 0;
        while discarded_bytes < MAX_DISCARDED_BYTES {
            discarded_bytes += match self.channel.receive() {
                Ok(Frame::Message(Request::Abort(_))) | Err(_) => return,
                Ok(Frame::Data(chunk)) => chunk.len().max(1) as u64,
                Ok(Frame::Message(_)) => 1,
            };
        }
    }
}
