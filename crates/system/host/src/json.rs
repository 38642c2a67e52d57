//! Encodes JSON through trait objects.
//!
//! `serde_json`'s generic functions compile a type's serializer once for each kind of output. These share one.

use erased_serde::Serialize;
use serde_json::{Result, Value};

/// Appends compact JSON to `bytes`.
///
/// # Errors
/// The value has no JSON form, such as a path that is not UTF-8.
pub fn append(bytes: &mut Vec<u8>, value: &dyn Serialize) -> Result<()> {
    serde_json::to_writer(bytes, value)
}

/// Encodes compact JSON.
///
/// # Errors
/// As [`append`].
pub fn to_vec(value: &dyn Serialize) -> Result<Vec<u8>> {
    serde_json::to_vec(value)
}

/// Encodes indented JSON.
///
/// # Errors
/// As [`append`].
pub fn to_string_pretty(value: &dyn Serialize) -> Result<String> {
    serde_json::to_string_pretty(value)
}

/// Converts a value to a JSON tree.
///
/// # Errors
/// As [`append`].
pub fn to_value(value: impl serde::Serialize) -> Result<Value> {
    fn erased(value: &dyn Serialize) -> Result<Value> {
        serde_json::to_value(value)
    }
    erased(&value)
}
