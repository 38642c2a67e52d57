//! The root and the start of a job that runs from an image.

use std::path::Path;

use anyhow::Context;
use api::{JobDefinition, JobFile, NodeSource, StorageFile};
use checkpoint::{ContainerRoot, Launch, Layers, Sandbox, StartFiles, Versions};

use crate::services;
use crate::stdio::Stdio;

/// The major and minor numbers of the devices that a container may open: null, zero, full, random, urandom, tty, ptmx
/// and its terminals.
pub const DEVICES: [(u16, Option<u16>); 8] =
    [(1, Some(3)), (1, Some(5)), (1, Some(7)), (1, Some(8)), (1, Some(9)), (5, Some(0)), (5, Some(2)), (136, None)];

/// The path of the program for `--init` in a container. It is a file of the writable layer, so that other nodes need
/// no equal one.
const INIT: &str = "/.init";
/// Where nodes have a statically linked program for that.
const INIT_PROGRAMS: [&str; 6] = [
    "/usr/bin/catatonit",
    "/usr/libexec/podman/catatonit",
    "/usr/libexec/catatonit/catatonit",
    "/usr/bin/tini-static",
    "/usr/libexec/docker/docker-init",
    "/usr/bin/docker-init",
];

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
/// As [`Sandbox::mount_root`], or if the node lacks a program for `--init`.
pub fn mount_root(
    job: &JobFile,
    sandbox: &Sandbox,
    definition: &JobDefinition,
    storage: &StorageFile,
) -> anyhow::Result<Option<ContainerRoot>> {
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
    storage.mounts.iter().for_each(|mount| files.omit(Path::new(&mount.target)));
    if has_init(definition) {
        let program = INIT_PROGRAMS.iter().find_map(|path| std::fs::read(path).ok()).with_context(|| {
            format!("node {} has no program for --init; install it there: apt install catatonit", job.node.name)
        })?;
        files.add(Path::new(INIT), program, (0, 0), 0o755);
    }
    Ok(Some(sandbox.mount_root(&layers, &files)?))
}

/// Prepares the start of a container's main process, on its final root. It does nothing for another job.
///
/// # Errors
/// If a file can't be created, or the program behind `--init` is missing.
pub fn prepare_launch(
    sandbox: &Sandbox,
    stdio: &Stdio,
    definition: &JobDefinition,
    launch: &mut Launch,
) -> checkpoint::Result<()> {
    if definition.storage.image.is_none() {
        return Ok(());
    }
    sandbox.create_working_directory(&launch.cwd)?;
    stdio.terminal().map_or(Ok(()), |terminal| sandbox.link_console(&terminal))?;
    if has_init(definition) {
        Versions::check(sandbox, launch)?;
        launch.argv.splice(..0, [INIT.into(), "--".into()]);
    }
    Ok(())
}

fn has_init(definition: &JobDefinition) -> bool {
    definition.container.as_ref().is_some_and(|options| options.init)
}
