//! TODO

pub mod deleted;
pub mod file_details;
pub mod fingerprint;
pub mod hard_links;
pub mod node_paths;
pub mod requirements;
