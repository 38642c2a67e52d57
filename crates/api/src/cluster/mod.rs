//! Nodes, addresses and the store, and the placement of jobs.

pub(crate) mod addresses;
pub(crate) mod backup;
pub(crate) mod balancing;
pub(crate) mod doctor;
pub(crate) mod drain;
pub(crate) mod events;
pub(crate) mod membership;
pub(crate) mod placement;
pub(crate) mod redundancy;
