//! Joins a cluster: creates one, joins an existing one, or returns to the one joined before.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use cluster_addr::records::CLUSTER_KEY;
use cluster_addr::store::etcd::{Etcd, EtcdLocation};
use cluster_addr::{
    Cluster, ClusterError, ClusterRecord, ClusterStore, Embedded, JobId, JobRecord, NodeRecord, StoreError,
};
use daemon_cluster::network::gateway;
use daemon_cluster::pki::renew;
use daemon_cluster::replication::migrate::{finish, refuse_unfinished};
use daemon_cluster::replication::{replicas, restore};
use daemon_jobs::recovery::reassigned_addresses;
use daemon_node::ids::random;
use daemon_node::machine::{self, RunningShim};
use daemon_node::node::Node;
use daemon_node::node::cluster_file::{BOOTSTRAP_FILE, ClusterFile, FILE, save_cluster_file};
use daemon_node::peer::protocol::Welcome;
use daemon_node::peer::{PeerError, request};
use daemon_node::store::client::Backend;
use daemon_node::store::handle::Store;
use daemon_node::task::Backoff;
use daemon_node::topology::Reach;
use daemon_node::{state_dir, systemd};
use host::paths::StatePaths;
use host::text::ShellWord;
use ipnet::{IpNet, Ipv6Net};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::context::MembershipContext;
use super::{foreign_jobs, key_sync};

/// IPv4 prefix of a new cluster if `--prefix` names none.
const DEFAULT_PREFIX: &str = "10.77.0.0/16";
/// How long a node that has never been in a cluster tries to join one.
const FIRST_JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// First pause between attempts; it doubles each time.
const RETRY: Duration = Duration::from_millis(200);
/// Longest pause between attempts.
const RETRY_MAX: Duration = Duration::from_secs(5);

/// How this node joins its cluster.
#[derive(Debug, Clone)]
pub enum JoinMode {
    /// Create the cluster, or continue to serve its store.
    Create {
        /// The prefixes of `--prefix`; empty for the defaults.
        prefixes: Vec<IpNet>,
    },
    /// Join the cluster of the node at this address.
    Join(SocketAddr),
}

/// Joins the cluster, and returns once this node is a member. `etcd` is the value of `--store`.
///
/// # Errors
/// If the cluster refuses this node, or a node that has never been in a cluster finds none.
pub async fn join(node: &Arc<MembershipContext>, mode: JoinMode, etcd: Option<EtcdLocation>) -> anyhow::Result<()> {
    let saved = ClusterFile::read(node.paths.root())?;
    if let Some(saved) = &saved {
        node.peers.set_cluster(&saved.cluster);
        node.store.last_restore().set(saved.restored.clone(), None);
    }
    node.tasks.spawn_loop("etcd member", replicas::supervise(Arc::clone(node)));
    node.tasks.spawn_loop("replica removal", replicas::watch_for_removal(Arc::clone(node)));
    let replicated = saved.as_ref().and_then(|saved| saved.etcd.as_ref()?.nodes());
    let has_taken_over = saved.as_ref().is_some_and(|saved| saved.directory == node.peer && saved.etcd.is_none())
        && node.paths.store_file().exists();
    let mode = match mode {
        JoinMode::Join(_) if has_taken_over => JoinMode::Create { prefixes: Vec::new() },
        mode => mode,
    };
    let cluster = match mode {
        // All replicas may be starting at once, and the store is unavailable until they have a quorum.
        JoinMode::Create { .. } if replicated.is_some() => {
            let place = saved.as_ref().and_then(|saved| saved.etcd.clone());
            join_until(node, node.peer, saved.as_ref(), place.as_ref()).await?
        }
        JoinMode::Create { prefixes } => 'create: {
            if let Some(known) = &saved
                && let Some(at) = restore::find_restored_store(node, known).await?
            {
                break 'create join_until(node, at, saved.as_ref(), None).await?;
            }
            if let Some(saved) = &saved
                && !node.paths.store_file().exists()
                && etcd.is_none()
                && saved.etcd.is_none()
            {
                bail!(missing_store_error(saved, node));
            }
            let etcd = etcd.or_else(|| saved.as_ref().and_then(|known| known.etcd.clone()));
            match &saved {
                Some(saved) if etcd.is_none() => {
                    let backend = until_store_responds(node, || open_store(&node.store, &node.paths, None)).await?;
                    node.store.location().set(backend);
                    until_store_responds(node, || create(node, &prefixes, Some(saved))).await?
                }
                _ => {
                    node.store.location().set(open_store(&node.store, &node.paths, etcd).await?);
                    create(node, &prefixes, saved.as_ref()).await?
                }
            }
        }
        JoinMode::Join(through) => join_until(node, through, saved.as_ref(), etcd.as_ref()).await?,
    };
    let id = cluster.record().id;
    if let Some(credentials) = node.peers.trust.credentials().filter(|credentials| credentials.cluster() != id) {
        bail!(
            "this node's certificate is for cluster {}, but the store belongs to cluster {id}",
            credentials.cluster()
        );
    }
    let is_restored = until_store_responds(node, || restore::read_record(node)).await?;
    until_store_responds(node, || key_sync::register(node, &cluster, is_restored)).await?;
    let (records, _) = until_store_responds(node, || cluster.jobs()).await?;
    if saved.is_none() {
        refuse_orphans(node, &records).await?;
    }
    match save_cluster_file(node, &cluster.record()) {
        // The former file still leads to the cluster, and the heartbeat tries again.
        Err(error) if saved.is_some() => tracing::warn!(%error, "can't update {FILE}"),
        written => written.with_context(|| format!("can't write {FILE} in {}", node.paths.root().display()))?,
    }
    // Remove the bootstrap file, so that the daemon doesn't create a second cluster if the rest of its state is lost.
    let _ = std::fs::remove_file(node.paths.root().join(BOOTSTRAP_FILE));
    state_dir::reserve_space(&node.paths);
    node.job_cache.replace_all(&records);
    until_store_responds(node, || clear_boot_drain_mark(node, &cluster)).await?;
    let nodes = until_store_responds(node, || cluster.marked_nodes()).await?;
    tracing::info!(cluster = id, prefixes = cluster.record().format_prefixes(), place = ?node.store.backend(), "joined");
    node.store.set_cluster(cluster);
    // After `set_cluster`: a client that sees the node list may start jobs on this node at once.
    node.members.replace_all(nodes);
    // Save again, now with the other nodes' addresses.
    drop(save_cluster_file(node, &node.store.cluster()?.record()));
    node.store.set_failure(None);
    Ok(())
}

