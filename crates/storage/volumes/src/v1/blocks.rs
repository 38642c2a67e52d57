//! Hashes files in blocks, so that only the blocks that differ are sent.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use rustix::fs::{FallocateFlags, SeekFrom};
use rustix::io::Errno;
use xxhash_rust::xxh3::xxh3_128;

/// Bytes in a block; the last of a file may be shorter.
pub const BLOCK: usize = 64 << 10;
/// The hash that represents a hole or an all-zero block.
pub const HOLE: u128 = 0;

/// Hashes a file's blocks. Calls `take` for each block whose hash differs from `known`, with `None` as the data of a
/// hole.
///
/// # Errors
/// As read(2), or those of `take`.
pub fn scan<E: From<io::Error>>(
    file: &File,
    known: &[u128],
    mut take: impl FnMut(u64, Option<&[u8]>) -> Result<(), E>,
) -> Result<Vec<u128>, E> {
    let mut hashes = Vec::new();
    let mut buffer = vec![0; BLOCK];
    let mut data_at = 0;
    loop {
        let at = (hashes.len() * BLOCK) as u64;
        if at >= data_at {
            data_at = next_data(file, at)?.unwrap_or(u64::MAX);
        }
        // A block that begins in a hole may end with data.
        let is_hole = data_at >= at + BLOCK as u64;
        let length = if is_hole { hole_length(file, at)? } else { read_full(file, &mut buffer, at)? };
        if length == 0 {
            return Ok(hashes);
        }
        let block = &buffer[..length];
        let is_empty = is_hole || block.iter().all(|byte| *byte == 0);
        let hash = if is_empty { HOLE } else { xxh3_128(block).max(1) };
        // The receiver has no data beyond `known`, which is equivalent to holes.
        if known.get(hashes.len()).copied().unwrap_or(HOLE) != hash {
            take(at, (!is_empty).then_some(block))?;
        }
        hashes.push(hash);
        if length < BLOCK {
            return Ok(hashes);
        }
    }
}

/// The offset of the next data; `None` if only a hole follows.
fn next_data(file: &File, at: u64) -> io::Result<Option<u64>> {
    match rustix::fs::seek(file, SeekFrom::Data(at)) {
        Ok(data) => Ok(Some(data)),
        Err(Errno::NXIO) => Ok(None),
        // Without SEEK_DATA support, treat everything as data.
        Err(Errno::INVAL | Errno::OPNOTSUPP) => Ok(Some(at)),
        Err(error) => Err(error.into()),
    }
}

fn hole_length(file: &File, at: u64) -> io::Result<usize> {
    Ok(usize::try_from(file.metadata()?.len().saturating_sub(at)).unwrap_or(BLOCK).min(BLOCK))
}

fn read_full(file: &File, buffer: &mut [u8], at: u64) -> io::Result<usize> {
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

/// Punches a hole over the block at `at`.
///
/// # Errors
/// As fallocate(2) and write(2).
pub fn punch(file: &File, at: u64) -> io::Result<()> {
    let length = hole_length(file, at)?;
    let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    match rustix::fs::fallocate(file, mode, at, length as u64) {
        Err(Errno::OPNOTSUPP) => file.write_all_at(&vec![0; length], at),
        punched => Ok(punched?),
    }
}
