//! The nodes' labels: one record per node in the store, and a cache of them that a watch keeps current.

use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, ErrorKind};
use balance::placement::{Label, Labels};
use cluster_addr::ClusterError;
use cluster_addr::records::{decode, encode};
use cluster_addr::store::{ClusterStore, Expect, Outcome, Revision, StoreError, Transaction};
use daemon_node::node::Node;
use daemon_node::task::boxed;
use serde::{Deserialize, Serialize};

use super::context::PlacementContext;

/// Prefix of the keys. The node's name follows.
const PREFIX: &str = "label/";
/// Delay before a new watch after the last one ended.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of attempts to change labels that others are changing too.
const ATTEMPTS_MAX: usize = 64;

#[derive(Serialize, Deserialize)]
struct Record {
    labels: Labels,
}

/// Keeps the cache current.
#[boxed]
pub async fn watch(node: Arc<PlacementContext>) -> ! {
    loop {
        if let Err(error) = watch_once(&node).await {
            tracing::debug!(%error, "can't watch the labels of the nodes");
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn watch_once(node: &PlacementContext) -> Result<(), StoreError> {
    let mut moves = node.store.location().changes();
    let revision = reload(node).await?;
    let store = node.store.client();
    let mut watch = store.watch(PREFIX, revision).await?;
    loop {
        let change = tokio::select! {
            change = watch.next() => change,
            _ = moves.changed() => None,
        };
        let Some(change) = change else { return Ok(()) };
        let labels = change.value.map(|value| parse(&change.key, &value)).unwrap_or_default();
        remember(node, name_in(&change.key), labels);
    }
}

/// Reads all labels into the cache, and returns the store's revision.
///
/// # Errors
/// If the store is unreachable.
pub(crate) async fn reload(node: &PlacementContext) -> Result<Revision, StoreError> {
    let listing = node.store.client().list(PREFIX).await?;
    let labels = listing.entries.iter().map(|it| (name_in(&it.key).to_owned(), parse(&it.key, &it.versioned.value)));
    node.cache().labels = labels.collect();
    Ok(listing.revision)
}

/// Reads this node's labels from the store, never from the cache.
///
/// # Errors
/// If the store is unreachable.
pub(crate) async fn own(node: &Node) -> Result<Labels, ApiError> {
    let key = format!("{PREFIX}{}", node.name);
    let found = node.store.client().get(&key).await.map_err(|error| node.store.report_error(error.into()))?;
    Ok(found.map(|found| parse(&key, &found.value)).unwrap_or_default())
}

/// Changes the labels of node `name`, and returns them.
///
/// # Errors
/// If there is no such node, it would have too many labels, or the store is unreachable.
#[boxed]
pub async fn change(node: &PlacementContext, name: &str, add: &[Label], remove: &[Label]) -> Result<Labels, ApiError> {
    node.store.cluster()?;
    node.members.find(name).await?;
    let (store, key) = (node.store.client(), format!("{PREFIX}{name}"));
    let failed = |error: StoreError| node.store.report_error(error.into());
    for _ in 0..ATTEMPTS_MAX {
        let found = store.get(&key).await.map_err(failed)?;
        let mut labels = found.as_ref().map(|found| parse(&key, &found.value)).unwrap_or_default();
        labels.change(add, remove);
        let invalid = |problem| ApiError::new(ErrorKind::Invalid, format!("can't label node {name}: {problem}"));
        labels.check().map_err(invalid)?;
        let unchanged = found.map_or(Expect::Absent, |found| Expect::Revision(found.revision));
        let write = Transaction::default().expect(&key, unchanged);
        let write = match labels.is_empty() {
            true => write.delete(&key),
            false => write.put(&key, encode(&Record { labels: labels.clone() })),
        };
        if let Outcome::Done(_) = store.transact(&write).await.map_err(failed)? {
            remember(node, name, labels.clone());
            return Ok(labels);
        }
    }
    Err(node.store.report_error(ClusterError::Contended))
}

/// Deletes the labels of a node that was removed, so that another machine of that name doesn't get them.
///
/// # Errors
/// If the store is unreachable.
#[boxed]
pub async fn forget(node: &Node, name: &str) -> Result<(), StoreError> {
    node.store.client().transact(&Transaction::default().delete(format!("{PREFIX}{name}"))).await.map(drop)
}

fn remember(node: &PlacementContext, name: &str, labels: Labels) {
    let mut cache = node.cache();
    match labels.is_empty() {
        true => cache.labels.remove(name),
        false => cache.labels.insert(name.to_owned(), labels),
    };
}

fn name_in(key: &str) -> &str {
    key.strip_prefix(PREFIX).unwrap_or(key)
}

/// The labels in a record; none if it is unreadable, so that it can be replaced.
fn parse(key: &str, value: &[u8]) -> Labels {
    let record = decode::<Record>(key, value).inspect_err(|error| tracing::warn!(%error, "skipped a node's labels"));
    record.map(|record| record.labels).unwrap_or_default()
}
