//! Keeps a recent backup of the embedded store, if the store's node has [chosen](super::backup_source) this one.
//!
//! Every node asks periodically, and so learns which one can [take over](super::takeover). A backup is replaced only
//! by a later one, and deleted only when it is forbidden or no longer needed.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

use anyhow::{Context, ensure};
use api::{BACKUP_FORMAT, Backup, unix_ms};
use daemon_node::node::Node;
use daemon_node::node::cluster_file::ClusterFile;
use daemon_node::peer::protocol::backup::{BackupQuery, StoreVersion};
use daemon_node::peer::request;
use daemon_node::store::backup_state::{BackupProblem, BackupState};
use daemon_node::store::client::Backend;
use daemon_node::task;
use host::paths::StatePaths;
use identity::ca;
use serde::{Deserialize, Serialize};
use volumes::DiskUsage;

/// Interval between requests.
const INTERVAL: Duration = Duration::from_secs(2);
/// The same on the nodes of a large cluster that keep no backup.
const BYSTANDER_INTERVAL: Duration = Duration::from_secs(60);
/// The interval is at least this multiple of the last refresh's duration, up to [`BYSTANDER_INTERVAL`].
const IDLE_FACTOR: u32 = 10;
/// How long the transfer of a backup may take.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);

/// The content of the backup's file, which `migd cluster restore` accepts too.
#[derive(Serialize, Deserialize)]
pub struct Kept {
    #[serde(flatten)]
    pub backup: Backup,
    /// The address and the name of the node that served the store.
    pub server: (SocketAddr, String),
    version: StoreVersion,
    /// When it was requested, by this node's clock.
    pub requested_ms: u64,
}

impl Kept {
    pub fn path(paths: &StatePaths) -> PathBuf {
        paths.root().join("store-backup.json")
    }

    /// Reads the file; `None` if there is none. It blocks.
    ///
    /// # Errors
    /// If it is unreadable or corrupt.
    pub fn read(paths: &StatePaths) -> anyhow::Result<Option<Kept>> {
        let path = Kept::path(paths);
        let read = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.and_then(|text| Ok(serde_json::from_slice(&text)?)),
        };
        let kept: Kept = read.with_context(|| format!("can't read {}", path.display()))?;
        ensure!(!kept.backup.is_damaged(), "{} is damaged: its content doesn't match its checksum", path.display());
        Ok(Some(kept))
    }
}

/// The state of this node's side.
pub struct Keeper {
    node: Arc<Node>,
    is_willing: bool,
    /// The version of the backup on the disk, and when it was last known to be current.
    held: Option<(StoreVersion, u64)>,
    /// Why the last backup wasn't saved.
    problem: Option<String>,
}

impl Keeper {
    /// Finds the backup that an earlier daemon has saved. The store may never respond to this one.
    pub fn load(node: Arc<Node>, is_willing: bool) -> Keeper {
        let cluster = ClusterFile::read(node.paths.root()).ok().flatten().map(|saved| saved.cluster);
        let kept = Kept::read(&node.paths).unwrap_or_else(|error| {
            tracing::warn!(error = format!("{error:#}"), "the backup of the cluster store is unusable");
            None
        });
        let held = kept.filter(|kept| Some(&kept.backup.cluster) == cluster.as_ref()).map(|kept| {
            let (keeper, current_ms) = (Some(node.name.clone()), Some(kept.requested_ms));
            node.store.set_backup_state(BackupState { server: kept.server, keeper, current_ms, problem: None });
            (kept.version, kept.requested_ms)
        });
        Keeper { node, is_willing, held, problem: None }
    }

    /// Refreshes or deletes the backup.
    pub async fn run(mut self) -> ! {
        loop {
            let (node, began) = (Arc::clone(&self.node), Instant::now());
            let result = match node.store.backend() {
                Some(Backend::Remote(server)) => self.refresh(server).await,
                Some(_) if self.held.is_some() => self.discard().await,
                _ => Ok(()),
            };
            let pause = match result {
                Err(error) => {
                    tracing::debug!(error = format!("{error:#}"), "can't maintain the backup of the cluster store");
                    INTERVAL
                }
                Ok(()) => (began.elapsed() * IDLE_FACTOR).clamp(INTERVAL, BYSTANDER_INTERVAL),
            };
            let is_bystander = self.held.is_none() && node.members.is_large();
            tokio::time::sleep(if is_bystander { BYSTANDER_INTERVAL } else { pause }).await;
        }
    }

