//! Chooses the one node that keeps a backup of the embedded store, and serves its requests.
//!
//! The backup contains the CA key, so the choice is recorded in the store and changes only if the *keeper* is gone. The
//! keeper is listed as a holder of that key before it gets it, so that expelling it has the consequences for one.

use std::time::{Duration, Instant};

use api::{ApiError, ErrorKind, unix_ms};
use cluster_addr::membership::{Membership, Security};
use cluster_addr::records::encode;
use cluster_addr::store::{ClusterStore, Expect, Transaction};
use daemon_node::node::Node;
use daemon_node::peer::TlsMode;
use daemon_node::peer::protocol::backup::{BackupQuery, BackupResponse, StoreVersion};
use daemon_node::store::backup_state::{BackupProblem, BackupState};
use daemon_node::store::client::Backend;
use daemon_node::store::keys::BACKUP_KEEPER;
use daemon_node::store::manifests::commit;
use daemon_node::task::boxed;
use identity::Subject;
use parking_lot::Mutex;

use super::backup;

/// How long a keeper may be down or failing before another node replaces it. A reboot takes less.
const KEEPER_TIMEOUT: Duration = Duration::from_secs(300);

/// The state of the node that serves the store.
#[derive(Debug)]
pub struct BackupSource {
    is_disabled: bool,
    /// When the keeper last made a request without a problem, or else when this node first missed it.
    keeper_seen: Mutex<Option<Instant>>,
}

impl BackupSource {
    pub fn new(is_disabled: bool) -> Self {
        Self { is_disabled, keeper_seen: Mutex::default() }
    }

    /// Whether this node has `no-store-backup`.
    pub fn is_disabled(&self) -> bool {
        self.is_disabled
    }

    /// Responds to a node's query. `requester` is its certificate, which names [`BackupQuery::from`].
    ///
    /// # Errors
    /// If this node doesn't serve the embedded store, or the requester isn't a node of the cluster.
    #[boxed]
    pub async fn respond(
        &self,
        node: &Node,
        requester: Option<Subject>,
        query: BackupQuery,
    ) -> Result<BackupResponse, ApiError> {
        if !matches!(node.store.backend(), Some(Backend::Local(_))) {
            let message = format!("node {} doesn't serve the embedded cluster store", node.name);
            return Err(ApiError::new(ErrorKind::Unavailable, message));
        }
        let mut response = BackupResponse { server: node.name.clone(), ..BackupResponse::default() };
        if self.is_disabled {
            return Ok(BackupResponse { is_disabled: true, ..response });
        }
        let (cluster, explain) = (node.store.cluster()?, |error| node.store.report_error(error));
        let (membership, revision) = cluster.membership().await.map_err(explain)?;
        let key = requester.map(|requester| requester.key.to_string());
        let is_secured = membership.security == Security::Secured;
        node.members.find(&query.from).await?;
        if is_secured && (key.is_none() || membership.keys.get(&query.from) != key.as_ref()) {
            let message = format!("node {} may not back up the cluster store: its key is not registered", query.from);
            return Err(ApiError::new(ErrorKind::Conflict, message));
        }
        response.keeper = self.choose(node, &membership, &query).await?;
        let is_keeper = response.keeper.as_ref() == Some(&query.from);
        let (server, keeper) = ((node.peer, node.name.clone()), response.keeper.clone());
        let state = match node.store.backup_state().filter(|known| known.keeper == keeper) {
            Some(known) if !is_keeper => known,
            _ => BackupState {
                server,
                keeper,
                current_ms: query.held.filter(|_| is_keeper).map(|(_, age_ms)| unix_ms().saturating_sub(age_ms)),
                problem: query.problem.filter(|_| is_keeper).map(BackupProblem::NotSaved),
            },
        };
        response.age_ms = state.current_ms.map(|at_ms| unix_ms().saturating_sub(at_ms));
        if let Some(BackupProblem::NotSaved(cause)) = &state.problem {
            response.problem = Some(cause.clone());
        }
        node.store.set_backup_state(state);
        if !is_keeper {
            return Ok(response);
        }
        let mut gets_key = is_secured
            && node.peers.trust.tls_mode() == TlsMode::Secured
            && membership.authorities.contains(&node.name);
        if let Some(key) = key.filter(|_| gets_key && !membership.authorities.contains(&query.from)) {
            gets_key = cluster.add_ca_holder(&query.from, &key).await.map_err(explain)?;
        }
        // The backup is at least as recent as this revision.
        let version = StoreVersion { restored_ms: node.store.last_restore().at_ms(), revision };
        if query.held.is_none_or(|(held, _)| held != version) {
            let mut backup = backup::create(&node.store, &node.peers).await?;
            backup.authority = backup.authority.filter(|_| gets_key);
            response.update = Some((version, backup));
        }
        Ok(response)
    }

    /// The keeper, which the requester becomes if there is no usable one.
    async fn choose(
        &self,
        node: &Node,
        membership: &Membership,
        query: &BackupQuery,
    ) -> Result<Option<String>, ApiError> {
        let explain = |error| node.store.report_error(error);
        let found = node.store.client().get(BACKUP_KEEPER).await.map_err(|error| explain(error.into()))?;
        let recorded: Option<String> =
            found.as_ref().and_then(|found| cluster_addr::records::decode(BACKUP_KEEPER, &found.value).ok());
        let is_fit = query.is_willing && query.problem.is_none();
        let silence = {
            let mut seen = self.keeper_seen.lock();
            seen.take_if(|_| is_fit && recorded.as_ref() == Some(&query.from));
            seen.get_or_insert_with(Instant::now).elapsed()
        };
        let is_usable = |name: &String| match *name == query.from {
            true => query.is_willing,
            false => {
                let is_admitted = membership.security != Security::Secured || membership.keys.contains_key(name);
                is_admitted && node.members.get(name).is_some() && (silence < KEEPER_TIMEOUT || !is_fit)
            }
        };
        let keeper = recorded.clone().filter(is_usable).or_else(|| is_fit.then(|| query.from.clone()));
        if keeper != recorded {
            let before = found.map_or(Expect::Absent, |found| Expect::Revision(found.revision));
            let change = Transaction::default().expect(BACKUP_KEEPER, before);
            let change = match &keeper {
                Some(name) => change.put(BACKUP_KEEPER, encode(name)),
                None => change.delete(BACKUP_KEEPER),
            };
            commit(&node.store, &change).await.map_err(explain)?;
            *self.keeper_seen.lock() = None;
            tracing::info!(node = keeper, "the keeper of the cluster store's backup has changed");
        }
        Ok(keeper)
    }
}
