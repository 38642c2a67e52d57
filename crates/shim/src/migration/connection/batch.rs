//! Batches: many runs of pages in one frame, which the target writes with one system call.
//!
//! ```text
//! | process (4) | address (8) | length (4) | ... one entry per run ... | the runs' pages, plain or as one LZ4 block |
//! ```
//!
//! Numbers are big-endian.

use std::io;

use checkpoint::MemoryChunk;
use checkpoint_model::ranges::Span;
use handoff::frame::MAX_CHUNK;

const ENTRY_BYTES: usize = 16;
/// Compression is worth its CPU time if it saves at least this fraction.
const SAVING_MIN: usize = 8;
/// The most batches that are sent plain after one that didn't compress.
const SKIP_MAX: u32 = 16;

/// An encoded batch.
#[derive(Debug, Default)]
pub struct Batch {
    runs: usize,
    bytes: Vec<u8>,
}

impl Batch {
    /// Replaces the content with `chunks`, which have at most [`MAX_CHUNK`] bytes together.
    pub fn fill(&mut self, chunks: &[MemoryChunk<'_>]) {
        self.runs = chunks.len();
        self.bytes.clear();
        for chunk in chunks {
            self.bytes.extend_from_slice(&chunk.process.to_be_bytes());
            self.bytes.extend_from_slice(&chunk.address.to_be_bytes());
            self.bytes.extend_from_slice(&u32::try_from(chunk.data.len()).unwrap_or(u32::MAX).to_be_bytes());
        }
        chunks.iter().for_each(|chunk| self.bytes.extend_from_slice(chunk.data));
    }

    /// The number of runs.
    pub fn runs(&self) -> u64 {
        self.runs as u64
    }

    /// The table and the pages.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

/// Divides chunks into groups of at most [`MAX_CHUNK`] bytes.
pub fn groups<'a>(chunks: &[MemoryChunk<'a>]) -> Vec<Vec<MemoryChunk<'a>>> {
    let (mut groups, mut room) = (Vec::<Vec<MemoryChunk<'a>>>::new(), 0);
    for chunk in chunks {
        for (data, address) in chunk.data.chunks(MAX_CHUNK).zip((chunk.address..).step_by(MAX_CHUNK)) {
            let piece = MemoryChunk { process: chunk.process, address, data };
            match groups.last_mut() {
                Some(group) if data.len() <= room => group.push(piece),
                _ => {
                    groups.push(vec![piece]);
                    room = MAX_CHUNK;
                }
            }
            room -= data.len();
        }
    }
    groups
}

/// Compresses batches, and backs off while the memory is incompressible.
#[derive(Debug, Default)]
pub struct Compressor {
    output: Vec<u8>,
    /// The batches to skip now, and after the next failure.
    skip: u32,
    backoff: u32,
}

impl Compressor {
    /// The batch with its pages compressed, or `None` if that isn't worthwhile.
    pub fn compress(&mut self, batch: &Batch) -> Option<&[u8]> {
        if self.skip > 0 {
            self.skip -= 1;
            return None;
        }
        let (table, pages) = batch.bytes.split_at(batch.runs * ENTRY_BYTES);
        // `compress_into` would be compiled with this crate, and in a development build be slower than most links.
        let block = lz4_flex::block::compress(pages);
        if block.len() > pages.len() - pages.len() / SAVING_MIN {
            self.skip = self.backoff;
            self.backoff = (2 * self.backoff + 1).min(SKIP_MAX);
            return None;
        }
        self.backoff = 0;
        self.output.clear();
        self.output.extend_from_slice(table);
        self.output.extend_from_slice(&block);
        Some(&self.output)
    }
}

/// Appends the plain form of a compressed batch to `output`.
///
/// # Errors
/// [`io::ErrorKind::InvalidData`] if the batch is malformed.
pub fn decompress(runs: u64, data: &[u8], output: &mut Vec<u8>) -> io::Result<()> {
    let (table, block) = split(runs, data)?;
    let length: u64 = entries(table).map(|(_, _, length)| length as u64).sum();
    let length = usize::try_from(length).ok().filter(|length| *length <= MAX_CHUNK).ok_or_else(malformed)?;
    output.extend_from_slice(table);
    let start = output.len();
    output.resize(start + length, 0);
    match lz4_flex::block::decompress_into(block, &mut output[start..]) {
        Ok(written) if written == length => Ok(()),
        _ => Err(malformed()),
    }
}

