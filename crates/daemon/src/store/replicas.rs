//! Replicates the cluster store on several nodes, so that it survives the loss of any one.
//!
//! The store is then an etcd cluster with one member on each of those nodes, which the record [`REPLICAS`] lists. Every
//! node periodically reconciles itself with that record ([`reconcile`]): a listed node without a member joins, and an
//! unlisted node deletes its member. A new member is a learner, and counts for the quorum only once it has caught up.
//!
//! The members have no ports or certificates: see [`super::etcd_member`]. Only the listed nodes can connect to them,
//! and these nodes also hold the CA key. Other nodes send their requests to them, which authorize the writes
//! ([`super::client`]).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use api::{ApiError, ErrorKind};
use cluster_addr::records::{decode, encode};
use cluster_addr::store::etcd::{self, Etcd, EtcdLocation};
use cluster_addr::store::{ClusterStore, Expect, Outcome, StoreError, Transaction};
use identity::Subject;
use identity::ca::{self, CertificateAuthority};
use identity::credentials::write_private;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::client::Backend;
use super::etcd_member::{self, Daemons};
use super::handle::Store;
use super::keys::REPLICAS;
use super::migrate;
use crate::membership::cluster_file::save_cluster_file;
use crate::membership::heartbeat;
use crate::membership::view::Member;
use crate::node::Node;
use crate::peer::protocol::{PeerRequest, Pong};
use crate::peer::{PeerError, Peers, TlsMode};
use crate::pki::tokens;

/// Interval between reconciliations.
const INTERVAL: Duration = Duration::from_secs(2);
/// How long a new etcd may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The trial of a new etcd before it gets the store: the number of requests, their concurrency, and the time limit.
/// Real machines need a twentieth of the limit. Emulated machines exceed it, and their etcd members would keep losing
/// contact.
const TRIAL_REQUESTS: usize = 400;
const TRIAL_CLIENTS: usize = 8;
const TRIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before the trial is repeated on a machine that was too slow.
const TRIAL_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The nodes that hold a replica, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replicas {
    nodes: BTreeMap<String, Replica>,
}

/// A node that holds a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Replica {
    /// The node's peer address.
    daemon: SocketAddr,
    /// Whether the node's member has caught up and counts for the quorum.
    votes: bool,
}

impl Replicas {
    /// The record with this node as the only replica.
    fn of(node: &Node) -> Self {
        Self { nodes: BTreeMap::from([(node.name.clone(), Replica { daemon: node.peer, votes: true })]) }
    }

    fn daemons(&self) -> Daemons {
        self.nodes.iter().map(|(name, replica)| (name.clone(), replica.daemon)).collect()
    }

    /// The addresses of the voting replicas.
    fn location(&self) -> EtcdLocation {
        EtcdLocation::of_nodes(self.nodes.values().filter(|replica| replica.votes).map(|replica| replica.daemon))
    }
}

