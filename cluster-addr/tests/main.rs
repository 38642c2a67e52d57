//! The integration tests of `cluster-addr`.

mod conformance;
mod simulation;
