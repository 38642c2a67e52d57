//! Files of `/dev/shm` that nobody has mapped, sent while the job still runs.
//!
//! Their times don't tell whether they have changed since: tmpfs doesn't note what is written through a mapping. So the dump, which reads
//! them in any case, compares their content.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use sys::fds;
use sys::{Pid, vm};
use xxhash_rust::xxh3::Xxh3;

use super::{directory, identity, walk};
use crate::memory::TrackedProcess;
use crate::sparse::{self, Pieces};

/// Device and inode at the source.
pub(crate) type Identity = ((u32, u32), u64);

/// How much content goes into a message, unless a single file has more.
const MESSAGE_BYTES: usize = 1 << 20;

/// A file that the target can make before the freeze.
#[derive(Debug, Serialize, Deserialize)]
struct EarlyFile {
    device: (u32, u32),
    inode: u64,
    size: u64,
    content: Pieces,
}

/// What the target has: a hash of each file's size and content.
#[derive(Debug, Default)]
pub(crate) struct Sent(HashMap<Identity, u128>);

impl Sent {
    /// Whether the target has this file as it is now.
    pub fn has(&self, file: Identity, size: u64, content: &Pieces) -> bool {
        self.0.get(&file).is_some_and(|sent| *sent == hash(size, content))
    }

    /// Sends the files of a running job in messages for [`Arrived::take`], but for those that are `skipped`.
    pub fn send(
        &mut self,
        init: Pid,
        processes: &[TrackedProcess],
        mut skipped: HashSet<Identity>,
        send: &mut dyn FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        if super::device(init).is_none() {
            return Ok(());
        }
        // What is mapped travels with the memory.
        for process in processes {
            let maps = vm::maps(process.pid).unwrap_or_default();
            skipped.extend(maps.iter().map(|mapping| (mapping.device, mapping.inode)));
        }
        let (mut files, mut bytes) = (Vec::new(), 0);
        let mut give =
            |files: &mut Vec<EarlyFile>| send(&codec::to_vec(&std::mem::take(files)).map_err(io::Error::other)?);
        walk(&directory(init), Path::new(""), &mut |_, full, metadata| {
            if !metadata.is_file() || metadata.len() == 0 || !skipped.insert(identity(metadata)) {
                return Ok(());
            }
            let content = match File::open(full) {
                Ok(file) => sparse::read(&file, metadata.len())?,
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                Err(error) => return Err(error),
            };
            let ((device, inode), size) = (identity(metadata), metadata.len());
            self.0.insert((device, inode), hash(size, &content));
            bytes += content.iter().map(|(_, piece)| piece.len()).sum::<usize>();
            files.push(EarlyFile { device, inode, size, content });
            if bytes >= MESSAGE_BYTES {
                bytes = 0;
                give(&mut files)?;
            }
            Ok(())
        })?;
        if files.is_empty() { Ok(()) } else { give(&mut files) }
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

/// Files that have arrived before the freeze, under names of ours.
#[derive(Debug, Default)]
pub(crate) struct Arrived(HashMap<Identity, String>);

impl Arrived {
    /// Makes the files of a message.
    pub fn take(&mut self, init: Pid, message: &[u8]) -> io::Result<()> {
        let files: Vec<EarlyFile> = codec::from_slice(message).map_err(io::Error::other)?;
        for EarlyFile { device, inode, size, content } in files {
            let name = format!(".migd-early-{}", self.0.len());
            let file = File::options().write(true).create_new(true).open(directory(init).join(&name))?;
            fds::set_size(std::os::fd::AsFd::as_fd(&file), size)?;
            sparse::write(&file, &content)?;
            if self.0.insert((device, inode), name).is_some() {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "a file of /dev/shm was sent twice"));
            }
        }
        Ok(())
    }

    /// Each file, with its path below this directory.
    pub fn files(&self, top: &Path) -> impl Iterator<Item = (Identity, PathBuf)> {
        self.0.iter().map(|(file, name)| (*file, top.join(name)))
    }
}
