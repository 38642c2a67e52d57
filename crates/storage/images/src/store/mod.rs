//! A node's images.
//!
//! | module | contents |
//! | --- | --- |
//! | `disk` | the directory's layout and its records |
//! | `index` | the images, names and layers in memory, and the changes to them |
//! | `image` | leases |
//! | `borrowed` | images whose layers belong to another program |
//! | `receiver` | the receiving side of the protocol |

mod borrowed;
mod disk;
mod image;
mod index;
mod receiver;

use std::fmt;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use self::image::{Image, ImageInfo};
use self::index::{Match, Shared};
use crate::digest::Digest;
use crate::error::{Error, ErrorKind, Result};
use crate::limits::Limits;
use crate::wire::Channel;

/// The images of a node. All methods may be called from several threads at once. Only one `Store` may have a directory
/// open, and it needs root.
pub struct Store {
    shared: Arc<Shared>,
    limits: Limits,
    is_dry_run: bool,
}

/// The effect of [`Store::remove`] or [`Store::prune`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Removed {
    /// The names that were removed.
    pub untagged: Vec<String>,
    /// The images that were deleted.
    pub images: Vec<Digest>,
    /// The size of the layers that were deleted, counted as in [`ImageInfo::size_bytes`].
    pub freed_bytes: u64,
}

impl Store {
    /// Opens or creates the store in `directory`, and removes whatever a killed process has left in it.
    ///
    /// # Errors
    /// Fails on I/O errors, and if a record is damaged or has a newer format.
    pub fn open(directory: &Path) -> Result<Arc<Store>> {
        Store::open_with_limits(directory, Limits::default())
    }

    /// Like [`Store::open`], with other limits for the layers that it receives.
    pub fn open_with_limits(directory: &Path, limits: Limits) -> Result<Arc<Store>> {
        Ok(Arc::new(Store { shared: Arc::new(Shared::load(directory)?), limits, is_dry_run: false }))
    }

    /// A view of the store in which [`Store::remove`] and [`Store::prune`] only report their effect.
    pub fn dry_run(&self) -> Arc<Store> {
        Arc::new(Store { shared: Arc::clone(&self.shared), limits: self.limits, is_dry_run: true })
    }

    /// Stores the image that [`send`](crate::send) writes to the other end of `stream`. It is on disk on return.
    ///
    /// # Errors
    /// Fails if the image is bad, the disk is full, the stream breaks or the sender aborts. The sender gets the same
    /// error, and nothing is left of the transfer.
    pub fn receive(self: &Arc<Self>, mut stream: impl Read + Write) -> Result<Image> {
        receiver::run(&self.shared, self.limits, Channel::new(&mut stream))
    }

    /// Lets [`Store::get`] find an image in another program's directories, which are in overlayfs format and bottom
    /// first. `id` must identify their content. That program has to keep them while a container uses them.
    ///
    /// # Errors
    /// Fails if a directory is missing, and on I/O errors.
    pub fn borrow(&self, id: &Digest, layers: Vec<PathBuf>) -> Result<()> {
        let _exclusive = self.shared.lock();
        borrowed::add(&self.shared.disk, id, layers)
    }

    /// Leases the image with this ID.
    pub fn get(&self, id: &Digest) -> Result<Option<Image>> {
        if let Some(entry) = self.shared.lock().lease(id) {
            return Ok(Some(Image::new(&self.shared, entry)));
        }
        Ok(borrowed::get(&self.shared.disk, id)?.map(|(entry, layers)| Image::borrowed(&self.shared, entry, layers)))
    }

    /// Leases an image by its name, `REPOSITORY@MANIFEST-DIGEST`, ID or ID prefix. Names take precedence.
    ///
    /// # Errors
    /// [`ErrorKind::Ambiguous`] if several IDs start with `reference`.
    pub fn find(&self, reference: &str) -> Result<Option<Image>> {
        let mut index = self.shared.lock();
        let entry = index.resolve(reference)?.and_then(|found| index.lease(&found.id));
        Ok(entry.map(|entry| Image::new(&self.shared, entry)))
    }