/// The runs of a plain batch.
///
/// # Errors
/// [`io::ErrorKind::InvalidData`] if the batch is malformed.
pub fn chunks(runs: u64, data: &[u8]) -> io::Result<Vec<MemoryChunk<'_>>> {
    let (table, mut pages) = split(runs, data)?;
    let take = |(process, address, length)| {
        Ok(MemoryChunk { process, address, data: pages.split_off(..length).ok_or_else(malformed)? })
    };
    let chunks = entries(table).map(take).collect::<io::Result<_>>()?;
    if pages.is_empty() { Ok(chunks) } else { Err(malformed()) }
}

/// The smallest range that contains all chunks.
pub fn extent(chunks: &[MemoryChunk<'_>]) -> Option<Span> {
    let end = chunks.iter().map(|chunk| chunk.address.saturating_add(chunk.data.len() as u64)).max()?;
    Some(Span { start: chunks.iter().map(|chunk| chunk.address).min()?, end })
}

fn split(runs: u64, data: &[u8]) -> io::Result<(&[u8], &[u8])> {
    let table = usize::try_from(runs).ok().and_then(|runs| runs.checked_mul(ENTRY_BYTES));
    table.and_then(|table| data.split_at_checked(table)).ok_or_else(malformed)
}

fn entries(table: &[u8]) -> impl Iterator<Item = (u32, u64, usize)> {
    table.as_chunks::<ENTRY_BYTES>().0.iter().map(|&[p0, p1, p2, p3, address @ .., l0, l1, l2, l3]| {
        let length = u32::from_be_bytes([l0, l1, l2, l3]) as usize;
        (u32::from_be_bytes([p0, p1, p2, p3]), u64::from_be_bytes(address), length)
    })
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a batch of pages is malformed")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch_of(chunks: &[MemoryChunk<'_>]) -> Batch {
        let mut batch = Batch::default();
        batch.fill(chunks);
        batch
    }

    #[test]
    fn a_batch_decodes_as_its_chunks_and_a_damaged_one_is_an_error() {
        let (one, other) = ([1; 4096], [2; 8192]);
        let sent = [
            MemoryChunk { process: 2, address: 0x1000, data: &one },
            MemoryChunk { process: 3, address: 1 << 40, data: &other },
        ];
        let batch = batch_of(&sent);
        assert_eq!(chunks(2, batch.bytes()).unwrap(), sent);
        let compressed = Compressor::default().compress(&batch).unwrap().to_vec();
        let mut plain = Vec::new();
        decompress(2, &compressed, &mut plain).unwrap();
        assert_eq!(plain, batch.bytes());
        for runs in [0, 1, 3, u64::MAX] {
            assert!(chunks(runs, batch.bytes()).is_err());
            assert!(decompress(runs, &compressed, &mut Vec::new()).is_err());
        }
        assert!(chunks(2, &batch.bytes()[..5000]).is_err());
        assert!(decompress(1, &[0xff; 40], &mut Vec::new()).is_err(), "the length is bounded before allocating");
    }

    #[test]
    fn large_chunks_are_divided() {
        let data = vec![0; MAX_CHUNK + 4096];
        let chunk = |address, length: usize| MemoryChunk { process: 2, address, data: &data[..length] };
        let found = groups(&[chunk(0, data.len()), chunk(1 << 30, 4096)]);
        assert_eq!(found, [vec![chunk(0, MAX_CHUNK)], vec![chunk(MAX_CHUNK as u64, 4096), chunk(1 << 30, 4096)]]);
    }

    #[test]
    fn compression_resumes_after_incompressible_memory() {
        let mut noise = [0; 4096];
        fastrand::Rng::with_seed(1).fill(&mut noise);
        let [noise, plain] =
            [&noise[..], &[7; 4096]].map(|data| batch_of(&[MemoryChunk { process: 2, address: 0, data }]));
        let mut compressor = Compressor::default();
        assert!((0..100).all(|_| compressor.compress(&noise).is_none()));
        assert!((0..=SKIP_MAX).any(|_| compressor.compress(&plain).is_some()));
        assert!(compressor.compress(&plain).is_some());
    }
}
