//! Allocates the parts of a sparse image that its ext4 file system uses but may not have written yet: the journal, new
//! metadata, preallocated extents, and the next inodes. Writing them then succeeds on a full disk.
//!
//! The layout is that of the kernel's Documentation/filesystems/ext4, with the parameters that `image` formats with.
//! A mounted file system keeps its metadata in the page cache of its device, so reading the device gives the current
//! state. A torn read is harmless, because allocating never changes an image's content.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;

use rustix::fs::{Advice, FallocateFlags};
use rustix::io::Errno;
use sys::fs::extents;

use super::disk::DiskUsage;
use crate::files::tree::proc_path;

pub(crate) const BLOCK_BYTES: u64 = 4096;
pub(crate) const GROUP_BLOCKS: u64 = 8 * BLOCK_BYTES;
const DESCRIPTOR_BYTES: usize = 64;
const DESCRIPTORS_PER_BLOCK: usize = 64;
const INODES_PER_BLOCK: u64 = 16;
/// How many of the lowest free inodes are backed.
const NEXT_INODES: u64 = 8192;
/// A group with no more used blocks than this has just a backup of the superblock and the descriptors.
const BACKUP_BLOCKS_MAX: u64 = 1025;

/// The record of which parts of an image are allocated.
#[derive(Debug)]
pub(crate) struct Backing {
    /// The size of the file system.
    pub blocks: u64,
    group_inodes: u64,
    /// How many blocks of descriptors follow the superblock. Each further one is in the first group that it describes.
    leading_blocks: usize,
    /// The groups' descriptors as they were when each group was last backed. They contain its bitmaps' checksums.
    backed: Vec<[u8; DESCRIPTOR_BYTES]>,
    /// The bitmaps and inode tables, merged and in order. They count as used, but most are never written.
    tables: Vec<Range<u64>>,
}

/// The members of `struct ext4_super_block` that determine the layout.
pub(crate) struct Superblock {
    pub blocks: u64,
    pub group_inodes: u64,
    /// `s_first_meta_bg`. The kernel enables `meta_bg` when it grows a file system that needs more descriptor blocks.
    first_meta_group: Option<u64>,
}

impl Superblock {
    pub fn read(source: &File) -> io::Result<Superblock> {
        const INCOMPAT_META_BG: u64 = 0x10;
        let mut bytes = [0; 1024];
        source.read_exact_at(&mut bytes, 1024)?;
        let has_meta_groups = number(&bytes[0x60..0x64]) & INCOMPAT_META_BG != 0;
        Ok(Superblock {
            blocks: number(&bytes[0x4..0x8]),
            group_inodes: number(&bytes[0x28..0x2c]),
            first_meta_group: has_meta_groups.then(|| number(&bytes[0x104..0x108])),
        })
    }
}

/// `struct ext4_group_desc`. The high halves of its fields are zero below 16 TiB.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Group {
    pub block_bitmap: u64,
    pub block_bitmap_checksum: u64,
    pub inode_bitmap: u64,
    pub inode_table: u64,
    pub free_blocks: u64,
    pub free_inodes: u64,
    pub has_block_bitmap: bool,
    /// The inodes at the end of the table that were never used.
    pub unused_inodes: u64,
    /// Whether more of it is in use than its tables. Only [`Backing::groups`] sets this.
    pub has_data: bool,
}

impl Group {
    fn parse(bytes: &[u8; DESCRIPTOR_BYTES]) -> Group {
        const BLOCK_UNINIT: u64 = 2;
        Group {
            block_bitmap: number(&bytes[0x0..0x4]),
            block_bitmap_checksum: number(&bytes[0x18..0x1a]),
            inode_bitmap: number(&bytes[0x4..0x8]),
            inode_table: number(&bytes[0x8..0xc]),
            free_blocks: number(&bytes[0xc..0xe]),
            free_inodes: number(&bytes[0xe..0x10]),
            has_block_bitmap: number(&bytes[0x12..0x14]) & BLOCK_UNINIT == 0,
            unused_inodes: number(&bytes[0x1c..0x1e]),
            has_data: false,
        }
    }

    /// Whether nearly all its blocks are free.
    pub fn is_empty(&self) -> bool {
        self.free_blocks + BACKUP_BLOCKS_MAX >= GROUP_BLOCKS
    }
}

