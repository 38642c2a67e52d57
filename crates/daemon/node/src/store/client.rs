//! Clients of the cluster store. The store is served by this daemon, by another daemon over a peer connection, or by
//! etcd. Its backend can change while the daemon runs (`daemon_cluster::replication::migrate`), and [`StoreClient`] follows the change.
//!
//! If the cluster's nodes run etcd themselves (`daemon_cluster::replication::replicas`), only those nodes connect to it. Other nodes send
//! their requests to them, so that their writes are authorized ([`access`]).

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use cluster_addr::store::etcd::EtcdLocation;
use cluster_addr::store::{
    Change, ClusterStore, Expect, Listing, Outcome, Reply, Revision, StoreError, Transaction, Versioned, Watch,
};
use cluster_addr::{Embedded, Etcd};
use identity::Subject;
use parking_lot::RwLock;
use tokio::sync::{mpsc, watch};

use super::etcd_member::EtcdMember;
use super::{access, membership_access};
use crate::peer::protocol::{self, StoreReply, StoreRequest, StoreResponse};
use crate::peer::request::PeerRequest;
use crate::peer::{PeerError, Peers};
use crate::task::{self, boxed};

/// How long the store may take to respond before it counts as unreachable.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of a read from one replica, after which the next replica is tried.
const REPLICA_READ_TIMEOUT: Duration = Duration::from_millis(1500);
/// Timeout of a write to a replica. It is longer, because a write can't be retried on another replica.
const REPLICA_WRITE_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Debug, Clone)]
pub enum Backend {
    /// The embedded store of this daemon.
    Local(Arc<Embedded>),
    /// The embedded store of the daemon at this address.
    Remote(SocketAddr),
    /// An etcd cluster.
    Etcd(Arc<Etcd>),
}

/// The store's current backend, shared by all tasks of this daemon.
#[derive(Debug, Default)]
pub struct Location {
    place: RwLock<Option<Backend>>,
    /// Whether the backend has changed since the last call of [`Location::take_changed`].
    changed: AtomicBool,
    /// Counts the changes of the backend.
    changes: watch::Sender<u64>,
}

impl Location {
    /// The backend, once it is known.
    pub(crate) fn get(&self) -> Option<Backend> {
        self.place.read().clone()
    }

    /// Sets the backend without signalling a change, as when this node joins.
    pub fn set(&self, place: Backend) {
        *self.place.write() = Some(place);
    }

    /// As [`Location::set`], unless this node has taken over the store meanwhile.
    pub fn set_unless_local(&self, place: Backend) {
        let mut current = self.place.write();
        if !matches!(*current, Some(Backend::Local(_))) {
            *current = Some(place);
        }
    }

    /// Waits until this node has taken over the store.
    #[boxed]
    pub async fn wait_until_local(&self) {
        // `self` has the sender.
        let _ = self.changes().wait_for(|_| matches!(self.get(), Some(Backend::Local(_)))).await;
    }

    /// Sets the backend to which the store was migrated, and signals the change.
    pub fn change(&self, place: Backend) {
        self.set(place);
        self.changed.store(true, Ordering::SeqCst);
        self.changes.send_modify(|changes| *changes += 1);
    }

    /// Subscribes to changes of the backend. A watch on the previous backend receives no more events and must be
    /// restarted.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Whether the backend has changed since the last call. If so, all cached revisions are invalid.
    pub fn take_changed(&self) -> bool {
        self.changed.swap(false, Ordering::SeqCst)
    }

    /// Makes [`Location::take_changed`] return `true` again, after the reaction to the change failed.
    pub fn put_changed(&self) {
        self.changed.store(true, Ordering::SeqCst);
    }
}

/// A client of the store's current backend. A request that fails with [`StoreError::Moved`] is retried at the new
/// backend.
#[derive(Debug)]
pub struct StoreClient {
    pub(crate) location: Arc<Location>,
    pub(crate) peers: Arc<Peers>,
    /// Provides the connections to an etcd cluster that the nodes run.
    pub(crate) etcd_member: Arc<EtcdMember>,
}

impl StoreClient {
    fn backend(&self) -> Result<Arc<dyn ClusterStore>, StoreError> {
        match self.location.get() {
            Some(Backend::Local(backend)) => Ok(backend),
            Some(Backend::Remote(server)) => Ok(Arc::new(Remote::new(vec![server], false, &self.peers))),
            Some(Backend::Etcd(etcd)) => match etcd.location().nodes() {
                Some(nodes) if !self.etcd_member.runs() => Ok(Arc::new(Remote::new(nodes, true, &self.peers))),
                _ => Ok(etcd),
            },
            None => Err(StoreError::Unreachable("this node has not joined a cluster yet".into())),
        }
    }

