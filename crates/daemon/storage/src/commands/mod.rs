//! `migd volume`, and the rules for what it may delete.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`revert`] | makes the copies that this node has set aside the current ones again |

pub mod revert;

use std::collections::BTreeMap;
use std::sync::Arc;

use api::{ApiError, CopyView, ErrorKind, JobDefinition, VolumeList, VolumeRequest, VolumeView};
use cluster_addr::{StoredVolume, VolumeKind, VolumeRecord};
use daemon_node::node::Node;
use daemon_node::peer::protocol::storage::{Deletion, Options, Verdict};
use daemon_node::store::handle::Store;
use daemon_node::store::stored_definition::StoredDefinition;
use daemon_node::task::boxed;
use lifecycle::Custody;
use lifecycle::copies::spared_by_prune;

use crate::containers::own_volumes;
use crate::context::StorageContext;
use crate::copies::records;
use crate::upkeep::survey::{self, Found};
use crate::upkeep::users::{User, Users};
use crate::upkeep::{registration, resize};
use crate::{attach, deletion};

/// Shortest prefix of an ID that selects a volume.
const PREFIX_MIN: usize = 4;

#[derive(Clone, Copy, Default)]
struct Flags {
    dry_run: bool,
    force: bool,
    preallocate: bool,
}

/// Responds to a request about volumes.
///
/// # Errors
/// If the store doesn't respond, or as the request says.
#[boxed]
pub async fn handle(node: &Arc<StorageContext>, mut request: VolumeRequest) -> Result<VolumeList, ApiError> {
    let mut flags = Flags::default();
    let volumes = loop {
        match request {
            VolumeRequest::DryRun(inner) => (flags.dry_run, request) = (true, *inner),
            VolumeRequest::Force(inner) => (flags.force, request) = (true, *inner),
            VolumeRequest::Preallocate(inner) => (flags.preallocate, request) = (true, *inner),
            VolumeRequest::List { volume } => {
                break select(&node.store, volume.as_deref()).await?.into_iter().map(|it| it.record).collect();
            }
            VolumeRequest::Create { name, size_bytes } if !flags.dry_run => {
                registration::require_complete(node).await?;
                let size = attach::Size { bytes: size_bytes, is_preallocated: flags.preallocate };
                break vec![attach::create(node, &name, size, None).await?];
            }
            VolumeRequest::Resize { volume, size_bytes } if !flags.dry_run => {
                let volume = select_one(&node.store, &volume).await?.record;
                let record = Box::pin(resize::resize(node, &volume, size_bytes)).await?;
                let mut report = Report::new(node).await?;
                report.add(Found { record, copies: Vec::new(), unknown: Vec::new() });
                return Ok(report.list);
            }
            VolumeRequest::Prune { volume, diverged } => {
                let deletion = if diverged { Deletion::Diverged } else { Deletion::Stale };
                return Box::pin(prune(node, volume.as_deref(), deletion, flags)).await;
            }
            VolumeRequest::Remove { volume } => return Box::pin(remove(node, &volume, flags)).await,
            VolumeRequest::Create { .. } | VolumeRequest::Resize { .. } => {
                return Err(ApiError::new(ErrorKind::Invalid, "only a removal or a prune has a dry run"));
            }
        }
    };
    let mut report = Report::new(node).await?;
    survey::all(node, volumes).await.into_iter().for_each(|found| report.add(found));
    Ok(report.list)
}

async fn prune(
    node: &Arc<StorageContext>,
    selector: Option<&str>,
    deletion: Deletion,
    flags: Flags,
) -> Result<VolumeList, ApiError> {
    registration::require_complete(node).await?;
    let removed = if selector.is_none() { records::tombstones(&node.store).await? } else { Vec::new() };
    let volumes = select(&node.store, selector).await?;
    let mut report = Report::new(node).await?;
    for volume in removed {
        // A job that was cut off from the cluster may have brought the record back.
        if volumes.iter().all(|stored| stored.record.id != volume.id) {
            let is_named = !report.users.of(&volume).is_empty();
            report
                .add_deleted(deletion::finish_removal(node, volume, is_named, flags.dry_run).await?, Deletion::Removed);
        }
    }
    // The volumes whose current copies exist, by the nodes that keep their standby copies.
    let (mut used, mut confirmed) = (Vec::new(), BTreeMap::from([(Vec::new(), Vec::new())]));
    for stored in volumes {
        match own_volumes::is_unused_layer(node, &report.users, &stored.record).await {
            true => report.add_deleted(deletion::remove(node, stored, false, flags.dry_run).await?, Deletion::Removed),
            false => used.push(stored.record),
        }
    }
    for mut found in survey::all(node, used).await {
        if found.has_current() {
            let spared = report.spare_standby(&node.store, &found).await?;
            confirmed.entry(spared).or_default().push(found.record);
            continue;
        }
        let (name, holder) = (found.record.name(), &found.record.node);
        let fate = match found.unknown.is_empty() {
            true => format!("lost; {}", discard_remedy(&node.store, &found.record).await?),
            false => "unavailable".to_owned(),
        };
        for CopyView { node, state, .. } in found.copies.drain(..) {
            report.warn(format!(
                "the {state} copy of {name} on node {node} is kept: it may be the last, because the current copy on \
                 node {holder} is {fate}"
            ));
        }
        report.add(found);
    }
    let options = Options { is_dry_run: flags.dry_run, empties_any_directory: flags.force };
    for (spared, volumes) in confirmed {
        for found in deletion::everywhere(node, volumes, deletion, options, &spared).await {
            report.add_deleted(found, deletion);
        }
    }
    Ok(report.list)
}

