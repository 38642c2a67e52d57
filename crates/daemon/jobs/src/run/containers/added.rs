//! Adds, changes and removes the further containers of a job of this node.
//!
//! The job's description changes before its shim learns of a new container, and after the shim has dropped an old one.
//! So after a crash the description may have a container that the shim lacks, but never the reverse. That container is
//! listed as created, and can be started or removed.

use std::sync::Arc;

use api::added_containers::{AddedContainer, CONTAINERS_MAX, ContainerAction, join_path};
use api::{ApiError, ErrorKind, JobDefinition, JobStorage, JobUpdate, Recovery, Source, StorageFile, StorageRequest};
use daemon_node::node::containers::Part;
use daemon_node::node::description::Description;
use daemon_node::node::files::ignore_missing;
use daemon_node::node::locate;
use daemon_node::node::registry::LocalJob;
use daemon_node::store::{manifests, restart_record};
use daemon_storage::attach::{Resolved, Start};
use daemon_storage::bind_files::copies;
use daemon_storage::binds::write_back;
use daemon_storage::blocking;
use daemon_storage::containers::own_volumes;
use daemon_storage::copies::records;
use lifecycle::Durability;

use super::definition;
use crate::context::JobContext;
use crate::run::driver::shim;
use crate::run::{failover_options, refresh};

/// Adds a container to a running job and starts it. Returns its name.
///
/// # Errors
/// Why it did not start. The job is unchanged then.
pub async fn add(node: &Arc<JobContext>, job: &LocalJob, mut own: JobDefinition) -> Result<String, ApiError> {
    let (_reservation, job) = locate::reserve(&node.jobs, job, "given a container").await?;
    let failed = |error: ApiError| ApiError {
        message: format!("can't add a container to job {} on node {}: {}", job.label(), node.name, error.message),
        ..error
    };
    let mut definition = job.handle.description().require_definition("given a container")?;
    let name = admit(node, &job, &definition, &mut own).map_err(failed)?;
    let hostname = definition.hostname().unwrap_or(&job.file.spec.name);
    let derived = definition::derive_added(node, &mut own, hostname).await.map_err(failed)?;
    let mut wanted = StorageRequest {
        mounts: std::mem::take(&mut own.storage.mounts),
        client_directories: std::mem::take(&mut own.storage.client_directories),
        ..StorageRequest::default()
    };
    wanted.mounts.iter_mut().for_each(|mount| mount.target = join_path(&name, &mount.target));
    wanted.added_images.extend(own.storage.image.clone().map(|image| (name.clone(), image)));
    let recovery = Recovery { allow_stale_ms: own.storage.allow_stale_ms, ..Default::default() };
    definition.added.push(AddedContainer { name: name.clone(), user: derived.user.clone(), definition: own });

    let (description, last, mut resolved) = (job.handle.description(), job.storage(), Resolved::default());
    let (id, user) = (&description.id, Some(&derived.user));
    let start =
        Start { node: &node.storage, id, name: &description.name, user, last: &last, is_replacement: false, recovery };
    let recorded = async {
        let storage = resolved.resolve_added(&start, wanted, &mut definition).await?;
        definition.check().map_err(|problem| ApiError::new(ErrorKind::Invalid, problem))?;
        failover_options::check(start.name, &node.name, &definition, &storage)?;
        restart_record::encode(&definition)?;
        manifests::commit(&node.store, &resolved.claim()).await.map_err(|error| node.store.report_error(error))?;
        resolved.confirm(&node.storage).await?;
        let prepared = shim::prepare_mounts(node, storage).await?;
        let (file, name) = (prepared.file.clone(), name.clone());
        let edit = move |description: &mut Description| {
            description.definition = Some(Arc::new(definition));
            set_sources(description, file, &name);
        };
        job.handle.redefine(Durability::Store, edit).await.map(|()| prepared)
    };
    let prepared = match Box::pin(recorded).await {
        Ok(prepared) => prepared,
        // Only the store's copy of the description is in doubt.
        Err(error) if job.storage().added_images.contains_key(&name) => return Err(failed(error)),
        Err(error) => {
            resolved.abandon(&node.storage, error.kind == ErrorKind::Unavailable).await;
            return Err(failed(error));
        }
    };
    drop(resolved);
    let started = job.shim().container(Some(&name), ContainerAction::Start).await;
    // The last user's close unmounts, which blocks.
    let _ = tokio::task::spawn_blocking(|| drop(prepared)).await;
    if let Err(error) = started {
        // A shim that doesn't respond may have started it all the same.
        if error.kind != ErrorKind::Unavailable {
            remove(node, &job, Some(&name), Anonymous::Delete).await?;
        }
        return Err(error);
    }
    node.events.emit(job.event("container_add").with("container", name.as_str()));
    Ok(name)
}

