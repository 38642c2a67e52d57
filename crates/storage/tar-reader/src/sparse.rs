//! The maps of sparse files: the PAX formats and the old GNU format (the GNU tar manual, "Storing Sparse Files").

use std::collections::VecDeque;
use std::io::{self, Read};
use std::ops::Range;

use crate::fields::{BLOCK_BYTES, invalid_data, invalid_number, number, read_block};

/// The number of extents in one file.
pub const EXTENTS_MAX: usize = 1 << 21;

/// The parts of a file that an archive has, in order.
pub(crate) type Extents = VecDeque<Range<u64>>;

/// Where an entry has its map.
pub(crate) enum Map {
    /// The old GNU format.
    Header,
    /// The PAX formats 0.0 and 0.1: offsets and lengths, separated by commas.
    Record { list: Vec<u8>, length: u64 },
    /// The PAX format 1.0.
    Content { length: u64 },
}

impl Map {
    /// Returns the extents and the length of a file that takes `stored` bytes in the archive.
    pub(crate) fn read(
        self,
        header: &[u8; BLOCK_BYTES],
        stored: u64,
        input: &mut dyn Read,
    ) -> io::Result<(Extents, u64)> {
        let (extents, map_bytes, length) = match self {
            Map::Header => read_gnu(header, input).map(|(extents, length)| (extents, 0, length))?,
            Map::Record { list, length } => (parse_list(&list)?, 0, length),
            Map::Content { length } => read_pax(input).map(|(extents, bytes)| (extents, bytes, length))?,
        };
        let data_bytes: u64 = extents.iter().map(|extent| extent.end - extent.start).sum();
        let is_consistent =
            stored.checked_sub(map_bytes) == Some(data_bytes) && extents.back().is_none_or(|last| last.end <= length);
        if is_consistent { Ok((extents, length)) } else { Err(invalid()) }
    }
}

fn parse_list(list: &[u8]) -> io::Result<Extents> {
    let text = str::from_utf8(list).map_err(|_| invalid())?;
    let mut numbers = text.split_terminator(',').map(|digits| digits.parse::<u64>().map_err(|_| invalid_number()));
    let mut extents = Extents::new();
    while let Some(offset) = numbers.next() {
        push(&mut extents, offset?, numbers.next().ok_or_else(invalid)??)?;
    }
    Ok(extents)
}

/// Reads the decimal lines at the start of an entry's content: a count, then offsets and lengths. Returns the extents
/// and the bytes read.
fn read_pax(input: &mut dyn Read) -> io::Result<(Extents, u64)> {
    let (mut block, mut read_bytes) = ([0; BLOCK_BYTES], 0_usize);
    let mut next = || {
        let mut digits = String::new();
        loop {
            if read_bytes.is_multiple_of(BLOCK_BYTES) {
                read_block(input, &mut block)?;
            }
            let byte = block[read_bytes % BLOCK_BYTES];
            read_bytes += 1;
            if byte == b'\n' || digits.len() > 20 {
                return digits.parse::<u64>().map_err(|_| invalid_number());
            }
            digits.push(byte.into());
        }
    };
    let mut extents = Extents::new();
    for _ in 0..next()? {
        push(&mut extents, next()?, next()?)?;
    }
    Ok((extents, read_bytes.next_multiple_of(BLOCK_BYTES) as u64))
}

/// Reads the map in a header and in the blocks that continue it. Returns the extents and the file's length.
fn read_gnu(header: &[u8; BLOCK_BYTES], input: &mut dyn Read) -> io::Result<(Extents, u64)> {
    let (mut extents, mut block, mut map) = (Extents::new(), *header, 386..482);
    loop {
        for pair in block[map.clone()].as_chunks::<24>().0.iter().take_while(|pair| pair[0] != 0) {
            push(&mut extents, number(&pair[..12])?, number(&pair[12..])?)?;
        }
        if block[map.end] == 0 {
            return Ok((extents, number(&header[483..495])?));
        }
        read_block(input, &mut block)?;
        map = 0..504;
    }
}

fn push(extents: &mut Extents, offset: u64, length: u64) -> io::Result<()> {
    let is_next = extents.len() < EXTENTS_MAX && extents.back().is_none_or(|last| last.end <= offset);
    extents.push_back(offset..offset.checked_add(length).filter(|_| is_next).ok_or_else(invalid)?);
    Ok(())
}

fn invalid() -> io::Error {
    invalid_data("invalid map of a sparse file")
}
