//! The deserializer for packed images.

use std::cell::Cell;

use serde::de::value::BorrowedStrDeserializer;
use serde::de::{self, DeserializeSeed, Visitor};

use crate::failure::Failure;
use crate::{Error, HEADER_LEN, MAGIC, marker};

/// Standard library structs whose `serde` visitors accept fields only by name. Derived visitors also accept indices.
const HAND_WRITTEN: [&str; 6] = ["Duration", "SystemTime", "Range", "RangeFrom", "RangeInclusive", "RangeTo"];
/// Maximum nesting depth.
pub(crate) const DEPTH_MAX: usize = 96;

/// A list of field names, with a cache of the last comparison against a Rust type.
struct Shape<'de> {
    fields: Vec<&'de str>,
    /// Address of the field list of the last type that was compared, and whether it has exactly these fields.
    compared: Cell<(usize, bool)>,
}

impl Shape<'_> {
    fn is_exactly(&self, wanted: &'static [&'static str]) -> bool {
        let address = wanted.as_ptr().addr();
        let (last, same) = self.compared.get();
        // Empty slices may share an address, so they can't use the cache.
        if last == address && !wanted.is_empty() {
            return same;
        }
        let same = *self.fields == *wanted;
        self.compared.set((address, same));
        same
    }
}

/// An image split into its body and its name tables.
pub(crate) struct Tables<'de> {
    body: &'de [u8],
    shapes: Vec<Shape<'de>>,
    variants: Vec<&'de str>,
}

impl<'de> Tables<'de> {
    pub(crate) fn read(bytes: &'de [u8]) -> Result<Self, Failure> {
        let rest = bytes.strip_prefix(&MAGIC).ok_or(Error::Magic)?;
        let (len, rest) = rest.split_first_chunk::<8>().ok_or(Error::Truncated)?;
        let len = usize::try_from(u64::from_be_bytes(*len)).map_err(|_| Error::Truncated)?;
        debug_assert_eq!(bytes.len() - rest.len(), HEADER_LEN);
        let (body, tables) = rest.split_at_checked(len).ok_or(Error::Truncated)?;
        let mut input = Input { bytes: tables };
        if input.array()? != 2 {
            return Err(Error::Table("invalid name tables").into());
        }
        let texts = |input: &mut Input<'de>| (0..input.array()?).map(|_| input.text()).collect::<Result<Vec<_>, _>>();
        let mut shapes = Vec::new();
        for _ in 0..input.array()? {
            shapes.push(Shape { fields: texts(&mut input)?, compared: Cell::new((0, false)) });
        }
        let variants = texts(&mut input)?;
        match input.bytes.len() {
            0 => Ok(Tables { body, shapes, variants }),
            more => Err(Error::Trailing(more).into()),
        }
    }
}

/// The bytes still to be read.
#[derive(Clone, Copy)]
struct Input<'de> {
    bytes: &'de [u8],
}

impl<'de> Input<'de> {
    fn peek(&self) -> Result<u8, Failure> {
        Ok(self.bytes.first().copied().ok_or(Error::Truncated)?)
    }

