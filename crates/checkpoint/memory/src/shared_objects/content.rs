//! Sends the pages of a shared object whose hashes differ from those of the target's copy.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use checkpoint_model::ranges::{Span, SpanSet};
use sys::memory::memfd;
use xxhash_rust::xxh3::xxh3_64;

use crate::PAGE;
use crate::sink::reader::is_zero;
use crate::sink::{MemoryChunk, MemorySink};

/// Bytes that are read and hashed together, and sent as one batch.
const PIECE_BYTES: u64 = 256 << 10;
/// Number of pieces that are buffered before their changed pages are sent.
const PIECES_MAX: usize = 64;
/// Pages in a block of hashes.
const BLOCK_PAGES: u64 = 512;

/// Stands for the hash of a page that is zero on both sides.
const ZERO: u64 = 0;
/// Stands for the hash of a page that is zero on the source, while the target has older content.
const STALE: u64 = 1;

/// The content of the target's copy of an object.
#[derive(Debug, Default)]
pub(super) struct Content {
    /// The hash of each page, by block of [`BLOCK_PAGES`] pages.
    hashes: BTreeMap<u64, Vec<u64>>,
}

/// An object on the source.
#[derive(Clone, Copy)]
pub(super) struct Original<'a> {
    pub file: &'a File,
    /// The size of the target's copy. The file may have grown since.
    pub size: u64,
    /// The value of [`MemoryChunk::process`].
    pub process: u32,
}

/// The result of reading some pages.
struct Piece<'a> {
    spans: &'a [Span],
    /// One hash per page.
    hashes: Vec<u64>,
    /// Empty if the target already has all of these pages.
    data: Vec<u8>,
}

impl Content {
    /// Records that the target has truncated its copy.
    pub fn truncate(&mut self, size: u64) {
        for (block, hashes) in self.hashes.range_mut(size / PAGE / BLOCK_PAGES..) {
            for (page, hash) in (block * BLOCK_PAGES..).zip(hashes) {
                if page * PAGE >= size {
                    *hash = ZERO;
                } else if (page + 1) * PAGE > size {
                    *hash = STALE.min(*hash);
                }
            }
        }
    }

    /// The pages that the target must discard, because they have become zero.
    pub fn discards(&self) -> SpanSet {
        let mut discards = SpanSet::new();
        for (block, hashes) in self.hashes.iter().filter(|(_, hashes)| hashes.contains(&STALE)) {
            for (page, _) in (block * BLOCK_PAGES..).zip(hashes).filter(|(_, hash)| **hash == STALE) {
                discards.push(Span { start: page * PAGE, end: (page + 1) * PAGE });
            }
        }
        discards
    }

    /// Compares all pages, and returns the number of bytes sent.
    pub fn compare_all(&mut self, original: Original<'_>, sink: &mut dyn MemorySink) -> io::Result<u64> {
        let data = data_within(original.file, Span { start: 0, end: original.size }, PAGE)?;
        for (block, hashes) in &mut self.hashes {
            let whole = Span { start: block * BLOCK_PAGES * PAGE, end: (block + 1) * BLOCK_PAGES * PAGE };
            for hole in SpanSet::from_iter([whole]).difference(&data).spans() {
                let index = |offset| ((offset - whole.start) / PAGE) as usize;
                hashes[index(hole.start)..index(hole.end)].iter_mut().for_each(|hash| *hash = STALE.min(*hash));
            }
        }
        self.compare(original, &data, sink)
    }

    /// Compares the pages at these offsets, and returns the number of bytes sent.
    pub fn compare(&mut self, original: Original<'_>, pages: &SpanSet, sink: &mut dyn MemorySink) -> io::Result<u64> {
        let pages = pages.within(Span { start: 0, end: original.size.next_multiple_of(PAGE) });
        let mut pieces = pages.pieces(PIECE_BYTES);
        let mut bytes = 0;
        loop {
            let some: Vec<SpanSet> = pieces.by_ref().take(PIECES_MAX).collect();
            if some.is_empty() {
                return Ok(bytes);
            }
            sink.check_deadline()?;
            for piece in self.read_pieces(original, &some)? {
                bytes += self.send(original.process, &piece, sink)?;
            }
        }
    }

