//! Publishes a job's ports, changes the NAT setting, and reports the connections that depend on a node.

use std::sync::Arc;
use std::time::Duration;

use api::{
    ApiError, ErrorKind, GatewayConnections, GatewayId, JobId, JobNetwork, NetworkRules, NodeAddress, PublishedPort,
    ShimRequest,
};
use cluster_addr::JobRecord;
use daemon_node::node::members::Member;
use daemon_node::node::shim_client::SHIM_TIMEOUT;
use daemon_node::node::{Node, locate};
use daemon_node::peer::protocol::{GatewayHealth, PortRecord};
use daemon_node::peer::request;
use daemon_node::task::boxed;
use serde_json::Value;
use tokio::task::JoinSet;

use super::records;
use crate::network::context::NetworkContext;

/// How long another node may take to apply the settings, or to report a job's connections.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Changes the cluster's NAT setting if one is `wanted`, and returns the setting that applies.
#[boxed]
pub async fn nat(node: &Arc<NetworkContext>, wanted: Option<bool>) -> Result<bool, ApiError> {
    node.store.cluster()?;
    if let Some(enabled) = wanted {
        let written = records::set_nat(&*node.store.client(), enabled).await;
        written.map_err(|error| node.store.report_error(error.into()))?;
        sync_all(node).await;
    }
    super::sync(node).await?;
    Ok(node.gateways.settings().is_some_and(|settings| settings.nat == Some(true)))
}

/// The published ports with their jobs' IDs.
pub fn ports(node: &NetworkContext) -> Vec<(String, PublishedPort)> {
    let ports = node.gateways.settings().unwrap_or_default().ports.into_values();
    ports.map(|record| (record.job.into(), record.port)).collect()
}

/// The connections that pass through the gateway of the node with this name.
#[boxed]
pub async fn connections(node: &Arc<NetworkContext>, name: &str) -> Vec<GatewayConnections> {
    let mut asked = JoinSet::new();
    // A cluster without gateways needn't ask its jobs.
    if node.machine.gateway_status().is_some_and(|status| !status.view.gateways.is_empty()) {
        for record in node.job_cache.all() {
            let node = Arc::clone(node);
            asked.spawn(async move { network_of(&node, &record).await.map(|found| named(&node, &record, &found)) });
        }
    }
    let all = asked.join_all().await.into_iter().flatten().flatten();
    let mut through_node: Vec<_> = all.filter(|connections| connections.node == name).collect();
    through_node.sort_by(|a, b| a.job.cmp(&b.job));
    through_node
}

/// Adds a job's rules and its connections through gateways to the details of `migd inspect`.
#[boxed]
pub async fn add_details(node: &Node, job: JobId, detail: &mut Value) {
    let (Some(record), Some(detail)) = (node.job_cache.get(job), detail.as_object_mut()) else { return };
    let Some(network) = network_of(node, &record).await else { return };
    let gateways = named(node, &record, &network).into_iter().map(|through| serde_json::json!(through));
    let lists = [
        ("publish", network.rules.publish.iter().map(|port| port.to_string().into()).collect::<Vec<Value>>()),
        ("allow", network.rules.allow.iter().map(|rule| rule.to_string().into()).collect()),
        ("depends_on", gateways.collect()),
    ];
    detail.extend(lists.into_iter().filter(|(_, list)| !list.is_empty()).map(|(key, list)| (key.into(), list.into())));
    if !network.rules.policy.is_open() {
        detail.insert("network_policy".into(), serde_json::json!(network.rules.policy));
    }
}

/// Asks the shim that has the job's sockets. `None` if it doesn't respond.
async fn network_of(node: &Node, job: &JobRecord) -> Option<JobNetwork> {
    if job.address_node() == node.name {
        let job = locate::local(&node.jobs, job.id).ok()?;
        return tokio::time::timeout(SHIM_TIMEOUT, job.shim().network()).await.ok()?.ok();
    }
    let peer = node.members.get(job.address_node())?.peer;
    let request = request::Ask { id: job.id, question: serde_json::json!(ShimRequest::Network) };
    serde_json::from_value(node.peers.request_within(peer, request, RESPONSE_TIMEOUT).await.ok()?).ok()
}

/// A job's connections by the name of their gateway's node.
fn named(node: &Node, job: &JobRecord, network: &JobNetwork) -> Vec<GatewayConnections> {
    let members = node.members.all();
    let name = |(id, counts): &(GatewayId, _)| {
        let member = members.iter().find(|member| GatewayId::of_node(member.record.peer.ip()) == *id)?;
        Some(GatewayConnections { job: job.name.clone(), node: member.record.name.clone(), counts: *counts })
    };
    network.gateways.iter().filter_map(name).collect()
}

/// Publishes the ports of a new job on all nodes that respond. The others follow when they are back.
///
/// # Errors
/// If another job or a program on a node has one of the ports. Releasing the job's record frees the rest.
#[boxed]
pub async fn publish(node: &Arc<NetworkContext>, job: &JobRecord, rules: &NetworkRules) -> Result<(), ApiError> {
    if rules.publish.is_empty() {
        return super::ensure_synced(node).await;
    }
    let refusal = |record: &PortRecord, cause: String| {
        let (port, transport) = (record.port.node_port, record.port.transport);
        ApiError::new(
            ErrorKind::Conflict,
            format!("can't publish port {port}/{transport} of job {}: {cause}", job.name),
        )
    };
    let claimed = records::claim(&*node.store.client(), job, rules).await;
    if let Some(holder) = claimed.map_err(|error| node.store.report_error(error.into()))? {
        let hint = format!("choose another port, or stop that job: migd kill {}", holder.name);
        return Err(refusal(&holder, format!("job {} has it", holder.name)).hint(hint));
    }
    for (name, health) in sync_all(node).await {
        if let Some((record, error)) = health.unbound.iter().find(|(record, _)| record.job == job.id) {
            let port = record.port.node_port;
            let hint = format!("choose another port, or find its program on node {name}: ss -tulpn sport = {port}");
            return Err(refusal(record, format!("node {name} can't bind it: {error}")).hint(hint));
        }
    }
    Ok(())
}

/// Makes all live nodes apply the settings. Returns the responses by node.
pub(crate) async fn sync_all(node: &Arc<NetworkContext>) -> Vec<(String, GatewayHealth)> {
    // A node may have joined since the last heartbeat.
    node.members.refresh().await;
    let mut asked = JoinSet::new();
    let is_up = |member: &Member| member.last_seen.is_none() || member.is_alive();
    for member in node.members.all().into_iter().filter(|member| member.record.name == node.name || is_up(member)) {
        let node = Arc::clone(node);
        let other = NodeAddress { name: member.record.name, peer: member.record.peer, hops: member.record.hops };
        asked.spawn(async move {
            let health = tokio::time::timeout(RESPONSE_TIMEOUT, sync_node(&node, &other)).await.ok()?.ok()?;
            Some((other.name, health))
        });
    }
    asked.join_all().await.into_iter().flatten().collect()
}

/// Makes one node apply the settings.
///
/// # Errors
/// If the node or the store doesn't respond.
#[boxed]
pub async fn sync_node(node: &Arc<NetworkContext>, other: &NodeAddress) -> Result<GatewayHealth, ApiError> {
    if other.name == node.name {
        return super::sync(node).await;
    }
    Ok(node.peers.request_within(other.peer, request::SyncGateway, RESPONSE_TIMEOUT).await?)
}
