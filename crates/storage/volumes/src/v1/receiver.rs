//! The receiving side of a transfer.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use host::text::ShellWord;
use rustix::io::Errno;

use super::Error;
use super::blocks;
use super::copies::{self, Ownership, modified_ns};
use super::protocol::{self, Identity, Request, Response};
use super::sender::identity;
use crate::tree::{DirHandle, Entry, Kind, join};

/// Serves a sender until it closes the connection. Its paths are resolved beneath `top`.
///
/// # Errors
/// [`Error::Connection`]. File errors are reported to the sender instead.
pub fn receive(mut stream: impl Read + Write, top: &Path) -> Result<(), Error> {
    serve(&mut stream, top)
}

trait Stream: Read + Write {}

impl<S: Read + Write> Stream for S {}

fn serve(stream: &mut dyn Stream, top: &Path) -> Result<(), Error> {
    let mut stream = BufReader::with_capacity(4 * blocks::BLOCK, stream);
    let mut receiver = Receiver {
        top: top.to_owned(),
        volumes: BTreeMap::new(),
        current: PathBuf::new(),
        file: None,
        response: Response::Ready,
        failure: None,
    };
    while let Some(request) = protocol::receive::<Request>(&mut stream).map_err(Error::Connection)? {
        let has_response = matches!(request, Request::Volume { .. } | Request::Entries { .. } | Request::Finish);
        // After a failure, requests are ignored and the next response reports the failure.
        if receiver.failure.is_none() {
            match receiver.handle(request) {
                Ok(response) => receiver.response = response,
                Err(Error::Refused(reason)) => receiver.failure = Some(Response::Refused(reason)),
                Err(error) => receiver.failure = Some(Response::Failed(format!("on the target node: {error}"))),
            }
        }
        if has_response {
            let response =
                receiver.failure.clone().unwrap_or(std::mem::replace(&mut receiver.response, Response::Ready));
            protocol::send(stream.get_mut(), &response).map_err(Error::Connection)?;
        }
    }
    Ok(())
}

struct Receiver {
    top: PathBuf,
    volumes: BTreeMap<PathBuf, Volume>,
    /// The path of the volume that requests are about.
    current: PathBuf,
    /// The file whose content arrives.
    file: Option<(File, Entry)>,
    response: Response,
    failure: Option<Response>,
}

struct Volume {
    folder: DirHandle,
    root: Vec<u8>,
    job: String,
    /// Whether the volume is the job's copy and may be changed. Otherwise it must already equal the sender's.
    is_own: bool,
    /// Whether the volume was found equal to the sender's. The first change after that marks it as a copy.
    is_compared: bool,
    /// The paths that the sender has announced.
    named: BTreeSet<Vec<u8>>,
}

impl Receiver {
    fn handle(&mut self, request: Request) -> Result<Response, Error> {
        match request {
            Request::Block { at, data } => self.write(Some(&data), at)?,
            Request::Hole { at } => self.write(None, at)?,
            request => {
                self.finish_file()?;
                return self.handle_other(request);
            }
        }
        Ok(Response::Ready)
    }

    fn handle_other(&mut self, request: Request) -> Result<Response, Error> {
        if let Request::Volume { folder, file, job, is_log, identity } = request {
            let folder = Path::new(OsStr::from_bytes(&folder));
            let folder = self.top.join(folder.strip_prefix("/").unwrap_or(folder));
            let root = file.map_or_else(Vec::new, |file| file.into_vec());
            self.current = folder.join(OsStr::from_bytes(&root));
            if !self.volumes.contains_key(&self.current) {
                let Some(volume) = Volume::open(&folder, root, job, is_log, &identity)? else {
                    return Ok(Response::Same);
                };
                self.volumes.insert(self.current.clone(), volume);
            }
            return Ok(Response::Ready);
        }
        let volume = self.volumes.get_mut(&self.current);
        let volume = volume.ok_or_else(|| Error::Connection(io::ErrorKind::InvalidData.into()))?;
        match request {
            Request::Entries { entries, is_known } => {
                if volume.is_compared && !entries.is_empty() {
                    volume.own()?;
                }
                let lacking = entries.iter().zip(is_known).map(|(entry, is_known)| volume.prepare(entry, is_known));
                return Ok(Response::Lacking(lacking.collect::<Result<_, _>>()?));
            }
            Request::File(entry) => {
                let file = volume.folder.file(&entry.path, volume.is_own).map_err(volume.at(&entry.path))?;
                if let (true, Kind::File(length)) = (volume.is_own, &entry.kind) {
                    file.set_len(*length).map_err(volume.at(&entry.path))?;
                }
                self.file = Some((file, entry));
            }
            Request::Removed(paths) => {
                volume.own()?;
                for path in paths {
                    volume.named.remove(&path[..]);
                    volume.folder.remove(&path).map_err(volume.at(&path))?;
                }
            }
            Request::Sweep => volume.sweep(&volume.root.clone())?,
            Request::Directories(entries) if volume.is_own => {
                for entry in entries {
                    volume.folder.apply_metadata(&entry).map_err(volume.at(&entry.path))?;
                }
            }
            Request::Finish => {
                volume.is_compared = true;
                if volume.is_own {
                    rustix::fs::syncfs(&volume.folder).map_err(|error| volume.at(&[])(error.into()))?;
                }
                return Ok(if volume.is_own { Response::Ready } else { Response::Original });
            }
            Request::Directories(_) | Request::Volume { .. } | Request::Block { .. } | Request::Hole { .. } => {}
        }
        Ok(Response::Ready)
    }