/// Restarts this node's etcd member whenever it exits. Never returns. This must start before the node joins its
/// cluster, because joining needs a quorum.
pub async fn supervise(node: Arc<Node>) {
    loop {
        if let Err(error) = node.store.etcd_member().restart_if_stopped() {
            tracing::warn!(error = format!("{error:#}"), "can't start this node's etcd member");
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Maintains the configured number of replicas. Never returns.
pub async fn reconcile(node: Arc<Node>) {
    let wanted = node.store.wanted_replicas();
    let mut last = String::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let kept = match node.store.backend() {
            Some(Backend::Local(_)) if wanted > 1 => migrate_to_etcd(&node, wanted).await,
            Some(Backend::Etcd(etcd)) if etcd.location().nodes().is_some() => maintain(&node, &etcd, wanted).await,
            _ => Ok(()),
        };
        let is_slow = kept.as_ref().is_err_and(|error| error.is::<TooSlow>());
        let reason = kept.err().map(|error| format!("{error:#}")).unwrap_or_default();
        if !reason.is_empty() && reason != last {
            tracing::info!(reason, "the cluster store doesn't have the configured number of replicas yet");
        }
        last = reason;
        if is_slow {
            tokio::time::sleep(TRIAL_RETRY_DELAY).await;
        }
    }
}

/// The trial of etcd has timed out.
#[derive(Debug, thiserror::Error)]
#[error("this machine is too slow for etcd, so the embedded store stays in use")]
struct TooSlow;

/// Checks that a new etcd serves requests fast enough.
async fn benchmark(etcd: Etcd) -> anyhow::Result<()> {
    let etcd = Arc::new(etcd);
    let mut clients = JoinSet::new();
    for _ in 0..TRIAL_CLIENTS {
        let etcd = Arc::clone(&etcd);
        clients.spawn(async move {
            for _ in 0..TRIAL_REQUESTS / TRIAL_CLIENTS {
                etcd.get(REPLICAS).await?;
            }
            Ok::<_, StoreError>(())
        });
    }
    let responded = async {
        while let Some(asked) = clients.join_next().await {
            asked??;
        }
        anyhow::Ok(())
    };
    tokio::time::timeout(TRIAL_TIMEOUT, responded).await.map_err(|_| TooSlow)?
}

/// The nodes that could hold a replica and are not in `but`.
async fn candidates(node: &Arc<Node>, but: &Replicas) -> Vec<(String, Replica)> {
    choose(heartbeat::ping_all(node).await, but)
}

fn choose(mut responses: Vec<(Member, Result<Pong, PeerError>)>, but: &Replicas) -> Vec<(String, Replica)> {
    responses.retain(|(member, response)| {
        let can = response.as_ref().is_ok_and(|pong| pong.has_etcd == Some(true));
        can && !member.drained && !but.nodes.contains_key(&member.record.name)
    });
    let mut found: Vec<_> = responses
        .into_iter()
        .map(|(member, _)| (member.record.name, Replica { daemon: member.record.peer, votes: false }))
        .collect();
    found.sort_by(|(one, _), (other, _)| one.cmp(other));
    found
}

/// Migrates the embedded store to an etcd cluster whose first member runs on this node. The other members join later.
async fn migrate_to_etcd(node: &Arc<Node>, wanted: usize) -> anyhow::Result<()> {
    if node.peers.trust.tls_mode() != TlsMode::Secured || !etcd_member::is_installed() {
        return Ok(());
    }
    let own = Replicas::of(node);
    let responses = heartbeat::ping_all(node).await;
    // A node of an earlier release could not find a replicated store.
    let knows = |response: &Result<Pong, PeerError>| response.as_ref().is_ok_and(|pong| pong.has_etcd.is_some());
    if !responses.iter().all(|(_, response)| knows(response)) || choose(responses, &own).len() + 1 < wanted {
        return Ok(());
    }
    tracing::info!(nodes = wanted, "replicating the cluster store");
    let place = own.location();
    let moved = async {
        // Remove the leftovers of an interrupted attempt.
        node.store.etcd_member().delete()?;
        node.store.etcd_member().start(&own.daemons(), &[])?;
        let etcd = node.store.connect_etcd(place.clone()).await?;
        let responses = async { while etcd.get(REPLICAS).await.is_err() {} };
        tokio::time::timeout(START_TIMEOUT, responses).await.context("its etcd does not respond")?;
        benchmark(etcd).await?;
        migrate::migrate_here(node, &place.to_string()).await?;
        // Copy the join tokens into the store, so that the other replicas know them.
        Ok(tokens::open(node).await?.save().await?)
    };
    let result = moved.await;
    if matches!(node.store.backend(), Some(Backend::Local(_))) {
        node.store.etcd_member().delete()?;
    }
    result
}

async fn write(store: &Etcd, replicas: &Replicas, expect: Expect) -> anyhow::Result<()> {
    let transaction = Transaction::default().expect(REPLICAS, expect).put(REPLICAS, encode(replicas));
    match store.transact(&transaction).await? {
        Outcome::Done(_) => Ok(()),
        Outcome::Conflict { .. } => bail!("another node has just changed the list of replicas"),
    }
}

/// Reconciles this node's member with the replica record, and the record with the cluster's nodes.
async fn maintain(node: &Arc<Node>, etcd: &Arc<Etcd>, wanted: usize) -> anyhow::Result<()> {
    let Some(found) = node.store.client().get(REPLICAS).await? else {
        // The first node has migrated the store but not written the record yet.
        let first = Replicas::of(node);
        return if first.location() == *etcd.location() { write(etcd, &first, Expect::Absent).await } else { Ok(()) };
    };
    let replicas: Replicas = decode(REPLICAS, &found.value)?;
    if replicas.location() != *etcd.location() {
        node.store.location().set(Backend::Etcd(Arc::new(node.store.connect_etcd(replicas.location()).await?)));
        save_cluster_file(node, &node.store.cluster()?.record())?;
    }
    if !replicas.nodes.contains_key(&node.name) {
        if node.store.etcd_member().has_data() {
            node.store.etcd_member().delete()?;
            return delete_ca_key(node).await;
        }
        return Ok(());
    }
    node.store.etcd_member().set_members(&replicas.daemons())?;
    let there = etcd.replicas().await?;
    let mut next = replicas.clone();
    match there.iter().find(|replica| replica.node == node.name) {
        None => return join(&node.store, &node.name, etcd, &replicas, &there).await,
        Some(own) if node.store.etcd_member().runs() => {
            if !own.votes {
                etcd.promote_replica(own).await.context("this node's etcd member has not caught up yet")?;
            }
            fetch_ca_key(node).await.context("the CA key is not on this node yet")?;
            next.nodes.entry(own.node.clone()).and_modify(|replica| replica.votes = true);
        }
        Some(own) if node.store.etcd_member().has_data() || !own.has_run => {
            node.store.etcd_member().start(&replicas.daemons(), &there)?
        }
        // A member that lost its data has forgotten its Raft votes, so it must rejoin as a new member.
        Some(own) => etcd.remove_replica(own).await?,
    }
    if let Some(gone) = there.iter().find(|replica| !replicas.nodes.contains_key(&replica.node)) {
        tracing::info!(node = gone.node, "removing a store replica");
        etcd.remove_replica(gone).await?;
    }
    // Replace nodes that were forgotten or expelled, but not nodes that are merely down.
    let records = node.members.all().into_iter().map(|member| member.record);
    let known: Daemons = records.map(|record| (record.name, record.peer)).collect();
    let (membership, _) = node.store.cluster()?.membership().await?;
    next.nodes.retain(|name, _| known.contains_key(name) && membership.keys.contains_key(name));
    // A machine that replaced a node may have a different address.
    next.nodes.iter_mut().for_each(|(name, replica)| replica.daemon = known[name]);
    if next.nodes.len() < wanted {
        let others = candidates(node, &next).await;
        next.nodes.extend(others.into_iter().take(wanted - next.nodes.len()));
    }
    if next != replicas && !next.nodes.is_empty() {
        tracing::info!(nodes = ?next.nodes.keys(), "updating the list of store replicas");
        write(etcd, &next, Expect::Revision(found.revision)).await?;
    }
    Ok(())
}

/// Adds this node's member to the etcd cluster and starts it.
async fn join(
    store: &Store,
    node_name: &str,
    etcd: &Etcd,
    replicas: &Replicas,
    there: &[etcd::Replica],
) -> anyhow::Result<()> {
    // The data of an earlier member is no longer valid.
    store.etcd_member().delete()?;
    etcd.add_replica(node_name).await.context("etcd doesn't accept this node's member yet")?;
    store.etcd_member().start(&replicas.daemons(), there)
}

/// Fetches the CA key from another node, so that machines can still join after the cluster's first node is lost.
async fn fetch_ca_key(node: &Node) -> anyhow::Result<()> {
    let dir = node.peers.trust.dir();
    let cluster = node.store.cluster()?;
    if CertificateAuthority::load(dir)?.is_some() {
        return Ok(cluster.set_has_ca_key(true).await?);
    }
    for name in cluster.membership().await?.0.authorities {
        let Some(peer) = node.members.get(&name).map(|other| other.peer) else { continue };
        if let Ok(text) = node.peers.request::<String>(peer, &PeerRequest::CaKey).await {
            write_private(dir, ca::FILE, text.as_bytes())?;
            return Ok(cluster.set_has_ca_key(true).await?);
        }
    }
    bail!("none of the nodes that have it responds")
}

/// Deletes this node's copy of the CA key, unless it is the only one.
async fn delete_ca_key(node: &Node) -> anyhow::Result<()> {
    let cluster = node.store.cluster()?;
    let authorities = cluster.membership().await?.0.authorities;
    if authorities.contains(&node.name) && authorities.len() > 1 {
        cluster.set_has_ca_key(false).await?;
        std::fs::remove_file(node.peers.trust.dir().join(ca::FILE))?;
    }
    Ok(())
}

/// Removes the replica of a node that is about to be expelled. Does nothing unless this node holds a replica too.
///
/// # Errors
/// If the store is unreachable.
pub async fn remove(store: &Store, name: &str) -> Result<(), ApiError> {
    let Some(Backend::Etcd(etcd)) = store.backend().filter(|_| store.etcd_member().runs()) else {
        return Ok(());
    };
    let dismissed = async {
        let Some(found) = etcd.get(REPLICAS).await? else { return Ok(()) };
        let mut replicas: Replicas = decode(REPLICAS, &found.value)?;
        if replicas.nodes.remove(name).is_some() {
            write(&etcd, &replicas, Expect::Revision(found.revision)).await?;
        }
        match etcd.replicas().await?.iter().find(|replica| replica.node == name) {
            Some(replica) => Ok(etcd.remove_replica(replica).await?),
            None => Ok(()),
        }
    };
    dismissed.await.map_err(|error: anyhow::Error| {
        let message = format!("can't remove the store replica on node {name}: {error:#}");
        ApiError::new(ErrorKind::Unavailable, message).hint("try again; `migd nodes` shows which nodes hold replicas")
    })
}

/// The CA key file, for a node that holds a replica. This grants no new privilege: such a node can already admit any
/// key by writing to the store.
///
/// # Errors
/// If the requester holds no replica, or this node doesn't have the file.
pub async fn ca_key_file(store: &Store, peers: &Peers, requester: Option<Subject>) -> Result<String, ApiError> {
    let found = store.client().get(REPLICAS).await.map_err(|error| store.report_error(error.into()))?;
    let replicas: Replicas = match found {
        Some(found) => decode(REPLICAS, &found.value).map_err(|error| store.report_error(error.into()))?,
        None => Replicas::default(),
    };
    if !requester.is_some_and(|requester| replicas.nodes.contains_key(&requester.node)) {
        return Err(ApiError::new(ErrorKind::Conflict, "only nodes with a store replica may get the CA key"));
    }
    std::fs::read_to_string(peers.trust.dir().join(ca::FILE)).map_err(ApiError::internal)
}
