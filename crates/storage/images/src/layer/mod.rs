//! Turns a layer's blob into a directory in overlayfs format, and verifies it.
//!
//! Three threads work at once: the caller's receives, hashes and saves the blob, one decompresses and hashes it, and
//! one unpacks it. A layer is applied through an overlay mount of the layers below it, so the kernel creates whiteouts
//! and copies up the parents of new files and the targets of hard links.
//!
//! | module | contents |
//! | --- | --- |
//! | `pipe` | a bounded byte stream between threads |
//! | `paths` | path resolution that can't leave the root |
//! | `attributes` | owners, modes, times and extended attributes |
//! | `unpack` | the effect of each entry on the tree |

mod attributes;
mod paths;
mod pipe;
mod unpack;

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::num::NonZeroU64;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::mpsc::SyncSender;
use std::thread;

use rustix::fs::Advice;
use tar_reader::Compression;

use self::attributes::Attributes;
use self::pipe::Reader;
use crate::digest::{Digest, Hasher};
use crate::error::{Context, Error, Result};
use crate::limits::Limits;
use crate::overlay;
use crate::wire::{Blob, CHUNK_BYTES};

/// The name of the blob in a layer's directory.
pub(crate) const BLOB: &str = "blob";
/// The name of the unpacked tree in a layer's directory.
pub(crate) const TREE: &str = "tree";
const WORK: &str = "work";
const WRITEBACK_BYTES: u64 = 8 << 20;

/// A layer to create.
pub(crate) struct NewLayer<'a> {
    /// An empty directory, which the caller removes after an error.
    pub directory: &'a Path,
    /// The trees of the layers below, bottom first.
    pub parents: &'a [PathBuf],
    pub blob: &'a Blob,
    pub diff_id: &'a Digest,
    pub limits: Limits,
}

pub(crate) struct Sizes {
    pub blob_bytes: u64,
    pub unpacked_bytes: u64,
}

/// The digest and size of a stream.
struct Summary {
    digest: Digest,
    bytes: u64,
}

/// The outcome of the decompressing thread.
enum Decompressed {
    Complete(Summary),
    /// The blob is the archive.
    Verbatim,
    /// The unpacking thread has failed.
    Abandoned,
}