    fn write(&mut self, data: Option<&[u8]>, at: u64) -> Result<(), Error> {
        let volume = self.volumes.get(&self.current);
        let (Some(volume), Some((file, entry))) = (volume, &self.file) else {
            return Err(Error::Connection(io::ErrorKind::InvalidData.into()));
        };
        if !volume.is_own {
            return Err(volume.differs(&entry.path, "has different content"));
        }
        let written = match data {
            Some(data) => file.write_all_at(data, at),
            None => blocks::punch(file, at),
        };
        written.map_err(volume.at(&entry.path))
    }

    /// Closes the current file and sets its metadata.
    fn finish_file(&mut self) -> Result<(), Error> {
        match (self.file.take(), self.volumes.get(&self.current)) {
            (Some((_, entry)), Some(volume)) if volume.is_own => {
                volume.folder.apply_metadata(&entry).map_err(volume.at(&entry.path))
            }
            _ => Ok(()),
        }
    }
}

/// Opens a directory, creating it and its ancestors if they are missing.
fn open_or_create(path: &Path) -> io::Result<DirHandle> {
    match DirHandle::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Err(error) };
            open_or_create(parent)?.make(&Entry {
                path: name.as_bytes().to_vec().into(),
                kind: Kind::Directory,
                mode: 0o755,
                uid: 0,
                gid: 0,
                modified: (0, 0),
                attributes: Vec::new(),
            })?;
            DirHandle::open(path)
        }
        opened => opened,
    }
}

impl Volume {
    /// Returns `None` if nothing is to be copied: the volume is shared with the sender, or is an existing log file.
    fn open(path: &Path, root: Vec<u8>, job: String, is_log: bool, theirs: &Identity) -> Result<Option<Volume>, Error> {
        let folder = open_or_create(path).map_err(|error| match Errno::from_io_error(&error) {
            Some(Errno::LOOP | Errno::NOTDIR) => {
                let path = path.display();
                Error::Refused(format!("{path} is not a directory on the target node, or contains a symbolic link"))
            }
            _ => Error::at(path)(error),
        })?;
        let mut volume = Volume { folder, root, job, is_own: false, is_compared: false, named: BTreeSet::new() };
        let (folder, root) = (&volume.folder, &volume.root);
        let shown = folder.shown(root);
        let shown = shown.display();
        let status = folder.status(root).map_err(volume.at(root))?;
        if status.as_ref().is_some_and(|status| identity(status) == *theirs) {
            return Ok(None);
        }
        volume.is_own = match copies::ownership(folder, root, &volume.job).map_err(volume.at(root))? {
            Ownership::Own => true,
            Ownership::Left(left) => match copies::changed_since(folder, root, root, left).map_err(volume.at(root))? {
                None => true,
                Some(_) if is_log => return Ok(None),
                Some(changed) => {
                    return Err(volume.differs(&changed, "was modified after the job left"));
                }
            },
            Ownership::Other(_) | Ownership::Foreign if is_log && status.is_some() => return Ok(None),
            Ownership::Other(other) => {
                return Err(Error::Refused(format!("{shown} on the target node belongs to job {other}")));
            }
            Ownership::Foreign => match &status {
                None => true,
                Some(_) => root.is_empty() && folder.names(&[]).map_err(volume.at(root))?.is_empty(),
            },
        };
        if volume.is_own && status.is_some() {
            volume.mark()?;
        }
        Ok(Some(volume))
    }

