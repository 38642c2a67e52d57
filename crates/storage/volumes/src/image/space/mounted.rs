//! Measures and limits one mounted image, without keeping it mounted.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::task::Poll;
use std::time::{Duration, Instant};

use sys::fs::loop_device::LoopDevice;
use sys::fs::usage::{self, Free};

use super::runway::{Runway, Surplus};
use crate::files::tree::proc_path;
use crate::image::backing::{BLOCK_BYTES, Backing};
use crate::image::{self, Image, ImageSpec};

/// The directory with an entry for each mounted ext4 file system.
pub(super) const SYSFS: &str = "/sys/fs/ext4";
/// The room of a volume that is mounted on a full disk, and how long it lasts. overlayfs would mount a container's
/// root read-only if it couldn't create its work directory.
const GRACE: (u64, Duration) = (32, Duration::from_secs(30));
/// A volume with less room than this counts as full, because ext4 refuses a whole folio.
const FULL_BLOCKS: u64 = 512;
/// The runway of a volume that writes little, and the step by which a runway grows.
const RUNWAY_BLOCKS: u64 = 4096;
/// ext4 sets aside up to as many blocks again for a file that grows. This much of a runway allows for that.
const SLACK_BLOCKS_MAX: u64 = 65_536;
/// A runway covers this many passes of growth at the last rate, up to that many blocks.
const GROWTH: (u64, u64) = (5, 65_536);
/// How long a volume keeps its runway after its last change.
const ACTIVE: Duration = Duration::from_secs(60);
/// An image that takes this much more than its file system uses has a surplus.
const SURPLUS_BLOCKS_MIN: u64 = 16_384;

