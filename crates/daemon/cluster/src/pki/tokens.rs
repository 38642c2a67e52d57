//! Join tokens. They are kept in a file beside the CA key, or in the store if it is replicated, because every replica's
//! node has the CA key.

use std::time::Duration;

use api::{ApiError, ErrorKind, NewToken, TokenView, unix_ms};
use cluster_addr::membership::{Membership, Security};
use cluster_addr::store::{ClusterStore, Expect, Outcome, Transaction};
use daemon_node::ids::random;
use daemon_node::node::Node;
use daemon_node::peer::Peers;
use daemon_node::store::client::Backend;
use daemon_node::store::handle::Store;
use daemon_node::store::keys::TOKENS;
use daemon_node::task::boxed;
use identity::ca::CertificateAuthority;
use identity::issued_tokens::{IssuedToken, IssuedTokens};
use tokio::sync::{Mutex, MutexGuard};

/// Held while the tokens are read and written.
static LOCK: Mutex<()> = Mutex::const_new(());

/// The join tokens, locked against concurrent changes within this daemon.
pub(crate) struct Tokens<'a> {
    /// The tokens as they were read.
    pub issued: IssuedTokens,
    /// The condition for writing them back to the store; `None` if they are kept in a file.
    there: Option<Expect>,
    node: &'a Node,
    _lock: MutexGuard<'static, ()>,
}

/// Locks and reads the join tokens.
///
/// # Errors
/// If they can't be read.
pub(crate) async fn open(node: &Node) -> Result<Tokens<'_>, ApiError> {
    let lock = LOCK.lock().await;
    let found = match node.store.backend() {
        Some(Backend::Etcd(etcd)) if etcd.location().nodes().is_some() => Some(etcd.get(TOKENS).await),
        _ => None,
    };
    let (issued, there) = match found.transpose().map_err(|error| node.store.report_error(error.into()))? {
        Some(Some(found)) => {
            let issued = IssuedTokens::from_text(&found.value).map_err(ApiError::internal)?;
            (issued, Some(Expect::Revision(found.revision)))
        }
        other => {
            let issued = IssuedTokens::load(node.peers.trust.dir()).map_err(ApiError::internal)?;
            (issued, other.map(|_| Expect::Absent))
        }
    };
    Ok(Tokens { issued, there, node, _lock: lock })
}

impl Tokens<'_> {
    /// Writes the tokens back to the store. A token file has already been saved.
    ///
    /// # Errors
    /// If the store is unreachable, or another node has changed them meanwhile.
    pub(crate) async fn save(self) -> Result<(), ApiError> {
        // Directly, because no daemon forwards this write, and the node that migrated the store has no member yet.
        let (Some(expect), Some(Backend::Etcd(etcd))) = (self.there, self.node.store.backend()) else { return Ok(()) };
        let write = Transaction::default().expect(TOKENS, expect).put(TOKENS, self.issued.to_text());
        match etcd.transact(&write).await.map_err(|error| self.node.store.report_error(error.into()))? {
            Outcome::Done(_) => Ok(()),
            Outcome::Conflict { .. } => {
                let message = "another node has just changed the tokens";
                Err(ApiError::new(ErrorKind::Conflict, message).hint("try again"))
            }
        }
    }
}

/// Creates a join token.
///
/// # Errors
/// If this node doesn't have the CA key, or the node to replace doesn't exist.
#[boxed]
pub async fn create(node: &Node, valid: Duration, replaces: Option<String>) -> Result<NewToken, ApiError> {
    let ca = require_ca(node).await?;
    if let Some(name) = &replaces {
        let (membership, _) =
            node.store.cluster()?.membership().await.map_err(|error| node.store.report_error(error))?;
        // A machine may have obtained its certificate and never joined.
        if !membership.keys.contains_key(name) {
            node.members.find(name).await?;
        }
    }
    let mut seed = [0; 32];
    random(&mut seed).map_err(ApiError::internal)?;
    let fingerprint = identity::Fingerprint::of(ca.certificate());
    let mut tokens = open(node).await?;
    let issued = tokens.issued.issue(seed, fingerprint, valid, replaces, unix_ms());
    let (token, issued) = issued.map_err(ApiError::internal)?;
    tokens.save().await?;
    Ok(NewToken { token: token.to_string(), peer: node.peer, view: view(&issued) })
}

