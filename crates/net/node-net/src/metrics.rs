//! The metrics of the routes to jobs, by which the eBPF programs recognise them.

use sys::net::ebpf::Loader;
use sys::net::netlink::Network;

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

/// Configures an object that includes forward.h.
pub(crate) fn forwarding<'a>(loader: Loader<'a>, has_ethernet: bool, jobs: &[Network], exits: &[u32]) -> Loader<'a> {
    loader
        .set("announced_metric", ANNOUNCED_METRIC)
        .set("own_metric", OWN_METRIC)
        .set("remote_metric", REMOTE_METRIC)
        .set("proxy_metric", PROXY_METRIC)
        .set("ip_offset", if has_ethernet { libc::ETH_HLEN } else { 0 })
        .networks("jobs", jobs)
        .fill("exits", exits.iter().map(|device| (*device, true)))
}
