//! The mounts of a job, other than a container's root.

use std::io;
use std::path::Path;

use anyhow::Context;
use api::{ApiError, ErrorKind, NodeSource, Source, StorageFile};
use checkpoint::{Mount, Sandbox, TmpfsSettings};
use lifecycle::containers::Member;

use crate::Shared;

/// The job's `storage.json`.
pub fn read(shared: &Shared) -> anyhow::Result<StorageFile> {
    StorageFile::read(&shared.paths).context("can't read the list of the job's volumes")
}

/// The mounts of the added container with this name, or else of a new sandbox.
pub fn list(file: &StorageFile, container: Option<&str>) -> anyhow::Result<Vec<Mount>> {
    let convert = |mount @ api::Mount { source, read_only, tmpfs, .. }: &api::Mount<NodeSource>| {
        let (_, target) = mount.place();
        let mount = match source {
            NodeSource::Bind(path) if is_shared(file, mount) => Mount::bind(path, target).refuse_links(),
            NodeSource::Bind(directory) => Mount::bind(directory, target),
            NodeSource::Ext4(device) => Mount::ext4(device, target),
            NodeSource::Ext4Part(device, path) => Mount::ext4(device, target).part(path),
            NodeSource::TmpfsPart(alias) => Mount::tmpfs_part(&alias.of, &alias.path, target),
            NodeSource::Tmpfs => {
                let settings = TmpfsSettings {
                    uid: tmpfs.uid,
                    gid: tmpfs.gid,
                    mode: tmpfs.mode,
                    no_exec: tmpfs.no_exec,
                    suid: tmpfs.suid,
                };
                Mount::tmpfs(target).configure(settings)
            }
        };
        Ok(if *read_only { mount.read_only() } else { mount })
    };
    file.mounts.iter().filter(|mount| !mount.is_root() && mount.place().0 == container).map(convert).collect()
}

/// See [`api::Bind::must_be_shared`]. Such a mount has no copies, and so is never replaced.
fn is_shared(file: &StorageFile, mount: &api::Mount<NodeSource>) -> bool {
    file.storage.binds().any(|(own, bind)| own.target == mount.target && bind.must_be_shared)
}

/// Sets the size of each tmpfs that has one.
pub fn limit(shared: &Shared, sandbox: &Sandbox) -> anyhow::Result<()> {
    for mount in read(shared)?.mounts {
        let (container, target) = (sandbox.container(mount.place().0), Path::new(mount.place().1));
        let bytes = mount.tmpfs.size_bytes.filter(|_| container.exists() || mount.is_shared());
        bytes.map_or(Ok(()), |bytes| container.limit_tmpfs(target, bytes))?;
    }
    Ok(())
}

/// See [`api::ShimRequest::Rebind`]. With `idle`, it concerns only that container, which has no processes.
pub fn rebind(shared: &Shared, sandbox: &Sandbox, idle: Option<&Member>) -> Result<(), ApiError> {
    let file = StorageFile::read(&shared.paths).map_err(ApiError::internal)?;
    let (name, node) = (&shared.file.spec.name, &shared.file.node.name);
    let is_bind =
        |target: &str| file.storage.mounts.iter().any(|it| it.target == target && matches!(it.source, Source::Bind(_)));
    let mut result = Ok(());
    for mount @ api::Mount { source, read_only, .. } in
        file.mounts.iter().filter(|it| is_bind(&it.target) && !is_shared(&file, it))
    {
        let NodeSource::Bind(source) = source else { continue };
        let ((own, target), is_idle) = (mount.place(), idle.is_some());
        let container = sandbox.container(own);
        if idle.is_some_and(|idle| idle.name() != own) || !container.exists() {
            continue;
        }
        let name = own.map_or_else(|| name.clone(), |own| format!("{name}/{own}"));
        let Err(error) = container.rebind(source, Path::new(target), *read_only, is_idle) else { continue };
        // The job keeps what it has if the origin was deleted.
        if is_idle && !source.exists() {
            continue;
        }
        let failed = |cause| format!("can't mount {target} of job {name} on node {node} again: {cause}");
        result = result.and(Err(match error.kind() {
            io::ErrorKind::ResourceBusy => ApiError::new(ErrorKind::Conflict, failed("it is in use".to_owned()))
                .hint(format!("restart the job: migd restart {name}")),
            _ => ApiError::new(ErrorKind::Conflict, failed(error.to_string()))
                .hint(format!("migd stop {name} && migd start {name}")),
        }));
    }
    result
}
