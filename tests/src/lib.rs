//! Support for the system tests: temporary labs, load generators that verify responses, and programs to migrate.
//!
//! The tests need root, and a `migd` to test: `MIGD_BINARY` names it, otherwise the one built beside the tests is
//! taken.

pub mod cases;
pub mod cli;
pub mod counter;
pub mod datagrams;
pub mod figures;
pub mod fixture;
pub mod image;
pub mod iperf;
pub mod kubernetes;
pub mod load;
pub mod nodes;
pub mod pattern;
pub mod postgresql;
pub mod processes;
pub mod programs;
pub mod python;
pub mod remote;
mod setup;
pub mod signals;
pub mod stored;
pub mod streams;
pub mod terminal;
pub mod wait;
pub mod wire;

pub use fixture::Fixture;
pub use load::Load;
pub use setup::Setup;

/// How often a test repeats a step: `sample` times, or `full` times if `FULL_LENGTH` is set. The part `repetitions` of
/// `make test-all` sets it for the test files that call this function.
#[must_use]
pub fn repetitions(sample: usize, full: usize) -> usize {
    if std::env::var_os("FULL_LENGTH").is_some() { full } else { sample }
}
