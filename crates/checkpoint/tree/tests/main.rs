//! The integration tests of `checkpoint`.

mod descriptors;
mod memory;