    fn take(&mut self, len: usize) -> Result<&'de [u8], Failure> {
        let (head, rest) = self.bytes.split_at_checked(len).ok_or(Error::Truncated)?;
        self.bytes = rest;
        Ok(head)
    }

    fn fixed<const LEN: usize>(&mut self) -> Result<[u8; LEN], Failure> {
        let (head, rest) = self.bytes.split_first_chunk::<LEN>().ok_or(Error::Truncated)?;
        self.bytes = rest;
        Ok(*head)
    }

    fn byte(&mut self) -> Result<u8, Failure> {
        let [byte] = self.fixed()?;
        Ok(byte)
    }

    fn len8(&mut self) -> Result<usize, Failure> {
        self.byte().map(usize::from)
    }

    fn len16(&mut self) -> Result<usize, Failure> {
        self.fixed().map(|bytes| usize::from(u16::from_be_bytes(bytes)))
    }

    fn len32(&mut self) -> Result<usize, Failure> {
        Ok(usize::try_from(u32::from_be_bytes(self.fixed()?)).map_err(|_| Error::Truncated)?)
    }

    fn array(&mut self) -> Result<usize, Failure> {
        let len = match self.byte()? {
            fixed @ 0x90..=0x9f => usize::from(fixed - marker::FIXARRAY),
            marker::ARRAY16 => self.len16()?,
            marker::ARRAY32 => self.len32()?,
            found => return Err(Error::Kind { expected: "a sequence", found }.into()),
        };
        // Each entry needs at least one byte.
        if len > self.bytes.len() { Err(Error::Truncated.into()) } else { Ok(len) }
    }

    fn map(&mut self) -> Result<usize, Failure> {
        let len = match self.byte()? {
            fixed @ 0x80..=0x8f => usize::from(fixed - marker::FIXMAP),
            marker::MAP16 => self.len16()?,
            marker::MAP32 => self.len32()?,
            found => return Err(Error::Kind { expected: "a map", found }.into()),
        };
        if len > self.bytes.len() { Err(Error::Truncated.into()) } else { Ok(len) }
    }

    fn text(&mut self) -> Result<&'de str, Failure> {
        let len = match self.byte()? {
            fixed @ 0xa0..=0xbf => usize::from(fixed - marker::FIXSTR),
            marker::STR8 => self.len8()?,
            marker::STR16 => self.len16()?,
            marker::STR32 => self.len32()?,
            found => return Err(Error::Kind { expected: "a string", found }.into()),
        };
        Ok(std::str::from_utf8(self.take(len)?).map_err(|_| Error::Utf8)?)
    }

    fn binary(&mut self) -> Result<&'de [u8], Failure> {
        let len = match self.byte()? {
            marker::BIN8 => self.len8()?,
            marker::BIN16 => self.len16()?,
            marker::BIN32 => self.len32()?,
            found => return Err(Error::Kind { expected: "bytes", found }.into()),
        };
        self.take(len)
    }

    fn number(&mut self) -> Result<Number, Failure> {
        let unsigned = Number::Unsigned;
        Ok(match self.byte()? {
            small @ 0..=marker::FIXINT_MAX => unsigned(small.into()),
            small @ marker::NEGATIVE_FIXINT.. => Number::Signed(small.cast_signed().into()),
            marker::U8 => unsigned(self.byte()?.into()),
            marker::U16 => unsigned(u16::from_be_bytes(self.fixed()?).into()),
            marker::U32 => unsigned(u32::from_be_bytes(self.fixed()?).into()),
            marker::U64 => unsigned(u64::from_be_bytes(self.fixed()?)),
            marker::I8 => Number::Signed(i8::from_be_bytes(self.fixed()?).into()),
            marker::I16 => Number::Signed(i16::from_be_bytes(self.fixed()?).into()),
            marker::I32 => Number::Signed(i32::from_be_bytes(self.fixed()?).into()),
            marker::I64 => Number::Signed(i64::from_be_bytes(self.fixed()?)),
            marker::F32 => Number::Float(f32::from_be_bytes(self.fixed()?).into()),
            marker::F64 => Number::Float(f64::from_be_bytes(self.fixed()?)),
            found => return Err(Error::Kind { expected: "a number", found }.into()),
        })
    }

    /// Reads an index into a name table.
    fn reference(&mut self) -> Result<usize, Failure> {
        match self.number()? {
            Number::Unsigned(number) => usize::try_from(number).map_err(|_| Error::Table("invalid table index").into()),
            _ => Err(Error::Table("invalid table index").into()),
        }
    }

    /// Skips one value of any depth, without recursion.
    fn skip(&mut self) -> Result<(), Failure> {
        let mut left: usize = 1;
        while left > 0 {
            left -= 1;
            let more = match self.peek()? {
                0x90..=0x9f | marker::ARRAY16 | marker::ARRAY32 => self.array()?,
                0x80..=0x8f | marker::MAP16 | marker::MAP32 => 2 * self.map()?,
                0xa0..=0xbf | marker::STR8 | marker::STR16 | marker::STR32 => {
                    self.text()?;
                    0
                }
                marker::BIN8 | marker::BIN16 | marker::BIN32 => {
                    self.binary()?;
                    0
                }
                marker::NIL | marker::TRUE | marker::FALSE => {
                    self.byte()?;
                    0
                }
                _ => {
                    self.number()?;
                    0
                }
            };
            left = left.saturating_add(more);
        }
        Ok(())
    }
}

