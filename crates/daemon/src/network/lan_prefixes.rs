//! Keeps the addresses of other hosts out of the cluster, where a prefix is a range of a local network.

use std::net::IpAddr;

use api::{ApiError, ErrorKind};
use cluster_addr::cluster::RestartSpec;
use cluster_addr::{AddressChoice, JobRecord, NewJob};
use ipnet::IpNet;

use super::conflicts::{self, Conflict};
use crate::ids;
use crate::node::Node;

/// How many addresses a new job tries.
const ATTEMPTS_MAX: usize = 16;

/// Refuses a new prefix in which a host on this node's networks has an address.
///
/// # Errors
/// The conflict.
pub async fn check_new(node: &Node, net: IpNet) -> Result<(), ApiError> {
    let record = node.store.cluster()?.snapshot().await.map_err(|error| node.store.report_error(error))?;
    let is_node =
        |other: &cluster_addr::NodeRecord| other.hops.iter().chain([&other.peer.ip()]).any(|it| net.contains(it));
    // The store refuses these prefixes with a more precise message.
    if net != net.trunc() || record.nodes.iter().any(is_node) {
        return Ok(());
    }
    let existing: Vec<_> = record.cluster.prefixes.iter().map(|prefix| prefix.net).collect();
    let uplinks = node.network.uplinks().to_vec();
    let checked = tokio::task::spawn_blocking(move || conflicts::check_addition(net, &existing, &uplinks));
    checked.await.map_err(ApiError::internal)?
}

/// Creates a job's record. An address for which another host replies is released, and so quarantined, and the job gets
/// the next one.
///
/// # Errors
/// If the store refuses the job, or another host has the address that the job asks for.
pub async fn create_job(node: &Node, mut job: NewJob, restart: RestartSpec) -> Result<JobRecord, ApiError> {
    let cluster = node.store.cluster()?;
    let mut attempts = 0;
    loop {
        let created = cluster.recreate_job(job.clone(), restart.clone()).await;
        let record = created.map_err(|error| node.store.report_error(error))?;
        // A lost job keeps its address, for which other nodes may still reply.
        let conflict = if restart.of.is_none() { find_host(node, &record).await } else { None };
        let Some(Conflict { address, host }) = conflict else { return Ok(record) };
        tracing::warn!(%address, host, "another host has an address of the cluster's prefix");
        cluster.release(&record).await.map_err(|error| node.store.report_error(error))?;
        attempts += 1;
        if job.wanted != AddressChoice::Any || attempts == ATTEMPTS_MAX {
            let message = format!("can't start job {} on node {}: {address} belongs to {host}", job.name, node.name);
            let hint = "give that host an address outside the cluster's prefixes, and exclude them from the DHCP server's pool";
            return Err(ApiError::new(ErrorKind::Conflict, message).hint(hint));
        }
        job.id = ids::new_job().map_err(ApiError::internal)?;
    }
}

async fn find_host(node: &Node, record: &JobRecord) -> Option<Conflict> {
    let address = record.address;
    // A node of the same subnet may be the job's carrier, and reply for it.
    if node.network.topology().is_isolated {
        return None;
    }
    let link = conflicts::link_of(IpAddr::V4(address).into(), node.network.uplinks()).ok()??;
    let probed = tokio::task::spawn_blocking(move || conflicts::probe_address(&link, address)).await.ok()?;
    probed.inspect_err(|error| tracing::debug!(%address, %error, "can't probe the address")).ok()?
}
