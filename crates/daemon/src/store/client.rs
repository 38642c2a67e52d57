//! Access to the directory from any node. This daemon serves it, or another daemon over a peer connection, or an etcd.
//! The place can change while the daemon runs ([`super::migrate_directory`]); [`Current`] follows the change.
//!
//! If nodes of the cluster run the etcd ([`super::replicas`]), only those ask it. The others ask them, as they would ask
//! the one node that serves the directory, so that what they write is checked ([`rights`]).

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use cluster_addr::directory::{
    Change, Directory, DirectoryError, Expect, Listing, Outcome, Reply, Revision, Transaction, Versioned, Watch,
};
use cluster_addr::{Embedded, Etcd};
use identity::Subject;
use tokio::sync::{mpsc, watch};

use super::etcd_member::EtcdMember;
use super::{access, membership_access};
use crate::peer::protocol::{self, DirectoryAnswer, DirectoryReply, DirectoryRequest, PeerRequest};
use crate::peer::{PeerError, Peers};

/// How long the directory may take to answer.
const TIMEOUT: Duration = Duration::from_secs(3);
/// How long one of several daemons may take before the next is asked.
const ATTEMPT: Duration = Duration::from_millis(1500);
/// How long one of several daemons may take for a change, which can't be sent to another one as well. It waits for its etcd meanwhile.
const CHANGE: Duration = Duration::from_secs(4);

/// Where the directory is.
#[derive(Debug, Clone)]
pub enum Place {
    /// Served by this daemon.
    Local(Arc<Embedded>),
    /// Served by the daemon at this address.
    Remote(SocketAddr),
    /// In an etcd.
    Etcd(Arc<Etcd>),
}

/// Where the directory is now, shared by all its users in this daemon.
#[derive(Debug, Default)]
pub struct Location {
    place: RwLock<Option<Place>>,
    /// Whether the place has changed since [`Location::take_changed`] was called last.
    changed: AtomicBool,
    /// How often it has changed.
    changes: watch::Sender<u64>,
}

impl Location {
    /// The place, once it is known.
    pub fn get(&self) -> Option<Place> {
        self.place.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Sets the place while this node joins.
    pub fn set(&self, place: Place) {
        *self.place.write().unwrap_or_else(PoisonError::into_inner) = Some(place);
    }

    /// Sets the place to which the directory has moved.
    pub fn change(&self, place: Place) {
        self.set(place);
        self.changed.store(true, Ordering::SeqCst);
        self.changes.send_modify(|changes| *changes += 1);
    }

    /// Tells of each change from now on. What watches the former place would hear nothing more.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Whether the directory has moved since the last call. If so, no known revision is valid any more.
    pub fn take_changed(&self) -> bool {
        self.changed.swap(false, Ordering::SeqCst)
    }

    /// Makes [`Location::take_changed`] return `true` again, after the reaction to the change failed.
    pub fn put_changed(&self) {
        self.changed.store(true, Ordering::SeqCst);
    }
}

/// The directory, wherever it is. A request that fails with [`DirectoryError::Moved`] is repeated at the new place.
#[derive(Debug)]
pub struct Current {
    /// Where the directory is.
    pub location: Arc<Location>,
    /// Connections to other daemons.
    pub peers: Arc<Peers>,
    /// The way to an etcd that nodes run.
    pub etcd_member: Arc<EtcdMember>,
}

impl Current {
    fn engine(&self) -> Result<Arc<dyn Directory>, DirectoryError> {
        match self.location.get() {
            Some(Place::Local(engine)) => Ok(engine),
            Some(Place::Remote(server)) => Ok(Arc::new(Remote::new(vec![server], false, &self.peers))),
            Some(Place::Etcd(etcd)) => match etcd.place().nodes() {
                Some(nodes) if !self.etcd_member.runs() => Ok(Arc::new(Remote::new(nodes, true, &self.peers))),
                _ => Ok(etcd),
            },
            None => Err(DirectoryError::Unreachable("this node has not joined a cluster yet".into())),
        }
    }

