//! Prevents address conflicts between two clusters on one network. If the first node is reinstalled and creates a new
//! cluster, the old cluster's nodes still run jobs whose addresses the new cluster could assign again.
//!
//! The old nodes keep trying to reach their store on that node. When it refuses them, they report their jobs, and the
//! new cluster reserves those addresses.

use std::net::{IpAddr, SocketAddr};

use api::ErrorKind;
use cluster_addr::ClusterError;
use cluster_addr::cluster::NAME_MAX;
use daemon_cluster::network::context::NetworkContext;
use daemon_node::node::Node;
use daemon_node::node::files::read_exit;
use daemon_node::node::registry::{LocalJob, Phase};
use daemon_node::peer::PeerError;
use daemon_node::peer::protocol::{ForeignJob, Hello};
use daemon_node::store::handle::Store;

/// Whether the error is a refusal by a node of another cluster.
pub fn is_refusal(error: &PeerError) -> bool {
    matches!(error, PeerError::Api(error) if error.kind == ErrorKind::Conflict)
}

/// Reports this node's running jobs to a node of another cluster.
pub async fn report(node: &Node, stranger: SocketAddr) {
    let jobs = node.jobs.all();
    // After a daemon restart, a job's phase shows its exit only after a moment.
    let has_ended = |job: &LocalJob| matches!(job.status().phase, Phase::Ended(_)) || read_exit(&job.paths).is_some();
    let running = jobs.iter().filter(|job| !has_ended(job));
    let jobs: Vec<_> =
        running.map(|job| ForeignJob { name: job.file.spec.name.clone(), addresses: job.file.addresses() }).collect();
    if !jobs.is_empty() {
        // The peer reads the jobs in the hello, then refuses the connection again.
        let _ = node.peers.greet(stranger, jobs).await;
    }
}

/// Reserves the addresses of another cluster's jobs that lie in this cluster's prefixes.
pub async fn reserve(store: &Store, network: &NetworkContext, hello: &Hello) {
    let Ok(cluster) = store.cluster() else { return };
    // Nodes refuse each other for other reasons, too.
    if hello.cluster.as_ref().is_none_or(|theirs| *theirs == cluster.record().id) {
        return;
    }
    for job in &hello.jobs {
        let is_ours = |address: &IpAddr| cluster.prefix_of(*address).is_some() && !network.is_foreign(*address);
        let addresses: Vec<_> = job.addresses.iter().copied().filter(is_ours).collect();
        if addresses.is_empty() {
            continue;
        }
        let name: String = format!("{}.{}", hello.node, job.name).chars().take(NAME_MAX).collect();
        match cluster.snapshot().await {
            // Already reserved before this daemon restarted.
            Ok(survey) if survey.reservations.contains_key(&name) => {}
            Ok(_) => match cluster.reserve(&name, &addresses).await {
                Ok(_) => tracing::warn!(
                    job = job.name,
                    node = hello.node,
                    ?addresses,
                    "a job of another cluster has addresses of this one; they are reserved until `migd addr release {name}`"
                ),
                Err(error @ ClusterError::AddressUnavailable { .. }) => tracing::error!(
                    job = job.name, node = hello.node, ?addresses, %error,
                    "a job of another cluster has the same address as a job of this cluster: kill one of them"
                ),
                Err(_) => continue,
            },
            Err(_) => continue,
        }
        network.add_foreign(&addresses);
    }
}
