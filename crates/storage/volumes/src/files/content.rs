//! Reads and hashes regular files in blocks, so that only the blocks that differ are sent.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use rustix::fs::SeekFrom;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{Xxh3, xxh3_64_with_seed, xxh3_128};

/// A 128-bit hash of content (XXH3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Digest(u64, u64);

impl std::fmt::Display for Digest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}{:016x}", self.0, self.1)
    }
}

impl Digest {
    pub(crate) fn of(bytes: &[u8]) -> Digest {
        Digest::from_bits(xxh3_128(bytes))
    }

    pub(crate) fn from_bits(bits: u128) -> Digest {
        Digest((bits >> 64) as u64, bits as u64)
    }

    /// Hashes a whole file. Holes count as zeros, but aren't read.
    pub fn of_file(file: &File) -> io::Result<Digest> {
        Digest::of_start(file, file.metadata()?.len())
    }

    /// The digest that a file would have if it ended at this size.
    pub(crate) fn of_start(file: &File, size: u64) -> io::Result<Digest> {
        let mut hasher = Xxh3::new();
        hasher.update(&size.to_le_bytes());
        let mut blocks = Blocks::new(if size <= BlockSize::MIN.bytes() { BlockSize::MIN } else { BlockSize::MAX });
        blocks.begin(file, size)?;
        while let Some(block) = blocks.next(file)? {
            if block.data.iter().any(|byte| *byte != 0) {
                hasher.update(&block.at.to_le_bytes());
                hasher.update(block.data);
            }
        }
        Ok(Digest::from_bits(hasher.digest128()))
    }
}

/// The unit in which a tree's files are compared, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BlockSize(u32);

impl BlockSize {
    const MIN: BlockSize = BlockSize(16 << 10);
    pub const MAX: BlockSize = BlockSize(1 << 20);
    /// Approximate limit on the blocks in a tree, which keeps their hashes to about 24 MB.
    const BLOCKS: u64 = 1 << 20;

    /// Chooses the block size for a tree that occupies this many bytes.
    pub fn for_tree(bytes: u64) -> BlockSize {
        let size = u32::try_from((bytes / Self::BLOCKS).next_power_of_two()).unwrap_or(u32::MAX);
        BlockSize(size.clamp(Self::MIN.0, Self::MAX.0))
    }

    /// The size in bytes, clamped because the value may come from a peer.
    pub fn bytes(self) -> u64 {
        self.0.clamp(Self::MIN.0, Self::MAX.0).into()
    }
}

/// The hashes of a file's blocks by their offsets, ascending. Blocks that lie in a hole have none.
pub(crate) type Hashes = Vec<(u64, Digest)>;

/// A block with data.
pub(crate) struct Block<'a> {
    /// Its offset in the file.
    pub at: u64,
    /// Its content, with zeros for holes. Only the file's last block is shorter than the block size.
    pub data: &'a [u8],
    /// The file's data extents, starting with the first that overlaps this block.
    extents: &'a [Range<u64>],
}

impl Block<'_> {
    /// The ranges of the file within this block that aren't holes.
    pub fn parts(&self) -> impl Iterator<Item = Range<u64>> {
        within(self.extents, self.at..self.at + self.data.len() as u64)
    }

    /// The data of one of its [parts](Block::parts).
    pub fn slice(&self, part: &Range<u64>) -> &[u8] {
        &self.data[(part.start - self.at) as usize..(part.end - self.at) as usize]
    }

    /// Hashes the block's data and layout, so that written zeros differ from holes.
    pub fn digest(&self) -> Digest {
        let bounds = self.parts().flat_map(|part| [part.start, part.end]);
        let layout = bounds.fold(0, |seed, bound| xxh3_64_with_seed(&bound.to_le_bytes(), seed));
        Digest::from_bits(xxh3_128(self.data) ^ u128::from(layout))
    }
}

/// Reads files block by block, skipping holes.
pub(crate) struct Blocks {
    buffer: Vec<u8>,
    extents: Vec<Range<u64>>,
    /// Index of the first extent that isn't read completely.
    extent: usize,
    at: u64,
    size: u64,
}

impl Blocks {
    pub fn new(size: BlockSize) -> Blocks {
        Blocks { buffer: vec![0; size.bytes() as usize], extents: Vec::new(), extent: 0, at: 0, size: 0 }
    }

    pub fn block_bytes(&self) -> u64 {
        self.buffer.len() as u64
    }

    /// The data extents of the current file.
    pub fn extents(&self) -> &[Range<u64>] {
        &self.extents
    }