    async fn refresh(&mut self, address: SocketAddr) -> anyhow::Result<()> {
        let node = Arc::clone(&self.node);
        let requested_ms = unix_ms();
        let query = BackupQuery {
            from: node.name.clone(),
            is_willing: self.is_willing,
            held: self.held.map(|(version, current_ms)| (version, requested_ms.saturating_sub(current_ms))),
            problem: self.problem.clone(),
        };
        let response = node.peers.request_within(address, request::StoreBackup(query), TRANSFER_TIMEOUT).await?;
        let mut state = BackupState {
            server: (address, response.server),
            keeper: response.keeper,
            current_ms: response.age_ms.map(|age_ms| requested_ms.saturating_sub(age_ms)),
            problem: response.problem.map(BackupProblem::NotSaved),
        };
        if state.keeper.as_ref() != Some(&node.name) {
            let is_needless = response.is_disabled || !self.is_willing || state.current_ms.is_some();
            state.problem = response.is_disabled.then_some(BackupProblem::Disabled).or(state.problem);
            self.problem = None;
            if self.held.is_some() && !is_needless {
                // This node's backup is the best one until its successor has saved the first.
                return Ok(());
            }
            node.store.set_backup_state(state);
            return if is_needless { self.discard().await } else { Ok(()) };
        }
        let saved = match response.update {
            Some((version, backup)) => {
                let kept = Kept { backup, server: state.server.clone(), version, requested_ms };
                task::block(|| self.save(kept)).map(|()| Some(version))
            }
            // The next request fetches a backup whose file was deleted.
            None => Ok(self.held.map(|(version, _)| version).filter(|_| Kept::path(&node.paths).exists())),
        };
        let problem = saved.as_ref().err().map(|error| format!("{error:#}"));
        if let Some(reason) = problem.as_ref().filter(|_| self.problem.is_none()) {
            tracing::warn!(reason, "can't save the backup of the cluster store");
        }
        if let Ok(version) = saved {
            self.held = version.map(|version| (version, requested_ms));
        }
        self.problem = problem;
        state.current_ms = self.held.map(|(_, current_ms)| current_ms);
        state.problem = self.problem.clone().map(BackupProblem::NotSaved);
        node.store.set_backup_state(state);
        Ok(())
    }

    /// Replaces the file, unless that would lose something.
    fn save(&self, mut kept: Kept) -> anyhow::Result<()> {
        let (paths, (_, server)) = (&self.node.paths, &kept.server);
        let path = Kept::path(paths);
        ensure!(kept.backup.format <= BACKUP_FORMAT, "node {server} runs a later release, with another format");
        ensure!(!kept.backup.is_damaged(), "it was damaged on the way from node {server}");
        ensure!(Some(&kept.backup.cluster) == self.node.store.cluster_id().as_ref(), "it is of another cluster");
        ensure!(
            self.held.is_none_or(|(held, _)| held <= kept.version) || !path.exists(),
            "the store on node {server} is older than its backup; to accept that, delete {}",
            path.display()
        );
        if kept.backup.authority.is_none() {
            let former = Kept::read(paths).ok().flatten().map(|former| former.backup);
            kept.backup.authority = former.filter(|it| it.cluster == kept.backup.cluster).and_then(|it| it.authority);
        }
        kept.backup = kept.backup.sealed();
        let text = host::json::to_vec(&kept)?;
        // The reserve of a full disk is for the jobs' state.
        let is_full = |disk: DiskUsage| disk.is_full() || disk.lacks(text.len() as u64);
        ensure!(!DiskUsage::of(paths.root()).is_ok_and(is_full), "the disk of {} is full", paths.root().display());
        host::durable::replace(&path, &text).with_context(|| format!("can't write {}", path.display()))
    }

    /// Deletes the backup, and the record that this node has the CA key.
    async fn discard(&mut self) -> anyhow::Result<()> {
        let (node, path) = (&self.node, Kept::path(&self.node.paths));
        if self.held.is_none() && !path.exists() {
            return Ok(());
        }
        // The backup stays until the store is known to work without it.
        let cluster = node.store.cluster()?;
        cluster.membership().await?;
        task::block(|| {
            daemon_node::node::files::ignore_missing(fs::remove_file(&path))
                .and_then(|()| host::durable::sync_entry(&path))
        })?;
        if !node.peers.trust.dir().join(ca::FILE).exists() {
            cluster.set_has_ca_key(false).await?;
        }
        tracing::info!("this node no longer keeps a backup of the cluster store");
        self.held = None;
        Ok(())
    }
}
