//! The load of all nodes and jobs, for `migd stats` and `migd top`.
//!
//! Gossip doesn't carry the load of jobs, so each request is sent to every node that is up.

use std::sync::Arc;
use std::time::Duration;

use api::stats::{ClusterStats, JobStats, NodeStats};
use balance::load::PERIOD;
use daemon_node::node::members::Member;
use daemon_node::node::registry::{LocalJob, Phase};
use daemon_node::peer::request;
use daemon_node::task::boxed;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::context::LoadContext;

/// How long a shim may take to count its connections.
const COUNT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long another node may take to respond.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// Longer commands are truncated.
const COMMAND_BYTES: usize = 256;

/// The load of the whole cluster.
#[boxed]
pub async fn of_cluster(node: &Arc<LoadContext>) -> ClusterStats {
    let mut asked = JoinSet::new();
    for member in node.members.all() {
        let node = Arc::clone(node);
        asked.spawn(async move { (of_member(&node, &member).await, member) });
    }
    let mut all = ClusterStats::default();
    for (response, member) in asked.join_all().await {
        let mut entry = NodeStats::new(member.record.name.clone());
        (entry.alive, entry.drained) = (response.is_ok() || member.is_alive(), member.drained);
        match response {
            Ok(stats) => {
                entry.load = stats.nodes.first().and_then(|own| own.load);
                all.jobs.extend(stats.jobs);
            }
            Err(reason) => all.warnings.push(format!("node {} {reason}", entry.name)),
        }
        all.nodes.push(entry);
    }
    // A job that has just migrated may be on both nodes.
    all.jobs.sort_by(|a, b| (&a.name, &a.id, a.moving_to.is_some()).cmp(&(&b.name, &b.id, b.moving_to.is_some())));
    all.jobs.dedup_by(|a, b| a.id == b.id);
    all.nodes.sort_by(|a, b| a.name.cmp(&b.name));
    all.warnings.sort();
    all
}

async fn of_member(node: &LoadContext, member: &Member) -> Result<ClusterStats, String> {
    if member.record.name == node.name {
        return Ok(of_node(node).await);
    }
    if let Some(heard) = member.last_seen.filter(|_| !member.is_alive()) {
        return Err(format!("has not responded for {} s", heard.elapsed().as_secs()));
    }
    let request = timeout(NODE_TIMEOUT, node.peers.request(member.record.peer, request::LocalStats));
    let response = request.await.map_err(|_| "does not respond in time".to_owned())?;
    response.map_err(|error| format!("does not respond: {error}"))
}

/// The load of this node and its jobs.
#[boxed]
pub async fn of_node(node: &LoadContext) -> ClusterStats {
    // A daemon that has just started has no sample yet.
    let _ = timeout(PERIOD * 2, node.samples().wait_for(Option::is_some)).await;
    let sample = node.sample();
    let mut counted = JoinSet::new();
    for job in node.jobs.all() {
        if matches!(job.status().phase, Phase::Running | Phase::Moving { .. }) {
            counted.spawn(async move { (tokio::join!(connections(&job), socket_memory(&job)), job) });
        }
    }
    let mut stats = ClusterStats::default();
    for ((connections, socket_memory), job) in counted.join_all().await {
        let mut entry = JobStats::new(job.id().to_string(), job.file.spec.name.clone(), node.name.clone());
        entry.command = truncated(&job.current_file().spec.argv);
        entry.load = sample.as_ref().and_then(|sample| Some(sample.jobs.get(&job.id())?.load));
        (entry.moving_to, entry.connections) = (job.destination(), connections);
        entry.socket_memory_bytes = socket_memory;
        stats.jobs.push(entry);
    }
    let mut own = NodeStats::new(node.name.clone());
    (own.alive, own.load) = (true, sample.map(|sample| sample.node));
    stats.nodes.push(own);
    stats
}

/// The number of a job's TCP connections. `None` while it migrates, or if its sockets are on another node.
#[boxed]
pub async fn connections(job: &LocalJob) -> Option<u64> {
    timeout(COUNT_TIMEOUT, job.shim().connections()).await.ok()?.ok()?
}

async fn socket_memory(job: &LocalJob) -> Option<u64> {
    timeout(COUNT_TIMEOUT, job.shim().socket_memory()).await.ok()?.ok()
}

fn truncated(argv: &[String]) -> Vec<String> {
    let mut left = COMMAND_BYTES;
    let fitting = |argument: &String| {
        let part = &argument[..argument.floor_char_boundary(left.checked_sub(1)?)];
        left = if part.len() < argument.len() { 0 } else { left - part.len() - 1 };
        Some(if part.len() < argument.len() { format!("{part}…") } else { part.to_owned() })
    };
    argv.iter().map_while(fitting).collect()
}
