//! Copies a job's directory into a new managed volume. The directory's files are only read.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::added_containers::split_path;
use api::{ApiError, ErrorKind, JobStorage, Mount, RequestedSource, Source, VolumeConversion};
use cluster_addr::{JobId, VolumeRecord};
use daemon_node::task::boxed;
use file_record::places;
use host::text::ShellWord;
use volumes::{Location, Selection, Side, StorageError};

use super::{adopt, directory, fetch, invalid, managed, request};
use crate::containers::distribution;
use crate::containers::image_files::ImageFiles;
use crate::context::StorageContext;
use crate::copies::{self, records};
use crate::upkeep::registration;
use crate::{blocking, deletion};

/// A new volume, and the directory that it is to replace.
#[derive(Debug, Clone)]
pub struct Conversion {
    pub volume: VolumeRecord,
    /// The directory in the job.
    pub target: String,
    /// The directory on the node; `None` if it is in a container's root.
    pub directory: Option<String>,
    /// The directory volume or the writable layer that has the files.
    former: Option<VolumeRecord>,
}

impl Conversion {
    /// Checks the request, and creates the empty volume.
    ///
    /// # Errors
    /// If the directory can't become a volume, or as [`managed::create`].
    #[boxed]
    pub async fn begin(
        node: &Arc<StorageContext>,
        (id, job): (&JobId, &str),
        storage: &JobStorage,
        wanted: VolumeConversion,
    ) -> Result<Conversion, ApiError> {
        let is_container = storage.has_images();
        let mount = Mount::new(RequestedSource::Anonymous, wanted.directory);
        let (container, _) = mount.place();
        if (is_container || container.is_some()) && storage.image_of(container).is_none() {
            return Err(invalid(format!("it has no container {}", container.unwrap_or(job))));
        }
        let target = request::normalize(&node.paths, &[mount], is_container)?.remove(0).target;
        let around = storage.mounts.iter().filter(|mount| Path::new(&target).starts_with(&mount.target));
        let has_alias = |it: &Mount<Source>| matches!(&it.source, Source::Alias(alias) if alias.of == target && !alias.path.is_empty());
        if let Some(other) = storage.mounts.iter().find(|mount| has_alias(mount)) {
            return Err(invalid(format!("a part of {target} is also mounted at {}", other.target)));
        }
        let (directory, former) = match around.max_by_key(|mount| mount.target.len()) {
            Some(mount @ Mount { source: Source::Volume(volume), .. }) => {
                match (volume.directory(), mount.target == target) {
                    (None, false) if mount.is_root() => (None, Some(volume.clone())),
                    (None, _) => {
                        return Err(invalid(format!("{target} is in the managed volume {} already", volume.name())));
                    }
                    (Some(path), true) => (Some(path.to_owned()), Some(volume.clone())),
                    (Some(_), false) => {
                        return Err(invalid(format!("{target} is only a part of a volume")).hint(format!(
                            "convert all of it: migd volume convert {job} {}",
                            ShellWord(&mount.target)
                        )));
                    }
                }
            }
            Some(Mount { source: Source::Bind(bind), .. }) => {
                return Err(invalid(format!("{target} is in the bind of {bind}")));
            }
            Some(Mount { source: Source::Alias(alias), .. }) => {
                return Err(invalid(format!("{target} is in a second mount of the volume at {}", alias.of)));
            }
            Some(_) => return Err(invalid(format!("{target} is a private directory, whose files end with the job"))),
            None if places::is_common_directory(Path::new(&target)) => {
                return Err(invalid(format!("{target} is a directory of the system")));
            }
            None => {
                // These refuse the daemon's own directories, and other volumes.
                request::normalize(
                    &node.paths,
                    &[Mount::new(RequestedSource::Directory(target.clone()), &target)],
                    false,
                )?;
                directory::of_running_job(node, &target).await?;
                (Some(target.clone()), None)
            }
        };
        registration::require_complete(node).await?;
        let name = match wanted.name {
            Some(name) => name,
            None => free_name(node, job, &target).await?,
        };
        let size = managed::Size { bytes: wanted.size_bytes, is_preallocated: false };
        let volume = managed::create(node, &name, size, Some(*id)).await?;
        Ok(Conversion { volume, target, directory, former })
    }

