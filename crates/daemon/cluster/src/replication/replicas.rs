//! Replicates the cluster store on several nodes, so that it survives the loss of any one.
//!
//! The store is then an etcd cluster with one member on each of those nodes, which the record [`REPLICAS`] lists. Every
//! node periodically reconciles itself with that record ([`reconcile`]): a listed node without a member joins, and an
//! unlisted node deletes its member. A new member is a learner, and counts for the quorum only once it has caught up.
//! etcd allows one learner at a time, so the voters remove a node that takes too long, and list another.
//!
//! The members have no ports or certificates: see [`daemon_node::store::etcd_member`]. Only the listed nodes can connect to them,
//! and these nodes also hold the CA key. Other nodes send their requests to them, which authorize the writes
//! ([`daemon_node::store::client`]).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use api::{ApiError, ErrorKind, unix_ms};
use cluster_addr::records::{decode, encode};
use cluster_addr::store::etcd::{self, Etcd, EtcdLocation};
use cluster_addr::store::{ClusterStore, Expect, Outcome, Revision, StoreError, Transaction, Versioned};
use daemon_node::node::Node;
use daemon_node::node::cluster_file::save_cluster_file;
use daemon_node::peer::{Peers, request};
use daemon_node::store::client::{Backend, Remote};
use daemon_node::store::etcd_member::{Daemons, Start};
use daemon_node::store::handle::Store;
use daemon_node::store::keys::REPLICAS;
use daemon_node::task::boxed;
use identity::Subject;
use identity::ca::{self, CertificateAuthority};
use identity::credentials::write_private;

use super::replica_plan::Replicas;
use super::{founding, migrate};

/// Interval between reconciliations.
const INTERVAL: Duration = Duration::from_secs(2);
/// The same on the nodes of a large cluster that have no replica, each of which reads the store for it.
const BYSTANDER_INTERVAL: Duration = Duration::from_secs(10);
/// How long a node may try to join before it loses its place in the list.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay before the trial of etcd is repeated on a machine that was too slow.
const TRIAL_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The nodes that keep others from joining, and since when this node has seen that.
#[derive(Default)]
struct Joining {
    /// The revision of the replica record. In another one, a node that has failed may be listed for a new attempt.
    revision: Revision,
    since: BTreeMap<String, Instant>,
}

impl Joining {
    /// The timers of the nodes whose turn it is in this revision of the record.
    fn continued<'a>(self, revision: Revision, names: impl Iterator<Item = &'a str>, now: Instant) -> Joining {
        let earlier = |name: &str| self.since.get(name).copied().filter(|_| self.revision == revision);
        Joining { revision, since: names.map(|name| (name.to_owned(), earlier(name).unwrap_or(now))).collect() }
    }

    fn is_late(&self, name: &str, now: Instant) -> bool {
        self.since.get(name).is_some_and(|since| now - *since > JOIN_TIMEOUT)
    }
}