impl Backing {
    /// Reads the layout from an image, or from its device if it is mounted.
    pub fn read(source: &File) -> io::Result<Backing> {
        let Superblock { blocks, group_inodes, first_meta_group } = Superblock::read(source)?;
        let leading_blocks = first_meta_group.and_then(|first| first.try_into().ok()).unwrap_or(usize::MAX);
        let backed = (0..blocks.div_ceil(GROUP_BLOCKS)).map(|_| [0; DESCRIPTOR_BYTES]).collect();
        let mut backing = Backing { blocks, group_inodes, leading_blocks, backed, tables: Vec::new() };
        let mut tables = Vec::new();
        for group in backing.descriptors(source)?.iter().map(Group::parse) {
            let inodes = group.inode_table..group.inode_table + group_inodes / INODES_PER_BLOCK;
            tables.extend([block(group.block_bitmap), block(group.inode_bitmap), inodes]);
        }
        tables.sort_by_key(|table| table.start);
        tables.into_iter().for_each(|table| append(&mut backing.tables, table));
        Ok(backing)
    }

    /// Backs the groups that have changed. Skips used blocks that might leave the disk less than `keep_bytes`.
    pub fn update(&mut self, source: &File, image: &File, keep_bytes: u64) -> io::Result<()> {
        rustix::fs::fadvise(source, 0, None, Advice::Random)?;
        if Superblock::read(source)?.blocks > self.blocks {
            let mut grown = Backing::read(source)?;
            grown.backed.iter_mut().zip(&self.backed).for_each(|(new, old)| *new = *old);
            *self = grown;
        }
        let mut next_inodes = NEXT_INODES;
        for (index, descriptor) in self.descriptors(source)?.into_iter().enumerate() {
            let has_changed = self.backed[index] != descriptor;
            if !has_changed && next_inodes == 0 {
                continue;
            }
            let group = Group::parse(&descriptor);
            let next = next_inodes.min(group.free_inodes);
            next_inodes -= next;
            let inodes = (self.group_inodes + next).saturating_sub(group.unused_inodes).min(self.group_inodes);
            let used = if has_changed { self.used_blocks(source, index as u64, &group)? } else { Vec::new() };
            if next > 0 || has_changed && inodes > 0 {
                allocate(image, block(group.inode_bitmap))?;
                allocate(image, group.inode_table..group.inode_table + inodes.div_ceil(INODES_PER_BLOCK))?;
            }
            if next > 0 || has_changed && group.has_block_bitmap {
                allocate(image, block(group.block_bitmap))?;
            }
            for range in used {
                let free = || rustix::fs::fstatvfs(image).map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize));
                if keep_bytes == 0 || free()? >= keep_bytes + (range.end - range.start) * BLOCK_BYTES {
                    allocate(image, range)?;
                }
            }
            self.backed[index] = descriptor;
        }
        Ok(())
    }

    pub fn table_blocks(&self) -> u64 {
        self.tables.iter().map(|table| table.end - table.start).sum()
    }

    pub fn groups(&self, source: &File) -> io::Result<Vec<Group>> {
        let parse = |(index, descriptor)| {
            let group = Group::parse(descriptor);
            let room = || self.data_blocks(index).iter().map(|range| range.end - range.start).sum();
            Group { has_data: !group.is_empty() && group.free_blocks + BACKUP_BLOCKS_MAX < room(), ..group }
        };
        Ok((0..).zip(&self.descriptors(source)?).map(parse).collect())
    }

    /// The free extents of a group.
    pub fn free_blocks(&self, source: &File, index: u64, group: &Group) -> io::Result<Vec<Range<u64>>> {
        let used = self.used_blocks(source, index, group)?;
        Ok(self.data_blocks(index).into_iter().flat_map(|range| without(range, &used)).collect())
    }

    /// Allocates free extents of a group, and the bitmap that records their use.
    pub fn allocate_free(
        &self,
        image: &File,
        group: &Group,
        extents: impl Iterator<Item = Range<u64>>,
    ) -> io::Result<()> {
        /// Fewer calls are worth more than skipping a few blocks that are allocated already.
        const GAP_BLOCKS_MAX: u64 = 2048;
        let mut merged: Vec<Range<u64>> = Vec::new();
        for extent in extents {
            match merged.last_mut() {
                Some(last) if extent.start - last.end <= GAP_BLOCKS_MAX => last.end = extent.end,
                _ => merged.push(extent),
            }
        }
        allocate(image, block(group.block_bitmap))?;
        for range in merged.into_iter().flat_map(|range| without(range, &self.tables)) {
            // A failing fallocate(2) would first fill the disk for all other programs.
            let disk = DiskUsage::of(&proc_path(image))?;
            if disk.lacks(disk.margin_bytes() + (range.end - range.start) * BLOCK_BYTES) {
                return Err(Errno::NOSPC.into());
            }
            allocate(image, range)?;
        }
        Ok(())
    }

    /// Returns a function from an inode's number to its position in bytes.
    pub fn inode_positions(&self, source: &File) -> io::Result<impl Fn(u64) -> Option<u64> + use<>> {
        let (descriptors, group_inodes) = (self.descriptors(source)?, self.group_inodes);
        Ok(move |inode: u64| {
            let index = inode.checked_sub(1)?;
            let group = Group::parse(descriptors.get(usize::try_from(index.checked_div(group_inodes)?).ok()?)?);
            Some(group.inode_table * BLOCK_BYTES + index % group_inodes * (BLOCK_BYTES / INODES_PER_BLOCK))
        })
    }

    fn descriptors(&self, source: &File) -> io::Result<Vec<[u8; DESCRIPTOR_BYTES]>> {
        let mut descriptors = self.backed.clone();
        let count = self.leading_blocks.saturating_mul(DESCRIPTORS_PER_BLOCK).min(descriptors.len());
        let (leading, scattered) = descriptors.split_at_mut(count);
        source.read_exact_at(leading.as_flattened_mut(), BLOCK_BYTES)?;
        // No group whose number is a multiple of 64 has a backup of the superblock.
        let groups = (count as u64..).step_by(DESCRIPTORS_PER_BLOCK);
        for (group, block) in groups.zip(scattered.chunks_mut(DESCRIPTORS_PER_BLOCK)) {
            source.read_exact_at(block.as_flattened_mut(), group * GROUP_BLOCKS * BLOCK_BYTES)?;
        }
        Ok(descriptors)
    }

    /// The blocks of a group, without the tables.
    fn data_blocks(&self, index: u64) -> Vec<Range<u64>> {
        without(index * GROUP_BLOCKS..self.blocks.min((index + 1) * GROUP_BLOCKS), &self.tables)
    }

    /// The used blocks of a group, without the tables.
    fn used_blocks(&self, source: &File, index: u64, group: &Group) -> io::Result<Vec<Range<u64>>> {
        if !group.has_block_bitmap {
            return Ok(Vec::new());
        }
        let (first, candidates) = (index * GROUP_BLOCKS, self.data_blocks(index));
        if group.free_blocks == 0 {
            return Ok(candidates);
        }
        if group.free_blocks == candidates.iter().map(|range| range.end - range.start).sum::<u64>() {
            return Ok(Vec::new());
        }
        let mut bitmap = [[0; 8]; 512];
        source.read_exact_at(bitmap.as_flattened_mut(), group.block_bitmap * BLOCK_BYTES)?;
        let mut used = Vec::new();
        for (at, word) in (first..).step_by(64).zip(bitmap.map(u64::from_le_bytes)) {
            match word {
                0 => {}
                u64::MAX => append(&mut used, at..at + 64),
                _ => (0..64).filter(|bit| (word >> bit) & 1 == 1).for_each(|bit| append(&mut used, block(at + bit))),
            }
        }
        Ok(used.into_iter().flat_map(|range| without(range.start..range.end.min(self.blocks), &self.tables)).collect())
    }
}

