//! Measures and limits one mounted image, without keeping it mounted.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use sys::fs::loop_device::LoopDevice;
use sys::fs::usage::{self, Free};

use crate::backing::{BLOCK_BYTES, Backing};
use crate::image;
use crate::tree::proc_path;

/// The directory with an entry for each mounted ext4 file system.
pub(super) const SYSFS: &str = "/sys/fs/ext4";
/// The room of a volume that is mounted on a full disk, and how long it lasts. overlayfs would mount a container's
/// root read-only if it couldn't create its work directory.
const GRACE: (u64, Duration) = (32, Duration::from_secs(30));
/// A volume with less room than this counts as full, because ext4 refuses a whole folio.
const FULL_BLOCKS: u64 = 512;

/// The state of a mounted managed volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum VolumeState {
    /// It accepts writes.
    Writable,
    /// It or its disk has no room.
    Full,
    /// It has dropped data at writeback, or has become read-only after an I/O error. The next mount replays its journal.
    Failed,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Usage {
    free: Free,
    /// The blocks of completed writes that have no place in the image yet.
    delayed_blocks: u64,
}

#[derive(Debug)]
pub(super) struct Mounted {
    /// The volume's ID.
    pub id: String,
    image: PathBuf,
    /// The name of the loop device.
    name: PathBuf,
    device: u64,
    /// The mount's directory in sysfs. It stays empty after the unmount, even if the device is reused.
    sysfs: File,
    backing: Backing,
    is_preallocated: bool,
    usage: Usage,
    /// The usage at which the image was last backed completely.
    backed_at: Option<Usage>,
    /// The free blocks at the measurement before the last.
    free_before: u64,
    /// The current `reserved_clusters`, and the value that ext4 needs for itself.
    reserved: u64,
    reserved_min: u64,
    /// The highest `reserved_clusters` during the [`GRACE`], and its beginning.
    grace: Option<(u64, Instant)>,
    /// Whether ext4 has been told to use the lowest free inodes.
    packs_inodes: Option<bool>,
}

impl Mounted {
    /// Examines the file system on the device `name`; `None` unless its image is in `directory`.
    ///
    /// An image that was never backed may need much space, so this leaves the disk `keep_bytes`.
    pub fn find(name: &Path, directory: &Path, keep_bytes: u64) -> io::Result<Option<Mounted>> {
        let sysfs = File::open(Path::new(SYSFS).join(name))?;
        let shown = fs::read_to_string(Path::new("/sys/block").join(name).join("loop/backing_file"))?;
        let Some(id) = Path::new(shown.trim_end()).file_stem().and_then(|id| id.to_str()) else { return Ok(None) };
        let (image, path) = (directory.join(format!("{id}.img")), Path::new("/dev").join(name));
        if !image.try_exists()? {
            // An image that is being created is mounted before it is renamed.
            return if image.with_extension("new").exists() { Err(io::ErrorKind::NotFound.into()) } else { Ok(None) };
        }
        let (inode, source) = (image.metadata()?, File::open(&path)?);
        if LoopDevice::open(&path)?.backing_inode()? != (inode.dev(), inode.ino()) {
            return Ok(None);
        }
        let (backing, reserved) = (Backing::read(&source)?, read_number(&sysfs, "reserved_clusters")?);
        // ext4_set_resv_clusters(): 2%, up to a limit that depends on the kernel. Other values are an earlier daemon's.
        let defaults = [4096, 32768].map(|limit| (backing.blocks / 50).min(limit));
        let is_new = defaults.contains(&reserved);
        let mut mounted = Mounted {
            id: id.to_owned(),
            image,
            name: name.to_owned(),
            device: source.metadata()?.rdev(),
            sysfs,
            backing,
            is_preallocated: inode.blocks() * 512 >= inode.len() && has_option(name, &["nodiscard"])?,
            usage: Usage::default(),
            backed_at: None,
            free_before: 0,
            reserved,
            reserved_min: if is_new { reserved } else { defaults[0] },
            grace: None,
            packs_inodes: None,
        };
        mounted.measure()?;
        mounted.grace = is_new.then(|| (mounted.usage.free.blocks.saturating_sub(GRACE.0), Instant::now()));
        // A failure is repeated, and reported, by the next call.
        let _ = mounted.back(keep_bytes);
        Ok(Some(mounted))
    }

    pub fn measure(&mut self) -> io::Result<()> {
        let free = usage::free(self.device)?;
        self.free_before = self.usage.free.blocks;
        self.usage = Usage { free, delayed_blocks: read_number(&self.sysfs, "delayed_allocation_blocks")? };
        Ok(())
    }

    /// The disk space that completed writes will need.
    pub fn debt_bytes(&self) -> u64 {
        if self.is_preallocated { 0 } else { self.usage.delayed_blocks * BLOCK_BYTES }
    }

