//! A job's volumes and files: their copies on a node, and their transfer to another.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`transfer`] | the protocol that makes a tree at the target equal to the source's, in rounds |
//! | `tracking` | which files and byte ranges change during a transfer |
//! | [`archive`] | trees as tar streams |
//! | `copies` | a node's [`Storage`], and the [`Root`], [`Mark`] and [`Lock`] of each copy |
//! | `stored` | reads the marks of earlier releases |
//! | `image` | the [`Image`] of a managed volume, which keeps file identity and directory order, and its [`SpaceGuard`] |
//! | `files` | confined access to a [`tree`] of files, and reading their metadata and content |
//!
//! This crate doesn't depend on jobs, the cluster store or migrations. The caller decides which copy of a volume is
//! current.

pub mod archive;
mod copies;
mod error;
mod files;
mod image;
mod stored;
mod tracking;
pub mod transfer;

pub use copies::baseline::Baseline;
pub use copies::locks::{Lock, Writer};
pub use copies::lookup::Lookup;
pub use copies::mark::{CopyState, Mark};
pub use copies::retired_path::unretired;
pub use copies::root::Root;
pub use copies::storage::{Location, Storage, StorageSettings};
pub use error::{Side, StorageError};
pub use files::access::{Account, Permissions};
pub use files::content::Digest;
pub use files::flags::overriding_flags;
pub use files::leases::has_write_lease;
pub use files::listing::Listing;
pub use files::mount_table::remote_mounts;
pub use files::scan::{Item, Selection};
pub use files::status::{FileKind, Status, Time};
pub use files::tree;
pub use files::users::User;
pub use image::disk::DiskUsage;
pub use image::space::{SpaceGuard, VolumeState};
pub use image::{Image, ImageSpec};