/// The next step in discarding a lost volume. Even `--force` doesn't remove one that a job uses.
async fn discard_remedy(store: &Store, volume: &VolumeRecord) -> Result<String, ApiError> {
    Ok(match records::user_of(store, volume).await? {
        Some(job) => format!("to discard the volume, first stop its job: {}", records::stop_command(&job)),
        None => format!("to discard the volume: migd volume rm --force {}", records::selector(volume)),
    })
}

async fn remove(node: &Arc<StorageContext>, selector: &str, flags: Flags) -> Result<VolumeList, ApiError> {
    registration::require_complete(node).await?;
    let volume = select_one(&node.store, selector).await?;
    records::refuse_if_used(&node.store, &volume.record).await?;
    let mut report = Report::new(node).await?;
    if !flags.force {
        refuse_if_needed(&survey::one(node, &volume.record).await, &report.users)?;
    }
    let is_named = !report.users.of(&volume.record).is_empty();
    report.add_deleted(deletion::remove(node, volume, is_named, flags.dry_run).await?, Deletion::Removed);
    Ok(report.list)
}

/// Refuses to remove a job's volume, or what may be the last copy of a directory.
fn refuse_if_needed(found: &Found, users: &Users) -> Result<(), ApiError> {
    let (volume, jobs) = (&found.record, users.of(&found.record));
    let (name, holder) = (volume.name(), &volume.node);
    let mut hint = format!("to remove the volume anyway: migd volume rm --force {}", records::selector(volume));
    let unknown = found.unknown.iter().map(|(node, _)| node).filter(|node| *node != holder);
    let other = found.copies.iter().map(|copy| &copy.node).chain(unknown).next();
    let message = match (users.silent.first(), other) {
        _ if found.is_nowhere() => return Ok(()),
        _ if !jobs.is_empty() => {
            let ids = Vec::from_iter(jobs.iter().map(|user| format!("{:.12}", user.job.id)));
            let labels = Vec::from_iter(jobs.iter().map(|user| format!("job {}", user.job.label())));
            hint = format!("first run: migd rm {}; or, {hint}", ids.join(" "));
            format!("volume {name} on node {holder} belongs to {}", labels.join(", "))
        }
        (Some(silent), _) if volume.job.is_some() => {
            format!("volume {name} may belong to a job on node {silent}, which doesn't respond")
        }
        (_, Some(other)) if volume.directory().is_some() && !found.has_current() => {
            format!("node {other} may have the last copy of volume {name}: the one on node {holder} is unavailable")
        }
        _ => return Ok(()),
    };
    Err(ApiError::new(ErrorKind::Conflict, message).hint(hint))
}

/// The one volume with this name, path or ID prefix.
///
/// # Errors
/// [`ErrorKind::NotFound`], [`ErrorKind::Ambiguous`]; if the store doesn't respond.
pub(crate) async fn select_one(store: &Store, selector: &str) -> Result<StoredVolume, ApiError> {
    <[_; 1]>::try_from(select(store, Some(selector)).await?).map(|[volume]| volume).map_err(|volumes| {
        let ids: Vec<_> = volumes
            .iter()
            .map(|stored| format!("{} on node {}", &stored.record.id[..12], stored.record.node))
            .collect();
        let message = format!("{selector:?} names several volumes: {}", ids.join(", "));
        ApiError::new(ErrorKind::Ambiguous, message).hint("give one of their ids")
    })
}