    /// Connects to the etcd cluster to which the store was migrated.
    async fn switch_to(&self, to: &str) -> Result<(), StoreError> {
        let place: EtcdLocation = to.parse().map_err(StoreError::Invalid)?;
        if let Some(Backend::Etcd(etcd)) = self.location.get()
            && *etcd.location() == place
        {
            return Ok(());
        }
        let etcd = Etcd::connect_through(place, Arc::clone(&self.etcd_member) as _).await?;
        tracing::info!(to, "the cluster store was migrated");
        self.location.change(Backend::Etcd(Arc::new(etcd)));
        Ok(())
    }
}

impl ClusterStore for StoreClient {
    fn get<'a>(&'a self, key: &'a str) -> Reply<'a, Option<Versioned>> {
        Box::pin(async move {
            match self.backend()?.get(key).await {
                Err(StoreError::Moved(to)) => {
                    self.switch_to(&to).await?;
                    self.backend()?.get(key).await
                }
                other => other,
            }
        })
    }

    fn list<'a>(&'a self, prefix: &'a str) -> Reply<'a, Listing> {
        Box::pin(async move {
            match self.backend()?.list(prefix).await {
                Err(StoreError::Moved(to)) => {
                    self.switch_to(&to).await?;
                    self.backend()?.list(prefix).await
                }
                other => other,
            }
        })
    }

    fn transact<'a>(&'a self, transaction: &'a Transaction) -> Reply<'a, Outcome> {
        Box::pin(async move {
            match self.backend()?.transact(transaction).await {
                Err(StoreError::Moved(to)) => {
                    self.switch_to(&to).await?;
                    // The new backend has unrelated revisions, so a condition on an old revision would hold or fail by
                    // chance.
                    if transaction.conditions.iter().any(|(_, expect)| matches!(expect, Expect::Revision(_))) {
                        return Err(StoreError::Unreachable(format!("the store was just migrated to {to}; try again")));
                    }
                    self.backend()?.transact(transaction).await
                }
                other => other,
            }
        })
    }

    fn watch<'a>(&'a self, prefix: &'a str, after: Revision) -> Reply<'a, Watch> {
        Box::pin(async move {
            match self.backend()?.watch(prefix, after).await {
                Err(StoreError::Moved(to)) => {
                    self.switch_to(&to).await?;
                    // A watch can't continue from a revision of the old backend: the caller must list the records
                    // again.
                    Err(StoreError::Compacted(after))
                }
                other => other,
            }
        })
    }
}

/// A client of a store that other daemons serve. Any one of them can handle a request. One whose replica has moved or
/// doesn't run responds with [`StoreError::Moved`], and is skipped like one that is unreachable.
#[derive(Debug)]
pub struct Remote {
    servers: Vec<SocketAddr>,
    is_replicated: bool,
    peers: Arc<Peers>,
}

/// Index of the server that the next request tries first. It advances past servers that can't handle a request.
static FIRST_SERVER: AtomicUsize = AtomicUsize::new(0);

impl Remote {
    /// A client of one daemon's embedded store or, if `is_replicated`, of a store that is replicated on `servers`.
    pub fn new(servers: Vec<SocketAddr>, is_replicated: bool, peers: &Arc<Peers>) -> Self {
        Self { servers, is_replicated, peers: Arc::clone(peers) }
    }

    /// The servers in the order in which they are tried, with their indexes.
    fn in_turn(&self) -> impl Iterator<Item = (usize, SocketAddr)> {
        let (first, count) = (FIRST_SERVER.load(Ordering::Relaxed), self.servers.len());
        (0..count).map(move |turn| (first + turn) % count).map(|index| (index, self.servers[index]))
    }

    async fn request(&self, request: StoreRequest) -> Result<StoreResponse, StoreError> {
        let once = matches!(request, StoreRequest::Transact(_));
        let (request, limit) = match self.is_replicated {
            true if once => (PeerRequest::ReplicatedStore(request), REPLICA_WRITE_TIMEOUT),
            true => (PeerRequest::ReplicatedStore(request), REPLICA_READ_TIMEOUT),
            false => (PeerRequest::Store(request), TIMEOUT),
        };
        let mut last = StoreError::Unreachable("no node serves it".into());
        for (index, server) in self.in_turn() {
            let response = self.peers.exchange::<StoreReply>(server, &request, limit).await;
            last = match response.map_err(convert).and_then(|reply| reply) {
                Err(error @ (StoreError::Unreachable(_) | StoreError::Moved(_))) => more_useful(last, error),
                Err(error @ StoreError::Unknown(_)) if !once => more_useful(last, error),
                response => {
                    let lost = matches!(response, Err(StoreError::Unknown(_)));
                    FIRST_SERVER.store(index + usize::from(lost), Ordering::Relaxed);
                    return response;
                }
            };
        }
        Err(last)
    }

