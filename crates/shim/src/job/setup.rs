//! The root, the restrictions and the start of a container. The first container and the added ones take the same steps.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use api::{Isolation, JobDefinition, NodeSource, StorageFile};
use checkpoint::{ContainerRoot, Launch, Layers, Sandbox, StartFiles};
use host::cgroups::JobCgroup;

use crate::stdio::Stdio;
use crate::{Shared, mounts, services};

/// The major and minor numbers of the devices that a container may open: null, zero, full, random, urandom, tty, ptmx
/// and its terminals.
const DEVICES: [(u16, Option<u16>); 8] =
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

/// The parts of the root of the added container with this name, or of the first one; `None` if there is no such container.
pub fn layers(shared: &Shared, storage: &StorageFile, name: Option<&str>) -> anyhow::Result<Option<Layers>> {
    let Some(mut layers) = find_layers(storage, name) else { return Ok(None) };
    if let Some(image) = storage.storage.image_of(name) {
        layers.inode_range = shared.containers.lock().inode_ranges.assign(&image.id, &layers.image)?;
    }
    Ok(Some(layers))
}

fn find_layers(storage: &StorageFile, name: Option<&str>) -> Option<Layers> {
    let root = storage.mounts.iter().find(|mount| mount.place() == (name, "/"))?;
    let NodeSource::Ext4(device) = &root.source else { return None };
    let (image, root_device) = match name {
        Some(name) => storage.added_roots.get(name)?.clone(),
        None => (storage.layers.clone(), storage.root_device),
    };
    let mut layers = Layers::new(image, device.clone(), root.read_only);
    (layers.root_device, layers.needs_root_device) = (root_device, storage.storage.needs_root_devices);
    Some(layers)
}

/// Gives a sandbox the added container with this name, on a provisional root.
///
/// # Errors
/// If the job's files don't describe it, the node can't enforce its limits, or a mount fails.
pub fn add(
    shared: &Shared,
    sandbox: &Sandbox,
    (job, storage): (&JobDefinition, &StorageFile),
    name: &str,
) -> anyhow::Result<()> {
    let described = job.of_container(Some(name)).zip(layers(shared, storage, Some(name))?);
    let (own, layers) = described.with_context(|| format!("the job has no container {name}"))?;
    let isolation = &own.request.isolation;
    let can_limit = shared.group.get().is_some() || isolation.limits == api::Limits::default() && !own.shares_pids();
    anyhow::ensure!(can_limit, "node {} can't limit container {name}: the job has no cgroup", shared.file.node.name);
    let cgroup = shared.group.get().map(|group| group.add_container(name, isolation.limits)).transpose();
    let cgroup = cgroup.with_context(|| format!("can't create the cgroup of container {name}"))?.map(Arc::new);
    shared.containers.lock().cgroups.extend(cgroup.clone().map(|cgroup| (name.to_owned(), cgroup)));
    cgroup.as_deref().into_iter().for_each(filter_devices);
    cgroup.iter().for_each(|cgroup| confine_to_cpus(cgroup, sandbox));
    sandbox.add_container(name, layers, &mounts::list(storage, Some(name))?, cgroup.as_deref().map(JobCgroup::path))?;
    if own.shares_pids() {
        sandbox.container(Some(name)).share_pids();
    }
    restrict(shared, &sandbox.container(Some(name)), own, isolation)
}

/// Adds a cpuset to [`Sandbox::confine_to_cpus`], which also holds if a process outside the job widens an affinity.
pub fn confine_to_cpus(group: &JobCgroup, sandbox: &Sandbox) {
    if let Some(cpus) = sandbox.inside().cpus.part_of_node()
        && let Err(error) = group.set_cpus(&cpus.to_string())
    {
        tracing::info!(%error, %cpus, "only its affinity keeps the job on its possible CPUs");
    }
}

/// Restricts a container to the usual devices.
pub fn filter_devices(cgroup: &JobCgroup) {
    // The mounts are `nodev` as well.
    if let Err(error) = cgroup.filter_devices(&DEVICES) {
        tracing::warn!(%error, "can't restrict the container's devices");
    }
}

