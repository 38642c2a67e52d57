//! Brings a job's records back into agreement with the nodes, after a failed migration, a lost node or a restore of
//! the store.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`rollback`] | returns a job that a migration's target could not start |
//! | [`resolve`] | ends a migration that is stuck on an unreachable store |
//! | [`sweep`] | compares this node's jobs with the store |
//! | [`sweep_request`] | asks another node to do so |
//! | [`lost_records`] | recreates the missing records of running jobs |
//! | [`receipts`] | repeats the stops and removals that a restored store lacks |
//! | [`tombstones`] | ends the jobs that no node holds |
//! | [`held_addresses`] | the reservation of a stopped job's addresses |
//! | [`reassigned_addresses`] | cuts off the jobs whose addresses the cluster has reassigned |

pub(crate) mod held_addresses;
pub mod lost_records;
pub mod reassigned_addresses;
pub(crate) mod receipts;
pub mod resolve;
pub mod rollback;
pub mod sweep;
pub(crate) mod sweep_request;
pub mod tombstones;
