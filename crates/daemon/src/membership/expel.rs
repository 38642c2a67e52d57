//! Sends a node away from the cluster.
//!
//! The record in the directory decides. Each node watches it ([`super::membership`]), ends its connections to the node
//! that is gone, and accepts none from it. A node that was down reads the record before it answers others.

use std::collections::HashSet;

use api::{ApiError, ErrorKind, Expelled, unix_ms};
use cluster_addr::membership::{Membership, Security};
use identity::{CredentialsError, Fingerprint};

use crate::jobs::registry::Registry;
use crate::migration::shim_link;
use crate::node::Node;
use crate::peer::Peers;
use crate::pki::tokens;
use crate::store::client::Place;
use crate::store::replicas;

/// Sends a node away.
///
/// # Errors
/// When the cluster can't do without the node, or has no such node.
pub async fn expel(node: &Node, name: &str) -> Result<Expelled, ApiError> {
    let cluster = node.store.cluster()?;
    let refuse = |message: String, hint: String| Err(ApiError::new(ErrorKind::Conflict, message).hint(hint));
    if name == node.name {
        return refuse(format!("node {name} can't expel itself"), "run the command on another node".into());
    }
    let (membership, _) = cluster.membership().await.map_err(|error| node.store.report_error(error))?;
    if membership.security != Security::Secured {
        let message = "this cluster takes any machine, so it can't keep one out".to_owned();
        return refuse(message, "first give its nodes certificates: migd cluster secure".into());
    }
    let record = node.members.find(name).await?;
    if matches!(node.store.backend(), Some(Place::Remote(server)) if server == record.peer) {
        let message =
            format!("node {name} serves the cluster's directory, without which no job can be started or moved");
        return refuse(
            message,
            "first move the directory: migd cluster migrate-directory etcd:http://HOST:2379".into(),
        );
    }
    let has_authority = membership.authorities.contains(name);
    if has_authority && !membership.authorities.contains(&node.name) {
        let message = format!("node {name} has the key of the cluster's authority, and node {} doesn't", node.name);
        return match membership.authorities.iter().find(|other| *other != name) {
            Some(other) => refuse(message, format!("run the command on node {other}, which has it too")),
            None => refuse(
                message,
                format!(
                    "copy identity/{} from its state directory (/var/lib/migd), or from a back-up, to another node, restart that \
                     node's daemon, and run the command there",
                    identity::authority::FILE
                ),
            ),
        };
    }
    replicas::dismiss(&node.store, name).await?;
    if !cluster.expel(name, unix_ms()).await.map_err(|error| node.store.report_error(error))? {
        let message = format!("node {name} has no certificate, so it is not in the cluster any more");
        return Err(ApiError::new(ErrorKind::NotFound, message));
    }
    tracing::warn!(node = name, "expelled from the cluster");
    if has_authority {
        shut_out_unknown(node).await?;
    }
    let (membership, _) = cluster.membership().await.map_err(|error| node.store.report_error(error))?;
    end_connections(&node.jobs, &node.peers, &membership).await.map_err(ApiError::internal)?;
    let (jobs, _) = cluster.jobs().await.map_err(|error| node.store.report_error(error))?;
    let on_it = jobs.into_iter().filter(|job| job.owner.node == name);
    Ok(Expelled { node: name.to_owned(), jobs: on_it.map(|job| job.name).collect() })
}

/// Ends all tokens, and expels those that have a certificate and never came: a node that could let machines in may have done so in secret.
async fn shut_out_unknown(node: &Node) -> Result<(), ApiError> {
    tokens::withdraw_all(node).await?;
    let cluster = node.store.cluster()?;
    let explain = |error| node.store.report_error(error);
    let (membership, _) = cluster.membership().await.map_err(explain)?;
    let nodes = cluster.nodes().await.map_err(explain)?;
    for name in membership.keys.keys().filter(|name| !nodes.iter().any(|known| known.name == **name)) {
        cluster.expel(name, unix_ms()).await.map_err(explain)?;
        tracing::warn!(node = name, "expelled as well: it had a certificate and never joined");
    }
    Ok(())
}

/// Takes over who belongs to the cluster. This node's connections to those that were expelled end, those of its jobs' shims too, and it
/// accepts none from them.
///
/// # Errors
/// When the list can't be written; it holds until the next start then.
pub async fn end_connections(jobs: &Registry, peers: &Peers, membership: &Membership) -> Result<(), CredentialsError> {
    let keys: HashSet<Fingerprint> = membership.expelled.keys().filter_map(|key| key.parse().ok()).collect();
    let known = peers.trust.expelled();
    let new: Vec<Fingerprint> = keys.iter().filter(|key| !known.contains(key)).copied().collect();
    if !new.is_empty() {
        let stored = peers.trust.expel(keys);
        shim_link::end_links(jobs, new).await;
        stored?;
    }
    peers.trust.learn_names(&membership.keys)
}
