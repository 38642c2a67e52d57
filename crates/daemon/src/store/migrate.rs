//! Moving the directory of a running cluster from the node that serves it to an etcd.
//!
//! 1. The etcd is marked as the target of an unfinished move ([`MIGRATING`]); no node uses an etcd with this mark.
//! 2. The old engine refuses changes. Readers and running jobs are not affected, and a job's move that is about to
//!    commit stays frozen and asks again.
//! 3. All records are copied, and compared.
//! 4. The old engine is sealed: from then on it answers every request with the new place. This step decides. After a
//!    crash before the seal, the old directory continues as if nothing had happened; after the seal, the new one is the
//!    directory.
//!
//! The other nodes learn of the new place from the answers to their next requests ([`super::directory::Current`]) and
//! renew their leases there.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use api::{ApiError, ErrorKind, Migrated};
use cluster_addr::directory::{Directory, DirectoryError, Entry, Expect, Outcome, Transaction};
use cluster_addr::{Embedded, Etcd};

use super::client::Place;
use super::keys::MIGRATING;
use crate::membership::cluster_file::remember;
use crate::node::Node;
use crate::peer::protocol::PeerRequest;

/// How long the node that serves the directory may take to move it.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Most records, and most bytes of them, that one transaction copies.
const CHUNK: (usize, usize) = (100, 512 * 1024);
/// Attempts at a change whose outcome is unknown.
const TRIES: usize = 10;

/// Moves the directory, wherever it is served.
///
/// # Errors
/// Why the directory was not moved. It is still in its old place then, unless the message says otherwise.
pub async fn migrate(node: &Arc<Node>, to: &str) -> Result<Migrated, ApiError> {
    match node.store.backend() {
        Some(Place::Remote(server)) => {
            let request = PeerRequest::MigrateDirectory { to: to.to_owned() };
            Ok(node.peers.ask_within(server, &request, TIMEOUT).await?)
        }
        _ => migrate_here(node, to).await,
    }
}

/// Moves the directory that this node serves.
///
/// # Errors
/// As [`migrate`].
pub async fn migrate_here(node: &Arc<Node>, to: &str) -> Result<Migrated, ApiError> {
    let place: cluster_addr::etcd::Place = to.parse().map_err(|error| ApiError::new(ErrorKind::Invalid, error))?;
    let engine = match node.store.backend() {
        Some(Place::Local(engine)) => engine,
        Some(Place::Etcd(etcd)) => {
            let message = format!("the directory is in {} already", etcd.place());
            return Err(ApiError::new(ErrorKind::Conflict, message));
        }
        _ => return Err(ApiError::new(ErrorKind::Unavailable, format!("node {} serves no directory", node.name))),
    };
    let cluster = node.store.cluster()?;
    let id = cluster.record().id;
    let failed = |error: anyhow::Error| {
        ApiError::new(ErrorKind::Unavailable, format!("the directory stays where it is: {error:#}"))
            .hint("try again; what was copied is removed then")
    };
    let etcd = node.store.connect_etcd(place).await.map_err(|error| failed(error.into()))?;
    prepare(&etcd, &id).await.map_err(failed)?;
    let began = Instant::now();
    let copied = copy(&engine, &etcd).await;
    let records = copied.map_err(|error| {
        engine.resume();
        failed(error)
    })?;
    if let Err(error) = engine.seal(&etcd.place().to_string()) {
        // Neither place may be used until the file was read again and shows which one is valid.
        let message = format!("it is not known whether the directory has moved: {error}");
        return Err(ApiError::new(ErrorKind::Internal, message)
            .hint(format!("restart the daemon of node {}, which finds out", node.name)));
    }
    let held_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
    let to = etcd.place().to_string();
    tracing::info!(to, records, held_ms, "the directory has moved");
    if let Err(error) = finish(&etcd).await {
        tracing::warn!(error = format!("{error:#}"), "the mark in the etcd stays until this daemon is restarted");
    }
    node.store.location().change(Place::Etcd(Arc::new(etcd)));
    after_change(node).await;
    Ok(Migrated { to, records, held_ms })
}

/// Reacts to a move of the directory: renews this node's leases there, and records the new place.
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
    if let Err(error) = remember(node, &cluster.record()) {
        tracing::warn!(%error, "can't record the directory's new place");
    }
}

/// Refuses to use an etcd into which a directory is being moved.
///
/// # Errors
/// When a directory is being moved there, or when the etcd does not answer.
pub async fn refuse_unfinished(directory: &dyn Directory) -> anyhow::Result<()> {
    if directory.get(MIGRATING).await?.is_some() {
        bail!(
            "a cluster's directory is being moved to this etcd; if that was interrupted, repeat `migd cluster migrate-directory`"
        );
    }
    Ok(())
}

/// Removes the mark after the old engine was sealed.
///
/// # Errors
/// When the etcd does not answer.
pub async fn finish(etcd: &Etcd) -> anyhow::Result<()> {
    for _ in 0..TRIES {
        // To delete the mark twice does no harm.
        match etcd.transact(&Transaction::default().delete(MIGRATING)).await {
            Ok(_) => return Ok(()),
            Err(DirectoryError::Unknown(_)) => {}
            Err(error) => return Err(error).context("can't remove the mark of the move"),
        }
    }
    bail!("the etcd did not say whether the mark of the move was removed");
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
                "{} holds {} other records; append /KEYS to the place for a key prefix of its own",
                etcd.place(),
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

/// Copies all records and returns their number. The engine still refuses changes afterwards.
async fn copy(engine: &Embedded, etcd: &Etcd) -> anyhow::Result<usize> {
    let listing = engine.hold("it is just being moved to another engine; try again")?;
    let records: Vec<_> = listing.entries.iter().map(|entry| (&*entry.key, &*entry.versioned.value)).collect();
    write_all(etcd, &records).await?;
    let mut copy = etcd.list("").await?.entries;
    copy.retain(|entry| entry.key != MIGRATING);
    let same = |(one, other): (&Entry, &Entry)| one.key == other.key && one.versioned.value == other.versioned.value;
    if copy.len() != listing.entries.len() || !copy.iter().zip(&listing.entries).all(same) {
        bail!("the copy in {} differs from the original: another client writes there", etcd.place());
    }
    Ok(copy.len())
}

/// Writes these records, by their keys, into a directory that nobody else uses.
///
/// # Errors
/// When it doesn't take them.
pub async fn write_all(to: &dyn Directory, mut records: &[(&str, &[u8])]) -> anyhow::Result<()> {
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

/// Writes without a condition, and repeats that if the outcome is unknown, because no other client writes there.
async fn write(to: &dyn Directory, transaction: &Transaction) -> anyhow::Result<()> {
    debug_assert!(!transaction.conditions.iter().any(|(_, expect)| matches!(expect, Expect::Revision(_))));
    if transaction.writes.is_empty() {
        return Ok(());
    }
    for _ in 0..TRIES {
        match to.transact(transaction).await {
            Ok(Outcome::Done(_)) => return Ok(()),
            Ok(Outcome::Conflict { key, .. }) => bail!("{key} is in use"),
            Err(DirectoryError::Unknown(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    bail!("the new directory did not say whether records were written");
}
