//! `migd refresh`: gives a running job the present content of its read-only [binds](daemon_storage::binds).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::{ApiError, Bind, ErrorKind, JobStorage, Mount, NodeSource, Source};
use daemon_node::node::description::Description;
use daemon_node::node::registry::LocalJob;
use daemon_storage::attach::mounts;
use daemon_storage::bind_files::copies::{self, Temporary};
use daemon_storage::binds::{merge, provide, spares};
use daemon_storage::blocking;
use lifecycle::{Durability, Operation, Request};
use volumes::{Location, Side, StorageError};

use crate::context::JobContext;

/// How a copy is compared with its origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Comparison {
    /// By names, sizes and times.
    Quick,
    Content,
    /// By content, and the copy stays even if the origin is on this node.
    InPlace,
}

/// Refreshes a job of this node.
///
/// # Errors
/// The first origin that is unavailable, or the first mount that can't be replaced. The others are refreshed.
pub async fn refresh(node: &Arc<JobContext>, job: &LocalJob) -> Result<(), ApiError> {
    if job.ended().is_some() {
        let (name, message) = (&job.file.spec.name, format!("job {} on node {} doesn't run", job.label(), node.name));
        return Err(
            ApiError::new(ErrorKind::Conflict, message).hint(format!("a start refreshes it: migd start {name}"))
        );
    }
    let _reservation = job.handle.request(Request::Begin(Operation::Update), "refreshed").await?;
    let before = job.storage();
    if before.binds().next().is_none() {
        return Ok(());
    }
    let failures = update(node, job, Comparison::Content).await?;
    if let Err(error) = job.shim().rebind().await {
        // The job still has its copy of an origin on this node.
        let mut storage = job.storage();
        let had_copy = |mount: &&Mount<Source>| matches!(&mount.source, Source::Bind(bind) if bind.copy.is_some());
        for (now, before) in storage.mounts.iter_mut().zip(&before.mounts).filter(|(_, before)| had_copy(before)) {
            now.clone_from(before);
        }
        if record(node, job, storage).await.is_ok() {
            let _ = job.shim().rebind().await;
        }
        return Err(error);
    }
    let storage = job.storage();
    blocking(&node.storage, move |node| {
        storage
            .binds()
            .filter(|(mount, _)| mount.read_only)
            .for_each(|(_, it)| copies::delete_others(&node.volumes, it));
        Ok(())
    })
    .await?;
    failures.into_iter().next().map_or(Ok(()), Err)
}

/// See [`api::LifecycleRequest::Redirect`].
///
/// # Errors
/// As [`refresh`]. The binds before the failed one have their new origins.
pub async fn redirect(node: &Arc<JobContext>, job: &LocalJob, origins: BTreeMap<String, Bind>) -> Result<(), ApiError> {
    let _reservation = job.handle.request(Request::Begin(Operation::Update), "refreshed").await?;
    let (mut storage, mut result) = (job.storage(), Ok(()));
    let targets = Vec::from_iter(storage.mounts.iter().map(|mount| mount.target.clone()));
    for mount in storage.mounts.iter_mut().filter(|mount| mount.read_only) {
        let (Source::Bind(bind), Some(origin)) = (&mut mount.source, origins.get(&mount.target)) else { continue };
        let mut new = Bind::new(&origin.node, &origin.path, bind.is_file);
        (new.id, new.copy, new.is_volatile) = (bind.id.clone(), bind.copy.clone(), bind.is_volatile);
        let updated = update_bind(node, job, &new, inside(&targets, &mount.target), Comparison::InPlace).await;
        result = updated.map(|updated| *bind = updated);
        if result.is_err() {
            break;
        }
    }
    record(node, job, storage).await?;
    result.and(job.shim().rebind().await)
}

/// Refreshes a job that is about to be upgraded or restarted. Its shim replaces the mounts that are in use once the old
/// processes have exited. Returns warnings.
///
/// # Errors
/// If the job's description can't be saved.
pub async fn before_upgrade(node: &Arc<JobContext>, job: &LocalJob, hold: bool) -> Result<Vec<String>, ApiError> {
    if job.storage().binds().next().is_none() {
        return Ok(Vec::new());
    }
    let mut failures = update(node, job, Comparison::Quick).await?;
    if !hold && !job.storage().has_images() {
        failures.extend(job.shim().rebind().await.err());
    }
    // An operator may have updated the same path on this node instead.
    let storage = job.storage();
    let copied = storage.binds().map(|(_, bind)| bind).filter(|bind| bind.copy.is_some() && !bind.is_on(&node.name));
    let origins =
        copied.filter(|bind| provide::has_content(&node.storage, bind)).map(|Bind { path, node: origin, .. }| {
            format!(
                "the job gets {path} from node {origin}, and doesn't see the files at that path on node {}",
                node.name
            )
        });
    Ok(failures.into_iter().map(|error| error.message).chain(origins).collect())
}