/// Restarts this node's etcd member whenever it exits. Never returns. This must start before the node joins its
/// cluster, because joining needs a quorum.
#[boxed]
pub async fn supervise(node: Arc<Node>) -> ! {
    let member = node.store.etcd_member();
    member.remove_leftover_copy();
    loop {
        member.examine_program(node.store.wanted_replicas() > 1 || member.has_files()).await;
        if let Err(error) = member.restart_if_stopped() {
            tracing::warn!(error = format!("{error:#}"), "can't start this node's etcd member");
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Deletes the data of a member that was removed while this node was down or cut off. Never returns.
///
/// The other nodes refuse such a member, so etcd can't tell it. They also refuse the direct connections that this node
/// uses while its member runs. This must therefore start before the node joins its cluster, too.
#[boxed]
pub async fn watch_for_removal(node: Arc<Node>) -> ! {
    loop {
        tokio::time::sleep(INTERVAL).await;
        if node.store.is_unreachable()
            && node.store.etcd_member().has_data()
            && let Err(error) = delete_data_if_unlisted(&node).await
        {
            tracing::debug!(error = format!("{error:#}"), "can't check whether this node's replica was removed");
        }
    }
}

async fn delete_data_if_unlisted(node: &Node) -> anyhow::Result<()> {
    let Some(Backend::Etcd(etcd)) = node.store.backend() else { return Ok(()) };
    let Some(voters) = etcd.location().nodes() else { return Ok(()) };
    let Some(found) = read_from_others(node, voters).await? else { return Ok(()) };
    if !decode::<Replicas>(REPLICAS, &found.value)?.nodes.contains_key(&node.name) {
        tracing::info!("this node's store replica was removed");
        // The remaining files make `maintain` delete the CA key.
        node.store.etcd_member().delete_data()?;
    }
    Ok(())
}

/// Reads the replica record through the daemons of the other `voters`, or of their successors. Unlike their members,
/// the daemons also respond to a node that is no longer listed.
async fn read_from_others(node: &Node, voters: Vec<SocketAddr>) -> Result<Option<Versioned>, StoreError> {
    let read = |mut daemons: Vec<SocketAddr>| async move {
        daemons.retain(|daemon| *daemon != node.peer);
        Remote::new(daemons, true, &node.peers).get(REPLICAS).await
    };
    match read(voters).await {
        Err(StoreError::Moved(to)) => match to.parse::<EtcdLocation>().ok().and_then(|to| to.nodes()) {
            Some(successors) => read(successors).await,
            None => Err(StoreError::Moved(to)),
        },
        other => other,
    }
}

/// Maintains the configured number of replicas.
#[boxed]
pub async fn reconcile(node: Arc<Node>) -> ! {
    let wanted = node.store.wanted_replicas();
    let (mut joining, mut last_shortage) = (Joining::default(), None);
    loop {
        let has_part = matches!(node.store.backend(), Some(Backend::Local(_))) || node.store.etcd_member().has_files();
        tokio::time::sleep(if node.members.is_large() && !has_part { BYSTANDER_INTERVAL } else { INTERVAL }).await;
        let kept = match node.store.backend() {
            Some(Backend::Local(_)) if wanted > 1 => founding::migrate_to_etcd(&node, wanted).await,
            Some(Backend::Etcd(etcd)) if etcd.location().nodes().is_some() => {
                maintain(&node, &etcd, &mut joining, &mut last_shortage).await
            }
            Some(Backend::Remote(_)) => founding::delete_unused(&node).await,
            _ => Ok(()),
        };
        let is_slow = kept.as_ref().is_err_and(|error| error.is::<founding::TooSlow>());
        let reason = kept.err().map(|error| format!("{error:#}"));
        if node.store.etcd_member().set_problem(reason.clone())
            && let Some(reason) = reason
        {
            tracing::info!(reason, "the cluster store doesn't have the configured number of replicas yet");
        }
        if is_slow {
            tokio::time::sleep(TRIAL_RETRY_DELAY).await;
        }
    }
}

async fn write(store: &Etcd, replicas: &Replicas, expect: Expect) -> anyhow::Result<()> {
    let transaction = Transaction::default().expect(REPLICAS, expect).put(REPLICAS, encode(replicas));
    match store.transact(&transaction).await? {
        Outcome::Done(_) => Ok(()),
        Outcome::Conflict { .. } => bail!("another node has just changed the list of replicas"),
    }
}

/// Reconciles this node's member with the replica record, and the record with the cluster's nodes.
async fn maintain(
    node: &Arc<Node>,
    etcd: &Arc<Etcd>,
    joining: &mut Joining,
    last_shortage: &mut Option<usize>,
) -> anyhow::Result<()> {
    // The timers continue only through reconciliations that reach the store.
    let was_joining = std::mem::take(joining);
    let voters = etcd.location().nodes().unwrap_or_default();
    let is_voter = voters.contains(&node.peer);
    let found = match is_voter {
        true => node.store.client().get(REPLICAS).await?,
        false => read_from_others(node, voters).await?,
    };
    let Some(found) = found else {
        // The store was migrated to its first member, whose node has not written the record yet.
        let first = Replicas::of(&node.name, node.peer);
        if first.location() == *etcd.location() {
            migrate::finish(etcd).await?;
            write(etcd, &first, Expect::Absent).await?;
        }
        return Ok(());
    };
    let replicas: Replicas = decode(REPLICAS, &found.value)?;
    if replicas.location() != *etcd.location() {
        node.store.location().set(Backend::Etcd(Arc::new(node.store.connect_etcd(replicas.location()).await?)));
        save_cluster_file(node, &node.store.cluster()?.record())?;
    }
    if !replicas.nodes.contains_key(&node.name) {
        if node.store.etcd_member().has_files() {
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
            node.store.etcd_member().start(&replicas.daemons(), Start::Join(&there))?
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
    next.failed.retain(|name, _| known.contains_key(name));
    let now = Instant::now();
    if is_voter {
        let others = next_to_join(&next, &there).into_iter().filter(|name| *name != node.name);
        *joining = was_joining.continued(found.revision, others, now);
    }
    let is_late = |name: &String| joining.is_late(name, now);
    let wanted = node.store.wanted_replicas();
    if next.nodes.len() < wanted || next.nodes.keys().any(is_late) {
        let mut candidates = founding::candidates(node).await;
        for late in candidates.iter().filter(|candidate| is_late(&candidate.name)) {
            tracing::warn!(node = late.name, reason = late.complaint(), "the node failed to join the store's replicas");
            next.fail(late, unix_ms());
        }
        // A node with the CA key needs a replica to admit machines.
        candidates.sort_by_key(|candidate| !membership.authorities.contains(&candidate.name));
        next.fill(&candidates, wanted, unix_ms());
    }
    let shortage = Some(next.nodes.len()).filter(|listed| *listed < wanted);
    if std::mem::replace(last_shortage, shortage) != shortage && shortage.is_some() {
        tracing::warn!(replicas = shortage, wanted, "the cluster store has too few replicas; `migd doctor` says why");
    }
    if next != replicas && !next.nodes.is_empty() {
        tracing::info!(nodes = ?next.nodes.keys(), "updating the list of store replicas");
        write(etcd, &next, Expect::Revision(found.revision)).await?;
    }
    Ok(())
}

/// The listed nodes whose turn it is to become voters: the learner or, if there is none, those without a member.
fn next_to_join<'a>(replicas: &'a Replicas, there: &[etcd::Replica]) -> Vec<&'a str> {
    let votes = |name: &str| there.iter().find(|replica| replica.node == name).map(|replica| replica.votes);
    let turn = there.iter().any(|replica| !replica.votes).then_some(false);
    replicas.nodes.keys().map(String::as_str).filter(|name| votes(name) == turn).collect()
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
    store.etcd_member().start(&replicas.daemons(), Start::Join(there))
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
        if let Ok(text) = node.peers.request(peer, request::CaKey).await {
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
#[boxed]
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

/// Takes the next step in moving this node's replica to one of the `targets`.
///
/// # Errors
/// If none of them fits, or the store is unreachable.
#[boxed]
pub async fn hand_over(node: &Arc<Node>, targets: Vec<String>) -> Result<(), ApiError> {
    let Some(Backend::Etcd(etcd)) = node.store.backend() else { return Ok(()) };
    let step = async {
        let Some(found) = etcd.get(REPLICAS).await? else { return Ok(()) };
        let replicas: Replicas = decode(REPLICAS, &found.value)?;
        let candidates = founding::candidates(node).await;
        let next = replicas.without(&node.name, &targets, &candidates, node.store.wanted_replicas(), unix_ms());
        let next = next.context("no other node can take it")?;
        if next == replicas { Ok(()) } else { write(&etcd, &next, Expect::Revision(found.revision)).await }
    };
    step.await.map_err(|error| {
        ApiError::new(ErrorKind::Conflict, format!("can't move the store replica of node {}: {error:#}", node.name))
    })
}

/// The CA key file, for a node that holds a replica. This grants no new privilege: such a node can already admit any
/// key by writing to the store.
///
/// # Errors
/// If the requester holds no replica, or this node doesn't have the file.
#[boxed]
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_is_listed_again_gets_the_whole_timeout() {
        let began = Instant::now();
        let later = began + 2 * JOIN_TIMEOUT;
        let first = || Joining::default().continued(7, ["b"].into_iter(), began);
        assert!(first().continued(7, ["b"].into_iter(), later).is_late("b", later));
        assert!(!first().continued(9, ["b"].into_iter(), later).is_late("b", later));
    }
}