enum Number {
    Unsigned(u64),
    Signed(i64),
    Float(f64),
}

/// Deserializes the body of an image.
pub(crate) struct Decoder<'t, 'de> {
    tables: &'t Tables<'de>,
    input: Input<'de>,
    /// The next struct field to report. Field names come from the shape table, not from the body.
    field: Option<Field<'de>>,
    depth: usize,
}

impl<'t, 'de> Decoder<'t, 'de> {
    pub(crate) fn new(tables: &'t Tables<'de>) -> Self {
        Decoder { tables, input: Input { bytes: tables.body }, field: None, depth: 0 }
    }

    pub(crate) fn finish(self) -> Result<(), Failure> {
        match self.input.bytes.len() {
            0 => Ok(()),
            more => Err(Error::Trailing(more).into()),
        }
    }

    /// Enters a nested value. An error aborts decoding, so error paths need not call `leave`.
    fn enter(&mut self) -> Result<(), Failure> {
        self.depth += 1;
        if self.depth > DEPTH_MAX { Err(Error::Depth.into()) } else { Ok(()) }
    }

    fn leave(&mut self) {
        self.depth -= 1;
    }

    fn number<V: Visitor<'de>>(&mut self, visitor: V) -> Result<V::Value, Failure> {
        match self.input.number()? {
            Number::Unsigned(value) => visitor.visit_u64(value),
            Number::Signed(value) => visitor.visit_i64(value),
            Number::Float(value) => visitor.visit_f64(value),
        }
    }

    fn sequence<V: Visitor<'de>>(&mut self, left: usize, visitor: V) -> Result<V::Value, Failure> {
        self.enter()?;
        let mut sequence = Sequence { decoder: self, left };
        let value = visitor.visit_seq(&mut sequence)?;
        sequence.finish()?;
        Ok(value)
    }

    fn map<V: Visitor<'de>>(&mut self, visitor: V) -> Result<V::Value, Failure> {
        let left = self.input.map()?;
        self.keyed(Keys::Read { left }, visitor)
    }

    fn keyed<V: Visitor<'de>>(&mut self, keys: Keys<'t, 'de>, visitor: V) -> Result<V::Value, Failure> {
        self.enter()?;
        let mut map = Map { decoder: self, keys };
        let value = visitor.visit_map(&mut map)?;
        map.finish()?;
        Ok(value)
    }

    /// Reads a struct's header and decides whether its fields are matched by index or by name.
    fn fields(&mut self, name: &str, fields: &'static [&'static str]) -> Result<Keys<'t, 'de>, Failure> {
        let len = self.input.array()?;
        let tables = self.tables;
        let shape = tables.shapes.get(self.input.reference()?).ok_or(Error::Table("unknown shape"))?;
        if len != shape.fields.len() + 1 {
            return Err(Error::Table("a struct's length differs from its shape's").into());
        }
        Ok(if shape.is_exactly(fields) && !HAND_WRITTEN.contains(&name) {
            Keys::Position { next: 0, end: fields.len() as u64 }
        } else {
            Keys::Shape(shape.fields.iter())
        })
    }

    fn variant(&mut self) -> Result<&'de str, Failure> {
        let number = self.input.reference()?;
        Ok(self.tables.variants.get(number).copied().ok_or(Error::Table("unknown enum variant"))?)
    }

    /// Reads an enum's header: the variant's name and the number of values that follow.
    fn enumeration(&mut self) -> Result<(&'de str, Content), Failure> {
        match self.input.peek()? {
            0x90..=0x9f | marker::ARRAY16 | marker::ARRAY32 => {
                let values = self.input.array()?.checked_sub(1).ok_or(Error::Table("unknown enum variant"))?;
                Ok((self.variant()?, Content::Values(values)))
            }
            _ => Ok((self.variant()?, Content::Nothing)),
        }
    }
}