    /// How much the volume has grown between the last two measurements.
    pub fn growth_bytes(&self) -> u64 {
        self.free_before.saturating_sub(self.usage.free.blocks) * BLOCK_BYTES
    }

    /// Whether writeback needs no disk space, and would free none.
    pub fn is_settled(&self) -> bool {
        self.is_preallocated
            || self.usage.delayed_blocks == 0
                && self.backed_at == Some(self.usage)
                && self.usage.free.blocks <= self.free_before
    }

    /// Allocates disk space for the blocks that the file system has taken into use: see [`Backing::update`].
    pub fn back(&mut self, keep_bytes: u64) -> io::Result<()> {
        if !self.is_preallocated && self.backed_at != Some(self.usage) {
            let (source, image) = (self.open_device()?, File::options().write(true).open(&self.image)?);
            self.backing.update(&source, &image, keep_bytes)?;
            self.backed_at = Some(self.usage);
        }
        Ok(())
    }

    /// Makes writes fail with `ENOSPC` once they have taken `room_bytes` since the last measurement.
    pub fn limit(&mut self, room_bytes: u64) -> io::Result<()> {
        if self.is_preallocated {
            return Ok(());
        }
        let room = room_bytes / BLOCK_BYTES;
        self.grace = self.grace.filter(|(_, since)| room < GRACE.0 && since.elapsed() < GRACE.1);
        let most = self.grace.map_or(u64::MAX, |(most, _)| most);
        let reserved = self.usage.free.blocks.saturating_sub(room).min(most).max(self.reserved_min);
        if reserved != self.reserved {
            fs::write(attribute(&self.sysfs, "reserved_clusters"), reserved.to_string())?;
            self.reserved = reserved;
        }
        self.pack_inodes(room < FULL_BLOCKS)
    }

    /// Writes all dirty data to the image, and discards the blocks of deleted files.
    pub fn flush(&mut self) -> io::Result<()> {
        let source = self.open_device()?;
        let mount = image::mount(&Path::new("/dev").join(&self.name), self.is_preallocated)?;
        let root = File::open(proc_path(&mount))?;
        rustix::fs::syncfs(&root)?;
        // ext4 drops its own discards while a writer is out of space. Not every disk supports them.
        for range in self.backing.used_groups(&source)? {
            // Otherwise older kernels skip a group that they have trimmed before.
            let _ = fs::write(attribute(&self.sysfs, "last_trim_minblks"), "2");
            let _ = usage::trim(root.as_fd(), range);
        }
        self.measure()
    }

    pub fn is_read_only(&self) -> io::Result<bool> {
        has_option(&self.name, &["ro", "emergency_ro", "shutdown"])
    }

    pub fn state(&self) -> io::Result<VolumeState> {
        let Free { blocks, inodes, .. } = self.usage.free;
        // ext4 only warns when it can't write a file's data, and a job that doesn't sync never learns of it. Unlike the
        // error that syncfs(2) returns once, this count lasts as long as the mount.
        Ok(if self.is_read_only()? || read_number(&self.sysfs, "warning_count")? > 0 {
            VolumeState::Failed
        } else if blocks < self.reserved + FULL_BLOCKS || inodes == 0 {
            VolumeState::Full
        } else {
            VolumeState::Writable
        })
    }

    /// A new inode needs no free block, so the limit doesn't keep ext4 from writing to any part of its inode tables.
    /// This confines it to the lowest free inodes, which are backed.
    fn pack_inodes(&mut self, packs: bool) -> io::Result<()> {
        if self.packs_inodes == Some(packs) && !packs {
            return Ok(());
        }
        let goal = File::options().write(true).open(attribute(&self.sysfs, "inode_goal"))?;
        // A transfer holds the lock while it chooses the inodes, and resets the goal afterwards.
        if goal.try_lock().is_ok() {
            goal.write_all_at(if packs { b"11" } else { b"0" }, 0)?;
            if self.packs_inodes.replace(packs) != Some(packs) {
                // Blocks may have changed hands while the totals stayed the same.
                self.backed_at = None;
            }
        }
        Ok(())
    }

    /// Opens the device, unless it may belong to another image by now.
    fn open_device(&self) -> io::Result<File> {
        let device = File::open(Path::new("/dev").join(&self.name))?;
        read_number(&self.sysfs, "reserved_clusters").map(|_| device)
    }
}

/// Whether the file system on the device `name` has one of these options.
fn has_option(name: &Path, any: &[&str]) -> io::Result<bool> {
    let options = fs::read_to_string(Path::new("/proc/fs/ext4").join(name).join("options"))?;
    Ok(options.lines().any(|option| any.contains(&option)))
}

fn attribute(sysfs: &File, name: &str) -> PathBuf {
    proc_path(sysfs).join(name)
}

fn read_number(sysfs: &File, name: &str) -> io::Result<u64> {
    fs::read_to_string(attribute(sysfs, name))?.trim().parse().map_err(io::Error::other)
}
