//! The sending side of a transfer.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Debug;
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use host::text::ShellWord;
use rustix::fs::{FileType, Stat};
use serde_bytes::ByteBuf;

use super::Error;
use super::blocks::{self, BLOCK};
use super::copies::{self, changed_ns};
use super::protocol::{self, Identity, Request, Response};
use crate::sharing::Probe;
use crate::tree::{DirHandle, Entry, Kind, join};

/// Entries in one message.
const BATCH: usize = 500;
/// Granularity of file timestamps. A file read this soon after a change may change again without a new ctime.
const CLOCK_STEP_NS: i128 = 20_000_000;
/// linux/magic.h. On tmpfs, a write through a mapping doesn't update the file's timestamps.
const TMPFS: i64 = 0x0102_1994;

/// Statistics of one round.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Shipped {
    /// Files, directories and other entries that were new or had changed.
    pub entries: u64,
    /// Bytes of content.
    pub bytes: u64,
}

/// A connection to the receiver.
trait Stream: Read + Write + Send + Debug {}

impl<S: Read + Write + Send + Debug> Stream for S {}

type Output = BufWriter<Box<dyn Stream>>;

/// Copies volumes to a receiver, in rounds.
#[derive(Debug)]
pub struct Sender {
    stream: Output,
    job: String,
    volumes: Vec<Volume>,
}

/// A directory tree, or a single file.
#[derive(Debug)]
struct Volume {
    folder: DirHandle,
    path: PathBuf,
    /// Its path in `folder`: empty, or the name of the single file.
    root: Vec<u8>,
    is_log: bool,
    is_shared: bool,
    /// Whether the receiver has a copy that was made for the job.
    is_copied: bool,
    seen: BTreeMap<Vec<u8>, Seen>,
    is_tmpfs: bool,
}

/// An entry as it was last sent.
#[derive(Debug, Clone)]
struct Seen {
    changed_ns: i128,
    inode: u64,
    scanned_ns: i128,
    /// The hashes of its blocks, if its content was read.
    hashes: Option<Vec<u128>>,
}

/// An entry to be sent.
struct Changed {
    entry: Entry,
    seen: Seen,
}

impl Sender {
    /// Creates a sender for the volumes at these absolute paths, which must not contain symbolic links. `logs` are
    /// copied only if the receiver has no such file, or has the job's older copy.
    ///
    /// # Errors
    /// [`Error::File`] when one of them is neither a directory nor a regular file.
    pub fn new(
        stream: impl Read + Write + Send + Debug + 'static,
        job: &str,
        paths: &[PathBuf],
        logs: &[PathBuf],
    ) -> Result<Self, Error> {
        let paths = paths.iter().map(|path| (path, false)).chain(logs.iter().map(|path| (path, true)));
        let open = |(path, is_log): (&PathBuf, bool)| Volume::open(path, is_log).map_err(Error::at(path));
        let volumes = paths.map(open).collect::<Result<_, _>>()?;
        Ok(Sender { stream: BufWriter::with_capacity(4 * BLOCK, Box::new(stream)), job: job.to_owned(), volumes })
    }

    /// Sends the changes since the previous round. After the last round, during which no process may write, both sides
    /// are equal.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn round(&mut self, is_last: bool) -> Result<Shipped, Error> {
        let mut shipped = Shipped::default();
        for volume in &mut self.volumes {
            let is_first = volume.seen.is_empty();
            if !volume.is_shared {
                volume.is_shared = open(&mut self.stream, &self.job, volume)?;
            }
            if !volume.is_shared {
                volume.round(&mut self.stream, is_first, is_last, &mut shipped)?;
            }
        }
        Ok(shipped)
    }

    /// Marks the local files as stale copies, after the job has migrated.
    pub fn leave(self) {
        for volume in self.volumes.iter().filter(|volume| volume.is_copied) {
            if let Err(error) = copies::leave(&volume.folder, &volume.root, &self.job) {
                tracing::warn!(path = %volume.path.display(), %error, "can't mark the migrated job's files as stale copies");
            }
        }
    }
}

/// Whether the receiver at the other end of `stream` shares this directory: it must find a new file with a random name.
pub fn is_shared(stream: &mut (impl Read + Write), directory: &Path) -> bool {
    let mut prove = || {
        let folder = DirHandle::open(directory)?;
        let probe = Probe::create(&folder, &[])?;
        // The receiver creates a missing `folder`, so the probe is named by its path from the root directory.
        let relative = directory.strip_prefix("/").unwrap_or(directory);
        let request = Request::Volume {
            folder: ByteBuf::from(*b"/"),
            file: Some(ByteBuf::from(join(relative.as_os_str().as_bytes(), &probe.path))),
            job: String::new(),
            is_log: false,
            identity: identity(&folder.status(&probe.path)?.ok_or(io::ErrorKind::NotFound)?),
        };
        protocol::send(stream, &request)?;
        stream.flush()?;
        protocol::receive::<Response>(stream)
    };
    matches!(prove(), Ok(Some(Response::Same)))
}

