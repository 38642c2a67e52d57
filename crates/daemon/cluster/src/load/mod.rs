//! The load of this node and its jobs, and what it knows of the other nodes' load.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`gossip`], [`gossip_state`] | exchanges load with other nodes, and keeps their entries |
//! | [`context`] | the latest measurement |
//! | [`sampler`] | measures once per period, with [`node_meter`] and [`job_meter`] |
//! | [`memory`], [`processes`], [`dirty_rate`], [`kernel_files`] | the sources of the measurements |
//! | [`stats`] | the load of the whole cluster, for the command line |

pub mod context;
mod dirty_rate;
pub mod gossip;
pub(crate) mod gossip_state;
mod job_meter;
mod kernel_files;
mod memory;
mod node_meter;
mod processes;
pub mod sampler;
pub mod stats;
