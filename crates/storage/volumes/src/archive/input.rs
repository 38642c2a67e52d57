//! A tar stream, plain or compressed.

use std::io::{self, BufRead, BufReader, Read};

use tar_reader::{Compression, Entries, Entry};

use super::error::{ArchiveError, Result};

/// Enough to recognize any format.
const START_BYTES: u64 = 10;
const BUFFER_BYTES: usize = 256 << 10;

pub(super) struct Input<'a> {
    pub entries: Entries<Box<dyn BufRead + 'a>>,
    pub is_compressed: bool,
}

impl<'a> Input<'a> {
    /// Returns the stream with its first entry. It must have one: a tar(1) that finds none of its files still writes an
    /// end marker.
    pub fn open(input: &'a mut dyn BufRead) -> Result<(Input<'a>, Entry)> {
        let (empty, mut start) = (|| ArchiveError::Invalid("the archive is empty".into()), Vec::new());
        if Read::take(&mut *input, START_BYTES).read_to_end(&mut start).map_err(ArchiveError::of_input)? == 0 {
            return Err(empty());
        }
        if let Some((format, remedy)) = unsupported(&start) {
            return Err(ArchiveError::Invalid(format!(
                "the format {format} is not supported; pipe it through `{remedy}`"
            )));
        }
        let (compression, whole) = (Compression::detect(&start), io::Cursor::new(start).chain(input));
        let is_compressed = compression != Compression::None;
        let plain: Box<dyn BufRead + 'a> = if is_compressed {
            Box::new(BufReader::with_capacity(BUFFER_BYTES, compression.decoder(whole).map_err(ArchiveError::Stream)?))
        } else {
            Box::new(whole)
        };
        let mut input = Input { entries: Entries::new(plain), is_compressed };
        let first = input.next_entry()?.ok_or_else(empty)?;
        Ok((input, first))
    }

    /// `None` means that the whole stream has arrived, and that its checksums are right.
    pub fn next_entry(&mut self) -> Result<Option<Entry>> {
        self.entries.next_entry().map_err(ArchiveError::of_input)
    }
}

/// The name of another common format, and a command that converts it.
fn unsupported(start: &[u8]) -> Option<(&'static str, &'static str)> {
    match start {
        [b'B', b'Z', b'h', _, rest @ ..] if rest == b"1AY&SY" => Some(("bzip2", "bzip2 -dc")),
        [0x04, 0x22, 0x4d, 0x18, ..] => Some(("lz4", "lz4 -dc")),
        [b'P', b'K', 3, 4, ..] => Some(("zip", "bsdtar -cf - @-")),
        _ => None,
    }
}
