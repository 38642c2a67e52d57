//! Prepares the new version of a container, and removes the writable layer that an upgrade leaves unused.
//!
//! Both versions share one mount namespace, so the old one always stops first.

use std::sync::Arc;

use api::upgrade::{ContainerVersion, UpgradeOptions, UpgradeStage, UpgradeStatus};
use api::{ApiError, ErrorKind, JobDefinition, RequestedSource, Source};
use daemon_node::node::registry::LocalJob;
use daemon_storage::attach;
use daemon_storage::attach::mounts::Prepared;
use daemon_storage::containers::own_volumes;
use lifecycle::Durability;

use super::definition;
use crate::context::JobContext;
use crate::run::driver::shim;

/// A new root, which must be kept until the upgrade has finished.
#[derive(Debug)]
pub struct NewRoot {
    /// The ID of its writable layer.
    layer: String,
    mounts: Prepared,
}

/// Adapts the options to a job that may be a container. Returns its new root, if the image changes.
///
/// # Errors
/// If the job is no container but gets an image, or the new image doesn't fit its user or volumes.
pub async fn prepare(
    node: &Arc<JobContext>,
    job: &LocalJob,
    mut definition: JobDefinition,
    options: &mut UpgradeOptions,
) -> Result<Option<NewRoot>, ApiError> {
    let name = &job.file.spec.name;
    let refuse = |reason: String| {
        let message = format!("can't upgrade job {name} on node {}: {reason}", node.name);
        Err(ApiError::new(ErrorKind::Conflict, message)
            .hint(format!("replace the job instead: migd rm -f {name} && migd run --name {name} --image ...")))
    };
    let Some(old) = definition.storage.image.clone() else {
        return if options.image.is_some() { refuse("it doesn't run from an image".to_owned()) } else { Ok(None) };
    };
    if options.side_by_side {
        let message = format!("job {name} on node {} is a container, whose versions can't run side by side", node.name);
        return Err(ApiError::new(ErrorKind::Invalid, message).hint("leave out --side-by-side"));
    }
    options.impose_hold();
    if options.image.is_none() && options.change.is_empty() {
        return Ok(None);
    }
    let image = options.image.take().unwrap_or_else(|| old.clone());
    let is_new_image = image.id != old.id;
    definition.storage.image = Some(image);
    let (own, change) = (definition.container.get_or_insert_default(), std::mem::take(&mut options.change));
    own.command = change.argv.unwrap_or_else(|| own.command.clone());
    own.workdir = change.cwd.or_else(|| own.workdir.clone());
    own.env.retain(|(name, _)| change.env.iter().all(|(changed, _)| changed != name));
    own.env.extend(change.env);

    let derived = definition::derive(node, &mut definition).await?;
    let ids = |user: &api::User| (user.uid, user.gid, user.groups.clone());
    if Some(ids(&derived.user)) != job.file.spec.user.as_ref().map(ids) {
        return refuse("the user has other IDs or groups in the new image".to_owned());
    }
    if let Some(added) = definition.storage.mounts.iter().find(|mount| mount.source == RequestedSource::Anonymous) {
        return refuse(format!("the new image has a volume at {}, which the job lacks", added.target));
    }
    let root = if is_new_image { Some(create_root(node, job, &mut definition).await?) } else { None };
    let storage = root.as_ref().map(|root| root.mounts.file.clone());
    options.change.container = Some(Box::new(ContainerVersion { definition, storage }));
    Ok(root)
}

async fn create_root(
    node: &Arc<JobContext>,
    job: &LocalJob,
    definition: &mut JobDefinition,
) -> Result<NewRoot, ApiError> {
    let name = attach::own_name(true)?;
    let volume = attach::create_for(&node.storage, &name, job).await?;
    let (layer, mut storage) = (volume.id.clone(), job.storage());
    storage.image = definition.storage.image.clone();
    storage
        .mounts
        .iter_mut()
        .filter(|mount| mount.place() == (None, "/"))
        .for_each(|mount| mount.source = Source::Volume(volume.clone()));
    definition.set_storage(&storage);
    // The job owns both layers, so that neither is left behind if the upgrade is interrupted.
    let mut layers = vec![layer.clone()];
    let owned = job.handle.redefine(Durability::Disk, move |description| {
        layers.extend(description.own_volumes());
        description.change(|definition| {
            layers.retain(|id| !definition.own_volumes.contains(id));
            definition.own_volumes.extend(layers);
        });
    });
    let prepared = async {
        owned.await?;
        shim::prepare_mounts(node, storage).await
    };
    match prepared.await {
        Ok(mounts) => Ok(NewRoot { layer, mounts }),
        Err(error) => {
            remove_layers(node, job, vec![layer]).await;
            Err(error)
        }
    }
}

/// Removes writable layers that a job no longer mounts. After a failure they go with the job.
pub async fn remove_layers(node: &Arc<JobContext>, job: &LocalJob, layers: Vec<String>) {
    if layers.is_empty() {
        return;
    }
    let removed = async {
        own_volumes::remove(&node.storage, &job.handle.description().id, &layers).await?;
        let disown = move |definition: &mut JobDefinition| definition.own_volumes.retain(|id| !layers.contains(id));
        job.handle.redefine(Durability::Disk, |description| description.change(disown)).await
    };
    if let Err(error) = removed.await {
        tracing::warn!(job = job.label(), %error, "can't remove a former layer of the container");
    }
}

/// Waits for the end of the upgrade with this first `status`, and removes the new layer unless the job has it then.
pub async fn clean_up(node: Arc<JobContext>, job: Arc<LocalJob>, root: NewRoot, mut status: Option<UpgradeStatus>) {
    while let Some(seen) = status.take().filter(|status| status.stage != UpgradeStage::Finished) {
        match job.shim().follow_upgrade(seen).await {
            Ok(next) => status = Some(next),
            // The outcome is unknown. An unused layer goes with the job.
            Err(_) => return,
        }
    }
    let layer = root.layer.clone();
    // The last user's close unmounts, which blocks.
    let _ = tokio::task::spawn_blocking(|| drop(root)).await;
    if job.storage().volumes().all(|volume| volume.id != layer) {
        remove_layers(&node, &job, vec![layer]).await;
    }
}
