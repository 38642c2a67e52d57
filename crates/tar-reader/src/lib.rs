//! Reads the entries of a tar stream in the ustar, PAX and GNU formats.
//!
//! The tar crate's reader isn't used, because it buffers extension headers of any size and splits PAX records at
//! newlines, which binary attributes such as `security.capability` can contain.
//!
//! A faulty archive gives errors of the kind [`io::ErrorKind::InvalidData`]. Paths are returned unchecked.

mod fields;
mod sparse;

use std::io::{self, BufRead, Write};

use rustix::fs::{Dev, FileType, Timespec};
use tar::Header;

use fields::{
    BLOCK_BYTES, Extensions, fill, invalid_data, invalid_number, number, parse_records, parse_time, read_block,
    truncated,
};
pub use sparse::EXTENTS_MAX;
use sparse::Extents;

/// The total size of the PAX and GNU extension headers of one entry.
pub const EXTENSION_BYTES: u64 = 1 << 20;

const DISPLAYED_BYTES: usize = 300;
const CHECKSUM: std::ops::Range<usize> = 148..156;
const DEVICE_MAJOR: std::ops::Range<usize> = 329..337;
const DEVICE_MINOR: std::ops::Range<usize> = 337..345;

/// A file in an archive.
#[derive(Debug)]
#[non_exhaustive]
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
#[non_exhaustive]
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
            if !matches!(flag, b'x' | b'g' | b'L' | b'K') {
                return self.entry(&header, extensions).map(Some);
            }
            let size = number(&header.as_old().size)?;
            extension_bytes = extension_bytes.saturating_add(size);
            if extension_bytes > EXTENSION_BYTES {
                let limit = EXTENSION_BYTES;
                return Err(invalid_data(format!("an entry's extension headers exceed the limit of {limit} bytes")));
            }
            self.start_content(size);
            let mut data = Vec::new();
            self.copy_content(&mut data)?;
            let name = || data.split(|&byte| byte == 0).next().unwrap_or_default().to_vec();
            match flag {
                b'x' => parse_records(&data, &mut extensions).ok_or_else(|| invalid_data("invalid PAX header"))?,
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

    /// Reads the map of a sparse file that takes `stored` bytes in the archive, and returns the file's length.
    /// `length` is that of the PAX format.
    fn start_sparse(&mut self, header: &Header, stored: u64, length: Option<u64>) -> io::Result<u64> {
        let (extents, map_bytes, length) = match length {
            Some(length) => sparse::read_pax(&mut self.input).map(|(extents, bytes)| (extents, bytes, length))?,
            None => {
                sparse::read_gnu(header.as_bytes(), &mut self.input).map(|(extents, length)| (extents, 0, length))?
            }
        };
        let data_bytes = extents.iter().map(|extent| extent.end - extent.start).sum();
        if stored.checked_sub(map_bytes) != Some(data_bytes) || extents.back().is_some_and(|last| last.end > length) {
            return Err(sparse::invalid());
        }
        self.content = extents;
        Ok(length)
    }

    /// Consumes the input after the first block of the end-of-archive marker.
    fn finish(&mut self) -> io::Result<()> {
        if self.is_layer {
            return io::copy(&mut self.input, &mut io::sink()).map(drop);
        }
        let mut block = [0; BLOCK_BYTES];
        read_block(&mut self.input, &mut block)?;
        while block == [0; BLOCK_BYTES] {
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
                true => "wrong header checksum (a layer is a tar archive: plain, gzip or zstd)",
                false => "wrong header checksum: the input is damaged, compressed, or not a tar archive",
            }));
        }
        Ok(Some(header))
    }

    fn entry(&mut self, header: &Header, mut extensions: Extensions) -> io::Result<Entry> {
        let fields = header.as_old();
        let is_sparse = fields.linkflag == *b"S" || extensions.keys().any(|key| key.starts_with(b"GNU.sparse."));
        let mut take = |key: &str| extensions.remove(key.as_bytes()).filter(|value| !value.is_empty());
        let is_pax_sparse = take("GNU.sparse.major").is_some_and(|major| major == b"1");
        let path = take("GNU.sparse.name").or(take("path")).unwrap_or_else(|| header.path_bytes().into_owned());
        let target = take("linkpath").unwrap_or_else(|| header.link_name_bytes().unwrap_or_default().into_owned());
        let mut numeric = |key: &str, field: &[u8]| match take(key) {
            Some(text) => str::from_utf8(&text).ok().and_then(|text| text.parse().ok()).ok_or_else(invalid_number),
            None => number::<u64>(field),
        };
        let mut size = numeric("size", &fields.size)?;
        let sparse_size = Some(numeric("GNU.sparse.realsize", &[])?).filter(|_| is_pax_sparse);
        // chown(2) treats -1 as "unchanged".
        let id = |id: u64| u32::try_from(id).ok().filter(|&id| id != u32::MAX).ok_or_else(invalid_number);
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
            b'S' if !self.is_layer => Kind::File,
            0 | b'0' if is_pax_sparse && !self.is_layer => Kind::File,
            _ if is_sparse => return Err(unsupported("sparse file")),
            0 if path.ends_with(b"/") => Kind::Directory,
            0 | b'0' | b'7' => Kind::File,
            b'1' => Kind::HardLink(target),
            b'2' => Kind::Symlink(target),
            b'3' => Kind::Node(FileType::CharacterDevice, device()?),
            b'4' => Kind::Node(FileType::BlockDevice, device()?),
            b'5' => Kind::Directory,
            b'6' => Kind::Node(FileType::Fifo, 0),
            flag => return Err(unsupported(&format!("entry type {:?}", char::from(flag)))),
        };
        self.start_content(if matches!(kind, Kind::File) { size } else { 0 });
        if is_sparse {
            size = self.start_sparse(header, size, sparse_size)?;
        }
        let mut xattrs = Vec::new();
        extensions.retain(|key, value| {
            let Some(name) = key.strip_prefix(b"SCHILY.xattr.") else { return true };
            xattrs.push((if self.is_layer { name.to_vec() } else { unquote(name) }, std::mem::take(value)));
            false
        });
        let mode = number::<u32>(&fields.mode)? & 0o7777;
        Ok(Entry { path, kind, size, uid, gid, mode, mtime, xattrs, others: extensions })
    }
}

/// Undoes GNU tar's quoting of the name of an extended attribute.
fn unquote(mut name: &[u8]) -> Vec<u8> {
    let mut plain = Vec::new();
    loop {
        let (byte, rest) = match name {
            [b'%', b'2', b'5', rest @ ..] => (b'%', rest),
            [b'%', b'3', b'D', rest @ ..] => (b'=', rest),
            [byte, rest @ ..] => (*byte, rest),
            [] => return plain,
        };
        plain.push(byte);
        name = rest;
    }
}

/// A path of an archive for messages: short, and without control characters.
pub fn display(path: &[u8]) -> String {
    String::from_utf8_lossy(&path[..path.len().min(DISPLAYED_BYTES)]).escape_debug().to_string()
}