/// Records the job's storage, and where this node has the mounts of the added container with this name.
fn set_sources(description: &mut Description, mut file: StorageFile, name: &str) {
    let own = Arc::make_mut(&mut description.storage);
    own.added_roots.extend(file.added_roots.remove_entry(name));
    own.mounts.retain(|mount| mount.place().0 != Some(name));
    own.mounts.extend(file.mounts.into_iter().filter(|mount| mount.place().0 == Some(name)));
    own.storage = file.storage;
}

/// Checks a new container against its job, and fills in the node's defaults. Returns its name.
fn admit(
    node: &JobContext,
    job: &LocalJob,
    definition: &JobDefinition,
    own: &mut JobDefinition,
) -> Result<String, ApiError> {
    let (invalid, job_name) = (|problem| ApiError::new(ErrorKind::Invalid, problem), &job.file.spec.name);
    let conflict = |problem: String, hint: String| Err(ApiError::new(ErrorKind::Conflict, problem).hint(hint));
    let Some(image) = own.storage.image.as_ref().filter(|_| definition.storage.has_images()) else {
        return Err(invalid("both the job and the container must run from an image".to_owned()).hint("add --image"));
    };
    let name = own.request.name.get_or_insert_with(|| definition::short_name(image).to_owned()).clone();
    cluster_addr::cluster::check_name(&name).map_err(|error| invalid(error.to_string()))?;
    own.check().map_err(invalid)?;
    if let Some(option) = own.job_option().or((!own.added.is_empty()).then_some("further containers")) {
        return Err(invalid(format!("{option} applies to a whole job")).hint("give it to the job's first container"));
    }
    if let Some(mount) = own.storage.mounts.iter().find(|mount| !mount.target.starts_with('/')) {
        return Err(invalid(format!("{:?} is not an absolute path", mount.target)));
    }
    if job.ended().is_some() {
        return conflict("it doesn't run".to_owned(), format!("start it first: migd start {job_name}"));
    }
    if name == *job_name && definition.has_first() || definition.of_container(Some(&name)).is_some() {
        return conflict(format!("it has a container {name} already"), "choose another --name".to_owned());
    }
    if definition.added.len() + usize::from(definition.has_first()) >= CONTAINERS_MAX {
        return conflict(format!("it has {CONTAINERS_MAX} containers"), format!("remove one: migd rm {job_name}/NAME"));
    }
    node.machine.refuse_limits(&own.request.isolation.limits)?;
    own.seccomp = own.seccomp.take().or_else(|| node.seccomp.clone());
    definition::add_dev(&mut own.storage.mounts);
    Ok(name)
}

/// Acts on a container. Returns warnings.
///
/// # Errors
/// If the state of the container or its job doesn't allow that. [`ErrorKind::Unavailable`] during a migration.
pub async fn act(node: &Arc<JobContext>, part: &Part, action: ContainerAction) -> Result<Vec<String>, ApiError> {
    let (job, name) = (&part.job, &part.job.file.spec.name);
    let selector = format!("{name}/{}", part.added().unwrap_or(name));
    let refuse = |kind, problem: &str, hint: String| {
        Err(ApiError::new(kind, format!("container {selector} on node {} {problem}", node.name)).hint(hint))
    };
    if job.is_departing() {
        return refuse(ErrorKind::Unavailable, "is migrating", "try again after the migration".to_owned());
    }
    let reserve = || locate::reserve(&node.jobs, job, "changed");
    match (action, part.added()) {
        (ContainerAction::Start, _) if job.ended().is_some() => {
            return refuse(ErrorKind::Conflict, "is in a job that doesn't run", format!("migd start {name}"));
        }
        (ContainerAction::Start, added) => {
            let (_reservation, job) = &reserve().await?;
            let warnings = Box::pin(refresh::before_upgrade(node, job, true)).await?;
            // A container that its shim lacks needs its volumes attached, and they may get other devices than before.
            let prepared = shim::prepare_mounts(node, job.storage()).await?;
            if let Some(name) = added.map(str::to_owned) {
                let file = prepared.file.clone();
                job.handle.redefine(Durability::Disk, move |description| set_sources(description, file, &name)).await?;
            }
            let started = job.shim().container(added, ContainerAction::Start).await;
            let _ = tokio::task::spawn_blocking(|| drop(prepared)).await;
            return started.map(|()| warnings);
        }
        (ContainerAction::Stop(_), _) if job.ended().is_some() => {}
        (ContainerAction::Update(_), None) => {
            return refuse(ErrorKind::Invalid, "has the job's settings", format!("migd update {name}"));
        }
        (ContainerAction::Remove, _) if part.status().is_some_and(|(own, _)| own.state.is_active()) => {
            return refuse(
                ErrorKind::Conflict,
                "is running",
                format!("stop it first: migd stop {selector}; or add -f"),
            );
        }
        (ContainerAction::Remove, added) => {
            let (_reservation, job) = &reserve().await?;
            if job.storage().images().count() < 2 {
                return refuse(ErrorKind::Conflict, "is the job's only one", format!("remove the job: migd rm {name}"));
            }
            remove(node, job, added, Anonymous::Keep).await?;
            node.events.emit(job.event("container_remove").with("container", added.unwrap_or(name)));
        }
        (ContainerAction::Update(changes), Some(added)) => {
            let (_reservation, job) = &reserve().await?;
            update(node, job, added, changes).await?;
        }
        (action, added) => job.shim().container(added, action).await?,
    }
    Ok(Vec::new())
}

