//! Writes the PAX format (POSIX pax(1)), with GNU tar's records for extended attributes and sparse files.
//!
//! Every entry has an extended header, for the nanoseconds of its mtime. The stream is written in pieces that end only
//! where the content of such a header or of a file is due.

use std::io::{self, Write};
use std::ops::Range;

use tar::{EntryType, Header};

use crate::files::status::{Status, Time};

const BLOCK_BYTES: usize = 512;
/// The size of the name fields in a header.
const NAME_BYTES: usize = 100;
/// The largest values of a header's octal fields.
const ID_MAX: u64 = 0o777_7777;
const SIZE_MAX: u64 = 0o777_7777_7777;
/// The stream is written in pieces of at least this size.
pub(super) const PIECE_BYTES: usize = 256 << 10;

/// An entry without its content.
pub(super) struct Member<'a> {
    pub name: &'a [u8],
    pub kind: EntryType,
    pub status: &'a Status,
    pub link: &'a [u8],
    pub device: u64,
    pub xattrs: Vec<(&'a [u8], &'a [u8])>,
    /// The parts of a regular file that aren't holes.
    pub extents: &'a [Range<u64>],
    pub comment: Option<Vec<u8>>,
}

pub(super) struct Writer<'a> {
    output: &'a mut dyn Write,
    pending: Vec<u8>,
    written: usize,
}

impl<'a> Writer<'a> {
    pub fn new(output: &'a mut dyn Write) -> Writer<'a> {
        Writer { output, pending: Vec::new(), written: 0 }
    }

    /// Begins an entry. The data of its extents must follow.
    pub fn begin(&mut self, member: &Member<'_>) -> io::Result<()> {
        let Member { name, kind, status, link, device, xattrs, extents, comment } = member;
        let (mut header, mut records) = (Header::new_ustar(), Vec::new());
        let data_bytes: u64 = extents.iter().map(|extent| extent.end - extent.start).sum();
        let mut map = Vec::new();
        if kind.is_file() && data_bytes < status.size {
            map = sparse_map(extents, status.size);
            record(&mut records, b"GNU.sparse.major", b"1");
            record(&mut records, b"GNU.sparse.minor", b"0");
            record(&mut records, b"GNU.sparse.name", name);
            record(&mut records, b"GNU.sparse.realsize", status.size.to_string().as_bytes());
            // A program that doesn't know the format must not take the map and the data for the file.
            set_name(&mut header.as_old_mut().name, &[b"GNUSparseFile.0/", *name].concat());
        } else if !set_name(&mut header.as_old_mut().name, name) {
            record(&mut records, b"path", name);
        }
        if !set_name(&mut header.as_old_mut().linkname, link) {
            record(&mut records, b"linkpath", link);
        }
        let (size, uid, gid) = (map.len() as u64 + data_bytes, status.uid.into(), status.gid.into());
        for (key, value, limit) in [("size", size, SIZE_MAX), ("uid", uid, ID_MAX), ("gid", gid, ID_MAX)] {
            if value > limit {
                record(&mut records, key.as_bytes(), value.to_string().as_bytes());
            }
        }
        record(&mut records, b"mtime", decimal(status.modified).as_bytes());
        xattrs.iter().for_each(|(name, value)| record(&mut records, &xattr_key(name), value));
        comment.iter().for_each(|comment| record(&mut records, b"comment", comment));
        header.set_uid(uid);
        header.set_gid(gid);
        header.set_mtime(u64::try_from(status.modified.0).unwrap_or(0).min(SIZE_MAX));
        header.set_device_major(rustix::fs::major(*device))?;
        header.set_device_minor(rustix::fs::minor(*device))?;

        let mut extended = Header::new_ustar();
        set_name(&mut extended.as_old_mut().name, b"PaxHeader");
        extended.set_uid(0);
        extended.set_gid(0);
        self.header(extended, EntryType::XHeader, 0o644, records.len() as u64);
        self.content(&records)?;
        self.header(header, *kind, status.mode, size);
        self.pending.extend_from_slice(&map);
        Ok(())
    }

    /// Appends content, which must not be empty.
    pub fn content(&mut self, data: &[u8]) -> io::Result<()> {
        if self.pending.len() >= PIECE_BYTES {
            self.output.write_all(&self.pending)?;
            self.written += self.pending.len();
            self.pending.clear();
        }
        self.pending.extend_from_slice(data);
        Ok(())
    }

    /// Writes the end-of-archive marker.
    pub fn finish(mut self) -> io::Result<()> {
        self.pad();
        self.pending.extend_from_slice(&[0; 2 * BLOCK_BYTES]);
        self.output.write_all(&self.pending)?;
        self.output.flush()
    }

    fn header(&mut self, mut header: Header, kind: EntryType, mode: u32, size: u64) {
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_size(size);
        header.set_cksum();
        self.pad();
        self.pending.extend_from_slice(header.as_bytes());
    }

    fn pad(&mut self) {
        let length = (self.written + self.pending.len()).wrapping_neg() % BLOCK_BYTES;
        self.pending.extend_from_slice(&[0; BLOCK_BYTES][..length]);
    }
}

/// Fills a field, and returns whether the whole name fits.
fn set_name(field: &mut [u8; NAME_BYTES], name: &[u8]) -> bool {
    let length = name.len().min(NAME_BYTES);
    field[..length].copy_from_slice(&name[..length]);
    length == name.len()
}

/// Appends `LENGTH KEY=VALUE\n`, whose length includes its own digits.
fn record(records: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    let (rest, digits) = (key.len() + value.len() + 3, |number: usize| number.ilog10() as usize + 1);
    let length = rest + digits(rest + digits(rest));
    records.extend_from_slice(&[length.to_string().as_bytes(), b" ", key, b"=", value, b"\n"].concat());
}

fn xattr_key(name: &[u8]) -> Vec<u8> {
    let quoted = name.iter().flat_map(|byte| match byte {
        b'%' => b"%25",
        b'=' => b"%3D",
        byte => std::slice::from_ref(byte),
    });
    b"SCHILY.xattr.".iter().chain(quoted).copied().collect()
}

fn decimal(time: Time) -> String {
    let (sign, ns) = (if time.0 < 0 { "-" } else { "" }, time.as_ns().unsigned_abs());
    format!("{sign}{}.{:09}", ns / 1_000_000_000, ns % 1_000_000_000)
}

/// The map of format 1.0. A hole at the end is marked by an empty extent.
fn sparse_map(extents: &[Range<u64>], size: u64) -> Vec<u8> {
    let end = extents.last().is_none_or(|last| last.end < size).then_some(size..size);
    let lines = extents.iter().chain(&end).map(|extent| format!("{}\n{}\n", extent.start, extent.end - extent.start));
    let count = format!("{}\n", extents.len() + usize::from(end.is_some()));
    let mut map = std::iter::once(count).chain(lines).collect::<String>().into_bytes();
    map.resize(map.len().next_multiple_of(BLOCK_BYTES), 0);
    map
}
