//! The cluster store: a key-value store with transactions and watches. Its backends are [`embedded`] and `etcd`.
//!
//! Every backend guarantees that:
//! - transactions are linearizable;
//! - the revision grows with every transaction that writes;
//! - a watch reports every change after its starting revision, in order and without gaps, or fails with
//!   [`StoreError::Compacted`], after which the caller must list again.

pub mod embedded;
#[cfg(feature = "etcd")]
pub mod etcd;

use std::{future::Future, pin::Pin};

use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

/// The sequence number of a change in the store. 0 means before the first change.
pub type Revision = u64;

/// The result of a store operation. The future is boxed, so that the backend can be chosen at run time.
pub type Reply<'a, T> = Pin<Box<dyn Future<Output = Result<T, StoreError>> + Send + 'a>>;

/// Longest key in bytes.
pub const KEY_MAX: usize = 512;

/// Longest value in bytes.
pub const VALUE_MAX: usize = 64 * 1024;

/// Maximum number of conditions, and of writes, in one transaction.
pub const TRANSACTION_MAX: usize = 128;

/// Maximum total size of the keys and values in one transaction, in bytes.
pub const TRANSACTION_BYTES_MAX: usize = 1 << 20;

/// A value with the revision that wrote it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versioned {
    /// The bytes stored.
    #[serde(with = "serde_bytes")]
    pub value: Vec<u8>,
    /// Revision of the transaction that wrote them.
    pub revision: Revision,
}

/// A key and its value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The key.
    pub key: String,
    /// Its value.
    pub versioned: Versioned,
}

/// All entries under a prefix, and the revision they were read at (where a watch continues).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    /// Entries in order of key.
    pub entries: Vec<Entry>,
    /// The store's revision when the listing was read.
    pub revision: Revision,
}

/// A transaction's condition on a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expect {
    /// Nothing is stored under the key.
    Absent,
    /// The key was last written at this revision.
    Revision(Revision),
    /// Exactly these bytes are stored under the key, whenever they were written.
    Value(serde_bytes::ByteBuf),
}

impl Expect {
    /// [`Expect::Value`] of these bytes.
    #[must_use]
    pub fn value(bytes: Vec<u8>) -> Self {
        Self::Value(serde_bytes::ByteBuf::from(bytes))
    }

    /// Whether the condition holds for a key whose stored value is `found`.
    #[must_use]
    pub fn holds(&self, found: Option<&Versioned>) -> bool {
        match (self, found) {
            (Self::Absent, None) => true,
            (Self::Revision(wanted), Some(found)) => found.revision == *wanted,
            (Self::Value(wanted), Some(found)) => found.value == **wanted,
            _ => false,
        }
    }
}

/// Conditions, and the writes that happen only if all of them hold.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Transaction {
    /// All of these must hold.
    pub conditions: Vec<(String, Expect)>,
    /// Applied atomically. Each is a value to store, or `None` to delete the key.
    pub writes: Vec<(String, Option<serde_bytes::ByteBuf>)>,
}

impl Transaction {
    /// Adds a condition.
    #[must_use]
    pub fn expect(mut self, key: impl Into<String>, expect: Expect) -> Self {
        self.conditions.push((key.into(), expect));
        self
    }

    /// Adds a write.
    #[must_use]
    pub fn put(mut self, key: impl Into<String>, value: Vec<u8>) -> Self {
        self.writes.push((key.into(), Some(serde_bytes::ByteBuf::from(value))));
        self
    }

    /// Adds a deletion.
    #[must_use]
    pub fn delete(mut self, key: impl Into<String>) -> Self {
        self.writes.push((key.into(), None));
        self
    }

    /// Adds the conditions and writes of another transaction. Its writes replace those of the same keys.
    #[must_use]
    pub fn and(mut self, other: &Transaction) -> Self {
        self.writes.retain(|(key, _)| other.writes.iter().all(|(replaced, _)| replaced != key));
        self.writes.extend_from_slice(&other.writes);
        self.conditions.extend_from_slice(&other.conditions);
        self
    }

