//! Drives this node's [`balance::balancer::Balancer`], and carries out its decisions.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`state`] | the balancer, the setting and the recent decisions |
//! | [`records`] | the setting and the lent nodes in the store, and their watch |
//! | [`driver`] | feeds the balancer once per period, and asks it for a plan |
//! | [`transfer`] | carries out one decision |
//! | [`commands`] | requests of other nodes and of the command line |

pub mod commands;
pub mod context;
pub mod driver;
pub mod records;
pub mod state;
mod transfer;

use std::sync::Arc;

use api::ApiError;
use daemon_node::node::registry::LocalJob;
use daemon_node::node::{Node, locate};

/// The job of this node that the balancer knows by `key`. To the balancer, which also runs in a simulator, an ID is any text.
fn local_job(node: &Node, key: &str) -> Result<Arc<LocalJob>, ApiError> {
    key.parse().ok().and_then(|id| node.jobs.get(id)).ok_or_else(|| locate::not_found(key))
}
