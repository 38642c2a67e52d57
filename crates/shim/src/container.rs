//! The root of a job that runs from an image.

use std::path::Path;

use api::{JobDefinition, JobFile, NodeSource, StorageFile};
use checkpoint::{ContainerRoot, Layers, Sandbox, StartFiles};

use crate::services;

/// The parts of the root; `None` if the job is no container.
pub fn layers(storage: &StorageFile) -> Option<Layers> {
    let root = storage.mounts.iter().find(|mount| mount.is_root())?;
    let NodeSource::Ext4(device) = &root.source else { return None };
    let mut layers = Layers::new(storage.layers.clone(), device.clone(), root.read_only);
    layers.root_device = storage.root_device;
    Some(layers)
}

/// Mounts the root on which a container's program is to start; `None` if the job is no container.
///
/// # Errors
/// As [`Sandbox::mount_root`].
pub fn mount_root(
    job: &JobFile,
    sandbox: &Sandbox,
    definition: &JobDefinition,
    storage: &StorageFile,
) -> checkpoint::Result<Option<ContainerRoot>> {
    let Some(layers) = layers(storage) else { return Ok(None) };
    let directory = Path::new(&definition.request.cwd);
    let hostname = definition.hostname().unwrap_or(&job.spec.name);
    let mut files = StartFiles::new(hostname, &job.addresses(), &services::name_server(), directory);
    for host in definition.container.iter().flat_map(|options| &options.extra_hosts) {
        files.add_host(&host.name, host.address);
    }
    for file in definition.container.iter().flat_map(|options| &options.files) {
        files.add(Path::new(&file.path), file.content.clone(), file.owner, file.mode);
    }
    sandbox.mount_root(&layers, &files).map(Some)
}
