//! Secures a cluster that takes anybody, while its jobs run.
//!
//! 1. This node makes the authority, and a certificate for itself.
//! 2. The directory says that the cluster is being secured. Each node reads that, asks for a certificate over a connection
//!    in clear, and then accepts connections of both kinds ([`super::membership`]).
//! 3. Once every node answers over an encrypted connection, the directory says that the cluster is secured, and the nodes
//!    refuse the others.
//!
//! After an interruption the command begins anew, and finds what is done already.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::{ApiError, ErrorKind, Secured};
use cluster_addr::membership::{Membership, Security};
use identity::authority::Authority;

use crate::membership::view::Member;
use crate::node::Node;
use crate::peer::Acceptance;
use crate::peer::protocol::MEMBERSHIP;
use crate::store::client::Place;

/// How long the nodes may take to get their certificates.
const LIMIT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(200);

/// Secures the cluster.
///
/// # Errors
/// When a node doesn't answer, or can't have a certificate. The cluster still takes anybody then.
pub async fn secure(node: &Arc<Node>, without_absent: bool) -> Result<Secured, ApiError> {
    if let Some(Place::Remote(server)) = node.store.backend() {
        let message = "the key of the cluster's authority has to be on the node that serves the directory";
        return Err(
            ApiError::new(ErrorKind::Conflict, message).hint(format!("run the command there: the node at {server}"))
        );
    }
    let cluster = node.store.cluster()?;
    let (membership, _) = cluster.membership().await.map_err(|error| node.store.report_error(error))?;
    let (present, absent) = roll_call(node, &membership, without_absent).await?;
    if membership.security != Security::Secured {
        found(node, &membership).await?;
        cluster.set_security(Security::Closing).await.map_err(|error| node.store.report_error(error))?;
        let deadline = Instant::now() + LIMIT;
        for member in &present {
            wait_until_encrypted(node, member, deadline).await?;
        }
        cluster.set_security(Security::Secured).await.map_err(|error| node.store.report_error(error))?;
        node.peers.trust.close().map_err(ApiError::internal)?;
        tracing::info!("the cluster is secured");
    }
    Ok(Secured { nodes: present.into_iter().map(|member| member.record.name).collect(), absent })
}

/// The nodes that answer, and the names of the others.
async fn roll_call(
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
        match node.peers.revision(member.record.peer).await {
            Ok(revision) if revision < MEMBERSHIP => {
                let message = format!("node {name} runs a version of migd that has no certificates");
                return Err(ApiError::new(ErrorKind::Conflict, message).hint("upgrade it, and try again"));
            }
            Ok(_) => present.push(member),
            // It has its certificate, and will find out the rest.
            Err(_) if membership.keys.contains_key(name) => {}
            Err(_) => absent.push(name.clone()),
        }
    }
    if absent.is_empty() || without_absent || membership.security == Security::Secured {
        return Ok((present, absent));
    }
    let message = format!("these nodes don't answer, and so can't get their certificates: {}", absent.join(", "));
    Err(ApiError::new(ErrorKind::Unavailable, message).hint(
        "start them and try again; or go on without them, which then need a token to come back: migd cluster secure \
         --without-absent",
    ))
}

/// Makes the authority and this node's certificate, unless an earlier attempt has.
async fn found(node: &Node, membership: &Membership) -> Result<(), ApiError> {
    let cluster = node.store.cluster()?;
    let trust = &node.peers.trust;
    if let Some(other) = membership.authorities.iter().find(|name| **name != node.name) {
        let message = format!("node {other} has begun to secure the cluster, and has the authority's key");
        return Err(ApiError::new(ErrorKind::Conflict, message).hint("run the command there"));
    }
    let authority = match Authority::load(trust.folder()).map_err(ApiError::internal)? {
        Some(authority) => authority,
        None => {
            let authority = Authority::create(&cluster.record().id).map_err(ApiError::internal)?;
            authority.save(trust.folder()).map_err(ApiError::internal)?;
            authority
        }
    };
    if trust.acceptance() == Acceptance::Open {
        let credentials = authority.issue(&node.name).map_err(ApiError::internal)?;
        trust.replace(credentials, true).map_err(ApiError::internal)?;
    }
    let key = trust.credentials().map(|credentials| credentials.key().to_string()).unwrap_or_default();
    cluster.claim_name(&node.name, &key, None).await.map_err(|error| node.store.report_error(error))?;
    cluster.set_authority(true).await.map_err(|error| node.store.report_error(error))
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
                let message = format!("node {} got no certificate within {} s", record.name, LIMIT.as_secs());
                return Err(ApiError::new(ErrorKind::Unavailable, message)
                    .hint("its log says why (journalctl -u migd); mend that, and run this command again"));
            }
            _ => tokio::time::sleep(POLL).await,
        }
    }
}
