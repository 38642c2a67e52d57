//! Proves that a journal can be applied before it is committed, because a failure halfway would leave no usable copy.
//!
//! Most journals fit even if they free nothing and overwrite nothing. For the others, a [`Ledger`] follows the changes in
//! their order, and finds the most blocks and inodes that each file system needs at any moment.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use super::names::Names;
use super::protocol::{Change, LinkTo, TreeId};
use super::replica::{Replica, Replicas};
use crate::copies::lookup::Space;
use crate::copies::storage::Location;
use crate::error::{At, Result, StorageError};
use crate::files::content::{BlockSize, Blocks};
use crate::files::ranges::Ranges;
use crate::files::status::{FileId, FileKind};
use crate::files::tree::{last_name, proc_path};
use crate::image::Image;
use crate::image::disk::DiskUsage;
use crate::image::reserve_loan::Loan;

const PAGE_BYTES: u64 = 4096;
/// The share of one range in an extent tree whose nodes are half full.
const EXTENT_BYTES: u64 = 24;
/// ext4 keeps this much of a symbolic link, and of extended attributes, in the inode.
const INLINE_BYTES: usize = 59;
/// Covers the rounding of the above to whole blocks.
const SLACK_BYTES: u64 = 64 << 10;

/// How much room the changes must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Room {
    /// Enough for the most that they can need, while other programs write to the disk.
    Ample,
    /// Enough for their whole blocks. A job must be able to leave its node whenever it could without a standby copy.
    Bare,
}

/// Space on a file system.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Amount {
    bytes: i128,
    inodes: i128,
}

impl Amount {
    /// Adds the most that a change can need.
    pub fn add(&mut self, change: &Change) {
        let entry = |path: &[u8]| 2 * (12 + last_name(path).len() as u64);
        let block_if = |is_needed| if is_needed { PAGE_BYTES } else { 0 };
        let (bytes, inodes) = match change {
            Change::Create { path, kind, symlink, .. } => {
                (entry(path) + block_if(*kind == FileKind::Directory || symlink.len() > INLINE_BYTES), 1)
            }
            Change::Open { path, create: Some(_), .. } => (entry(path), 1),
            Change::Link { path, .. } | Change::Rename { to: path, .. } => (entry(path), 0),
            Change::Write { at, length } | Change::Allocate { at, length } => {
                (size(&pages(*at, *length)).saturating_add(EXTENT_BYTES), 0)
            }
            Change::Punch { .. } => (EXTENT_BYTES, 0),
            Change::Close(metadata) | Change::SetMetadata { metadata, .. } => {
                (block_if(metadata.attribute_bytes() > INLINE_BYTES), 0)
            }
            _ => (0, 0),
        };
        (self.bytes, self.inodes) = (self.bytes + i128::from(bytes), self.inodes + inodes);
    }

    fn of_bytes(bytes: impl Into<i128>) -> Amount {
        Amount { bytes: bytes.into(), inodes: 0 }
    }
}

/// The file systems that a journal changes.
pub(super) struct Ledger<'a> {
    replicas: &'a Replicas<'a>,
    /// By device number.
    balances: HashMap<u64, Balance>,
    /// The device of each tree's root and mount points.
    devices: HashMap<(TreeId, &'a [u8]), u64>,
    /// The device with the journal and the images.
    disk: u64,
    files: Vec<Usage>,
    /// Positions in `files`.
    names: Names<usize>,
    inodes: HashMap<FileId, usize>,
    open: HashMap<TreeId, usize>,
    room: Room,
}

struct Balance {
    shown: PathBuf,
    free: Space,
    /// The space that must stay free if the changes need any.
    margin_bytes: u64,
    /// Whether overwriting data takes new blocks.
    copies_on_write: bool,
    used: Amount,
    peak: Amount,
}

/// A file, after the changes so far.
struct Usage {
    device: u64,
    links: u32,
    size: u64,
    bytes: i128,
    /// Its name in the unchanged tree, until `allocated` has been read from there.
    origin: Option<Vec<u8>>,
    allocated: Ranges,
}

