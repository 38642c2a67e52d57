//! The wire format of Protocol Buffers: numbered fields, each a number or a run of bytes.
//!
//! Written by hand, because etcd's few messages need no more of it, and the usual library with its macros takes longer to build
//! than this whole crate.

use std::fmt;

/// Bits of a field's tag that say how its value is written.
const KIND_BITS: u32 = 3;
const VARINT: u64 = 0;
const FIXED_64: u64 = 1;
const LENGTH_DELIMITED: u64 = 2;
const FIXED_32: u64 = 5;

/// Writes a message field by field. A field that has its default value, zero or nothing, can be left out.
#[derive(Debug, Default)]
pub(super) struct Writer(Vec<u8>);

impl Writer {
    pub(super) fn int(&mut self, field: u32, value: i64) -> &mut Self {
        self.tag(field, VARINT);
        self.varint(value.cast_unsigned());
        self
    }

    pub(super) fn bytes(&mut self, field: u32, value: &[u8]) -> &mut Self {
        self.tag(field, LENGTH_DELIMITED);
        self.varint(value.len() as u64);
        self.0.extend_from_slice(value);
        self
    }

    /// A field that is a message itself.
    pub(super) fn message(&mut self, field: u32, write: impl FnOnce(&mut Writer)) -> &mut Self {
        let mut inner = Self::default();
        write(&mut inner);
        self.bytes(field, &inner.0)
    }

    pub(super) fn into_bytes(self) -> Vec<u8> {
        self.0
    }

    fn tag(&mut self, field: u32, kind: u64) {
        self.varint(u64::from(field) << KIND_BITS | kind);
    }

    fn varint(&mut self, mut value: u64) {
        while value > 0x7f {
            self.0.push(value.to_le_bytes()[0] | 0x80);
            value >>= 7;
        }
        self.0.push(value.to_le_bytes()[0]);
    }
}

/// A field's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Value<'a> {
    Int(i64),
    Bytes(&'a [u8]),
    /// Of a fixed length, which no message here has.
    Other,
}

impl<'a> Value<'a> {
    pub(super) fn int(self) -> Result<i64, Malformed> {
        if let Self::Int(value) = self { Ok(value) } else { Err(Malformed) }
    }

    pub(super) fn bytes(self) -> Result<&'a [u8], Malformed> {
        if let Self::Bytes(value) = self { Ok(value) } else { Err(Malformed) }
    }
}

/// What was received is no message of the kind that was expected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Malformed;

impl fmt::Display for Malformed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the answer is not one of etcd's messages")
    }
}

/// Calls `take` with the number and value of each field of a message. Fields that a reader does not know are to be skipped.
pub(super) fn read<'a>(
    mut message: &'a [u8],
    mut take: impl FnMut(u32, Value<'a>) -> Result<(), Malformed>,
) -> Result<(), Malformed> {
    while !message.is_empty() {
        let tag = varint(&mut message)?;
        let value = match tag & ((1 << KIND_BITS) - 1) {
            VARINT => Value::Int(varint(&mut message)?.cast_signed()),
            LENGTH_DELIMITED => {
                let length = usize::try_from(varint(&mut message)?).map_err(|_| Malformed)?;
                Value::Bytes(cut(&mut message, length)?)
            }
            FIXED_64 => cut(&mut message, 8).map(|_| Value::Other)?,
            FIXED_32 => cut(&mut message, 4).map(|_| Value::Other)?,
            _ => return Err(Malformed),
        };
        take(u32::try_from(tag >> KIND_BITS).map_err(|_| Malformed)?, value)?;
    }
    Ok(())
}

fn cut<'a>(from: &mut &'a [u8], length: usize) -> Result<&'a [u8], Malformed> {
    let (first, rest) = from.split_at_checked(length).ok_or(Malformed)?;
    *from = rest;
    Ok(first)
}

fn varint(from: &mut &[u8]) -> Result<u64, Malformed> {
    let mut value = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let (&byte, rest) = from.split_first().ok_or(Malformed)?;
        *from = rest;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Ok(value);
        }
    }
    Err(Malformed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fields(message: &[u8]) -> Result<Vec<(u32, Value<'_>)>, Malformed> {
        let mut fields = Vec::new();
        read(message, |field, value| {
            fields.push((field, value));
            Ok(())
        })?;
        Ok(fields)
    }

    #[test]
    fn what_is_written_is_read() {
        let mut writer = Writer::default();
        writer.int(1, 0).int(2, 300).int(16, -1).int(3, i64::MAX).bytes(4, b"").bytes(5, &[7; 200]);
        writer.message(6, |inner| {
            inner.int(1, 150);
        });
        let expected = [
            (1, Value::Int(0)),
            (2, Value::Int(300)),
            (16, Value::Int(-1)),
            (3, Value::Int(i64::MAX)),
            (4, Value::Bytes(b"")),
            (5, Value::Bytes(&[7; 200])),
            // The example of the format's own documentation.
            (6, Value::Bytes(&[0x08, 0x96, 0x01])),
        ];
        assert_eq!(fields(&writer.into_bytes()).as_deref(), Ok(&expected[..]));
    }

    #[test]
    fn fields_of_a_fixed_length_are_skipped() {
        let message = [0x09, 1, 2, 3, 4, 5, 6, 7, 8, 0x15, 1, 2, 3, 4, 0x18, 5];
        assert_eq!(fields(&message), Ok(vec![(1, Value::Other), (2, Value::Other), (3, Value::Int(5))]));
    }

    #[test]
    fn what_is_cut_off_or_foreign_is_refused() {
        for wrong in [&[0x08][..], &[0x08, 0x80], &[0x0a, 2, 1], &[0x0b], &[0x09, 1], &[0x80; 11], &[0xff; 40]] {
            assert_eq!(fields(wrong), Err(Malformed), "{wrong:?}");
        }
    }
}
