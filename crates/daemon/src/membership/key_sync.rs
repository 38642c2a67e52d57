//! Follows who belongs to the cluster, and answers the requests of `migd cluster` about that.

use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use api::unix_ms;
use cluster_addr::Cluster;
use cluster_addr::cluster::Claim;
use cluster_addr::membership::{Membership, Security};
use identity::Subject;

use super::expel;
use crate::node::Node;
use crate::peer::{Acceptance, Peers};
use crate::pki::{renew, tokens};
use crate::store::handle::Store;

/// Pause before a new watch after the last one ended.
const RETRY: Duration = Duration::from_millis(500);

/// Follows who belongs to the cluster, for ever.
pub async fn follow(node: Arc<Node>) {
    loop {
        if let Ok(cluster) = node.store.cluster()
            && let Err(error) = follow_once(&node, cluster).await
        {
            tracing::debug!(error = format!("{error:#}"), "following who belongs to the cluster");
        }
        tokio::time::sleep(RETRY).await;
    }
}

async fn follow_once(node: &Node, cluster: &Cluster) -> anyhow::Result<()> {
    let mut moves = node.store.location().changes();
    let (mut membership, revision) = cluster.membership().await?;
    let mut changes = cluster.watch_membership(revision).await?;
    loop {
        apply(node, &membership).await?;
        let change = tokio::select! {
            change = changes.next() => change,
            _ = moves.changed() => None,
        };
        if change.is_none() {
            return Ok(());
        }
        membership = cluster.membership().await?.0;
    }
}

/// Reads who belongs to the cluster, and records this node there. Before that it talks to no other node. `replaces`: this machine takes the
/// place of whoever had its name.
///
/// # Errors
/// When this node was expelled, its name belongs to another, or the directory doesn't answer.
pub async fn enter(node: &Node, cluster: &Cluster, replaces: bool) -> anyhow::Result<()> {
    let Some(credentials) = node.peers.trust.credentials() else { return Ok(()) };
    let key = credentials.key().to_string();
    match cluster.claim_name(&node.name, &key, replaces.then(unix_ms)).await? {
        Claim::Granted => {}
        Claim::Taken => bail!(
            "the name {} belongs to another machine now, which took this one's place; to let this one in again, end its \
             jobs, empty its state directory {}, and join with a token under another name",
            node.name,
            node.paths.root().display()
        ),
        Claim::Expelled(_) => bail!(
            "this node was expelled from the cluster; to let it in again, end its jobs, empty its state directory {}, and \
             join with a token",
            node.paths.root().display()
        ),
    }
    if node.store.has_direct_access() {
        cluster.set_authority(tokens::usable_authority(&node.store, &node.peers)?.is_some()).await?;
    }
    let (membership, _) = cluster.membership().await?;
    let has_authority = membership.authorities.contains(&node.name);
    if membership.security == Security::Open && has_authority && node.peers.trust.acceptance() == Acceptance::Secured {
        // The cluster was made with certificates.
        cluster.set_security(Security::Secured).await?;
    }
    Ok(expel::end_connections(&node.jobs, &node.peers, &membership).await?)
}

/// Whether the cluster knows the key of a certificate under the node's name. Once a node was expelled that had the authority's key, a
/// certificate alone lets nobody in.
pub async fn knows(store: &Store, peers: &Peers, subject: &Subject) -> bool {
    match (peers.trust.knows(subject), store.cluster()) {
        (Some(true) | None, _) => true,
        // It may have joined just now.
        (Some(false), Ok(cluster)) => {
            cluster.membership().await.is_ok_and(|(known, _)| match known.keys.get(&subject.node) {
                Some(key) => *key == subject.key.to_string(),
                None => !known.expelled.values().any(|expelled| expelled.had_authority),
            })
        }
        (Some(false), Err(_)) => false,
    }
}

async fn apply(node: &Node, membership: &Membership) -> anyhow::Result<()> {
    expel::end_connections(&node.jobs, &node.peers, membership).await?;
    let trust = &node.peers.trust;
    match (membership.security, trust.acceptance()) {
        (Security::Closing, Acceptance::Open) => renew::obtain_first(node, membership).await?,
        (Security::Secured, Acceptance::Both) => {
            trust.close()?;
            tracing::info!("from now on this node talks only to nodes with a certificate");
        }
        _ => {}
    }
    Ok(())
}