/// Selects the volume for the following requests. Returns whether the receiver shares it.
fn open(stream: &mut Output, job: &str, volume: &Volume) -> Result<bool, Error> {
    let status = volume.folder.status(&volume.root).map_err(Error::at(&volume.path))?;
    let status = status.ok_or_else(|| Error::at(&volume.path)(io::ErrorKind::NotFound.into()))?;
    let request = Request::Volume {
        folder: ByteBuf::from(volume.folder.shown(&[]).as_os_str().as_bytes()),
        file: (!volume.root.is_empty()).then(|| ByteBuf::from(volume.root.clone())),
        job: job.to_owned(),
        is_log: volume.is_log,
        identity: identity(&status),
    };
    match call(stream, &request)? {
        Response::Same => Ok(true),
        _ => Ok(false),
    }
}

/// The attributes by which a shared volume is recognized.
pub(crate) fn identity(status: &Stat) -> Identity {
    Identity { inode: status.st_ino, changed: (status.st_ctime, i64::try_from(status.st_ctime_nsec).unwrap_or(0)) }
}

fn send_request(stream: &mut Output, request: &Request) -> Result<(), Error> {
    protocol::send(stream, request).map_err(Error::Connection)
}

fn call(stream: &mut Output, request: &Request) -> Result<Response, Error> {
    send_request(stream, request)?;
    stream.flush().map_err(Error::Connection)?;
    let response = protocol::receive(stream.get_mut()).map_err(Error::Connection)?;
    match response.ok_or_else(|| Error::Connection(io::ErrorKind::UnexpectedEof.into()))? {
        Response::Refused(reason) | Response::Failed(reason) => Err(Error::Refused(reason)),
        response => Ok(response),
    }
}

impl Volume {
    fn open(path: &Path, is_log: bool) -> io::Result<Volume> {
        let is_directory = std::fs::symlink_metadata(path)?.is_dir();
        let (folder, root) = match (is_directory, path.parent(), path.file_name()) {
            (true, ..) => (path, Vec::new()),
            (false, Some(parent), Some(name)) => (parent, name.as_bytes().to_vec()),
            _ => return Err(io::ErrorKind::InvalidInput.into()),
        };
        let folder = DirHandle::open(folder)?;
        let is_tmpfs = rustix::fs::statfs(path)?.f_type == TMPFS;
        Ok(Volume {
            folder,
            path: path.to_owned(),
            root,
            is_log,
            is_shared: false,
            is_copied: false,
            seen: BTreeMap::new(),
            is_tmpfs,
        })
    }

    fn round(
        &mut self,
        stream: &mut Output,
        is_first: bool,
        is_last: bool,
        shipped: &mut Shipped,
    ) -> Result<(), Error> {
        let mut walk =
            Walk { changed: Vec::new(), present: BTreeSet::new(), links: HashMap::new(), device: None, is_last };
        walk.enter(self, &self.root.clone())?;
        let Walk { changed, present, .. } = walk;
        let gone: Vec<_> = self.seen.keys().filter(|path| !present.contains(*path)).cloned().collect();
        if !gone.is_empty() {
            gone.iter().for_each(|path| drop(self.seen.remove(path)));
            send_request(stream, &Request::Removed(gone.into_iter().map(ByteBuf::from).collect()))?;
        }
        shipped.entries += changed.len() as u64;
        let mut directories: BTreeMap<Vec<u8>, Entry> = BTreeMap::new();
        for batch in changed.chunks(BATCH) {
            let entries: Vec<_> = batch.iter().map(|changed| changed.entry.clone()).collect();
            let is_known: Vec<_> = batch.iter().map(|changed| changed.seen.hashes.is_some()).collect();
            let Response::Lacking(lacking) = call(stream, &Request::Entries { entries, is_known })? else {
                return Err(Error::Connection(io::ErrorKind::InvalidData.into()));
            };
            for (Changed { entry, seen }, lacking) in batch.iter().zip(lacking) {
                let mut seen = seen.clone();
                if matches!(entry.kind, Kind::File(_)) {
                    // If the receiver returned no hashes, it has what was sent earlier, or an identical file.
                    if let Some(known) = lacking.or_else(|| seen.hashes.take()) {
                        match self.send_file(stream, entry, &known, is_last, shipped) {
                            Ok(hashes) => seen.hashes = Some(hashes),
                            Err(Error::File { source, .. }) if source.kind() == io::ErrorKind::NotFound && !is_last => {
                            }
                            Err(error) => return Err(error),
                        }
                    }
                }
                // Changing an entry also changes its parent's mtime on the receiver.
                let parent = entry.path.iter().rposition(|byte| *byte == b'/').unwrap_or(0);
                for folder in [&entry.path[..parent], &entry.path[..]] {
                    if let Some(entry) = self.directory(folder).map_err(Error::at(self.folder.shown(folder)))? {
                        directories.insert(folder.to_vec(), entry);
                    }
                }
                self.seen.insert(entry.path.to_vec(), seen);
            }
        }
        if is_first {
            send_request(stream, &Request::Sweep)?;
        }
        // Children come before their parents.
        let directories: Vec<_> = directories.into_values().rev().collect();
        for batch in directories.chunks(BATCH) {
            send_request(stream, &Request::Directories(batch.to_vec()))?;
        }
        self.is_copied = call(stream, &Request::Finish)? != Response::Original;
        Ok(())
    }