    /// Checks the transaction against the size limits. Backends call this first.
    ///
    /// # Errors
    /// [`StoreError::Invalid`].
    pub fn check(&self) -> Result<(), StoreError> {
        let invalid = |text: String| Err(StoreError::Invalid(text));
        let Self { conditions, writes } = self;
        if conditions.len() > TRANSACTION_MAX || writes.len() > TRANSACTION_MAX {
            return invalid(format!("more than {TRANSACTION_MAX} conditions or writes"));
        }
        let mut bytes = 0;
        for key in conditions.iter().map(|(key, _)| key).chain(writes.iter().map(|(key, _)| key)) {
            bytes += key.len();
            if key.is_empty() || key.len() > KEY_MAX {
                return invalid(format!("a key must have 1 to {KEY_MAX} bytes, not {}", key.len()));
            }
        }
        let expected = conditions.iter().filter_map(|(key, expect)| match expect {
            Expect::Value(value) => Some((key, value)),
            Expect::Absent | Expect::Revision(_) => None,
        });
        let written = writes.iter().filter_map(|(key, value)| Some((key, value.as_ref()?)));
        for (key, value) in expected.chain(written) {
            bytes += value.len();
            if value.len() > VALUE_MAX {
                return invalid(format!("the value for {key} is longer than {VALUE_MAX} bytes"));
            }
        }
        if bytes > TRANSACTION_BYTES_MAX {
            return invalid(format!("the transaction has {bytes} bytes, more than {TRANSACTION_BYTES_MAX}"));
        }
        let mut keys: Vec<_> = writes.iter().map(|(key, _)| key).collect();
        keys.sort_unstable();
        match keys.windows(2).find(|pair| pair[0] == pair[1]) {
            Some(pair) => invalid(format!("{} is written twice", pair[0])),
            None => Ok(()),
        }
    }
}

/// The definite outcome of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// All conditions held and the writes are durable.
    Done(Revision),
    /// A condition did not hold; nothing was written.
    Conflict {
        /// The first key whose condition failed.
        key: String,
        /// The key's current value.
        found: Option<Versioned>,
    },
}

/// One change that a watch reports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// Revision of the change.
    pub revision: Revision,
    /// The key that changed.
    pub key: String,
    /// Its new value; `None` after a deletion.
    pub value: Option<serde_bytes::ByteBuf>,
}

/// A stream of changes in order of revision. It ends (yields `None`) if the backend can't continue it; the caller then
/// starts a new watch from the last revision it saw.
#[derive(Debug)]
pub struct Watch(pub mpsc::UnboundedReceiver<Change>);

impl Watch {
    /// The next change.
    pub async fn next(&mut self) -> Option<Change> {
        self.0.recv().await
    }
}

/// The reason why a store operation failed.
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoreError {
    /// The store was not reached; nothing was changed.
    #[error("the cluster store can't be reached: {0}")]
    Unreachable(String),
    /// The request was sent, but the response was lost or inconclusive: the write may or may not have been applied.
    /// Read the key to find out.
    #[error("the cluster store did not confirm the write, which may or may not have been applied: {0}")]
    Unknown(String),
    /// The backend's storage failed; nothing was changed.
    #[error("storage error in the cluster store: {0}")]
    Storage(String),
    /// The requested changes were removed from the history. List again, and watch from the listing's revision.
    #[error("changes before revision {0} are no longer kept")]
    Compacted(Revision),
    /// The store has migrated to another backend; nothing was changed. Contains the new `EtcdLocation` as text.
    #[error("the cluster store has moved to {0}")]
    Moved(String),
    /// The request is invalid, for example because it exceeds a size limit.
    #[error("invalid request to the cluster store: {0}")]
    Invalid(String),
}

/// The single source of truth for who owns each job and address. See the [module](self) for its guarantees.
pub trait ClusterStore: Send + Sync + 'static {
    /// Reads a key.
    fn get<'a>(&'a self, key: &'a str) -> Reply<'a, Option<Versioned>>;

    /// Reads all keys that start with a prefix.
    fn list<'a>(&'a self, prefix: &'a str) -> Reply<'a, Listing>;

    /// Atomically checks the conditions and applies the writes.
    fn transact<'a>(&'a self, transaction: &'a Transaction) -> Reply<'a, Outcome>;

    /// Reports changes under a prefix that come after a revision.
    fn watch<'a>(&'a self, prefix: &'a str, after: Revision) -> Reply<'a, Watch>;
}