fn allocate(image: &File, blocks: Range<u64>) -> io::Result<()> {
    let bytes = blocks.start * BLOCK_BYTES..blocks.end * BLOCK_BYTES;
    let fill = |at: &Range<u64>| rustix::fs::fallocate(image, FallocateFlags::KEEP_SIZE, at.start, at.end - at.start);
    match fill(&bytes) {
        Err(Errno::OPNOTSUPP) => Ok(()),
        // XFS wants room for the whole range, also for the parts that have their blocks.
        Err(Errno::NOSPC) => {
            let present = extents::allocated(image.as_fd(), bytes.clone())?;
            Ok(without(bytes, &present).iter().try_for_each(fill)?)
        }
        result => Ok(result?),
    }
}

/// The parts of `range` that are outside the ordered ranges `others`.
fn without(mut range: Range<u64>, others: &[Range<u64>]) -> Vec<Range<u64>> {
    let (mut parts, end) = (Vec::new(), range.end);
    let from = others.partition_point(|other| other.end <= range.start);
    for other in others[from..].iter().take_while(|other| other.start < end) {
        parts.push(range.start..other.start);
        range.start = other.end;
    }
    parts.push(range);
    parts.retain(|part| !part.is_empty());
    parts
}

fn append(ranges: &mut Vec<Range<u64>>, range: Range<u64>) {
    match ranges.last_mut() {
        Some(last) if last.end == range.start => last.end = range.end,
        _ => ranges.push(range),
    }
}

fn block(number: u64) -> Range<u64> {
    number..number + 1
}

fn number(little_endian: &[u8]) -> u64 {
    little_endian.iter().rev().fold(0, |high, byte| (high << 8) | u64::from(*byte))
}