/// The volumes that match a name, a path or an ID prefix; all volumes without a selector.
async fn select(store: &Store, selector: Option<&str>) -> Result<Vec<StoredVolume>, ApiError> {
    let mut volumes = records::list(store).await?;
    volumes.sort_by(|one, other| (one.record.name(), &one.record.node).cmp(&(other.record.name(), &other.record.node)));
    let Some(selector) = selector else { return Ok(volumes) };
    let is_named = |stored: &StoredVolume| std::path::Path::new(stored.record.name()) == std::path::Path::new(selector);
    match volumes.iter().any(is_named) {
        true => volumes.retain(is_named),
        false => volumes.retain(|stored| selector.len() >= PREFIX_MIN && stored.record.id.starts_with(selector)),
    }
    if volumes.is_empty() {
        return Err(ApiError::new(ErrorKind::NotFound, format!("there is no volume {selector:?}"))
            .hint("`migd volume ls` lists the volumes"));
    }
    Ok(volumes)
}

/// Collects the reply.
struct Report {
    users: Users,
    list: VolumeList,
}

impl Report {
    async fn new(node: &Arc<Node>) -> Result<Report, ApiError> {
        Ok(Report { users: Users::read(node).await?, list: VolumeList::default() })
    }

    fn add(&mut self, found: Found) {
        self.list.volumes.push(view(&found.record, &self.users.of(&found.record), found.copies));
        found.unknown.into_iter().for_each(|(_, warning)| self.warn(warning));
    }

    /// The nodes whose copies protect the volume's jobs.
    async fn spare_standby(&mut self, store: &Store, found: &Found) -> Result<Vec<String>, ApiError> {
        let (surveyed, mut spared, mut warnings) = (found.surveyed(), Vec::new(), Vec::new());
        for user in self.users.of(&found.record) {
            let Some(records) = &user.records else { continue };
            let stored = StoredDefinition::read(store, &records.id).await?;
            let Some(JobDefinition { standby: Some(standby), failover, .. }) = stored.map(|it| it.definition) else {
                continue;
            };
            let options = if failover.is_manual() { "--standby none" } else { "--standby none --failover manual" };
            let is_held =
                records.custody() == Some(Custody::Held) && records.job().is_some_and(|job| !job.is_in_file());
            let when = if is_held { "" } else { " once the job runs again" };
            let nodes = spared_by_prune(&surveyed, standby.node.as_deref());
            for copy in found.copies.iter().filter(|copy| nodes.contains(&copy.node.as_str())) {
                spared.push(copy.node.clone());
                warnings.extend((!copy.standby).then(|| {
                    format!(
                        "the standby copy of {} on node {} is kept; to release it{when}: migd update {options} {}",
                        found.record.name(),
                        copy.node,
                        user.job.name
                    )
                }));
            }
        }
        warnings.into_iter().for_each(|warning| self.warn(warning));
        Ok(spared)
    }

    fn add_deleted(&mut self, Found { record, copies: verdicts, unknown }: Found<Verdict>, deletion: Deletion) {
        let sequel = match deletion {
            Deletion::Removed => "its files may be out of date".to_owned(),
            _ => format!("to empty it: migd volume prune --force {}", records::selector(&record)),
        };
        let mut copies = Vec::new();
        for verdict in verdicts {
            match verdict {
                Verdict::Kept => {}
                Verdict::Deleted(copy) => copies.push(copy),
                Verdict::Protected(CopyView { node, state, path, .. }) => self.warn(format!(
                    "the {state} copy of {path} on node {node} is kept, because migd isn't known to have created that \
                     directory; {sequel}"
                )),
            }
        }
        self.add(Found { record, copies, unknown });
    }

    fn warn(&mut self, warning: String) {
        if !self.list.warnings.contains(&warning) {
            self.list.warnings.push(warning);
        }
    }
}

fn view(record: &VolumeRecord, users: &[&User], copies: Vec<CopyView>) -> VolumeView {
    let mut view = VolumeView {
        name: record.name().to_owned(),
        id: record.id.clone(),
        node: record.node.clone(),
        shared_with: record.shared_with.clone(),
        created_ms: record.created_ms,
        copies,
        job: users.iter().find(|user| !user.job.ended).map(|user| user.job.name.clone()),
        jobs: users.iter().map(|user| user.job.name.clone()).collect(),
        ..VolumeView::default()
    };
    if let VolumeKind::Managed { size_bytes, .. } = record.kind {
        (view.managed, view.size_bytes, view.preallocated) = (true, Some(size_bytes), record.preallocated);
    }
    view
}
