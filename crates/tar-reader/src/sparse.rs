//! The maps of sparse files: PAX format 1.0 and the old GNU format (the GNU tar manual, "Storing Sparse Files").

use std::collections::VecDeque;
use std::io::{self, Read};
use std::ops::Range;

use crate::fields::{BLOCK_BYTES, invalid_data, invalid_number, number, read_block};

/// The number of extents in one file.
pub const EXTENTS_MAX: usize = 1 << 21;

/// The parts of a file that an archive has, in order.
pub(crate) type Extents = VecDeque<Range<u64>>;

/// Reads the decimal lines at the start of an entry's content: a count, then offsets and lengths. Returns the extents
/// and the bytes read.
pub(crate) fn read_pax(input: &mut dyn Read) -> io::Result<(Extents, u64)> {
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
pub(crate) fn read_gnu(header: &[u8; BLOCK_BYTES], input: &mut dyn Read) -> io::Result<(Extents, u64)> {
    let (mut extents, mut block, mut map) = (Extents::new(), *header, 386..482);
    loop {
        for pair in block[map.clone()].chunks_exact(24).take_while(|pair| pair[0] != 0) {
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

pub(crate) fn invalid() -> io::Error {
    invalid_data("invalid map of a sparse file")
}
