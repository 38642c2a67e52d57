//! The state that all parts of a daemon share.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use api::{ApiError, CpuBaseline, DirectoryHealth, ErrorKind, Finding, NodeAddress, Prevented, StatePaths};
use cluster_addr::directory::Directory;
use cluster_addr::records::IN_FILE;
use cluster_addr::{Cluster, ClusterError, DirectoryError, Etcd, JobRecord, MarkedNode, NodeRecord};
use ipnet::IpNet;

use crate::jobs::registry::Registry;
use crate::machine::Machine;
use crate::migration::waiting_clients::WaitingClients;
use crate::network::topology::{NodeLinks, Reach, Ways};
use crate::peer::{Peers, Trust};
use crate::storage::transfers::Transfers;
use crate::store::client::{Current, Location, Place};
use crate::store::etcd_member::EtcdMember;
use crate::store::restore_record;
use crate::{doctor, systemd};

/// Pause between heartbeats.
pub const INTERVAL: Duration = Duration::from_secs(2);
/// How long a node may take to answer a heartbeat.
pub const LIMIT: Duration = Duration::from_millis(1500);

/// This node's daemon.
pub struct Node {
    /// The node's name.
    pub name: String,
    /// Where other daemons reach this one.
    pub peer: SocketAddr,
    /// Further addresses of this node, of the family that `peer` is not of.
    pub hops: Vec<IpAddr>,
    /// The state directory.
    pub paths: StatePaths,
    /// Devices on which jobs' addresses are announced.
    pub uplinks: Vec<String>,
    /// The processor that jobs which start here are to be content with.
    pub cpu_baseline: Option<CpuBaseline>,
    /// How packets reach the jobs of other nodes.
    pub reach: Reach,
    /// On how many nodes the directory is to be.
    pub replicas: usize,
    /// The machine.
    pub machine: Arc<dyn Machine>,
    /// Other daemons.
    pub peers: Arc<Peers>,
    /// The jobs of this node.
    pub jobs: Registry,
    /// Where the directory is.
    pub location: Arc<Location>,
    /// What this node itself keeps of a directory that is on several nodes.
    pub etcd_member: Arc<EtcdMember>,
    /// The last time the directory was restored from a copy.
    pub restored: restore_record::Known,
    cluster: OnceLock<Cluster>,
    network: Mutex<()>,
    view: Mutex<View>,
    /// Offers of jobs that are being answered.
    arrivals: AtomicUsize,
    /// Clients that wait for a job, to put it into a file.
    pub files: WaitingClients,
    /// The node's files and its copies of volumes.
    pub storage: Arc<volumes::Storage>,
    /// Transfers of files from this node.
    pub transfers: Transfers,
}

/// An offer of a job that is being answered; see [`Node::note_arrival`].
pub struct Arrival<'a>(&'a Node);

impl Drop for Arrival<'_> {
    fn drop(&mut self) {
        self.0.arrivals.fetch_sub(1, Ordering::SeqCst);
    }
}

/// The cluster as last seen. Used to find jobs and nodes while the directory does not answer, never for decisions.
#[derive(Debug, Default)]
struct View {
    jobs: BTreeMap<String, JobRecord>,
    nodes: BTreeMap<String, Member>,
    /// Why the directory did not answer the last time it was asked.
    directory_failure: Option<String>,
    /// Addresses that jobs of another cluster have.
    foreign: BTreeSet<IpAddr>,
    /// The networks of the link on which clients and routers find the cluster's addresses.
    entry: Vec<IpNet>,
    /// The ways to the other nodes.
    ways: Arc<Ways>,
}

/// A node of the cluster as last seen from here.
#[derive(Debug, Clone)]
pub struct Member {
    /// As in the directory.
    pub record: NodeRecord,
    /// Whether it is marked as drained.
    pub drained: bool,
    /// When it last answered.
    pub heard: Option<Instant>,
    /// The links that it said it is on.
    pub links: Option<NodeLinks>,
    /// The MTU of the path there, once it is known.
    pub path_mtu: Option<u32>,
}