    /// Connects to the place to which the directory has moved.
    async fn go(&self, to: &str) -> Result<(), DirectoryError> {
        let place: cluster_addr::etcd::Place = to.parse().map_err(DirectoryError::Invalid)?;
        if let Some(Place::Etcd(etcd)) = self.location.get()
            && *etcd.place() == place
        {
            return Ok(());
        }
        let etcd = Etcd::connect_through(place, Arc::clone(&self.etcd_member) as _).await?;
        tracing::info!(to, "the directory has moved");
        self.location.change(Place::Etcd(Arc::new(etcd)));
        Ok(())
    }
}

impl Directory for Current {
    fn get<'a>(&'a self, key: &'a str) -> Reply<'a, Option<Versioned>> {
        Box::pin(async move {
            match self.engine()?.get(key).await {
                Err(DirectoryError::Moved(to)) => {
                    self.go(&to).await?;
                    self.engine()?.get(key).await
                }
                other => other,
            }
        })
    }

    fn list<'a>(&'a self, prefix: &'a str) -> Reply<'a, Listing> {
        Box::pin(async move {
            match self.engine()?.list(prefix).await {
                Err(DirectoryError::Moved(to)) => {
                    self.go(&to).await?;
                    self.engine()?.list(prefix).await
                }
                other => other,
            }
        })
    }

    fn transact<'a>(&'a self, transaction: &'a Transaction) -> Reply<'a, Outcome> {
        Box::pin(async move {
            match self.engine()?.transact(transaction).await {
                Err(DirectoryError::Moved(to)) => {
                    self.go(&to).await?;
                    // The new engine counts revisions differently, so a condition on an old revision would hold or fail
                    // by chance.
                    if transaction.conditions.iter().any(|(_, expect)| matches!(expect, Expect::Revision(_))) {
                        return Err(DirectoryError::Unreachable(format!("it has just moved to {to}; try again")));
                    }
                    self.engine()?.transact(transaction).await
                }
                other => other,
            }
        })
    }

    fn watch<'a>(&'a self, prefix: &'a str, after: Revision) -> Reply<'a, Watch> {
        Box::pin(async move {
            match self.engine()?.watch(prefix, after).await {
                Err(DirectoryError::Moved(to)) => {
                    self.go(&to).await?;
                    // A watch can't continue from a revision of the old engine: the caller has to list the records
                    // again.
                    Err(DirectoryError::Compacted(after))
                }
                other => other,
            }
        })
    }
}

/// A directory served by other daemons, each of which will do.
#[derive(Debug)]
pub struct Remote {
    servers: Vec<SocketAddr>,
    is_shared: bool,
    peers: Arc<Peers>,
}

/// The place in a list of servers at which the next request begins: after one that didn't answer.
static FIRST: AtomicUsize = AtomicUsize::new(0);

impl Remote {
    /// The directory that this daemon serves, or that several keep.
    pub fn new(servers: Vec<SocketAddr>, is_shared: bool, peers: &Arc<Peers>) -> Self {
        Self { servers, is_shared, peers: Arc::clone(peers) }
    }

    /// The servers in the order in which they are asked, with their places in the list.
    fn in_turn(&self) -> impl Iterator<Item = (usize, SocketAddr)> {
        let (first, count) = (FIRST.load(Ordering::Relaxed), self.servers.len());
        (0..count).map(move |turn| (first + turn) % count).map(|index| (index, self.servers[index]))
    }

    async fn ask(&self, request: DirectoryRequest) -> Result<DirectoryAnswer, DirectoryError> {
        let once = matches!(request, DirectoryRequest::Transact(_));
        let (request, limit) = match self.is_shared {
            true if once => (PeerRequest::SharedDirectory(request), CHANGE),
            true => (PeerRequest::SharedDirectory(request), ATTEMPT),
            false => (PeerRequest::Directory(request), TIMEOUT),
        };
        let mut last = DirectoryError::Unreachable("no node has it".into());
        for (index, server) in self.in_turn() {
            let answer = self.peers.exchange::<DirectoryReply>(server, &request, limit).await;
            last = match answer.map_err(convert).and_then(|reply| reply) {
                Err(error @ DirectoryError::Unreachable(_)) => error,
                Err(error @ DirectoryError::Unknown(_)) if !once => error,
                answer => {
                    let lost = matches!(answer, Err(DirectoryError::Unknown(_)));
                    FIRST.store(index + usize::from(lost), Ordering::Relaxed);
                    return answer;
                }
            };
        }
        Err(last)
    }

