//! Founds the etcd of a replicated store, and migrates the embedded store to it.
//!
//! The node that serves the embedded store runs the first member, unless another node has an older etcd
//! ([`replica_plan::founder`]). That node then starts the member on request. It can't tell whether the migration will
//! follow, so it deletes the member only if the embedded store is still in use much later.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use api::{ApiError, ErrorKind};
use cluster_addr::store::etcd::{Etcd, EtcdLocation};
use cluster_addr::store::{ClusterStore, StoreError};
use daemon_node::node::members::Member;
use daemon_node::node::{Node, ping};
use daemon_node::peer::protocol::Pong;
use daemon_node::peer::{PeerError, TlsMode, request};
use daemon_node::store::client::Backend;
use daemon_node::store::etcd_member::{Daemons, Start};
use daemon_node::store::keys::REPLICAS;
use daemon_node::task::boxed;
use identity::Subject;
use tokio::task::JoinSet;

use super::migrate;
use super::replica_plan::{self, Candidate};
use crate::pki::tokens;

/// How long a new etcd may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The trial of a new etcd before it gets the store: the number of requests, their concurrency, and the time limit.
/// Real machines need a twentieth of the limit. Emulated machines exceed it, and their etcd members would keep losing
/// contact.
const TRIAL_REQUESTS: usize = 400;
const TRIAL_CLIENTS: usize = 8;
const TRIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// If this environment variable is set, there is no trial. For tests on slow machines.
const SKIP_TRIAL: &str = "MIGD_SKIP_ETCD_TRIAL";
/// The age at which a member that never got the store is deleted. An attempt takes a small fraction of this.
const UNUSED_AFTER: Duration = Duration::from_secs(600);

/// The trial of etcd has timed out.
#[derive(Debug, thiserror::Error)]
#[error("node {0} is too slow for etcd, so the embedded store stays in use")]
pub(crate) struct TooSlow(String);

/// Pings all nodes, and returns them by name.
#[boxed]
pub async fn candidates(node: &Arc<Node>) -> Vec<Candidate> {
    let candidate = |(member, response): (Member, Result<Pong, PeerError>)| Candidate {
        name: member.record.name,
        daemon: member.record.peer,
        is_drained: member.drained,
        responds: response.is_ok(),
        has_etcd: response.as_ref().is_ok_and(|pong| pong.has_etcd),
        report: response.ok().map(|pong| pong.etcd),
    };
    let mut candidates: Vec<_> = ping::all(node, None).await.into_iter().map(candidate).collect();
    candidates.sort_by(|one, other| one.name.cmp(&other.name));
    candidates
}

/// Migrates this node's embedded store to a new etcd with one member, if enough nodes can join that later.
///
/// # Errors
/// If the attempt fails. The embedded store then stays in use.
pub(crate) async fn migrate_to_etcd(node: &Arc<Node>, wanted: usize) -> anyhow::Result<()> {
    let member = node.store.etcd_member();
    if node.peers.trust.tls_mode() != TlsMode::Secured || !member.is_installed() {
        return Ok(());
    }
    let candidates = candidates(node).await;
    let own = candidates.iter().find(|candidate| candidate.name == node.name);
    let Some(founder) = own.and_then(|own| replica_plan::founder(&candidates, own, wanted)) else { return Ok(()) };
    // A node that doesn't respond may run a release that could not find a replicated store.
    if candidates.iter().any(|candidate| !candidate.responds) {
        return Ok(());
    }
    tracing::info!(nodes = wanted, first = founder.name, "replicating the cluster store");
    let place = EtcdLocation::of_nodes([founder.daemon]);
    let moved = async {
        // Remove the leftovers of an interrupted attempt.
        member.delete()?;
        if founder.name == node.name {
            member.start(&Daemons::from([(node.name.clone(), node.peer)]), Start::Found)?;
        } else {
            let started = node.peers.request(founder.daemon, request::FoundStore).await;
            started.with_context(|| format!("node {} can't start the first etcd member", founder.name))?;
        }
        let etcd = node.store.connect_etcd(place.clone()).await?;
        let responds = async { while etcd.get(REPLICAS).await.is_err() {} };
        tokio::time::timeout(START_TIMEOUT, responds).await.with_context(|| {
            let exit = member.report().exit.map(|exit| format!(": {exit}")).unwrap_or_default();
            format!("the etcd member on node {} does not respond{exit}", founder.name)
        })?;
        if node.machine.needs_etcd_trial() && std::env::var_os(SKIP_TRIAL).is_none() {
            tokio::time::timeout(TRIAL_TIMEOUT, benchmark(etcd)).await.map_err(|_| TooSlow(founder.name.clone()))??;
        }
        migrate::migrate_here(node, &place.to_string()).await?;
        // Copy the join tokens into the store, so that the other replicas know them.
        Ok(tokens::open(node).await?.save().await?)
    };
    let result = moved.await;
    if matches!(node.store.backend(), Some(Backend::Local(_))) {
        member.delete()?;
    }
    result
}

/// Sends the requests of the trial.
async fn benchmark(etcd: Etcd) -> anyhow::Result<()> {
    let etcd = Arc::new(etcd);
    let mut clients = JoinSet::new();
    for _ in 0..TRIAL_CLIENTS {
        let etcd = Arc::clone(&etcd);
        clients.spawn(async move {
            for _ in 0..TRIAL_REQUESTS / TRIAL_CLIENTS {
                etcd.get(REPLICAS).await?;
            }
            Ok::<_, StoreError>(())
        });
    }
    while let Some(asked) = clients.join_next().await {
        asked??;
    }
    Ok(())
}

/// Handles [`request::FoundStore`]: starts an empty etcd to which the requester may connect.
///
/// # Errors
/// If the requester doesn't serve the embedded store, or the member can't be started.
#[boxed]
pub async fn found(node: &Node, requester: Option<Subject>) -> Result<(), ApiError> {
    let serves_store = |name: &String| {
        let server = node.store.server_address();
        server.is_some() && server == node.members.get(name).map(|record| record.peer)
    };
    // If the store has been migrated already, this read discovers it.
    node.store.client().get(REPLICAS).await.map_err(|error| node.store.report_error(error.into()))?;
    let requester = requester.map(|requester| requester.node).filter(serves_store);
    let (Some(requester), Some(Backend::Remote(server))) = (requester, node.store.backend()) else {
        return Err(ApiError::new(
            ErrorKind::Conflict,
            "only the node that serves the embedded store may replicate it",
        ));
    };
    let (member, daemons) = (node.store.etcd_member(), [(node.name.clone(), node.peer), (requester, server)]);
    let started = member.delete().and_then(|()| member.start(&daemons.into(), Start::Found));
    started.map_err(|error| ApiError::internal(format!("{error:#}")))
}

/// Deletes a member that [`found`] started long ago, if the store is still embedded.
///
/// # Errors
/// If the store is unreachable, or the files can't be removed.
pub(crate) async fn delete_unused(node: &Node) -> anyhow::Result<()> {
    let member = node.store.etcd_member();
    let is_old = || member.running_time().is_some_and(|time| time > UNUSED_AFTER);
    if is_old() {
        node.store.client().get(REPLICAS).await?;
        if is_old() && matches!(node.store.backend(), Some(Backend::Remote(_))) {
            member.delete()?;
        }
    }
    Ok(())
}
