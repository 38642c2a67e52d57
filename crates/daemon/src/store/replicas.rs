//! The directory on several nodes, so that it outlives each of them.
//!
//! It is in an etcd then, of which those nodes run a member each. The record under [`REPLICAS`] names them. Every node brings itself in line
//! with the record, again and again ([`keep`]): one that is named and has no member joins; one that isn't named any more
//! deletes its member. A member that joins gets all records first, and only then counts for the majority.
//!
//! The members have no ports and no certificates: see [`super::etcd_member`]. Only the nodes in the record reach them, and have the key of the
//! cluster's authority. The others ask these nodes, which check what they write ([`super::directory`]).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use api::{ApiError, ErrorKind};
use cluster_addr::directory::{Directory, DirectoryError, Expect, Outcome, Transaction};
use cluster_addr::etcd::{self, Etcd, Place as EtcdPlace};
use cluster_addr::records::{decode, encode};
use identity::Subject;
use identity::authority::{self, Authority};
use identity::credentials::write_private;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::client::Place;
use super::etcd_member::{self, Daemons};
use super::handle::Store;
use super::keys::REPLICAS;
use super::migrate;
use crate::membership::cluster_file::remember;
use crate::membership::heartbeat;
use crate::membership::view::Member;
use crate::node::Node;
use crate::peer::protocol::{PeerRequest, Pong};
use crate::peer::{Acceptance, PeerError, Peers};
use crate::pki::tokens;

/// Pause between two looks at the record.
const PAUSE: Duration = Duration::from_secs(2);
/// How long a new etcd may take to answer.
const START: Duration = Duration::from_secs(30);
/// How many questions a new etcd is asked before it gets the directory, by how many at a time, and how long it may take for all. Machines
/// need a twentieth of that. Emulated ones need longer, and their etcds then lose one another again and again.
const QUESTIONS: usize = 400;
const ASKERS: usize = 8;
const TRIAL: Duration = Duration::from_secs(2);
/// When a machine that was too slow is tried again.
const AGAIN: Duration = Duration::from_secs(60);

/// The nodes that keep the directory, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replicas {
    nodes: BTreeMap<String, Replica>,
}

/// A node that keeps the directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Replica {
    /// Its daemon.
    daemon: SocketAddr,
    /// Whether its member has all records, and counts for the majority.
    votes: bool,
}

impl Replicas {
    /// A directory on this node alone.
    fn of(node: &Node) -> Self {
        Self { nodes: BTreeMap::from([(node.name.clone(), Replica { daemon: node.peer, votes: true })]) }
    }

    fn daemons(&self) -> Daemons {
        self.nodes.iter().map(|(name, replica)| (name.clone(), replica.daemon)).collect()
    }

    /// Where the directory can be asked.
    fn place(&self) -> EtcdPlace {
        EtcdPlace::of_nodes(self.nodes.values().filter(|replica| replica.votes).map(|replica| replica.daemon))
    }
}

