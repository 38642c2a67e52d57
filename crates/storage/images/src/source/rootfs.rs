//! An unpacked tree as an image with one uncompressed layer.
//!
//! The archive depends only on the tree: entries are sorted, and have no access times, user names or inode numbers.
//! It is generated twice, for its digest and for the transfer, and so needs no temporary file.

use std::collections::HashMap;
use std::fs::{self, File, Metadata};
use std::io::Read;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, Mode, OFlags};
use serde_json::json;
use tar::{EntryType, Header};

use crate::config::Document;
use crate::digest::{Digest, Hasher};
use crate::error::{Context, Error, Result};
use crate::wire::{Blob, CHUNK_BYTES};
use crate::xattrs;

const DEFAULT_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const BLOCK_BYTES: usize = 512;

pub(super) struct Rootfs {
    root: PathBuf,
    digest: Digest,
    size: u64,
}

impl Rootfs {
    pub(super) fn open(root: &Path) -> Result<Rootfs> {
        let (digest, size) = archive(root, &mut |_| Ok(()))?;
        Ok(Rootfs { root: root.into(), digest, size })
    }

    pub(super) fn blob(&self) -> Blob {
        Blob { digest: self.digest.clone(), size: Some(self.size) }
    }

    pub(super) fn document(&self) -> Result<Document> {
        // The text is fixed here, because the order of keys in serde_json's maps depends on its features.
        let (path, digest) = (json!(DEFAULT_PATH), json!(self.digest));
        let rootfs = format!(r#"{{"type":"layers","diff_ids":[{digest}]}}"#);
        Document::parse(
            format!(r#"{{"architecture":"amd64","os":"linux","config":{{"Env":[{path}]}},"rootfs":{rootfs}}}"#).into(),
        )
    }

    pub(super) fn copy(&self, sink: &mut dyn FnMut(&[u8]) -> Result<()>) -> Result<()> {
        if archive(&self.root, sink)?.0 == self.digest { Ok(()) } else { Err(changed(&self.root)) }
    }
}

/// Passes the archive to `sink`, and returns its digest and size.
fn archive(root: &Path, sink: &mut dyn FnMut(&[u8]) -> Result<()>) -> Result<(Digest, u64)> {
    let mut writer = Writer { sink, buffer: Vec::new(), hasher: Hasher::new(), size: 0, links: HashMap::new() };
    let device = fs::metadata(root).at(root)?.dev();
    let mut pending = vec![PathBuf::from(".")];
    while let Some(name) = pending.pop() {
        let path = root.join(&name);
        if name.file_name().is_some_and(|name| name.as_bytes().starts_with(b".wh.")) {
            return Err(Error::invalid(format!(
                "{}: names that start with .wh. are reserved in images",
                path.display()
            )));
        }
        let metadata = fs::symlink_metadata(&path).at(&path)?;
        writer.append(&path, name.as_os_str().as_bytes(), &metadata)?;
        if metadata.is_dir() && metadata.dev() == device {
            let children = fs::read_dir(&path).at(&path)?.map(|child| Ok(name.join(child.at(&path)?.file_name())));
            let mut children = children.collect::<Result<Vec<_>>>()?;
            children.sort_by(|left, right| right.as_os_str().cmp(left.as_os_str()));
            pending.append(&mut children);
        }
    }
    writer.buffer.extend_from_slice(&[0; 2 * BLOCK_BYTES]);
    writer.flush()?;
    Ok((writer.hasher.finish(), writer.size))
}

struct Writer<'a> {
    sink: &'a mut dyn FnMut(&[u8]) -> Result<()>,
    buffer: Vec<u8>,
    hasher: Hasher,
    size: u64,
    /// The first name of each inode that has several.
    links: HashMap<(u64, u64), Vec<u8>>,
}

impl Writer<'_> {
    fn append(&mut self, path: &Path, name: &[u8], metadata: &Metadata) -> Result<()> {
        let (mut kind, mut target) = match FileType::from_raw_mode(metadata.mode()) {
            FileType::RegularFile => (EntryType::Regular, None),
            FileType::Directory => (EntryType::Directory, None),
            FileType::Symlink => (EntryType::Symlink, Some(fs::read_link(path).at(path)?.into_os_string().into_vec())),
            FileType::Fifo => (EntryType::Fifo, None),
            FileType::CharacterDevice => (EntryType::Char, None),
            FileType::BlockDevice => (EntryType::Block, None),
            FileType::Socket | FileType::Unknown => return Ok(()),
        };
        if !metadata.is_dir() && metadata.nlink() > 1 {
            let first = self.links.entry((metadata.dev(), metadata.ino())).or_insert_with(|| name.into());
            if first != name {
                (kind, target) = (EntryType::Link, Some(first.clone()));
            }
        }
        let size = if kind == EntryType::Regular { metadata.len() } else { 0 };

        let mut records = Vec::new();
        add_record(&mut records, b"path", name);
        add_record(&mut records, b"mtime", pax_time(metadata.mtime(), metadata.mtime_nsec()).as_bytes());
        if let Some(target) = target {
            add_record(&mut records, b"linkpath", &target);
        }
        for (name, value) in xattrs::read(path).at(path)? {
            add_record(&mut records, &[b"SCHILY.xattr.", &name[..]].concat(), &value);
        }
        self.append_header(Header::new_ustar(), EntryType::XHeader, records.len() as u64);
        self.buffer.extend_from_slice(&records);
        self.pad();

        let mut header = Header::new_ustar();
        header.set_mode(metadata.mode() & 0o7777);
        header.set_uid(metadata.uid().into());
        header.set_gid(metadata.gid().into());
        header.set_device_major(rustix::fs::major(metadata.rdev())).at(path)?;
        header.set_device_minor(rustix::fs::minor(metadata.rdev())).at(path)?;
        self.append_header(header, kind, size);
        if size > 0 {
            self.append_content(path, size)?;
        }
        if self.buffer.len() >= CHUNK_BYTES { self.flush() } else { Ok(()) }
    }

