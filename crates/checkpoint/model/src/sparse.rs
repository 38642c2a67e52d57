//! Reads and writes file contents, skipping holes.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};

use serde_bytes::ByteBuf;
use sys::memory::memfd;

/// How much is read at once.
const PIECE_BYTES: u64 = 1 << 20;

/// A file's data extents, each with its offset. Everything else is a hole.
pub type Pieces = Vec<(u64, ByteBuf)>;

/// A file with more data than this is pre-copied in rounds: see `large`.
pub const LARGE_BYTES: u64 = 4 << 20;

/// Whether this is a regular file with more than [`LARGE_BYTES`] of data.
pub fn is_large(file: &Metadata) -> bool {
    file.is_file() && file.blocks() * 512 > LARGE_BYTES
}

/// Reads the first `length` bytes of a file. This changes the file offset, so the open file must not be shared.
pub fn read(file: &File, length: u64) -> io::Result<Pieces> {
    let mut pieces = Vec::new();
    let mut at = 0;
    while let Some((start, end)) = memfd::next_data(file, at)?.filter(|(start, _)| *start < length) {
        let end = end.min(start + PIECE_BYTES).min(length);
        let mut piece = vec![0; usize::try_from(end - start).map_err(io::Error::other)?];
        file.read_exact_at(&mut piece, start)?;
        pieces.push((start, ByteBuf::from(piece)));
        at = end;
    }
    Ok(pieces)
}

/// Writes the extents into an empty file that already has its final length.
pub fn write(file: &File, pieces: &Pieces) -> io::Result<()> {
    pieces.iter().try_for_each(|(offset, piece)| file.write_all_at(piece, *offset))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holes_stay_holes() {
        let make = || {
            let file = memfd::create(c"test").unwrap();
            file.set_len((4 << 20) + 5).unwrap();
            file
        };
        let (one, other) = (make(), make());
        one.write_all_at(&vec![7; 5 << 18], 1 << 20).unwrap();
        one.write_all_at(b"end", (4 << 20) + 2).unwrap();
        let pieces = read(&one, (4 << 20) + 5).unwrap();
        let places: Vec<(u64, usize)> = pieces.iter().map(|(at, piece)| (*at, piece.len())).collect();
        assert_eq!(places, [(1 << 20, 1 << 20), (2 << 20, 1 << 18), (4 << 20, 5)]);
        write(&other, &pieces).unwrap();
        assert_eq!(read(&other, (4 << 20) + 5).unwrap(), pieces);
        assert_eq!(read(&one, 1 << 20).unwrap(), Pieces::new());
    }
}