/// The state of a mounted managed volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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
    /// When its disk was last found full.
    pub disk_full_at: Option<Instant>,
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
    is_full: bool,
    runway: Runway,
    /// The usage at which the runway has last seen the groups.
    observed_at: Option<Usage>,
    /// The runway lasts until only this many blocks are free.
    runway_end: u64,
    changed_at: Option<Instant>,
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
            disk_full_at: None,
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
            is_full: false,
            runway: Runway::default(),
            observed_at: None,
            runway_end: u64::MAX,
            changed_at: None,
        };
        // An earlier release may have mounted it.
        image::tune(&proc_path(&mounted.sysfs))?;
        mounted.measure()?;
        mounted.changed_at.take_if(|_| mounted.usage.delayed_blocks == 0);
        mounted.observe(&source)?;
        mounted.find_surplus()?;
        mounted.grace = is_new.then(|| (mounted.usage.free.blocks.saturating_sub(GRACE.0), Instant::now()));
        // A failure is repeated, and reported, by the next call.
        let _ = mounted.back(keep_bytes);
        Ok(Some(mounted))
    }

    pub fn measure(&mut self) -> io::Result<()> {
        let free = usage::free(self.device)?;
        self.free_before = self.usage.free.blocks;
        let usage = Usage { free, delayed_blocks: read_number(&self.sysfs, "delayed_allocation_blocks")? };
        if std::mem::replace(&mut self.usage, usage) != usage {
            self.changed_at = Some(Instant::now());
        }
        Ok(())
    }

    /// The disk space that completed writes will need beyond the runway.
    pub fn debt_bytes(&self) -> u64 {
        let beyond = self.runway_end.saturating_sub(self.usage.free.blocks);
        if self.is_preallocated { 0 } else { self.usage.delayed_blocks.min(beyond) * BLOCK_BYTES }
    }

    /// How much more it can accept for the space of its runway. Of the parts that it is unlikely to reach, only
    /// `aside_bytes_max` count, because the disk must advance them until [`Mounted::flush`].
    pub fn lead_bytes(&self, aside_bytes_max: u64) -> u64 {
        let (free, held) = (self.usage.free.blocks, self.runway.held());
        let aside = held.saturating_sub((free + self.usage.delayed_blocks).saturating_sub(self.runway_end));
        free.saturating_sub(self.runway_end).min(held) * BLOCK_BYTES + (aside * BLOCK_BYTES).min(aside_bytes_max)
    }

    /// Whether it has changed lately or may be waiting for room, and so has a runway.
    pub fn is_active(&self) -> bool {
        !self.is_preallocated && (self.is_full || self.changed_at.is_some_and(|at| at.elapsed() < ACTIVE))
    }

    /// Adapts the runway to the unwritten data and the rate of growth, taking at most half of `room_bytes` more.
    pub fn pave(&mut self, room_bytes: u64) -> io::Result<()> {
        if self.is_preallocated || !self.is_active() && self.runway.held() == 0 && !self.runway.has_surplus() {
            return Ok(());
        }
        let (device, now) = (self.open_device()?, Instant::now());
        self.observe(&device)?;
        let (delayed, space) = (self.usage.delayed_blocks, self.runway.held() + room_bytes / BLOCK_BYTES);
        let growth = (self.growth_bytes() / BLOCK_BYTES * GROWTH.0).min(GROWTH.1);
        let slack = delayed.min(SLACK_BLOCKS_MAX);
        let wanted = (delayed + slack + growth + RUNWAY_BLOCKS * 3 / 4).next_multiple_of(RUNWAY_BLOCKS);
        let length = if self.is_active() || delayed > 0 { wanted.min(Runway::affordable(space)) } else { 0 };
        self.runway.plan(length, space / 2, now);
        match self.runway.extend(&self.backing, &device, &File::options().write(true).open(&self.image)?) {
            Ok(()) => {
                self.runway_end = (self.usage.free.blocks + delayed).saturating_sub(length - slack.min(length / 2))
            }
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {}
            Err(error) => return Err(error),
        }
        if self.debt_bytes() > 0 {
            return Ok(());
        }
        let surplus = self.runway.take_surplus(&self.backing, &device, Surplus::Aged(now))?;
        if surplus.is_empty() { Ok(()) } else { trim(&self.open_root()?, &self.sysfs, surplus) }
    }

    /// Returns the runway and the freed blocks of an image that has been unmounted, once its device is free.
    pub fn retire(&mut self) -> io::Result<Poll<()>> {
        if self.is_preallocated || self.changed_at.is_none() && !self.runway.has_surplus() {
            return Ok(Poll::Ready(()));
        }
        let spec = ImageSpec::new(self.id.clone(), 0, rustix::fs::minor(self.device));
        let Some(image) = Image::open_unused(&self.image, &spec)? else { return Ok(Poll::Pending) };
        let (device, now) = (File::open(image.device())?, Instant::now());
        let backing = Backing::read(&device)?;
        self.runway.observe(backing.groups(&device)?, now);
        let sysfs = File::open(Path::new(SYSFS).join(image.device().file_name().unwrap_or_default()))?;
        let root = File::open(proc_path(&image.root(self.image.clone())?))?;
        self.find_surplus()?;
        trim(&root, &sysfs, self.runway.take_surplus(&backing, &device, Surplus::All)?).map(Poll::Ready)
    }

    /// Looks for blocks that the runway has no record of: those of an earlier mount, and those that a trim has skipped
    /// because their transaction was late.
    fn find_surplus(&mut self) -> io::Result<()> {
        // Nearly all inode tables are holes.
        let used = (self.backing.blocks - self.backing.table_blocks()).saturating_sub(self.usage.free.blocks);
        if self.image.metadata()?.blocks() * 512 / BLOCK_BYTES > used + SURPLUS_BLOCKS_MIN {
            self.runway.distrust(Instant::now());
        }
        Ok(())
    }

    fn observe(&mut self, device: &File) -> io::Result<()> {
        if self.observed_at.replace(self.usage) != Some(self.usage) {
            self.runway.observe(self.backing.groups(device)?, Instant::now());
        }
        Ok(())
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
        // Without room, deleting a file must not admit writes: ext4 would put them elsewhere than in its blocks.
        let kept = if room == 0 { self.backing.blocks - 1 } else { self.usage.free.blocks.saturating_sub(room) };
        let reserved = kept.min(most).max(self.reserved_min);
        if reserved != self.reserved {
            fs::write(attribute(&self.sysfs, "reserved_clusters"), reserved.to_string())?;
            self.reserved = reserved;
        }
        if std::mem::replace(&mut self.is_full, room < FULL_BLOCKS) != self.is_full {
            // Blocks may have changed hands while the totals stayed the same.
            self.backed_at = None;
        }
        Ok(())
    }

    /// Writes all dirty data to the image. Returns the blocks of deleted files to the disk, and a runway that it has overrun.
    pub fn flush(&mut self) -> io::Result<()> {
        let (device, root) = (self.open_device()?, self.open_root()?);
        let which = if self.debt_bytes() > 0 { Surplus::All } else { Surplus::Freed };
        rustix::fs::syncfs(&root)?;
        self.measure()?;
        self.observe(&device)?;
        let freed = self.runway.take_surplus(&self.backing, &device, which)?;
        if !freed.is_empty() {
            self.runway_end = u64::MAX;
        }
        trim(&root, &self.sysfs, freed)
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

    fn open_root(&self) -> io::Result<File> {
        File::open(proc_path(&image::mount(&Path::new("/dev").join(&self.name))?))
    }

    /// Opens the device, unless it may belong to another image by now.
    fn open_device(&self) -> io::Result<File> {
        let device = File::open(Path::new("/dev").join(&self.name))?;
        read_number(&self.sysfs, "reserved_clusters").map(|_| device)
    }
}

/// Returns the free blocks in these ranges to the disk.
fn trim(root: &File, sysfs: &File, ranges: Vec<Range<u64>>) -> io::Result<()> {
    for blocks in ranges {
        // Otherwise ext4 skips a group that it has trimmed before.
        let _ = fs::write(attribute(sysfs, "last_trim_minblks"), "2");
        match usage::trim(root.as_fd(), blocks.start * BLOCK_BYTES..blocks.end * BLOCK_BYTES) {
            Err(error) if error.kind() == io::ErrorKind::Unsupported => break,
            trimmed => trimmed?,
        }
    }
    Ok(())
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