/// Keeps this node's member running, if it has one, for ever. This begins before the node joins its cluster: without a majority of the
/// members none can.
pub async fn supervise(node: Arc<Node>) {
    loop {
        if let Err(error) = node.store.etcd_member().revive() {
            tracing::warn!(error = format!("{error:#}"), "this node's part of the directory doesn't run");
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Keeps the directory on as many nodes as it is to be, for ever.
pub async fn keep(node: Arc<Node>) {
    let wanted = node.store.wanted_replicas();
    let mut last = String::new();
    loop {
        tokio::time::sleep(PAUSE).await;
        let kept = match node.store.backend() {
            Some(Place::Local(_)) if wanted > 1 => found(&node, wanted).await,
            Some(Place::Etcd(etcd)) if etcd.place().nodes().is_some() => maintain(&node, &etcd, wanted).await,
            _ => Ok(()),
        };
        let is_slow = kept.as_ref().is_err_and(|error| error.is::<TooSlow>());
        let reason = kept.err().map(|error| format!("{error:#}")).unwrap_or_default();
        if !reason.is_empty() && reason != last {
            tracing::info!(reason, "the directory is not on as many nodes as it should be yet");
        }
        last = reason;
        if is_slow {
            tokio::time::sleep(AGAIN).await;
        }
    }
}

/// This machine can't run an etcd that others rely on.
#[derive(Debug, thiserror::Error)]
#[error("this machine is too slow for an etcd, so the directory stays in its file")]
struct TooSlow;

/// Finds out whether an etcd can do what a cluster asks of it.
async fn try_out(etcd: Etcd) -> anyhow::Result<()> {
    let etcd = Arc::new(etcd);
    let mut askers = JoinSet::new();
    for _ in 0..ASKERS {
        let etcd = Arc::clone(&etcd);
        askers.spawn(async move {
            for _ in 0..QUESTIONS / ASKERS {
                etcd.get(REPLICAS).await?;
            }
            Ok::<_, DirectoryError>(())
        });
    }
    let answered = async {
        while let Some(asked) = askers.join_next().await {
            asked??;
        }
        anyhow::Ok(())
    };
    tokio::time::timeout(TRIAL, answered).await.map_err(|_| TooSlow)?
}

/// The nodes that could keep the directory, and don't.
async fn candidates(node: &Arc<Node>, but: &Replicas) -> Vec<(String, Replica)> {
    choose(heartbeat::ask_all(node).await, but)
}

fn choose(mut answers: Vec<(Member, Result<Pong, PeerError>)>, but: &Replicas) -> Vec<(String, Replica)> {
    answers.retain(|(member, answer)| {
        let can = answer.as_ref().is_ok_and(|pong| pong.has_etcd == Some(true));
        can && !member.drained && !but.nodes.contains_key(&member.record.name)
    });
    let mut found: Vec<_> = answers
        .into_iter()
        .map(|(member, _)| (member.record.name, Replica { daemon: member.record.peer, votes: false }))
        .collect();
    found.sort_by(|(one, _), (other, _)| one.cmp(other));
    found
}

/// Moves the directory from this node's file to an etcd, whose first member this node runs. The others join it then.
async fn found(node: &Arc<Node>, wanted: usize) -> anyhow::Result<()> {
    if node.peers.trust.acceptance() != Acceptance::Secured || !etcd_member::is_installed() {
        return Ok(());
    }
    let own = Replicas::of(node);
    let answers = heartbeat::ask_all(node).await;
    // A node of an earlier release would not find the directory again.
    let knows = |answer: &Result<Pong, PeerError>| answer.as_ref().is_ok_and(|pong| pong.has_etcd.is_some());
    if !answers.iter().all(|(_, answer)| knows(answer)) || choose(answers, &own).len() + 1 < wanted {
        return Ok(());
    }
    tracing::info!(nodes = wanted, "the directory moves to several nodes");
    let place = own.place();
    let moved = async {
        // What an interrupted attempt has left.
        node.store.etcd_member().delete()?;
        node.store.etcd_member().start(&own.daemons(), &[])?;
        let etcd = node.store.connect_etcd(place.clone()).await?;
        let answers = async { while etcd.get(REPLICAS).await.is_err() {} };
        tokio::time::timeout(START, answers).await.context("its etcd does not answer")?;
        try_out(etcd).await?;
        migrate::migrate_here(node, &place.to_string()).await?;
        // The others are to know them too.
        Ok(tokens::open(node).await?.keep().await?)
    };
    let result = moved.await;
    if matches!(node.store.backend(), Some(Place::Local(_))) {
        node.store.etcd_member().delete()?;
    }
    result
}

async fn write(directory: &Etcd, replicas: &Replicas, expect: Expect) -> anyhow::Result<()> {
    let transaction = Transaction::default().expect(REPLICAS, expect).put(REPLICAS, encode(replicas));
    match directory.transact(&transaction).await? {
        Outcome::Done(_) => Ok(()),
        Outcome::Conflict { .. } => bail!("another node has just changed which nodes keep the directory"),
    }
}

/// Brings this node in line with the record, and the record with the nodes that are there.
async fn maintain(node: &Arc<Node>, etcd: &Arc<Etcd>, wanted: usize) -> anyhow::Result<()> {
    let Some(found) = node.store.client().get(REPLICAS).await? else {
        // The first node has moved the directory and not recorded that yet.
        let first = Replicas::of(node);
        return if first.place() == *etcd.place() { write(etcd, &first, Expect::Absent).await } else { Ok(()) };
    };
    let replicas: Replicas = decode(REPLICAS, &found.value)?;
    if replicas.place() != *etcd.place() {
        node.store.location().set(Place::Etcd(Arc::new(node.store.connect_etcd(replicas.place()).await?)));
        remember(node, &node.store.cluster()?.record())?;
    }
    if !replicas.nodes.contains_key(&node.name) {
        if node.store.etcd_member().has_data() {
            node.store.etcd_member().delete()?;
            return give_up_authority(node).await;
        }
        return Ok(());
    }
    node.store.etcd_member().know(&replicas.daemons())?;
    let there = etcd.replicas().await?;
    let mut next = replicas.clone();
    match there.iter().find(|replica| replica.node == node.name) {
        None => return join(&node.store, &node.name, etcd, &replicas, &there).await,
        Some(own) if node.store.etcd_member().runs() => {
            if !own.votes {
                etcd.promote_replica(own).await.context("this node does not have all records yet")?;
            }
            take_authority(node).await.context("the key of the cluster's authority is not on this node yet")?;
            next.nodes.entry(own.node.clone()).and_modify(|replica| replica.votes = true);
        }
        Some(own) if node.store.etcd_member().has_data() || !own.has_run => {
            node.store.etcd_member().start(&replicas.daemons(), &there)?
        }
        // Its vote must not come from one that has forgotten how it voted.
        Some(own) => etcd.remove_replica(own).await?,
    }
    if let Some(gone) = there.iter().find(|replica| !replicas.nodes.contains_key(&replica.node)) {
        tracing::info!(node = gone.node, "the directory leaves a node");
        etcd.remove_replica(gone).await?;
    }
    // A node that was forgotten, or sent away, is replaced; one that is only down comes back.
    let records = node.members.all().into_iter().map(|member| member.record);
    let known: Daemons = records.map(|record| (record.name, record.peer)).collect();
    let (membership, _) = node.store.cluster()?.membership().await?;
    next.nodes.retain(|name, _| known.contains_key(name) && membership.keys.contains_key(name));
    // A machine that took another's place may have another address.
    next.nodes.iter_mut().for_each(|(name, replica)| replica.daemon = known[name]);
    if next.nodes.len() < wanted {
        let others = candidates(node, &next).await;
        next.nodes.extend(others.into_iter().take(wanted - next.nodes.len()));
    }
    if next != replicas && !next.nodes.is_empty() {
        tracing::info!(nodes = ?next.nodes.keys(), "the directory is to be on these nodes");
        write(etcd, &next, Expect::Revision(found.revision)).await?;
    }
    Ok(())
}

/// Has this node's member join the others.
async fn join(
    store: &Store,
    node_name: &str,
    etcd: &Etcd,
    replicas: &Replicas,
    there: &[etcd::Replica],
) -> anyhow::Result<()> {
    // What is left of an earlier member belongs to no etcd any more.
    store.etcd_member().delete()?;
    etcd.add_replica(node_name).await.context("the others don't let this node's member in yet")?;
    store.etcd_member().start(&replicas.daemons(), there)
}

/// Takes over the key of the cluster's authority, so that machines can still join when the node that made the cluster is gone.
async fn take_authority(node: &Node) -> anyhow::Result<()> {
    let folder = node.peers.trust.folder();
    let cluster = node.store.cluster()?;
    if Authority::load(folder)?.is_some() {
        return Ok(cluster.set_authority(true).await?);
    }
    for name in cluster.membership().await?.0.authorities {
        let Some(peer) = node.members.get(&name).map(|other| other.peer) else { continue };
        if let Ok(text) = node.peers.ask::<String>(peer, &PeerRequest::Authority).await {
            write_private(folder, authority::FILE, text.as_bytes())?;
            return Ok(cluster.set_authority(true).await?);
        }
    }
    bail!("none of the nodes that have it answers")
}

/// Forgets the key of the cluster's authority, unless this node alone has it.
async fn give_up_authority(node: &Node) -> anyhow::Result<()> {
    let cluster = node.store.cluster()?;
    let authorities = cluster.membership().await?.0.authorities;
    if authorities.contains(&node.name) && authorities.len() > 1 {
        cluster.set_authority(false).await?;
        std::fs::remove_file(node.peers.trust.folder().join(authority::FILE))?;
    }
    Ok(())
}

/// Takes the directory away from a node that is about to be expelled, if it keeps it.
///
/// # Errors
/// When the directory doesn't answer, or this node doesn't keep it.
pub async fn dismiss(store: &Store, name: &str) -> Result<(), ApiError> {
    let Some(Place::Etcd(etcd)) = store.backend().filter(|_| store.etcd_member().runs()) else {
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
        let message = format!("the directory can't be taken away from node {name}: {error:#}");
        ApiError::new(ErrorKind::Unavailable, message).hint("try again; `migd nodes` shows which nodes keep it")
    })
}

/// The file with the key of the cluster's authority, for a node that keeps the directory. That node could let anybody in already, by
/// what it writes there.
///
/// # Errors
/// When the node that asks is another, or this one doesn't have the file.
pub async fn authority(store: &Store, peers: &Peers, asker: Option<Subject>) -> Result<String, ApiError> {
    let found = store.client().get(REPLICAS).await.map_err(|error| store.report_error(error.into()))?;
    let replicas: Replicas = match found {
        Some(found) => decode(REPLICAS, &found.value).map_err(|error| store.report_error(error.into()))?,
        None => Replicas::default(),
    };
    if !asker.is_some_and(|asker| replicas.nodes.contains_key(&asker.node)) {
        return Err(ApiError::new(ErrorKind::Conflict, "only nodes with the directory get the authority's key"));
    }
    std::fs::read_to_string(peers.trust.folder().join(authority::FILE)).map_err(ApiError::internal)
}
