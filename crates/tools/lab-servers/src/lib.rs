//! The servers that the benchmarks measure. They are a separate crate so that they can be fully optimized even where
//! `lab` is not: much of smoltcp is generic and is compiled with its caller.

pub mod echo;
pub mod memory;
pub mod peer;
pub mod smoltcp;

/// The port of the [`peer`], on every stack.
pub const PEER_PORT: u16 = 5301;
/// The port of the HTTP server.
pub const HTTP_PORT: u16 = 8080;
