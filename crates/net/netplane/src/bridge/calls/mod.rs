//! Emulates the trapped calls that make connections or transfer data.

pub(super) mod connect;
pub(super) mod listen;
pub(super) mod peek;
mod send_flags;
