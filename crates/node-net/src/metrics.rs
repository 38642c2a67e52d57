//! The metrics of the routes to jobs, by which the eBPF programs recognise them.

/// Metric of a second route to a job's TUN device. It marks the address as announced, so that the eBPF programs reply
/// to ARP requests and neighbour solicitations for it.
pub const ANNOUNCED_METRIC: u32 = 49;
/// Metric of the route to a job's TUN device on the node where the job runs. It isn't 0, because deleting a route with
/// metric 0 matches any metric and could remove the daemon's route.
pub const OWN_METRIC: u32 = 50;
/// Metric of the route to the node that owns a job. Every node's daemon maintains it.
pub const REMOTE_METRIC: u32 = 100;
/// Metric of a second route to the owner's node. It marks this node as the ARP and NDP proxy for a job on another link.
pub const PROXY_METRIC: u32 = 99;