impl<'a> Ledger<'a> {
    /// Measures the free space for the trees, and for the journal at this path.
    pub fn new(replicas: &'a Replicas<'a>, journal: &Path, room: Room) -> Result<Ledger<'a>> {
        let own = File::open(journal).and_then(|file| Balance::of(&file, journal.with_file_name(""), None, room));
        let own = own.at(|| journal.to_owned())?;
        let disk = own.free.device;
        let (mut balances, mut devices) = (HashMap::from([(disk, own)]), HashMap::new());
        for (id, replica) in replicas.iter().filter(|(_, replica)| replica.is_consistent) {
            let root = &replica.root;
            for point in replica.mount_roots() {
                let measure = |it| Balance::of(&it, root.shown(point), root.image.as_ref(), room);
                let balance = root.folder.descend(point).and_then(measure).at(|| root.shown(point))?;
                devices.insert((*id, point), balance.free.device);
                balances.entry(balance.free.device).or_insert(balance);
            }
        }
        let (files, names, inodes, open) = Default::default();
        Ok(Ledger { replicas, balances, devices, disk, files, names, inodes, open, room })
    }

    /// Whether each file system has room for this much.
    pub fn has_room(&self, amount: Amount) -> bool {
        self.balances.values().all(|balance| balance.shortage(amount).is_none())
    }

    /// Accounts for the journal's next change.
    pub fn follow(&mut self, id: TreeId, change: &Change) -> Result<()> {
        let replica = self.replicas.get(&id).map(|replica| &**replica).ok_or_else(StorageError::unexpected)?;
        let mut need = Amount::default();
        need.add(change);
        let mut overwritten = 0;
        let index = match change {
            Change::Remove { path } => {
                let Some(index) = self.find(id, replica, path)? else { return Ok(()) };
                self.names.added.remove(&(id, path.to_vec()));
                let file = &mut self.files[index];
                file.links = file.links.saturating_sub(1);
                if file.links == 0 {
                    need = Amount { bytes: -file.bytes, inodes: -1 };
                }
                index
            }
            Change::Create { path, .. } => self.create(id, replica, path)?,
            Change::Link { path, to: LinkTo::Path(from) } => {
                let index = self.require(id, replica, from)?;
                self.names.added.insert((id, path.to_vec()), index);
                self.files[index].links += 1;
                index
            }
            Change::SetMetadata { path, .. } => self.require(id, replica, path)?,
            Change::Rename { from, to } => {
                self.names.rename(id, from, to);
                self.require(id, replica, to)?
            }
            Change::Open { path, create, size } => {
                let index =
                    if create.is_some() { self.create(id, replica, path)? } else { self.require(id, replica, path)? };
                self.open.insert(id, index);
                let file = &mut self.files[index];
                file.load(replica)?;
                if *size < std::mem::replace(&mut file.size, *size) {
                    need.bytes -= file.release(*size..u64::MAX);
                }
                index
            }
            change => {
                let index = *self.open.get(&id).ok_or_else(StorageError::unexpected)?;
                let file = &mut self.files[index];
                match *change {
                    Change::Write { at, length } | Change::Allocate { at, length } => {
                        let present = file.release(pages(at, length));
                        file.allocated.insert(pages(at, length));
                        // Ranges that are allocated already need no new extent.
                        let is_present = present == i128::from(size(&pages(at, length)));
                        need.bytes = if is_present { 0 } else { need.bytes - present };
                        overwritten = if matches!(change, Change::Write { .. }) { present } else { 0 };
                    }
                    Change::Punch { at, length } => need.bytes -= file.release(at..at.saturating_add(length)),
                    Change::Truncate { size } => need.bytes -= file.release(size..u64::MAX),
                    _ => {}
                }
                index
            }
        };
        let file = &mut self.files[index];
        // A directory entry's space belongs to its directory, which never shrinks.
        let blocks = need.bytes - need.bytes.rem_euclid(PAGE_BYTES.into());
        file.bytes += blocks;
        if self.room == Room::Bare {
            need.bytes = blocks;
        }
        let device = file.device;
        self.charge(device, need, overwritten)?;
        if matches!(&replica.spec.location, Location::Image(image) if !image.preallocated) {
            // An image returns freed blocks to its disk only later.
            self.charge(self.disk, Amount::of_bytes(need.bytes.max(0)), overwritten)?;
        }
        Ok(())
    }

    /// Fails unless all changes so far fit.
    pub fn finish(self) -> Result<()> {
        for balance in self.balances.into_values() {
            if let Some(shortage) = balance.shortage(balance.peak) {
                let message = format!("the changes need {shortage}, so the copy stays as it is; make room there");
                return Err(io::Error::new(io::ErrorKind::StorageFull, message)).at(|| balance.shown);
            }
        }
        Ok(())
    }

    fn charge(&mut self, device: u64, need: Amount, overwritten: i128) -> Result<()> {
        let Balance { used, peak, copies_on_write, .. } =
            self.balances.get_mut(&device).ok_or_else(StorageError::unexpected)?;
        used.bytes += need.bytes + if *copies_on_write { overwritten } else { 0 };
        used.inodes += need.inodes;
        *peak = Amount { bytes: peak.bytes.max(used.bytes), inodes: peak.inodes.max(used.inodes) };
        Ok(())
    }

    fn create(&mut self, id: TreeId, replica: &'a Replica, path: &[u8]) -> Result<usize> {
        let device = self.device(id, replica, path)?;
        self.names.added.insert((id, path.to_vec()), self.files.len());
        self.files.push(Usage { device, links: 1, size: 0, bytes: 0, origin: None, allocated: Ranges::default() });
        Ok(self.files.len() - 1)
    }

    /// A name that no change has touched is looked up in the unchanged tree.
    fn find(&mut self, id: TreeId, replica: &'a Replica, path: &[u8]) -> Result<Option<usize>> {
        if let Some(index) = self.names.added.get(&(id, path.to_vec())) {
            return Ok(Some(*index));
        }
        let path = &self.names.original(id, path);
        let Some(status) = replica.root.status(path)? else { return Ok(None) };
        let device = self.device(id, replica, path)?;
        let index = *self.inodes.entry(status.id()).or_insert(self.files.len());
        if index == self.files.len() {
            let links = if status.kind == FileKind::Directory { 1 } else { status.links };
            let (bytes, origin) = (status.allocated.into(), Some(path.to_vec()));
            self.files.push(Usage { device, links, size: status.size, bytes, origin, allocated: Ranges::default() });
        }
        Ok(Some(index))
    }

    fn require(&mut self, id: TreeId, replica: &'a Replica, path: &[u8]) -> Result<usize> {
        self.find(id, replica, path)?.ok_or(io::ErrorKind::NotFound).at(|| replica.root.shown(path))
    }

    fn device(&self, id: TreeId, replica: &'a Replica, path: &[u8]) -> Result<u64> {
        self.devices.get(&(id, replica.mount_root_of(path))).copied().ok_or_else(StorageError::unexpected)
    }
}

