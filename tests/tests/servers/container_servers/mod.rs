//! Real servers run from container images: they migrate, see the files and the process attributes that other tools
//! give them, and meet the targets for speed and size.
//!
//! `make containers` builds the images with tests/images/build and runs these tests. `IMAGES` names that script's
//! directory.

mod figures;
mod memory;
mod migrations;
mod podman;
mod process_attributes;
mod registry;
mod run_lines;
mod site;
mod tree;
mod webdav;

use tests::image;

use crate::databases::{clients, writer};
