//! The etcd backend, for clusters that need a replicated store or already have an etcd.
//!
//! Each transaction is one etcd transaction, revisions are etcd's, and reads are linearizable. A request goes to one
//! member at a time, starting with the member that last responded. If the request was certainly not applied, it goes to
//! the next member. A write that may have been applied fails with [`StoreError::Unknown`] and is never sent twice. When
//! its member fails, a watch resumes on another member after the last change that it reported.
//!
//! This is the only part of the crate that needs a tokio runtime. It is behind the `etcd` feature.
//!
//! The backend doesn't compact etcd's history; that is the operator's choice (`--auto-compaction-retention`). If
//! compaction removes a revision that is still needed, a watch fails and a listing restarts. The backend doesn't use
//! etcd's leases either: they would delete the records of a node that only can't reach the store while its jobs run.
//!
//! | module | purpose |
//! | --- | --- |
//! | `location`, `tls` | the store's URL and its TLS files |
//! | `connection`, `client`, `messages` | gRPC calls to one member |
//! | `failure` | whether a failed request may be retried |
//! | `watch` | watches that survive the failure of a member |
//! | `replicas`, `leader` | adding, removing and stopping the members that the cluster's own nodes run |

mod client;
mod connection;
mod failure;
mod leader;
mod location;
mod messages;
mod replicas;
#[cfg(test)]
mod tests;
mod tls;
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
use connection::Transport;
use failure::{CallError, Failure};
use messages::{
    Compare, DeleteRangeRequest, KeyValue, Operand, Operation, PutRequest, RangeRequest, RangeResponse, RequestOp,
    TxnRequest,
};

pub use location::{EtcdLocation, TlsFiles};
pub use replicas::{Replica, peer_url};

/// Timeout of a read on one member, after which the next member is tried.
const READ_TIMEOUT: Duration = Duration::from_millis(1500);
/// Timeout of a write. It is longer, because a write that times out can't be retried on another member.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);
/// After this time, a request starts no further round of attempts.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(4);
/// Delay before all members are tried again.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Maximum number of entries that a listing reads with one request.
const PAGE_ENTRIES: i64 = 512;

/// Whether a request modifies the store.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    /// Can be retried after any failure.
    Read,
    /// Must not be retried if it may have been applied.
    Write,
}

/// A byte stream to an etcd member.
pub trait Link: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Link for T {}

/// The future returned by [`Dial::dial`].
pub type Dialling<'a> = Pin<Box<dyn Future<Output = io::Result<Box<dyn Link>>> + Send + 'a>>;

/// Connects to the etcd members that the cluster's own nodes run (`node://` endpoints).
pub trait Dial: Send + Sync {
    /// Connects to the member on the node whose daemon listens on this address.
    fn dial(&self, node: SocketAddr) -> Dialling<'_>;
}

/// A [`ClusterStore`] kept in etcd.
pub struct Etcd {
    location: EtcdLocation,
    members: Vec<Member>,
    /// Index of the member to try first, normally the one that last responded.
    preferred: AtomicUsize,
}

struct Member {
    endpoint: String,
    client: Client,
}

impl std::fmt::Debug for Etcd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Etcd").field("location", &self.location).finish_non_exhaustive()
    }
}

impl Etcd {
    /// Creates the backend. The connection to each member is opened on first use. Must be called in a tokio runtime,
    /// which the backend keeps using.
    ///
    /// # Errors
    /// [`StoreError::Invalid`] if the endpoints are `node://` (use [`Etcd::connect_through`]), or a TLS file can't be
    /// read.
    pub async fn connect(location: EtcdLocation) -> Result<Self, StoreError> {
        if location.nodes().is_some() {
            return Err(StoreError::Invalid(format!("{location} is reachable only by the cluster's daemons")));
        }
        let transport = location.tls().map(tls::connector).transpose()?.map_or(Transport::Tcp, Transport::Tls);
        Ok(Self::new(location, |_| transport.clone()))
    }

    /// Like [`Etcd::connect`], but also accepts `node://` endpoints, which it reaches through `dial`.
    ///
    /// # Errors
    /// [`StoreError::Invalid`] if a TLS file can't be read.
    pub async fn connect_through(location: EtcdLocation, dial: Arc<dyn Dial>) -> Result<Self, StoreError> {
        match location.nodes() {
            Some(nodes) => Ok(Self::new(location, |number| Transport::Proxied(nodes[number], Arc::clone(&dial)))),
            None => Self::connect(location).await,
        }
    }

    fn new(location: EtcdLocation, transport: impl Fn(usize) -> Transport) -> Self {
        let member = |(number, endpoint): (usize, &String)| Member {
            endpoint: endpoint.clone(),
            client: Client::new(endpoint, transport(number)),
        };
        let members = location.endpoints().iter().enumerate().map(member).collect();
        Self { location, members, preferred: AtomicUsize::new(0) }
    }

    /// The store's endpoints and key prefix.
    #[must_use]
    pub fn location(&self) -> &EtcdLocation {
        &self.location
    }

