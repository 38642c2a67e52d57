//! Fuzz targets for the code that parses untrusted input.
//!
//! Each public function takes arbitrary bytes and panics if an invariant is violated. `make fuzz` runs them under
//! libFuzzer, through the nightly-only crate `.ci/libfuzzer`. In `make test`, `tests/corpus.rs` runs them on the stored
//! corpus and on a few thousand mutations of it.

mod frames;
mod generate;
mod images;
mod names;
mod script;
mod traffic;

pub use frames::handoff;
pub use images::{checkpoint_image, stack_image};
pub use names::dns;
pub use traffic::{fragments, options, packets};

/// A fuzz target.
pub type Target = fn(&[u8]);

/// All fuzz targets, with their names.
pub const TARGETS: [(&str, Target); 7] = [
    ("packets", packets),
    ("options", options),
    ("fragments", fragments),
    ("stack_image", stack_image),
    ("handoff", handoff),
    ("checkpoint_image", checkpoint_image),
    ("dns", dns),
];