impl NewLayer<'_> {
    /// Creates [`BLOB`] and [`TREE`] from the chunks that `next` returns until `None`. It doesn't sync them.
    pub(crate) fn create(&self, next: &mut dyn FnMut() -> Result<Option<Vec<u8>>>) -> Result<Sizes> {
        self.check_size(self.blob.size.unwrap_or(0))?;
        let root = self.open_root()?;
        let (blob_writer, blob_reader) = pipe::new();
        let (archive_writer, archive_reader) = pipe::new();
        let (saved, decompressed, unpacked) = thread::scope(|scope| {
            let spawn = |name: &str| thread::Builder::new().name(name.into());
            let decompressor = spawn("image-decompress")
                .spawn_scoped(scope, || self.decompress(blob_reader, archive_writer))
                .context("can't start a thread")?;
            let unpacker = spawn("image-unpack")
                .spawn_scoped(scope, || unpack::apply(archive_reader, root.as_fd(), self.limits))
                .context("can't start a thread")?;
            let saved = self.save(next, blob_writer);
            let panicked = || Error::other("a thread panicked while unpacking");
            Ok::<_, Error>((
                saved,
                decompressor.join().map_err(|_| panicked())?,
                unpacker.join().map_err(|_| panicked())?,
            ))
        })?;
        drop(root);

        // A stage that fails truncates the input of the next one, so the earliest error is the cause.
        let saved = saved?;
        let decompressed = decompressed?;
        unpacked?;
        let (blob, archive) = match (&saved, &decompressed) {
            (Some(blob), Decompressed::Complete(archive)) => (blob, archive),
            (Some(blob), Decompressed::Verbatim) => (blob, blob),
            _ => return Err(Error::invalid("data follows the end of the compressed stream")),
        };
        if archive.digest != *self.diff_id {
            let (actual, expected) = (&archive.digest, self.diff_id);
            return Err(Error::invalid(format!(
                "wrong diff ID: the content has {actual}, and the config says {expected}"
            )));
        }
        if !self.parents.is_empty() {
            let work = self.directory.join(WORK);
            fs::remove_dir_all(&work).at(&work)?;
        }
        Ok(Sizes { blob_bytes: blob.bytes, unpacked_bytes: archive.bytes })
    }

    /// Creates the tree, and returns the root of the merged view.
    fn open_root(&self) -> Result<OwnedFd> {
        let tree = self.directory.join(TREE);
        fs::create_dir(&tree).at(&tree)?;
        let directory = OwnedFd::from(File::open(&tree).at(&tree)?);
        // An overlay's root has the attributes of the top layer's root.
        let attributes = match self.parents.last() {
            Some(parent) => Attributes::read(parent).at(parent)?,
            None => Attributes::of_new_root(),
        };
        attributes.apply_to_open(directory.as_fd(), true).at(&tree)?;
        if self.parents.is_empty() {
            return Ok(directory);
        }
        let work = self.directory.join(WORK);
        fs::create_dir(&work).at(&work)?;
        overlay::mount(self.parents, Some([&tree, &work]), self.directory)
            .context(format_args!("can't mount an overlay file system on {}", self.directory.display()))
    }

    /// Saves and verifies the blob, and passes it on. Returns `None` if the next stage has stopped reading.
    fn save(
        &self,
        next: &mut dyn FnMut() -> Result<Option<Vec<u8>>>,
        output: SyncSender<Vec<u8>>,
    ) -> Result<Option<Summary>> {
        let path = self.directory.join(BLOB);
        let mut file = File::create_new(&path).at(&path)?;
        let (mut hasher, mut bytes, mut written_back) = (Hasher::new(), 0, 0);
        while let Some(chunk) = next()? {
            bytes += chunk.len() as u64;
            self.check_size(bytes)?;
            if let Some(size) = self.blob.size.filter(|&size| bytes > size) {
                return Err(Error::invalid(format!(
                    "the blob is longer than the {size} bytes that the manifest states"
                )));
            }
            hasher.update(&chunk);
            file.write_all(&chunk).at(&path)?;
            if bytes - written_back >= WRITEBACK_BYTES {
                // This starts the writeback, which shortens the final sync.
                let _ =
                    rustix::fs::fadvise(&file, written_back, NonZeroU64::new(bytes - written_back), Advice::DontNeed);
                written_back = bytes;
            }
            if output.send(chunk).is_err() {
                return Ok(None);
            }
        }
        if let Some(size) = self.blob.size.filter(|&size| bytes < size) {
            return Err(Error::invalid(format!("the blob is truncated: it has {bytes} of {size} bytes")));
        }
        let digest = hasher.finish();
        if digest != self.blob.digest {
            return Err(Error::invalid(format!("wrong digest: the blob has {digest}, not {}", self.blob.digest)));
        }
        Ok(Some(Summary { digest, bytes }))
    }

    fn decompress(&self, mut input: Reader, output: SyncSender<Vec<u8>>) -> Result<Decompressed> {
        let corrupt =
            |error: io::Error| Error::invalid(format!("the compressed data is corrupt or truncated: {error}"));
        let mut magic = Vec::new();
        input.by_ref().take(Compression::MAGIC_BYTES).read_to_end(&mut magic).map_err(corrupt)?;
        let compression = Compression::detect(&magic);
        if compression == Compression::None {
            let passed = [magic].into_iter().chain(input.into_chunks()).try_for_each(|chunk| output.send(chunk));
            return Ok(if passed.is_ok() { Decompressed::Verbatim } else { Decompressed::Abandoned });
        }
        let mut decoder = compression.decoder(magic.as_slice().chain(input)).map_err(corrupt)?;
        let (mut hasher, mut bytes) = (Hasher::new(), 0);
        loop {
            let mut chunk = vec![0; CHUNK_BYTES];
            let length = pipe::fill(&mut decoder, &mut chunk).map_err(corrupt)?;
            if length == 0 {
                return Ok(Decompressed::Complete(Summary { digest: hasher.finish(), bytes }));
            }
            chunk.truncate(length);
            bytes += length as u64;
            self.check_size(bytes)?;
            hasher.update(&chunk);
            if output.send(chunk).is_err() {
                return Ok(Decompressed::Abandoned);
            }
        }
    }

    fn check_size(&self, bytes: u64) -> Result<()> {
        let limit = self.limits.layer_bytes;
        if bytes > limit {
            return Err(Error::invalid(format!("the layer is larger than the limit of {limit} bytes")));
        }
        Ok(())
    }
}
