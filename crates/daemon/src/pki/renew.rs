//! Renews this node's certificate long before it expires, and gets it one while its cluster is being secured.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use api::ApiError;
use cluster_addr::membership::Membership;
use identity::Credentials;
use identity::authority::{NodeKey, VALID};
use identity::request::{Admission, CertificateRequest, Granted};

use super::{enroll, issue};
use crate::node::Node;
use crate::peer::protocol::PeerRequest;
use crate::peer::{Acceptance, Peers};

/// How often a node looks at its certificate.
const INTERVAL: Duration = Duration::from_hours(1);

/// Whether a certificate has less than two thirds of its time left: then the authority may still be away for months.
pub fn is_due(credentials: &Credentials) -> bool {
    left(credentials) < VALID / 3 * 2
}

fn left(credentials: &Credentials) -> Duration {
    credentials.not_after().duration_since(SystemTime::now()).unwrap_or_default()
}

/// Renews the certificate whenever that is due, for ever.
pub async fn watch(node: Arc<Node>) {
    let mut ticks = tokio::time::interval(INTERVAL);
    loop {
        ticks.tick().await;
        let Some(credentials) = node.peers.trust.credentials().filter(|credentials| is_due(credentials)) else {
            continue;
        };
        match renew(&node, &credentials).await {
            Ok(()) => tracing::info!("the certificate is renewed"),
            Err(error) => {
                let days = left(&credentials).as_secs() / 86_400;
                tracing::warn!(
                    error = format!("{error:#}"),
                    days_left = days,
                    "can't renew the certificate; trying again"
                );
            }
        }
    }
}

async fn renew(node: &Node, credentials: &Credentials) -> anyhow::Result<()> {
    let key = NodeKey::of(credentials)?;
    let request = CertificateRequest::new(&node.name, &key, None);
    let renewed = match issue::answer(node, &request).await? {
        Admission::Granted(granted) => granted.into_credentials(key)?,
        Admission::Elsewhere(peers) => renew_at(&peers, credentials).await?,
    };
    let clear_too = node.peers.trust.acceptance() == Acceptance::Both;
    Ok(node.peers.trust.replace(renewed, clear_too)?)
}

/// Renews a certificate that has expired, as after the machine was off for long. Without it, no node says anything else to
/// this one.
///
/// # Errors
/// When none of these nodes leads to a new certificate.
pub async fn revive(peers: &Peers, through: &[SocketAddr]) -> anyhow::Result<()> {
    let Some(expired) = peers.trust.credentials().filter(|credentials| left(credentials).is_zero()) else {
        return Ok(());
    };
    let renewed = renew_at(through, &expired).await.context("this node's certificate has expired")?;
    Ok(peers.trust.replace(renewed, peers.trust.acceptance() == Acceptance::Both)?)
}

/// Asks each of these nodes in turn.
async fn renew_at(peers: &[SocketAddr], credentials: &Credentials) -> anyhow::Result<Credentials> {
    let mut failure = anyhow::anyhow!("no node has the authority's key");
    for peer in peers {
        match enroll::renew(*peer, credentials).await {
            Ok(renewed) => return Ok(renewed),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Gets this node its first certificate over the connections in clear of a cluster that is being secured.
///
/// # Errors
/// When no node with the authority's key gives one.
pub async fn obtain_first(node: &Node, membership: &Membership) -> anyhow::Result<()> {
    let folder = node.peers.trust.folder();
    let key = NodeKey::keep(folder)?;
    let request = CertificateRequest::new(&node.name, &key, None);
    let mut failure = anyhow::anyhow!("no node has the authority's key");
    for name in membership.authorities.iter().filter(|name| **name != node.name) {
        match ask(&node.peers, node.members.find(name).await?.peer, &request).await {
            Ok(granted) => {
                node.peers.trust.replace(granted.into_credentials(key)?, true)?;
                NodeKey::forget(folder);
                tracing::info!("this node has a certificate now");
                return Ok(());
            }
            Err(error) => failure = error.into(),
        }
    }
    Err(failure)
}

async fn ask(peers: &Peers, peer: SocketAddr, request: &CertificateRequest) -> Result<Granted, ApiError> {
    match peers.ask::<Admission>(peer, &PeerRequest::Certify(request.clone())).await? {
        Admission::Granted(granted) => Ok(granted),
        Admission::Elsewhere(_) => Err(ApiError::internal("that node doesn't have the authority's key any more")),
    }
}
