//! Migrates the store of a running cluster from the embedded backend to etcd.
//!
//! 1. The etcd is marked as the target of an unfinished migration ([`MIGRATING`]). No node uses an etcd with this mark.
//! 2. The embedded store refuses writes. Readers and running jobs are not affected; a job migration that is about to
//!    commit stays paused and retries.
//! 3. All records are copied and compared.
//! 4. The embedded store is sealed: from then on it redirects every request to etcd. This is the commit point. After a
//!    crash before it, the embedded store continues unchanged.
//!
//! The other nodes learn the new location from the responses to their next requests ([`daemon_node::store::client::StoreClient`]),
//! and renew their leases there.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use api::{ApiError, ErrorKind, StoreMigrationReport};
use cluster_addr::store::etcd::EtcdLocation;
use cluster_addr::store::{ClusterStore, Entry, Expect, Outcome, StoreError, Transaction};
use cluster_addr::{Embedded, Etcd};
use daemon_node::node::Node;
use daemon_node::node::cluster_file::save_cluster_file;
use daemon_node::peer::request;
use daemon_node::store::client::Backend;
use daemon_node::store::keys::MIGRATING;
use daemon_node::task::boxed;

/// How long the node that serves the store may take to migrate it.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum number of records, and of bytes, that one transaction copies.
const CHUNK: (usize, usize) = (100, 512 * 1024);
/// Maximum number of attempts at a write whose outcome is unknown.
const TRIES: usize = 10;

/// Migrates the store to the etcd at `to`, from whichever node serves it.
///
/// # Errors
/// Why the migration failed. The embedded store stays in use, unless the message says otherwise.
#[boxed]
pub async fn migrate(node: &Arc<Node>, to: &str) -> Result<StoreMigrationReport, ApiError> {
    match node.store.backend() {
        Some(Backend::Remote(server)) => {
            let request = request::MigrateStore { to: to.to_owned() };
            Ok(node.peers.request_within(server, request, TIMEOUT).await?)
        }
        _ => migrate_here(node, to).await,
    }
}

/// Migrates the store that this node serves.
///
/// # Errors
/// As [`migrate`].
#[boxed]
pub async fn migrate_here(node: &Arc<Node>, to: &str) -> Result<StoreMigrationReport, ApiError> {
    let place: EtcdLocation = to.parse().map_err(|error| ApiError::new(ErrorKind::Invalid, error))?;
    let backend = match node.store.backend() {
        Some(Backend::Local(backend)) => backend,
        Some(Backend::Etcd(etcd)) => {
            let message = format!("the cluster store is already in {}", etcd.location());
            return Err(ApiError::new(ErrorKind::Conflict, message));
        }
        _ => {
            return Err(ApiError::new(
                ErrorKind::Unavailable,
                format!("node {} doesn't serve the cluster store", node.name),
            ));
        }
    };
    let cluster = node.store.cluster()?;
    let id = cluster.record().id;
    let failed = |error: anyhow::Error| {
        ApiError::new(ErrorKind::Unavailable, format!("the cluster store was not migrated: {error:#}"))
            .hint("try again; the next attempt removes the partial copy")
    };
    let etcd = node.store.connect_etcd(place).await.map_err(|error| failed(error.into()))?;
    prepare(&etcd, &id).await.map_err(failed)?;
    let began = Instant::now();
    let copied = copy(&backend, &etcd).await;
    let records = copied.map_err(|error| {
        backend.resume_writes();
        failed(error)
    })?;
    if let Err(error) = backend.seal(&etcd.location().to_string()) {
        // Neither backend may be used until the file is reopened and shows whether the seal was written.
        let message = format!("it is unknown whether the cluster store was migrated: {error}");
        return Err(ApiError::new(ErrorKind::Internal, message)
            .hint(format!("restart the daemon on node {} to resolve this", node.name)));
    }
    let held_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
    let to = etcd.location().to_string();
    tracing::info!(to, records, held_ms, "the cluster store was migrated");
    if let Err(error) = finish(&etcd).await {
        tracing::warn!(error = format!("{error:#}"), "the migration mark stays in etcd until this daemon is restarted");
    }
    node.store.location().change(Backend::Etcd(Arc::new(etcd)));
    after_change(node).await;
    Ok(StoreMigrationReport { to, records, held_ms })
}

/// If the store's backend has changed, renews this node's leases in it and saves its location.
#[boxed]
pub async fn after_change(node: &Node) {
    let Ok(cluster) = node.store.cluster() else { return };
    if !node.store.location().take_changed() {
        return;
    }
    if let Err(error) = cluster.reopen().await {
        drop(node.store.report_error(error));
        node.store.location().put_changed();
        return;
    }
    if let Err(error) = save_cluster_file(node, &cluster.record()) {
        tracing::warn!(%error, "can't save the store's new location");
    }
}

