//! Reads the entries of a tar stream in the ustar, PAX and GNU formats, and decompresses such streams.
//!
//! The tar crate's reader isn't used, because it buffers extension headers of any size and splits PAX records at
//! newlines, which binary attributes such as `security.capability` can contain.
//!
//! A faulty archive gives errors of the kind [`io::ErrorKind::InvalidData`]. Paths are returned unchecked.

mod compression;
mod fields;
mod sparse;
mod xattrs;

use std::io::{self, BufRead, Write};

use rustix::fs::{Dev, FileType, Timespec};
use tar::Header;

pub use compression::Compression;
use fields::{
    BLOCK_BYTES, Extensions, fill, invalid_data, invalid_number, number, parse_records, parse_time, read_block,
    truncated,
};
pub use sparse::EXTENTS_MAX;
use sparse::{Extents, Map};

/// The total size of the PAX and GNU extension headers of one entry.
pub const EXTENSION_BYTES: u64 = 1 << 20;

/// The zeros after the end-of-archive marker. Programs pad their output to a record of a few megabytes at most.
const TRAILER_BYTES_MAX: usize = 256 << 20;
const DISPLAYED_BYTES: usize = 300;
const CHECKSUM: std::ops::Range<usize> = 148..156;
const DEVICE_MAJOR: std::ops::Range<usize> = 329..337;
const DEVICE_MINOR: std::ops::Range<usize> = 337..345;

/// A file in an archive.
#[derive(Debug)]
pub struct Entry {
    /// Its path.
    pub path: Vec<u8>,
    /// Its type.
    pub kind: Kind,
    /// The length of a regular file, with its holes.
    pub size: u64,
    /// Its owner.
    pub uid: u32,
    /// Its group.
    pub gid: u32,
    /// Its permissions, as chmod(2) sets them.
    pub mode: u32,
    /// Its modification time.
    pub mtime: Timespec,
    /// The names and values of its extended attributes.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// Whether it is a directory of an incremental archive (`tar -g`) that lacks some of its files.
    pub is_incomplete: bool,
    /// The size of its extension headers and content in the archive.
    pub stored_bytes: u64,
    others: Extensions,
}

impl Entry {
    /// The value of a PAX record that no field has.
    pub fn record(&self, key: &str) -> Option<&[u8]> {
        self.others.get(key.as_bytes()).map(Vec::as_slice)
    }
}

/// The type of an [`Entry`].
#[derive(Debug, PartialEq, Eq)]
pub enum Kind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A symbolic link with this target.
    Symlink(Vec<u8>),
    /// Another name of the entry with this path.
    HardLink(Vec<u8>),
    /// A device or a FIFO.
    Node(FileType, Dev),
}

/// The entries of a stream.
#[derive(Debug)]
pub struct Entries<R> {
    input: R,
    is_layer: bool,
    /// The unread parts of the current entry's content, and the bytes of padding after it.
    content: Extents,
    padding_bytes: usize,
}

impl<R: BufRead> Entries<R> {
    /// Reads an archive that must end with the end-of-archive marker, so that any truncation is an error.
    pub fn new(input: R) -> Entries<R> {
        Entries { input, is_layer: false, content: Extents::new(), padding_bytes: 0 }
    }

    /// Reads the layer of a container image. It accepts what Go's archive/tar accepts, since that defines which images
    /// work elsewhere: empty numeric fields, and archives without final padding. The exception is sparse files, which
    /// the OCI specification advises against.
    pub fn of_layer(input: R) -> Entries<R> {
        Entries { is_layer: true, ..Entries::new(input) }
    }

    /// The next entry. At the end of the archive, it consumes the rest of the input.
    ///
    /// # Errors
    /// Those of the input; if the archive is faulty.
    pub fn next_entry(&mut self) -> io::Result<Option<Entry>> {
        let mut extensions = Extensions::new();
        let mut extension_bytes = 0u64;
        while let Some(header) = self.next_header()? {
            let flag = header.as_old().linkflag[0];
            // `X` is Solaris's `x`, and `V` is the archive's label.
            if !(matches!(flag, b'x' | b'g' | b'L' | b'K') || matches!(flag, b'X' | b'V') && !self.is_layer) {
                return self.entry(&header, extensions, extension_bytes).map(Some);
            }
            let size: u64 = number(&header.as_old().size)?;
            // Empty headers count too, so that their number is bounded.
            extension_bytes = extension_bytes.saturating_add(size.max(BLOCK_BYTES as u64));
            if extension_bytes > EXTENSION_BYTES {
                let limit = EXTENSION_BYTES;
                return Err(invalid_data(format!("an entry's extension headers exceed the limit of {limit} bytes")));
            }
            self.start_content(size);
            let mut data = Vec::new();
            self.copy_content(&mut data)?;
            let name = || data.split(|&byte| byte == 0).next().unwrap_or_default().to_vec();
            match flag {
                b'x' | b'X' => {
                    parse_records(&data, &mut extensions).ok_or_else(|| invalid_data("invalid PAX header"))?
                }
                b'L' => drop(extensions.insert(b"path".into(), name())),
                b'K' => drop(extensions.insert(b"linkpath".into(), name())),
                _ => {}
            }
        }
        self.finish().map(|()| None)
    }