    async fn watch_at(&self, server: SocketAddr, prefix: &str, after: Revision) -> Result<Watch, StoreError> {
        let mut connection = self.peers.connect_to_store(server).await.map_err(convert)?;
        let prefix = prefix.to_owned();
        let request = match self.is_replicated {
            true => PeerRequest::ReplicatedWatch { prefix, after },
            false => PeerRequest::Watch { prefix, after },
        };
        let accepted = connection.exchange::<Result<(), StoreError>>(&request);
        match tokio::time::timeout(TIMEOUT, accepted).await {
            Ok(Ok(accepted)) => accepted?,
            Ok(Err(error)) => return Err(StoreError::Unreachable(error.to_string())),
            Err(_) => return Err(StoreError::Unreachable("no response".into())),
        }
        let (sender, receiver) = mpsc::unbounded_channel();
        task::spawn(async move {
            let mut stream = connection.stream;
            loop {
                let change = tokio::select! {
                    change = protocol::read::<Change>(&mut stream) => change,
                    () = sender.closed() => return,
                };
                // The watch ends with the connection, and the watcher starts a new one.
                let Ok(Some(change)) = change else { return };
                if sender.send(change).is_err() {
                    return;
                }
            }
        });
        Ok(Watch(receiver))
    }
}

/// The error to report if no server handles a request. The caller can follow [`StoreError::Moved`].
fn more_useful(earlier: StoreError, later: StoreError) -> StoreError {
    if matches!(earlier, StoreError::Moved(_)) { earlier } else { later }
}

fn convert(error: PeerError) -> StoreError {
    match error {
        PeerError::NoAnswer { .. } => StoreError::Unknown(error.to_string()),
        PeerError::Unreachable { .. } | PeerError::NotListening { .. } | PeerError::Outdated(_) | PeerError::Api(_) => {
            StoreError::Unreachable(error.to_string())
        }
    }
}

fn mismatched_response<T>() -> Result<T, StoreError> {
    Err(StoreError::Unknown("the store's response doesn't match the request".into()))
}

impl ClusterStore for Remote {
    fn get<'a>(&'a self, key: &'a str) -> Reply<'a, Option<Versioned>> {
        Box::pin(async move {
            match self.request(StoreRequest::Get(key.to_owned())).await? {
                StoreResponse::Get(found) => Ok(found),
                _ => mismatched_response(),
            }
        })
    }

    fn list<'a>(&'a self, prefix: &'a str) -> Reply<'a, Listing> {
        Box::pin(async move {
            match self.request(StoreRequest::List(prefix.to_owned())).await? {
                StoreResponse::List(listing) => Ok(listing),
                _ => mismatched_response(),
            }
        })
    }

    fn transact<'a>(&'a self, transaction: &'a Transaction) -> Reply<'a, Outcome> {
        Box::pin(async move {
            match self.request(StoreRequest::Transact(transaction.clone())).await? {
                StoreResponse::Transact(outcome) => Ok(outcome),
                _ => mismatched_response(),
            }
        })
    }

    fn watch<'a>(&'a self, prefix: &'a str, after: Revision) -> Reply<'a, Watch> {
        Box::pin(async move {
            let mut last = StoreError::Unreachable("no node serves it".into());
            for (_, server) in self.in_turn() {
                last = match self.watch_at(server, prefix, after).await {
                    Err(error @ (StoreError::Unreachable(_) | StoreError::Moved(_))) => more_useful(last, error),
                    watch => return watch,
                };
            }
            Err(last)
        })
    }
}

/// Executes another daemon's request. If that daemon has a certificate, its writes are authorized first.
#[boxed]
pub async fn serve(backend: &dyn ClusterStore, writer: Option<Subject>, request: StoreRequest) -> StoreReply {
    if let (Some(writer), StoreRequest::Transact(transaction)) = (&writer, &request) {
        membership_access::check(backend, writer, transaction).await?;
        access::check(backend, &writer.node, transaction).await?;
    }
    match request {
        StoreRequest::Get(key) => backend.get(&key).await.map(StoreResponse::Get),
        StoreRequest::List(prefix) => backend.list(&prefix).await.map(StoreResponse::List),
        StoreRequest::Transact(transaction) => backend.transact(&transaction).await.map(StoreResponse::Transact),
    }
}
