//! Handles the requests of `migd addr`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use api::{
    AddressList, ApiError, BlockList, BlockView, CheckFinding, CheckReport, ErrorKind, PrefixView, ReservationView,
};
use cluster_addr::cluster::Snapshot;
use cluster_addr::records::{AddressRecord, ReservationRecord};
use cluster_addr::{ClusterError, ClusterRecord};
use daemon_cluster::network::lan_prefixes;
use daemon_node::node::Node;
use daemon_node::store::handle::Store;
use daemon_node::task::boxed;
use ipnet::IpNet;

use super::context::MembershipContext;

/// A node that responded within this time counts as alive.
const ALIVE_WITHIN: Duration = Duration::from_secs(6);

#[boxed]
pub async fn list(store: &Store) -> Result<AddressList, ApiError> {
    let snapshot = snapshot(store).await?;
    let reservations = snapshot.reservations.values().map(|record| {
        let job = snapshot.jobs.values().find(|job| job.reservation.as_ref() == Some(&record.name));
        reservation(record, job.map(|job| job.name.clone()))
    });
    Ok(AddressList { prefixes: prefixes(&snapshot), addresses: snapshot.used(), reservations: reservations.collect() })
}

#[boxed]
pub async fn list_blocks(node: &Node) -> Result<BlockList, ApiError> {
    Ok(blocks(node, &snapshot(&node.store).await?))
}

#[boxed]
pub async fn reserve(store: &Store, name: &str, addresses: &[IpAddr]) -> Result<ReservationView, ApiError> {
    let reserved = store.cluster()?.reserve(name, addresses).await.map_err(|error| store.report_error(error))?;
    Ok(reservation(&reserved, None))
}

#[boxed]
pub async fn release_reservation(store: &Store, name: &str) -> Result<ReservationView, ApiError> {
    let released = store.cluster()?.release_reservation(name).await.map_err(|error| store.report_error(error))?;
    Ok(reservation(&released, None))
}

#[boxed]
pub async fn release_block(node: &Node, block: IpNet) -> Result<BlockView, ApiError> {
    let before = list_blocks(node).await?.blocks.into_iter().find(|view| view.net == block);
    node.store.cluster()?.release_block(block).await.map_err(|error| node.store.report_error(error))?;
    before.ok_or_else(|| ApiError::internal("the block was released; it had been leased only a moment before"))
}

#[boxed]
pub async fn add_prefix(node: &MembershipContext, net: IpNet) -> Result<Vec<PrefixView>, ApiError> {
    let cluster = node.store.cluster()?;
    lan_prefixes::check_new(&node.network, net).await?;
    cluster.add_prefix(net).await.map_err(|error| node.store.report_error(error))?;
    Ok(prefixes(&snapshot(&node.store).await?))
}

#[boxed]
pub async fn remove_prefix(store: &Store, net: IpNet) -> Result<Vec<PrefixView>, ApiError> {
    store.cluster()?.remove_prefix(net).await.map_err(|error| match error {
        ClusterError::AddressUnavailable { why, .. } => {
            ApiError::new(ErrorKind::Conflict, format!("can't remove the prefix: {why}"))
        }
        error => store.report_error(error),
    })?;
    Ok(prefixes(&snapshot(store).await?))
}

async fn snapshot(store: &Store) -> Result<Snapshot, ApiError> {
    store.cluster()?.snapshot().await.map_err(|error| store.report_error(error))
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

#[boxed]
pub async fn check(store: &Store, repair: bool) -> Result<CheckReport, ApiError> {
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
