//! The data path. `stream` copies data, EOF and resets between a pair and the stack. `delegation` passes connections to other
//! threads, and `shard` serves them there.

pub(crate) mod delegation;
pub(crate) mod shard;
mod stream;
