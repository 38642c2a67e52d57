//! The etcd engine, for clusters that outgrow one node's file or have an etcd already.
//!
//! A transaction is one etcd transaction, its revisions are etcd's own, and reads are linearizable. A watch resumes at
//! another member after the last change it reported. A request goes to one member at a time, first to the one that
//! answered last. If a request certainly did not reach a member, it goes to the next; a change that may have reached
//! one is reported as [`StoreError::Unknown`] and never sent twice.
//!
//! Only this part of the crate needs an async runtime, tokio's, because `h2` does for the protocol, gRPC. The rest
//! sees only the trait's boxed futures, and can be built without the feature `etcd`.
//!
//! Left out on purpose: compaction, which is the operator's choice (`--auto-compaction-retention`); a watch that it
//! overtakes fails, and a listing starts again. Also etcd's leases: they would remove the records of a node that merely
//! can't reach the directory while its jobs run.

mod client;
mod failure;
mod grpc;
mod location;
mod messages;
mod protobuf;
mod replicas;
mod watch;

use std::{
    future::Future,
    io,
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use tokio::io::{AsyncRead, AsyncWrite};

use crate::store::{
    ClusterStore, Entry, Expect, Listing, Outcome, Reply, Revision, StoreError, Transaction, Versioned, Watch,
};
use client::Client;
use failure::Failure;
use grpc::{CallError, Way};
use messages::{Compare, Equals, KeyValue, Operation, RangeRequest, RangeResponse, TxnRequest};

pub use location::{EtcdLocation, TlsFiles};
pub use replicas::{Replica, peer_url};

/// How long one member may take to answer before the next is asked.
const ATTEMPT: Duration = Duration::from_millis(1500);
/// How long a member may take for a change, which can't be sent to another one as well.
const CHANGE: Duration = Duration::from_secs(3);
/// How long a request may take over all members.
const TIMEOUT: Duration = Duration::from_secs(4);
/// Pause before all members are tried once more.
const PAUSE: Duration = Duration::from_millis(50);
/// Entries of one page of a listing.
const PAGE: i64 = 512;

/// A connection to a member.
pub trait Link: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Link for T {}

/// A connection that is being made.
pub type Dialling<'a> = Pin<Box<dyn Future<Output = io::Result<Box<dyn Link>>> + Send + 'a>>;

/// Connects to the members that nodes run.
pub trait Dial: Send + Sync {
    /// Connects to the member of the node with this daemon.
    fn dial(&self, node: SocketAddr) -> Dialling<'_>;
}

/// The engine.
pub struct Etcd {
    place: EtcdLocation,
    members: Vec<Member>,
    /// The member that answered last.
    preferred: AtomicUsize,
}

struct Member {
    endpoint: String,
    client: Client,
}

impl std::fmt::Debug for Etcd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Etcd").field("place", &self.place).finish_non_exhaustive()
    }
}

impl Etcd {
    /// Prepares connections to all members; each is made when it is first needed. Call this in a tokio runtime, which
    /// the engine keeps using.
    ///
    /// # Errors
    /// [`StoreError::Invalid`] when nodes of the cluster run the members ([`Etcd::connect_through`]), or a file for https can't be
    /// read.
    pub async fn connect(place: EtcdLocation) -> Result<Self, StoreError> {
        if place.nodes().is_some() {
            return Err(StoreError::Invalid(format!("only the daemons of the cluster reach {place}")));
        }
        let way = place.tls().map(client::read_tls).transpose()?.map_or(Way::Clear, Way::Encrypted);
        Ok(Self::new(place, |_| way.clone()))
    }

    /// As [`Etcd::connect`], also for members that nodes run.
    ///
    /// # Errors
    /// [`StoreError::Invalid`] when a file for https can't be read.
    pub async fn connect_through(place: EtcdLocation, dial: Arc<dyn Dial>) -> Result<Self, StoreError> {
        match place.nodes() {
            Some(nodes) => Ok(Self::new(place, |number| Way::Through(nodes[number], Arc::clone(&dial)))),
            None => Self::connect(place).await,
        }
    }

