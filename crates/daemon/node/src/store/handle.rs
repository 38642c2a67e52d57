//! This daemon's handle on the cluster store: where the store is, whether it responds, and when it was last restored.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use api::{ApiError, ErrorKind, StoreHealth};
use cluster_addr::store::ClusterStore;
use cluster_addr::store::etcd::EtcdLocation;
use cluster_addr::{Cluster, ClusterError, Etcd, StoreError};
use parking_lot::{Mutex, MutexGuard};

use super::backup_state::{BackupState, LastBackupState};
use super::client::{Backend, Location, StoreClient};
use super::etcd_member::EtcdMember;
use super::restore_record::LastRestore;
use crate::peer::Peers;
use crate::systemd;
use crate::task::boxed;

/// The cluster store as one node sees it.
pub struct Store {
    node_name: String,
    /// This daemon's peer address.
    peer: SocketAddr,
    peers: Arc<Peers>,
    wanted_replicas: usize,
    location: Arc<Location>,
    etcd_member: Arc<EtcdMember>,
    last_restore: LastRestore,
    backup_state: LastBackupState,
    cluster: OnceLock<Cluster>,
    /// Why the latest request to the store failed; `None` if it succeeded.
    failure: Mutex<Option<String>>,
}

impl Store {
    /// The handle of a node that has not joined yet. `replica_dir` is the directory for the node's etcd member.
    pub fn new(
        node_name: &str,
        peer: SocketAddr,
        peers: &Arc<Peers>,
        replica_dir: PathBuf,
        wanted_replicas: usize,
    ) -> Self {
        Self {
            node_name: node_name.to_owned(),
            peer,
            peers: Arc::clone(peers),
            wanted_replicas,
            location: Arc::default(),
            etcd_member: Arc::new(EtcdMember::new(node_name, peer, replica_dir, Arc::clone(peers))),
            last_restore: LastRestore::default(),
            backup_state: LastBackupState::default(),
            cluster: OnceLock::new(),
            failure: Mutex::default(),
        }
    }

    /// The configured number of nodes that should hold a replica of the store (`--replicas`).
    pub fn wanted_replicas(&self) -> usize {
        self.wanted_replicas
    }

    /// The store's location, which can change while the daemon runs.
    pub fn location(&self) -> &Location {
        &self.location
    }

    /// The backend that currently holds the store; `None` until this node has found it.
    pub fn backend(&self) -> Option<Backend> {
        self.location.get()
    }

    /// This node's member of the etcd cluster, which runs only if the node holds a replica.
    pub fn etcd_member(&self) -> &Arc<EtcdMember> {
        &self.etcd_member
    }

    /// Makes this node's etcd member hand over its leadership and begin to exit.
    #[boxed]
    pub async fn stop_etcd_member(&self) {
        if let Some(Backend::Etcd(etcd)) = self.backend().filter(|_| self.etcd_member.runs())
            && etcd.transfer_leadership_from(self.peer).await
        {
            tracing::info!("another node's etcd member is the leader now");
        }
        self.etcd_member.terminate().await;
    }

    /// The latest restore of the store from a backup that this node knows of.
    pub fn last_restore(&self) -> &LastRestore {
        &self.last_restore
    }

    /// The state of the embedded store's automatic backup, unless the store has moved since this node learned it.
    pub fn backup_state(&self) -> Option<BackupState> {
        self.backup_state
            .get()
            .filter(|state| self.backend().is_none() || self.server_address() == Some(state.server.0))
    }

    pub fn set_backup_state(&self, state: BackupState) {
        self.backup_state.set(state);
    }

    /// How to recover from the loss of the other node that serves the embedded store, if there is one.
    pub fn recovery_hint(&self) -> Option<String> {
        match (self.backend(), self.backup_state()) {
            (Some(Backend::Remote(_)) | None, Some(state)) => Some(state.recovery()),
            (Some(Backend::Remote(_)), None) => Some(
                "if that node is permanently gone, run on the node that keeps the store's backup: migd cluster takeover"
                    .to_owned(),
            ),
            _ => None,
        }
    }

    /// A client that sends each request to the store's current backend.
    pub fn client(&self) -> Arc<StoreClient> {
        Arc::new(StoreClient {
            location: Arc::clone(&self.location),
            peers: Arc::clone(&self.peers),
            etcd_member: Arc::clone(&self.etcd_member),
        })
    }

    /// The backend that this daemon serves to other nodes, if any: its etcd replica if `is_replicated`, otherwise the
    /// embedded store.
    pub fn served_backend(&self, is_replicated: bool) -> Option<Arc<dyn ClusterStore>> {
        match self.backend()? {
            Backend::Local(backend) if !is_replicated => Some(backend),
            Backend::Etcd(etcd) if is_replicated && etcd.location().nodes().is_some() && self.etcd_member.runs() => {
                Some(etcd)
            }
            _ => None,
        }
    }

    /// Whether this node writes to the store directly, without another daemon checking its permissions.
    pub fn has_direct_access(&self) -> bool {
        match self.backend() {
            Some(Backend::Local(_)) => true,
            Some(Backend::Etcd(etcd)) => etcd.location().nodes().is_none() || self.etcd_member.has_data(),
            Some(Backend::Remote(_)) | None => false,
        }
    }