    /// All images, the newest first.
    pub fn list(&self) -> Result<Vec<ImageInfo>> {
        let index = self.shared.lock();
        let mut images: Vec<_> = index.entries().map(|entry| ImageInfo::new(entry, &index)).collect();
        images.sort_by_key(|image| std::cmp::Reverse(image.created_ms));
        Ok(images)
    }

    /// Deletes an image, its names, and the layers that no other image has. If `reference` is one of several names of
    /// the image, it removes only that name.
    ///
    /// `in_use` returns the name of a job that uses an image, and is called without a lock. To exclude a race, hold an
    /// [`Image`] until `in_use` reports the job.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`], [`ErrorKind::Ambiguous`], or [`ErrorKind::InUse`] for a job or a lease.
    pub fn remove(&self, reference: &str, in_use: &dyn Fn(&Digest) -> Option<String>) -> Result<Removed> {
        let mut index = self.shared.lock();
        let Some(Match { id, name }) = index.resolve(reference)? else {
            return Err(Error::new(ErrorKind::NotFound, format!("no such image: {reference}"))
                .with_hint("`migd image ls` lists the images"));
        };
        if let Some(name) = name.filter(|_| index.names_of(&id).len() > 1) {
            if !self.is_dry_run {
                index.untag(&self.shared.disk, &name)?;
            }
            return Ok(Removed { untagged: vec![name], ..Removed::default() });
        }
        let idle = index.idle_since(&id);
        drop(index);
        if let Some(job) = in_use(&id) {
            return Err(Error::new(ErrorKind::InUse, format!("image {reference} is used by job {job}")));
        }
        let mut removed = Removed::default();
        if !self.delete(&id, idle, &mut removed)? {
            let message = format!("image {reference} is in use by a job or a transfer");
            return Err(Error::new(ErrorKind::InUse, message));
        }
        Ok(removed)
    }

    /// Deletes the unused images that have no name, or with `all` every unused image. `in_use` is as for
    /// [`Store::remove`].
    pub fn prune(&self, all: bool, in_use: &dyn Fn(&Digest) -> Option<String>) -> Result<Removed> {
        let candidates: Vec<_> = {
            let index = self.shared.lock();
            let ids = index.entries().map(|entry| &entry.document.id);
            ids.filter(|id| all || index.names_of(id).is_empty()).map(|id| (id.clone(), index.idle_since(id))).collect()
        };
        let mut removed = Removed::default();
        for (id, idle) in candidates {
            if idle.is_some() && in_use(&id).is_none() {
                self.delete(&id, idle, &mut removed)?;
            }
        }
        Ok(removed)
    }

    /// Deletes an image unless it has been leased since `idle` was read. Returns whether it is gone.
    fn delete(&self, id: &Digest, idle: Option<u64>, removed: &mut Removed) -> Result<bool> {
        let mut index = self.shared.lock();
        if !index.contains(id) {
            return Ok(true);
        }
        if idle.is_none() || index.idle_since(id) != idle {
            return Ok(false);
        }
        if self.is_dry_run {
            removed.untagged.extend(index.names_of(id));
            removed.images.push(id.clone());
            removed.freed_bytes = index.exclusive_bytes(&removed.images);
            return Ok(true);
        }
        removed.untagged.extend(index.delete(&self.shared.disk, id)?);
        removed.images.push(id.clone());
        drop(index);
        removed.freed_bytes += self.shared.collect_garbage();
        // This comes last, because a full disk has room only now. Loading ignores the names of deleted images.
        if let Err(error) = self.shared.lock().save_names(&self.shared.disk) {
            tracing::warn!("can't save the names of images: {error}");
        }
        Ok(true)
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Store").field("directory", &self.shared.disk.root()).finish_non_exhaustive()
    }
}