/// Whether the store that `--create` would use holds a cluster already.
///
/// # Errors
/// If the store can't be read.
pub async fn has_cluster(paths: &StatePaths, etcd: Option<&EtcdLocation>) -> anyhow::Result<bool> {
    let path = paths.store_file();
    let found = match etcd {
        _ if path.exists() => {
            let store =
                Embedded::open(&path).with_context(|| format!("can't open the cluster store {}", path.display()))?;
            store.get(CLUSTER_KEY).await
        }
        Some(etcd) if etcd.nodes().is_none() => Etcd::connect(etcd.clone()).await?.get(CLUSTER_KEY).await,
        // Only an existing cluster has replicas.
        replicated => return Ok(replicated.is_some()),
    };
    match found {
        Err(StoreError::Moved(_)) => Ok(true),
        found => Ok(found?.is_some()),
    }
}

/// Repeats a step of the join while the store is unavailable. The daemon serves its jobs meanwhile.
async fn until_store_responds<T, E: Into<anyhow::Error>, F: Future<Output = Result<T, E>>>(
    node: &Node,
    step: impl Fn() -> F,
) -> anyhow::Result<T> {
    let (began, mut backoff) = (Instant::now(), Backoff::default());
    loop {
        match step().await.map_err(Into::into) {
            Err(error) if is_outage(&error) => node.store.set_failure(Some(format!("{error:#}"))),
            result => return result,
        }
        if began.elapsed() > FIRST_JOIN_TIMEOUT {
            systemd::ready();
        }
        backoff.wait().await;
    }
}

/// Whether the store didn't respond, or its disk is full.
fn is_outage(error: &anyhow::Error) -> bool {
    let cause = match error.downcast_ref() {
        Some(ClusterError::Directory(cause)) => Some(cause),
        _ => error.downcast_ref(),
    };
    match cause {
        Some(StoreError::Unreachable(_) | StoreError::Unknown(_)) => true,
        // The cause may come from another node, and is only text.
        Some(StoreError::Storage(cause)) => cause.contains("(os error 28)"),
        _ => false,
    }
}