    /// Connects to an etcd cluster.
    ///
    /// # Errors
    /// As [`Etcd::connect`].
    #[boxed]
    pub async fn connect_etcd(&self, place: EtcdLocation) -> Result<Etcd, StoreError> {
        Etcd::connect_through(place, Arc::clone(&self.etcd_member) as _).await
    }

    /// The address of the daemon that serves the embedded store; `None` if the backend is etcd.
    pub fn server_address(&self) -> Option<SocketAddr> {
        match self.backend()? {
            Backend::Local(_) => Some(self.peer),
            Backend::Remote(server) => Some(server),
            Backend::Etcd(_) => None,
        }
    }

    /// Sets the cluster that this node has joined. Later calls have no effect.
    pub fn set_cluster(&self, cluster: Cluster) {
        self.peers.set_cluster(&cluster.record().id);
        let _ = self.cluster.set(cluster);
    }

    /// The cluster's ID, once this node has joined it.
    pub fn cluster_id(&self) -> Option<String> {
        Some(self.cluster.get()?.record().id.clone())
    }

    /// Typed access to the cluster's records.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] until this node has joined its cluster.
    pub fn cluster(&self) -> Result<&Cluster, ApiError> {
        self.cluster.get().ok_or_else(|| {
            let reason = self.failure().clone().unwrap_or_else(|| "the daemon is still starting".into());
            let message = format!("node {} has not joined its cluster yet: {reason}", self.node_name);
            ApiError::new(ErrorKind::Unavailable, message).hint(self.outage_hint())
        })
    }

    /// Converts a cluster error into an error for the user. If the store is unreachable, also records that.
    pub fn report_error(&self, error: ClusterError) -> ApiError {
        let kind = match &error {
            ClusterError::Directory(StoreError::Unreachable(_) | StoreError::Unknown(_)) => {
                self.set_failure(Some(error.to_string()));
                return ApiError::new(ErrorKind::Unavailable, error.to_string()).hint(self.outage_hint());
            }
            ClusterError::NameTaken { .. }
            | ClusterError::AddressUnavailable { .. }
            | ClusterError::ReservationTaken(_)
            | ClusterError::NodeHasJobs { .. }
            | ClusterError::Contended => ErrorKind::Conflict,
            ClusterError::NoReservation(_) | ClusterError::NotFound(_) => ErrorKind::NotFound,
            ClusterError::BadName(_) | ClusterError::BadPrefix { .. } => ErrorKind::Invalid,
            ClusterError::Exhausted { .. } => ErrorKind::Unavailable,
            _ => ErrorKind::Internal,
        };
        ApiError::new(kind, error.to_string())
    }

    /// Records why the store is unreachable, or with `None` that it responds. Logs a change.
    pub fn set_failure(&self, failure: Option<String>) {
        let before = std::mem::replace(&mut *self.failure(), failure.clone());
        match (&before, &failure) {
            (None, Some(reason)) => tracing::warn!(%reason, "the cluster store is unreachable"),
            (Some(_), None) => tracing::info!("the cluster store is reachable again"),
            _ => {}
        }
        if before != failure {
            self.notify_systemd(failure.as_deref());
        }
    }

    /// Sets the text that `systemctl status` shows: the node's cluster, and why the store is unreachable if it is.
    pub fn notify_systemd(&self, failure: Option<&str>) {
        let status = match self.cluster_id() {
            Some(cluster) => format!("node {} of cluster {cluster}", self.node_name),
            None => format!("node {} is joining its cluster", self.node_name),
        };
        systemd::status(&match failure {
            Some(reason) => format!("{status}; the cluster store is unreachable, jobs keep running: {reason}"),
            None => status,
        });
    }

    /// Whether the latest request to the store has failed.
    pub fn is_unreachable(&self) -> bool {
        self.failure().is_some()
    }

    /// Where the store is, and whether it is reachable.
    pub fn health(&self) -> StoreHealth {
        let failure = self.failure().clone();
        match (self.backend(), failure) {
            (Some(Backend::Local(_)), _) => StoreHealth::Local,
            (Some(Backend::Remote(peer)), None) => StoreHealth::Remote { peer },
            (Some(Backend::Remote(peer)), Some(reason)) => StoreHealth::Unreachable { peer, reason },
            (Some(Backend::Etcd(etcd)), None) => StoreHealth::Etcd { place: etcd.location().to_string() },
            (Some(Backend::Etcd(etcd)), Some(reason)) => {
                StoreHealth::EtcdUnreachable { place: etcd.location().to_string(), reason }
            }
            (None, reason) => {
                let reason = reason.unwrap_or_else(|| "not joined yet".into());
                StoreHealth::Unreachable { peer: self.peer, reason }
            }
        }
    }

    fn failure(&self) -> MutexGuard<'_, Option<String>> {
        self.failure.lock()
    }

    fn outage_hint(&self) -> String {
        if let Some(Backend::Etcd(etcd)) = self.backend() {
            return format!("check the members of {}; running jobs are not affected", etcd.location());
        }
        let server = self.server_address();
        let server = server.map_or_else(|| "the node".into(), |server| format!("the node at {server}"));
        let recovery = self.recovery_hint().map(|hint| format!("; {hint}")).unwrap_or_default();
        format!(
            "check `migd daemon` on {server} that serves the cluster store; running jobs are not affected{recovery}"
        )
    }
}
