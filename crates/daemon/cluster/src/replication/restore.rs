//! Discovers a store that was restored from a backup.
//!
//! The restored store may be on a different node, so nodes report the latest restore in their heartbeat responses. A
//! report is trusted if the cluster's CA has signed it. A node that serves the previous store then retires it.
//! It may have been expelled since, so it also asks without its certificate.
//!
//! The backup is out of date, so each node then sweeps. No job starts until the nodes have had
//! time for that, because its address might be in use.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use api::{ApiError, ErrorKind};
use cluster_addr::records::{decode, encode};
use cluster_addr::store::{ClusterStore, Transaction};
use daemon_node::node::Node;
use daemon_node::node::cluster_file::{ClusterFile, save_cluster_file};
use daemon_node::node::members::Member;
use daemon_node::peer::protocol::{Pong, RestoreRecord};
use daemon_node::peer::{PeerError, Peers, request};
use daemon_node::store::client::Backend;
use daemon_node::store::handle::Store;
use daemon_node::store::keys::RESTORED;
use daemon_node::task::boxed;
use host::paths::StatePaths;
use identity::ca::{self, CertificateAuthority};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::pki::enroll;

/// How long to wait for other nodes' reports of a restore before serving the store.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The path to which a superseded store file is moved.
pub fn former(paths: &StatePaths) -> PathBuf {
    paths.store_file().with_extension("former")
}

/// Reads the store's restore record, and signs it if it is new. Returns whether the store was restored on this node
/// just before this daemon started.
///
/// # Errors
/// If the store is unreachable, or the CA key is missing.
#[boxed]
pub async fn read_record(node: &Arc<Node>) -> anyhow::Result<bool> {
    read_record_in(node, &*node.store.client()).await
}

/// As [`read_record`], in a store that this node is about to serve.
///
/// # Errors
/// As [`read_record`].
#[boxed]
pub async fn read_record_in(node: &Arc<Node>, directory: &dyn ClusterStore) -> anyhow::Result<bool> {
    let Some(found) = directory.get(RESTORED).await? else { return Ok(false) };
    let mut restore: RestoreRecord = decode(RESTORED, &found.value)?;
    let is_new = restore.directory.is_none();
    if is_new {
        restore.directory = Some(node.peer);
        if let Some(credentials) = node.peers.trust.credentials() {
            let ca = CertificateAuthority::load(node.peers.trust.dir())?.with_context(|| {
                format!(
                    "the backup doesn't contain the CA key: copy identity/{} from another node's state directory \
                 to this one",
                    ca::FILE
                )
            })?;
            restore.signature = ca.sign(&restore.message(credentials.cluster()))?;
        }
        directory.transact(&Transaction::default().put(RESTORED, encode(&restore))).await?;
    }
    let heard = (is_new || restore.at_ms > node.store.last_restore().at_ms()).then(Instant::now);
    node.store.last_restore().set(Some(restore), heard);
    Ok(is_new)
}

/// Whether the cluster's CA has signed the restore. An unsecured cluster trusts its nodes.
fn is_genuine(peers: &Peers, restore: &RestoreRecord) -> bool {
    peers.trust.credentials().is_none_or(|credentials| {
        let message = restore.message(credentials.cluster());
        ca::verify_signature(credentials.ca_certificate(), &message, &restore.signature)
    })
}

/// The store's new location, if one of these is a newer restore on another node.
fn elsewhere(node: &Node, reported: impl Iterator<Item = RestoreRecord>) -> Option<(SocketAddr, RestoreRecord)> {
    let newer = reported.filter(|other| other.at_ms > node.store.last_restore().at_ms());
    let newest = newer.filter(|other| is_genuine(&node.peers, other)).max_by_key(|other| other.at_ms)?;
    Some((newest.directory.filter(|directory| *directory != node.peer)?, newest))
}

/// Retires this node's embedded store or etcd member, if it has one.
fn retire_local_store(store: &Store, paths: &StatePaths, at: SocketAddr) -> anyhow::Result<()> {
    tracing::warn!(%at, "the cluster store was restored from a backup on another node");
    store.etcd_member().delete()?;
    match std::fs::rename(paths.store_file(), former(paths)) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}

/// Before this node serves its store, asks the previously known nodes whether the store was restored elsewhere. Returns
/// the new location if so.
///
/// # Errors
/// If the previous store can't be moved aside.
#[boxed]
pub async fn find_restored_store(node: &Arc<Node>, saved: &ClusterFile) -> anyhow::Result<Option<SocketAddr>> {
    let Some((at, _)) = elsewhere(node, query(node, &saved.nodes).await.into_iter()) else { return Ok(None) };
    retire_local_store(&node.store, &node.paths, at)?;
    Ok(Some(at))
}

/// Switches to a store that was restored elsewhere, if one of these heartbeat responses reports one.
#[boxed]
pub async fn follow(node: &Arc<Node>, responses: &[(Member, Result<Pong, PeerError>)]) {
    switch(node, elsewhere(node, responses.iter().filter_map(|(_, pong)| pong.as_ref().ok()?.restored.clone())));
}

/// As [`follow`], if this node serves the embedded store and none of these peers accepts its heartbeats.
#[boxed]
pub async fn follow_if_expelled(node: &Arc<Node>, peers: &[SocketAddr]) {
    if matches!(node.store.backend(), Some(Backend::Local(_))) {
        switch(node, elsewhere(node, query(node, peers).await.into_iter()));
    }
}

/// The latest restore, for the holder of an expelled key.
///
/// # Errors
/// If the key was not expelled.
pub fn report_to_expelled(node: &Node, key: &str) -> Result<Option<RestoreRecord>, ApiError> {
    match key.parse().is_ok_and(|key| node.peers.trust.expelled().contains(&key)) {
        true => Ok(node.store.last_restore().get()),
        false => Err(ApiError::new(ErrorKind::Conflict, "that node was not expelled")),
    }
}

/// The restores that these nodes report.
async fn query(node: &Arc<Node>, peers: &[SocketAddr]) -> Vec<RestoreRecord> {
    let mut asked = JoinSet::new();
    for peer in peers.iter().copied().filter(|peer| *peer != node.peer) {
        let node = Arc::clone(node);
        asked.spawn(async move {
            if let Ok(pong) = timeout(QUERY_TIMEOUT, node.peers.request(peer, request::Ping)).await.ok()? {
                return pong.restored;
            }
            let credentials = node.peers.trust.credentials()?;
            let request = request::LastRestore { key: credentials.key().to_string() };
            let response = enroll::request_anonymously(peer, credentials.ca_fingerprint(), &node.name, &request);
            timeout(QUERY_TIMEOUT, response).await.ok()?.ok()?
        });
    }
    asked.join_all().await.into_iter().flatten().collect()
}

fn switch(node: &Arc<Node>, restored: Option<(SocketAddr, RestoreRecord)>) {
    let Some((at, restore)) = restored else { return };
    if let Err(error) = retire_local_store(&node.store, &node.paths, at) {
        tracing::error!(error = format!("{error:#}"), "can't retire the previous store");
        return;
    }
    node.store.last_restore().set(Some(restore), Some(Instant::now()));
    node.store.location().change(Backend::Remote(at));
    if let Ok(cluster) = node.store.cluster() {
        drop(save_cluster_file(node, &cluster.record()));
        node.jobs.request_sweep();
    }
}
