//! The internal error type of the serializer and the deserializer.

use std::fmt::Display;

use serde::de::{self, Expected, Unexpected};

use crate::Error;

/// A boxed [`Error`]. Derived code returns a `Result` for every field, and a pointer-sized error fits into a register.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(crate) struct Failure(Box<Error>);

impl From<Error> for Failure {
    #[cold]
    #[inline(never)]
    fn from(error: Error) -> Failure {
        Failure(Box::new(error))
    }
}

impl From<Failure> for Error {
    #[cold]
    #[inline(never)]
    fn from(failure: Failure) -> Error {
        *failure.0
    }
}

impl serde::ser::Error for Failure {
    fn custom<T: Display>(message: T) -> Failure {
        Error::Custom(message.to_string()).into()
    }
}

/// Overrides the default methods so that their formatting code isn't inlined into every caller.
impl de::Error for Failure {
    fn custom<T: Display>(message: T) -> Failure {
        Error::custom(message).into()
    }

    fn invalid_type(found: Unexpected<'_>, expected: &dyn Expected) -> Failure {
        Error::invalid_type(found, expected).into()
    }

    fn invalid_value(found: Unexpected<'_>, expected: &dyn Expected) -> Failure {
        Error::invalid_value(found, expected).into()
    }

    fn invalid_length(length: usize, expected: &dyn Expected) -> Failure {
        Error::invalid_length(length, expected).into()
    }

    fn unknown_variant(variant: &str, expected: &'static [&'static str]) -> Failure {
        Error::unknown_variant(variant, expected).into()
    }

    fn missing_field(field: &'static str) -> Failure {
        Error::missing_field(field).into()
    }

    fn duplicate_field(field: &'static str) -> Failure {
        Error::duplicate_field(field).into()
    }
}