    /// Writes the content of the current entry to `output`, without its holes.
    ///
    /// # Errors
    /// As [`Entries::read_content`].
    pub fn copy_content(&mut self, output: &mut dyn Write) -> io::Result<()> {
        self.read_content(&mut |_, data| output.write_all(data))
    }

    /// Passes each piece of the current entry's content to `take`, with its offset in the file.
    ///
    /// # Errors
    /// Those of the input and of `take`; if the archive is truncated.
    pub fn read_content(&mut self, take: &mut dyn FnMut(u64, &[u8]) -> io::Result<()>) -> io::Result<()> {
        while let Some(extent) = self.content.front_mut() {
            if extent.is_empty() {
                self.content.pop_front();
                continue;
            }
            let available = self.input.fill_buf()?;
            let length = available.len().min((extent.end - extent.start).try_into().unwrap_or(usize::MAX));
            if length == 0 {
                return Err(truncated());
            }
            take(extent.start, &available[..length])?;
            self.input.consume(length);
            extent.start += length as u64;
        }
        Ok(())
    }

    fn start_content(&mut self, size: u64) {
        self.content = std::iter::once(0..size).collect();
        self.padding_bytes = (size.wrapping_neg() % BLOCK_BYTES as u64) as usize;
    }

    /// Reads the list of a directory's files, from its PAX record or else its content, and returns whether the archive
    /// lacks one (the GNU tar manual, "Dumpdir").
    fn lacks_files(&mut self, record: &[u8]) -> io::Result<bool> {
        let (mut previous, mut lacks) = (0, false);
        let mut examine = |_: u64, list: &[u8]| -> io::Result<()> {
            for &byte in list {
                lacks |= previous == 0 && byte == b'N';
                previous = byte;
            }
            Ok(())
        };
        examine(0, record)?;
        self.read_content(&mut examine)?;
        Ok(lacks)
    }

    /// Consumes the input after the first block of the end-of-archive marker.
    fn finish(&mut self) -> io::Result<()> {
        if self.is_layer {
            return io::copy(&mut self.input, &mut io::sink()).map(drop);
        }
        let mut block = [0; BLOCK_BYTES];
        read_block(&mut self.input, &mut block)?;
        for _ in 0..TRAILER_BYTES_MAX / BLOCK_BYTES {
            if block != [0; BLOCK_BYTES] {
                break;
            }
            if fill(&mut self.input, &mut block)? == 0 {
                return Ok(());
            }
        }
        Err(invalid_data("the archive is damaged: data follows its end marker"))
    }

    fn next_header(&mut self) -> io::Result<Option<Header>> {
        self.copy_content(&mut io::sink())?;
        let mut header = Header::new_old();
        let block = header.as_mut_bytes();
        fill(&mut self.input, &mut block[..std::mem::take(&mut self.padding_bytes)])?;
        match fill(&mut self.input, block)? {
            0 if self.is_layer => return Ok(None),
            length if length < block.len() => return Err(truncated()),
            _ if block.iter().all(|&byte| byte == 0) => return Ok(None),
            _ => {}
        }
        let stated = number::<i64>(&block[CHECKSUM]).ok();
        block[CHECKSUM].fill(b' ');
        let unsigned = block.iter().map(|&byte| i64::from(byte)).sum();
        if stated != Some(unsigned) && stated != Some(block.iter().map(|byte| i64::from(byte.cast_signed())).sum()) {
            return Err(invalid_data(match self.is_layer {
                true => "wrong header checksum (a layer is a tar archive: plain, gzip, zstd or xz)",
                false => "wrong header checksum: the input is damaged, or not a tar archive",
            }));
        }
        Ok(Some(header))
    }