/// The join tokens that are currently valid.
///
/// # Errors
/// If this node doesn't have the CA key.
#[boxed]
pub async fn list(node: &Node) -> Result<Vec<TokenView>, ApiError> {
    require_ca(node).await?;
    Ok(open(node).await?.issued.valid(unix_ms()).map(view).collect())
}

/// Revokes a join token.
///
/// # Errors
/// If this node doesn't have the CA key, or no such token.
#[boxed]
pub async fn revoke(node: &Node, id: &str) -> Result<(), ApiError> {
    require_ca(node).await?;
    let mut tokens = open(node).await?;
    if tokens.issued.revoke(id, unix_ms()).map_err(ApiError::internal)? {
        return tokens.save().await;
    }
    let message = format!("there is no valid token {id}");
    Err(ApiError::new(ErrorKind::NotFound, message).hint("`migd cluster token ls` lists them"))
}

/// Revokes all join tokens.
///
/// # Errors
/// If the tokens can't be read or written.
#[boxed]
pub async fn revoke_all(node: &Node) -> Result<(), ApiError> {
    let mut tokens = open(node).await?;
    let now = unix_ms();
    for id in tokens.issued.valid(now).map(|token| token.id.clone()).collect::<Vec<_>>() {
        tokens.issued.revoke(&id, now).map_err(ApiError::internal)?;
    }
    tokens.save().await
}

/// The CA, or an error with a remedy if this node can't use its key.
async fn require_ca(node: &Node) -> Result<CertificateAuthority, ApiError> {
    if let Some(ca) = usable_ca(&node.store, &node.peers)? {
        return Ok(ca);
    }
    let (membership, _) = node.store.cluster()?.membership().await.map_err(|error| node.store.report_error(error))?;
    let lack = match membership.authorities.contains(&node.name) {
        true => "doesn't have the CA key in use, only in its backup of the store",
        false => "doesn't have the CA key",
    };
    let message = format!("node {} {lack}, so it can't manage join tokens", node.name);
    Err(match issuers(&node.store, &membership).await.first() {
        Some(other) => ApiError::new(ErrorKind::Conflict, message).hint(format!("run the command on node {other}")),
        None if membership.security == Security::Open => {
            let message = "this cluster is unsecured and admits any machine without a token";
            ApiError::new(ErrorKind::Conflict, message).hint(format!(
                "on the new machine: migd cluster join {}; to admit only known ones: migd cluster secure",
                node.peer
            ))
        }
        None => ApiError::new(ErrorKind::Conflict, message).hint(missing_ca_hint()),
    })
}

/// The CA, if this node has its key and direct access to the store, both of which it needs to admit machines.
///
/// # Errors
/// If the key's file is corrupt.
pub fn usable_ca(store: &Store, peers: &Peers) -> Result<Option<CertificateAuthority>, ApiError> {
    if !store.has_direct_access() {
        return Ok(None);
    }
    CertificateAuthority::load(peers.trust.dir()).map_err(ApiError::internal)
}

/// The nodes that can admit machines. With the embedded store, another node has the CA key only in its backup.
#[boxed]
pub async fn issuers(store: &Store, membership: &Membership) -> Vec<String> {
    let mut names = Vec::from_iter(membership.authorities.iter().cloned());
    if let (Some(server), Ok(cluster)) = (store.server_address(), store.cluster())
        && let Ok(nodes) = cluster.nodes().await
    {
        names.retain(|name| nodes.iter().any(|node| node.name == *name && node.peer == server));
    }
    names
}

/// The remedy for a cluster that has lost its CA key.
pub(crate) fn missing_ca_hint() -> String {
    format!(
        "copy the backup of identity/{} into the state directory (/var/lib/migd) of the node that serves the \
         cluster store (any node, with an external etcd), and restart its daemon",
        identity::ca::FILE
    )
}

fn view(token: &IssuedToken) -> TokenView {
    let IssuedToken { id, created_ms, expires_ms, replaces, joined, .. } = token.clone();
    TokenView { id, created_ms, expires_ms, replaces, joined }
}
