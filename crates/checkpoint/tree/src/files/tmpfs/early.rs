//! Pre-copy of unmapped tmpfs files.
//!
//! Timestamps can't show whether a file has changed since, because tmpfs doesn't update them for writes through a
//! mapping. The dump, which reads the files anyway, compares their contents instead.

use std::collections::{HashMap, HashSet};
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use checkpoint_model::job::TrackedProcess;
use checkpoint_model::sparse::{self, Pieces};
use checkpoint_sandbox::mounts::tmpfs::mounted::OwnTmpfs;
use checkpoint_sandbox::mounts::tmpfs::{Identity, has_gone, identity, walk};
use serde::{Deserialize, Serialize};
use sys::memory::vm;
use sys::{fd, libc};
use xxhash_rust::xxh3::Xxh3;

/// How much content goes into a message, unless a single file has more.
const MESSAGE_BYTES: usize = 1 << 20;

/// A pre-copied file.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct EarlyFile {
    pub device: (u32, u32),
    pub inode: u64,
    pub size: u64,
    pub content: Pieces,
}

/// A hash of the size and contents of each file that was pre-copied.
#[derive(Debug, Default)]
pub(crate) struct Sent(HashMap<Identity, u128>);

impl Sent {
    /// Whether the target has this file as it is now.
    pub fn has(&self, file: Identity, size: u64, content: &Pieces) -> bool {
        self.0.get(&file).is_some_and(|sent| *sent == hash(size, content))
    }

    /// Forgets files that were mapped at some point, because the target has overwritten its pre-copied version of
    /// those.
    pub fn forget(&mut self, files: &HashSet<Identity>) {
        self.0.retain(|file, _| !files.contains(file));
    }

    /// Sends the files of a running job, except the `skipped` ones, in messages for
    /// [`crate::Target::take_early_files`].
    pub fn send(
        &mut self,
        systems: &[OwnTmpfs],
        processes: &[TrackedProcess],
        mut skipped: HashSet<Identity>,
        send: &mut dyn FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        // Mapped files are transferred with the memory.
        for process in processes {
            let maps = vm::maps(process.pid).unwrap_or_default();
            skipped.extend(maps.iter().map(|mapping| (mapping.device, mapping.inode)));
        }
        let (mut files, mut bytes) = (Vec::new(), 0);
        let mut flush =
            |files: &mut Vec<EarlyFile>| send(&codec::to_vec(&std::mem::take(files)).map_err(io::Error::other)?);
        let mut add = |full: &Path, metadata: &Metadata| {
            if !metadata.is_file() || metadata.len() == 0 || !skipped.insert(identity(metadata)) {
                return Ok(());
            }
            let Some(content) = read_running(full, metadata)? else { return Ok(()) };
            let ((device, inode), size) = (identity(metadata), metadata.len());
            self.0.insert((device, inode), hash(size, &content));
            bytes += content.iter().map(|(_, piece)| piece.len()).sum::<usize>();
            files.push(EarlyFile { device, inode, size, content });
            if bytes >= MESSAGE_BYTES {
                bytes = 0;
                flush(&mut files)?;
            }
            Ok(())
        };
        for own in systems {
            // The job may replace a directory by a symbolic link while it is listed.
            walk(&own.top, Path::new(""), &mut |_, full, metadata| match metadata.dev() == own.device {
                true => add(full, metadata),
                false => Ok(()),
            })?;
        }
        if files.is_empty() { Ok(()) } else { flush(&mut files) }
    }
}

/// `None` if the job has removed, replaced or shortened the file meanwhile.
fn read_running(path: &Path, listed: &Metadata) -> io::Result<Option<Pieces>> {
    // Open with O_PATH first: the file may have been replaced by a FIFO, whose open would block.
    let named = match fd::open_at(None, path.as_os_str(), libc::O_PATH | libc::O_NOFOLLOW, 0) {
        Err(error) if has_gone(&error) => return Ok(None),
        other => File::from(other?),
    };
    if identity(&named.metadata()?) != identity(listed) {
        return Ok(None);
    }
    match sparse::read(&fd::reopen(named.as_fd(), libc::O_RDONLY)?.into(), listed.len()) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        other => other.map(Some),
    }
}

fn hash(size: u64, content: &Pieces) -> u128 {
    let mut hasher = Xxh3::new();
    hasher.update(&size.to_le_bytes());
    for (offset, piece) in content {
        hasher.update(&offset.to_le_bytes());
        hasher.update(&(piece.len() as u64).to_le_bytes());
        hasher.update(piece);
    }
    hasher.digest128()
}
