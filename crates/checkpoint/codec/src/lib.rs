//! The packed image format: MessagePack that stores each struct's field names once instead of in every instance.
//!
//! An image of 10,000 connections would repeat the same 150 field names 10,000 times. That quadruples its size, and
//! writing and comparing the names adds to the downtime. Without names, a release that has added or removed a field
//! could not read the image. So the names are stored in two tables: *shapes* (lists of field names) and enum variants.
//!
//! ```text
//! | c1 'M' 'I' | format (1) | length of the body, u64 big-endian | body | tables |
//! ```
//!
//! Body and tables are MessagePack. The tables are `[[[field, ..], ..], [variant, ..]]`. In the body
//!
//! * a struct is an array: the index of its shape, then its fields in the order of that shape;
//! * a unit variant is its index in the variant table; any other variant is an array of that index and the content;
//! * everything else is standard MessagePack.
//!
//! MessagePack never uses the marker `c1`, so [`is_packed`] can distinguish an image from plain MessagePack.
//!
//! If the reader's struct has exactly the fields of the shape, they are matched by position. Otherwise they are matched
//! by name: unknown fields are skipped, and missing fields get their `#[serde(default)]`.
//!
//! Not supported, because no image needs them: 128-bit integers, and untagged or internally tagged enums.

mod decode;
mod encode;
mod failure;
mod marker;

use std::time::Instant;

use serde::{Deserialize, Serialize};

/// The first bytes of a packed image. The last one is the format version.
const MAGIC: [u8; 4] = [marker::NEVER, b'M', b'I', 1];
/// Bytes before the body.
const HEADER_LEN: usize = MAGIC.len() + 8;

/// An error in encoding or decoding an image.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The magic number is wrong, or the format version is unknown.
    #[error("not a packed image, or an unsupported format version")]
    Magic,
    /// The input is truncated.
    #[error("the image ends in the middle of a value")]
    Truncated,
    /// This many bytes follow the image.
    #[error("{0} trailing bytes after the image")]
    Trailing(usize),
    /// A value has the wrong type.
    #[error("expected {expected}, found a value that begins with {found:#04x}")]
    Kind {
        /// The expected type.
        expected: &'static str,
        /// The MessagePack marker that was found.
        found: u8,
    },
    /// A shape or variant index is out of range, or a length doesn't match.
    #[error("malformed image: {0}")]
    Table(&'static str),
    /// The nesting limit is exceeded.
    #[error("values are nested too deeply")]
    Depth,
    /// A string is not valid UTF-8.
    #[error("a string is not valid UTF-8")]
    Utf8,
    /// An error from a `Serialize` or `Deserialize` implementation.
    #[error("{0}")]
    Custom(String),
    /// The format doesn't support this type.
    #[error("the image format doesn't support {0}")]
    Unsupported(&'static str),
}

impl serde::ser::Error for Error {
    fn custom<T: std::fmt::Display>(message: T) -> Self {
        Error::Custom(message.to_string())
    }
}

impl serde::de::Error for Error {
    fn custom<T: std::fmt::Display>(message: T) -> Self {
        Error::Custom(message.to_string())
    }
}

/// Whether `bytes` start with the magic number of a packed image, of any format version.
#[must_use]
pub fn is_packed(bytes: &[u8]) -> bool {
    bytes.starts_with(&MAGIC[..3])
}

/// Writes `value` as an image.
///
/// # Errors
/// The format doesn't support the type, or its `Serialize` implementation fails.
pub fn to_vec<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, Error> {
    encode_before(value, None)
}

/// Writes `value` as an image, unless `deadline` passes first.
///
/// # Errors
/// As [`to_vec`], or [`Error::Custom`] between two elements of a collection once the deadline has passed.
pub fn encode_before<T: Serialize + ?Sized>(value: &T, deadline: Option<Instant>) -> Result<Vec<u8>, Error> {
    let mut encoder = encode::Encoder::new(deadline);
    value.serialize(&mut encoder)?;
    Ok(encoder.finish())
}

/// Reads a value from an image. The value may borrow from `bytes`.
///
/// # Errors
/// `bytes` are not exactly one image of this type.
pub fn from_slice<'de, T: Deserialize<'de>>(bytes: &'de [u8]) -> Result<T, Error> {
    let tables = decode::Tables::read(bytes)?;
    let mut decoder = decode::Decoder::new(&tables);
    let value = T::deserialize(&mut decoder)?;
    decoder.finish()?;
    Ok(value)
}
