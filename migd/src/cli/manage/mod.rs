//! Commands that manage the cluster: `status`, `node`, `image`, `volume`, `addr`, `cluster` and `doctor`.

pub mod addr;
pub mod cluster;
pub mod doctor;
pub mod images;
pub mod node;
pub mod status;
mod volume_archives;
pub mod volumes;