/// Removes a drain mark that was set only until the next boot, if the machine has rebooted since.
async fn clear_boot_drain_mark(node: &Node, cluster: &Cluster) -> anyhow::Result<()> {
    let boot = cluster.drain_mark(&node.name).await?.and_then(|mark| mark.until_boot);
    if boot.is_some() && boot != machine::boot_id() {
        cluster.set_drain_mark(&node.name, None).await?;
        tracing::info!("the machine has rebooted; this node is no longer drained");
        node.events.emit(api::Event::of_node("undrain", &node.name));
    }
    Ok(())
}

fn own_record(node: &Node) -> NodeRecord {
    NodeRecord { name: node.name.clone(), peer: node.peer, hops: node.hops.clone() }
}

/// Opens the store for a daemon that creates or has created the cluster.
async fn open_store(store: &Store, paths: &StatePaths, etcd: Option<EtcdLocation>) -> anyhow::Result<Backend> {
    let path = paths.store_file();
    // The embedded store's file takes precedence, because it records whether the store was migrated to etcd.
    if path.exists() || etcd.is_none() {
        let backend = Embedded::open(&path).map_err(anyhow::Error::from).map_err(|error| {
            let remedy = match is_outage(&error) {
                true => "free some space on its disk",
                false => "restore a complete copy of the file and start again",
            };
            let path = path.display();
            error.context(format!("can't open the cluster store {path}; running jobs are not affected: {remedy}"))
        })?;
        let Some(to) = backend.moved() else {
            if let Some(etcd) = etcd {
                bail!(
                    "this node serves the embedded cluster store; to switch to etcd: migd cluster migrate-store {}",
                    ShellWord(etcd.to_string())
                );
            }
            return Ok(Backend::Local(Arc::new(backend)));
        };
        let to = to.parse().map_err(|error: String| anyhow::anyhow!(error))?;
        let etcd = store.connect_etcd(to).await?;
        // An etcd that was founded on another node admits only its replicas, and that node removes the mark.
        if etcd.location().nodes().is_none() || store.etcd_member().has_data() {
            finish(&etcd).await?;
        }
        return Ok(Backend::Etcd(Arc::new(etcd)));
    }
    let Some(etcd) = etcd else { bail!("there is no cluster store") };
    Ok(Backend::Etcd(Arc::new(store.connect_etcd(etcd).await?)))
}

/// The error for a node that is started with --create and already belongs to a cluster, but has no store.
fn missing_store_error(saved: &ClusterFile, node: &MembershipContext) -> String {
    let ClusterFile { cluster, directory, etcd, .. } = saved;
    if let Some(etcd) = etcd {
        format!(
            "the etcd {etcd} holds no records of cluster {cluster}, to which this node belongs; for a new cluster use an empty --state"
        )
    } else if *directory == node.peer {
        let path = node.paths.store_file();
        format!(
            "this node served the store of cluster {cluster}, but {} is missing or empty: restore a copy of \
             the file; without one the cluster is lost, and every node needs an empty --state for a new one",
            path.display()
        )
    } else {
        format!(
            "this node belongs to cluster {cluster}, so it can't create a new one; use --join {directory}, or an empty --state"
        )
    }
}

async fn create(
    node: &Arc<MembershipContext>,
    prefixes: &[IpNet],
    saved: Option<&ClusterFile>,
) -> anyhow::Result<Cluster> {
    let backend = node.store.client();
    refuse_unfinished(backend.as_ref()).await?;
    let exists = refuse_other(backend.as_ref(), saved).await?;
    if !exists && let Some(saved) = saved {
        bail!(missing_store_error(saved, node));
    }
    if !exists {
        refuse_orphans(node, &[]).await?;
    }
    if exists && prefixes.is_empty() {
        return Ok(Cluster::open(backend, own_record(node)).await?);
    }
    let mut bytes = [0; 8];
    random(&mut bytes)?;
    let id = match node.peers.trust.credentials() {
        Some(credentials) => credentials.cluster().to_owned(),
        None => format!("{:016x}", u64::from_be_bytes(bytes)),
    };
    let mut prefixes = prefixes.to_vec();
    if !exists && !prefixes.iter().any(|net| net.addr().is_ipv4()) {
        prefixes.push(DEFAULT_PREFIX.parse()?);
    }
    if !exists && !prefixes.iter().any(|net| net.addr().is_ipv6()) {
        prefixes.push(local_prefix(bytes));
    }
    // The settings come first, so that a crash can't leave a new cluster with those of an earlier release.
    if !exists {
        gateway::records::initialize(&*node.store.client(), node.network.reach() != Reach::Routed).await?;
    }
    Ok(Cluster::create(backend, id, &prefixes, own_record(node)).await?)
}

