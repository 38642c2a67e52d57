//! Keeps stops and removals that no job directory records, so that they outlast a restore of the store.
//!
//! The file `receipts/ID` is the manifest that this node has written. [`lifecycle::Receipt`] has the rules.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use api::{ApiError, ErrorKind, unix_ms};
use cluster_addr::JobId;
use cluster_addr::records::{decode, encode, lost_key, restart_key};
use cluster_addr::store::Transaction;
use daemon_node::node::Node;
use daemon_node::store::manifests::{self, Manifest, Records, Status, manifest_key};
use host::{durable, reserve};
use lifecycle::{Correction, Intent, Receipt};

use super::{held_addresses, sweep_request};

/// Keeps a job from being restarted, if it is lost.
///
/// # Errors
/// If the store is unreachable, or the records have changed. If the receipt can't be saved; the job is then stopped
/// until the store is restored.
pub(crate) async fn stop_lost(node: &Node, records: &Records) -> Result<(), ApiError> {
    records.stop_lost(&node.store).await?;
    if let Some(mut manifest) = records.lost().and(records.marked(Status::Idle)) {
        manifest.version.raise(Intent::Stop);
        keep(node, &manifest).await.map_err(|error| {
            let (job, own) = (&manifest.job.name, &node.name);
            let message = format!(
                "job {job} is stopped, but a restore of the store could start it again, because node {own} can't write \
                 to {}: {error}",
                directory(node).display()
            );
            ApiError::new(ErrorKind::Unavailable, message).hint("repeat the command on another node")
        })?;
    }
    Ok(())
}

/// Keeps the tombstone that has just replaced these records. A failure is only logged, because the job is gone. An older
/// backup then lists it again, but a removed job doesn't run: its own node lacks it, or the receipt of its stop applies.
pub(crate) async fn keep_removal(node: &Node, records: &Records) {
    if let Some(mut manifest) = records.marked(Status::Removed) {
        manifest.job.command.clear();
        if let Err(error) = keep(node, &manifest).await {
            tracing::warn!(%error, "can't save a receipt; an older backup of the store would list the job");
        }
    }
}

/// Writes the stops and removals that a restored store lacks. The node must not register before this has succeeded.
///
/// # Errors
/// If the store is unreachable, or a job's records have just changed.
pub(crate) async fn apply_all(node: &Node) -> Result<(), ApiError> {
    let directory = directory(node);
    let read = tokio::task::spawn_blocking(move || Vec::from_iter(files(&directory).filter_map(|file| read(&file))));
    for kept in read.await.map_err(ApiError::internal)? {
        apply(node, kept).await?;
    }
    Ok(())
}

/// Deletes the receipts that are older than `age`, unless a node is down and so may still need them.
pub(crate) async fn expire(node: &Node, age: Duration) {
    if node.members.any(|member| !member.is_alive()) {
        return;
    }
    let directory = directory(node);
    if let Ok(Err(error)) = tokio::task::spawn_blocking(move || delete_older(&directory, age)).await {
        tracing::warn!(%error, "can't delete an expired receipt");
    }
}

fn delete_older(directory: &Path, age: Duration) -> io::Result<()> {
    let is_old = |kept: Manifest| Duration::from_millis(unix_ms().saturating_sub(kept.updated_ms)) > age;
    files(directory).filter(|file| read(file).is_some_and(is_old)).try_for_each(fs::remove_file)
}

async fn apply(node: &Node, kept: Manifest) -> Result<(), ApiError> {
    let (store, id, version) = (&*node.store, &kept.job.id, kept.version);
    let records = Records::read(store, id).await?;
    let runs = |it: &Manifest| it.status == Status::Claimed && it.exit.is_none();
    let has_run_since = records.manifest().is_some_and(|it| runs(it) && it.updated_ms > kept.updated_ms);
    let receipt =
        Receipt { version, is_removed: kept.status == Status::Removed, fails_over: !kept.failover.is_manual() };
    let Some(correction) = receipt.correct(&records.seen_from(&kept.job.owner.node), has_run_since) else {
        return Ok(());
    };
    let later = records.later_manifest();
    let written = match correction {
        Correction::Stop(starts) => {
            let status = records.manifest().map_or(Status::Claimed, |manifest| manifest.status);
            let stopped = records.mark(status, |it| {
                if let Some(later) = later {
                    (it.job, it.version) = (later.job.clone(), later.version);
                }
                (it.version.starts, it.version.intent) = (starts, Intent::Stop);
            });
            manifests::commit(store, &stopped.delete(restart_key(id))).await.map_err(|error| store.report_error(error))
        }
        Correction::Replace => {
            let missing = encode(&Manifest { status: Status::Missing, ..kept.clone() });
            let replaced =
                records.unchanged().delete(lost_key(id)).delete(restart_key(id)).put(manifest_key(id), missing);
            records.release_with(store, &replaced).await
        }
        Correction::Bury => {
            held_addresses::release(store, id).await?;
            let tombstone = Transaction::default().put(manifest_key(id), encode(&kept));
            records.release_with(store, &records.erase().and(&tombstone)).await
        }
    };
    // A write without a response may have been applied.
    for job in records.job().into_iter().chain(later.map(|it| &it.job)) {
        sweep_request::send(node, &job.owner.node).await;
    }
    written.inspect(|()| tracing::info!(job = %id, ?correction, "repeated a command that the restored store lacked"))
}

async fn keep(node: &Node, manifest: &Manifest) -> io::Result<()> {
    let directory = directory(node);
    let (file, content) = (directory.join(manifest.job.id.as_str()), encode(manifest));
    let write = move || -> io::Result<()> {
        reserve::retry(&directory, 0, &|| fs::create_dir_all(&directory))?;
        durable::sync_entry(&directory)?;
        durable::replace(&file, &content)
    };
    tokio::task::spawn_blocking(write).await?
}

fn directory(node: &Node) -> PathBuf {
    node.paths.root().join("receipts")
}

/// The receipts, without the temporary files of interrupted writes.
fn files(directory: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter(|it| it.file_name().to_string_lossy().parse::<JobId>().is_ok()).map(|entry| entry.path())
}

fn read(file: &Path) -> Option<Manifest> {
    let read = fs::read(file).and_then(|bytes| decode("receipt", &bytes).map_err(io::Error::other));
    read.inspect_err(|error| tracing::warn!(file = %file.display(), %error, "can't read a receipt")).ok()
}

#[cfg(test)]
mod tests {
    use cluster_addr::records::{JobRecord, Owner};

    use super::*;

    #[test]
    fn only_old_and_readable_receipts_expire() {
        let directory = tempfile::tempdir().unwrap();
        let write = |(number, updated_ms)| {
            let job = JobRecord {
                id: JobId::from_entropy([number; 12]),
                name: "db".to_owned(),
                address: [10, 77, 0, number].into(),
                address6: None,
                reservation: None,
                owner: Owner { node: "a".to_owned(), epoch: 1 },
                home: None,
                command: Vec::new(),
                started_ms: 0,
            };
            let file = directory.path().join(job.id.as_str());
            fs::write(&file, encode(&Manifest { updated_ms, ..Manifest::new(job, Status::Removed) })).unwrap();
            file
        };
        let [old, recent, future, damaged] = [(1, 0), (2, unix_ms()), (3, 2 * unix_ms()), (4, 0)].map(write);
        fs::write(&damaged, "{").unwrap();
        delete_older(directory.path(), Duration::from_hours(1)).unwrap();
        assert_eq!([old, recent, future, damaged].map(|file| file.exists()), [false, true, true, true]);
    }
}
