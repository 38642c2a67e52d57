//! `migd cluster takeover`: serves the store from this node's [backup](super::backup_keeper), without a restart.
//!
//! For the other nodes this is a [restore] like any other. The takeover is committed when
//! `cluster.json` names this node: a daemon that starts afterwards completes it, even if it has `--join`.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, Backup, ErrorKind, Event, StoreTakeover, unix_ms};
use cluster_addr::records::CLUSTER_KEY;
use cluster_addr::{ClusterStore, Embedded};
use daemon_cluster::replication::{migrate, restore};
use daemon_node::node::Node;
use daemon_node::node::cluster_file::{self, ClusterFile};
use daemon_node::peer::protocol::backup::StoreProbe;
use daemon_node::peer::request;
use daemon_node::store::census::Census;
use daemon_node::store::client::Backend;
use daemon_node::task::{self, boxed};
use identity::ca;
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use super::backup;
use super::backup_keeper::Kept;

/// How long another node may take to try the store.
const PROBE_TIMEOUT: Duration = Duration::from_secs(8);
/// How long to wait for the nodes that are up to register their jobs.
const CENSUS_TIMEOUT: Duration = Duration::from_secs(20);
const CENSUS_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Takes over the store, and waits until the nodes that are up have registered. `expected` is the node that the
/// operator believes to have served it.
///
/// # Errors
/// If the store isn't embedded, its node responds, or this node has no usable backup.
#[boxed]
pub async fn take_over(node: &Arc<Node>, expected: Option<String>) -> Result<StoreTakeover, ApiError> {
    static LOCK: Mutex<()> = Mutex::const_new(());
    let _alone = LOCK.lock().await;
    let own = &node.name;
    let refusal = |cause: String, remedy: String| {
        ApiError::new(ErrorKind::Conflict, format!("node {own} can't take over the cluster store: {cause}"))
            .hint(remedy)
    };
    let by_hand = || "restore a backup that was made by hand: migd cluster restore FILE".to_owned();
    let unusable = |error: anyhow::Error| refusal(format!("{error:#}"), by_hand());
    let Some(saved) = ClusterFile::read(node.paths.root()).map_err(unusable)? else {
        return Err(refusal("it has never joined a cluster".into(), by_hand()));
    };
    if saved.etcd.is_some() || matches!(node.store.backend(), Some(Backend::Etcd(_))) {
        let remedy = "if etcd has lost its quorum permanently, run `migd cluster backup FILE` on a node with a \
            replica, then: migd cluster restore FILE";
        return Err(refusal("the store is in etcd".into(), remedy.into()));
    }
    let server = node.store.server_address().unwrap_or(saved.directory);
    if server == node.peer {
        let lost = expected.as_deref().unwrap_or("NODE");
        return Err(refusal(
            "it serves the store already".into(),
            format!("to remove a lost node: migd node forget {lost}"),
        ));
    }
    let (ping, others) = tokio::join!(node.peers.request(server, request::Ping), ask_others(node, &saved, server));
    if let Ok(pong) = ping {
        let remedy = format!("if node {} must be replaced, stop its daemon first: systemctl stop migd", pong.node);
        return Err(refusal(format!("node {} serves it and still responds", pong.node), remedy));
    }
    let probes = || others.iter().filter_map(|(_, probe)| probe.as_ref());
    if let Some(witness) = probes().find(|probe| probe.responds) {
        let remedy = format!("check the network between node {own} and {server}: migd doctor");
        return Err(refusal(format!("node {} still reaches it", witness.node), remedy));
    }
    let kept = task::block(|| Kept::read(&node.paths)).map_err(unusable)?;
    let Some(kept) = kept.filter(|kept| kept.backup.cluster == saved.cluster) else {
        let keeper = probes().find(|probe| probe.has_backup).map(|probe| probe.node.clone());
        let known = || Some(node.store.backup_state()?.backup()?.0.to_owned()).filter(|keeper| keeper != own);
        let remedy = keeper.or_else(known).map_or_else(by_hand, |keeper| format!("run the command on node {keeper}"));
        return Err(refusal("it has no backup".into(), remedy));
    };
    let listed = node.members.filter_map(|it| (it.record.peer == server).then(|| it.record.name.clone())).pop();
    let former = listed.unwrap_or_else(|| kept.server.1.clone());
    if let Some(expected) = expected.filter(|expected| *expected != former) {
        let remedy = format!("if node {former} is permanently gone: migd cluster takeover --forget {former}");
        return Err(refusal(format!("it was on node {former}, not on node {expected}"), remedy));
    }
    let has_ca_key = kept.backup.authority.is_some() || node.peers.trust.dir().join(ca::FILE).exists();
    if node.peers.trust.credentials().is_some() && !has_ca_key {
        let remedy = format!("copy {} into {}, and repeat the command", ca::FILE, node.peers.trust.dir().display());
        return Err(refusal("its backup lacks the CA key".into(), remedy));
    }
    let state = node.store.backup_state().filter(|state| state.keeper.as_ref() == Some(own));
    let current_ms = state.and_then(|state| state.current_ms).unwrap_or(kept.requested_ms);
    let report = StoreTakeover { node: own.clone(), former, backup_age_ms: unix_ms().saturating_sub(current_ms) };

    serve(node, saved, &kept.backup).await.map_err(|error| {
        refusal(format!("{error:#}"), format!("remove that cause on node {own}, and repeat the command"))
    })?;
    tracing::warn!(former = report.former, backup_age_ms = report.backup_age_ms, "took over the cluster store");
    let event = Event::of_node("takeover", own).with("former", &report.former);
    node.events.emit(event.with("backup_age_ms", report.backup_age_ms));
    let awaited = others.iter().map(|(peer, _)| *peer).chain([node.peer]).collect();
    // A node that is late registers all the same, and until then no lost job is restarted.
    let _ = tokio::time::timeout(CENSUS_TIMEOUT, await_census(node, awaited)).await;
    Ok(report)
}

