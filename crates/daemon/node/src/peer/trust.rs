//! This node's credentials, and the connections that it accepts.
//!
//! | | outgoing connections | incoming connections |
//! | --- | --- | --- |
//! | [`TlsMode::Open`] | unencrypted | unencrypted, from any host |
//! | [`TlsMode::Both`] | encrypted, or unencrypted to a node without a certificate | either |
//! | [`TlsMode::Secured`] | encrypted | encrypted |
//!
//! A cluster is in the middle state only while `migd cluster secure` issues certificates to its nodes.
//!
//! A valid certificate is sufficient only while no expelled node has the CA key: see
//! `daemon::membership::key_sync::is_registered`.

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use identity::credentials::write_private;
use identity::{Credentials, CredentialsError, Expelled, Fingerprint, Subject};
use parking_lot::RwLock;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;

use crate::task::boxed;

/// The subdirectory of the state directory that holds the node's keys and certificates.
pub const IDENTITY_DIR: &str = "identity";
/// Caches the keys of expelled nodes, for a start while the store is unreachable.
const EXPELLED: &str = "expelled.json";
/// Caches each node's key by name, for a start while the store is unreachable.
const NAMES: &str = "names.json";
/// A marker file that exists while unencrypted connections are accepted too.
const BOTH: &str = "accepts-clear";

/// Which connections a node accepts and makes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsMode {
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
    dir: PathBuf,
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
    allow_unencrypted: bool,
}

impl Trust {
    /// Loads the credentials and cached keys from a state directory.
    ///
    /// # Errors
    /// If the credentials are damaged.
    pub fn load(state: &Path) -> anyhow::Result<Self> {
        let dir = state.join(IDENTITY_DIR);
        let expelled = Expelled::default();
        if let Some(keys) = read(&dir, EXPELLED).context("the list of expelled nodes")? {
            expelled.replace(keys);
        }
        let names = RwLock::new(read(&dir, NAMES).context("the keys of the other nodes")?);
        let credentials = Credentials::load(&dir).context("this node's certificate")?;
        let credentials =
            credentials.map(|found| found.with_expelled_keys(expelled.clone())).transpose()?.map(Arc::new);
        let allow_unencrypted = dir.join(BOTH).exists();
        Ok(Self {
            dir,
            expelled,
            names,
            state: RwLock::new(State { credentials, allow_unencrypted }),
            closed: Notify::new(),
        })
    }

    /// The node's credentials, if it has any.
    pub fn credentials(&self) -> Option<Arc<Credentials>> {
        self.state.read().credentials.clone()
    }

    /// Which connections are accepted.
    pub fn tls_mode(&self) -> TlsMode {
        let state = self.state.read();
        match (&state.credentials, state.allow_unencrypted) {
            (None, _) => TlsMode::Open,
            (Some(_), true) => TlsMode::Both,
            (Some(_), false) => TlsMode::Secured,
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
        let text = host::json::to_vec(&keys).expect("fingerprints are text");
        // The expel command and the store watch may write the file concurrently.
        let _alone = self.state.write();
        self.expelled.replace(keys);
        write_private(&self.dir, EXPELLED, &text)
    }

    /// Adds node keys by name. Existing keys are kept unless they were expelled, because a store restored from a backup
    /// may lack them.
    ///
    /// # Errors
    /// If the list can't be saved. It then applies only until the daemon restarts.
    pub fn add_keys(&self, fresh: &BTreeMap<String, String>) -> Result<(), CredentialsError> {
        let mut names = self.names.write();
        let mut all = names.clone().unwrap_or_default();
        all.extend(fresh.iter().map(|(name, key)| (name.clone(), key.clone())));
        all.retain(|_, key| key.parse().is_ok_and(|key| !self.expelled.contains(&key)));
        if names.as_ref() == Some(&all) {
            return Ok(());
        }
        let text = host::json::to_vec(&all).expect("names are text");
        *names = Some(all);
        write_private(&self.dir, NAMES, &text)
    }

    /// Whether the certificate's key is registered under its node's name; `None` if the store was never read.
    pub fn knows(&self, subject: &Subject) -> Option<bool> {
        let names = self.names.read();
        Some(names.as_ref()?.get(&subject.node) == Some(&subject.key.to_string()))
    }

    /// The subdirectory of the state directory that holds the node's keys and certificates.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Saves new credentials and uses them for future connections. With `allow_unencrypted`, unencrypted connections
    /// are accepted as well.
    ///
    /// # Errors
    /// If they can't be written; nothing changes then.
    pub fn replace(&self, credentials: Credentials, allow_unencrypted: bool) -> Result<(), CredentialsError> {
        let credentials = credentials.with_expelled_keys(self.expelled.clone())?;
        // Written first, so that a crash in between leaves the node reachable.
        if allow_unencrypted {
            write_private(&self.dir, BOTH, b"")?;
        }
        credentials.save(&self.dir)?;
        if !allow_unencrypted {
            self.remove_mark()?;
        }
        let mut state = self.state.write();
        *state = State { credentials: Some(Arc::new(credentials)), allow_unencrypted };
        Ok(())
    }

    /// Accepts only encrypted connections from now on, once all nodes have certificates.
    ///
    /// # Errors
    /// If that can't be stored; nothing changes then.
    pub fn close(&self) -> Result<(), CredentialsError> {
        self.remove_mark()?;
        self.state.write().allow_unencrypted = false;
        self.closed.notify_waiters();
        Ok(())
    }

    /// Waits until only encrypted connections are accepted.
    #[boxed]
    pub async fn wait_until_secured(&self) {
        loop {
            let closed = self.closed.notified();
            if self.tls_mode() == TlsMode::Secured {
                return;
            }
            closed.await;
        }
    }

    fn remove_mark(&self) -> Result<(), CredentialsError> {
        let path = self.dir.join(BOTH);
        match fs::remove_file(&path) {
            Err(source) if source.kind() != std::io::ErrorKind::NotFound => {
                Err(CredentialsError::File { path: path.display().to_string(), source })
            }
            _ => Ok(()),
        }
    }
}

/// Reads a JSON file; `None` if it doesn't exist.
fn read<T: DeserializeOwned>(dir: &Path, name: &str) -> anyhow::Result<Option<T>> {
    match fs::read(dir.join(name)) {
        Ok(text) => Ok(Some(serde_json::from_slice(&text)?)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_expulsions_are_safe() {
        let dir = tempfile::tempdir().unwrap();
        let trust = Trust::load(dir.path()).unwrap();
        let keys = HashSet::from([Fingerprint::of(b"key")]);
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| (0..50).for_each(|_| trust.expel(keys.clone()).unwrap()));
            }
        });
        assert!(Trust::load(dir.path()).unwrap().expelled().contains(&Fingerprint::of(b"key")));
    }
}
