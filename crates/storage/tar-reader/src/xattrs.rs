//! Extended attributes in PAX records: `SCHILY.xattr.NAME` has the value itself, and `LIBARCHIVE.xattr.NAME` its Base64
//! encoding. bsdtar writes either or both.

use std::collections::BTreeMap;
use std::io;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD_INDIFFERENT;

use crate::fields::{Extensions, invalid_data};

const PLAIN: &[u8] = b"SCHILY.xattr.";
const ENCODED: &[u8] = b"LIBARCHIVE.xattr.";

/// Removes the attributes' records, and returns the names and values. A layer has only plain ones, with literal names.
pub(crate) fn take(extensions: &mut Extensions, is_layer: bool) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let mut xattrs = BTreeMap::new();
    for (key, value) in std::mem::take(extensions) {
        if let Some(name) = key.strip_prefix(PLAIN) {
            xattrs.insert(if is_layer { name.to_vec() } else { unquote(name) }, value);
        } else if let Some(name) = key.strip_prefix(ENCODED).filter(|_| !is_layer) {
            let value = STANDARD_NO_PAD_INDIFFERENT.decode(value);
            xattrs.insert(unquote(name), value.map_err(|_| invalid_data("invalid value of an extended attribute"))?);
        } else {
            extensions.insert(key, value);
        }
    }
    Ok(xattrs.into_iter().collect())
}

/// Undoes the escapes that GNU tar and bsdtar write. Others stay, because some programs don't escape `%`.
fn unquote(mut name: &[u8]) -> Vec<u8> {
    let mut plain = Vec::new();
    while let [first, rest @ ..] = name {
        let escaped = rest.split_first_chunk().filter(|_| *first == b'%');
        let (byte, rest) = escaped.and_then(|(digits, rest)| Some((unescape(digits)?, rest))).unwrap_or((*first, rest));
        plain.push(byte);
        name = rest;
    }
    plain
}

fn unescape(digits: &[u8; 2]) -> Option<u8> {
    let [high, low] = digits.map(|digit| b"0123456789ABCDEF".iter().position(|known| *known == digit));
    let byte = u8::try_from(high? * 16 + low?).ok()?;
    matches!(byte, 1..=b' ' | b'%' | b'=' | 0x7f..).then_some(byte)
}
