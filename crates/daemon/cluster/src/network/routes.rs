//! Watches the job records in the store, and maintains routes to the jobs on other nodes.
//!
//! A remote job's addresses are routed via the node that has its sockets. A local shim's route to its TUN device has a
//! better metric than [`node_net::links::REMOTE_METRIC`], so these routes need no coordination with local shims.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use api::NodeAddress;
use cluster_addr::store::{Change, StoreError};
use cluster_addr::{Cluster, ClusterError, JobId, JobRecord};
use daemon_node::machine::Machine;
use daemon_node::node::Node;
use daemon_node::task::{self, boxed};

use super::context::NetworkContext;
use super::names::Publisher;
use super::reconcile;
use crate::replication::migrate;

/// Delay before a new watch after the last one ended.
const RETRY: Duration = Duration::from_millis(500);
/// Delays before the repeated announcements of an address. A neighbour may miss one.
const ANNOUNCEMENTS: [Duration; 3] = [Duration::ZERO, Duration::from_millis(30), Duration::from_millis(300)];

/// Watches the job records and updates the routes.
#[boxed]
pub async fn watch(node: Arc<NetworkContext>) -> ! {
    let names = Publisher::start(&node.paths);
    loop {
        if let Ok(cluster) = node.store.cluster()
            && let Err(error) = watch_once(&node, cluster, &names).await
        {
            match error {
                ClusterError::Directory(StoreError::Compacted(_)) => continue,
                error => drop(node.store.report_error(error)),
            }
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Lists the jobs, then applies changes until the watch ends.
async fn watch_once(node: &Arc<NetworkContext>, cluster: &Cluster, names: &Publisher) -> Result<(), ClusterError> {
    let mut changes = node.store.location().changes();
    migrate::after_change(node).await;
    let (records, mut revision) = cluster.jobs().await?;
    if node.store.location().take_changed() {
        // The listing above has discovered that the store was migrated.
        node.store.location().put_changed();
        migrate::after_change(node).await;
    }
    node.store.set_failure(None);
    node.routes.set(None);
    for gone in node.job_cache.replace_all(&records) {
        unroute(node, &gone);
    }
    names.replace_all(&records);
    // Addresses may have been released while no watch was running.
    cluster.reconcile().await?;
    // Before the routes, which may lead through the tunnel.
    reconcile::apply(node);
    for record in &records {
        apply(node, record).await;
    }
    remove_strays(&*node.machine, cluster, &records);
    node.jobs.request_sweep();
    node.routes.set(Some(revision));
    let mut watch = cluster.watch_jobs(revision).await?;
    loop {
        let change = tokio::select! {
            change = watch.next() => change,
            _ = changes.changed() => None,
        };
        let Some(change) = change else { return Ok(()) };
        revision = change.revision;
        tracing::trace!(revision, key = change.key, "change");
        node.routes.set(None);
        take(node, cluster, change, names).await;
        node.routes.set(Some(revision));
    }
}

async fn take(node: &Arc<NetworkContext>, cluster: &Cluster, change: Change, names: &Publisher) {
    let Ok(id) = change.key.trim_start_matches(cluster_addr::records::JOBS).parse::<JobId>() else { return };
    let Some(value) = change.value else {
        names.update(id, None);
        if let Some(gone) = node.job_cache.update(id, None) {
            cluster.note_released(&gone, change.revision);
            unroute(node, &gone);
        }
        node.gateways.note_released(id);
        if node.job_cache.is_empty() {
            reconcile::apply(node);
        }
        return;
    };
    match cluster_addr::records::decode::<JobRecord>(&change.key, &value) {
        Ok(record) => {
            names.update(id, Some(&record));
            if record.owner.node != node.name {
                node.jobs.notify(id, lifecycle::Event::StoreChanged);
            } else if !node.jobs.is_here(id) {
                // The transaction may have arrived after its driver gave up.
                node.jobs.request_sweep();
            }
            let is_first = node.job_cache.is_empty();
            node.job_cache.update(id, Some(record.clone()));
            if is_first {
                reconcile::apply(node);
            }
            apply(node, &record).await;
        }
        Err(error) => tracing::warn!(%error, "skipped a job's record"),
    }
}

async fn apply(node: &Arc<NetworkContext>, record: &JobRecord) {
    for problem in route(node, record).await {
        tracing::warn!(job = %record.id, problem, "can't route to the job");
    }
}

/// Routes a job's addresses via the node that has its sockets, and returns the errors. If that node is on another link
/// and this node is its own link's carrier, also announces the addresses.
async fn route(node: &Arc<NetworkContext>, record: &JobRecord) -> Vec<String> {
    let at = record.address_node();
    if at == node.name {
        unroute(node, record);
        return Vec::new();
    }
    if record.is_in_file() {
        let blackhole = |address| node.machine.blackhole(address).err().map(|error| format!("{address}: {error}"));
        return record.addresses().filter_map(blackhole).collect();
    }
    let owner = match node.members.find(at).await {
        Ok(owner) => owner,
        Err(error) => return vec![error.to_string()],
    };
    // Skip addresses of an IP version for which that node has no next hop.
    let reachable: Vec<_> = record.addresses().filter(|address| owner.hop_for(*address).is_some()).collect();
    let owner = NodeAddress { name: owner.name, peer: owner.peer, hops: owner.hops };
    let is_carried = node.topology().carried.contains(at);
    let (mut problems, mut new) = (Vec::new(), Vec::new());
    for address in reachable {
        match node.machine.route_via(address, &owner, is_carried) {
            Ok(true) => new.push(address),
            Ok(false) => {}
            Err(error) => problems.push(format!("{address} at node {at}: {error}")),
        }
    }
    if !new.is_empty() {
        task::spawn(announce(Arc::clone(node), record.clone(), new));
    }
    problems
}

/// Announces the addresses of a job on another link to the neighbours. Stops if the job migrates again.
async fn announce(node: Arc<Node>, record: JobRecord, addresses: Vec<IpAddr>) {
    for pause in ANNOUNCEMENTS {
        tokio::time::sleep(pause).await;
        if node.job_cache.get(record.id).is_none_or(|now| now.address_node() != record.address_node()) {
            return;
        }
        node.machine.announce(&addresses);
    }
}

fn unroute(node: &Node, record: &JobRecord) {
    for address in record.addresses() {
        unroute_address(&*node.machine, address, record.address_node() == node.name);
    }
}

fn unroute_address(machine: &dyn Machine, address: IpAddr, is_here: bool) {
    if let Err(error) = machine.unroute(address, is_here) {
        tracing::warn!(%address, %error, "can't remove a route");
    }
}

/// Recomputes the routes to all remote jobs, after the topology has changed.
pub(crate) async fn refresh(node: &Arc<NetworkContext>) {
    for record in node.job_cache.all() {
        apply(node, &record).await;
    }
}

/// Restores routes that another program has removed.
pub(crate) async fn repair(node: &Arc<NetworkContext>) {
    let there: BTreeSet<IpAddr> = node.machine.routed_addresses().into_iter().collect();
    let topology = node.topology();
    let damaged = node.job_cache.filter_map(|record| {
        let is_here = record.address_node() == node.name;
        // An uplink that was down has lost its proxy entries, so always restore those.
        let is_carried = topology.carried.contains(record.address_node());
        (!is_here && (is_carried || !record.addresses().all(|address| there.contains(&address))))
            .then(|| record.clone())
    });
    for record in damaged {
        // Debug level: the first attempt has logged the problem, unless an uplink is merely down.
        for problem in route(node, &record).await {
            tracing::debug!(job = %record.id, problem, "can't route to the job");
        }
    }
}

/// Removes routes that an earlier daemon made for jobs that are gone.
fn remove_strays(machine: &dyn Machine, cluster: &Cluster, records: &[JobRecord]) {
    let wanted: BTreeSet<IpAddr> = records.iter().flat_map(JobRecord::addresses).collect();
    for address in machine.routed_addresses() {
        if cluster.prefix_of(address).is_some() && !wanted.contains(&address) {
            tracing::info!(%address, "removing the route of a job that is gone");
            unroute_address(machine, address, false);
        }
    }
}
