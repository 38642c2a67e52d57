//! Renews this node's certificate long before it expires, and obtains the first one while the cluster is being secured.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use api::ApiError;
use cluster_addr::membership::Membership;
use identity::Credentials;
use identity::ca::{CERTIFICATE_LIFETIME, NodeKey};
use identity::request::{Admission, CertificateRequest, Granted};

use super::{enroll, issue};
use crate::node::Node;
use crate::peer::protocol::PeerRequest;
use crate::peer::{Peers, TlsMode};

/// Interval between checks of the certificate's expiry.
const INTERVAL: Duration = Duration::from_hours(1);

/// Whether less than two thirds of a certificate's lifetime is left. Renewing this early tolerates months without the
/// CA.
pub fn is_due(credentials: &Credentials) -> bool {
    left(credentials) < CERTIFICATE_LIFETIME / 3 * 2
}

fn left(credentials: &Credentials) -> Duration {
    credentials.not_after().duration_since(SystemTime::now()).unwrap_or_default()
}

/// Renews the certificate whenever that is due. Never returns.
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
    let renewed = match issue::handle(node, &request).await? {
        Admission::Granted(granted) => granted.into_credentials(key)?,
        Admission::Elsewhere(peers) => renew_at(&peers, credentials).await?,
    };
    let allow_unencrypted = node.peers.trust.tls_mode() == TlsMode::Both;
    Ok(node.peers.trust.replace(renewed, allow_unencrypted)?)
}

/// Renews a certificate that has already expired, for example after a long shutdown. Until then, other nodes refuse all
/// other requests from this one.
///
/// # Errors
/// If none of the nodes in `through` provides a certificate.
pub async fn renew_expired(peers: &Peers, through: &[SocketAddr]) -> anyhow::Result<()> {
    let Some(expired) = peers.trust.credentials().filter(|credentials| left(credentials).is_zero()) else {
        return Ok(());
    };
    let renewed = renew_at(through, &expired).await.context("this node's certificate has expired")?;
    Ok(peers.trust.replace(renewed, peers.trust.tls_mode() == TlsMode::Both)?)
}

/// Requests the renewal from each of these nodes in turn.
async fn renew_at(peers: &[SocketAddr], credentials: &Credentials) -> anyhow::Result<Credentials> {
    let mut failure = anyhow::anyhow!("no node has the CA key");
    for peer in peers {
        match enroll::renew(*peer, credentials).await {
            Ok(renewed) => return Ok(renewed),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Obtains this node's first certificate over an unencrypted connection, while the cluster is being secured.
///
/// # Errors
/// If no holder of the CA key issues one.
pub async fn obtain_first(node: &Node, membership: &Membership) -> anyhow::Result<()> {
    let dir = node.peers.trust.dir();
    let key = NodeKey::load_or_generate(dir)?;
    let request = CertificateRequest::new(&node.name, &key, None);
    let mut failure = anyhow::anyhow!("no node has the CA key");
    for name in membership.authorities.iter().filter(|name| **name != node.name) {
        match ask(&node.peers, node.members.find(name).await?.peer, &request).await {
            Ok(granted) => {
                node.peers.trust.replace(granted.into_credentials(key)?, true)?;
                NodeKey::remove(dir);
                tracing::info!("this node has a certificate now");
                return Ok(());
            }
            Err(error) => failure = error.into(),
        }
    }
    Err(failure)
}

async fn ask(peers: &Peers, peer: SocketAddr, request: &CertificateRequest) -> Result<Granted, ApiError> {
    match peers.request::<Admission>(peer, &PeerRequest::Certify(request.clone())).await? {
        Admission::Granted(granted) => Ok(granted),
        Admission::Elsewhere(_) => Err(ApiError::internal("that node no longer has the CA key")),
    }
}
