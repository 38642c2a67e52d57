//! Blocks, and the numbers and records in headers.

use std::collections::BTreeMap;
use std::io::{self, Read};

use rustix::fs::Timespec;

pub(crate) const BLOCK_BYTES: usize = 512;

/// PAX records. GNU long names are stored under the corresponding keys.
pub(crate) type Extensions = BTreeMap<Vec<u8>, Vec<u8>>;

/// Reads until the buffer is full or the input ends, and returns the length.
pub(crate) fn fill(input: &mut dyn Read, buffer: &mut [u8]) -> io::Result<usize> {
    let mut length = 0;
    while length < buffer.len() {
        match input.read(&mut buffer[length..])? {
            0 => break,
            more => length += more,
        }
    }
    Ok(length)
}

pub(crate) fn read_block(input: &mut dyn Read, block: &mut [u8; BLOCK_BYTES]) -> io::Result<()> {
    if fill(input, block)? == BLOCK_BYTES { Ok(()) } else { Err(truncated()) }
}

/// Parses a numeric field: octal, or two's complement in base 256 if its first bit is set.
pub(crate) fn number<T: TryFrom<i128>>(field: &[u8]) -> io::Result<T> {
    let value = match field {
        [first @ 0x80..=0xff, rest @ ..] => {
            let start = i128::from((first << 1).cast_signed() >> 1);
            Some(rest.iter().fold(start, |value, &byte| value << 8 | i128::from(byte)))
        }
        _ => match str::from_utf8(field).map(|text| text.trim_matches([' ', '\0'])) {
            Ok("") => Some(0),
            Ok(digits) => u64::from_str_radix(digits, 8).ok().map(i128::from),
            Err(_) => None,
        },
    };
    value.and_then(|value| value.try_into().ok()).ok_or_else(invalid_number)
}

/// Parses records of the form `LENGTH KEY=VALUE\n`. The repeated records of sparse format 0.0 become the list of 0.1.
pub(crate) fn parse_records(mut data: &[u8], extensions: &mut Extensions) -> Option<()> {
    while !data.is_empty() {
        let space = data.iter().position(|&byte| byte == b' ')?;
        let (record, rest) = data.split_at_checked(str::from_utf8(&data[..space]).ok()?.parse().ok()?)?;
        let record = record.get(space + 1..)?.strip_suffix(b"\n")?;
        let equals = record.iter().position(|&byte| byte == b'=')?;
        match (&record[..equals], &record[equals + 1..]) {
            (b"GNU.sparse.offset" | b"GNU.sparse.numbytes", value) => {
                let list = extensions.entry(b"GNU.sparse.map".into()).or_default();
                list.extend((!list.is_empty()).then_some(&b',').into_iter().chain(value));
            }
            (key, value) => drop(extensions.insert(key.into(), value.into())),
        }
        data = rest;
    }
    Some(())
}

/// Parses decimal seconds.
pub(crate) fn parse_time(text: &[u8]) -> Option<Timespec> {
    let text = str::from_utf8(text).ok()?;
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    if !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let (seconds, nanoseconds): (i64, i64) = (whole.parse().ok()?, format!("{fraction:0<9.9}").parse().ok()?);
    Some(if whole.starts_with('-') && nanoseconds > 0 {
        Timespec { tv_sec: seconds.checked_sub(1)?, tv_nsec: 1_000_000_000 - nanoseconds }
    } else {
        Timespec { tv_sec: seconds, tv_nsec: nanoseconds }
    })
}

pub(crate) fn invalid_number() -> io::Error {
    invalid_data("invalid number in a header")
}

pub(crate) fn truncated() -> io::Error {
    invalid_data("the archive is truncated")
}

pub(crate) fn invalid_data(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}