    /// Starts reading the first `size` bytes of a file. Returns how many of them aren't in holes.
    ///
    /// Seeking takes the inode lock, so any buffered write in progress has completed when this returns.
    pub fn begin(&mut self, file: &File, size: u64) -> io::Result<u64> {
        self.begin_within(file, size, std::slice::from_ref(&(0..size)))
    }

    /// As [`Blocks::begin`], but only for `windows`: ascending, separate ranges of whole blocks within `size`.
    pub fn begin_within(&mut self, file: &File, size: u64, windows: &[Range<u64>]) -> io::Result<u64> {
        (self.extent, self.at, self.size) = (0, 0, size);
        self.extents.clear();
        let mut extent = 0..0;
        for window in windows {
            let mut at = window.start;
            while at < window.end {
                if extent.end <= at {
                    extent = next_extent(file, at)?;
                }
                // The extent is empty if a hole was punched between the two seeks.
                let part = extent.start.max(at)..extent.end.min(window.end);
                self.extents.extend((!part.is_empty()).then_some(part));
                at = extent.end.max(at + 1);
            }
        }
        Ok(self.extents.iter().map(|extent| extent.end - extent.start).sum())
    }

    /// The next block with data. The block is consistent with its extents even while the file is written or truncated.
    pub fn next(&mut self, file: &File) -> io::Result<Option<Block<'_>>> {
        self.extent += self.extents[self.extent..].iter().take_while(|extent| extent.end <= self.at).count();
        let extents = &self.extents[self.extent..];
        let Some(first) = extents.first() else { return Ok(None) };
        let block_size = self.buffer.len() as u64;
        let at = self.at.max(first.start / block_size * block_size);
        self.at = (at + block_size).min(self.size);
        let data = &mut self.buffer[..(self.at - at) as usize];
        let mut filled = 0;
        for part in within(extents, at..self.at) {
            let part = (part.start - at) as usize..(part.end - at) as usize;
            data[filled..part.start].fill(0);
            filled = part.start + read_fully(file, &mut data[part.clone()], at + part.start as u64)?;
        }
        data[filled..].fill(0);
        Ok(Some(Block { at, data, extents }))
    }
}

/// Waits for a buffered write or a truncation in progress, which holds the inode lock.
pub(crate) fn wait_for_writer(file: &File) {
    // The lock is taken before the offset is found to be beyond the end.
    let _ = rustix::fs::seek(file, SeekFrom::Data(i64::MAX.cast_unsigned()));
}

/// Waits for any write in progress, including a direct overwrite, which holds the inode lock only shared. Returns `false`
/// if an asynchronous one, which holds no lock, may be left.
#[must_use]
pub(crate) fn wait_for_all_writers(file: &File) -> bool {
    // The lock is taken exclusively before the attribute is found to be missing.
    let _ = rustix::fs::fremovexattr(file, c"trusted.migd.none");
    !sys::file_internals::aio::may_have_requests(std::os::fd::AsFd::as_fd(file))
}

/// The first range of data at or after `at`; an empty one at the largest offset if there is none.
fn next_extent(file: &File, at: u64) -> io::Result<Range<u64>> {
    let seek = |to| rustix::fs::seek(file, to);
    match seek(SeekFrom::Data(at)).and_then(|start| Ok(start..seek(SeekFrom::Hole(start))?)) {
        Err(Errno::NXIO) => Ok(u64::MAX..u64::MAX),
        // Without SEEK_DATA support, treat the rest of the file as data.
        Err(Errno::INVAL | Errno::OPNOTSUPP) => Ok(at..u64::MAX),
        extent => Ok(extent?),
    }
}

/// The parts of ascending `extents` that lie in `range`. The first extent must end after the range's start.
fn within(extents: &[Range<u64>], range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let Range { start, end } = range;
    extents
        .iter()
        .take_while(move |extent| extent.start < end)
        .map(move |extent| extent.start.max(start)..extent.end.min(end))
}

/// Subtracts `others` from `ranges`. Both must be sorted.
pub(crate) fn without(ranges: &[Range<u64>], others: &[Range<u64>]) -> Vec<Range<u64>> {
    let mut rest = Vec::new();
    for range in ranges {
        let mut at = range.start;
        let others = &others[others.partition_point(|other| other.end <= range.start)..];
        for other in within(others, range.clone()).chain(std::iter::once(range.end..range.end)) {
            rest.extend((at < other.start).then_some(at..other.start));
            at = other.end;
        }
    }
    rest
}

fn read_fully(file: &File, buffer: &mut [u8], at: u64) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match file.read_at(&mut buffer[filled..], at + filled as u64) {
            Ok(0) => break,
            Ok(count) => filled += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}
