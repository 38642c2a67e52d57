//! Real servers run from container images: they see the files and the process attributes that other tools give them,
//! and meet the targets for speed and size. Their migrations under load are rows of [`crate::table`].
//!
//! `make containers` builds the images with tests/images/build and runs these tests. `IMAGES` names that script's
//! directory.

mod figures;
mod memory;
mod podman;
mod process_attributes;
pub mod registry;
mod run_lines;
pub mod site;
mod tree;

use tests::image;
