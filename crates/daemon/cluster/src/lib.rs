//! The daemon's cluster services: certificates, store replicas, routes, load and placement.
//!
//! This crate is an internal part of `daemon`. Its interface may change in any release.
//!
//! The modules form layers: each uses only those below it in this table.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`placement`] | labels, constraints, and the choice of a job's node |
//! | [`load`] | measures the load of the node and its jobs, and spreads it by gossip |
//! | [`network`] | routes to jobs, gateways and names |
//! | [`replication`] | replicates the store, migrates it, and follows a restore |
//! | [`pki`] | the cluster's CA, node certificates and join tokens |

pub mod load;
pub mod network;
pub mod pki;
pub mod placement;
pub mod replication;
