//! The integration tests of `volumes`.

mod archive;
mod transfer;