    /// Sends a request to each member in turn, starting with the preferred one, until it succeeds.
    async fn with_failover<'a, T, F>(
        &'a self,
        access: Access,
        request: impl Fn(&'a Member) -> F,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, CallError>>,
    {
        let deadline = tokio::time::Instant::now() + TOTAL_TIMEOUT;
        loop {
            let mut reasons = Vec::new();
            let first = self.preferred.load(Ordering::Relaxed);
            for turn in 0..self.members.len() {
                let index = (first + turn) % self.members.len();
                let Some(member) = self.members.get(index) else { continue };
                let limit = if access == Access::Write { WRITE_TIMEOUT } else { READ_TIMEOUT };
                let failure = match tokio::time::timeout(limit, request(member)).await {
                    Ok(Ok(response)) => {
                        self.preferred.store(index, Ordering::Relaxed);
                        return Ok(response);
                    }
                    Ok(Err(error)) => Failure::of(error),
                    Err(_) => Failure::MaybeApplied(format!("no response within {} ms", limit.as_millis())),
                };
                match failure {
                    Failure::Final(error) => return Err(error),
                    Failure::MaybeApplied(reason) if access == Access::Write => {
                        // Start the next request with another member.
                        self.preferred.store(index + 1, Ordering::Relaxed);
                        return Err(StoreError::Unknown(format!("{}: {reason}", member.endpoint)));
                    }
                    Failure::MaybeApplied(reason) | Failure::NotApplied(reason) => {
                        reasons.push(format!("{}: {reason}", member.endpoint));
                    }
                }
            }
            if tokio::time::Instant::now() + RETRY_DELAY >= deadline {
                return Err(StoreError::Unreachable(reasons.join("; ")));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, StoreError> {
        self.with_failover(Access::Read, |member| member.client.range(&request)).await
    }

    /// Lists a prefix from one member's local data. This works without a quorum, but the result may be stale.
    ///
    /// # Errors
    /// [`StoreError::Unreachable`] if no member responds.
    pub async fn list_serializable(&self, prefix: &str) -> Result<Listing, StoreError> {
        self.list_all(prefix, true).await
    }

    async fn list_all(&self, prefix: &str, serializable: bool) -> Result<Listing, StoreError> {
        let first = self.location.key(prefix);
        let end = location::end_of_prefix(&first);
        let mut from = first.clone();
        let mut entries = Vec::new();
        // All pages are read at the revision of the first.
        let mut revision = 0;
        loop {
            let (key, range_end) = (from.clone(), end.clone());
            let request =
                RangeRequest { key, range_end, limit: PAGE_ENTRIES, revision, serializable, ..RangeRequest::default() };
            let page = match self.range(request).await {
                // Compaction has removed that revision, so restart the listing.
                Err(StoreError::Compacted(_)) if revision != 0 => {
                    (from, revision) = (first.clone(), 0);
                    entries.clear();
                    continue;
                }
                other => other?,
            };
            if revision == 0 {
                revision = page.header.revision;
            }
            for entry in &page.kvs {
                entries.push(Entry { key: self.location.strip(&entry.key)?, versioned: versioned(entry) });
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
        let key = |key: &String| self.location.key(key);
        let compare = |(name, expect): &(String, Expect)| {
            let operand = match expect {
                Expect::Absent => Operand::CreateRevision(0),
                // etcd never reaches a revision this large, so the condition fails.
                Expect::Revision(revision) => Operand::ModRevision(i64::try_from(*revision).unwrap_or(i64::MAX)),
                Expect::Value(value) => Operand::Value(value.to_vec()),
            };
            Compare::equal(key(name), operand)
        };
        let write = |(name, value): &(String, Option<serde_bytes::ByteBuf>)| match value {
            Some(value) => Operation::Put(PutRequest { key: key(name), value: value.to_vec() }),
            None => Operation::DeleteRange(DeleteRangeRequest { key: key(name) }),
        };
        let read =
            |(name, _): &(String, Expect)| Operation::Range(RangeRequest { key: key(name), ..RangeRequest::default() });
        let request = TxnRequest {
            compare: conditions.iter().map(compare).collect(),
            success: writes.iter().map(write).map(RequestOp::from).collect(),
            failure: conditions.iter().map(read).map(RequestOp::from).collect(),
        };
        let access = if writes.is_empty() { Access::Read } else { Access::Write };
        let result = self.with_failover(access, |member| member.client.txn(&request)).await;
        let response = match result {
            Err(StoreError::Unknown(reason)) if failure::is_full(&reason) => {
                return Err(self.outcome_after_quota_error(request, transaction, reason).await);
            }
            other => other?,
        };
        if response.succeeded {
            return Ok(Outcome::Done(unsigned(response.header.revision)));
        }
        for ((key, expect), read) in conditions.iter().zip(response.responses) {
            let Some(range) = read.response_range else { continue };
            let found = range.kvs.first().map(versioned);
            if !expect.holds(found.as_ref()) {
                return Ok(Outcome::Conflict { key: key.clone(), found });
            }
        }
        Err(StoreError::Storage("etcd rejected a transaction although all its conditions hold".to_owned()))
    }

    /// Determines the outcome of a transaction that failed with etcd's quota error. Such a write is no longer in flight.
    /// It was not applied if its conditions still hold, provided that applying it would have falsified one of them.
    async fn outcome_after_quota_error(
        &self,
        request: TxnRequest,
        transaction: &Transaction,
        reason: String,
    ) -> StoreError {
        let Transaction { conditions, writes } = transaction;
        let falsifies_condition = conditions.iter().any(|(name, expect)| {
            let written = writes.iter().find(|(other, _)| other == name).map(|(_, value)| value);
            let after = |value: &serde_bytes::ByteBuf| Versioned { value: value.to_vec(), revision: Revision::MAX };
            written.is_some_and(|value| !expect.holds(value.as_ref().map(after).as_ref()))
        });
        let probe = TxnRequest { success: Vec::new(), ..request };
        match self.with_failover(Access::Read, |member| member.client.txn(&probe)).await {
            Ok(response) if response.succeeded && falsifies_condition => StoreError::Storage(reason),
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
            let request = RangeRequest { key: self.location.key(key), ..RangeRequest::default() };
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
