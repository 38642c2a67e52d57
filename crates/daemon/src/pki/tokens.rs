//! The tokens of this node's authority, by which machines join. They are in a file beside the authority's key, or in the directory if that is
//! on several nodes: each of those has the key.

use std::time::Duration;

use api::{ApiError, ErrorKind, NewToken, TokenView, unix_ms};
use cluster_addr::directory::{Directory, Expect, Outcome, Transaction};
use identity::authority::Authority;
use identity::issued_tokens::{IssuedToken, IssuedTokens};
use tokio::sync::{Mutex, MutexGuard};

use crate::ids::random;
use crate::node::Node;
use crate::peer::Peers;
use crate::store::client::Place;
use crate::store::handle::Store;
use crate::store::keys::TOKENS;

/// Held while the tokens are read and written.
static LOCK: Mutex<()> = Mutex::const_new(());

/// The tokens, which nobody else of this daemon changes meanwhile.
pub struct Tokens<'a> {
    /// As they were read.
    pub issued: IssuedTokens,
    /// What the directory must have when they are written there.
    there: Option<Expect>,
    node: &'a Node,
    _lock: MutexGuard<'static, ()>,
}

/// Reads the tokens of this node's authority.
///
/// # Errors
/// When they can't be read.
pub async fn open(node: &Node) -> Result<Tokens<'_>, ApiError> {
    let lock = LOCK.lock().await;
    let found = match node.store.backend() {
        Some(Place::Etcd(etcd)) if etcd.place().nodes().is_some() => Some(etcd.get(TOKENS).await),
        _ => None,
    };
    let (issued, there) = match found.transpose().map_err(|error| node.store.report_error(error.into()))? {
        Some(Some(found)) => {
            let issued = IssuedTokens::from_text(&found.value).map_err(ApiError::internal)?;
            (issued, Some(Expect::Revision(found.revision)))
        }
        other => {
            let issued = IssuedTokens::load(node.peers.trust.folder()).map_err(ApiError::internal)?;
            (issued, other.map(|_| Expect::Absent))
        }
    };
    Ok(Tokens { issued, there, node, _lock: lock })
}

impl Tokens<'_> {
    /// Writes them back if they are in the directory; in a file they are already.
    ///
    /// # Errors
    /// When the directory doesn't answer, or another node has changed them meanwhile.
    pub async fn keep(self) -> Result<(), ApiError> {
        let Some(expect) = self.there else { return Ok(()) };
        let write = Transaction::default().expect(TOKENS, expect).put(TOKENS, self.issued.to_text());
        match self
            .node
            .store
            .client()
            .transact(&write)
            .await
            .map_err(|error| self.node.store.report_error(error.into()))?
        {
            Outcome::Done(_) => Ok(()),
            Outcome::Conflict { .. } => {
                let message = "another node has just changed the tokens";
                Err(ApiError::new(ErrorKind::Conflict, message).hint("try again"))
            }
        }
    }
}

/// Makes a token.
///
/// # Errors
/// When this node doesn't have the authority's key, or the cluster has no node that is to be replaced.
pub async fn make(node: &Node, valid: Duration, replaces: Option<String>) -> Result<NewToken, ApiError> {
    let authority = authority(node).await?;
    if let Some(name) = &replaces {
        let (membership, _) =
            node.store.cluster()?.membership().await.map_err(|error| node.store.report_error(error))?;
        // A machine may have got its certificate and never come.
        if !membership.keys.contains_key(name) {
            node.members.find(name).await?;
        }
    }
    let mut seed = [0; 32];
    random(&mut seed).map_err(ApiError::internal)?;
    let fingerprint = identity::Fingerprint::of(authority.certificate());
    let mut tokens = open(node).await?;
    let issued = tokens.issued.issue(seed, fingerprint, valid, replaces, unix_ms());
    let (token, issued) = issued.map_err(ApiError::internal)?;
    tokens.keep().await?;
    Ok(NewToken { token: token.to_string(), peer: node.peer, view: view(&issued) })
}

/// The tokens that let machines in now.
///
/// # Errors
/// When this node doesn't have the authority's key.
pub async fn list(node: &Node) -> Result<Vec<TokenView>, ApiError> {
    authority(node).await?;
    Ok(open(node).await?.issued.valid(unix_ms()).map(view).collect())
}

/// Ends a token before its time.
///
/// # Errors
/// When this node doesn't have the authority's key, or no such token.
pub async fn withdraw(node: &Node, id: &str) -> Result<(), ApiError> {
    authority(node).await?;
    let mut tokens = open(node).await?;
    if tokens.issued.withdraw(id, unix_ms()).map_err(ApiError::internal)? {
        return tokens.keep().await;
    }
    let message = format!("there is no token {id} that lets machines in");
    Err(ApiError::new(ErrorKind::NotFound, message).hint("`migd cluster token ls` lists them"))
}

/// Ends all tokens before their time.
///
/// # Errors
/// When the tokens can't be read or written.
pub async fn withdraw_all(node: &Node) -> Result<(), ApiError> {
    let mut tokens = open(node).await?;
    let now = unix_ms();
    for id in tokens.issued.valid(now).map(|token| token.id.clone()).collect::<Vec<_>>() {
        tokens.issued.withdraw(&id, now).map_err(ApiError::internal)?;
    }
    tokens.keep().await
}

/// The authority, if this node has its key.
async fn authority(node: &Node) -> Result<Authority, ApiError> {
    if let Some(authority) = usable_authority(&node.store, &node.peers)? {
        return Ok(authority);
    }
    let (membership, _) = node.store.cluster()?.membership().await.map_err(|error| node.store.report_error(error))?;
    let message =
        format!("node {} doesn't have the key of the cluster's authority, so it can make no tokens", node.name);
    Err(match membership.authorities.first() {
        Some(other) => ApiError::new(ErrorKind::Conflict, message).hint(format!("run the command on node {other}")),
        None if membership.security == cluster_addr::membership::Security::Open => {
            let message = "this cluster takes any machine, without a token";
            ApiError::new(ErrorKind::Conflict, message).hint(format!(
                "on the new machine: migd cluster join {}; to admit only known ones: migd cluster secure",
                node.peer
            ))
        }
        None => ApiError::new(ErrorKind::Conflict, message).hint(no_authority()),
    })
}

/// The authority, if this node has its key and can let machines in: for that it must keep the directory, unless an etcd of the
/// operator's own does.
///
/// # Errors
/// When the key's file is damaged.
pub fn usable_authority(store: &Store, peers: &Peers) -> Result<Option<Authority>, ApiError> {
    if !store.has_direct_access() {
        return Ok(None);
    }
    Authority::load(peers.trust.folder()).map_err(ApiError::internal)
}

/// What to do in a cluster without its authority.
pub fn no_authority() -> String {
    format!(
        "put the back-up of identity/{} into the state directory (/var/lib/migd) of the node that serves the directory, or of \
         any if an etcd does, and restart its daemon",
        identity::authority::FILE
    )
}

fn view(token: &IssuedToken) -> TokenView {
    let IssuedToken { id, created_ms, expires_ms, replaces, joined, .. } = token.clone();
    TokenView { id, created_ms, expires_ms, replaces, joined }
}
