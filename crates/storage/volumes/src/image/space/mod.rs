//! Keeps the writes that managed volumes have accepted when their disk fills up.
//!
//! An image is sparse, so its file system would learn of a full disk only at writeback, and then drop the data or abort
//! its journal. Four measures prevent that:
//!
//! 1. Every block that a volume uses is allocated on the disk (`backing`).
//! 2. So are the free blocks that it will use next, for its unwritten data and for what it accepts until the next passes
//!    (`runway`). No other program can take that space, and writeback doesn't wait for this module.
//! 3. ext4's `reserved_clusters` limits each volume's free space to the disk's, less a margin. A volume is offered all of
//!    that, so no writer waits for this module, and a full disk makes its next write fail with `ENOSPC`.
//! 4. The *debt* is the data that volumes have accepted beyond their runways, as when an idle one begins to write at the
//!    moment that the disk fills up. It is written to space that all volumes share (`ballast`).
//!
//! A preallocated volume needs none of the measures.

mod ballast;
mod mounted;
mod runway;

use std::collections::HashMap;
use std::os::unix::fs::DirEntryExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use ballast::Ballast;
use mounted::Mounted;
pub use mounted::VolumeState;

use super::disk::DiskUsage;
use crate::image;

/// With more room than this and no active volume, each volume adds [`PERIOD_PER_VOLUME`] to the time between passes, up
/// to [`RELAXED_PERIOD`].
const AMPLE_BYTES: u64 = 8 << 30;
const PERIOD_PER_VOLUME: Duration = Duration::from_millis(10);
const RELAXED_PERIOD: Duration = Duration::from_secs(1);
/// The space that a flush may need beyond the debt.
const METADATA_BYTES: u64 = 4 << 20;
/// Writing more than this takes long enough for another program to take the space that was released for it.
const LARGE_DEBT_BYTES: u64 = 16 << 20;
/// How long free space must stay untouched before a large debt is written, and how long to wait for that. The kernel
/// starts its own writeback after 30 seconds.
const QUIET_PERIOD: Duration = Duration::from_millis(300);
const QUIET_TIMEOUT: Duration = Duration::from_secs(10);
/// For this long after the disk was full, the program that has filled it may take any free space again. So the volumes that
/// were waiting for room are offered only their runways.
const CONTESTED_PERIOD: Duration = Duration::from_secs(1);

/// Guards the mounted images of one directory, including those that an earlier process has mounted.
#[derive(Debug)]
pub struct SpaceGuard {
    directory: PathBuf,
    /// The ext4 mounts of loop devices, by the inode of their directory in sysfs; `None` for those of other images.
    mounts: HashMap<u64, Option<Mounted>>,
    /// Unmounted images that still have a runway. A mount leaves sysfs before it releases its device.
    retiring: Vec<Mounted>,
    ballast: Ballast,
    /// The time of the last pass, and [`image::mount_count`] then.
    last_pass: Option<(Instant, u64)>,
    full_since: Option<Instant>,
}

impl SpaceGuard {
    /// How often [`SpaceGuard::tick`] should be called.
    pub const PERIOD: Duration = Duration::from_millis(100);

    /// A guard for the images in `directory`, which need not exist yet.
    pub fn new(directory: PathBuf) -> SpaceGuard {
        let (mounts, retiring) = Default::default();
        SpaceGuard { directory, mounts, retiring, ballast: Ballast::default(), last_pass: None, full_since: None }
    }

    /// Whether the last pass has left nothing to guard or to return.
    pub fn is_idle(&self) -> bool {
        self.volumes().next().is_none() && self.retiring.is_empty()
    }

