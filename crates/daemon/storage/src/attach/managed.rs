//! Creates and seeds managed volumes.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::{ApiError, ErrorKind, ImageRef, User, unix_ms};
use cluster_addr::{JobId, VolumeKind, VolumeRecord};
use daemon_node::ids;
use daemon_node::node::registry::LocalJob;
use daemon_node::task::boxed;
use volumes::{Root, StorageError};

use super::{adopt, invalid};
use crate::blocking;
use crate::containers::distribution;
use crate::containers::image_files::ImageFiles;
use crate::context::StorageContext;
use crate::copies::records::{list, put};
use crate::copies::{self, devices};
use crate::upkeep::resize;

/// The smallest and the largest file system of a managed volume.
const SIZE_BYTES: std::ops::RangeInclusive<u64> = (16 << 20)..=resize::SIZE_MAX_BYTES;
/// The largest size that a managed volume gets by default.
const DEFAULT_SIZE_MAX: u64 = 1 << 40;

/// The size of a new volume. By default it is sparse, and as large as the node's disk.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Size {
    pub bytes: Option<u64>,
    pub is_preallocated: bool,
}

/// A name for a new writable layer or anonymous volume.
///
/// # Errors
/// Without entropy.
pub fn own_name(is_layer: bool) -> Result<String, ApiError> {
    let digits = ids::new_volume().map_err(ApiError::internal)?;
    Ok(format!("{}-{}", if is_layer { "layer" } else { "anonymous" }, &digits[..16]))
}

/// Creates and records a managed volume on this node, with `job` as its user.
///
/// # Errors
/// If the name is invalid or taken, or the image can't be formatted.
pub(crate) async fn create(
    node: &Arc<StorageContext>,
    name: &str,
    size: Size,
    job: Option<JobId>,
) -> Result<VolumeRecord, ApiError> {
    if list(&node.store).await?.iter().any(|other| other.record.name() == name) {
        return Err(ApiError::new(ErrorKind::Conflict, format!("volume {name} already exists"))
            .hint("`migd volume ls` lists the volumes"));
    }
    // The image comes first, so that a record always has one.
    let mut volume = format(node, name, size).await?;
    volume.job = job;
    if let Err(error) = put(&node.store, None, &volume).await {
        if error.kind != ErrorKind::Unavailable {
            blocking(node, move |node| copies::discard_new(&node.volumes, &volume)).await?;
        }
        return Err(error);
    }
    adopt(node, &volume).await?;
    Ok(volume)
}

/// Creates a managed volume for a job that runs on this node.
///
/// # Errors
/// As [`create`].
#[boxed]
pub async fn create_for(node: &Arc<StorageContext>, name: &str, job: &LocalJob) -> Result<VolumeRecord, ApiError> {
    create(node, name, Size::default(), Some(job.id())).await
}

/// Formats the image of a new volume. Returns its record, which the store doesn't have yet.
///
/// # Errors
/// As [`create`].
pub(crate) async fn format(node: &Arc<StorageContext>, name: &str, size: Size) -> Result<VolumeRecord, ApiError> {
    cluster_addr::cluster::check_name(name).map_err(|error| node.store.report_error(error))?;
    let others = list(&node.store).await?;
    let size_bytes = match size.bytes {
        Some(size) if SIZE_BYTES.contains(&size) => size,
        Some(_) => return Err(invalid("a volume's size must be between 16M and 8T")),
        None => blocking(node, |node| node.volumes.own_space())
            .await?
            .total_bytes
            .clamp(*SIZE_BYTES.start(), DEFAULT_SIZE_MAX),
    };
    let id = ids::new_volume().map_err(ApiError::internal)?;
    let device = devices::choose(&others, u32::from_str_radix(&id[..7], 16).unwrap_or(0));
    let kind = VolumeKind::Managed { name: name.to_owned(), size_bytes, device };
    let mut volume = VolumeRecord::new(id, kind, node.name.clone(), unix_ms());
    volume.preallocated = size.is_preallocated;
    blocking(node, move |node| node.volumes.open_or_create(&copies::location(&volume)).map(|_| volume)).await
}

/// Seeds an empty volume from the directory `target` of a container's image, or else of the node.
///
/// # Errors
/// If the files can't be copied.
pub(crate) async fn fill(
    node: &Arc<StorageContext>,
    volume: &VolumeRecord,
    target: &str,
    no_copy: bool,
    image: Option<&ImageRef>,
    user: Option<&User>,
) -> Result<(), ApiError> {
    let image = match image {
        Some(image) => Some(distribution::ensure(node, image).await?),
        None => None,
    };
    let (location, covered) = (copies::location(volume), PathBuf::from(target));
    let owner = user.map(|user| (user.uid, user.gid));
    let files = blocking(node, move |_| Ok(image.as_ref().map(ImageFiles::of).transpose())).await??;
    blocking(node, move |node| {
        let in_image = files.as_ref().map(|files| files.directory(&covered));
        let covered = match &in_image {
            Some(found) => found.as_ref().map(|(_, path)| path.as_path()),
            None => Some(covered.as_path()),
        };
        node.volumes.open(&location)?.map_or(Ok(()), |root| seed(&root, covered, no_copy, owner))
    })
    .await
}

/// Initializes an unused volume with the files, owner and mode of the directory that it will cover, as Docker does.
pub(super) fn seed(
    root: &Root,
    covered: Option<&Path>,
    no_copy: bool,
    user: Option<(u32, u32)>,
) -> Result<(), StorageError> {
    if !root.is_empty()? {
        return Ok(());
    }
    let to = root.proc_path().join(".");
    let seeded = match covered.and_then(|covered| Some((covered, covered.metadata().ok()?))) {
        None => std::os::unix::fs::chown(&to, user.map(|(uid, _)| uid), user.map(|(_, gid)| gid)),
        Some((_, found)) if no_copy => std::os::unix::fs::chown(&to, Some(found.uid()), Some(found.gid()))
            .and_then(|()| std::fs::set_permissions(&to, found.permissions())),
        Some((covered, _)) => crate::files::paths::copy_tree(covered, &to),
    };
    if let Err(source) = seeded {
        // Otherwise the next start would mistake the partial copy for a complete one.
        root.clear(&volumes::Selection::all())?;
        return Err(StorageError::File { side: volumes::Side::Local, path: root.shown(&[]), source });
    }
    root.sync()
}
