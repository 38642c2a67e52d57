//! Grows managed volumes: `migd volume resize`.
//!
//! The node with the current copy extends the image, grows its file system, and then changes the record. Each step can
//! be repeated. Other copies grow when they are opened with the new record.
//!
//! A running job keeps the record with which it started, and a crash may leave the store's behind too. So a transfer
//! takes the size from the image ([`for_transfer`]).

use std::io;
use std::sync::Arc;

use api::{ApiError, CopyStatus, ErrorKind, JobStorage, Source};
use cluster_addr::{StoredVolume, VolumeRecord};
use daemon_node::peer::request;
use daemon_node::task::boxed;
use host::text::ShellWord;
use volumes::{Image, ImageSpec, Location, Storage};

use super::own_copy;
use crate::blocking;
use crate::context::StorageContext;
use crate::copies::{self, inventory, records};

/// The largest file system of a managed volume.
pub(crate) const SIZE_MAX_BYTES: u64 = 8 << 40;

/// Grows a volume to at least `size_bytes`, on the node that has its current copy. Returns its new record.
///
/// # Errors
/// As [`here`]; if that node doesn't respond.
pub(crate) async fn resize(
    node: &Arc<StorageContext>,
    volume: &VolumeRecord,
    size_bytes: u64,
) -> Result<VolumeRecord, ApiError> {
    let resized = async {
        if volume.node == node.name {
            return here(node, &volume.id, size_bytes).await;
        }
        let peer = node.members.find(&volume.node).await?.peer;
        Ok(node
            .peers
            .request_without_timeout(peer, request::ResizeVolume { id: volume.id.clone(), size_bytes })
            .await?)
    };
    resized.await.map_err(|error: ApiError| ApiError {
        message: format!("can't resize volume {} on node {}: {}", volume.name(), volume.node, error.message),
        ..error
    })
}

/// Grows this node's current copy of the volume with this ID. The errors don't name the volume.
///
/// # Errors
/// If it is a directory, is larger already or is migrating, or its disk is full.
#[boxed]
pub async fn here(node: &Arc<StorageContext>, id: &str, size_bytes: u64) -> Result<VolumeRecord, ApiError> {
    let owned = id.to_owned();
    let _lock = blocking(node, move |node| node.volumes.lock_beside_writers(&owned))
        .await
        .map_err(|error| error.hint(REPEAT))?;
    let volume = current(node, id).await?.record;
    // A migration plans with the old size before it takes the lock.
    if volume.job.and_then(|job| node.jobs.get(job)?.destination()).is_some() {
        return Err(ApiError::new(ErrorKind::Conflict, "its job is migrating").hint(REPEAT));
    }
    let grown = blocking(node, move |node| Ok(grow(node, volume, size_bytes))).await??;
    // The next link to the standby copy has the new size.
    if let Some(link) = grown.job.and_then(|job| node.transfers.standby_link(job)) {
        link.close();
    }
    // A job may have taken the volume meanwhile.
    let stored = current(node, id).await?;
    let mut volume = stored.record.clone();
    volume.grow_like(&grown);
    if volume != stored.record {
        records::put(&node.store, Some(&stored), &volume).await?;
    }
    tracing::info!(volume = volume.name(), size_bytes, "resized the volume");
    blocking(node, move |node| {
        inventory::note(&node.volumes, &volume);
        Ok(volume)
    })
    .await
}

/// Gives the volumes that are about to be sent to another node the sizes of their images.
pub(crate) async fn for_transfer(node: &Arc<StorageContext>, mut storage: JobStorage) -> Result<JobStorage, ApiError> {
    if storage.volumes().all(|volume| volume.directory().is_some()) {
        return Ok(storage);
    }
    blocking(node, move |node| {
        for mount in &mut storage.mounts {
            if let Source::Volume(volume) = &mut mount.source {
                // The transfer reports an image that can't be read.
                let _ = follow_image(&node.volumes, volume);
            }
        }
        Ok(storage)
    })
    .await
}

const REPEAT: &str = "repeat the command when the volume's transfer has ended";

async fn current(node: &StorageContext, id: &str) -> Result<StoredVolume, ApiError> {
    let stored = records::find(&node.store, id).await?.filter(|stored| stored.record.node == node.name);
    stored.ok_or_else(|| {
        ApiError::new(ErrorKind::Conflict, "it has just been moved or removed").hint("repeat the command")
    })
}

/// Updates a record whose image has another size.
fn follow_image(storage: &Storage, volume: &mut VolumeRecord) -> io::Result<()> {
    let location = copies::location(volume);
    if let Location::Image(spec) = &location {
        let (size_bytes, group_inodes) = Image::measure(&storage.path(&location).map_err(io::Error::other)?)?;
        if size_bytes != spec.size_bytes {
            volume.grow(size_bytes, group_inodes);
        }
    }
    Ok(())
}

fn grow(node: &StorageContext, mut volume: VolumeRecord, wanted_bytes: u64) -> Result<VolumeRecord, ApiError> {
    let name = volume.name().to_owned();
    let invalid = |message: String| ApiError::new(ErrorKind::Invalid, message);
    let location = copies::location(&volume);
    let Location::Image(recorded) = &location else {
        return Err(invalid("it is a directory, which has the size of its disk".into())
            .hint(format!("to give it a size of its own: migd volume convert JOB {} --size SIZE", ShellWord(&name))));
    };
    if wanted_bytes > SIZE_MAX_BYTES {
        return Err(invalid("a volume's size must be at most 8T".into()));
    }
    let copy = own_copy::describe(node, &volume).map_err(ApiError::internal)?;
    if copy.is_none_or(|copy| copy.state != CopyStatus::Current) {
        return Err(ApiError::new(ErrorKind::NotFound, "its current copy is missing")
            .hint(format!("this lists its copies: migd volume inspect {name}")));
    }
    let path = node.volumes.path(&location).map_err(ApiError::internal)?;
    let (image_bytes, group_inodes) = Image::measure(&path).map_err(ApiError::internal)?;
    let present_bytes = image_bytes.max(recorded.size_bytes);
    if wanted_bytes == image_bytes && wanted_bytes == recorded.size_bytes && volume.group_inodes.is_none() {
        return Ok(volume);
    }
    // A command that was rounded up can be repeated.
    let size_bytes = wanted_bytes.next_multiple_of(ImageSpec::GROUP_BYTES);
    if size_bytes < present_bytes
        || wanted_bytes < present_bytes && !present_bytes.is_multiple_of(ImageSpec::GROUP_BYTES)
    {
        return Err(invalid(format!("it has {}M, and a volume can't shrink", present_bytes >> 20))
            .hint("copy its files to a smaller one: migd volume create NAME --size SIZE"));
    }
    volume.grow(size_bytes, group_inodes);
    let mut spec = recorded.clone();
    (spec.size_bytes, spec.group_inodes) = (size_bytes, Some(group_inodes));
    Image::grow(&path, &spec).map_err(|error| {
        let remedy = match error.kind() {
            io::ErrorKind::StorageFull => format!("free some space on node {}", node.name),
            io::ErrorKind::ResourceBusy => "stop its job with `migd stop JOB`".to_owned(),
            _ => format!("check the kernel's log on node {}, and that it has e2fsprogs and util-linux", node.name),
        };
        ApiError::new(ErrorKind::Conflict, error.to_string())
            .hint(format!("{remedy}, then: migd volume resize {name} --size {}M", size_bytes >> 20))
    })?;
    Ok(volume)
}
