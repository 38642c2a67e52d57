//! Options, input and output that commands of several groups use.

pub mod archive;
pub mod duration;
pub(crate) mod env_file;
pub mod failure;
pub(crate) mod mobility;
pub mod output;
pub mod progress;
pub mod resources;
pub(crate) mod single_points;
pub mod storage;
pub mod streams;
pub mod table;
pub mod target;
pub mod terminal;