impl Member {
    /// Whether the node answered one of the last heartbeats.
    pub fn is_alive(&self) -> bool {
        self.heard.is_some_and(|heard| heard.elapsed() < INTERVAL + LIMIT * 2)
    }
}

impl Node {
    /// A daemon that has not joined yet.
    pub fn new(
        name: String,
        peer: SocketAddr,
        hops: Vec<IpAddr>,
        paths: StatePaths,
        uplinks: Vec<String>,
        machine: Arc<dyn Machine>,
        trust: Trust,
    ) -> Self {
        let peers = Arc::new(Peers::new(&name, trust));
        let etcd_member = Arc::new(EtcdMember::new(&name, peer, paths.replica(), Arc::clone(&peers)));
        let storage = volumes::Storage::new(&name, std::path::Path::new("/"), &paths.volumes());
        Self {
            name,
            peer,
            hops,
            paths,
            uplinks,
            cpu_baseline: None,
            reach: Reach::Auto,
            replicas: 1,
            machine,
            peers,
            jobs: Registry::default(),
            location: Arc::default(),
            etcd_member,
            restored: restore_record::Known::default(),
            cluster: OnceLock::new(),
            network: Mutex::default(),
            view: Mutex::default(),
            arrivals: AtomicUsize::new(0),
            files: WaitingClients::default(),
            storage,
            transfers: Transfers::default(),
        }
    }

