//! Sends the difference between a regular file and the target's copy of it.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsFd;

use super::Round;
use super::connection::Connection;
use super::protocol::{Change, Summary};
use crate::copies::root::Root;
use crate::error::{At, Result};
use crate::files::content::{self, Block, Blocks, Hashes};
use crate::files::metadata::{Handle, Metadata};
use crate::files::ranges::Ranges;
use crate::files::status::Status;

/// Without preallocation, a file occupies less than this many bytes beyond its data.
const PAGE_BYTES: u64 = 4096;
/// linux/magic.h
const TMPFS: i64 = 0x0102_1994;

/// An open file of the source.
pub(super) struct Source<'a> {
    pub root: &'a Root,
    pub path: &'a [u8],
    pub file: &'a File,
    pub status: &'a Status,
    /// The only ranges in which the content may differ from the target's, if they are known.
    pub changed: Option<&'a Ranges>,
    /// Whether the copy gets the file's flags.
    pub has_flags: bool,
}

impl Source<'_> {
    fn metadata(&self) -> Result<Metadata> {
        let mut metadata = Metadata::read(&Handle::Open(self.file), self.status).at(|| self.root.shown(self.path))?;
        if self.has_flags {
            metadata = metadata.with_flags(self.file).at(|| self.root.shown(self.path))?;
        }
        if self.root.image.is_some() {
            metadata.forget_overlay_origin();
        }
        Ok(metadata)
    }
}

/// Whether the target's copy may occupy space that a file with this status doesn't.
pub(super) fn may_release(status: &Status, before: &Summary) -> bool {
    status.size < before.size || status.allocated < status.size || !before.preallocated.is_empty()
}

/// Frees the blocks of the target's copy that the file no longer has, and updates `before`. That copy is at `theirs`.
/// Only whole blocks are freed, so the other hashes stay valid; [`send`] does the rest.
pub(super) fn release(
    source: &Source<'_>,
    (theirs, before): (&[u8], &mut Summary),
    blocks: &mut Blocks,
    connection: &mut Connection,
) -> Result<()> {
    let Source { root, path, file, status, changed, .. } = *source;
    let (shown, block_bytes) = (|| root.shown(path), blocks.block_bytes());
    let size = before.size.min(status.size.next_multiple_of(block_bytes));
    let windows = changed.map_or_else(|| vec![0..status.size; 1], |changed| changed.blocks(block_bytes, status.size));
    let data_bytes = blocks.begin_within(file, status.size, &windows).at(shown)?;
    let reserved = match changed {
        None => preallocated(file, status, data_bytes),
        Some(_) => sys::fs::extents::preallocated(file.as_fd()),
    };
    let reserved = reserved.at(shown)?;
    let holes = content::without(&content::without(&windows, blocks.extents()), &reserved).into_iter();
    let is_occupied = |range: &Range<u64>| {
        let rest = content::without(std::slice::from_ref(range), &before.preallocated);
        !positions(&before.hashes, range).is_empty() || rest.first() != Some(range)
    };
    let mut freed: Vec<_> = holes
        .map(|hole| hole.start.next_multiple_of(block_bytes)..hole.end.min(size) / block_bytes * block_bytes)
        .filter(|range| !range.is_empty() && is_occupied(range))
        .collect();
    let end = |ranges: &[Range<u64>]| ranges.last().map_or(0, |range| range.end).max(size.next_multiple_of(PAGE_BYTES));
    let truncates = size < before.size || end(&reserved) < end(&before.preallocated);
    if freed.is_empty() && !truncates {
        return Ok(());
    }
    let metadata = source.metadata()?;
    let mut copy = Copy { connection, open: Some(Change::Open { path: theirs.to_vec().into(), create: None, size }) };
    freed.iter().try_for_each(|range| copy.punch(range.clone()))?;
    if truncates {
        copy.change(Change::Truncate { size })?;
        freed.push(size.next_multiple_of(PAGE_BYTES)..u64::MAX);
    }
    before.hashes = replace(std::mem::take(&mut before.hashes), &freed, &Vec::new());
    before.preallocated = content::without(&before.preallocated, &freed);
    (before.size, before.metadata) = (size, Some(metadata.digest()));
    copy.change(Change::Close(metadata))
}

