//! The servers whose speed the benchmarks measure. They are a crate of their own to be fully optimised, which the lab isn't:
//! much of smoltcp is generic, and is compiled with the code that calls it.

pub mod echo;
pub mod peer;
pub mod smoltcp;

/// The port of the [`peer`], on every stack.
pub const PEER_PORT: u16 = 5301;
/// The port of a web server.
pub const HTTP_PORT: u16 = 8080;
