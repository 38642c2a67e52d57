//! OCI container images: their sources, a node's image store, and the transfer between them.
//!
//! An image enters a [`Store`] in one way only: [`send`] writes a [`Source`] to a stream, and [`Store::receive`] reads
//! it. The command line sends from an [`Origin`], with the user's registry logins. A node sends a stored [`Image`].
//!
//! | module | contents |
//! | --- | --- |
//! | [`Origin`], [`normalize_name`] | references to images in registries, layouts, archives and directories |
//! | [`Source`] | an opened image, read through skopeo, from a directory or from a store |
//! | `wire`, [`send`] | the protocol, which transfers only the layers that the receiver lacks, and its sender |
//! | [`Store`], [`Image`] | a node's images, their names and leases, and the protocol's receiver |
//! | `layer` | verification and unpacking of a layer into a directory in overlayfs format |
//! | [`Config`] | the defaults that an image sets for its containers |
//! | [`Limits`] | the largest image that a store accepts |
//! | `archive`, `overlay`, `xattrs` | file formats and file system access |
//!
//! The receiver trusts nothing that the sender says: it verifies every digest, and no entry of a layer can write
//! outside the image's root. A failed transfer leaves the store as it was.
//!
//! This crate doesn't depend on jobs or nodes. The caller says which images are in use.

mod archive;
mod config;
mod digest;
mod error;
mod layer;
mod limits;
mod name;
mod origin;
mod overlay;
mod sender;
mod source;
mod store;
mod wire;
mod xattrs;

pub use config::{Config, Healthcheck};
pub use digest::Digest;
pub use error::{Error, ErrorKind, Result};
pub use limits::Limits;
pub use name::normalize_name;
pub use origin::Origin;
pub use sender::{Progress, send};
pub use source::{Source, SourceOptions};
pub use store::{Image, ImageInfo, Removed, Store};
