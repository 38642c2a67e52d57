//! The *census*: which nodes have registered their jobs and volumes in the store since its latest restore from a backup.
//!
//! Until all have, the store's silence about a job proves nothing. For example, a job that was created after the backup
//! has no record while its node is down. Its volume would look unused, and could be pruned or given to another job. So
//! each step that concludes something from a missing record first calls [`Census::require_complete`]. A node that never
//! returns leaves the census when it is forgotten.

use std::collections::HashSet;

use api::{ApiError, ErrorKind};
use cluster_addr::records::encode;
use cluster_addr::store::{ClusterStore, Transaction};

use super::handle::Store;
use super::keys::RESTORED;
use super::manifests::{Read, commit};
use crate::peer::protocol::RestoreRecord;
use crate::task::boxed;

/// The value under a node's name is the [`Census::restore`] after which it has registered.
const REGISTERED: &str = "registered/";

/// The state of the registrations.
#[derive(Debug, Clone)]
pub struct Census {
    /// The time of the latest restore; 0 if there was none.
    pub restore: u64,
    /// The nodes that have not registered.
    pub absent: Vec<cluster_addr::NodeRecord>,
}

impl Census {
    /// # Errors
    /// If the store is unreachable.
    #[boxed]
    pub async fn read(store: &Store) -> Result<Census, ApiError> {
        let (cluster, client) = (store.cluster()?, store.client());
        let read = async {
            let restore = Read::<RestoreRecord>::get(&*client, RESTORED).await?.map_or(0, |read| read.value.at_ms);
            let entries = client.list(REGISTERED).await?.entries.into_iter();
            let done: HashSet<_> =
                entries.filter(|it| it.versioned.value == encode(&restore)).map(|it| it.key).collect();
            let mut absent = cluster.nodes().await?;
            absent.retain(|node| !done.contains(&key(&node.name)));
            Ok(Census { restore, absent })
        };
        read.await.map_err(|error| store.report_error(error))
    }

    /// Whether the store's records of this node's jobs may be from a backup.
    pub fn awaits(&self, node: &str) -> bool {
        self.restore > 0 && self.absent.iter().any(|absent| absent.name == node)
    }

    /// Refuses while a node may have jobs that a restored store doesn't know.
    pub fn require_complete(&self) -> Result<(), ApiError> {
        let Some(cluster_addr::NodeRecord { name, .. }) = self.absent.first().filter(|_| self.restore > 0) else {
            return Ok(());
        };
        let message = format!("node {name} has not registered its jobs since the cluster store was restored");
        Err(ApiError::new(ErrorKind::Unavailable, message)
            .hint(format!("start its daemon; or, if it is permanently down: migd node forget {name}")))
    }
}

/// Records that a node has registered after this restore, or with `None` deletes that record.
///
/// # Errors
/// If the store is unreachable.
#[boxed]
pub async fn set(store: &Store, node: &str, restore: Option<u64>) -> Result<(), ApiError> {
    let transaction = match restore {
        Some(restore) => Transaction::default().put(key(node), encode(&restore)),
        None => Transaction::default().delete(key(node)),
    };
    commit(store, &transaction).await.map_err(|error| store.report_error(error))
}

fn key(node: &str) -> String {
    format!("{REGISTERED}{node}")
}
