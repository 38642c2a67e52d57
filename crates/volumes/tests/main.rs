//! The integration tests of `volumes`.

mod transfer;
mod v1;