    async fn watch_at(&self, server: SocketAddr, prefix: &str, after: Revision) -> Result<Watch, DirectoryError> {
        let mut connection = self.peers.connect_to_directory(server).await.map_err(convert)?;
        let prefix = prefix.to_owned();
        let request = match self.is_shared {
            true => PeerRequest::SharedWatch { prefix, after },
            false => PeerRequest::Watch { prefix, after },
        };
        let accepted = connection.exchange::<Result<(), DirectoryError>>(&request);
        match tokio::time::timeout(TIMEOUT, accepted).await {
            Ok(Ok(accepted)) => accepted?,
            Ok(Err(error)) => return Err(DirectoryError::Unreachable(error.to_string())),
            Err(_) => return Err(DirectoryError::Unreachable("no answer".into())),
        }
        let (sender, receiver) = mpsc::unbounded_channel();
        tokio::spawn(async move {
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

fn convert(error: PeerError) -> DirectoryError {
    match error {
        PeerError::NoAnswer { .. } => DirectoryError::Unknown(error.to_string()),
        PeerError::Unreachable { .. } | PeerError::NotListening { .. } | PeerError::Api(_) => {
            DirectoryError::Unreachable(error.to_string())
        }
    }
}

fn mixed_up<T>() -> Result<T, DirectoryError> {
    Err(DirectoryError::Unknown("the directory answered something else than was asked".into()))
}

impl Directory for Remote {
    fn get<'a>(&'a self, key: &'a str) -> Reply<'a, Option<Versioned>> {
        Box::pin(async move {
            match self.ask(DirectoryRequest::Get(key.to_owned())).await? {
                DirectoryAnswer::Get(found) => Ok(found),
                _ => mixed_up(),
            }
        })
    }

    fn list<'a>(&'a self, prefix: &'a str) -> Reply<'a, Listing> {
        Box::pin(async move {
            match self.ask(DirectoryRequest::List(prefix.to_owned())).await? {
                DirectoryAnswer::List(listing) => Ok(listing),
                _ => mixed_up(),
            }
        })
    }

    fn transact<'a>(&'a self, transaction: &'a Transaction) -> Reply<'a, Outcome> {
        Box::pin(async move {
            match self.ask(DirectoryRequest::Transact(transaction.clone())).await? {
                DirectoryAnswer::Transact(outcome) => Ok(outcome),
                _ => mixed_up(),
            }
        })
    }

    fn watch<'a>(&'a self, prefix: &'a str, after: Revision) -> Reply<'a, Watch> {
        Box::pin(async move {
            let mut last = DirectoryError::Unreachable("no node has it".into());
            for (_, server) in self.in_turn() {
                last = match self.watch_at(server, prefix, after).await {
                    Err(error @ DirectoryError::Unreachable(_)) => error,
                    watch => return watch,
                };
            }
            Err(last)
        })
    }
}

/// Carries out a request from another daemon. With a certificate it can write only what its node may.
pub async fn serve(engine: &dyn Directory, writer: Option<Subject>, request: DirectoryRequest) -> DirectoryReply {
    if let (Some(writer), DirectoryRequest::Transact(transaction)) = (&writer, &request) {
        membership_access::check(engine, writer, transaction).await?;
        access::check(engine, &writer.node, transaction).await?;
    }
    match request {
        DirectoryRequest::Get(key) => engine.get(&key).await.map(DirectoryAnswer::Get),
        DirectoryRequest::List(prefix) => engine.list(&prefix).await.map(DirectoryAnswer::List),
        DirectoryRequest::Transact(transaction) => engine.transact(&transaction).await.map(DirectoryAnswer::Transact),
    }
}
