//! An image that is ready to be sent.
//!
//! | module | contents |
//! | --- | --- |
//! | `external` | images in registries, layouts, archives and container engines |
//! | `proxy` | the protocol of skopeo's image proxy |
//! | `skopeo` | skopeo's processes and temporary files |
//! | `rootfs` | an unpacked tree as a layer |

mod external;
mod proxy;
mod rootfs;
mod skopeo;

use std::ffi::OsString;
use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use self::external::External;
use self::rootfs::Rootfs;
use self::skopeo::Skopeo;
use crate::config::{Config, Document};
use crate::digest::Digest;
use crate::error::{Context, Result};
use crate::name::normalize_name;
use crate::origin::Origin;
use crate::store::Image;
use crate::wire::{self, Blob, CHUNK_BYTES, Naming, Offer};

/// Options of [`Source::open`].
#[derive(Clone, Debug)]
pub struct SourceOptions {
    /// Whether a registry must use TLS with a valid certificate. The default is true.
    pub tls_verify: bool,
    /// A name to give to the image instead of its own.
    pub name: Option<String>,
    /// Variables that skopeo gets in addition to the caller's environment.
    pub environment: Vec<(OsString, OsString)>,
}

impl Default for SourceOptions {
    fn default() -> SourceOptions {
        SourceOptions { tls_verify: true, name: None, environment: Vec::new() }
    }
}

/// An image whose config is known, and whose layers [`send`](crate::send) reads on demand.
pub struct Source {
    document: Arc<Document>,
    blobs: Vec<Blob>,
    naming: Naming,
    content: Content,
}

enum Content {
    External(Box<External>),
    Rootfs(Rootfs),
    Stored(Image),
}

impl Source {
    /// Reads an image's manifest and config. Every origin but an unpacked tree needs skopeo, which uses the logins and
    /// certificates of the calling user, and ends with the `Source` or with the calling process.
    ///
    /// # Errors
    /// Fails if the image can't be read, is for another platform, or is beyond the [limits](crate::Limits).
    pub fn open(origin: &Origin, options: &SourceOptions) -> Result<Source> {
        let name = options.name.as_deref().map(normalize_name).transpose()?;
        let mut source = match origin {
            Origin::Rootfs(path) => {
                let rootfs = Rootfs::open(path)?;
                Source {
                    document: Arc::new(rootfs.document()?),
                    blobs: vec![rootfs.blob()],
                    naming: Naming::default(),
                    content: Content::Rootfs(rootfs),
                }
            }
            _ => {
                let skopeo = Skopeo::new(options.tls_verify, &options.environment)?;
                let (external, document) = External::open(origin, skopeo)?;
                Source {
                    document: Arc::new(document),
                    blobs: external.blobs().to_vec(),
                    naming: external.naming(),
                    content: Content::External(Box::new(external)),
                }
            }
        };
        source.naming.replace = true;
        if let Some(name) = name {
            source.naming.names = vec![name];
        }
        Ok(source)
    }

    /// A stored image. The receiver adopts only those of its names that no image there has.
    pub fn stored(image: &Image) -> Source {
        Source {
            document: image.document(),
            blobs: image.blobs(),
            naming: image.naming(),
            content: Content::Stored(image.clone()),
        }
    }

    /// The image's ID.
    pub fn id(&self) -> &Digest {
        &self.document.id
    }

    /// The normalized names that the receiver is offered.
    pub fn names(&self) -> &[String] {
        &self.naming.names
    }

    /// The image's defaults for its containers.
    pub fn config(&self) -> &Config {
        &self.document.config
    }

    pub(crate) fn offer(&self) -> Offer {
        Offer { version: wire::VERSION, layers: self.blobs.clone(), naming: self.naming.clone() }
    }

    pub(crate) fn config_bytes(&self) -> &[u8] {
        self.document.text.as_bytes()
    }

    /// Passes the blob of a layer of the offer to `sink`, in pieces.
    pub(crate) fn copy_layer(&mut self, position: usize, sink: &mut dyn FnMut(&[u8]) -> Result<()>) -> Result<()> {
        match &mut self.content {
            Content::External(external) => external.copy_layer(position, sink),
            Content::Rootfs(rootfs) => rootfs.copy(sink),
            Content::Stored(image) => copy_file(&image.blob_path(position), sink),
        }
    }
}

impl fmt::Debug for Source {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Source").field("id", self.id()).finish_non_exhaustive()
    }
}

fn copy_file(path: &Path, sink: &mut dyn FnMut(&[u8]) -> Result<()>) -> Result<()> {
    let mut file = File::open(path).at(path)?;
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        match file.read(&mut buffer).at(path)? {
            0 => return Ok(()),
            length => sink(&buffer[..length])?,
        }
    }
}
