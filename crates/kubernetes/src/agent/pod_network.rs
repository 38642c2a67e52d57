//! Connects migd's pods to the cluster's other pods by their single addresses, which may share a range with outside hosts.
//!
//! The shims don't translate connections to these addresses. Where the network would drop a job's source address, its
//! packets take the tunnel to the other pod's node, like those to that node itself.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use api::ServiceTable;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Pod};
use sys::net::netlink::{Hop, Netlink, Route};
use tokio::sync::watch;

use crate::mirror::Mirror;
use crate::paths;

/// The label of the nodes that translate all outgoing connections.
const EGRESS_LABEL: &str = "migd.internal/egress=true";
/// The daemon's routes to the nodes behind the tunnel.
const NODE_TABLE: u32 = 7071;
const POD_TABLE: u32 = 7072;
const MAIN_TABLE: u32 = 254;
/// Ahead of the daemon's rules, and of those by which AWS sends a pod's packets through its own interface (1536).
const PRIORITY: u32 = 707;
/// The daemon creates the tunnel with the cluster's first job, and other programs may delete rules.
const INTERVAL: Duration = Duration::from_secs(1);

/// The address of each pod's node, by the pod's.
pub type Locations = BTreeMap<IpAddr, IpAddr>;

/// The locations of the running pods that have their addresses from the cluster's CNI plug-in.
pub fn locate(pods: &[Arc<Pod>], prefix: IpNet) -> Locations {
    let location = |pod: &Arc<Pod>| {
        let status = pod.status.as_ref().filter(|it| matches!(it.phase.as_deref(), Some("Pending" | "Running")))?;
        let mut addresses = status.pod_ips.iter().flatten().filter_map(|it| it.ip.parse::<IpAddr>().ok());
        let own = addresses.find(|address| address.is_ipv4() == prefix.addr().is_ipv4())?;
        Some((own, status.host_ip.as_ref()?.parse().ok()?)).filter(|(own, node)| own != node && !prefix.contains(own))
    };
    pods.iter().filter_map(location).collect()
}

/// Follows the pods while migd `is_installed`, forever.
pub async fn run(
    client: kube::Client,
    prefix: IpNet,
    mut locations: watch::Receiver<Locations>,
    is_installed: &AtomicBool,
) -> anyhow::Result<()> {
    let (mut mirror, table) = (Mirror::new(client), ServiceTable::new(paths::services()));
    let egress_nodes = mirror.watch(EGRESS_LABEL, |_: &mut Node| {}).await?;
    // The first value is no listing.
    locations.changed().await?;
    let mut written = None;
    loop {
        let nodes =
            egress_nodes.state().into_iter().filter(|it| it.spec.iter().all(|it| it.unschedulable != Some(true)));
        let addresses = nodes.filter_map(|node| node.status.as_ref()?.addresses.clone()).flatten();
        let wanted =
            (locations.borrow().clone(), BTreeSet::from_iter(addresses.filter_map(|it| it.address.parse().ok())));
        let mut apply = || {
            if written.as_ref() != Some(&wanted) {
                table.set_direct(wanted.0.keys().copied().collect())?;
                table.set_egress_nodes(&wanted.1)?;
                written = Some(wanted.clone());
            }
            route(prefix, Some(&wanted.0))
        };
        if is_installed.load(Ordering::Relaxed)
            && let Err(error) = apply()
        {
            tracing::warn!(%error, "can't update the routes to the cluster's pods");
        }
        let _ = tokio::time::timeout(INTERVAL, locations.changed()).await;
    }
}

/// Installs the routes to these pods, or with `None` removes everything.
pub fn route(prefix: IpNet, pods: Option<&Locations>) -> io::Result<()> {
    let (mut netlink, jobs) = (Netlink::open()?, (prefix.network(), prefix.prefix_len()));
    netlink.set_destination_rule(jobs, MAIN_TABLE, PRIORITY, pods.is_some())?;
    let set_rule = if pods.is_some() { Netlink::add_source_rule } else { Netlink::delete_source_rule };
    set_rule(&mut netlink, jobs, POD_TABLE, PRIORITY + 1)?;
    let tunneled = BTreeMap::from_iter(netlink.host_routes_in(NODE_TABLE)?);
    let mut present = BTreeMap::from_iter(netlink.host_routes_in(POD_TABLE)?);
    for (pod, node) in pods.into_iter().flatten().filter(|_| !tunneled.is_empty()) {
        let hop = match tunneled.get(node) {
            Some(hop) => *hop,
            // Otherwise the daemon would send the packets to its exit node.
            None => {
                let Some(path) = netlink.path_to(*pod)? else { continue };
                path.gateway.map_or(Hop::Device(path.device), |address| Hop::Neighbour { device: path.device, address })
            }
        };
        if present.remove(pod) != Some(hop) {
            netlink.replace_route_in(POD_TABLE, Route::host(*pod, PRIORITY), hop, None)?;
        }
    }
    present.into_keys().try_for_each(|gone| netlink.delete_route_in(POD_TABLE, Route::host(gone, PRIORITY)))
}