impl Balance {
    fn of(file: &impl AsFd, shown: PathBuf, image: Option<&Image>, room: Room) -> io::Result<Balance> {
        // linux/magic.h
        const BTRFS_ZFS: [i64; 2] = [0x9123_683e, 0x2fc1_2fc1];
        // Other programs write to a disk meanwhile. One that reports no size needs no margin.
        let disk = DiskUsage::of(&proc_path(file)).ok().filter(|_| image.is_none());
        let margin_bytes = if room == Room::Bare { 0 } else { disk.map_or(0, |it| it.margin_bytes()) + SLACK_BYTES };
        let mut free = Space::of(file)?;
        free.bytes += image.map_or(0, Loan::available_bytes);
        let copies_on_write = BTRFS_ZFS.contains(&rustix::fs::fstatfs(file)?.f_type);
        let (used, peak) = Default::default();
        Ok(Balance { shown, free, margin_bytes, copies_on_write, used, peak })
    }

    fn shortage(&self, Amount { bytes, inodes }: Amount) -> Option<String> {
        let free = self.free.bytes.saturating_sub(self.margin_bytes);
        if bytes > i128::from(free) {
            return Some(format!("{} MB, and {} MB are free", bytes / 1_000_000 + 1, free / 1_000_000));
        }
        let free = self.free.inodes.filter(|free| inodes > i128::from(*free))?;
        Some(format!("{inodes} inodes, and {free} are free"))
    }
}

impl Usage {
    fn load(&mut self, replica: &Replica) -> Result<()> {
        let Some(path) = self.origin.take() else { return Ok(()) };
        let read = || {
            let file = File::from(replica.root.folder.open_beneath(&path, OFlags::RDONLY | OFlags::NOATIME, 0)?);
            let mut blocks = Blocks::new(BlockSize::for_tree(0));
            blocks.begin(&file, self.size)?;
            Ok::<_, io::Error>([blocks.extents(), &sys::fs::extents::preallocated(file.as_fd())?].concat())
        };
        let extents = read().at(|| replica.root.shown(&path))?;
        self.allocated.extend(extents.iter().map(|extent| pages(extent.start, size(extent))));
        Ok(())
    }

    /// Frees the whole pages in a range. Returns their bytes.
    fn release(&mut self, Range { start, end }: Range<u64>) -> i128 {
        self.allocated.remove(pages(0, start).end..end - end % PAGE_BYTES).into()
    }
}

/// The pages that a range touches.
fn pages(at: u64, length: u64) -> Range<u64> {
    at - at % PAGE_BYTES..at.saturating_add(length).checked_next_multiple_of(PAGE_BYTES).unwrap_or(u64::MAX)
}

fn size(range: &Range<u64>) -> u64 {
    range.end - range.start
}
