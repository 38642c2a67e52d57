//! Trees as tar streams in the PAX format.
//!
//! | module | contents |
//! | --- | --- |
//! | `writer` | the tar format |
//! | `pack` | reads trees into a stream |
//! | `input`, `budget` | a stream that may be compressed, and the limits of what it may expand to |
//! | `unpack` | creates a stream's entries beneath a directory |
//! | `attributes`, `acl` | the metadata of these entries |
//! | `staging` | new files until they replace the old ones |
//! | `volume` | an archive of one volume or several |
//! | `copy` | the rules of `docker cp` for sources and destinations |
//!
//! # Invariants
//!
//! * Nothing outside the given directory is read or written, even if other programs change it meanwhile.
//! * No mount point is replaced.
//! * Each write to a stream, except the last, ends inside an entry. So tar(1) reports an unfinished stream.
//! * Copy marks and SELinux labels are neither written to an archive nor taken from one. Sockets are left out.

mod acl;
mod attributes;
mod budget;
mod copy;
mod error;
mod input;
mod pack;
mod staging;
mod unpack;
mod volume;
mod writer;

pub use copy::{Destination, pack_path};
pub use error::ArchiveError;
pub use pack::Packer;
pub use volume::{pack_volumes, unpack_volume};
