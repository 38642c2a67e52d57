//! Keeps this node's view of admitted and expelled keys in sync with the store.

use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use api::unix_ms;
use cluster_addr::Cluster;
use cluster_addr::cluster::NameBinding;
use cluster_addr::membership::{Membership, Security};
use daemon_cluster::pki::{renew, tokens};
use daemon_node::node::Node;
use daemon_node::peer::{Peers, TlsMode};
use daemon_node::store::handle::Store;
use identity::Subject;

use super::expel;

/// Delay before a new watch after the last one ended.
const RETRY: Duration = Duration::from_millis(500);

/// Watches the membership records and applies their changes.
pub async fn watch(node: Arc<Node>) -> ! {
    loop {
        if let Ok(cluster) = node.store.cluster()
            && let Err(error) = watch_once(&node, cluster).await
        {
            tracing::debug!(error = format!("{error:#}"), "can't watch the cluster's membership");
        }
        tokio::time::sleep(RETRY).await;
    }
}

async fn watch_once(node: &Node, cluster: &Cluster) -> anyhow::Result<()> {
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
        // One listing covers all changes so far.
        while changes.0.try_recv().is_ok() {}
        membership = cluster.membership().await?.0;
    }
}

/// Reads the membership records and registers this node's key. The node serves no other node before this. With
/// `replaces`, the key replaces the one that held the node's name.
///
/// # Errors
/// If this node was expelled, its name belongs to another key, or the store is unreachable.
pub async fn register(node: &Node, cluster: &Cluster, replaces: bool) -> anyhow::Result<()> {
    let Some(credentials) = node.peers.trust.credentials() else { return Ok(()) };
    let key = credentials.key().to_string();
    match cluster.claim_name(&node.name, &key, replaces.then(unix_ms)).await? {
        NameBinding::Granted => {}
        NameBinding::Taken => bail!(
            "the name {} now belongs to a machine that replaced this one; to rejoin, kill this machine's \
             jobs, empty its state directory {}, and join with a token under another name",
            node.name,
            node.paths.root().display()
        ),
        NameBinding::Expelled(_) => bail!(
            "this node was expelled from the cluster; to rejoin, kill its jobs, empty its state directory \
             {}, and join with a token",
            node.paths.root().display()
        ),
    }
    if node.store.has_direct_access() {
        cluster.set_has_ca_key(tokens::usable_ca(&node.store, &node.peers)?.is_some()).await?;
    }
    let (membership, _) = cluster.membership().await?;
    let has_ca_key = membership.authorities.contains(&node.name);
    if membership.security == Security::Open && has_ca_key && node.peers.trust.tls_mode() == TlsMode::Secured {
        // The cluster was created with certificates.
        cluster.set_security(Security::Secured).await?;
    }
    Ok(expel::end_connections(&node.jobs, &node.peers, &membership).await?)
}

/// Whether the certificate's key is registered under its node's name. Once a node that held the CA key has been
/// expelled, a valid certificate alone is not enough.
pub async fn is_registered(store: &Store, peers: &Peers, subject: &Subject) -> bool {
    match (peers.trust.knows(subject), store.cluster()) {
        (Some(true) | None, _) => true,
        // The node may have joined since the keys were cached.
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
    match (membership.security, trust.tls_mode()) {
        (Security::Closing, TlsMode::Open) => renew::obtain_first(node, membership).await?,
        (Security::Secured, TlsMode::Both) => {
            trust.close()?;
            tracing::info!("this node now accepts only peers that have a certificate");
        }
        _ => {}
    }
    Ok(())
}
