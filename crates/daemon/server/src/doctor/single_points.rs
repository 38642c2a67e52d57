//! Lists the cluster's single points of failure. They are no findings, because a small cluster always has some.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::{JobState, JobView, SinglePoint, unix_ms};
use daemon_node::node::{Node, locate};
use daemon_node::store::backup_state::{BackupProblem, BackupState};
use daemon_node::store::client::Backend;
use daemon_node::store::stored_definition::StoredDefinition;
use daemon_node::task::boxed;
use daemon_storage::copies::records;
use host::units::format_age;

/// The store, the CA key and the volumes, in this order. While the store is down, only the first is known.
/// `forbids_backup` is whether this node has `no-store-backup`.
#[boxed]
pub async fn list(node: &Arc<Node>, forbids_backup: bool) -> Vec<SinglePoint> {
    let mut points = Vec::from_iter(store(node, forbids_backup));
    if !node.store.is_unreachable() {
        let (ca_key, volumes) = tokio::join!(ca_key(node), volumes(node));
        points.extend(ca_key.into_iter().chain(volumes));
    }
    points
}

fn store(node: &Node, forbids_backup: bool) -> Option<SinglePoint> {
    if let Some(Backend::Etcd(etcd)) = node.store.backend() {
        let voters = etcd.location().nodes().filter(|voters| voters.len() < 3)?;
        let names = node.members.filter_map(|it| voters.contains(&it.record.peer).then(|| it.record.name.clone()));
        let what = format!("the cluster store needs each of its voters ({})", names.join(", "));
        return Some(SinglePoint::new("store", what, "this says why it has fewer than three: migd doctor".into()));
    }
    let mut state = node.store.backup_state().or_else(|| {
        let server = node.store.server_address()?;
        let name = node.members.filter_map(|it| (it.record.peer == server).then(|| it.record.name.clone())).pop()?;
        Some(BackupState { server: (server, name), keeper: None, current_ms: None, problem: None })
    })?;
    if forbids_backup && state.server.0 == node.peer {
        state.problem = Some(BackupProblem::Disabled);
    }
    Some(embedded(&state, node.members.count(), unix_ms()))
}

fn embedded(state: &BackupState, nodes: usize, now_ms: u64) -> SinglePoint {
    let ((_, server), keeper) = (&state.server, state.keeper.as_deref().unwrap_or_default());
    let mut what = format!("the cluster store is only on node {server}");
    let age_ms = state.backup().map(|(_, current_ms)| now_ms.saturating_sub(current_ms));
    what += &match age_ms {
        Some(age_ms) => format!("; node {keeper} has a backup that is {} old", format_age(age_ms)),
        None => ", and no other node is known to have a backup".to_owned(),
    };
    let by_hand = format!("or on node {server}: migd cluster backup FILE");
    let remedy = match &state.problem {
        Some(BackupProblem::NotSaved(cause)) => {
            what += &format!("; node {keeper} can't save a new one: {cause}");
            format!("remove that cause; {}", state.recovery())
        }
        _ if age_ms.is_some() => state.recovery(),
        Some(BackupProblem::Disabled) => {
            format!("remove no-store-backup from the configuration of node {server}; {by_hand}")
        }
        None if nodes < 2 => format!("add a node, with the command that `migd cluster token` prints; {by_hand}"),
        None => format!("start another node that has this release and doesn't set no-store-backup; {by_hand}"),
    };
    let mut point = SinglePoint::new("store", what, remedy);
    (point.backup_node, point.backup_age_ms) = (age_ms.map(|_| keeper.to_owned()), age_ms);
    point
}

async fn ca_key(node: &Node) -> Option<SinglePoint> {
    let (membership, _) = node.store.cluster().ok()?.membership().await.ok()?;
    let holders = Vec::from_iter(membership.authorities.iter().filter(|name| node.members.get(name).is_some()));
    let [holder] = holders[..] else { return None };
    let what = format!("the CA key is only on node {holder}; without it, no node can join or renew its certificate");
    Some(SinglePoint::new("ca_key", what, format!("keep a copy elsewhere; on node {holder}: migd cluster backup FILE")))
}

/// One entry for each job, and for each volume without a job. A stale copy that nothing refreshes doesn't count.
async fn volumes(node: &Arc<Node>) -> Vec<SinglePoint> {
    let mut volumes = records::list(&node.store).await.unwrap_or_default();
    volumes.retain(|stored| stored.record.shared_with.is_empty() && !records::is_layer(&stored.record));
    if volumes.is_empty() {
        return Vec::new();
    }
    let jobs = locate::list(node, true).await.jobs;
    let (mut of_jobs, mut points) = (BTreeMap::<_, (&JobView, Vec<&str>)>::new(), Vec::new());
    // The volume of a forgotten node is lost already.
    for volume in volumes.iter().map(|stored| &stored.record).filter(|it| node.members.get(&it.node).is_some()) {
        let (name, holder) = (volume.name(), &volume.node);
        match jobs.iter().find(|job| volume.job == Some(job.id.job)) {
            Some(job) => of_jobs.entry((&job.name, holder)).or_insert((job, Vec::new())).1.push(name),
            None => points.push(SinglePoint::new(
                "volume",
                format!("volume {name} is current only on node {holder}"),
                "start the job that uses it with: migd run --standby auto ...".to_owned(),
            )),
        }
    }
    // Only a job that runs reports its standby copy.
    let mut protected = Vec::new();
    for (job, _) in of_jobs.values().filter(|(job, _)| job.standby.is_none() && job.state != JobState::Running) {
        if let Ok(Some(stored)) = StoredDefinition::read(&node.store, &job.id.job).await
            && stored.definition.standby.is_some()
        {
            protected.push(job.id.clone());
        }
    }
    of_jobs.retain(|_, (job, _)| !protected.contains(&job.id));
    let of_job = |((name, holder), (job, volumes)): ((&String, &String), (&JobView, Vec<&str>))| {
        let (noun, verb) = if volumes.len() == 1 { ("volume", "is") } else { ("volumes", "are") };
        let what = format!("{noun} {} of job {name} {verb} current only on node {holder}", volumes.join(", "));
        let (what, remedy) = match &job.standby {
            Some(standby) if standby.since_ms.is_some() => return None,
            Some(_) => (what + "; its standby has no copy yet", format!("this shows its state: migd inspect {name}")),
            // No node has such a job, so it can't be updated.
            None if job.state == JobState::InFile || job.exit == Some(api::Exit::Lost) => {
                (what, format!("once it runs again: migd update --standby auto {name}"))
            }
            None => (what, format!("migd update --standby auto {name}")),
        };
        Some(SinglePoint::new("volume", what, remedy))
    };
    of_jobs.into_iter().filter_map(of_job).chain(points).collect()
}
