//! This node's credentials, and the connections that it accepts.
//!
//! | | outgoing connections | incoming connections |
//! | --- | --- | --- |
//! | [`Acceptance::Open`] | unencrypted | unencrypted, from any host |
//! | [`Acceptance::Both`] | encrypted, or unencrypted to a node without a certificate | either |
//! | [`Acceptance::Secured`] | encrypted | encrypted |
//!
//! A cluster is in the middle state only while `migd cluster secure` issues certificates to its nodes.
//!
//! A valid certificate is sufficient only while no expelled node has the CA key: see
//! [`crate::membership::key_sync::knows`].

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};

use anyhow::Context;
use identity::credentials::write_private;
use identity::{Credentials, CredentialsError, Expelled, Fingerprint, Subject};
use serde::de::DeserializeOwned;
use tokio::sync::Notify;

/// The subdirectory of the state directory that holds the node's keys and certificates.
pub const FOLDER: &str = "identity";
/// Caches the keys of expelled nodes, for a start while the store is unreachable.
const EXPELLED: &str = "expelled.json";
/// Caches each node's key by name, for a start while the store is unreachable.
const NAMES: &str = "names.json";
/// A marker file that exists while unencrypted connections are accepted too.
const BOTH: &str = "accepts-clear";

/// Which connections a node accepts and makes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Acceptance {
    /// Only unencrypted: the cluster has no certificates.
    Open,
    /// Encrypted and unencrypted, while the cluster is being secured.
    Both,
    /// Only encrypted.
    Secured,
}

/// The node's credentials and the peers that it accepts. Both can change while the daemon runs.
#[derive(Debug)]
pub struct Trust {
    folder: PathBuf,
    expelled: Expelled,
    /// Each node's key by name, as last read; `None` if the store was never read.
    names: RwLock<Option<BTreeMap<String, String>>>,
    state: RwLock<State>,
    /// Notified when unencrypted connections stop being accepted.
    closed: Notify,
}

#[derive(Debug, Default)]
struct State {
    credentials: Option<Arc<Credentials>>,
    /// Whether unencrypted connections are accepted although the node has a certificate.
    clear_too: bool,
}

impl Trust {
    /// Loads the credentials and cached keys from a state directory.
    ///
    /// # Errors
    /// If the credentials are damaged.
    pub fn load(state: &Path) -> anyhow::Result<Self> {
        let folder = state.join(FOLDER);
        let expelled = Expelled::default();
        if let Some(keys) = read(&folder, EXPELLED).context("the list of expelled nodes")? {
            expelled.replace(keys);
        }
        let names = RwLock::new(read(&folder, NAMES).context("the keys of the other nodes")?);
        let credentials = Credentials::load(&folder).context("this node's certificate")?;
        let credentials = credentials.map(|found| found.sharing(expelled.clone())).transpose()?.map(Arc::new);
        let clear_too = folder.join(BOTH).exists();
        Ok(Self {
            folder,
            expelled,
            names,
            state: RwLock::new(State { credentials, clear_too }),
            closed: Notify::new(),
        })
    }

    /// The node's credentials, if it has any.
    pub fn credentials(&self) -> Option<Arc<Credentials>> {
        self.state.read().unwrap_or_else(PoisonError::into_inner).credentials.clone()
    }

    /// Which connections are accepted.
    pub fn acceptance(&self) -> Acceptance {
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        match (&state.credentials, state.clear_too) {
            (None, _) => Acceptance::Open,
            (Some(_), true) => Acceptance::Both,
            (Some(_), false) => Acceptance::Secured,
        }
    }

    /// The keys of expelled nodes.
    pub fn expelled(&self) -> &Expelled {
        &self.expelled
    }

    /// Replaces the list of expelled keys, which closes their connections.
    ///
    /// # Errors
    /// If the list can't be saved. It then applies only until the daemon restarts.
    pub fn expel(&self, keys: HashSet<Fingerprint>) -> Result<(), CredentialsError> {
        let text = serde_json::to_vec(&keys).expect("fingerprints are text");
        // The expel command and the store watch may write the file concurrently.
        let _alone = self.state.write().unwrap_or_else(PoisonError::into_inner);
        self.expelled.replace(keys);
        write_private(&self.folder, EXPELLED, &text)
    }