    /// Durably copies the files of the stopped job, and returns its storage with the new volume.
    ///
    /// # Errors
    /// If the files are in use, or can't be copied.
    #[boxed]
    pub async fn fill(&self, node: &Arc<StorageContext>, mut storage: JobStorage) -> Result<JobStorage, ApiError> {
        if let Some(former) = &self.former {
            let stored = records::find(&node.store, &former.id).await?;
            let stored = stored.ok_or_else(|| invalid(format!("volume {} was removed", former.name())))?;
            records::refuse_if_used(&node.store, &stored.record).await?;
            fetch::fetch(node, stored, fetch::FetchScope::AnyNode)
                .await?
                .current
                .map_err(|it| ApiError::new(ErrorKind::Conflict, it.situation))?;
        }
        let image = match storage.image_of(split_path(&self.target).0).filter(|_| self.directory.is_none()) {
            Some(image) => Some(distribution::ensure(node, image).await?),
            None => None,
        };
        let conversion = self.clone();
        blocking(node, move |node| conversion.copy(node, image.as_ref())).await?;
        adopt(node, &self.volume).await?;
        let source = Source::Volume(self.volume.clone());
        match storage.mounts.iter_mut().find(|mount| mount.target == self.target) {
            Some(mount) => mount.source = source,
            None => storage.mounts.push(Mount::new(source, &self.target)),
        }
        Ok(storage)
    }

    /// Frees the former directory volume if the job `has_volume` now, and otherwise removes the new one.
    ///
    /// # Errors
    /// If the store doesn't respond.
    #[boxed]
    pub async fn end(&self, node: &Arc<StorageContext>, has_volume: bool) -> Result<(), ApiError> {
        let unused =
            if has_volume { self.former.as_ref().filter(|_| self.directory.is_some()) } else { Some(&self.volume) };
        let Some(unused) = unused else { return Ok(()) };
        let stored = records::find(&node.store, &unused.id).await?;
        let Some(stored) = stored.filter(|stored| stored.record.job == self.volume.job) else { return Ok(()) };
        if !has_volume {
            return deletion::remove(node, stored, false, false).await.map(drop);
        }
        let mut free = stored.record.clone();
        free.job = None;
        records::put(&node.store, Some(&stored), &free).await.map(drop)
    }

    fn copy(&self, node: &StorageContext, image: Option<&images::Image>) -> Result<(), StorageError> {
        let failed = |source| StorageError::File { side: Side::Local, path: PathBuf::from(&self.target), source };
        let missing = || failed(io::Error::other("there is no such directory"));
        let _lock = self.former.as_ref().map(|former| node.volumes.lock(&former.id)).transpose()?;
        let from = self.former.as_ref().map_or_else(|| Location::directory(Path::new(&self.target)), copies::location);
        let from = node.volumes.open(&from)?.ok_or_else(missing)?;
        let to = node.volumes.open(&copies::location(&self.volume))?.ok_or_else(missing)?;
        if !to.is_empty()? {
            return Err(failed(io::Error::other("another job has written to the new volume")));
        }
        if let Some((image, layer)) = image.zip(from.image()) {
            let files = ImageFiles::of_container(image, layer.device()).map_err(failed)?;
            let (_open, path) = files.directory(Path::new(split_path(&self.target).1)).ok_or_else(missing)?;
            return managed::seed(&to, Some(&path), false, None);
        }
        if let Some((path, user)) = from.find_user()? {
            let cause = format!("process {} ({}) uses {}; stop it first", user.pid, user.command, path.display());
            return Err(failed(io::Error::other(cause)));
        }
        managed::seed(&to, Some(&from.proc_path()), false, None)?;
        // The marks of a directory volume were copied too.
        to.remove_marks(&from.scan(&Selection::all())?)
    }
}

/// `JOB-DIRECTORY`, followed by a number if that is taken.
async fn free_name(node: &StorageContext, job: &str, target: &str) -> Result<String, ApiError> {
    let last: String = target.rsplit('/').take(1).flat_map(str::chars).filter(char::is_ascii_alphanumeric).collect();
    let (base, others) = (format!("{job:.36}-{last:.20}"), records::list(&node.store).await?);
    let mut names = std::iter::once(base.clone()).chain((2_u32..).map(|number| format!("{base}-{number}")));
    Ok(names.find(|name| others.iter().all(|other| other.record.name() != name)).expect("the numbers don't end"))
}
