//! Framing, the passing of file descriptors, and encodings of values.

pub(crate) mod base64_bytes;
pub(crate) mod connection;
pub mod frame;
pub(crate) mod micros;
pub(crate) mod reply;
pub(crate) mod text_form;