    /// Adds node keys by name. Existing keys are kept unless they were expelled, because a store restored from a backup
    /// may lack them.
    ///
    /// # Errors
    /// If the list can't be saved. It then applies only until the daemon restarts.
    pub fn learn_names(&self, fresh: &BTreeMap<String, String>) -> Result<(), CredentialsError> {
        let mut names = self.names.write().unwrap_or_else(PoisonError::into_inner);
        let mut all = names.clone().unwrap_or_default();
        all.extend(fresh.iter().map(|(name, key)| (name.clone(), key.clone())));
        all.retain(|_, key| key.parse().is_ok_and(|key| !self.expelled.contains(&key)));
        if names.as_ref() == Some(&all) {
            return Ok(());
        }
        let text = serde_json::to_vec(&all).expect("names are text");
        *names = Some(all);
        write_private(&self.folder, NAMES, &text)
    }

    /// Whether the certificate's key is registered under its node's name; `None` if the store was never read.
    pub fn knows(&self, subject: &Subject) -> Option<bool> {
        let names = self.names.read().unwrap_or_else(PoisonError::into_inner);
        Some(names.as_ref()?.get(&subject.node) == Some(&subject.key.to_string()))
    }

    /// The subdirectory of the state directory that holds the node's keys and certificates.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Saves new credentials and uses them for future connections. With `clear_too`, unencrypted connections are
    /// accepted as well.
    ///
    /// # Errors
    /// If they can't be written; nothing changes then.
    pub fn replace(&self, credentials: Credentials, clear_too: bool) -> Result<(), CredentialsError> {
        let credentials = credentials.sharing(self.expelled.clone())?;
        // Written first, so that a crash in between leaves the node reachable.
        if clear_too {
            write_private(&self.folder, BOTH, b"")?;
        }
        credentials.save(&self.folder)?;
        if !clear_too {
            self.remove_mark()?;
        }
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        *state = State { credentials: Some(Arc::new(credentials)), clear_too };
        Ok(())
    }

    /// Accepts only encrypted connections from now on, once all nodes have certificates.
    ///
    /// # Errors
    /// If that can't be stored; nothing changes then.
    pub fn close(&self) -> Result<(), CredentialsError> {
        self.remove_mark()?;
        self.state.write().unwrap_or_else(PoisonError::into_inner).clear_too = false;
        self.closed.notify_waiters();
        Ok(())
    }

    /// Waits until only encrypted connections are accepted.
    pub async fn wait_until_closed(&self) {
        loop {
            let closed = self.closed.notified();
            if self.acceptance() == Acceptance::Secured {
                return;
            }
            closed.await;
        }
    }

    fn remove_mark(&self) -> Result<(), CredentialsError> {
        let path = self.folder.join(BOTH);
        match fs::remove_file(&path) {
            Err(source) if source.kind() != std::io::ErrorKind::NotFound => {
                Err(CredentialsError::File { path: path.display().to_string(), source })
            }
            _ => Ok(()),
        }
    }
}

/// Reads a JSON file; `None` if it doesn't exist.
fn read<T: DeserializeOwned>(folder: &Path, name: &str) -> anyhow::Result<Option<T>> {
    match fs::read(folder.join(name)) {
        Ok(text) => Ok(Some(serde_json::from_slice(&text)?)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_at_once_can_expel_nodes() {
        let folder = tempfile::tempdir().unwrap();
        let trust = Trust::load(folder.path()).unwrap();
        let keys = HashSet::from([Fingerprint::of(b"key")]);
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| (0..50).for_each(|_| trust.expel(keys.clone()).unwrap()));
            }
        });
        assert!(Trust::load(folder.path()).unwrap().expelled().contains(&Fingerprint::of(b"key")));
    }
}
