//! Keeps this node's [gateway](node_net::gateway) in line with the cluster's NAT setting and published ports.
//!
//! A node that changes them tells all others to read the store again. The others also read it periodically, in case they
//! miss that request.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`records`] | the records in the store |
//! | [`state`] | their cache |
//! | [`needs`], [`daemon_node::machine::gateway`] | derives the gateway's configuration, applies it, and describes it to the shims |
//! | [`proxy`], [`relay`] | binds the published ports, and relays the clients that the gateway doesn't take |
//! | [`commands`] | publishes a job's ports, changes the setting, and reports the connections through a node |

pub mod commands;
pub(crate) mod needs;
mod proxy;
pub mod records;
pub mod relay;
pub(crate) mod state;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::{ApiError, Finding, NetworkRules};
use cluster_addr::JobId;
use daemon_node::node::Node;
use daemon_node::node::registry::Phase;
use daemon_node::peer::protocol::GatewayHealth;
use daemon_node::task::boxed;
use daemon_node::timing::TIMING;

use self::records::node_port;
use super::context::NetworkContext;
use super::reconcile;

/// Interval between readings of the store.
const READ_INTERVAL: Duration = Duration::from_secs(10);
/// How long a new port waits for the route to its job. The node that publishes it waits longer for the response.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(3);

/// Reads the settings from the store, and applies them.
///
/// # Errors
/// If the store is unreachable.
#[boxed]
pub async fn sync(node: &Arc<NetworkContext>) -> Result<GatewayHealth, ApiError> {
    node.store.cluster()?;
    let mut proxies = node.gateways.proxies.lock().await;
    let exists = |job: &JobId| node.job_cache.get(*job).is_some();
    let read = records::read(&*node.store.client(), exists).await;
    let (mut settings, jobs_revision) = read.map_err(|error| node.store.report_error(error.into()))?;
    let former = node.gateways.settings().unwrap_or_default().ports;
    // A port can be read before the watch reports its job. Without the job's route and the gateway, the proxy would
    // accept clients and then reset them.
    if settings.ports.iter().any(|(port, record)| former.get(port) != Some(record))
        && tokio::time::timeout(ROUTE_TIMEOUT, node.routes.reached(jobs_revision)).await.is_err()
    {
        tracing::warn!("publishing a port although the route to its job may be missing");
    }
    // A store that was restored from a backup lacks newer ports until their jobs' nodes have claimed them again.
    for (port, record) in former {
        if exists(&record.job) {
            settings.ports.entry(port).or_insert(record);
        }
    }
    let nodes = node.members.filter_map(|member| Some([&[member.record.peer.ip()], &member.record.hops[..]].concat()));
    let unbound = proxies.update(&settings.ports, nodes.into_iter().flatten().collect()).await;
    {
        let mut state = node.gateways.state();
        (state.settings, state.unbound) = (Some(settings), unbound);
    }
    apply_changes(node);
    proxies.listen();
    Ok(health(node))
}

/// Reads the settings if that hasn't happened yet, so that a starting job finds its gateway.
///
/// # Errors
/// As [`sync`].
#[boxed]
pub async fn ensure_synced(node: &Arc<NetworkContext>) -> Result<(), ApiError> {
    let is_known = node.gateways.state().settings.is_some();
    if is_known { Ok(()) } else { sync(node).await.map(drop) }
}

/// The problems of this node's gateway.
pub fn health(node: &NetworkContext) -> GatewayHealth {
    let failure = node.machine.gateway_status().and_then(|status| status.failure);
    let state = node.gateways.state();
    let record = |port| state.settings.as_ref()?.ports.get(port).cloned();
    let unbound = state.unbound.iter().filter_map(|(port, error)| Some((record(port)?, error.clone())));
    GatewayHealth { failure, unbound: unbound.collect() }
}

/// The finding for a node whose gateway could not be configured.
pub fn failure_finding(node: &str, failure: &str) -> Finding {
    Finding::new(
        format!("node {node} has no working gateway: {failure}"),
        "its jobs' outgoing connections are not translated, and connections through other nodes' gateways hang there",
        format!("on node {node}: modprobe -a veth nf_tables nft_nat nft_chain_nat sch_ingress cls_bpf"),
    )
}

/// Configures the kernel if the settings, the nodes or the firewall have changed.
fn apply_changes(node: &NetworkContext) {
    let wanted = (needs::peers(node), needs::of_gateway(node));
    let former = std::mem::replace(&mut node.gateways.state().applied, wanted.clone());
    if former != wanted || node.machine.has_firewall_changed() {
        reconcile::apply(node);
    }
}

/// Follows the settings and the nodes.
#[boxed]
pub async fn watch(node: Arc<NetworkContext>) -> ! {
    let mut rules = HashMap::new();
    let mut next_read = Instant::now();
    loop {
        let has_new_ports = learn_rules(&node, &mut rules).await;
        if has_new_ports || next_read <= Instant::now() {
            match reclaim(&node, &rules).await.and(sync(&node).await) {
                Ok(_) => next_read = Instant::now() + READ_INTERVAL,
                Err(error) => tracing::debug!(%error, "can't read the gateways' settings"),
            }
        }
        apply_changes(&node);
        if tokio::time::timeout(TIMING.heartbeat_interval, node.gateways.outdated.notified()).await.is_ok() {
            next_read = Instant::now();
        }
    }
}

/// Asks the shims of new local jobs for their rules. Returns whether one of them has published ports.
async fn learn_rules(node: &Node, rules: &mut HashMap<JobId, NetworkRules>) -> bool {
    rules.retain(|id, _| node.jobs.get(*id).is_some_and(|job| !matches!(job.status().phase, Phase::Ended(_))));
    let mut has_ports = false;
    for job in node.jobs.all() {
        if job.status().phase == Phase::Running
            && !rules.contains_key(&job.id())
            && let Ok(network) = job.shim().network().await
        {
            let found = network.rules;
            has_ports |= !found.publish.is_empty();
            rules.insert(job.id(), found);
        }
    }
    has_ports
}

/// Claims the ports of local jobs that the store lacks, as after a restore of the job or of the store.
async fn reclaim(node: &Arc<NetworkContext>, rules: &HashMap<JobId, NetworkRules>) -> Result<(), ApiError> {
    let published = rules.iter().filter(|(_, rules)| !rules.publish.is_empty());
    let jobs: Vec<_> = published.filter_map(|(id, rules)| Some((node.job_cache.get(*id)?, rules))).collect();
    let mut conflicts = BTreeMap::new();
    if !jobs.is_empty() {
        let (store, failed) = (node.store.client(), |error: _| node.store.report_error(Into::into(error)));
        let (stored, _) = records::read(&*store, |_| true).await.map_err(failed)?;
        for (job, rules) in jobs {
            let is_claimed = |port| stored.ports.get(&node_port(port)).is_some_and(|record| record.job == job.id);
            if !rules.publish.iter().all(is_claimed) {
                match records::claim(&*store, &job, rules).await.map_err(failed)? {
                    Some(holder) => drop(conflicts.insert(job.name, holder)),
                    None => drop(commands::sync_all(node).await),
                }
            }
        }
    }
    node.gateways.state().conflicts = conflicts;
    Ok(())
}
