//! Keeps the addresses of other hosts out of the cluster, where a prefix is a range of a local network.

use std::net::IpAddr;

use api::{ApiError, ErrorKind};
use cluster_addr::JobRecord;
use daemon_node::task::boxed;
use ipnet::IpNet;

use super::conflicts::{self, Conflict};
use super::context::NetworkContext;

/// Refuses a new prefix in which a host on this node's networks has an address.
///
/// # Errors
/// The conflict.
#[boxed]
pub async fn check_new(node: &NetworkContext, net: IpNet) -> Result<(), ApiError> {
    let record = node.store.cluster()?.snapshot().await.map_err(|error| node.store.report_error(error))?;
    let is_node =
        |other: &cluster_addr::NodeRecord| other.hops.iter().chain([&other.peer.ip()]).any(|it| net.contains(it));
    // The store refuses these prefixes with a more precise message.
    if net != net.trunc() || record.nodes.iter().any(is_node) {
        return Ok(());
    }
    let existing: Vec<_> = record.cluster.prefixes.iter().map(|prefix| prefix.net).collect();
    let uplinks = node.uplinks().to_vec();
    let checked = tokio::task::spawn_blocking(move || conflicts::check_addition(net, &existing, &uplinks));
    checked.await.map_err(ApiError::internal)?
}

/// Refuses a new job's address if another host replies for it.
///
/// # Errors
/// The conflict.
#[boxed]
pub async fn check_address(node: &NetworkContext, job: &JobRecord) -> Result<(), ApiError> {
    let Some(Conflict { address, host }) = find_host(node, job).await else { return Ok(()) };
    tracing::warn!(%address, host, "another host has an address of the cluster's prefix");
    let message = format!("can't start job {} on node {}: {address} belongs to {host}", job.name, node.name);
    let hint = "give that host an address outside the cluster's prefixes, and exclude them from the DHCP server's pool";
    Err(ApiError::new(ErrorKind::Conflict, message).hint(hint))
}

async fn find_host(node: &NetworkContext, record: &JobRecord) -> Option<Conflict> {
    let address = record.address;
    // A node of the same subnet may be the job's carrier, and reply for it.
    if node.topology().is_isolated {
        return None;
    }
    let link = conflicts::link_of(IpAddr::V4(address).into(), node.uplinks()).ok()??;
    let probed = tokio::task::spawn_blocking(move || conflicts::probe_address(&link, address)).await.ok()?;
    probed.inspect_err(|error| tracing::debug!(%address, %error, "can't probe the address")).ok()?
}
