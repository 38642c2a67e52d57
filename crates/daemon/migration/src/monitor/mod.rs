//! The history of migrations, events and metrics. Each node keeps its own, and none of them is in the cluster store.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`history`], [`journal`] | this node's records of migrations, and their files |
//! | [`recorder`] | records a migration on its source and on its target |
//! | [`operator`] | names the user whose command starts a migration |
//! | [`node_events`] | derives the events of nodes from heartbeats |
//! | [`cluster_history`], [`cluster_events`] | `migd history` and `migd events`, which ask all nodes |
//! | [`peers`] | the requests between nodes, and their handler |
//! | [`metrics`], [`counters`] | the Prometheus metrics |

pub mod cluster_events;
pub mod cluster_history;
pub mod context;
pub(crate) mod counters;
pub mod history;
pub(crate) mod journal;
pub mod metrics;
pub mod node_events;
pub mod operator;
pub mod peers;
pub mod recorder;
