//! Handles the requests of `migd addr`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::request::{self, respond};
use api::{
    AddressList, AddressRequest, ApiError, BlockList, BlockView, CheckFinding, CheckReport, ErrorKind, ForgottenNode,
    PrefixView, ReservationView, unix_ms,
};
use cluster_addr::cluster::Snapshot;
use cluster_addr::records::{AddressRecord, ReservationRecord};
use cluster_addr::{ClusterError, ClusterRecord};
use daemon_cluster::network::lan_prefixes;
use daemon_cluster::placement;
use daemon_jobs::failover;
use daemon_node::node::Node;
use daemon_node::store::handle::Store;
use daemon_node::task::boxed;
use ipnet::IpNet;

use super::context::MembershipContext;

/// A node that responded within this time counts as alive.
const ALIVE_WITHIN: Duration = Duration::from_secs(6);

/// Handles a request.
///
/// # Errors
/// Why the request failed.
#[boxed]
pub async fn handle(node: &Arc<MembershipContext>, request: AddressRequest) -> Result<serde_json::Value, ApiError> {
    let cluster = node.store.cluster()?;
    match request {
        AddressRequest::List => respond::<request::Addresses>(list(&snapshot(&node.store).await?)),
        AddressRequest::Blocks => respond::<request::Blocks>(blocks(node, &snapshot(&node.store).await?)),
        AddressRequest::Reserve { name, addresses } => {
            let reserved = cluster.reserve(&name, &addresses).await.map_err(|error| node.store.report_error(error))?;
            respond::<request::Reserve>(reservation(&reserved, None))
        }
        AddressRequest::ReleaseReservation { name } => {
            let released = cluster.release_reservation(&name).await.map_err(|error| node.store.report_error(error))?;
            respond::<request::ReleaseReservation>(reservation(&released, None))
        }
        AddressRequest::ReleaseBlock { block } => {
            let snapshot = snapshot(&node.store).await?;
            cluster.release_block(block).await.map_err(|error| node.store.report_error(error))?;
            let before = blocks(node, &snapshot).blocks.into_iter().find(|view| view.net == block);
            respond::<request::ReleaseBlock>(
                before.ok_or_else(|| {
                    ApiError::internal("the block was released; it had been leased only a moment before")
                })?,
            )
        }
        AddressRequest::ForgetNode { node: name, gone } => {
            let forgotten = match gone {
                true => {
                    failover::before_forget(&node.store, &name).await?;
                    cluster.mark_node_lost(&name, unix_ms()).await
                }
                false => cluster.forget_node(&name, false).await,
            };
            let forgotten = forgotten.map_err(|error| node.store.report_error(error))?;
            if gone {
                // Revoke the machine's key: if it comes back, its name may belong to another node.
                cluster.expel(&name, unix_ms()).await.map_err(|error| node.store.report_error(error))?;
            }
            node.members.remove(&name);
            let (labels, returns) =
                tokio::join!(placement::labels::forget(node, &name), placement::returns::forget(&node.store, &name));
            if let Err(error) = labels.and(returns) {
                tracing::warn!(node = name, %error, "can't delete the labels and drain records of the removed node");
            }
            if let Err(error) = daemon_migration::balancer::records::set_loan(&*node.store.client(), &name, None).await
            {
                tracing::warn!(node = name, %error, "can't delete the removed node's mark as lent");
            }
            let (restarted, waiting) = failover::after_forget(&node.lifecycle, &name).await?;
            respond::<request::ForgetNode>(ForgottenNode { forgotten, restarted, waiting })
        }
        AddressRequest::AddPrefix { net } => {
            lan_prefixes::check_new(&node.network, net).await?;
            cluster.add_prefix(net).await.map_err(|error| node.store.report_error(error))?;
            respond::<request::AddPrefix>(prefixes(&snapshot(&node.store).await?))
        }
        AddressRequest::RemovePrefix { net } => {
            cluster.remove_prefix(net).await.map_err(|error| match error {
                ClusterError::AddressUnavailable { why, .. } => {
                    ApiError::new(ErrorKind::Conflict, format!("can't remove the prefix: {why}"))
                }
                error => node.store.report_error(error),
            })?;
            respond::<request::RemovePrefix>(prefixes(&snapshot(&node.store).await?))
        }
        AddressRequest::Check { repair } => respond::<request::CheckStore>(check(&node.store, repair).await?),
    }
}

