//! Migration.

pub mod checkpoint_link;
pub mod checkpoints;
pub mod drain;
pub mod legacy_files;
pub mod legacy_obstacles;
pub mod obstacles;
pub mod ownership;
pub mod placement;
pub mod preflight;
pub mod relay;
pub mod resolve;
pub mod rollback;
pub mod shim_link;
pub mod source;
pub mod state;
pub mod target;
pub mod waiting_clients;