/// A prefix of unique local addresses (RFC 4193 section 3.1): 40 random bits after fd00::/8, and subnet 0.
fn local_prefix(random: [u8; 8]) -> IpNet {
    let mut octets = [0; 16];
    octets[0] = 0xfd;
    octets[1..6].copy_from_slice(&random[..5]);
    IpNet::V6(Ipv6Net::new_assert(octets.into(), 64))
}

/// Joins through another node, unless this one takes over the store first.
async fn join_until(
    node: &Arc<MembershipContext>,
    through: SocketAddr,
    saved: Option<&ClusterFile>,
    etcd: Option<&EtcdLocation>,
) -> anyhow::Result<Cluster> {
    tokio::select! {
        joined = retry_join(node, through, saved, etcd) => joined,
        () = node.store.location().wait_until_local() => create(node, &[], saved).await,
    }
}

async fn retry_join(
    node: &Arc<Node>,
    mut through: SocketAddr,
    saved: Option<&ClusterFile>,
    mut etcd: Option<&EtcdLocation>,
) -> anyhow::Result<Cluster> {
    let began = Instant::now();
    let mut pause = RETRY;
    let mut reported = false;
    loop {
        let failure = match join_once(node, through, saved, etcd).await {
            Ok(cluster) => return Ok(cluster),
            Err(failure) => failure,
        };
        let error = match failure {
            Failure::Final(error) => return Err(error),
            Failure::Transient(error) => error,
        };
        node.store.set_failure(Some(format!("{error:#}")));
        if let Some(saved) = saved {
            let others = std::iter::once(through).chain(saved.nodes.iter().copied());
            let others = others.filter(|peer| *peer != node.peer).collect();
            reassigned_addresses::query_peers(node, others).await;
            // An etcd that has lost its quorum permanently is replaced by a restored store.
            if etcd.is_some_and(|etcd| etcd.nodes().is_some())
                && let Some(at) = restore::find_restored_store(node, saved).await?
            {
                (through, etcd) = (at, None);
            }
        }
        if saved.is_none() && began.elapsed() > FIRST_JOIN_TIMEOUT {
            return Err(error.context(format!("no cluster at {through}; is its daemon running?")));
        }
        if !reported && began.elapsed() > FIRST_JOIN_TIMEOUT {
            // This node knows its cluster and serves its jobs, so systemd must not time it out because another node is
            // down.
            systemd::ready();
            reported = true;
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(RETRY_MAX);
    }
}

enum Failure {
    Final(anyhow::Error),
    Transient(anyhow::Error),
}

async fn join_once(
    node: &Arc<Node>,
    through: SocketAddr,
    saved: Option<&ClusterFile>,
    etcd: Option<&EtcdLocation>,
) -> Result<Cluster, Failure> {
    let transient = |error: anyhow::Error| Failure::Transient(error);
    let mut known: Vec<_> = std::iter::once(through).chain(saved.map(|saved| saved.directory)).collect();
    known.extend(saved.iter().flat_map(|saved| &saved.nodes).filter(|peer| ![through, node.peer].contains(peer)));
    renew::renew_invalid(&node.peers, &known).await.map_err(transient)?;
    let (server, etcd) = match (node.peers.connect(through).await, saved) {
        _ if etcd.is_some() => (None, etcd.cloned()),
        (Ok(connection), _) => (connection.welcome.directory, connection.welcome.etcd),
        // For example, the store's node was reinstalled with a new cluster. Keep retrying: local jobs need their
        // daemon.
        (Err(error), Some(_)) if foreign_jobs::is_refusal(&error) && node.jobs.any_runs() => {
            foreign_jobs::report(node, through).await;
            return Err(Failure::Transient(error.into()));
        }
        (Err(PeerError::Api(error)), _) => return Err(Failure::Final(error.into())),
        (Err(PeerError::Outdated(refusal)), None) => return Err(Failure::Final(refusal.into())),
        // The node that --join names may be down while others are up.
        (Err(_), Some(saved)) => match find_store(node, saved).await {
            Some(found) => found,
            None => (Some(saved.directory), saved.etcd.clone()),
        },
        (Err(error), None) => return Err(Failure::Transient(error.into())),
    };
    node.store.location().set_unless_local(match (server, etcd) {
        (_, Some(etcd)) => {
            let etcd = node.store.connect_etcd(etcd).await.map_err(|error| Failure::Final(error.into()))?;
            Backend::Etcd(Arc::new(etcd))
        }
        (Some(server), None) => Backend::Remote(server),
        (None, None) => {
            return Err(transient(anyhow::anyhow!("the node at {through} has not joined a cluster itself yet")));
        }
    });
    let directory = node.store.client();
    refuse_unfinished(directory.as_ref()).await.map_err(transient)?;
    refuse_other(directory.as_ref(), saved).await.map_err(transient)?;
    refuse_duplicate_name(node, directory.as_ref()).await?;
    let cluster = Cluster::open(directory, own_record(node)).await.map_err(|error| match error {
        ClusterError::BadName(_) => Failure::Final(error.into()),
        error => transient(error.into()),
    })?;
    Ok(cluster)
}

/// Asks all previously known nodes where the store is, and returns the first response.
async fn find_store(node: &Arc<Node>, saved: &ClusterFile) -> Option<(Option<SocketAddr>, Option<EtcdLocation>)> {
    let mut asked = JoinSet::new();
    for peer in saved.nodes.iter().copied().filter(|peer| *peer != node.peer) {
        let node = Arc::clone(node);
        asked.spawn(async move { node.peers.connect(peer).await.ok().map(|connection| connection.welcome) });
    }
    while let Some(response) = asked.join_next().await {
        if let Ok(Some(Welcome { cluster: Some(_), directory, etcd, .. })) = response {
            return Some((directory, etcd));
        }
    }
    None
}

/// Refuses a store that belongs to a different cluster, such as an etcd that was emptied and reused. Returns whether
/// the store holds a cluster at all.
async fn refuse_other(directory: &dyn ClusterStore, saved: Option<&ClusterFile>) -> anyhow::Result<bool> {
    let Some(found) = directory.get(CLUSTER_KEY).await? else { return Ok(false) };
    let there: ClusterRecord = cluster_addr::records::decode(CLUSTER_KEY, &found.value)?;
    match saved {
        Some(saved) if saved.cluster != there.id => bail!(
            "the store belongs to cluster {}, but this node belongs to cluster {}; to join another cluster, \
             kill this node's jobs and start its daemon with an empty state directory",
            there.id,
            saved.cluster
        ),
        _ => Ok(true),
    }
}

/// Refuses to join while another node with this name responds, because that node would lose its jobs to this one.
async fn refuse_duplicate_name(node: &Arc<Node>, directory: &dyn ClusterStore) -> Result<(), Failure> {
    let key = cluster_addr::records::node_key(&node.name);
    let found = directory.get(&key).await.map_err(|error| Failure::Transient(error.into()))?;
    let Some(found) = found else { return Ok(()) };
    let record: NodeRecord = match cluster_addr::records::decode(&key, &found.value) {
        Ok(record) => record,
        Err(error) => return Err(Failure::Final(error.into())),
    };
    if record.peer == node.peer {
        return Ok(());
    }
    match node.peers.request(record.peer, request::Ping).await {
        Ok(pong) if pong.node == node.name => Err(Failure::Final(anyhow::anyhow!(
            "the cluster already has a running node {} at {}; choose another --name",
            node.name,
            record.peer
        ))),
        _ => Ok(()),
    }
}

/// Refuses to start if jobs from an emptied state directory are still running and the cluster doesn't know them: it
/// could assign their addresses to other jobs.
async fn refuse_orphans(node: &Node, records: &[JobRecord]) -> anyhow::Result<()> {
    /// How long a shim may outlive the removal of its job.
    const EXIT_TIME: Duration = Duration::from_secs(1);
    let known = |job: JobId| node.jobs.is_here(job) || records.iter().any(|record| record.id == job);
    let is_ours = |shim: &RunningShim| shim.directory.starts_with(node.paths.jobs()) && !known(shim.job);
    if node.machine.shims().iter().any(is_ours) {
        tokio::time::sleep(EXIT_TIME).await;
    }
    let processes: Vec<_> =
        node.machine.shims().into_iter().filter(is_ours).map(|shim| shim.process.to_string()).collect();
    if processes.is_empty() {
        return Ok(());
    }
    bail!(
        "jobs of another cluster are still running on this machine, although the state directory {} doesn't \
         list them. This cluster could assign their addresses to other jobs: kill them first (kill {})",
        node.paths.root().display(),
        processes.join(" ")
    )
}
