//! Backs up the cluster store and restores it.
//!
//! A restored store is an embedded store on the node where `migd cluster restore` ran. The other nodes discover it
//! there and reconcile it with their running jobs ([`daemon_cluster::replication::restore`]).

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use api::{ApiError, BACKUP_FORMAT, Backup, BackupRecord, ErrorKind, unix_ms};
use cluster_addr::records::{CLUSTER_KEY, LOST, LostJob, decode, job_key, restart_key};
use cluster_addr::store::{ClusterStore, Transaction};
use cluster_addr::{ClusterRecord, Embedded};
use daemon_cluster::replication::{migrate, restore};
use daemon_node::node::cluster_file::{self, ClusterFile};
use daemon_node::peer::Peers;
use daemon_node::peer::trust::IDENTITY_DIR;
use daemon_node::state_dir;
use daemon_node::store::etcd_member::{program, salvage};
use daemon_node::store::handle::Store;
use daemon_node::store::manifests::definition_key;
use daemon_node::store::stored_definition::StoredDefinition;
use daemon_node::store::{keys, restart_record, restore_record};
use daemon_node::task::boxed;
use host::paths::StatePaths;
use identity::ca::{self, CertificateAuthority};
use identity::credentials::write_private;
use identity::issued_tokens::{self, IssuedTokens};

use crate::configuration;

/// Makes a backup of the store.
///
/// # Errors
/// If the store is unreachable and this node has no replica.
#[boxed]
pub async fn create(store: &Store, peers: &Peers) -> Result<Backup, ApiError> {
    let (listing, is_outdated) = match store.client().list("").await {
        Ok(listing) => (listing, false),
        // The quorum is lost, perhaps permanently: read the local replica.
        Err(error) if store.etcd_member().has_data() => match salvage::list(store.etcd_member()).await {
            Ok(listing) if listing.entries.iter().all(|entry| entry.key != keys::MIGRATING) => (listing, true),
            // The store was never migrated to this member.
            Ok(_) => return Err(store.report_error(error.into())),
            Err(cause) => {
                let message = format!("{error}; the local replica can't be read either: {cause:#}");
                return Err(ApiError::new(ErrorKind::Unavailable, message)
                    .hint("run the command on another node that `migd nodes` lists with the role `directory`"));
            }
        },
        Err(error) => return Err(store.report_error(error.into())),
    };
    let records =
        listing.entries.into_iter().map(|entry| BackupRecord { key: entry.key, value: entry.versioned.value });
    let records: Vec<_> = records.collect();
    let Some(cluster) = records.iter().find(|record| record.key == CLUSTER_KEY) else {
        return Err(ApiError::internal("the store has no cluster record"));
    };
    let cluster: ClusterRecord =
        decode(CLUSTER_KEY, &cluster.value).map_err(|error| store.report_error(error.into()))?;
    let backup = Backup {
        format: BACKUP_FORMAT,
        release: env!("CARGO_PKG_VERSION").into(),
        cluster: cluster.id,
        made_ms: unix_ms(),
        is_outdated,
        authority: fs::read_to_string(peers.trust.dir().join(ca::FILE)).ok(),
        records,
        checksum: None,
    };
    Ok(backup.sealed())
}

