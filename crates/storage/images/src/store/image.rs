//! Leases of stored images.

use std::fmt;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::index::{Index, Shared, StoredImage};
use crate::config::{Config, Document};
use crate::digest::Digest;
use crate::error::{Context, Result};
use crate::wire::{Blob, Naming};
use crate::{layer, overlay};

/// A lease of a stored image. The image can't be deleted while a lease exists.
#[derive(Clone)]
pub struct Image {
    shared: Arc<Shared>,
    entry: Arc<StoredImage>,
    borrowed_layers: Option<Vec<PathBuf>>,
}

/// An image in a listing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageInfo {
    /// The digest of the image's config.
    pub id: Digest,
    /// Normalized names, sorted.
    pub names: Vec<String>,
    /// When the image was built, in milliseconds since the Unix epoch.
    pub created_ms: Option<u64>,
    /// The size of the image's layers, as blobs plus unpacked. Other images may share them.
    pub size_bytes: u64,
    /// The number of layers.
    pub layers: usize,
    /// The names of the jobs that have it. The store leaves this to its caller.
    #[serde(default)]
    pub jobs: Vec<String>,
}

impl Image {
    pub(super) fn new(shared: &Arc<Shared>, entry: Arc<StoredImage>) -> Image {
        Image { shared: shared.clone(), entry, borrowed_layers: None }
    }

    pub(super) fn borrowed(shared: &Arc<Shared>, entry: Arc<StoredImage>, layers: Vec<PathBuf>) -> Image {
        Image { borrowed_layers: Some(layers), ..Image::new(shared, entry) }
    }

    /// Whether it comes from [`Store::borrow`](crate::Store::borrow), and so can't be sent.
    pub fn is_borrowed(&self) -> bool {
        self.borrowed_layers.is_some()
    }

    /// The digest of the image's config, which is also its ID in Docker and podman.
    pub fn id(&self) -> &Digest {
        &self.entry.document.id
    }

    /// The image's current names and its size.
    pub fn info(&self) -> ImageInfo {
        ImageInfo::new(&self.entry, &self.shared.lock())
    }

    /// The image's defaults for its containers.
    pub fn config(&self) -> &Config {
        &self.entry.document.config
    }

    /// The lower directories of an overlay mount: absolute, bottom first, and at least one. The last one has the owner
    /// and mode of the image's root, which an upper directory must copy.
    pub fn layers(&self) -> Vec<PathBuf> {
        let disk = &self.shared.disk;
        if let Some(layers) = &self.borrowed_layers {
            return layers.clone();
        }
        if self.entry.layers.is_empty() {
            return vec![disk.empty()];
        }
        self.entry.layers.iter().map(|(chain_id, _)| disk.layer(chain_id).join(layer::TREE)).collect()
    }

    /// Mounts a read-only, `nodev` view of the merged layers, and returns an `O_PATH` descriptor of its root. The mount
    /// is attached nowhere and disappears with the descriptor. It doesn't extend the lease.
    ///
    /// # Errors
    /// Fails without `CAP_SYS_ADMIN` or overlayfs.
    pub fn mount(&self) -> Result<OwnedFd> {
        let (mut layers, padding) = (self.layers(), self.shared.disk.padding());
        if layers.len() == 1 {
            layers.insert(0, padding.clone());
        }
        overlay::mount(&layers, None, &padding).context(format_args!("can't mount image {}", self.id().short()))
    }

    pub(crate) fn document(&self) -> Arc<Document> {
        self.entry.document.clone()
    }

    pub(crate) fn blobs(&self) -> Vec<Blob> {
        let records = self.entry.layers.iter().map(|(_, record)| record);
        records.map(|record| Blob { digest: record.blob_digest.clone(), size: Some(record.blob_bytes) }).collect()
    }

    pub(crate) fn blob_path(&self, position: usize) -> PathBuf {
        self.shared.disk.layer(&self.entry.layers[position].0).join(layer::BLOB)
    }

    pub(crate) fn naming(&self) -> Naming {
        let index = self.shared.lock();
        Naming { names: index.names_of(self.id()), aliases: index.aliases_of(self.id()), replace: false }
    }
}

impl fmt::Debug for Image {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Image").field("id", self.id()).finish_non_exhaustive()
    }
}

impl ImageInfo {
    pub(super) fn new(entry: &StoredImage, index: &Index) -> ImageInfo {
        ImageInfo {
            jobs: Vec::new(),
            id: entry.document.id.clone(),
            names: index.names_of(&entry.document.id),
            created_ms: entry.document.created_ms,
            size_bytes: entry.layers.iter().map(|(_, record)| record.size_bytes()).sum(),
            layers: entry.layers.len(),
        }
    }
}
