//! What this daemon shows to others, and what it accepts from them.
//!
//! | | connections to others | connections from others |
//! | --- | --- | --- |
//! | [`Acceptance::Open`] | in clear | in clear, from anybody |
//! | [`Acceptance::Both`] | encrypted, or in clear to a node that has no certificate yet | either |
//! | [`Acceptance::Secured`] | encrypted | encrypted |
//!
//! A cluster is in the middle state only while `migd cluster secure` gives its nodes their certificates.
//!
//! A certificate is enough only as long as nobody can forge one: see [`crate::membership::knows`].

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};

use anyhow::Context;
use identity::credentials::write_private;
use identity::{Credentials, CredentialsError, Expelled, Fingerprint, Subject};
use serde::de::DeserializeOwned;
use tokio::sync::Notify;

/// The folder of the state directory with all that concerns the node's identity.
pub const FOLDER: &str = "identity";
/// The keys of expelled nodes, for a start without the directory.
const EXPELLED: &str = "expelled.json";
/// The key of each node by its name, for a start without the directory.
const NAMES: &str = "names.json";
/// A file that is there while connections in clear are accepted too.
const BOTH: &str = "accepts-clear";

/// Which connections a node accepts and makes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Acceptance {
    /// In clear: the cluster has no certificates.
    Open,
    /// Encrypted and in clear, while the cluster's nodes get their certificates.
    Both,
    /// Only encrypted.
    Secured,
}

/// The node's credentials and what it accepts, which can change while the daemon runs.
#[derive(Debug)]
pub struct Trust {
    folder: PathBuf,
    expelled: Expelled,
    /// The key of each node by its name, as last seen; `None` before the directory was ever read.
    names: RwLock<Option<BTreeMap<String, String>>>,
    state: RwLock<State>,
    /// Wakes those who wait for the end of connections in clear.
    closed: Notify,
}

#[derive(Debug, Default)]
struct State {
    credentials: Option<Arc<Credentials>>,
    /// Whether connections in clear are accepted in spite of the credentials.
    clear_too: bool,
}

impl Trust {
    /// Reads what a state directory has.
    ///
    /// # Errors
    /// When the credentials are damaged.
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

    /// Replaces the list of expelled nodes. Their connections end.
    ///
    /// # Errors
    /// When the list can't be written; it holds until the next start then.
    pub fn expel(&self, keys: HashSet<Fingerprint>) -> Result<(), CredentialsError> {
        let text = serde_json::to_vec(&keys).expect("fingerprints are text");
        // The command and the news of it from the directory write the file at the same time.
        let _alone = self.state.write().unwrap_or_else(PoisonError::into_inner);
        self.expelled.replace(keys);
        write_private(&self.folder, EXPELLED, &text)
    }

    /// Adds these keys of nodes, by their names. Others stay unless they were expelled: a directory that was restored from a copy may have
    /// forgotten them.
    ///
    /// # Errors
    /// When the list can't be written; it holds until the next start then.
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

    /// Whether the cluster knows the key of a certificate under the node's name; `None` before the directory was ever read.
    pub fn knows(&self, subject: &Subject) -> Option<bool> {
        let names = self.names.read().unwrap_or_else(PoisonError::into_inner);
        Some(names.as_ref()?.get(&subject.node) == Some(&subject.key.to_string()))
    }

    /// The folder of the state directory with all that concerns the node's identity.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Stores credentials, such as renewed ones, and uses them for connections from now on. With `clear_too`,
    /// connections in clear are accepted as well.
    ///
    /// # Errors
    /// When they can't be written; nothing changes then.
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
    /// When that can't be stored; nothing changes then.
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

/// What a file of the folder has, if there is one.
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
