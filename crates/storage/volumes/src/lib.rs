//! A job's volumes and files: their copies on a node, and their transfer to another.
//!
//! | module | contents |
//! | --- | --- |
//! | [`Storage`], [`Root`] | a node's directories, ext4 images and scratch directories |
//! | [`Lock`], [`Writer`] | exclusive use of a volume, and the commands that write to its files |
//! | [`Image`], `birth_times`, `growth` | the file system of a managed volume, which keeps file identity and directory order |
//! | [`SpaceGuard`], [`DiskUsage`], `backing` | limits managed volumes to their disk's free space, and allocates the blocks that they use or will use next |
//! | [`Mark`] | the extended attribute that says whose copy a tree is, and whether it is complete |
//! | `seal` | whether another program has changed a stale copy |
//! | [`Baseline`] | which files at a target are old versions of a volume's, and so may be replaced |
//! | [`transfer`] | the protocol that makes a tree at the target equal to the source's, in rounds |
//! | [`archive`] | trees as tar streams |
//! | `tracking`, `ranges` | which files and byte ranges change during a transfer |
//! | `provenance` | which directories migd has created |
//! | [`Permissions`], [`Account`] | who may use a file |
//! | `sharing` | detection of shared storage |
//! | [`tree`] | file access confined to a directory, without following symbolic links |
//! | `scan`, `content`, `metadata`, `flags`, `lookup`, `by_inode` | reading trees, blocks, attributes, file flags and paths |
//! | `mount_table`, `users`, `leases` | reading mounts, open files and leases from /proc |
//!
//! This crate doesn't depend on jobs, the cluster store or migrations. The caller decides which copy of a volume is
//! current.

mod access;
pub mod archive;
mod backing;
mod baseline;
mod birth_times;
mod by_inode;
mod content;
mod disk;
mod error;
mod flags;
mod growth;
mod image;
mod leases;
mod locks;
mod lookup;
mod mark;
mod metadata;
mod mount_table;
mod provenance;
mod ranges;
mod root;
mod scan;
mod seal;
mod sharing;
mod space;
mod status;
mod storage;
mod stored;
mod tracking;
pub mod transfer;
pub mod tree;
mod users;

pub use access::{Account, Permissions};
pub use baseline::Baseline;
pub use content::Digest;
pub use disk::DiskUsage;
pub use error::{Side, StorageError};
pub use flags::overriding_flags;
pub use image::{Image, ImageSpec};
pub use leases::has_write_lease;
pub use locks::{Lock, Writer};
pub use lookup::{Lookup, Space};
pub use mark::{CopyState, Mark};
pub use mount_table::remote_mounts;
pub use root::Root;
pub use scan::{Item, Selection};
pub use space::{SpaceGuard, VolumeState};
pub use status::{FileKind, Status, Time};
pub use storage::{Location, Storage};
pub use users::User;