    fn new(place: EtcdLocation, way: impl Fn(usize) -> Way) -> Self {
        let member = |(number, endpoint): (usize, &String)| Member {
            endpoint: endpoint.clone(),
            client: Client::new(endpoint, way(number)),
        };
        let members = place.endpoints().iter().enumerate().map(member).collect();
        Self { place, members, preferred: AtomicUsize::new(0) }
    }

    /// The place of this directory.
    #[must_use]
    pub fn location(&self) -> &EtcdLocation {
        &self.place
    }

    /// Asks the members one after the other, beginning with the one that answered last, until one answers.
    ///
    /// `once`: the request must not be repeated if it may have been carried out.
    async fn ask<'a, T, F>(&'a self, once: bool, request: impl Fn(&'a Member) -> F) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, CallError>>,
    {
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        let mut last = String::from("no member was asked");
        loop {
            let first = self.preferred.load(Ordering::Relaxed);
            for turn in 0..self.members.len() {
                let index = (first + turn) % self.members.len();
                let Some(member) = self.members.get(index) else { continue };
                let limit = if once { CHANGE } else { ATTEMPT };
                let failure = match tokio::time::timeout(limit, request(member)).await {
                    Ok(Ok(answer)) => {
                        self.preferred.store(index, Ordering::Relaxed);
                        return Ok(answer);
                    }
                    Ok(Err(error)) => Failure::of(error),
                    Err(_) => Failure::Unclear(format!("no answer within {} ms", limit.as_millis())),
                };
                match failure {
                    Failure::Final(error) => return Err(error),
                    Failure::Unclear(reason) if once => {
                        // The next request begins at another member.
                        self.preferred.store(index + 1, Ordering::Relaxed);
                        return Err(StoreError::Unknown(format!("{}: {reason}", member.endpoint)));
                    }
                    Failure::Unclear(reason) | Failure::NotDone(reason) => {
                        last = format!("{}: {reason}", member.endpoint);
                    }
                }
            }
            if tokio::time::Instant::now() + PAUSE >= deadline {
                return Err(StoreError::Unreachable(last));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, StoreError> {
        self.ask(false, |member| member.client.range(&request)).await
    }

    /// All that a member has under a prefix, which may lack the newest changes. This works without a majority of the members.
    ///
    /// # Errors
    /// When no member answers.
    pub async fn list_serializable(&self, prefix: &str) -> Result<Listing, StoreError> {
        self.list_all(prefix, true).await
    }

    async fn list_all(&self, prefix: &str, serializable: bool) -> Result<Listing, StoreError> {
        let first = self.place.key(prefix);
        let end = location::end_of_prefix(&first);
        let mut from = first.clone();
        let mut entries = Vec::new();
        // The revision of the first page, at which all pages are read.
        let mut revision = 0;
        loop {
            let (key, range_end) = (from.clone(), end.clone());
            let request =
                RangeRequest { key, range_end, limit: PAGE, revision, serializable, ..RangeRequest::default() };
            let page = match self.range(request).await {
                // A compaction has removed this revision: the listing starts again.
                Err(StoreError::Compacted(_)) if revision != 0 => {
                    (from, revision) = (first.clone(), 0);
                    entries.clear();
                    continue;
                }
                other => other?,
            };
            if revision == 0 {
                revision = page.revision;
            }
            for entry in &page.kvs {
                entries.push(Entry { key: self.place.strip(&entry.key)?, versioned: versioned(entry) });
            }
            match page.kvs.last() {
                Some(last) if page.more => {
                    from.clone_from(&last.key);
                    from.push(0);
                }
                _ => return Ok(Listing { entries, revision: unsigned(revision) }),
            }
        }
    }

    async fn transact_once(&self, transaction: &Transaction) -> Result<Outcome, StoreError> {
        transaction.check()?;
        let Transaction { conditions, writes } = transaction;
        let key = |key: &String| self.place.key(key);
        let compare = |(name, expect): &(String, Expect)| {
            let equals = match expect {
                Expect::Absent => Equals::CreateRevision(0),
                // etcd never had a revision outside its own number type.
                Expect::Revision(revision) => Equals::ModRevision(i64::try_from(*revision).unwrap_or(i64::MAX)),
                Expect::Value(value) => Equals::Value(value.to_vec()),
            };
            Compare { key: key(name), equals }
        };
        let write = |(name, value): &(String, Option<serde_bytes::ByteBuf>)| match value {
            Some(value) => Operation::Put { key: key(name), value: value.to_vec() },
            None => Operation::Delete { key: key(name) },
        };
        let read =
            |(name, _): &(String, Expect)| Operation::Range(RangeRequest { key: key(name), ..RangeRequest::default() });
        let request = TxnRequest {
            compare: conditions.iter().map(compare).collect(),
            success: writes.iter().map(write).collect(),
            failure: conditions.iter().map(read).collect(),
        };
        let answer = self.ask(!writes.is_empty(), |member| member.client.txn(&request)).await;
        let response = match answer {
            Err(StoreError::Unknown(reason)) if failure::is_full(&reason) => {
                return Err(self.after_full(request, transaction, reason).await);
            }
            other => other?,
        };
        if response.succeeded {
            return Ok(Outcome::Done(unsigned(response.revision)));
        }
        for ((key, expect), there) in conditions.iter().zip(response.responses) {
            let Some(there) = there.range else { continue };
            let found = there.kvs.first().map(versioned);
            if !expect.holds(found.as_ref()) {
                return Ok(Outcome::Conflict { key: key.clone(), found });
            }
        }
        Err(StoreError::Storage("etcd refused a transaction all of whose conditions hold".to_owned()))
    }
}

impl Etcd {
    /// What a transaction came to that etcd answered by saying that it is full: then the change was made or never will be. If its
    /// conditions still hold, it was not made.
    async fn after_full(&self, request: TxnRequest, transaction: &Transaction, reason: String) -> StoreError {
        let Transaction { conditions, writes } = transaction;
        let would_show = conditions.iter().any(|(name, expect)| {
            let written = writes.iter().find(|(other, _)| other == name).map(|(_, value)| value);
            let after = |value: &serde_bytes::ByteBuf| Versioned { value: value.to_vec(), revision: Revision::MAX };
            written.is_some_and(|value| !expect.holds(value.as_ref().map(after).as_ref()))
        });
        let look = TxnRequest { success: Vec::new(), ..request };
        match self.ask(false, |member| member.client.txn(&look)).await {
            Ok(response) if response.succeeded && would_show => StoreError::Storage(reason),
            _ => StoreError::Unknown(reason),
        }
    }
}

fn versioned(entry: &KeyValue) -> Versioned {
    Versioned { value: entry.value.clone(), revision: unsigned(entry.mod_revision) }
}

/// etcd's revisions are never negative.
fn unsigned(revision: i64) -> Revision {
    Revision::try_from(revision).unwrap_or(0)
}

impl ClusterStore for Etcd {
    fn get<'a>(&'a self, key: &'a str) -> Reply<'a, Option<Versioned>> {
        Box::pin(async move {
            let request = RangeRequest { key: self.place.key(key), ..RangeRequest::default() };
            Ok(self.range(request).await?.kvs.first().map(versioned))
        })
    }

    fn list<'a>(&'a self, prefix: &'a str) -> Reply<'a, Listing> {
        Box::pin(self.list_all(prefix, false))
    }

    fn transact<'a>(&'a self, transaction: &'a Transaction) -> Reply<'a, Outcome> {
        Box::pin(self.transact_once(transaction))
    }

    fn watch<'a>(&'a self, prefix: &'a str, after: Revision) -> Reply<'a, Watch> {
        Box::pin(self.watch_from(prefix, after))
    }
}