    fn entry(&mut self, header: &Header, mut extensions: Extensions, extension_bytes: u64) -> io::Result<Entry> {
        let fields = header.as_old();
        let is_sparse = fields.linkflag == *b"S" || extensions.keys().any(|key| key.starts_with(b"GNU.sparse."));
        let mut take = |key: &str| extensions.remove(key.as_bytes()).filter(|value| !value.is_empty());
        let (major, list, files) = (take("GNU.sparse.major"), take("GNU.sparse.map"), take("GNU.dumpdir"));
        let path = take("GNU.sparse.name").or(take("path")).unwrap_or_else(|| header.path_bytes().into_owned());
        let target = take("linkpath").unwrap_or_else(|| header.link_name_bytes().unwrap_or_default().into_owned());
        let mut numeric = |key: &str, field: &[u8]| match take(key) {
            Some(text) => str::from_utf8(&text).ok().and_then(|text| text.parse().ok()).ok_or_else(invalid_number),
            None => number::<u64>(field),
        };
        let mut size = numeric("size", &fields.size)?;
        let map = match (fields.linkflag[0], major.as_deref(), list) {
            _ if self.is_layer => None,
            (b'S', ..) => Some(Map::Header),
            (0 | b'0', Some(b"1"), _) => Some(Map::Content { length: numeric("GNU.sparse.realsize", &[])? }),
            (0 | b'0', None | Some(b"0"), Some(list)) => {
                Some(Map::Record { list, length: numeric("GNU.sparse.size", &[])? })
            }
            _ => None,
        };
        // chown(2) treats -1 as "unchanged", so tar(1) leaves such a file to root.
        let id = |id: u64| match u32::try_from(id) {
            Ok(u32::MAX) if !self.is_layer => Ok(0),
            Ok(u32::MAX) | Err(_) => Err(invalid_number()),
            Ok(id) => Ok(id),
        };
        let (uid, gid) = (id(numeric("uid", &fields.uid)?)?, id(numeric("gid", &fields.gid)?)?);
        let mtime = match take("mtime") {
            Some(text) => parse_time(&text).ok_or_else(invalid_number)?,
            None => Timespec { tv_sec: number(&fields.mtime)?, tv_nsec: 0 },
        };
        let device = || -> io::Result<Dev> {
            let block = header.as_bytes();
            Ok(rustix::fs::makedev(number(&block[DEVICE_MAJOR])?, number(&block[DEVICE_MINOR])?))
        };
        let unsupported = |what: &str| invalid_data(format!("{}: unsupported {what}", display(&path)));
        let kind = match fields.linkflag[0] {
            _ if map.is_some() => Kind::File,
            _ if is_sparse => return Err(unsupported("sparse file")),
            0 if path.ends_with(b"/") => Kind::Directory,
            b'0' if path.ends_with(b"/") && size == 0 && !self.is_layer => Kind::Directory,
            b'D' if !self.is_layer => Kind::Directory,
            0 | b'0' | b'7' => Kind::File,
            b'1' => Kind::HardLink(target),
            b'2' => Kind::Symlink(target),
            b'3' => Kind::Node(FileType::CharacterDevice, device()?),
            b'4' => Kind::Node(FileType::BlockDevice, device()?),
            b'5' => Kind::Directory,
            b'6' => Kind::Node(FileType::Fifo, 0),
            flag => return Err(unsupported(&format!("entry type {:?}", char::from(flag)))),
        };
        let content_bytes = if kind == Kind::File || fields.linkflag == *b"D" { size } else { 0 };
        self.start_content(content_bytes);
        if let Some(map) = map {
            (self.content, size) = map.read(header.as_bytes(), content_bytes, &mut self.input)?;
        }
        let is_incomplete = kind == Kind::Directory && self.lacks_files(&files.unwrap_or_default())?;
        let stored_bytes = extension_bytes.saturating_add(content_bytes);
        let (xattrs, mode) = (xattrs::take(&mut extensions, self.is_layer)?, number::<u32>(&fields.mode)? & 0o7777);
        Ok(Entry { path, kind, size, uid, gid, mode, mtime, xattrs, is_incomplete, stored_bytes, others: extensions })
    }
}

/// A path of an archive for messages: short, and without control characters.
pub fn display(path: &[u8]) -> String {
    String::from_utf8_lossy(&path[..path.len().min(DISPLAYED_BYTES)]).escape_debug().to_string()
}
