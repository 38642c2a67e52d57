//! Two clusters in one place: the first node was installed anew and has made another cluster, while the nodes of the
//! old one still run jobs, with addresses that the new one could give out again.
//!
//! The old nodes keep looking for their directory there. When they are refused, they name their jobs, and the new
//! cluster reserves the addresses.

use std::net::{IpAddr, SocketAddr};

use api::ErrorKind;
use cluster_addr::ClusterError;
use cluster_addr::cluster::NAME_MAX;

use crate::jobs::registry::{LocalJob, Phase, read_exit};
use crate::network::state::NetworkState;
use crate::node::Node;
use crate::peer::PeerError;
use crate::peer::protocol::{ForeignJob, Hello};
use crate::store::handle::Store;

/// Whether this is the answer of a node of another cluster.
pub fn is_refusal(error: &PeerError) -> bool {
    matches!(error, PeerError::Api(error) if error.kind == ErrorKind::Conflict)
}

/// Names the jobs of this node to a node of another cluster.
pub async fn report(node: &Node, stranger: SocketAddr) {
    let jobs = node.jobs.all();
    // After a start it takes a moment until the end of a job shows in its phase.
    let has_ended = |job: &LocalJob| matches!(job.standing().phase, Phase::Ended(_)) || read_exit(&job.paths).is_some();
    let running = jobs.iter().filter(|job| !has_ended(job));
    let jobs: Vec<_> =
        running.map(|job| ForeignJob { name: job.file.spec.name.clone(), addresses: job.file.addresses() }).collect();
    if !jobs.is_empty() {
        // It refuses the connection again, after it has read this.
        let _ = node.peers.greet(stranger, jobs).await;
    }
}

/// Reserves the addresses of another cluster's jobs, as far as they are this cluster's too.
pub async fn reserve(store: &Store, network: &NetworkState, hello: &Hello) {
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
        match cluster.survey().await {
            // An earlier start of this daemon did it.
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
                    "a job of another cluster has the same address as one of this cluster: end one of them"
                ),
                Err(_) => continue,
            },
            Err(_) => continue,
        }
        network.add_foreign(&addresses);
    }
}
