//! The deprecated `plain::keep_unknown`, which preserves the fields that a later release has added to a record.

use serde::Deserialize;
use serde::de::value::Error as Probed;
use serde::de::{Deserializer, Error as _, Visitor};

use crate::{Error, decode, marker};

/// Copies the fields of `former` that `T` doesn't declare into `record`. Both are plain MessagePack maps.
///
/// # Errors
/// An argument is not a map with string keys.
pub fn keep_unknown_fields<'de, T: Deserialize<'de>>(record: Vec<u8>, former: &[u8]) -> Result<Vec<u8>, Error> {
    let known = fields_of::<T>();
    let mut kept = decode::entries(former)?;
    kept.retain(|(field, _)| !known.contains(field));
    if kept.is_empty() {
        return Ok(record);
    }
    let mut all = decode::entries(&record)?;
    all.extend(kept);
    let mut bytes = vec![marker::MAP32];
    bytes.extend(u32::try_from(all.len()).unwrap_or(u32::MAX).to_be_bytes());
    for (field, value) in all {
        bytes.push(marker::STR32);
        bytes.extend(u32::try_from(field.len()).unwrap_or(u32::MAX).to_be_bytes());
        bytes.extend(field.as_bytes());
        bytes.extend(value);
    }
    Ok(bytes)
}

/// The field names of `T`; empty if it is not a struct.
fn fields_of<'de, T: Deserialize<'de>>() -> &'static [&'static str] {
    let mut fields: &'static [&'static str] = &[];
    // The probe always fails after recording the names.
    let _ = T::deserialize(Probe(&mut fields));
    fields
}

/// A deserializer that only records the field names that a struct requests.
struct Probe<'a>(&'a mut &'static [&'static str]);

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Probed;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        _: V,
    ) -> Result<V::Value, Probed> {
        *self.0 = fields;
        self.deserialize_any(serde::de::IgnoredAny).and(Err(Probed::custom("probe only")))
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Probed> {
        Err(Probed::custom("probe only"))
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Later {
        name: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        mark: Option<u8>,
        colours: Vec<(u8, Option<String>)>,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Earlier {
        name: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        mark: Option<u8>,
    }

    #[test]
    fn unknown_fields_are_kept_and_known_fields_can_be_removed() {
        let colours = vec![(7, Some("red".to_owned())), (900_u16 as u8, None)];
        let later = Later { name: "a".into(), mark: Some(1), colours: colours.clone() };
        let former = rmp_serde::to_vec_named(&later).unwrap();
        let changed = rmp_serde::to_vec_named(&Earlier { name: "b".into(), mark: None }).unwrap();
        let kept = keep_unknown_fields::<Earlier>(changed.clone(), &former).unwrap();
        assert_eq!(rmp_serde::from_slice::<Later>(&kept).unwrap(), Later { name: "b".into(), mark: None, colours });
        assert_eq!(rmp_serde::from_slice::<Earlier>(&kept).unwrap(), Earlier { name: "b".into(), mark: None });
        assert_eq!(keep_unknown_fields::<Later>(changed.clone(), &former), Ok(changed.clone()), "nothing is unknown");
        assert!(keep_unknown_fields::<Earlier>(changed, b"\x93").is_err());
    }
}
