//! Values that are stored and sent as the user has typed them, so that decoding one also validates it.

/// Implements the conversions for `#[serde(try_from = "String", into = "String")]` with `FromStr` and `Display`.
macro_rules! stored_as_text {
    ($($type:ty),+) => {$(
        impl TryFrom<String> for $type {
            type Error = String;

            fn try_from(text: String) -> Result<$type, String> {
                text.parse()
            }
        }

        impl From<$type> for String {
            fn from(value: $type) -> String {
                value.to_string()
            }
        }
    )+};
}

pub(crate) use stored_as_text;
