//! Renews this node's certificate long before it expires, and obtains the first one while the cluster is being secured.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use api::ApiError;
use cluster_addr::membership::Membership;
use daemon_node::node::Node;
use daemon_node::peer::{Peers, TlsMode, request};
use daemon_node::task::boxed;
use identity::Credentials;
use identity::ca::{CERTIFICATE_LIFETIME, CertificateAuthority, NodeKey};
use identity::request::{Admission, CertificateRequest, Granted};
use tokio::time::Instant;

use super::{enroll, issue};

/// Interval between checks of the certificate, which a step of the clock can invalidate at any time.
const INTERVAL: Duration = Duration::from_secs(10);
/// Interval between attempts to renew a certificate that is still valid.
const RETRY_DELAY: Duration = Duration::from_hours(1);

/// Whether less than two thirds of a certificate's lifetime is left. Renewing this early tolerates months without the
/// CA.
pub(crate) fn is_due(credentials: &Credentials) -> bool {
    left(credentials) < CERTIFICATE_LIFETIME / 3 * 2
}

fn left(credentials: &Credentials) -> Duration {
    credentials.not_after().duration_since(SystemTime::now()).unwrap_or_default()
}

/// Whether the certificate has expired or is not valid yet.
fn is_invalid(credentials: &Credentials) -> bool {
    !(credentials.not_before()..credentials.not_after()).contains(&SystemTime::now())
}

/// Renews the certificate whenever that is due.
#[boxed]
pub async fn watch(node: Arc<Node>) -> ! {
    let mut ticks = tokio::time::interval(INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut next_attempt = Instant::now();
    loop {
        ticks.tick().await;
        let others = node.members.all().into_iter().map(|member| member.record.peer);
        if let Err(error) = renew_invalid(&node.peers, &Vec::from_iter(others)).await {
            tracing::warn!(error = format!("{error:#}"), "can't renew the certificate; trying again");
            continue;
        }
        let Some(credentials) = node.peers.trust.credentials().filter(|credentials| is_due(credentials)) else {
            continue;
        };
        if Instant::now() < next_attempt {
            continue;
        }
        next_attempt = Instant::now() + RETRY_DELAY;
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

/// Renews a certificate that has expired, as after a long shutdown, or that was issued while a clock was ahead. Until
/// then, other nodes refuse all other requests from this one, so this doesn't use the store.
///
/// # Errors
/// If this node lacks the CA key, and none of the nodes in `through` provides a certificate.
#[boxed]
pub async fn renew_invalid(peers: &Peers, through: &[SocketAddr]) -> anyhow::Result<()> {
    let Some(invalid) = peers.trust.credentials().filter(|credentials| is_invalid(credentials)) else {
        return Ok(());
    };
    let state = if left(&invalid).is_zero() { "has expired" } else { "is not valid yet" };
    let problem = format!("the certificate of node {} {state} by its own clock (see timedatectl)", invalid.node());
    let ca = CertificateAuthority::load(peers.trust.dir()).ok().flatten();
    let renewed = match ca.filter(|ca| ca.certificate() == invalid.ca_certificate()) {
        Some(ca) => {
            let key = NodeKey::of(&invalid)?;
            let certificate = ca.certify(invalid.node(), &key.public())?;
            key.into_credentials(certificate, ca.certificate().clone())?
        }
        None => renew_at(through, &invalid).await.context(problem.clone())?,
    };
    tracing::warn!("{problem}, and is renewed");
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
#[boxed]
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
    match peers.request(peer, request::Certify(request.clone())).await? {
        Admission::Granted(granted) => Ok(granted),
        Admission::Elsewhere(_) => Err(ApiError::internal("that node no longer has the CA key")),
    }
}