struct Sequence<'a, 't, 'de> {
    decoder: &'a mut Decoder<'t, 'de>,
    left: usize,
}

impl Sequence<'_, '_, '_> {
    fn finish(self) -> Result<(), Failure> {
        self.decoder.leave();
        match self.left {
            0 => Ok(()),
            _ => Err(Error::Table("a sequence has too many elements").into()),
        }
    }
}

impl<'de> de::SeqAccess<'de> for &mut Sequence<'_, '_, 'de> {
    type Error = Failure;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Failure> {
        if self.left == 0 {
            return Ok(None);
        }
        self.left -= 1;
        seed.deserialize(&mut *self.decoder).map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.left)
    }
}

/// Access to the entries of a map or the fields of a struct.
struct Map<'a, 't, 'de> {
    decoder: &'a mut Decoder<'t, 'de>,
    keys: Keys<'t, 'de>,
}

/// The source of a map's keys.
enum Keys<'t, 'de> {
    /// The input has each key before its value.
    Read { left: usize },
    /// Field names from the shape table.
    Shape(std::slice::Iter<'t, &'de str>),
    /// Field indices, which are faster to match than names.
    Position { next: u64, end: u64 },
}

/// The identifier of a struct field.
enum Field<'de> {
    Name(&'de str),
    Position(u64),
}

impl<'de> Map<'_, '_, 'de> {
    fn left(&self) -> usize {
        match &self.keys {
            Keys::Read { left } => *left,
            Keys::Shape(names) => names.len(),
            Keys::Position { next, end } => usize::try_from(end - next).unwrap_or(usize::MAX),
        }
    }

    /// Prepares the decoder to read the next key. Returns `false` at the end.
    #[inline]
    fn advance(&mut self) -> bool {
        let field = match &mut self.keys {
            Keys::Read { left: 0 } => return false,
            Keys::Read { left } => {
                *left -= 1;
                return true;
            }
            Keys::Shape(names) => names.next().map(|name| Field::Name(name)),
            Keys::Position { next, end } if next == end => None,
            Keys::Position { next, .. } => {
                *next += 1;
                Some(Field::Position(*next - 1))
            }
        };
        self.decoder.field = field;
        self.decoder.field.is_some()
    }

    fn finish(self) -> Result<(), Failure> {
        self.decoder.leave();
        match self.left() {
            0 => Ok(()),
            _ => Err(Error::Table("a map has too many entries").into()),
        }
    }
}

impl<'de> de::MapAccess<'de> for &mut Map<'_, '_, 'de> {
    type Error = Failure;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Failure> {
        if !self.advance() {
            return Ok(None);
        }
        let key = seed.deserialize(&mut *self.decoder)?;
        match self.decoder.field {
            None => Ok(Some(key)),
            Some(_) => Err(Error::Table("a struct is read as another type").into()),
        }
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Failure> {
        seed.deserialize(&mut *self.decoder)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.left())
    }
}

/// Access to an enum variant and its content.
struct Enum<'a, 't, 'de> {
    decoder: &'a mut Decoder<'t, 'de>,
    variant: &'de str,
    content: Content,
}

/// The content of an enum variant.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Content {
    Nothing,
    /// This many values follow.
    Values(usize),
}

impl<'de> de::EnumAccess<'de> for Enum<'_, '_, 'de> {
    type Error = Failure;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Self), Failure> {
        let deserializer: BorrowedStrDeserializer<'de, Failure> = BorrowedStrDeserializer::new(self.variant);
        Ok((seed.deserialize(deserializer)?, self))
    }
}

impl Content {
    fn one(self) -> Result<(), Failure> {
        match self {
            Content::Values(1) => Ok(()),
            Content::Nothing | Content::Values(_) => {
                Err(Error::Table("an enum variant has the wrong number of values").into())
            }
        }
    }
}

