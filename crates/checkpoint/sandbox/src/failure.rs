//! A failed step of a sandbox's setup.

use std::io;

pub(crate) struct Failure {
    pub what: String,
    pub source: io::Error,
}

pub(crate) fn during(what: &str) -> impl Fn(io::Error) -> Failure + '_ {
    move |source| Failure { what: what.to_owned(), source }
}

impl From<Failure> for io::Error {
    fn from(Failure { what, source }: Failure) -> io::Error {
        io::Error::new(source.kind(), format!("{what}: {source}"))
    }
}
