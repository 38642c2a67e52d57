//! Tells the source which identity the files of an image have on the target.

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use sys::fs::{anonymous_device, loop_device, usage};

use crate::copies::root::Root;
use crate::copies::storage::Location;
use crate::error::{Result, StorageError};
use crate::files::status::Time;

/// The identity of a file in the target's copy of an image, apart from its inode number, which is always kept.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TargetIdentity {
    /// The `st_dev` that the image has or can get; `None` if its loop device is taken.
    pub device: Option<u64>,
    /// The birth time, once the file exists.
    pub born: Option<Time>,
    /// Whether an overlay of the image has the requested device number.
    pub has_overlay: bool,
    /// Whether that number is free.
    pub is_overlay_free: bool,
    boot_id: Option<String>,
}

impl TargetIdentity {
    pub(super) fn read(location: &Location, root: Option<&Root>, path: &ByteBuf, overlay: Option<u64>) -> Result<Self> {
        let Location::Image(spec) = location else { return Err(StorageError::unexpected()) };
        let reserved = loop_device::device_of(spec.device);
        let (has_device, status) = match root {
            Some(root) => (root.status(&[])?.is_some_and(|top| top.device == reserved), root.status(path)?),
            None => (!loop_device::is_attached(spec.device), None),
        };
        let overlay = overlay.filter(|_| has_device);
        // An overlay reports the usage of its upper file system.
        let inodes = |device| usage::free(device).ok().map(|free| free.inodes);
        let has_overlay = overlay.and_then(inodes).is_some_and(|count| inodes(reserved) == Some(count));
        Ok(TargetIdentity {
            device: has_device.then_some(reserved),
            born: status.and_then(|status| status.born),
            has_overlay,
            is_overlay_free: !has_overlay && overlay.is_some_and(|device| !anonymous_device::is_taken(device)),
            boot_id: boot_id(),
        })
    }

    /// Whether the target runs on the caller's kernel.
    pub fn shares_kernel(&self) -> bool {
        self.boot_id.is_some() && self.boot_id == boot_id()
    }
}

fn boot_id() -> Option<String> {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()
}
