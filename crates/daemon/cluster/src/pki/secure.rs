//! Secures an unsecured cluster while its jobs keep running.
//!
//! 1. This node creates the CA and its own certificate.
//! 2. The store records that the cluster is being secured. Each node sees that, requests a certificate over an
//!    unencrypted connection, and then accepts both kinds of connection (`daemon::membership::key_sync`).
//! 3. Once every node responds over TLS, the store records that the cluster is secured, and the nodes refuse
//!    unencrypted connections.
//!
//! The command is idempotent, so it can be repeated after an interruption.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::{ApiError, ErrorKind, Secured};
use cluster_addr::membership::{Membership, Security};
use daemon_node::node::Node;
use daemon_node::node::members::Member;
use daemon_node::peer::{PeerError, TlsMode};
use daemon_node::store::client::Backend;
use daemon_node::task::boxed;
use identity::ca::CertificateAuthority;

/// How long the nodes may take to get their certificates.
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(200);

/// Secures the cluster.
///
/// # Errors
/// If a node doesn't respond or can't get a certificate. The cluster then stays unsecured.
#[boxed]
pub async fn secure(node: &Arc<Node>, without_absent: bool) -> Result<Secured, ApiError> {
    if let Some(Backend::Remote(server)) = node.store.backend() {
        let message = "the CA key must be on the node that serves the cluster store";
        return Err(
            ApiError::new(ErrorKind::Conflict, message).hint(format!("run the command on the node at {server}"))
        );
    }
    let cluster = node.store.cluster()?;
    let (membership, _) = cluster.membership().await.map_err(|error| node.store.report_error(error))?;
    let (present, absent) = partition_by_reachability(node, &membership, without_absent).await?;
    if membership.security != Security::Secured {
        create_ca(node, &membership).await?;
        cluster.set_security(Security::Closing).await.map_err(|error| node.store.report_error(error))?;
        let deadline = Instant::now() + TIMEOUT;
        for member in &present {
            wait_until_encrypted(node, member, deadline).await?;
        }
        cluster.set_security(Security::Secured).await.map_err(|error| node.store.report_error(error))?;
        node.peers.trust.close().map_err(ApiError::internal)?;
        tracing::info!("the cluster is secured");
    }
    Ok(Secured { nodes: present.into_iter().map(|member| member.record.name).collect(), absent })
}

/// The nodes that respond, and the names of those that don't.
async fn partition_by_reachability(
    node: &Node,
    membership: &Membership,
    without_absent: bool,
) -> Result<(Vec<Member>, Vec<String>), ApiError> {
    let (mut present, mut absent) = (Vec::new(), Vec::new());
    node.members
        .replace_all(node.store.cluster()?.marked_nodes().await.map_err(|error| node.store.report_error(error))?);
    for member in node.members.all() {
        let name = &member.record.name;
        if *name == node.name {
            present.push(member);
            continue;
        }
        match node.peers.features(member.record.peer).await {
            Err(error @ PeerError::Outdated(_)) => return Err(error.into()),
            Ok(_) => present.push(member),
            // The node already has its certificate, and reads the final state when it returns.
            Err(_) if membership.keys.contains_key(name) => {}
            Err(_) => absent.push(name.clone()),
        }
    }
    if absent.is_empty() || without_absent || membership.security == Security::Secured {
        return Ok((present, absent));
    }
    let message = format!("these nodes don't respond, and so can't get their certificates: {}", absent.join(", "));
    Err(ApiError::new(ErrorKind::Unavailable, message).hint(
        "start them and try again; or skip them, so that they need a join token to return: migd cluster \
         secure --skip-unreachable",
    ))
}

/// Creates the CA and this node's certificate, unless an earlier attempt has.
async fn create_ca(node: &Node, membership: &Membership) -> Result<(), ApiError> {
    let cluster = node.store.cluster()?;
    let trust = &node.peers.trust;
    if let Some(other) = membership.authorities.iter().find(|name| **name != node.name) {
        let message = format!("node {other} has begun to secure the cluster, and has the CA key");
        return Err(ApiError::new(ErrorKind::Conflict, message).hint("run the command on that node"));
    }
    let ca = match CertificateAuthority::load(trust.dir()).map_err(ApiError::internal)? {
        Some(ca) => ca,
        None => {
            let ca = CertificateAuthority::create(&cluster.record().id).map_err(ApiError::internal)?;
            ca.save(trust.dir()).map_err(ApiError::internal)?;
            ca
        }
    };
    if trust.tls_mode() == TlsMode::Open {
        let credentials = ca.issue(&node.name).map_err(ApiError::internal)?;
        trust.replace(credentials, true).map_err(ApiError::internal)?;
    }
    let key = trust.credentials().map(|credentials| credentials.key().to_string()).unwrap_or_default();
    cluster.claim_name(&node.name, &key, None).await.map_err(|error| node.store.report_error(error))?;
    cluster.set_has_ca_key(true).await.map_err(|error| node.store.report_error(error))
}

async fn wait_until_encrypted(node: &Node, member: &Member, deadline: Instant) -> Result<(), ApiError> {
    let Member { record, .. } = member;
    if record.name == node.name {
        return Ok(());
    }
    loop {
        match node.peers.connect(record.peer).await {
            Ok(connection) if connection.stream.is_encrypted() => return Ok(()),
            _ if Instant::now() > deadline => {
                let message = format!("node {} got no certificate within {} s", record.name, TIMEOUT.as_secs());
                return Err(ApiError::new(ErrorKind::Unavailable, message)
                    .hint("see its log (journalctl -u migd), fix the cause, and run this command again"));
            }
            _ => tokio::time::sleep(POLL).await,
        }
    }
}
