//! Issues certificates to machines that join and to nodes that renew theirs.
//!
//! | requester | requirement |
//! | --- | --- |
//! | a node with the key that is registered under its name | none: the certificate is useless without that key |
//! | a machine with a new name | a join token |
//! | a machine with a node's name and a different key | a token from `migd cluster token --replace NODE` |
//! | a node of a cluster that is being secured | none, once |

use api::{ApiError, ErrorKind, unix_ms};
use cluster_addr::cluster::NameBinding;
use cluster_addr::membership::{Membership, Security};
use daemon_node::node::Node;
use daemon_node::store::handle::Store;
use daemon_node::task::boxed;
use identity::request::{Admission, CertificateRequest, Granted};

use super::tokens;

/// Handles a certificate request.
///
/// # Errors
/// Why the request is refused, with a remedy.
#[boxed]
pub async fn handle(node: &Node, request: &CertificateRequest) -> Result<Admission, ApiError> {
    let cluster = node.store.cluster()?;
    let (membership, _) = cluster.membership().await.map_err(|error| node.store.report_error(error))?;
    let Some(ca) = tokens::usable_ca(&node.store, &node.peers)? else {
        return redirect(node, &membership).await;
    };
    let certificate = ca.certify(&request.node, &request.key);
    let certificate = certificate.map_err(|error| ApiError::new(ErrorKind::Invalid, error.to_string()))?;
    let granted = Granted { certificate: certificate.to_vec(), authority: ca.certificate().to_vec() };
    drop(ca);
    let key = request.fingerprint().to_string();
    if membership.keys.get(&request.node) != Some(&key) {
        admit(node, &membership, request, &key).await?;
    }
    Ok(Admission::Granted(granted))
}

/// Registers a new key under the requested node name.
async fn admit(node: &Node, membership: &Membership, request: &CertificateRequest, key: &str) -> Result<(), ApiError> {
    let cluster = node.store.cluster()?;
    let name = &request.node;
    // A node that joined before the cluster had a CA has a node record but no key.
    let nodes = cluster.nodes().await.map_err(|error| node.store.report_error(error))?;
    let has_record = nodes.iter().any(|other| other.name == *name);
    let mut tokens = tokens::open(node).await?;
    let now = unix_ms();
    let replaces = match &request.token {
        Some(token) => {
            let checked = tokens.issued.check(&token.id, &token.proof, name, &request.fingerprint(), now);
            let hint = format!("create a new token on node {}: migd cluster token", node.name);
            checked.map_err(|error| ApiError::new(ErrorKind::Conflict, error.to_string()).hint(hint))?.replaces.clone()
        }
        None if membership.security == Security::Closing && has_record => None,
        None => {
            let message = "this cluster admits only machines that have a join token";
            return Err(ApiError::new(ErrorKind::Conflict, message).hint(how_to_join(&node.store).await));
        }
    };
    if let Some(replaced) = replaces.as_ref().filter(|replaced| *replaced != name) {
        let message =
            format!("this token is for a machine that replaces node {replaced}, and this one is called {name}");
        return Err(ApiError::new(ErrorKind::Conflict, message)
            .hint(format!("set name = \"{replaced}\" in /etc/migd/migd.toml, or use another token")));
    }
    if request.token.is_some() && replaces.is_none() && has_record {
        return Err(taken(node, name));
    }
    let claim = cluster.claim_name(name, key, replaces.is_some().then_some(now)).await;
    match claim.map_err(|error| node.store.report_error(error))? {
        NameBinding::Granted => {}
        NameBinding::Taken => return Err(taken(node, name)),
        NameBinding::Expelled(gone) => {
            let message = format!("this machine was expelled from the cluster, as node {}", gone.node);
            return Err(ApiError::new(ErrorKind::Conflict, message)
                .hint("to rejoin, kill its jobs, empty its state directory (/var/lib/migd), and join with a token"));
        }
    }
    tracing::info!(node = name, token = request.token.as_ref().map(|token| &*token.id), "admitted to the cluster");
    match &request.token {
        Some(token) => {
            tokens.issued.record_join(&token.id, name).map_err(ApiError::internal)?;
            tokens.save().await
        }
        None => Ok(()),
    }
}

/// The hint that tells an operator how to add a machine to the cluster.
#[boxed]
pub async fn how_to_join(store: &Store) -> String {
    let membership = match store.cluster() {
        Ok(cluster) => cluster.membership().await.map(|(membership, _)| membership).unwrap_or_default(),
        Err(_) => Membership::default(),
    };
    let place = tokens::issuers(store, &membership)
        .await
        .first()
        .map_or_else(|| "the cluster's first node".into(), |name| format!("node {name}"));
    format!("run `migd cluster token` on {place}, and paste the command that it prints on the new machine")
}

fn taken(node: &Node, name: &str) -> ApiError {
    ApiError::new(ErrorKind::Conflict, format!("the cluster already has a node {name} with a different key")).hint(
        format!(
            "choose another name (`name` in /etc/migd/migd.toml); or, if this machine permanently replaces that \
         node, use the command that this prints on node {}: migd cluster token --replace {name}",
            node.name
        ),
    )
}

/// Redirects the requester to the nodes that hold the CA key.
async fn redirect(node: &Node, membership: &Membership) -> Result<Admission, ApiError> {
    let mut peers = Vec::new();
    for name in tokens::issuers(&node.store, membership).await.iter().filter(|name| **name != node.name) {
        // Skip nodes that were removed from the cluster but are still listed as holders of the key.
        peers.extend(node.members.find(name).await.map(|other| other.peer));
    }
    if peers.is_empty() {
        let message = "the cluster can't admit machines, because no node has the CA key";
        return Err(ApiError::new(ErrorKind::Unavailable, message).hint(tokens::missing_ca_hint()));
    }
    Ok(Admission::Elsewhere(peers))
}
