//! This node's knowledge of the automatic backup of the embedded store, which it needs while the store is down.

use std::net::SocketAddr;

use parking_lot::Mutex;

/// The latest report about the backup.
#[derive(Debug, Clone)]
pub struct BackupState {
    /// The address and the name of the node that served the store then.
    pub server: (SocketAddr, String),
    /// The node that is to keep the backup.
    pub keeper: Option<String>,
    /// When the keeper's backup was last known to be current, by this node's clock; `None` if it has none.
    pub current_ms: Option<u64>,
    /// Why there is no backup, or why it isn't refreshed.
    pub problem: Option<BackupProblem>,
}

/// An obstacle to the backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BackupProblem {
    /// The store's node has `no-store-backup`.
    Disabled,
    /// The keeper can't save it, for this reason.
    NotSaved(String),
}

impl BackupState {
    /// The node that has a backup, and when that was current.
    pub fn backup(&self) -> Option<(&str, u64)> {
        self.keeper.as_deref().zip(self.current_ms)
    }

    /// How to recover from the loss of the store's node. It ends with the command.
    pub fn recovery(&self) -> String {
        let (_, server) = &self.server;
        let command = match self.backup() {
            Some((keeper, _)) => format!("run on node {keeper}: migd cluster takeover --forget {server}"),
            None => "restore a backup: migd cluster restore FILE".to_owned(),
        };
        format!("if node {server} is permanently gone, {command}")
    }
}

/// Holds the latest [`BackupState`].
#[derive(Debug, Default)]
pub(crate) struct LastBackupState(Mutex<Option<BackupState>>);

impl LastBackupState {
    pub(crate) fn get(&self) -> Option<BackupState> {
        self.0.lock().clone()
    }

    pub(crate) fn set(&self, state: BackupState) {
        *self.0.lock() = Some(state);
    }
}
