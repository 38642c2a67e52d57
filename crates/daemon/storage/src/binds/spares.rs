//! A container's definition has a copy of each small file that it mounts read-only. With a restart policy that is in the
//! store, so the container can restart although no node with the file is left.

use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::SystemTime;

use api::{ApiError, Bind, ContainerFile, JobDefinition, JobStorage};
use daemon_node::store::restart_record;
use volumes::Storage;

use crate::bind_files::{self, copies};
use crate::blocking;
use crate::context::StorageContext;

/// The limit of their total size.
const BYTES_MAX: u64 = 1 << 20;

/// The copy of the file that is mounted at `target`.
pub fn find<'a>(definition: &'a JobDefinition, target: &str) -> Option<&'a ContainerFile> {
    definition.container.as_ref()?.files.iter().find(|file| file.path == target)
}

/// Reads the files that a job mounts now, smallest first. It blocks.
pub fn read(node: &Storage, storage: &JobStorage) -> Vec<ContainerFile> {
    let files = storage
        .binds()
        .filter(|(mount, bind)| bind.is_file && mount.read_only && !bind.is_volatile && !bind.must_be_shared);
    let found = files.filter_map(|(mount, bind)| {
        let source = bind_files::source(node, bind).ok()?;
        Some((source.metadata().ok()?, source, &mount.target))
    });
    let (mut found, mut bytes) = (Vec::from_iter(found), 0);
    found.sort_by_key(|(found, ..)| found.len());
    found.retain(|(found, ..)| {
        bytes = found.len().saturating_add(bytes);
        bytes <= BYTES_MAX
    });
    let read = found.into_iter().filter_map(|(found, source, target)| {
        let file = ContainerFile {
            path: target.clone(),
            content: std::fs::read(source).ok()?,
            owner: (found.uid(), found.gid()),
            mode: found.mode() & 0o777,
        };
        Some(file)
    });
    read.collect()
}

/// Enters the result of [`read`] in a definition, as far as its record in the store has room.
pub fn enter(definition: &mut JobDefinition, mut spares: Vec<ContainerFile>) {
    let Some(mut others) = definition.container.as_ref().map(|options| options.files.clone()) else { return };
    others.retain(|file| definition.storage.mounts.iter().all(|mount| mount.target != file.path));
    loop {
        definition.container.iter_mut().for_each(|options| options.files = [&others[..], &spares].concat());
        if restart_record::encode(definition).is_ok() || spares.pop().is_none() {
            return;
        }
    }
}

/// Makes a copy of a bind from its spare.
///
/// # Errors
/// If the disk is full.
pub(crate) async fn to_copy(
    node: &Arc<StorageContext>,
    job: &str,
    bind: &Bind,
    spare: &ContainerFile,
) -> Result<Bind, ApiError> {
    let (name, spare) = (copies::new_name(job, bind), spare.clone());
    let bind = bind.copied_to(&name);
    let attributes = (spare.owner, spare.mode, SystemTime::now());
    blocking(node, move |node| copies::create(&node.volumes, &name, &spare.content[..], attributes)).await?;
    Ok(bind)
}
