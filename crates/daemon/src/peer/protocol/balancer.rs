//! The requests between the balancers of two nodes.

use api::BalanceSetting;
use balance::balancer::Claim;
use serde::{Deserialize, Serialize};

/// A request to another node's balancer. Each variant's documentation begins with its response type.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BalancerRequest {
    /// `Option<String>`: why that node rejects the job. Otherwise it has reserved room for it.
    Claim(Box<Claim>),
    /// `()`: ends a reservation.
    Release {
        /// Full job ID.
        id: String,
        /// Whether the migration has succeeded.
        has_arrived: bool,
    },
    /// `NodeBalance`.
    Status,
    /// `NodeBalance`, once that node has nothing more to move under this setting.
    Once(Box<BalanceSetting>),
}
