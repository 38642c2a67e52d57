//! The requests to daemons and shims, their wire format, and the client.

pub(crate) mod client;
pub(crate) mod encoding;
pub mod port_forward;
mod previous_forms;
pub mod request;
pub(crate) mod responses;
pub(crate) mod shim;
