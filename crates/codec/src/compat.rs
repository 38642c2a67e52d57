//! Deprecated aliases that keep the paths of earlier releases working.

#![allow(deprecated, missing_docs)]

#[deprecated(note = "use `rmp_serde`")]
pub mod plain {
    use rmp_serde::Deserializer;
    use serde::Deserialize;
    use serde::de::{Error as _, IgnoredAny};

    use crate::Error;
    #[deprecated(note = "use `cluster_addr::records::encode_over`")]
    pub use crate::unknown_fields::keep_unknown_fields as keep_unknown;

    pub fn from_slice<'de, T: Deserialize<'de>>(bytes: &'de [u8]) -> Result<T, Error> {
        check_single_value(bytes)?;
        rmp_serde::from_slice(bytes).map_err(Error::custom)
    }

    pub fn from_readable_slice<'de, T: Deserialize<'de>>(bytes: &'de [u8]) -> Result<T, Error> {
        check_single_value(bytes)?;
        T::deserialize(&mut Deserializer::from_read_ref(bytes).with_human_readable()).map_err(Error::custom)
    }

    /// Rejects trailing bytes and deep nesting, both of which `rmp_serde::from_slice` accepts.
    fn check_single_value(mut bytes: &[u8]) -> Result<(), Error> {
        let mut deserializer = Deserializer::new(&mut bytes);
        deserializer.set_max_depth(crate::decode::DEPTH_MAX);
        IgnoredAny::deserialize(&mut deserializer).map_err(|error| match error {
            rmp_serde::decode::Error::InvalidMarkerRead(_) | rmp_serde::decode::Error::InvalidDataRead(_) => {
                Error::Truncated
            }
            rmp_serde::decode::Error::DepthLimitExceeded => Error::Depth,
            other => Error::custom(other),
        })?;
        if bytes.is_empty() { Ok(()) } else { Err(Error::Trailing(bytes.len())) }
    }
}