    fn append_header(&mut self, mut header: Header, kind: EntryType, size: u64) {
        header.set_entry_type(kind);
        header.set_size(size);
        header.set_cksum();
        self.buffer.extend_from_slice(header.as_bytes());
    }

    fn append_content(&mut self, path: &Path, mut size: u64) -> Result<()> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open(path, flags, Mode::empty()).at(path)?);
        while size > 0 {
            if self.buffer.len() >= CHUNK_BYTES {
                self.flush()?;
            }
            let room = (CHUNK_BYTES - self.buffer.len()) as u64;
            match (&file).take(size.min(room)).read_to_end(&mut self.buffer).at(path)? {
                0 => return Err(changed(path)),
                length => size -= length as u64,
            }
        }
        self.pad();
        Ok(())
    }

    /// Completes a block. The buffer starts at a block boundary, because chunks consist of whole blocks.
    fn pad(&mut self) {
        self.buffer.resize(self.buffer.len().next_multiple_of(BLOCK_BYTES), 0);
    }

    fn flush(&mut self) -> Result<()> {
        self.hasher.update(&self.buffer);
        self.size += self.buffer.len() as u64;
        (self.sink)(&self.buffer)?;
        self.buffer.clear();
        Ok(())
    }
}

/// Appends `LENGTH KEY=VALUE\n`, whose length counts its own digits.
fn add_record(records: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    let rest = key.len() + value.len() + 3;
    let digits = |number: usize| number.to_string().len();
    let length = rest + digits(rest + digits(rest));
    records.extend([length.to_string().as_bytes(), b" ", key, b"=", value, b"\n"].concat());
}

fn pax_time(seconds: i64, nanoseconds: i64) -> String {
    if seconds < 0 && nanoseconds > 0 {
        format!("-{}.{:09}", -(seconds + 1), 1_000_000_000 - nanoseconds)
    } else {
        format!("{seconds}.{nanoseconds:09}")
    }
}

fn changed(path: &Path) -> Error {
    Error::other(format!("{} changed while it was being read", path.display()))
}
