//! A directory that was restored from a copy: who serves it, and what is to be put right.
//!
//! It may be on another node than before, which the others don't know. So the nodes tell each other of the last restoration, when they ask
//! whether they are alive. It counts if the cluster's authority has signed it. A node that serves the former directory leaves that.
//!
//! The copy is older than the cluster. Each node records the jobs that it runs ([`super::lost_records`]) and removes the records of those that
//! it doesn't run any more. Until all have done that, no job starts, because its address could be one that is in use.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use api::StatePaths;
use cluster_addr::directory::{Directory, Transaction};
use cluster_addr::records::{decode, encode};
use cluster_addr::{Cluster, ClusterError, JobRecord};
use identity::authority::{self, Authority};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::client::Place;
use super::handle::Store;
use super::keys::RESTORED;
use super::restore_record::{Restoration, SETTLING};
use crate::jobs::supervise;
use crate::membership::cluster_file::{ClusterFile, remember};
use crate::membership::view::Member;
use crate::node::Node;
use crate::peer::protocol::{PeerRequest, Pong};
use crate::peer::{PeerError, Peers};

/// How long another node may take to say what it knows, before this one serves its directory.
const LOOK: Duration = Duration::from_secs(1);

/// Where the file of a directory goes that doesn't count any more.
pub fn former(paths: &StatePaths) -> PathBuf {
    paths.directory().with_extension("former")
}

/// Reads whether the directory was restored. Returns whether that was here, just before this daemon started.
///
/// # Errors
/// When the directory doesn't answer, or the authority's key is missing.
pub async fn learn(node: &Arc<Node>) -> anyhow::Result<bool> {
    let directory = node.store.client();
    let Some(found) = directory.get(RESTORED).await? else { return Ok(false) };
    let mut restoration: Restoration = decode(RESTORED, &found.value)?;
    let is_new = restoration.directory.is_none();
    if is_new {
        restoration.directory = Some(node.peer);
        if let Some(credentials) = node.peers.trust.credentials() {
            let authority = Authority::load(node.peers.trust.folder())?.with_context(|| {
                format!("the copy of the directory had no key of the cluster's authority: put identity/{} of another node here", authority::FILE)
            })?;
            restoration.signature = authority.sign(&restoration.message(credentials.cluster()))?;
        }
        directory.transact(&Transaction::default().put(RESTORED, encode(&restoration))).await?;
    }
    let heard = (is_new || restoration.at_ms > node.store.last_restore().at_ms()).then(Instant::now);
    node.store.last_restore().set(Some(restoration), heard);
    Ok(is_new)
}

/// Whether the cluster's authority says so. A cluster without one believes its nodes.
fn is_genuine(peers: &Peers, restoration: &Restoration) -> bool {
    peers.trust.credentials().is_none_or(|credentials| {
        let message = restoration.message(credentials.cluster());
        authority::has_signed(credentials.authority_certificate(), &message, &restoration.signature)
    })
}

/// Where the directory is by now, if one of these answers tells of a restoration that this node doesn't know.
fn elsewhere<'a>(node: &Node, answers: impl Iterator<Item = &'a Pong>) -> Option<(SocketAddr, Restoration)> {
    let newer = answers
        .filter_map(|pong| pong.restored.clone())
        .filter(|other| other.at_ms > node.store.last_restore().at_ms());
    let newest = newer.filter(|other| is_genuine(&node.peers, other)).max_by_key(|other| other.at_ms)?;
    Some((newest.directory.filter(|directory| *directory != node.peer)?, newest))
}

/// Leaves the former directory, if this node serves it or a part of it.
fn step_back(store: &Store, paths: &StatePaths, at: SocketAddr) -> anyhow::Result<()> {
    tracing::warn!(%at, "the cluster's directory was restored from a copy there");
    store.etcd_member().delete()?;
    match std::fs::rename(paths.directory(), former(paths)) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}

/// Asks the nodes that this one remembers whether the directory was restored elsewhere, before this one serves it.
///
/// # Errors
/// When the former directory can't be put aside.
pub async fn look_around(node: &Arc<Node>, remembered: &ClusterFile) -> anyhow::Result<Option<SocketAddr>> {
    let mut asked = JoinSet::new();
    for peer in remembered.nodes.iter().copied().filter(|peer| *peer != node.peer) {
        let node = Arc::clone(node);
        asked.spawn(async move { tokio::time::timeout(LOOK, node.peers.ask::<Pong>(peer, &PeerRequest::Ping)).await });
    }
    let answers: Vec<Pong> = asked.join_all().await.into_iter().flatten().flatten().collect();
    let Some((at, _)) = elsewhere(node, answers.iter()) else { return Ok(None) };
    step_back(&node.store, &node.paths, at)?;
    Ok(Some(at))
}

/// Goes to a directory that was restored elsewhere, if one of these answers tells of it.
pub async fn follow(node: &Arc<Node>, answers: &[(Member, Result<Pong, PeerError>)]) {
    let Some((at, restoration)) = elsewhere(node, answers.iter().filter_map(|(_, answer)| answer.as_ref().ok())) else {
        return;
    };
    if let Err(error) = step_back(&node.store, &node.paths, at) {
        tracing::error!(error = format!("{error:#}"), "can't leave the former directory");
        return;
    }
    node.store.last_restore().set(Some(restoration), Some(Instant::now()));
    node.store.location().change(Place::Remote(at));
    if let Ok(cluster) = node.store.cluster() {
        drop(remember(node, &cluster.record()));
        tokio::spawn(release_missing(Arc::clone(node)));
    }
}

/// Removes the records of jobs that the directory has on this node, and that ended here after the copy was made.
async fn release_missing(node: Arc<Node>) {
    node.store.last_restore().settle().await;
    let Ok(known) = node.store.cluster() else { return };
    // Twice, because a job that is just being started has a record before it is here.
    let first = missing(&node, known).await;
    tokio::time::sleep(SETTLING).await;
    if let (Ok(first), Ok(second)) = (first, missing(&node, known).await) {
        for record in second.iter().filter(|record| first.contains(record)) {
            tracing::warn!(job = %record.id, name = record.name, "the job has ended since the copy was made; releasing its address and name");
            supervise::release(&node.store, &node.job_cache, record).await;
        }
    }
}

/// The records of jobs that the directory has on this node, and that aren't here.
async fn missing(node: &Node, cluster: &Cluster) -> Result<Vec<JobRecord>, ClusterError> {
    let (mut records, _) = cluster.jobs().await?;
    let shims = node.machine.shims();
    let runs = |id: &str| node.jobs.is_here(id) || shims.iter().any(|shim| shim.job == id);
    records.retain(|record| record.owner.node == node.name && !runs(record.id.as_str()));
    Ok(records)
}