    /// Counts a job that may be about to arrive, until the returned value is dropped. Must be called before
    /// [`Node::refuse_if_drained`]: so whoever has marked the node sees either the arrival or its refusal.
    pub fn note_arrival(&self) -> Arrival<'_> {
        self.arrivals.fetch_add(1, Ordering::SeqCst);
        Arrival(self)
    }

    /// Number of jobs that may be about to arrive.
    pub fn arrivals(&self) -> usize {
        self.arrivals.load(Ordering::SeqCst)
    }

    /// Asks the directory whether this node may take jobs.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`] when the node is drained, or an error of the directory.
    pub async fn refuse_if_drained(&self) -> Result<(), ApiError> {
        let mark = self.cluster()?.drain_mark(&self.name).await.map_err(|error| self.explain(error))?;
        self.learn_mark(&self.name, mark.is_some());
        if mark.is_none() {
            return Ok(());
        }
        let message = format!("node {} is drained and takes no jobs", self.name);
        let hint = format!("use another node, or let this one take jobs again: migd undrain {}", self.name);
        Err(ApiError::new(ErrorKind::Conflict, message).hint(hint))
    }

    /// Refuses what a fault of this machine makes impossible anyway, in the words of `migd doctor`.
    ///
    /// # Errors
    /// The fault, with its remedy.
    pub fn refuse_if_faulty(&self, wanted: Prevented) -> Result<(), ApiError> {
        let faults = self.machine.faults(self.paths.root());
        let prevents = |finding: &&Finding| {
            finding.prevents.is_some_and(|prevented| prevented == wanted || prevented == Prevented::Daemon)
        };
        match faults.iter().find(prevents) {
            Some(finding) => Err(doctor::refusal(finding)),
            None => Ok(()),
        }
    }

    /// Whether this node was marked as drained when the directory was last read.
    pub fn is_known_as_drained(&self) -> bool {
        self.view().nodes.get(&self.name).is_some_and(|member| member.drained)
    }

    fn view(&self) -> MutexGuard<'_, View> {
        // The maps change by single calls, so they are consistent whatever panicked.
        self.view.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Held while the machine's network is made ready for jobs, or left.
    pub fn lock_network(&self) -> MutexGuard<'_, ()> {
        self.network.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// This node as other nodes reach it.
    pub fn address(&self) -> NodeAddress {
        NodeAddress { name: self.name.clone(), peer: self.peer, hops: self.hops.clone() }
    }

    /// The place of the directory, once it is known.
    pub fn place(&self) -> Option<Place> {
        self.location.get()
    }

    /// The directory, wherever it is when a request is made.
    pub fn directory(&self) -> Arc<Current> {
        Arc::new(Current {
            location: Arc::clone(&self.location),
            peers: Arc::clone(&self.peers),
            etcd_member: Arc::clone(&self.etcd_member),
        })
    }

    /// The directory, if this daemon serves it: alone, or as one of several that keep it.
    pub fn served_directory(&self, is_shared: bool) -> Option<Arc<dyn Directory>> {
        match self.place()? {
            Place::Local(engine) if !is_shared => Some(engine),
            Place::Etcd(etcd) if is_shared && etcd.place().nodes().is_some() && self.etcd_member.runs() => Some(etcd),
            _ => None,
        }
    }

    /// Whether nobody checks what this node writes into the directory.
    pub fn keeps_directory(&self) -> bool {
        match self.place() {
            Some(Place::Local(_)) => true,
            Some(Place::Etcd(etcd)) => etcd.place().nodes().is_none() || self.etcd_member.has_data(),
            Some(Place::Remote(_)) | None => false,
        }
    }

    /// The etcd at this place.
    ///
    /// # Errors
    /// As [`Etcd::connect`].
    pub async fn connect_etcd(&self, place: cluster_addr::etcd::Place) -> Result<Etcd, DirectoryError> {
        Etcd::connect_through(place, Arc::clone(&self.etcd_member) as _).await
    }

    /// The address of the daemon that serves the directory; `None` for an etcd.
    pub fn directory_address(&self) -> Option<SocketAddr> {
        match self.place()? {
            Place::Local(_) => Some(self.peer),
            Place::Remote(server) => Some(server),
            Place::Etcd(_) => None,
        }
    }

    /// Sets the cluster that this node has joined. Only the first call counts.
    pub fn set_cluster(&self, cluster: Cluster) {
        self.peers.set_cluster(&cluster.record().id);
        let _ = self.cluster.set(cluster);
    }

    /// The cluster's id, once this node has joined it.
    pub fn cluster_id(&self) -> Option<String> {
        Some(self.cluster.get()?.record().id.clone())
    }

    /// The cluster.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] while this node has not joined it.
    pub fn cluster(&self) -> Result<&Cluster, ApiError> {
        self.cluster.get().ok_or_else(|| {
            let reason = self.view().directory_failure.clone().unwrap_or_else(|| "the daemon is just starting".into());
            ApiError::new(
                ErrorKind::Unavailable,
                format!("node {} has not joined its cluster yet: {reason}", self.name),
            )
            .hint(self.directory_hint())
        })
    }

    /// Converts an error of the cluster for the user, and records whether the directory answers.
    pub fn explain(&self, error: ClusterError) -> ApiError {
        let kind = match &error {
            ClusterError::Directory(DirectoryError::Unreachable(_) | DirectoryError::Unknown(_)) => {
                self.note_directory(Some(error.to_string()));
                return ApiError::new(ErrorKind::Unavailable, error.to_string()).hint(self.directory_hint());
            }
            ClusterError::NameTaken { .. }
            | ClusterError::AddressUnavailable { .. }
            | ClusterError::ReservationTaken(_)
            | ClusterError::NodeHasJobs { .. }
            | ClusterError::Contended => ErrorKind::Conflict,
            ClusterError::NoReservation(_) | ClusterError::NotFound(_) => ErrorKind::NotFound,
            ClusterError::BadName(_) | ClusterError::BadPrefix { .. } => ErrorKind::Invalid,
            ClusterError::Exhausted { .. } => ErrorKind::Unavailable,
            _ => ErrorKind::Internal,
        };
        ApiError::new(kind, error.to_string())
    }

    fn directory_hint(&self) -> String {
        if let Some(Place::Etcd(etcd)) = self.place() {
            return format!("check the members of {}; running jobs are not affected", etcd.place());
        }
        let server = self.directory_address();
        let server = server.map_or_else(|| "the directory's node".into(), |server| format!("the node at {server}"));
        format!("check `migd daemon` on {server}, which serves the directory; running jobs are not affected")
    }

    /// Records whether the directory answered, and logs a change.
    pub fn note_directory(&self, failure: Option<String>) {
        let before = std::mem::replace(&mut self.view().directory_failure, failure.clone());
        match (&before, &failure) {
            (None, Some(reason)) => tracing::warn!(%reason, "the directory does not answer"),
            (Some(_), None) => tracing::info!("the directory answers again"),
            _ => {}
        }
        if before != failure {
            self.report(failure.as_deref());
        }
    }

    /// Reports to the service manager which cluster this node is in, and why its directory doesn't answer if so.
    pub fn report(&self, failure: Option<&str>) {
        let place = match self.cluster_id() {
            Some(cluster) => format!("node {} of cluster {cluster}", self.name),
            None => format!("node {} is joining its cluster", self.name),
        };
        systemd::status(&match failure {
            Some(reason) => format!("{place}; its directory does not answer, jobs go on: {reason}"),
            None => place,
        });
    }

    /// Whether the directory answers, and where it is.
    pub fn directory_health(&self) -> DirectoryHealth {
        let failure = self.view().directory_failure.clone();
        match (self.place(), failure) {
            (Some(Place::Local(_)), _) => DirectoryHealth::Local,
            (Some(Place::Remote(peer)), None) => DirectoryHealth::Remote { peer },
            (Some(Place::Remote(peer)), Some(reason)) => DirectoryHealth::Unreachable { peer, reason },
            (Some(Place::Etcd(etcd)), None) => DirectoryHealth::Etcd { place: etcd.place().to_string() },
            (Some(Place::Etcd(etcd)), Some(reason)) => {
                DirectoryHealth::EtcdUnreachable { place: etcd.place().to_string(), reason }
            }
            (None, reason) => {
                let reason = reason.unwrap_or_else(|| "not joined yet".into());
                DirectoryHealth::Unreachable { peer: self.peer, reason }
            }
        }
    }

    /// All job records, as last seen.
    pub fn known_jobs(&self) -> Vec<JobRecord> {
        self.view().jobs.values().cloned().collect()
    }

    /// A job's record, as last seen.
    pub fn known_job(&self, id: &str) -> Option<JobRecord> {
        self.view().jobs.get(id).cloned()
    }

    /// Replaces the known job records; returns those of jobs that are gone.
    pub fn learn_jobs(&self, records: &[JobRecord]) -> Vec<JobRecord> {
        let fresh: BTreeMap<_, _> = records.iter().map(|r| (r.id.to_string(), r.clone())).collect();
        let before = std::mem::replace(&mut self.view().jobs, fresh.clone());
        before.into_iter().filter(|(id, _)| !fresh.contains_key(id)).map(|(_, record)| record).collect()
    }

    /// Replaces one job's record, or removes it if the job is gone; returns the previous one.
    pub fn learn_job(&self, id: &str, record: Option<JobRecord>) -> Option<JobRecord> {
        let mut view = self.view();
        match record {
            Some(record) => view.jobs.insert(id.to_owned(), record),
            None => view.jobs.remove(id),
        }
    }

    /// All nodes, as last seen.
    pub fn members(&self) -> Vec<Member> {
        self.view().nodes.values().cloned().collect()
    }

    /// A node's record, as last seen.
    pub fn member(&self, name: &str) -> Option<NodeRecord> {
        self.view().nodes.get(name).map(|member| member.record.clone())
    }

    /// Replaces the records of all nodes. One that isn't among them was forgotten.
    pub fn learn_nodes(&self, nodes: Vec<MarkedNode>) {
        let mut view = self.view();
        let mut known = std::mem::take(&mut view.nodes);
        for node in nodes {
            let (heard, links, path_mtu) = match known.remove(&node.name) {
                Some(member) => (member.heard, member.links, member.path_mtu),
                None => (None, None, None),
            };
            let member = Member { record: node.record(), drained: node.drained.is_some(), heard, links, path_mtu };
            view.nodes.insert(node.name, member);
        }
        self.expect_nodes(&view);
    }

    /// Lets each address be only that of its node. An address that two nodes have is left out: one of them is gone.
    fn expect_nodes(&self, view: &View) {
        let mut names = HashMap::new();
        for member in view.nodes.values() {
            names.entry(member.record.peer).or_insert_with(Vec::new).push(member.record.name.clone());
        }
        let single =
            |(peer, names): (_, Vec<_>)| Some((peer, <[String; 1]>::try_from(names).ok()?.into_iter().next()?));
        self.peers.set_names(names.into_iter().filter_map(single).collect());
    }

    /// Records that a node was marked as drained, or that its mark was removed.
    pub fn learn_mark(&self, name: &str, drained: bool) {
        if let Some(member) = self.view().nodes.get_mut(name) {
            member.drained = drained;
        }
    }

    /// Whether it is known that a job of another cluster has this address.
    pub fn knows_foreign(&self, address: IpAddr) -> bool {
        self.view().foreign.contains(&address)
    }

    /// Records that a job of another cluster has these addresses.
    pub fn note_foreign(&self, addresses: &[IpAddr]) {
        self.view().foreign.extend(addresses);
    }

    /// Removes a node that the cluster has forgotten.
    pub fn forget_node(&self, name: &str) {
        let mut view = self.view();
        view.nodes.remove(name);
        self.expect_nodes(&view);
    }

    /// Records that a node answered just now.
    pub fn note_heard(&self, name: &str) {
        if let Some(member) = self.view().nodes.get_mut(name) {
            member.heard = Some(Instant::now());
        }
    }

    /// Records on which links a node says it is.
    pub fn note_links(&self, name: &str, links: Option<NodeLinks>) {
        if let Some(member) = self.view().nodes.get_mut(name) {
            member.links = links;
        }
    }

    /// Records the MTU of the path to a node.
    pub fn note_path_mtu(&self, name: &str, mtu: u32) {
        if let Some(member) = self.view().nodes.get_mut(name) {
            member.path_mtu = Some(mtu);
        }
    }

    /// The networks of the link on which clients and routers find the cluster's addresses, as last seen.
    pub fn entry(&self) -> Vec<IpNet> {
        self.view().entry.clone()
    }

    /// Records these networks.
    pub fn learn_entry(&self, networks: Vec<IpNet>) {
        self.view().entry = networks;
    }

    /// The ways to the other nodes.
    pub fn ways(&self) -> Arc<Ways> {
        Arc::clone(&self.view().ways)
    }

    /// Replaces the ways to the other nodes; returns whether they have changed.
    pub fn set_ways(&self, ways: Ways) -> bool {
        let mut view = self.view();
        let changed = *view.ways != ways;
        if changed {
            view.ways = Arc::new(ways);
        }
        changed
    }

    /// A node's record; asks the directory if this daemon does not have it yet.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`], or an error of the directory.
    pub async fn find_node(&self, name: &str) -> Result<NodeRecord, ApiError> {
        if name == IN_FILE {
            return Err(ApiError::new(
                ErrorKind::Invalid,
                "the job is in a file (`migd checkpoint`) and runs on no node",
            )
            .hint("let it run again: migd restore FILE; or give up its name and address: migd rm JOB"));
        }
        if let Some(record) = self.member(name) {
            return Ok(record);
        }
        let nodes = self.cluster()?.marked_nodes().await.map_err(|error| self.explain(error))?;
        let names: Vec<_> = nodes.iter().map(|node| node.name.clone()).collect();
        self.learn_nodes(nodes);
        self.member(name).ok_or_else(|| {
            ApiError::new(ErrorKind::NotFound, format!("there is no node {name}"))
                .hint(format!("the nodes are: {}", names.join(", ")))
        })
    }
}