    /// Adapts the volumes to the disk's free space. Returns their states by ID if it has examined them. It blocks.
    ///
    /// # Errors
    /// If the disk or the list of mounts can't be read.
    pub fn tick(&mut self) -> io::Result<Option<HashMap<String, VolumeState>>> {
        let (count, volumes) = (image::mount_count(), self.volumes().count().try_into().unwrap_or(u32::MAX));
        let is_early = |at: Instant| at.elapsed() < RELAXED_PERIOD.min(PERIOD_PER_VOLUME * volumes);
        let is_calm = self.full_since.is_none() && !self.volumes().any(Mounted::is_active);
        if let Some((at, _)) = self.last_pass.filter(|(_, before)| *before == count)
            && (self.is_idle() || is_early(at) && is_calm && self.room_bytes()? > AMPLE_BYTES)
        {
            return Ok(None);
        }
        let is_complete = !self.directory.try_exists()? || self.find_mounts()?;
        self.last_pass = is_complete.then(|| (Instant::now(), count));
        if self.volumes().next().is_some() {
            self.adapt()?;
        } else {
            self.ballast = Ballast::default();
        }
        Ok(Some(self.volumes().filter_map(|volume| Some((volume.id.clone(), volume.state().ok()?))).collect()))
    }

    /// Updates the list of mounts, and returns whether all could be examined.
    fn find_mounts(&mut self) -> io::Result<bool> {
        let keep_bytes = 2 * DiskUsage::of(&self.directory)?.low_bytes();
        let mut entries = fs::read_dir(mounted::SYSFS)?.collect::<io::Result<Vec<_>>>()?;
        entries.retain(|entry| {
            entry.file_name().to_str().and_then(|name| name.strip_prefix("loop")?.parse::<u32>().ok()).is_some()
        });
        let mut known = std::mem::take(&mut self.mounts);
        for entry in &entries {
            let find = || Mounted::find(Path::new(&entry.file_name()), &self.directory, keep_bytes).ok();
            self.mounts.extend(known.remove(&entry.ino()).or_else(find).map(|found| (entry.ino(), found)));
        }
        let mut retiring = std::mem::take(&mut self.retiring);
        retiring.extend(known.into_values().flatten());
        retiring.retain_mut(|former| {
            self.volumes().any(|volume| volume.id == former.id)
                || former.retire().map_err(|error| note(Err(error))).is_ok_and(|progress| progress.is_pending())
        });
        self.retiring = retiring;
        Ok(self.mounts.len() == entries.len())
    }

    fn adapt(&mut self) -> io::Result<()> {
        self.each(Mounted::measure);
        // Allocating waits for the disk, so a lower limit comes before it. A higher one needs its runway first.
        let room = self.room_bytes()?;
        if room < METADATA_BYTES || self.full_since.is_none() {
            self.limit()?;
        }
        self.each(|volume| volume.back(0));
        if room >= METADATA_BYTES {
            self.full_since = None;
            let (disk, active) = (DiskUsage::of(&self.directory)?, self.volumes().filter(|it| it.is_active()).count());
            let unused = disk.available_bytes.saturating_sub(disk.margin_bytes());
            self.each(|volume| volume.pave(unused / active.max(1) as u64));
            let room = self.limit()?;
            return self.resize_ballast(room);
        }
        let Some(since) = self.full_since else {
            // The program that has filled the disk gets one period to fail, or it would take the ballast too.
            self.full_since = Some(Instant::now());
            return Ok(());
        };
        self.settle(since.elapsed() < QUIET_TIMEOUT)
    }

    /// Writes out the debt, with as much of the ballast as that takes.
    fn settle(&mut self, may_wait: bool) -> io::Result<()> {
        let (before, held) = (DiskUsage::of(&self.directory)?, self.ballast.bytes());
        // Released space doesn't show as available while the blocks that are reserved for root are in use.
        let unusable = before.free_bytes.saturating_sub(before.available_bytes);
        let usable = || DiskUsage::of(&self.directory).map(|disk| disk.free_bytes.saturating_sub(unusable));
        if self.debt_bytes() > LARGE_DEBT_BYTES.max(usable()?) {
            if may_wait {
                note(self.ballast.release(METADATA_BYTES.saturating_sub(usable()?)));
                let offered = usable()?.max(METADATA_BYTES);
                std::thread::sleep(QUIET_PERIOD);
                if usable()? + METADATA_BYTES / 2 < offered {
                    return Ok(());
                }
            }
            note(self.ballast.release(held));
        }
        let debt = self.debt_bytes();
        let unsettled = self.mounts.values_mut().flatten().filter(|volume| !volume.is_settled());
        for volume in unsettled.filter(|volume| matches!(volume.is_read_only(), Ok(false))) {
            // Backing comes first, or newly preallocated extents would take the space that is released for the debt.
            let mut step = METADATA_BYTES;
            while self.ballast.bytes() > 0
                && volume.back(0).is_err_and(|error| error.kind() == io::ErrorKind::StorageFull)
            {
                let spare = self.ballast.bytes().saturating_sub(debt + METADATA_BYTES);
                if spare == 0 || self.ballast.release(step.min(spare)).is_err() {
                    break;
                }
                step *= 2;
            }
            note(self.ballast.release((volume.debt_bytes() + METADATA_BYTES).saturating_sub(usable()?)));
            // Without room the data is safer in memory, where it stays until the kernel's own writeback.
            if usable()? >= volume.debt_bytes() {
                note(volume.flush().and_then(|()| volume.back(0)));
            }
        }
        let left = self.ballast.bytes() + usable()?.saturating_sub(self.debt_bytes());
        let wanted = held.min(base_bytes(&before) + self.debt_bytes());
        note(self.ballast.release(self.ballast.bytes().saturating_sub(wanted)));
        note(self.ballast.grow(&self.directory, wanted.min(left)));
        Ok(())
    }