async fn update(node: &JobContext, job: &LocalJob, name: &str, changes: JobUpdate) -> Result<(), ApiError> {
    let before = job.definition().and_then(|job| job.of_container(Some(name)).cloned());
    let before = before.ok_or_else(|| locate::not_found(name))?;
    let mut after = before.clone();
    after.request.isolation.limits = changes.apply_to(after.request.isolation.limits);
    changes.restart.into_iter().for_each(|policy| after.set_restart_policy(policy));
    node.machine.refuse_limits(&after.request.isolation.limits)?;
    let save = |own: JobDefinition| {
        let name = name.to_owned();
        let replace = move |job: &mut JobDefinition| {
            job.added.iter_mut().filter(|added| added.name == name).for_each(|added| added.definition = own.clone());
        };
        job.handle.redefine(Durability::Store, |description| description.change(replace))
    };
    save(after).await?;
    if job.ended().is_none()
        && let Err(error) = job.shim().container(Some(name), ContainerAction::Update(changes)).await
    {
        return save(before).await.and(Err(error));
    }
    Ok(())
}

/// What becomes of a removed container's anonymous volumes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Anonymous {
    Keep,
    /// The container has never run.
    Delete,
}

/// Removes a container that doesn't run, with its writable layer. Its log goes too, except the first one's, which is the
/// job's. The caller has reserved the job.
async fn remove(
    node: &Arc<JobContext>,
    job: &LocalJob,
    name: Option<&str>,
    anonymous: Anonymous,
) -> Result<(), ApiError> {
    let mut storage = job.storage();
    let dropped = take_mounts(&mut storage, name).map_err(|other| {
        let job = &job.file.spec.name;
        let (name, container) = (name.unwrap_or(job), other.as_ref().unwrap_or(job));
        let message = format!("container {job}/{container} mounts a part of a volume that only {job}/{name} has whole");
        ApiError::new(ErrorKind::Conflict, message).hint(format!("remove it first: migd rm -f {job}/{container}"))
    })?;
    if job.ended().is_none() {
        job.shim().container(name, ContainerAction::Remove).await?;
    }
    write_back::owe(&node.storage, &dropped).await?;
    let created = job.definition().map(|definition| definition.own_volumes).unwrap_or_default();
    let is_deleted = |volume: &&cluster_addr::VolumeRecord| {
        records::is_layer(volume) || anonymous == Anonymous::Delete && created.contains(&volume.id)
    };
    let (deleted, kept): (Vec<_>, Vec<_>) = dropped.volumes().partition(is_deleted);
    let [deleted, kept] = [deleted, kept].map(|volumes| Vec::from_iter(volumes.iter().map(|it| it.id.clone())));
    let (own_name, disowned) = (name.map(str::to_owned), kept.clone());
    let edit = move |description: &mut Description| {
        let is_other = |path: &str| api::added_containers::split_path(path).0 != own_name.as_deref();
        description.set_storage(storage);
        let file = Arc::make_mut(&mut description.storage);
        file.mounts.retain(|mount| is_other(&mount.target) || mount.is_shared());
        match &own_name {
            Some(name) => drop(file.added_roots.remove(name)),
            None => (file.layers, file.root_device) = Default::default(),
        }
        description.change(|definition| {
            match &own_name {
                Some(name) => definition.added.retain(|added| added.name != *name),
                None => definition.forget_first(),
            }
            definition.own_volumes.retain(|id| !disowned.contains(id));
            definition.container.iter_mut().for_each(|options| options.files.retain(|file| is_other(&file.path)));
        });
    };
    job.handle.redefine(Durability::Store, edit).await?;
    for file in name.into_iter().flat_map(|name| host::job_log::files(&job.paths.output_of(Some(name)))) {
        ignore_missing(std::fs::remove_file(file)).map_err(ApiError::internal)?;
    }
    blocking(&node.storage, move |node| {
        dropped.binds().for_each(|(_, bind)| copies::delete_others(&node.volumes, &bind.origin()));
        Ok(())
    })
    .await?;
    super::upgrade::remove_layers(node, job, deleted).await;
    // Other jobs may use these now.
    for stored in own_volumes::unshared(&node.store, &job.handle.description().id, &kept).await? {
        let mut record = stored.record.clone();
        record.job = None;
        records::put(&node.store, Some(&stored), &record).await?;
    }
    Ok(())
}

