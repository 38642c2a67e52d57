//! The integration tests of `migd`.

mod reference;
mod shim;