/// Refuses to use an etcd that is the target of an unfinished store migration.
///
/// # Errors
/// If it is, or if it doesn't respond.
#[boxed]
pub async fn refuse_unfinished(store: &dyn ClusterStore) -> anyhow::Result<()> {
    if store.get(MIGRATING).await?.is_some() {
        bail!(
            "a cluster store is being migrated to this etcd; if that was interrupted, repeat `migd cluster \
             migrate-store`"
        );
    }
    Ok(())
}

/// Removes the migration mark, after the embedded store was sealed.
///
/// # Errors
/// If the etcd does not respond.
#[boxed]
pub async fn finish(etcd: &Etcd) -> anyhow::Result<()> {
    for _ in 0..TRIES {
        // Deleting the mark twice is harmless.
        match etcd.transact(&Transaction::default().delete(MIGRATING)).await {
            Ok(_) => return Ok(()),
            Err(StoreError::Unknown(_)) => {}
            Err(error) => return Err(error).context("can't remove the migration mark"),
        }
    }
    bail!("etcd did not confirm that the migration mark was removed");
}

/// Marks the etcd, and removes what an interrupted attempt has left there.
async fn prepare(etcd: &Etcd, cluster: &str) -> anyhow::Result<()> {
    let there = etcd.list("").await?.entries;
    let mark = there.iter().find(|entry| entry.key == MIGRATING);
    match mark {
        Some(mark) if mark.versioned.value == cluster.as_bytes() => {}
        None if there.is_empty() => {}
        _ => {
            bail!(
                "{} holds {} unrelated records; append /KEY-PREFIX to the URL to use a separate key prefix",
                etcd.location(),
                there.len()
            )
        }
    }
    write(etcd, &Transaction::default().put(MIGRATING, cluster.as_bytes().to_vec())).await?;
    for entries in there.chunks(CHUNK.0) {
        let leftovers = entries.iter().filter(|entry| entry.key != MIGRATING);
        let remove = leftovers.fold(Transaction::default(), |all, entry| all.delete(&entry.key));
        write(etcd, &remove).await?;
    }
    Ok(())
}

/// Copies all records and returns their number. The embedded store still refuses writes afterwards.
async fn copy(backend: &Embedded, etcd: &Etcd) -> anyhow::Result<usize> {
    let listing = backend.suspend_writes("it is being migrated to another backend; try again")?;
    let records: Vec<_> = listing.entries.iter().map(|entry| (&*entry.key, &*entry.versioned.value)).collect();
    write_all(etcd, &records).await?;
    let mut copy = etcd.list("").await?.entries;
    copy.retain(|entry| entry.key != MIGRATING);
    let same = |(one, other): (&Entry, &Entry)| one.key == other.key && one.versioned.value == other.versioned.value;
    if copy.len() != listing.entries.len() || !copy.iter().zip(&listing.entries).all(same) {
        bail!("the copy in {} differs from the original: another client writes there", etcd.location());
    }
    Ok(copy.len())
}

/// Writes key-value pairs into a store that no other client uses.
///
/// # Errors
/// If a write fails.
#[boxed]
pub async fn write_all(to: &dyn ClusterStore, mut records: &[(&str, &[u8])]) -> anyhow::Result<()> {
    while !records.is_empty() {
        let mut bytes = 0;
        let fits = |(key, value): &&(&str, &[u8])| {
            bytes += key.len() + value.len();
            bytes <= CHUNK.1
        };
        let count = records.iter().take(CHUNK.0).take_while(fits).count().max(1);
        let (now, later) = records.split_at(count);
        let put = |all: Transaction, (key, value): &(&str, &[u8])| all.put(*key, value.to_vec());
        write(to, &now.iter().fold(Transaction::default(), put)).await?;
        records = later;
    }
    Ok(())
}

/// Writes unconditionally and retries if the outcome is unknown, which is safe because there is no other writer.
async fn write(to: &dyn ClusterStore, transaction: &Transaction) -> anyhow::Result<()> {
    debug_assert!(!transaction.conditions.iter().any(|(_, expect)| matches!(expect, Expect::Revision(_))));
    if transaction.writes.is_empty() {
        return Ok(());
    }
    for _ in 0..TRIES {
        match to.transact(transaction).await {
            Ok(Outcome::Done(_)) => return Ok(()),
            Ok(Outcome::Conflict { key, .. }) => bail!("{key} is in use"),
            Err(StoreError::Unknown(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    bail!("the new store did not confirm a write");
}
