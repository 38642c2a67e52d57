//! A job as a whole: its definition, containers, storage and status.

pub mod added_containers;
pub mod archive;
pub(crate) mod checkpoint;
pub(crate) mod container;
pub(crate) mod definition;
pub(crate) mod lifecycle;
pub(crate) mod mounts;
pub(crate) mod part_id;
pub(crate) mod standby;
pub mod stats;
pub(crate) mod status;
pub(crate) mod storage;
pub mod upgrade;
