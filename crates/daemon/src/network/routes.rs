//! Follows the job records of the directory, and keeps routes to the jobs of other nodes.
//!
//! The addresses of a job on another node are routed via the node that has its sockets. The kernel prefers a shim's own
//! route to a TUN device, because of the metric ([`node_net::links::FOLLOW_METRIC`]). So these routes are right at
//! every moment, whatever the shims of this node do meanwhile.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use api::NodeAddress;
use cluster_addr::directory::{Change, DirectoryError};
use cluster_addr::{Cluster, ClusterError, JobRecord};

use super::reconcile;
use crate::machine::Machine;
use crate::node::Node;
use crate::store::{lost_records, migrate};

/// Pause before a new watch after the last one ended.
const RETRY: Duration = Duration::from_millis(500);
/// Pauses before the announcements of an address: a neighbour may miss one.
const ANNOUNCEMENTS: [Duration; 3] = [Duration::ZERO, Duration::from_millis(30), Duration::from_millis(300)];

/// Follows the directory for ever.
pub async fn follow(node: Arc<Node>) {
    loop {
        if let Ok(cluster) = node.store.cluster()
            && let Err(error) = follow_once(&node, cluster).await
        {
            match error {
                ClusterError::Directory(DirectoryError::Compacted(_)) => continue,
                error => drop(node.store.report_error(error)),
            }
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Lists the jobs, then applies changes until the watch ends.
async fn follow_once(node: &Arc<Node>, cluster: &Cluster) -> Result<(), ClusterError> {
    let mut changes = node.store.location().changes();
    migrate::after_change(node).await;
    let (records, mut revision) = cluster.jobs().await?;
    if node.store.location().take_changed() {
        // This request has found that the directory has moved.
        node.store.location().put_changed();
        migrate::after_change(node).await;
    }
    node.store.set_failure(None);
    for gone in node.job_cache.replace_all(&records) {
        unroute(node, &gone);
    }
    // Releases before the watch may have been missed.
    cluster.reconcile().await?;
    // Before the routes, which may lead through the tunnel.
    reconcile::settle(node);
    for record in &records {
        apply(node, record).await;
    }
    remove_strays(&*node.machine, cluster, &records);
    lost_records::restore_all(node, &records);
    let mut watch = cluster.watch_jobs(revision).await?;
    loop {
        let change = tokio::select! {
            change = watch.next() => change,
            _ = changes.changed() => None,
        };
        let Some(change) = change else { return Ok(()) };
        revision = change.revision;
        tracing::trace!(revision, key = change.key, "change");
        take(node, cluster, change).await;
    }
}

async fn take(node: &Arc<Node>, cluster: &Cluster, change: Change) {
    let id = change.key.trim_start_matches(cluster_addr::records::JOBS).to_owned();
    let Some(value) = change.value else {
        if let Some(gone) = node.job_cache.update(&id, None) {
            cluster.note_released(&gone, change.revision);
            unroute(node, &gone);
        }
        if node.job_cache.all().is_empty() {
            reconcile::settle(node);
        }
        return;
    };
    match cluster_addr::records::decode::<JobRecord>(&change.key, &value) {
        Ok(record) => {
            let is_first = node.job_cache.all().is_empty();
            node.job_cache.update(&id, Some(record.clone()));
            if is_first {
                reconcile::settle(node);
            }
            apply(node, &record).await;
        }
        Err(error) => tracing::warn!(%error, "skipped a job's record"),
    }
}

async fn apply(node: &Arc<Node>, record: &JobRecord) {
    for problem in route(node, record).await {
        tracing::warn!(job = %record.id, problem, "can't route to the job");
    }
}

/// Routes a job's addresses via the node that has them, and returns what went wrong. If that node is on another link, and
/// this one is its link's carrier, the neighbours here learn that the addresses are here.
async fn route(node: &Arc<Node>, record: &JobRecord) -> Vec<String> {
    let at = record.addressed_at();
    if at == node.name {
        unroute(node, record);
        return Vec::new();
    }
    if record.is_in_file() {
        let hush = |address| node.machine.hush(address).err().map(|error| format!("{address}: {error}"));
        return record.addresses().filter_map(hush).collect();
    }
    let owner = match node.members.find(at).await {
        Ok(owner) => owner,
        Err(error) => return vec![error.to_string()],
    };
    // Of nodes without IPv6 no neighbour expects to reach a job by it.
    let reachable: Vec<_> = record.addresses().filter(|address| owner.hop_for(*address).is_some()).collect();
    let owner = NodeAddress { name: owner.name, peer: owner.peer, hops: owner.hops };
    let is_carried = node.network.topology().carried.contains(at);
    let (mut problems, mut new) = (Vec::new(), Vec::new());
    for address in reachable {
        match node.machine.follow(address, &owner, is_carried) {
            Ok(true) => new.push(address),
            Ok(false) => {}
            Err(error) => problems.push(format!("{address} at node {at}: {error}")),
        }
    }
    if !new.is_empty() {
        tokio::spawn(announce(Arc::clone(node), record.clone(), new));
    }
    problems
}

/// Tells the neighbours that addresses of a job on another link are here, for as long as the job is there.
async fn announce(node: Arc<Node>, record: JobRecord, addresses: Vec<IpAddr>) {
    for pause in ANNOUNCEMENTS {
        tokio::time::sleep(pause).await;
        if node.job_cache.get(record.id.as_str()).is_none_or(|now| now.addressed_at() != record.addressed_at()) {
            return;
        }
        node.machine.announce(&addresses);
    }
}

fn unroute(node: &Node, record: &JobRecord) {
    for address in record.addresses() {
        unroute_address(&*node.machine, address, record.addressed_at() == node.name);
    }
}

fn unroute_address(machine: &dyn Machine, address: IpAddr, is_here: bool) {
    if let Err(error) = machine.unfollow(address, is_here) {
        tracing::warn!(%address, %error, "can't remove a route");
    }
}

/// Routes all jobs of other nodes anew, after the ways to the nodes have changed.
pub async fn renew(node: &Arc<Node>) {
    for record in node.job_cache.all() {
        apply(node, &record).await;
    }
}

/// Puts back routes that somebody has removed.
pub async fn repair(node: &Arc<Node>) {
    let there: BTreeSet<IpAddr> = node.machine.followed().into_iter().collect();
    for record in node.job_cache.all() {
        let is_here = record.addressed_at() == node.name;
        // An uplink that was down has lost what answers for an address on other links.
        let is_carried = node.network.topology().carried.contains(record.addressed_at());
        if !is_here && (is_carried || !record.addresses().all(|address| there.contains(&address))) {
            // Known from the first attempt, if it isn't just that an uplink is down.
            for problem in route(node, &record).await {
                tracing::debug!(job = %record.id, problem, "can't route to the job");
            }
        }
    }
}

/// Removes routes that an earlier daemon made for jobs that are gone.
fn remove_strays(machine: &dyn Machine, cluster: &Cluster, records: &[JobRecord]) {
    let wanted: BTreeSet<IpAddr> = records.iter().flat_map(JobRecord::addresses).collect();
    for address in machine.followed() {
        if cluster.prefix_of(address).is_some() && !wanted.contains(&address) {
            tracing::info!(%address, "removing the route of a job that is gone");
            unroute_address(machine, address, false);
        }
    }
}
