//! The integration tests of `netstack`.

mod compliance;
mod example;
mod harness;
mod stack;
