//! JSON, read with the decoder of images and of what nodes say to each other.
//!
//! That of `serde_json` is compiled for each type whole. So each type is compiled for one decoder, and JSON is turned into its format first.

use std::io;

use serde::de::DeserializeOwned;
use serde_json::Value;

/// Reads a value from its text.
///
/// # Errors
/// [`io::ErrorKind::InvalidData`] when it is no JSON, or not of this type.
pub fn from_slice<T: DeserializeOwned>(text: &[u8]) -> io::Result<T> {
    from_value(&serde_json::from_slice(text).map_err(invalid)?)
}

/// Reads a value of one type from any.
///
/// # Errors
/// [`io::ErrorKind::InvalidData`] when it is not of this type.
pub fn from_value<T: DeserializeOwned>(value: &Value) -> io::Result<T> {
    let packed = rmp_serde::to_vec(value).map_err(invalid)?;
    codec::plain::from_readable_slice(&packed).map_err(invalid)
}

fn invalid(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::net::IpAddr;
    use std::time::Duration;

    use serde::{Deserialize, Serialize};

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Kind {
        Plain,
        One(Option<i64>),
        Two(u8, char),
        #[serde(rename_all = "kebab-case")]
        Named {
            its_address: IpAddr,
            #[serde(default)]
            missing: Vec<u32>,
        },
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Inner {
        ratio: f64,
        wait: Duration,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct All {
        kinds: Vec<Kind>,
        #[serde(flatten)]
        inner: Inner,
        by_name: BTreeMap<String, Option<u64>>,
        any: Value,
        nothing: (),
        #[serde(with = "serde_bytes")]
        bytes: Vec<u8>,
    }

    #[test]
    fn it_is_what_serde_json_reads() {
        let any = serde_json::json!({ "a": [1, -2, 2.5, null, true], "b": {} });
        let all = All {
            kinds: vec![
                Kind::Plain,
                Kind::One(None),
                Kind::One(Some(i64::MIN)),
                Kind::Two(255, 'ß'),
                Kind::Named { its_address: [10, 77, 0, 1].into(), missing: vec![1] },
            ],
            inner: Inner { ratio: 2.0, wait: Duration::from_millis(1500) },
            by_name: [("x".into(), Some(u64::MAX)), ("y".into(), None)].into(),
            any,
            nothing: (),
            bytes: (0..=255).collect(),
        };
        let text = serde_json::to_vec(&all).unwrap();
        assert_eq!(serde_json::from_slice::<All>(&text).unwrap(), all);
        assert_eq!(from_slice::<All>(&text).unwrap(), all);
    }

    #[test]
    fn fields_may_be_missing_or_more_than_known() {
        let kind: Kind = from_slice(br#"{"Named": {"more": [{}], "its-address": "::1"}}"#).unwrap();
        assert_eq!(kind, Kind::Named { its_address: "::1".parse().unwrap(), missing: Vec::new() });
        let error = from_slice::<Kind>(br#"{"Named": {}}"#).unwrap_err();
        assert!(error.to_string().contains("its-address"), "{error}");
        assert_eq!(from_slice::<Kind>(b"{").unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