/// Restores a backup into the state directory of a node whose daemon is stopped. The daemon serves the store once it is
/// started with `--create` or as a service.
///
/// # Errors
/// If the backup is damaged, the daemon is running, the node belongs to another cluster, or a file can't be written. The previous store is
/// then left in place.
pub async fn restore(state: &Path, backup: &Backup) -> anyhow::Result<()> {
    if backup.format > BACKUP_FORMAT {
        bail!("this backup was made by migd {}, and this release can't read it: upgrade migd", backup.release);
    }
    if backup.is_damaged() {
        bail!("this backup is damaged: its content doesn't match its checksum; restore another one");
    }
    let paths = StatePaths::new(state);
    state_dir::create(paths.root())?;
    let _lock =
        state_dir::lock(&paths).context("stop the daemon first (systemctl stop migd); its jobs keep running")?;
    if let Some(there) = ClusterFile::read(state)?.filter(|there| there.cluster != backup.cluster) {
        bail!("this node belongs to cluster {}, but the backup is of cluster {}", there.cluster, backup.cluster);
    }
    let new = prepare(state, backup).await?;
    let mut choice = vec!["create = true".to_owned()];
    if CertificateAuthority::load(&state.join(IDENTITY_DIR))?.is_some() {
        choice.push("secured = true".into());
    }
    configuration::write_bootstrap_file(state, &choice)?;
    activate(&paths, &new)?;
    program::kill_leftover(&paths.replica());
    for left in [state.join(cluster_file::FILE), paths.replica()] {
        let removed = if left.is_dir() { fs::remove_dir_all(&left) } else { fs::remove_file(&left) };
        match removed {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(error).with_context(|| format!("can't remove {}", left.display()));
            }
            _ => {}
        }
    }
    Ok(host::durable::sync_entry(&paths.replica())?)
}

/// Writes a backup's store to a new file in the state directory, and installs its CA key and tokens. Returns the file.
///
/// # Errors
/// If a file can't be written.
pub(super) async fn prepare(state: &Path, backup: &Backup) -> anyhow::Result<PathBuf> {
    let new = state.join("directory.new");
    let _ = fs::remove_file(&new);
    let directory = Embedded::open(&new)?;
    // Continue at a revision far above that of any earlier store, whose revisions only count changes.
    directory.continue_at(unix_ms() << 8)?;
    let mark = restore_record::mark(&backup.records);
    let kept = backup.records.iter().filter(|record| !keys::ALL.contains(&&*record.key));
    let mut records: Vec<(&str, &[u8])> = kept.map(|record| (&*record.key, &*record.value)).collect();
    records.push((keys::RESTORED, &mark));
    migrate::write_all(&directory, &records).await?;
    cancel_failovers(&directory).await?;
    drop(directory);

    let dir = state.join(IDENTITY_DIR);
    if let Some(text) = &backup.authority
        && CertificateAuthority::load(&dir)?.is_none()
    {
        write_private(&dir, ca::FILE, text.as_bytes())?;
    }
    let tokens = backup.records.iter().find(|record| record.key == keys::TOKENS);
    if let Some(tokens) = tokens.and_then(|record| IssuedTokens::from_text(&record.value).ok()) {
        write_private(&dir, issued_tokens::FILE, &tokens.to_text())?;
    }
    Ok(new)
}

/// Makes the file from [`prepare`] the node's store, and sets the previous one aside.
///
/// # Errors
/// As rename(2).
pub(super) fn activate(paths: &StatePaths, new: &Path) -> anyhow::Result<()> {
    if paths.store_file().exists() {
        let former = restore::former(paths);
        let _ = fs::remove_file(&former);
        fs::hard_link(paths.store_file(), former)?;
    }
    fs::rename(new, paths.store_file())?;
    host::durable::sync_entry(&paths.store_file())?;
    Ok(())
}

/// Leaves the jobs that a backup lists as lost to `migd start`. They may have been replaced or removed since, which no
/// node's disk would show.
async fn cancel_failovers(store: &Embedded) -> anyhow::Result<()> {
    for entry in store.list(LOST).await?.entries {
        let id = decode::<LostJob>(&entry.key, &entry.versioned.value)?.job.id;
        let (Some(restart), None) = (store.get(&restart_key(&id)).await?, store.get(&job_key(&id)).await?) else {
            continue;
        };
        // Earlier releases have the definition only in the restart record.
        let definition = restart_record::decode(&restart.value).ok().and_then(|it| StoredDefinition::encode(&it));
        if let Some(definition) = definition {
            store
                .transact(&Transaction::default().put(definition_key(&id), definition).delete(restart_key(&id)))
                .await?;
        }
    }
    Ok(())
}