async fn snapshot(store: &Store) -> Result<Snapshot, ApiError> {
    store.cluster()?.snapshot().await.map_err(|error| store.report_error(error))
}

fn list(snapshot: &Snapshot) -> AddressList {
    let reservations = snapshot.reservations.values().map(|record| {
        let job = snapshot.jobs.values().find(|job| job.reservation.as_ref() == Some(&record.name));
        reservation(record, job.map(|job| job.name.clone()))
    });
    AddressList { prefixes: prefixes(snapshot), addresses: snapshot.used(), reservations: reservations.collect() }
}

fn reservation(record: &ReservationRecord, job: Option<String>) -> ReservationView {
    ReservationView { name: record.name.clone(), addresses: record.addresses.clone(), job }
}

fn prefixes(snapshot: &Snapshot) -> Vec<PrefixView> {
    let view = |prefix: &cluster_addr::Prefix| {
        let count = |wanted: fn(&AddressRecord) -> bool| {
            snapshot
                .addresses
                .iter()
                .filter(|(address, (record, _))| prefix.net.contains(*address) && wanted(record))
                .count()
        };
        PrefixView {
            net: prefix.net,
            block_length: prefix.block_length,
            size: size(prefix.net).saturating_sub(special_in(&snapshot.cluster, prefix.net)),
            held: count(|record| matches!(record, AddressRecord::Held { .. })),
            reserved: count(|record| matches!(record, AddressRecord::Reserved { .. })),
            resting: count(|record| matches!(record, AddressRecord::Resting { .. })),
            leased_blocks: snapshot.blocks.iter().filter(|block| prefix.net.contains(&block.net)).count(),
        }
    };
    snapshot.cluster.prefixes.iter().map(view).collect()
}

fn size(net: IpNet) -> u64 {
    1u64.checked_shl(u32::from(net.max_prefix_len() - net.prefix_len())).unwrap_or(u64::MAX)
}

fn special_in(cluster: &ClusterRecord, net: IpNet) -> u64 {
    u64::try_from(cluster.special().iter().filter(|address| net.contains(*address)).count()).unwrap_or(0)
}

fn blocks(node: &Node, snapshot: &Snapshot) -> BlockList {
    let alive: BTreeMap<_, _> = node
        .members
        .all()
        .into_iter()
        .map(|member| (member.record.name.clone(), member.silence().is_some_and(|silence| silence < ALIVE_WITHIN)))
        .collect();
    let view = |block: &cluster_addr::BlockRecord| {
        let of_block = snapshot.addresses.iter().filter(|(address, _)| block.net.contains(*address));
        let (quarantined, held): (Vec<_>, Vec<_>) =
            of_block.partition(|(_, (record, _))| matches!(record, AddressRecord::Resting { .. }));
        let all = usize::try_from(size(block.net).saturating_sub(special_in(&snapshot.cluster, block.net)));
        BlockView {
            net: block.net,
            node: block.node.clone(),
            alive: block.node == node.name || alive.get(&block.node).copied().unwrap_or(false),
            held: held.len(),
            resting: quarantined.len(),
            free: all.unwrap_or(usize::MAX).saturating_sub(held.len() + quarantined.len()),
        }
    };
    BlockList { prefixes: prefixes(snapshot), blocks: snapshot.blocks.iter().map(view).collect() }
}

async fn check(store: &Store, repair: bool) -> Result<CheckReport, ApiError> {
    let cluster = store.cluster()?;
    let snapshot = snapshot(store).await?;
    let mut findings = Vec::new();
    for finding in snapshot.check() {
        let repaired =
            repair && cluster.repair(&snapshot, &finding).await.map_err(|error| store.report_error(error))?;
        findings.push(CheckFinding { text: finding.to_string(), finding, repaired });
    }
    if repair {
        cluster.reconcile().await.map_err(|error| store.report_error(error))?;
    }
    Ok(CheckReport {
        revision: snapshot.revision,
        jobs: snapshot.jobs.len(),
        addresses: snapshot.addresses.len(),
        findings,
    })
}
