//! The integration tests of `handoff`.

mod codec;
mod simulation;
