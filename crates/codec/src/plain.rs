//! Plain MessagePack, in which each struct is a map with its field names: what `rmp_serde::to_vec_named` writes.
//!
//! Read with the decoder of images, so that a type that stands in both is compiled for one decoder. That of `rmp-serde` is
//! compiled for each type whole, and was a quarter of the program.

use serde::Deserialize;

use crate::Error;
use crate::decode::Tables;
pub use crate::keep::keep_unknown;

/// Reads a value. What the value borrows, it borrows from `bytes`.
///
/// # Errors
/// When `bytes` are not one whole value of this type.
pub fn from_slice<'de, T: Deserialize<'de>>(bytes: &'de [u8]) -> Result<T, Error> {
    crate::read(&Tables::none(bytes), false)
}

/// The same of a value written with `rmp_serde::Serializer::with_human_readable`: addresses are text.
///
/// # Errors
/// When `bytes` are not one whole value of this type.
pub fn from_readable_slice<'de, T: Deserialize<'de>>(bytes: &'de [u8]) -> Result<T, Error> {
    crate::read(&Tables::none(bytes), true)
}
