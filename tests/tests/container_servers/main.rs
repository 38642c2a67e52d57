//! Real servers run from container images: they migrate, see the files and the process attributes that other tools
//! give them, and meet the targets for speed and size.
//!
//! `make containers` builds the images with tests/images/build and runs these tests. `IMAGES` names that script's
//! directory.

#[path = "../databases/clients.rs"]
mod clients;
mod figures;
#[path = "../containers/image.rs"]
#[expect(dead_code, reason = "only the base image is used")]
mod image;
mod memory;
mod migrations;
mod podman;
mod process_attributes;
mod registry;
mod run_lines;
mod site;
mod tree;
mod webdav;
#[path = "../databases/writer.rs"]
#[expect(dead_code, reason = "no server loses power here")]
mod writer;