/// Sets the resource limits and the seccomp filter that programs get at their start, also in a job without an image.
///
/// # Errors
/// If the node doesn't allow a limit.
pub fn restrict(
    shared: &Shared,
    container: &checkpoint::Container<'_>,
    own: &JobDefinition,
    isolation: &Isolation,
) -> anyhow::Result<()> {
    let (job, node) = (&shared.file.spec.name, &shared.file.node.name);
    for limit in &own.ulimits {
        container
            .set_limit(limit.resource, limit.soft, limit.hard)
            .with_context(|| format!("--ulimit {limit} of job {job} exceeds the hard limit that node {node} allows"))?;
    }
    if let Some(score) = own.container.as_ref().and_then(|options| options.oom_score_adjust) {
        container
            .set_oom_score(score)
            .with_context(|| format!("node {node} can't give job {job} the OOM score {score}"))?;
    }
    if let Some(profile) = own.seccomp.as_ref().and_then(api::Seccomp::profile) {
        let bounding = isolation.bounding();
        container.set_filter(
            profile.compile(|name| bounding.contains(name)).context("can't use the job's seccomp profile")?,
        );
    }
    Ok(())
}

/// Mounts the root on which a container's program is to start; `None` if the job is no container.
///
/// # Errors
/// As [`checkpoint::Container::mount_root`], or if the node lacks a program for `--init`.
pub fn mount_root(
    shared: &Shared,
    sandbox: &Sandbox,
    (job, storage): (&JobDefinition, &StorageFile),
    name: Option<&str>,
) -> anyhow::Result<Option<ContainerRoot>> {
    let Some((own, layers)) = job.of_container(name).zip(layers(shared, storage, name)?) else { return Ok(None) };
    let (file, directory) = (&shared.file, Path::new(&own.request.cwd));
    let hostname = job.hostname().unwrap_or(&file.spec.name);
    let mut files = StartFiles::new(hostname, &file.addresses(), &services::name_server(), directory);
    for host in job.container.iter().chain(name.and(own.container.as_ref())).flat_map(|it| &it.extra_hosts) {
        files.add_host(&host.name, host.address);
    }
    for file in own.container.iter().flat_map(|options| &options.files) {
        files.add(Path::new(&file.path), file.content.clone(), file.owner, file.mode);
    }
    // The first container's definition has the spare copies of all mounted files.
    let mounts = storage.mounts.iter().filter(|mount| name.is_none() || mount.place().0 == name);
    mounts.for_each(|mount| files.omit(Path::new(if name.is_some() { mount.place().1 } else { &mount.target })));
    if has_init(own) {
        let program = INIT_PROGRAMS.iter().find_map(|path| std::fs::read(path).ok()).with_context(|| {
            format!("node {} has no program for --init; install it there: apt install catatonit", file.node.name)
        })?;
        files.add(Path::new(INIT), program, (0, 0), 0o755);
    }
    Ok(Some(sandbox.container(name).mount_root(&layers, &files)?))
}

/// Prepares the start of a container's main process, on its final root. It does nothing for another job.
///
/// # Errors
/// If a file can't be created, or the program behind `--init` is missing.
pub fn prepare_launch(
    container: &checkpoint::Container<'_>,
    stdio: &Stdio,
    own: &JobDefinition,
    launch: &mut Launch,
) -> checkpoint::Result<()> {
    if own.storage.image.is_none() {
        return Ok(());
    }
    container.create_working_directory(&launch.cwd)?;
    stdio.terminal().map_or(Ok(()), |terminal| container.link_console(&terminal))?;
    if has_init(own) {
        container.check(launch)?;
        launch.argv.splice(..0, [INIT.into(), "--".into()]);
    }
    Ok(())
}

fn has_init(definition: &JobDefinition) -> bool {
    definition.container.as_ref().is_some_and(|options| options.init)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_daemon_and_the_sandbox_agree_on_the_roots() {
        assert_eq!(api::added_containers::ROOTS, checkpoint::CONTAINERS_DIRECTORY);
    }
}