    /// A directory of the volume; `None` for anything else.
    fn directory(&self, path: &[u8]) -> io::Result<Option<Entry>> {
        if !self.root.is_empty() {
            return Ok(None);
        }
        let status = self.folder.status(path)?;
        let is_directory = |status: &Stat| FileType::from_raw_mode(status.st_mode) == FileType::Directory;
        status.filter(is_directory).map(|status| self.folder.describe(path, &status)).transpose()
    }

    /// Sends the blocks whose hashes differ from `known`, and returns the hashes of all blocks.
    fn send_file(
        &self,
        stream: &mut Output,
        entry: &Entry,
        known: &[u128],
        is_last: bool,
        shipped: &mut Shipped,
    ) -> Result<Vec<u128>, Error> {
        let shown = self.folder.shown(&entry.path);
        let file = self.folder.file(&entry.path, false).map_err(Error::at(&shown))?;
        if !is_last {
            // Write-protect the pages, so that the next write through a mapping updates the timestamps.
            file.sync_data().map_err(Error::at(&shown))?;
        }
        send_request(stream, &Request::File(entry.clone()))?;
        let sent = blocks::scan(&file, known, |at, data| {
            let request = match data {
                Some(data) => {
                    shipped.bytes += data.len() as u64;
                    Request::Block { at, data: ByteBuf::from(data) }
                }
                None => Request::Hole { at },
            };
            protocol::send(stream, &request).map_err(Scan::Connection)
        });
        sent.map_err(|error| match error {
            Scan::File(source) => Error::File { path: shown, source },
            Scan::Connection(error) => Error::Connection(error),
        })
    }
}

/// Keeps errors of a file apart from those of the connection.
enum Scan {
    File(io::Error),
    Connection(io::Error),
}

impl From<io::Error> for Scan {
    fn from(error: io::Error) -> Scan {
        Scan::File(error)
    }
}

/// One scan of a volume.
struct Walk {
    changed: Vec<Changed>,
    present: BTreeSet<Vec<u8>>,
    /// The first path found for each inode with several hard links.
    links: HashMap<u64, Vec<u8>>,
    device: Option<u64>,
    is_last: bool,
}

impl Walk {
    fn enter(&mut self, volume: &Volume, path: &[u8]) -> Result<(), Error> {
        match self.visit(volume, path) {
            // A running job may remove files during the scan.
            Err(Error::File { source, .. }) if source.kind() == io::ErrorKind::NotFound && !self.is_last => Ok(()),
            visited => visited,
        }
    }

    fn visit(&mut self, volume: &Volume, path: &[u8]) -> Result<(), Error> {
        let shown = || volume.folder.shown(path);
        let scanned_ns = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as i128;
        let Some(status) = volume.folder.status(path).map_err(Error::at(shown()))? else {
            return Err(Error::at(shown())(io::ErrorKind::NotFound.into()));
        };
        if *self.device.get_or_insert(status.st_dev) != status.st_dev {
            let shown = shown();
            let shown = ShellWord(shown);
            return Err(Error::Refused(format!(
                "{shown} is a separate file system; add --volume {shown}, or unmount it"
            )));
        }
        let kind = FileType::from_raw_mode(status.st_mode);
        let link = (kind == FileType::RegularFile && status.st_nlink > 1)
            .then(|| self.links.entry(status.st_ino).or_insert_with(|| path.to_vec()).clone())
            .filter(|first| first != path);
        let before = volume.seen.get(path);
        let changed_ns = changed_ns(&status);
        let is_settled = before.is_some_and(|seen| {
            (seen.changed_ns, seen.inode) == (changed_ns, status.st_ino) && changed_ns + CLOCK_STEP_NS < seen.scanned_ns
        });
        let is_hidden = self.is_last && volume.is_tmpfs && kind == FileType::RegularFile;
        if !is_settled || is_hidden {
            let mut entry = volume.folder.describe(path, &status).map_err(Error::at(shown()))?;
            if let Some(first) = link {
                entry.kind = Kind::Link(ByteBuf::from(first));
            }
            let hashes = before.filter(|seen| seen.inode == status.st_ino).and_then(|seen| seen.hashes.clone());
            self.changed.push(Changed { entry, seen: Seen { changed_ns, inode: status.st_ino, scanned_ns, hashes } });
        }
        self.present.insert(path.to_vec());
        if kind == FileType::Directory {
            for name in volume.folder.names(path).map_err(Error::at(shown()))? {
                self.enter(volume, &join(path, &name))?;
            }
        }
        Ok(())
    }
}