/// Sends the differences from `before` and returns the new state of the target's copy. Sends nothing for an unchanged
/// file.
pub(super) fn send(
    source: &Source<'_>,
    mut before: Summary,
    blocks: &mut Blocks,
    connection: &mut Connection,
    round: &mut Round,
) -> Result<Summary> {
    let Source { root, path, file, status, changed, .. } = *source;
    let shown = || root.shown(path);
    let metadata = source.metadata()?;
    let block_bytes = blocks.block_bytes();
    before.hashes.truncate(before.hashes.partition_point(|(at, _)| *at < status.size));
    let (windows, data_bytes, preallocated) = match changed {
        None => {
            let data_bytes = blocks.begin(file, status.size).at(shown)?;
            (vec![0..status.size; 1], data_bytes, preallocated(file, status, data_bytes).at(shown)?)
        }
        Some(changed) => {
            let preallocated = sys::fs::extents::preallocated(file.as_fd()).at(shown)?;
            let mut changed = changed.clone();
            changed.insert(before.size.min(status.size)..before.size.max(status.size));
            // Space that is no longer preallocated is released below, unless it is seen to have data.
            changed.extend(content::without(&before.preallocated, &preallocated));
            let windows = changed.blocks(block_bytes, status.size);
            let data_bytes = blocks.begin_within(file, status.size, &windows).at(shown)?;
            (windows, data_bytes, preallocated)
        }
    };
    round.read_bytes += data_bytes;
    let create = before.metadata.is_none().then_some(status.inode);
    let mut copy =
        Copy { connection, open: Some(Change::Open { path: path.to_vec().into(), create, size: status.size }) };
    let mut old =
        windows.iter().flat_map(|window| &before.hashes[positions(&before.hashes, window)]).copied().peekable();
    let mut hashes = Vec::with_capacity(usize::try_from(data_bytes.div_ceil(block_bytes)).unwrap_or(0));
    let released = content::without(&content::without(&before.preallocated, &preallocated), blocks.extents());
    let mut has_punched = copy.release(&released, status.size)?;
    loop {
        let block = blocks.next(file).at(shown)?;
        while let Some((at, _)) = old.next_if(|(at, _)| block.as_ref().is_none_or(|block| *at < block.at)) {
            copy.punch(at..status.size.min(at + block_bytes))?;
            has_punched = true;
        }
        let Some(block) = block else { break };
        copy.connection.pace(0)?;
        let (digest, former) = (block.digest(), old.next_if(|(at, _)| *at == block.at));
        if former != Some((block.at, digest)) {
            has_punched |= copy.write(&block, former.is_some())?;
        }
        hashes.push((block.at, digest));
    }
    // Punching holes and truncating release preallocated space.
    let is_intact = !has_punched && before.size == status.size;
    for range in preallocated.iter().filter(|range| !(is_intact && before.preallocated.contains(range))) {
        copy.change(Change::Allocate { at: range.start, length: range.end - range.start })?;
    }
    let hashes = replace(before.hashes, &windows, &hashes);
    let summary = Summary { size: status.size, hashes, metadata: Some(metadata.digest()), preallocated };
    if copy.open.is_none() || (before.size, before.metadata) != (summary.size, summary.metadata) {
        copy.change(Change::Close(metadata))?;
        round.files += 1;
    }
    Ok(summary)
}

/// The positions of the hashes of the blocks in `window`.
fn positions(hashes: &Hashes, window: &Range<u64>) -> Range<usize> {
    hashes.partition_point(|(at, _)| *at < window.start)..hashes.partition_point(|(at, _)| *at < window.end)
}

/// Replaces the hashes within `windows` with `new`. The others move only if holes have appeared or were filled.
fn replace(mut hashes: Hashes, windows: &[Range<u64>], new: &Hashes) -> Hashes {
    let (mut added, mut removed) = (Vec::new(), Vec::new());
    for window in windows {
        let (old, new) = (positions(&hashes, window), &new[positions(new, window)]);
        if old.len() == new.len() || old.end == hashes.len() {
            hashes.splice(old, new.iter().copied());
        } else {
            removed.push(window);
            added.extend_from_slice(new);
        }
    }
    if !removed.is_empty() {
        let mut removed = removed.into_iter().peekable();
        hashes.retain(|(at, _)| {
            while removed.next_if(|window| window.end <= *at).is_some() {}
            removed.peek().is_none_or(|window| *at < window.start)
        });
        hashes.append(&mut added);
        hashes.sort_by_key(|(at, _)| *at);
    }
    hashes
}

/// The ranges that fallocate(2) has reserved. `data_bytes` of the file aren't holes.
pub(super) fn preallocated(file: &File, status: &Status, data_bytes: u64) -> io::Result<Vec<Range<u64>>> {
    if status.allocated < data_bytes + PAGE_BYTES {
        return Ok(Vec::new());
    }
    // tmpfs reports no extents, and reports preallocated pages as holes. Only a fully preallocated file can be
    // detected.
    if status.allocated >= status.size && rustix::fs::fstatfs(file)?.f_type == TMPFS {
        return Ok(std::iter::once(0..status.allocated).collect());
    }
    sys::fs::extents::preallocated(file.as_fd())
}

/// The target's file, which is opened at the first change.
struct Copy<'a> {
    connection: &'a mut Connection,
    open: Option<Change>,
}

impl Copy<'_> {
    fn connection(&mut self) -> Result<&mut Connection> {
        if let Some(open) = self.open.take() {
            self.connection.change(open)?;
        }
        Ok(self.connection)
    }

    fn change(&mut self, change: Change) -> Result<()> {
        self.connection()?.change(change)
    }

    fn punch(&mut self, range: Range<u64>) -> Result<()> {
        // A partially punched page stays allocated, so round up. Only the file's last range can end within a page.
        self.change(Change::Punch { at: range.start, length: range.end.next_multiple_of(PAGE_BYTES) - range.start })
    }

    /// Releases space that is no longer preallocated on the source. Returns whether there was any.
    fn release(&mut self, ranges: &[Range<u64>], size: u64) -> Result<bool> {
        let end = size.next_multiple_of(PAGE_BYTES);
        let mut has_released = false;
        // The remainder of the last data page doesn't count as preallocated.
        for range in ranges.iter().filter(|range| range.start < size) {
            self.punch(range.start..range.end.min(end))?;
            has_released = true;
        }
        if ranges.last().is_some_and(|range| range.end > end) {
            self.change(Change::Truncate { size })?;
            has_released = true;
        }
        Ok(has_released)
    }

    /// Sends a block's data. Its holes are punched if the target `had_data` there; returns whether any was.
    fn write(&mut self, block: &Block<'_>, had_data: bool) -> Result<bool> {
        let end = block.at + block.data.len() as u64;
        let (mut at, mut has_punched) = (block.at, false);
        for part in block.parts().chain(std::iter::once(end..end)) {
            if had_data && at < part.start {
                self.punch(at..part.start)?;
                has_punched = true;
            }
            if !part.is_empty() {
                self.connection()?.write(part.start, block.slice(&part))?;
            }
            at = part.end;
        }
        Ok(has_punched)
    }
}