    /// Reads and hashes these pages, on all CPUs if there are many.
    fn read_pieces<'a>(&self, original: Original<'_>, pieces: &'a [SpanSet]) -> io::Result<Vec<Piece<'a>>> {
        let read = |pieces: &'a [SpanSet]| -> io::Result<Vec<Piece<'a>>> {
            let mut buffer = Vec::new();
            pieces.iter().map(|pages| self.read(original, pages, &mut buffer)).collect()
        };
        if pieces.len() < PIECES_MAX / 4 {
            return read(pieces);
        }
        let share = pieces.len().div_ceil(std::thread::available_parallelism().map_or(1, usize::from));
        let (own, others) = pieces.split_at(share);
        std::thread::scope(|scope| {
            let readers: Vec<_> = others.chunks(share).map(|pieces| scope.spawn(move || read(pieces))).collect();
            let mut all = read(own)?;
            for reader in readers {
                all.extend(reader.join().map_err(|_| io::Error::other("a reader of shared memory panicked"))??);
            }
            Ok(all)
        })
    }

    fn read<'a>(&self, original: Original<'_>, pages: &'a SpanSet, buffer: &mut Vec<u8>) -> io::Result<Piece<'a>> {
        buffer.resize(pages.length() as usize, 0);
        let mut rest = buffer.as_mut_slice();
        for span in pages.spans() {
            let room;
            (room, rest) = rest.split_at_mut(span.length() as usize);
            let (within, beyond) = room.split_at_mut((span.end.min(original.size) - span.start) as usize);
            read_padded(original.file, within, span.start)?;
            beyond.fill(0);
        }
        let hash = |page: &[u8]| if is_zero(page) { ZERO } else { xxh3_64(page).max(STALE + 1) };
        let hashes: Vec<u64> = buffer.chunks(PAGE as usize).map(hash).collect();
        let is_same = page_numbers(pages.spans()).zip(&hashes).all(|(page, hash)| *hash == self.hash(page));
        let data = if is_same { Vec::new() } else { std::mem::take(buffer) };
        Ok(Piece { spans: pages.spans(), hashes, data })
    }

    fn send(&mut self, process: u32, piece: &Piece<'_>, sink: &mut dyn MemorySink) -> io::Result<u64> {
        if piece.data.is_empty() {
            return Ok(0);
        }
        let mut chunks: Vec<MemoryChunk<'_>> = Vec::new();
        let positions = (0..).step_by(PAGE as usize);
        for ((page, &hash), at) in page_numbers(piece.spans).zip(&piece.hashes).zip(positions) {
            let known = self.hash_mut(page);
            if hash == ZERO {
                *known = STALE.min(*known);
            } else if std::mem::replace(known, hash) != hash {
                let end = at + PAGE as usize;
                match chunks.last_mut() {
                    Some(last) if last.address + last.data.len() as u64 == page * PAGE => {
                        last.data = &piece.data[at - last.data.len()..end];
                    }
                    _ => chunks.push(MemoryChunk { process, address: page * PAGE, data: &piece.data[at..end] }),
                }
            }
        }
        if !chunks.is_empty() {
            sink.batch(&chunks)?;
        }
        Ok(chunks.iter().map(|chunk| chunk.data.len() as u64).sum())
    }

    fn hash(&self, page: u64) -> u64 {
        self.hashes.get(&(page / BLOCK_PAGES)).map_or(ZERO, |block| block[(page % BLOCK_PAGES) as usize])
    }

    fn hash_mut(&mut self, page: u64) -> &mut u64 {
        let block = self.hashes.entry(page / BLOCK_PAGES).or_insert_with(|| vec![ZERO; BLOCK_PAGES as usize]);
        &mut block[(page % BLOCK_PAGES) as usize]
    }
}

/// The blocks of `block_bytes` that have data within `span`, as opposed to holes.
pub(super) fn data_within(file: &File, span: Span, block_bytes: u64) -> io::Result<SpanSet> {
    let mut data = SpanSet::new();
    let mut at = span.start;
    while at < span.end
        && let Some((start, end)) = memfd::next_data(file, at)?
        && start < span.end
    {
        at = end.clamp(start + 1, span.end).next_multiple_of(block_bytes);
        data.push(Span { start: start - start % block_bytes, end: at });
    }
    Ok(data)
}

fn page_numbers(spans: &[Span]) -> impl Iterator<Item = u64> {
    spans.iter().flat_map(|span| span.start / PAGE..span.end / PAGE)
}

/// Reads at `offset`, padding with zeros beyond the end of the file, as a mapping does.
fn read_padded(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    let mut done = 0;
    while done < buffer.len() {
        match file.read_at(&mut buffer[done..], offset + done as u64) {
            Ok(0) => break,
            Ok(read) => done += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    buffer[done..].fill(0);
    Ok(())
}