    fn resize_ballast(&mut self, room: u64) -> io::Result<()> {
        let (disk, held) = (DiskUsage::of(&self.directory)?, self.ballast.bytes());
        let base = base_bytes(&disk);
        // The debt's share is returned long before it could cost a writer any room.
        let share = if disk.is_in_memory { 0 } else { self.debt_bytes().min(room.saturating_sub(AMPLE_BYTES) / 2) };
        let wanted = base + share - share % disk.margin_bytes().max(1);
        // It is returned only to the volumes, not to another program that is filling the disk.
        let growth = self.volumes().map(Mounted::growth_bytes).sum();
        let kept = held.saturating_sub(growth).min(base + self.debt_bytes());
        note(self.ballast.release(held.saturating_sub(wanted.max(kept))));
        note(self.ballast.grow(&self.directory, wanted.min(held.midpoint(room))));
        if self.ballast.bytes() != held {
            self.limit()?;
        }
        Ok(())
    }

    /// Offers the volumes the disk's room, and returns it. On a full disk, their runways are for the writes that they
    /// have accepted.
    fn limit(&mut self) -> io::Result<u64> {
        // Writeback since the measurement counts twice, which errs on the safe side until the next pass.
        let (disk, debt) = (DiskUsage::of(&self.directory)?, self.debt_bytes());
        let unused = disk.available_bytes.saturating_sub(disk.margin_bytes());
        self.each(|volume| {
            if unused < METADATA_BYTES {
                volume.disk_full_at = Some(Instant::now());
            } else if volume.disk_full_at.is_some_and(|at| at.elapsed() < CONTESTED_PERIOD) {
                return volume.limit(volume.lead_bytes(0).saturating_sub(debt));
            }
            let lead = if unused < METADATA_BYTES { 0 } else { volume.lead_bytes(disk.margin_bytes()) };
            volume.limit((unused + lead).saturating_sub(debt))
        });
        Ok(unused.saturating_sub(debt))
    }

    /// How much more the volumes may accept.
    fn room_bytes(&self) -> io::Result<u64> {
        let disk = DiskUsage::of(&self.directory)?;
        Ok(disk.available_bytes.saturating_sub(disk.margin_bytes() + self.debt_bytes()))
    }

    fn debt_bytes(&self) -> u64 {
        self.volumes().map(Mounted::debt_bytes).sum()
    }

    fn volumes(&self) -> impl Iterator<Item = &Mounted> {
        self.mounts.values().flatten()
    }

    fn each(&mut self, step: impl Fn(&mut Mounted) -> io::Result<()>) {
        self.mounts.values_mut().flatten().map(step).for_each(note);
    }
}

/// The size of the ballast without debt.
fn base_bytes(disk: &DiskUsage) -> u64 {
    if disk.is_in_memory { METADATA_BYTES } else { 4 * disk.margin_bytes() }
}

/// Steps fail whenever the disk is full or a volume has just been unmounted, and the next pass repeats them.
fn note(result: io::Result<()>) {
    if let Err(error) = result {
        tracing::debug!(%error, "can't adapt a volume to its disk");
    }
}