/// The warnings about a run that has started without some of its origins.
pub fn outdated(storage: &JobStorage) -> Vec<String> {
    let warning = |bind: &Bind| Some(format!("the job has an earlier copy of {bind}: {}", bind.outdated.as_ref()?));
    storage.binds().filter_map(|(_, bind)| warning(bind)).collect()
}

/// Updates the job's copies and its description. Returns the failures of single binds.
async fn update(node: &Arc<JobContext>, job: &LocalJob, comparison: Comparison) -> Result<Vec<ApiError>, ApiError> {
    let (mut storage, mut failures) = (job.storage(), Vec::new());
    let targets = Vec::from_iter(storage.mounts.iter().map(|mount| mount.target.clone()));
    for mount in storage.mounts.iter_mut().filter(|mount| mount.read_only) {
        let Source::Bind(bind) = &mut mount.source else { continue };
        match update_bind(node, job, bind, inside(&targets, &mount.target), comparison).await {
            Ok(updated) => *bind = updated,
            Err(error) => {
                let message = format!("can't refresh {bind} for job {}: {}", job.label(), error.message);
                failures.push(ApiError { message, ..error });
            }
        }
    }
    record(node, job, storage).await.map(|()| failures)
}

/// The relative paths of the targets below `outer`.
pub(super) fn inside(targets: &[String], outer: &str) -> Vec<PathBuf> {
    let inner = targets.iter().filter_map(|target| Path::new(target).strip_prefix(outer).ok());
    inner.filter(|path| !path.as_os_str().is_empty()).map(Path::to_owned).collect()
}

async fn update_bind(
    node: &Arc<JobContext>,
    job: &LocalJob,
    bind: &Bind,
    mount_points: Vec<PathBuf>,
    comparison: Comparison,
) -> Result<Bind, ApiError> {
    let known = bind.copy.clone().filter(|_| comparison == Comparison::Quick);
    let mut updated = provide::from_origin(&node.storage, job.id().as_str(), bind, known).await?;
    if comparison == Comparison::InPlace && !bind.is_file && bind.copy.is_some() && updated.copy.is_none() {
        let (name, origin) = (copies::new_name(job.id().as_str(), bind), PathBuf::from(&updated.resolved));
        updated.copy = Some(name.clone());
        blocking(&node.storage, move |node| copies::create_from(&node.volumes, &name, &origin)).await?;
    }
    let Some((new, old)) = updated.copy.clone().zip(bind.copy.clone()).filter(|(new, old)| new != old) else {
        return Ok(updated);
    };
    updated.copy = Some(old.clone());
    blocking(&node.storage, move |node| {
        let new = Temporary(Arc::clone(&node.volumes), new);
        let [from, to] = [new.1.clone(), old].map(|name| node.volumes.path(&Location::Scratch(name)));
        let (from, to) = (from?, to?);
        if comparison == Comparison::InPlace && merge::is_same_projection(&from, &to) {
            return Ok(());
        }
        let mount_points = Vec::from_iter(mount_points.iter().map(|point| to.join(point)));
        merge::merge(&from, &to, &mount_points, &|_| true).map_err(|source| StorageError::File {
            side: Side::Local,
            path: to,
            source,
        })
    })
    .await?;
    Ok(updated)
}

/// Saves the job's binds with their sources and spares.
pub(super) async fn record(node: &Arc<JobContext>, job: &LocalJob, storage: JobStorage) -> Result<(), ApiError> {
    let read = blocking(&node.storage, move |node| {
        let source =
            |(mount, bind): (&Mount<Source>, &Bind)| Some(mount.with(mounts::of_bind(&node.volumes, bind).ok()?));
        let sources: Vec<Mount<NodeSource>> = storage.binds().filter_map(source).collect();
        Ok((spares::read(&node.volumes, &storage), sources, storage))
    });
    let (mut files, sources, storage) = read.await?;
    let edit = move |description: &mut Description| {
        description.set_storage(storage);
        description.definition.iter_mut().map(Arc::make_mut).for_each(|definition| {
            // A file whose origin is gone keeps its spare.
            let is_gone = |file: &&api::ContainerFile| sources.iter().all(|source| source.target != file.path);
            let mounted = definition.storage.mounts.iter().filter_map(|mount| spares::find(definition, &mount.target));
            files.splice(..0, Vec::from_iter(mounted.filter(is_gone).cloned()));
            spares::enter(definition, std::mem::take(&mut files));
        });
        for mount in &mut Arc::make_mut(&mut description.storage).mounts {
            if let Some(source) = sources.iter().find(|source| source.target == mount.target) {
                mount.clone_from(source);
            }
        }
    };
    job.handle.redefine(Durability::Disk, edit).await
}