/// Takes a container's mounts out of a job's storage. A volume that another container shares passes to that one.
///
/// # Errors
/// The container whose alias would be left without its volume; `None` is the first.
fn take_mounts(storage: &mut JobStorage, name: Option<&str>) -> Result<JobStorage, Option<String>> {
    let mut dropped = JobStorage::default();
    match name {
        Some(name) => drop(storage.added_images.remove(name)),
        None => storage.image = None,
    }
    for mount in Vec::from_iter(storage.mounts.extract_if(.., |mount| mount.place().0 == name && !mount.is_shared())) {
        let is_alias =
            |other: &&mut api::Mount<Source>| matches!(&other.source, Source::Alias(it) if it.of == mount.target);
        let mut aliases = Vec::from_iter(storage.mounts.iter_mut().filter(is_alias));
        aliases.sort_by_key(|other| !matches!(&other.source, Source::Alias(it) if it.path.is_empty()));
        let Some((heir, others)) = aliases.split_first_mut() else {
            dropped.mounts.push(mount);
            continue;
        };
        if !matches!(&heir.source, Source::Alias(it) if it.path.is_empty()) {
            return Err(heir.place().0.map(str::to_owned));
        }
        heir.source = mount.source;
        for other in others {
            if let Source::Alias(alias) = &mut other.source {
                alias.of.clone_from(&heir.target);
            }
        }
    }
    Ok(dropped)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use api::{Alias, Mount};
    use cluster_addr::{VolumeKind, VolumeRecord};

    use super::*;

    /// Simulates containers that come and go, and mount three volumes or parts of them.
    #[test]
    fn every_mount_keeps_its_volume_until_the_last_one_is_removed() {
        let shown = |storage: &JobStorage, mount: &Mount<Source>| match &mount.source {
            Source::Alias(alias) => storage.volume_of(alias).expect("an alias has its volume").id.clone(),
            Source::Volume(volume) => volume.id.clone(),
            other => panic!("{other:?}"),
        };
        let mut rng = fastrand::Rng::with_seed(1);
        let (mut storage, mut expected, mut refusals) = (JobStorage::default(), BTreeMap::new(), 0);
        for step in 0..20_000 {
            let (name, id) = ([None, Some("b"), Some("c"), Some("d")][rng.usize(..4)], rng.u8(..3).to_string());
            if rng.bool() {
                let first = storage.mounts.iter().find(|it| matches!(&it.source, Source::Volume(it) if it.id == id));
                let kind = VolumeKind::Managed { name: id.clone(), size_bytes: 0, device: 0 };
                let source = match first {
                    Some(first) => {
                        Source::Alias(Alias { of: first.target.clone(), path: ["", "", "part"][rng.usize(..3)].into() })
                    }
                    None => Source::Volume(VolumeRecord::new(id.clone(), kind, "A".into(), 0)),
                };
                let target = name.map(|name| join_path(name, "/")).unwrap_or_default() + &format!("/{step}");
                expected.insert(target.clone(), id);
                storage.mounts.push(Mount::new(source, target));
                continue;
            }
            let mut rest = storage.clone();
            let Ok(dropped) = take_mounts(&mut rest, name) else {
                refusals += 1;
                (storage, expected) = Default::default();
                continue;
            };
            expected.retain(|target, _| api::added_containers::split_path(target).0 != name);
            assert_eq!(
                BTreeMap::from_iter(rest.mounts.iter().map(|it| (it.target.clone(), shown(&rest, it)))),
                expected
            );
            assert!(dropped.volumes().all(|volume| expected.values().all(|id| *id != volume.id)));
            assert_eq!(dropped.volumes().count() + rest.volumes().count(), storage.volumes().count());
            storage = rest;
        }
        assert!((100..5000).contains(&refusals), "{refusals}");
    }
}
