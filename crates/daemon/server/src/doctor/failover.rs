//! Reports jobs with automatic failover that would not fail over, or have not.

use std::sync::Arc;

use api::{ApiError, Finding};
use daemon_jobs::context::JobContext;
use daemon_jobs::failover::readiness;
use daemon_node::node::Node;
use daemon_node::node::registry::{LocalJob, Phase};
use daemon_node::store::leases;

pub async fn examine(node: &Arc<JobContext>) -> Vec<Finding> {
    let mut findings = Vec::from_iter(node.jobs.all().iter().filter_map(|job| without_witness(node, job)));
    let Some(cluster) = node.store.cluster().ok().filter(|_| !node.store.is_unreachable()) else { return findings };
    findings.extend(readiness::blocked(node).await.into_iter().map(|(job, cause)| blocked(node, &job, cause)));
    let reasons = leases::reasons(&node.store).await;
    let lost = if reasons.is_empty() { Vec::new() } else { cluster.lost_jobs().await.unwrap_or_default() };
    for (id, reason) in reasons {
        let Some(job) = lost.iter().map(|lost| &lost.job).find(|job| job.id == id) else { continue };
        let (name, former) = (&job.name, &job.owner.node);
        findings.push(Finding::new(
            format!("job {name} was lost with node {former}, and can't fail over: {}", reason.message),
            "its clients are not served",
            format!("bring node {former} back; or fix that, and then: migd start {name}"),
        ));
    }
    findings
}

fn blocked(node: &Node, job: &LocalJob, cause: ApiError) -> Finding {
    let (name, own) = (&job.file.spec.name, &node.name);
    let has_standby = job.standby().is_some() && cause.kind != api::ErrorKind::Invalid;
    let other = has_standby.then(|| format!("choose another node: migd update --standby NODE {name}"));
    Finding::new(
        format!("job {name} on node {own} would not fail over: {}", cause.message),
        format!("it stays down if node {own} fails"),
        Vec::from_iter(cause.hint.into_iter().chain(other)).join("; or "),
    )
}

fn without_witness(node: &Node, job: &LocalJob) -> Option<Finding> {
    if job.status().phase != Phase::Running || !job.handle.description().has_failover() || job.witness().is_some() {
        return None;
    }
    let (name, own) = (&job.file.spec.name, &node.name);
    let remedy = match node.store.server_address() {
        _ if node.members.count() < 3 => "join a third node: migd cluster token".to_owned(),
        Some(server) if server == node.peer => format!(
            "node {own} serves the embedded store, so install etcd-server on three nodes; or: migd move {name} best"
        ),
        _ => format!(
            "a witness is another node of this release that doesn't serve the embedded store, and `migd nodes` shows \
             which are down; if the job is older than this release: migd restart {name}"
        ),
    };
    let what = format!("job {name} on node {own} has --failover auto, but no witness");
    Some(Finding::new(what, format!("it doesn't fail over if node {own} goes down"), remedy))
}
