//! Expels a node from the cluster by revoking its key.
//!
//! The store's record is authoritative. Each node watches it ([`super::key_sync`]), closes its connections to the
//! expelled node, and accepts no new ones. A node that was down reads the record before it serves other nodes.

use std::collections::HashSet;

use api::{ApiError, ErrorKind, Expelled, unix_ms};
use cluster_addr::membership::{Membership, Security};
use daemon_cluster::pki::tokens;
use daemon_cluster::replication::replicas;
use daemon_node::node::registry::Registry;
use daemon_node::node::{Node, shim_link};
use daemon_node::peer::Peers;
use daemon_node::store::client::Backend;
use identity::{CredentialsError, Fingerprint};

/// Expels a node.
///
/// # Errors
/// If there is no such node, or the cluster depends on it.
pub async fn expel(node: &Node, name: &str) -> Result<Expelled, ApiError> {
    let cluster = node.store.cluster()?;
    let refuse = |message: String, hint: String| Err(ApiError::new(ErrorKind::Conflict, message).hint(hint));
    if name == node.name {
        return refuse(format!("node {name} can't expel itself"), "run the command on another node".into());
    }
    let (membership, _) = cluster.membership().await.map_err(|error| node.store.report_error(error))?;
    if membership.security != Security::Secured {
        let message = "this cluster is unsecured and admits any machine, so it can't expel one".to_owned();
        return refuse(message, "secure it first: migd cluster secure".into());
    }
    let record = node.members.find(name).await?;
    if matches!(node.store.backend(), Some(Backend::Remote(server)) if server == record.peer) {
        let message = format!("node {name} serves the cluster store, without which no job can be started or moved");
        return refuse(message, "migrate the store first: migd cluster migrate-store etcd:http://HOST:2379".into());
    }
    // The keeper of the store's backup has no tokens and can't register keys, so its expulsion record suffices.
    let issuers = tokens::issuers(&node.store, &membership).await;
    let has_ca_key = issuers.iter().any(|issuer| issuer == name);
    if has_ca_key && !issuers.contains(&node.name) {
        let message = format!("node {name} has the CA key, and node {} doesn't", node.name);
        return match issuers.iter().find(|other| *other != name) {
            Some(other) => refuse(message, format!("run the command on node {other}, which has it too")),
            None => refuse(
                message,
                format!(
                    "copy identity/{} from its state directory (/var/lib/migd), or from a backup, to another \
                     node, restart that node's daemon, and run the command on that node",
                    identity::ca::FILE
                ),
            ),
        };
    }
    replicas::remove(&node.store, name).await?;
    if !cluster.expel(name, unix_ms()).await.map_err(|error| node.store.report_error(error))? {
        let message = format!("node {name} has no certificate, so it is not in the cluster any more");
        return Err(ApiError::new(ErrorKind::NotFound, message));
    }
    tracing::warn!(node = name, "expelled from the cluster");
    if has_ca_key {
        revoke_unused_credentials(node).await?;
    }
    let (membership, _) = cluster.membership().await.map_err(|error| node.store.report_error(error))?;
    end_connections(&node.jobs, &node.peers, &membership).await.map_err(ApiError::internal)?;
    let (jobs, _) = cluster.jobs().await.map_err(|error| node.store.report_error(error))?;
    let on_it = jobs.into_iter().filter(|job| job.owner.node == name);
    Ok(Expelled { node: name.to_owned(), jobs: on_it.map(|job| job.name).collect() })
}

/// Revokes all join tokens, and expels keys that have a certificate but never joined: the expelled holder of the CA key
/// may have issued them covertly.
async fn revoke_unused_credentials(node: &Node) -> Result<(), ApiError> {
    tokens::revoke_all(node).await?;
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

/// Applies the membership records. Closes the connections of this daemon and its shims to expelled nodes, and refuses
/// new ones.
///
/// # Errors
/// If the list can't be saved. It then applies only until the daemon restarts.
pub async fn end_connections(jobs: &Registry, peers: &Peers, membership: &Membership) -> Result<(), CredentialsError> {
    let keys: HashSet<Fingerprint> = membership.expelled.keys().filter_map(|key| key.parse().ok()).collect();
    let known = peers.trust.expelled();
    let new: Vec<Fingerprint> = keys.iter().filter(|key| !known.contains(key)).copied().collect();
    if !new.is_empty() {
        let stored = peers.trust.expel(keys);
        shim_link::end_links(jobs, new).await;
        stored?;
    }
    peers.trust.add_keys(&membership.keys)
}