/// Responds to [`request::ProbeStore`].
#[boxed]
pub async fn probe(node: &Node) -> StoreProbe {
    let responds = node.store.client().get(CLUSTER_KEY).await.is_ok();
    StoreProbe { node: node.name.clone(), responds, has_backup: Kept::path(&node.paths).exists() }
}

/// The other nodes that are up and will register, with their views of the store if they can tell.
async fn ask_others(
    node: &Arc<Node>,
    saved: &ClusterFile,
    server: SocketAddr,
) -> Vec<(SocketAddr, Option<StoreProbe>)> {
    let listed = node.members.filter_map(|member| Some(member.record.peer));
    let peers: BTreeSet<_> = listed.into_iter().chain(saved.nodes.iter().copied()).collect();
    let mut asked = JoinSet::new();
    for peer in peers.into_iter().filter(|peer| ![node.peer, server].contains(peer)) {
        let node = Arc::clone(node);
        asked.spawn(async move {
            node.peers.features(peer).await.ok()?;
            Some((peer, node.peers.request_within(peer, request::ProbeStore, PROBE_TIMEOUT).await.ok()))
        });
    }
    asked.join_all().await.into_iter().flatten().collect()
}

async fn serve(node: &Arc<Node>, saved: ClusterFile, backup: &Backup) -> anyhow::Result<()> {
    let new = backup::prepare(node.paths.root(), backup).await?;
    node.store.etcd_member().delete()?;
    backup::activate(&node.paths, &new)?;
    let store = Arc::new(Embedded::open(&node.paths.store_file())?);
    let text = host::json::to_string_pretty(&ClusterFile { directory: node.peer, ..saved })?;
    host::durable::replace(&node.paths.root().join(cluster_file::FILE), text.as_bytes())?;
    // First, because the record delays the start of jobs until the nodes have registered theirs.
    restore::read_record_in(node, &*store).await?;
    node.store.location().change(Backend::Local(store));
    node.store.set_failure(None);
    migrate::after_change(node).await;
    node.jobs.request_sweep();
    Ok(())
}

async fn await_census(node: &Node, awaited: Vec<SocketAddr>) {
    let is_complete = |census: Census| census.absent.iter().all(|absent| !awaited.contains(&absent.peer));
    while !Census::read(&node.store).await.is_ok_and(is_complete) {
        tokio::time::sleep(CENSUS_POLL_INTERVAL).await;
    }
}