impl<'de> de::VariantAccess<'de> for Enum<'_, '_, 'de> {
    type Error = Failure;

    fn unit_variant(self) -> Result<(), Failure> {
        match self.content {
            Content::Nothing => Ok(()),
            _ => Err(Error::Table("a unit variant has content").into()),
        }
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Failure> {
        self.content.one()?;
        self.decoder.enter()?;
        let value = seed.deserialize(&mut *self.decoder)?;
        self.decoder.leave();
        Ok(value)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Failure> {
        match self.content {
            Content::Values(values) if values == len => self.decoder.sequence(len, visitor),
            _ => Err(Error::Table("an enum variant has the wrong number of values").into()),
        }
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: &'static [&'static str], visitor: V) -> Result<V::Value, Failure> {
        self.content.one()?;
        let keys = self.decoder.fields("", fields)?;
        self.decoder.keyed(keys, visitor)
    }
}

impl<'de> de::Deserializer<'de> for &mut Decoder<'_, 'de> {
    type Error = Failure;

    fn is_human_readable(&self) -> bool {
        false
    }

    /// Supports self-describing types such as `serde_bytes`. Structs and enums look like arrays and integers, so they
    /// need `deserialize_struct` and `deserialize_enum`.
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        match self.input.peek()? {
            marker::NIL => self.deserialize_unit(visitor),
            marker::TRUE | marker::FALSE => self.deserialize_bool(visitor),
            marker::BIN8 | marker::BIN16 | marker::BIN32 => self.deserialize_bytes(visitor),
            0xa0..=0xbf | marker::STR8 | marker::STR16 | marker::STR32 => self.deserialize_str(visitor),
            0x90..=0x9f | marker::ARRAY16 | marker::ARRAY32 => self.deserialize_seq(visitor),
            0x80..=0x8f | marker::MAP16 | marker::MAP32 => self.map(visitor),
            _ => self.number(visitor),
        }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        match self.input.byte()? {
            marker::TRUE => visitor.visit_bool(true),
            marker::FALSE => visitor.visit_bool(false),
            found => Err(Error::Kind { expected: "true or false", found }.into()),
        }
    }

    fn deserialize_i8<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        self.number(visitor)
    }

    fn deserialize_i16<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        self.number(visitor)
    }

    fn deserialize_i32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        self.number(visitor)
    }

    fn deserialize_i64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        self.number(visitor)
    }

    fn deserialize_u8<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        self.number(visitor)
    }

    fn deserialize_u16<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        self.number(visitor)
    }

    fn deserialize_u32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        self.number(visitor)
    }

    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        self.number(visitor)
    }

    fn deserialize_f32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        self.number(visitor)
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        self.number(visitor)
    }

    fn deserialize_char<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        self.deserialize_str(visitor)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        visitor.visit_borrowed_str(self.input.text()?)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        self.deserialize_str(visitor)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        visitor.visit_borrowed_bytes(self.input.binary()?)
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        if self.input.peek()? == marker::NIL {
            self.input.byte()?;
            return visitor.visit_none();
        }
        self.enter()?;
        let value = visitor.visit_some(&mut *self)?;
        self.leave();
        Ok(value)
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        match self.input.byte()? {
            marker::NIL => visitor.visit_unit(),
            found => Err(Error::Kind { expected: "nil", found }.into()),
        }
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _name: &'static str, visitor: V) -> Result<V::Value, Failure> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _name: &'static str, visitor: V) -> Result<V::Value, Failure> {
        self.enter()?;
        let value = visitor.visit_newtype_struct(&mut *self)?;
        self.leave();
        Ok(value)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        let len = self.input.array()?;
        self.sequence(len, visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _len: usize, visitor: V) -> Result<V::Value, Failure> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _len: usize,
        visitor: V,
    ) -> Result<V::Value, Failure> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        self.map(visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Failure> {
        let keys = self.fields(name, fields)?;
        self.keyed(keys, visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Failure> {
        let (variant, content) = self.enumeration()?;
        visitor.visit_enum(Enum { decoder: self, variant, content })
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        match self.field.take() {
            Some(Field::Position(position)) => visitor.visit_u64(position),
            Some(Field::Name(name)) => visitor.visit_borrowed_str(name),
            None => visitor.visit_borrowed_str(self.input.text()?),
        }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Failure> {
        self.input.skip()?;
        visitor.visit_unit()
    }
}
