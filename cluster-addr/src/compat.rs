//! Deprecated names that earlier releases exported.

#![allow(missing_docs, deprecated)]

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use crate::allocator::{AddressState, Allocator, BlockUsage};
use crate::cluster::{Cluster, ClusterError, NewJob, NodeRemoval, RestartSpec, Snapshot};
use crate::records::{ClusterRecord, JobRecord};
use crate::store::embedded::Embedded;
use crate::store::{Listing, Revision, StoreError};

#[deprecated(note = "renamed to `AddressChoice`")]
pub use crate::cluster::AddressChoice as Wanted;
#[deprecated(note = "renamed to `ClusterStore`")]
pub use crate::store::ClusterStore as Directory;
#[deprecated(note = "renamed to `StoreError`")]
pub use crate::store::StoreError as DirectoryError;

#[deprecated(note = "renamed to `store`")]
pub mod directory {
    pub use crate::store::{
        Change, ClusterStore as Directory, Entry, Expect, KEY_MAX, Listing, Outcome, Reply, Revision,
        StoreError as DirectoryError, TRANSACTION_BYTES_MAX, TRANSACTION_MAX, Transaction, VALUE_MAX, Versioned, Watch,
    };
}

#[deprecated(note = "moved to `store::embedded`")]
pub mod embedded {
    pub use crate::store::embedded::{Embedded, HISTORY_MAX};
}

#[cfg(feature = "etcd")]
#[deprecated(note = "moved to `store::etcd`")]
pub mod etcd {
    pub use crate::store::etcd::{Dial, Dialling, Etcd, Link, Replica, TlsFiles, peer_url};
    use crate::store::{Listing, StoreError};

    #[deprecated(note = "renamed to `EtcdLocation`")]
    pub type Place = crate::store::etcd::EtcdLocation;

    #[doc(hidden)]
    impl Etcd {
        #[deprecated(note = "renamed to `location`")]
        pub fn place(&self) -> &Place {
            self.location()
        }

        #[deprecated(note = "renamed to `list_serializable`")]
        pub async fn list_of_one(&self, prefix: &str) -> Result<Listing, StoreError> {
            self.list_serializable(prefix).await
        }
    }
}

/// Re-exported by [`crate::allocator`].
pub(crate) mod in_allocator {
    #[deprecated(note = "renamed to `AddressState`")]
    pub use crate::allocator::AddressState as Standing;
    #[deprecated(note = "renamed to `RecordedState`")]
    pub use crate::allocator::RecordedState as Recorded;

    #[deprecated(note = "renamed to `BlockUsage`")]
    pub type Fill = crate::allocator::BlockUsage;

    #[deprecated(note = "renamed to `QUARANTINE`")]
    pub const REST: std::time::Duration = crate::allocator::QUARANTINE;
}

/// Re-exported by [`crate::cluster`].
pub(crate) mod in_cluster {
    #[deprecated(note = "renamed to `AddressChoice`")]
    pub use crate::cluster::AddressChoice as Wanted;
    #[deprecated(note = "renamed to `RestoreOutcome`")]
    pub use crate::cluster::RestoreOutcome as Restored;

    #[deprecated(note = "renamed to `RestartSpec`")]
    pub type Anew = crate::cluster::RestartSpec;
    #[deprecated(note = "renamed to `NodeRemoval`")]
    pub type Forgotten = crate::cluster::NodeRemoval;
    #[deprecated(note = "renamed to `Snapshot`")]
    pub type Survey = crate::cluster::Snapshot;
}

#[doc(hidden)]
impl Allocator {
    #[deprecated(note = "renamed to `usage`")]
    pub fn fill(&self) -> Vec<BlockUsage> {
        self.usage()
    }

    #[deprecated(note = "renamed to `state`")]
    pub fn standing(&self, address: IpAddr, now: Duration) -> AddressState {
        self.state(address, now)
    }

    #[deprecated(note = "renamed to `quarantine`")]
    pub fn rest(&mut self, address: IpAddr, record: Revision, now: Duration) {
        self.quarantine(address, record, now);
    }

    #[deprecated(note = "renamed to `quarantine_expired`")]
    pub fn rested(&self, now: Duration, limit: usize) -> Vec<(IpAddr, Revision)> {
        self.quarantine_expired(now, limit)
    }

    #[deprecated(note = "renamed to `note_record_removed`")]
    pub fn swept(&mut self, address: IpAddr, record: Revision) {
        self.note_record_removed(address, record);
    }
}

#[doc(hidden)]
impl Cluster {
    #[deprecated(note = "renamed to `recreate_job`")]
    pub async fn create_job_anew(&self, job: NewJob, restart: RestartSpec) -> Result<JobRecord, ClusterError> {
        self.recreate_job(job, restart).await
    }

    #[deprecated(note = "renamed to `mark_node_lost`")]
    pub async fn lose_node(&self, node: &str, since_ms: u64) -> Result<NodeRemoval, ClusterError> {
        self.mark_node_lost(node, since_ms).await
    }

    #[deprecated(note = "renamed to `set_has_ca_key`")]
    pub async fn set_authority(&self, has_key: bool) -> Result<(), ClusterError> {
        self.set_has_ca_key(has_key).await
    }

    #[deprecated(note = "renamed to `snapshot`")]
    pub async fn survey(&self) -> Result<Snapshot, ClusterError> {
        self.snapshot().await
    }
}

#[doc(hidden)]
impl ClusterRecord {
    #[deprecated(note = "renamed to `format_prefixes`")]
    pub fn prefixes_in_words(&self) -> String {
        self.format_prefixes()
    }
}

#[doc(hidden)]
impl JobRecord {
    #[deprecated(note = "renamed to `address_node`")]
    pub fn addressed_at(&self) -> &str {
        self.address_node()
    }
}

#[doc(hidden)]
impl Embedded {
    #[deprecated(note = "renamed to `open_with_history`")]
    pub fn open_keeping(path: &Path, history: u64) -> Result<Self, StoreError> {
        Self::open_with_history(path, history)
    }

    #[deprecated(note = "renamed to `suspend_writes`")]
    pub fn hold(&self, reason: &str) -> Result<Listing, StoreError> {
        self.suspend_writes(reason)
    }

    #[deprecated(note = "renamed to `resume_writes`")]
    pub fn resume(&self) {
        self.resume_writes();
    }
}
