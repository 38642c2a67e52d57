//! Migrates jobs between nodes, records the migrations, and balances the load.
//!
//! This crate is an internal part of `daemon`. Its interface may change in any release.
//!
//! The modules form layers: each uses only those below it in this table.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`balancer`] | automatic balancing, and the eviction of guests from lent nodes |
//! | [`migration`] | live migration, checkpoints and drain |
//! | [`monitor`] | the history of migrations, events and Prometheus metrics |

pub mod balancer;
pub mod migration;
pub mod monitor;