    fn at(&self, path: &[u8]) -> impl FnOnce(io::Error) -> Error + use<> {
        Error::at(self.folder.shown(path))
    }

    fn differs(&self, path: &[u8], how: &str) -> Error {
        let (shown, root) = (self.folder.shown(path), self.folder.shown(&self.root));
        let (shown, root) = (shown.display(), ShellWord(root));
        Error::Refused(format!(
            "{shown} {how} on the target node, so the copy is not overwritten; to discard it, run on that node: mv {root} {root}.old"
        ))
    }

    fn mark(&self) -> Result<(), Error> {
        copies::take(&self.folder, &self.root, &self.job).map_err(|error| match Errno::from_io_error(&error) {
            Some(Errno::OPNOTSUPP) => {
                let shown = self.folder.shown(&self.root);
                Error::Refused(format!(
                    "{} can't be marked as a copy: its file system on the target node has no extended attributes",
                    shown.display()
                ))
            }
            _ => self.at(&self.root)(error),
        })
    }

    /// Marks the volume as the job's copy.
    fn own(&mut self) -> Result<(), Error> {
        if !self.is_own {
            self.mark()?;
            self.is_own = true;
        }
        Ok(())
    }

    /// Creates an entry. Returns its block hashes if the sender must send content.
    fn prepare(&mut self, entry: &Entry, is_known: bool) -> Result<Option<Vec<u128>>, Error> {
        let path = &entry.path;
        self.named.insert(path.to_vec());
        let before = self.folder.status(path).map_err(self.at(path))?;
        if !self.is_own {
            return self.compare(entry);
        }
        self.folder.make(entry).map_err(self.at(path))?;
        if before.is_none() && *path == self.root {
            self.mark()?;
        }
        let Kind::File(length) = entry.kind else {
            if entry.kind != Kind::Directory && !matches!(entry.kind, Kind::Link(_)) {
                self.folder.apply_metadata(entry).map_err(self.at(path))?;
            }
            return Ok(None);
        };
        let now = self.folder.status(path).map_err(self.at(path))?;
        let is_new = before.as_ref().map(|before| before.st_ino) != now.as_ref().map(|now| now.st_ino);
        let modified = i128::from(entry.modified.0) * 1_000_000_000 + i128::from(entry.modified.1);
        let is_same =
            |existing: &rustix::fs::Stat| existing.st_size == length as i64 && modified_ns(existing) == modified;
        if is_new {
            return Ok(Some(Vec::new()));
        }
        if is_known {
            return Ok(None);
        }
        if now.as_ref().is_some_and(is_same) {
            self.folder.apply_metadata(entry).map_err(self.at(path))?;
            return Ok(None);
        }
        self.hashes(path).map(Some)
    }

    fn hashes(&self, path: &[u8]) -> Result<Vec<u128>, Error> {
        let file = self.folder.file(path, false).map_err(self.at(path))?;
        blocks::scan::<io::Error>(&file, &[], |_, _| Ok(())).map_err(self.at(path))
    }

    /// Checks that an entry of a volume that isn't the job's copy equals the sender's.
    fn compare(&self, entry: &Entry) -> Result<Option<Vec<u128>>, Error> {
        let path = &entry.path;
        let Some(status) = self.folder.status(path).map_err(self.at(path))? else {
            return Err(self.differs(path, "is missing"));
        };
        let existing = self.folder.describe(path, &status).map_err(self.at(path))?;
        match (&entry.kind, &existing.kind) {
            (Kind::File(sent), Kind::File(existing)) if sent == existing => self.hashes(path).map(Some),
            (Kind::Link(_), Kind::File(_)) => Ok(None),
            (sent, existing) if sent == existing && !matches!(sent, Kind::File(_)) => Ok(None),
            _ => Err(self.differs(path, "differs")),
        }
    }

    /// Removes the entries that the sender hasn't announced.
    fn sweep(&self, path: &[u8]) -> Result<(), Error> {
        if !self.named.contains(path) {
            return match self.is_own {
                true => self.folder.remove(path).map_err(self.at(path)),
                false => Err(self.differs(path, "exists only")),
            };
        }
        let status = self.folder.status(path).map_err(self.at(path))?;
        let is_directory = |status: rustix::fs::Stat| {
            rustix::fs::FileType::from_raw_mode(status.st_mode) == rustix::fs::FileType::Directory
        };
        if status.is_some_and(is_directory) {
            for name in self.folder.names(path).map_err(self.at(path))? {
                self.sweep(&join(path, &name))?;
            }
        }
        Ok(())
    }
}
