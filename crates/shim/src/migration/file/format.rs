//! The format of a checkpoint file.
//!
//! ```text
//! 0       8         12            16       24            28           32
//! | magic | version | description | file   | CRC-32 of   | CRC-32 of  | frames ... | description |
//! |       |         | length      | length | description | the header |
//! ```
//!
//! Numbers are big-endian. The header is written last, so an unfinished file has none. The length field detects
//! truncation without reading the file. Each frame has its own checksum ([`handoff::frame`]).
//!
//! In version 3 the job's volumes follow, beyond the header's length:
//!
//! ```text
//! 0         8         12
//! | archive | CRC-32  | tar archive ... |
//! | length  |         |
//! ```
//!
//! | Version | Added |
//! | --- | --- |
//! | 2 | The description records the job's volumes |
//! | 3 | The archive. A file without one has version 2, because the version is the only sign of it |
//!
//! The frames are those of a migration to a [`Counterpart::File`](crate::migration::counterpart::Counterpart::File).

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use handoff::frame::HEADER_LEN as FRAME_HEADER;
use handoff::message::Message;
use handoff::{DecodeError, Header, encode, pages_prefix};
use serde::{Deserialize, Serialize};

use super::atomic_rename::AtomicRename;

const MAGIC: [u8; 8] = *b"migd job";
const VERSION: u32 = 2;
const VERSION_WITH_VOLUMES: u32 = 3;
const ARCHIVE_HEADER_BYTES: u64 = 12;
const HEADER_BYTES: u64 = 32;
/// Maximum size of the description, which holds little more than the job's command line.
const DESCRIPTION_MAX: u32 = 16 << 20;
/// Size of the read and write buffers.
const GATHER_BYTES: usize = 1 << 20;
/// A background sync starts after this many bytes, so that little is left to sync while the job is paused.
const SYNC_BYTES: u64 = 32 << 20;

/// The metadata that a checkpoint file stores in addition to the migration stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    /// The migd release that wrote the file.
    pub release: String,
    /// When the job was stopped, in milliseconds since the Unix epoch.
    pub stopped_ms: u64,
    /// An upper bound on how long the job ran after its clocks were read for the offer, in nanoseconds. A restore adds
    /// it to the clocks.
    pub ran_ns: u64,
    /// The protocol version of the stored frames; see [`handoff::message::Hello`].
    pub protocol: u16,
    /// The daemons' information about the job. It is opaque to the shim; only the command line reads it.
    #[serde(with = "serde_bytes")]
    pub about: Vec<u8>,
}

/// The reason why a checkpoint file is unusable.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The file can't be read.
    #[error(transparent)]
    Unreadable(#[from] io::Error),
    /// The path isn't a regular file.
    #[error("it is not a regular file")]
    Special,
    /// The file isn't a migd checkpoint.
    #[error("it is not a job checkpoint")]
    Foreign,
    /// A later release wrote the file, in this format version.
    #[error(
        "it has version {0} of the format, and this migd reads versions up to {VERSION_WITH_VOLUMES}: upgrade migd"
    )]
    Newer(u32),
    /// The file is shorter than its header says.
    #[error("it is incomplete: {found} of {expected} bytes are present; copy it again")]
    Truncated {
        /// The actual size in bytes.
        found: u64,
        /// The size according to the header.
        expected: u64,
    },
    /// The file is longer than its header says.
    #[error("it is damaged: {found} bytes instead of {expected}; copy it again")]
    TooLong {
        /// The actual size in bytes.
        found: u64,
        /// The size according to the header.
        expected: u64,
    },
    /// A checksum or the structure is invalid.
    #[error("it is damaged at byte {at} ({what}); copy it again")]
    Damaged {
        /// The file offset of the damage.
        at: u64,
        /// The damaged part, for the user.
        what: String,
    },
}

/// A checkpoint file that is being written. It is unnamed or has a temporary name.
#[derive(Debug)]
pub struct Writer {
    file: File,
    naming: AtomicRename,
    gathered: Vec<u8>,
    /// Bytes written to the file, excluding the buffer.
    written: u64,
    synced: u64,
    sync: Option<DiskSync>,
}

impl Writer {
    /// Starts a file that will be named `path`. An existing file is kept until the new one is complete.
    ///
    /// # Errors
    /// As open(2); [`io::ErrorKind::InvalidInput`] if `path` exists and isn't a regular file.
    pub fn create(path: &Path) -> io::Result<Writer> {
        let (naming, mut file) = AtomicRename::begin(path)?;
        file.write_all(&[0; HEADER_BYTES as usize])?;
        let sync = Some(DiskSync::start(&file)?);
        let gathered = Vec::with_capacity(2 * GATHER_BYTES);
        Ok(Writer { file, naming, gathered, written: HEADER_BYTES, synced: 0, sync })
    }

    /// Appends a message and computes its checksum, which an encrypted connection omits.
    ///
    /// # Errors
    /// As write(2), possibly for an earlier message.
    pub fn append(&mut self, message: &Message<'_>) -> io::Result<()> {
        if let Message::Pages { process, address, data } = message {
            self.gathered.extend_from_slice(&pages_prefix(*process, *address, data));
            self.gathered.extend_from_slice(data);
        } else {
            encode(message, &mut self.gathered);
        }
        if self.gathered.len() < GATHER_BYTES { Ok(()) } else { self.flush() }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.write_all(&self.gathered)?;
        self.written += self.gathered.len() as u64;
        self.gathered.clear();
        if self.written - self.synced >= SYNC_BYTES {
            self.synced = self.written;
            if let Some(sync) = &self.sync {
                sync.request();
            }
        }
        Ok(())
    }

    /// Writes the description and the header, and syncs the file. Calls `wait` about once a second meanwhile.
    ///
    /// # Errors
    /// As write(2) and fsync(2).
    pub fn complete(mut self, description: &Description, mut wait: impl FnMut()) -> io::Result<Complete> {
        let description = rmp_serde::to_vec_named(description).map_err(io::Error::other)?;
        self.gathered.extend_from_slice(&description);
        self.flush()?;
        let header = FileHeader {
            version: VERSION,
            description_bytes: u32::try_from(description.len()).map_err(io::Error::other)?,
            length: self.written,
            description_crc: crc32fast::hash(&description),
        };
        self.file.write_all_at(&header.encode(), 0)?;
        if let Some(sync) = self.sync.take() {
            sync.finish(&mut wait)?;
        }
        Ok(Complete { naming: self.naming, file: self.file, bytes: self.written })
    }
}

/// A complete, synced file that doesn't have its final name yet.
#[derive(Debug)]
pub struct Complete {
    /// Gives the file its final name.
    pub naming: AtomicRename,
    pub file: File,
    /// The file's size in bytes.
    pub bytes: u64,
}

/// Writes a checkpoint file with volumes: a copy of one without them, and the tar archive that is written to this.
#[derive(Debug)]
pub struct VolumeWriter {
    file: File,
    naming: AtomicRename,
    header: FileHeader,
    archive_bytes: u64,
    crc: crc32fast::Hasher,
}

impl VolumeWriter {
    /// Copies the checkpoint file `plain` to a file that [`AtomicRename::begin`] has created.
    ///
    /// # Errors
    /// See [`FileError`].
    pub fn new((naming, mut file): (AtomicRename, File), plain: &Path) -> Result<VolumeWriter, FileError> {
        let (plain, mut header) = (File::open(plain)?, [0; HEADER_BYTES as usize]);
        plain.read_exact_at(&mut header, 0)?;
        let header = FileHeader { version: VERSION_WITH_VOLUMES, ..FileHeader::decode(&header)? };
        io::copy(&mut plain.take(header.length), &mut file)?;
        file.seek(SeekFrom::Start(header.length + ARCHIVE_HEADER_BYTES))?;
        Ok(VolumeWriter { file, naming, header, archive_bytes: 0, crc: crc32fast::Hasher::new() })
    }

    /// Syncs the file and gives it its name. Returns its path and its size in bytes.
    ///
    /// # Errors
    /// As write(2), fsync(2) and rename(2).
    pub fn complete(mut self) -> io::Result<(std::path::PathBuf, u64)> {
        let archive_header = [&self.archive_bytes.to_be_bytes()[..], &self.crc.finalize().to_be_bytes()].concat();
        self.file.write_all_at(&archive_header, self.header.length)?;
        self.file.write_all_at(&self.header.encode(), 0)?;
        self.file.sync_all()?;
        self.naming.name(&self.file)?;
        let path = self.naming.path().to_owned();
        self.naming.keep()?;
        Ok((path, self.header.length + ARCHIVE_HEADER_BYTES + self.archive_bytes))
    }
}

impl Write for VolumeWriter {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let length = self.file.write(data)?;
        self.crc.update(&data[..length]);
        self.archive_bytes += length as u64;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The place and the checksum of a file's tar archive.
#[derive(Debug, Clone, Copy)]
struct Archive {
    at: u64,
    bytes: u64,
    crc: u32,
}

impl Archive {
    /// Reads its header at `at`, in a file of `found` bytes.
    fn locate(file: &File, at: u64, found: u64) -> Result<Archive, FileError> {
        let (mut bytes, mut crc, start) = ([0; 8], [0; 4], at.saturating_add(ARCHIVE_HEADER_BYTES));
        if found < start {
            return Err(FileError::Truncated { found, expected: start });
        }
        file.read_exact_at(&mut bytes, at)?;
        file.read_exact_at(&mut crc, at + 8)?;
        Ok(Archive { at: start, bytes: u64::from_be_bytes(bytes), crc: u32::from_be_bytes(crc) })
    }

    fn verify(self, file: &File) -> Result<(), FileError> {
        let (mut crc, mut buffer) = (crc32fast::Hasher::new(), vec![0; GATHER_BYTES]);
        for offset in (0..self.bytes).step_by(GATHER_BYTES) {
            let part = &mut buffer[..(self.bytes - offset).min(GATHER_BYTES as u64) as usize];
            file.read_exact_at(part, self.at + offset)?;
            crc.update(part);
        }
        match crc.finalize() == self.crc {
            true => Ok(()),
            false => Err(FileError::Damaged { at: self.at, what: "the job's volumes".into() }),
        }
    }
}

/// Syncs the file in a separate thread, because the migration times out unless its connection is read continuously.
#[derive(Debug)]
struct DiskSync {
    requests: SyncSender<()>,
    ended: Receiver<()>,
    thread: JoinHandle<io::Result<()>>,
}

impl DiskSync {
    fn start(file: &File) -> io::Result<DiskSync> {
        let file = file.try_clone()?;
        let (requests, requested) = sync_channel::<()>(1);
        let (end, ended) = sync_channel::<()>(1);
        let thread = std::thread::Builder::new().name("sync".into()).spawn(move || {
            let _end = end;
            while requested.recv().is_ok() {
                file.sync_data()?;
            }
            file.sync_all()
        })?;
        Ok(DiskSync { requests, ended, thread })
    }

    fn request(&self) {
        // If the queue is full, the queued request covers this one. If the thread has exited, `finish` returns its
        // error.
        let _ = self.requests.try_send(());
    }

    fn finish(self, wait: &mut dyn FnMut()) -> io::Result<()> {
        let DiskSync { requests, ended, thread } = self;
        drop(requests);
        while let Err(std::sync::mpsc::RecvTimeoutError::Timeout) =
            ended.recv_timeout(std::time::Duration::from_secs(1))
        {
            wait();
        }
        thread.join().unwrap_or_else(|_| Err(io::Error::other("the thread that syncs the file panicked")))
    }
}

#[derive(Debug)]
struct FileHeader {
    version: u32,
    description_bytes: u32,
    length: u64,
    description_crc: u32,
}

impl FileHeader {
    fn encode(&self) -> [u8; HEADER_BYTES as usize] {
        let mut out = [0; HEADER_BYTES as usize];
        out[..8].copy_from_slice(&MAGIC);
        out[8..12].copy_from_slice(&self.version.to_be_bytes());
        out[12..16].copy_from_slice(&self.description_bytes.to_be_bytes());
        out[16..24].copy_from_slice(&self.length.to_be_bytes());
        out[24..28].copy_from_slice(&self.description_crc.to_be_bytes());
        let crc = crc32fast::hash(&out[..28]);
        out[28..].copy_from_slice(&crc.to_be_bytes());
        out
    }

    fn decode(bytes: &[u8; HEADER_BYTES as usize]) -> Result<FileHeader, FileError> {
        let number = |at: usize| u32::from_be_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        if bytes[..8] != MAGIC {
            return Err(FileError::Foreign);
        }
        // Check the version before the checksum, which a later version may store elsewhere.
        let version = number(8);
        if version > VERSION_WITH_VOLUMES {
            return Err(FileError::Newer(version));
        }
        if version == 0 || crc32fast::hash(&bytes[..28]) != number(28) {
            return Err(FileError::Damaged { at: 0, what: "its header".into() });
        }
        let length = u64::from(number(16)) << 32 | u64::from(number(20));
        Ok(FileHeader { version, description_bytes: number(12), length, description_crc: number(24) })
    }
}

/// A checkpoint file that is open for reading.
#[derive(Debug)]
pub struct Reader {
    file: BufReader<File>,
    description: Description,
    /// Where the next frame begins.
    at: u64,
    /// Where the last frame ends.
    end: u64,
    frame: Vec<u8>,
    archive: Option<Archive>,
}

impl Reader {
    /// Opens a file and validates its header, length and description, without reading the frames.
    ///
    /// # Errors
    /// See [`FileError`].
    pub fn open(path: &Path) -> Result<Reader, FileError> {
        // Check before opening, because opening a FIFO would block.
        if !std::fs::metadata(path)?.is_file() {
            return Err(FileError::Special);
        }
        let file = File::open(path)?;
        let found = file.metadata()?.len();
        let mut header = [0; HEADER_BYTES as usize];
        match file.read_exact_at(&mut header, 0) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Err(FileError::Foreign),
            read => read?,
        }
        let FileHeader { version, description_bytes, length, description_crc } = FileHeader::decode(&header)?;
        let archive = (version == VERSION_WITH_VOLUMES).then(|| Archive::locate(&file, length, found)).transpose()?;
        let expected = archive.map_or(length, |archive| archive.at.saturating_add(archive.bytes));
        match found.cmp(&expected) {
            std::cmp::Ordering::Less => return Err(FileError::Truncated { found, expected }),
            std::cmp::Ordering::Greater => return Err(FileError::TooLong { found, expected }),
            std::cmp::Ordering::Equal => {}
        }
        let damaged = |at| FileError::Damaged { at, what: "the description of the job".into() };
        let end = length.checked_sub(u64::from(description_bytes)).filter(|end| *end >= HEADER_BYTES);
        let end = end.filter(|_| description_bytes <= DESCRIPTION_MAX).ok_or_else(|| damaged(0))?;
        let mut description = vec![0; description_bytes as usize];
        file.read_exact_at(&mut description, end)?;
        if crc32fast::hash(&description) != description_crc {
            return Err(damaged(end));
        }
        let description = rmp_serde::from_slice(&description).map_err(|_| damaged(end))?;
        let mut reader = Reader {
            file: BufReader::with_capacity(GATHER_BYTES, file),
            description,
            at: 0,
            end,
            frame: Vec::new(),
            archive,
        };
        reader.rewind()?;
        Ok(reader)
    }

    /// The checkpoint's metadata.
    pub fn description(&self) -> &Description {
        &self.description
    }

    /// Where the file has the tar archive of the job's volumes, if it has one.
    pub fn volumes(&self) -> Option<std::ops::Range<u64>> {
        self.archive.map(|archive| archive.at..archive.at + archive.bytes)
    }

    /// The job's specification, as JSON.
    ///
    /// # Errors
    /// See [`FileError`].
    pub fn spec(&mut self) -> Result<Vec<u8>, FileError> {
        Ok(self.offer()?.spec)
    }

    /// The offer with which the job's frames begin.
    ///
    /// # Errors
    /// See [`FileError`].
    pub fn offer(&mut self) -> Result<handoff::message::Offer, FileError> {
        self.rewind()?;
        let Some((Message::Offer(offer), _)) = self.next_frame()? else {
            return Err(FileError::Damaged { at: HEADER_BYTES, what: "the offer is missing".into() });
        };
        self.rewind()?;
        Ok(offer)
    }

    fn rewind(&mut self) -> io::Result<()> {
        self.at = self.file.seek(SeekFrom::Start(HEADER_BYTES))?;
        Ok(())
    }

    /// Reads the whole file and verifies all checksums, so that damage is detected before a restore starts.
    ///
    /// # Errors
    /// See [`FileError`].
    pub fn verify(&mut self) -> Result<(), FileError> {
        let (mut is_first, mut is_whole) = (true, false);
        while let Some((message, _)) = self.next_frame()? {
            if is_first != matches!(message, Message::Offer(_)) || is_whole {
                let what = "its parts are not in order".into();
                return Err(FileError::Damaged { at: self.at, what });
            }
            is_first = false;
            is_whole = matches!(message, Message::ResidualEnd(_));
        }
        if !is_whole {
            return Err(FileError::Damaged { at: self.end, what: "the end of the job is missing".into() });
        }
        self.archive.map_or(Ok(()), |archive| archive.verify(self.file.get_ref()))?;
        Ok(self.rewind()?)
    }

    /// The next message, and the frame that it is in; `None` after the last.
    ///
    /// # Errors
    /// See [`FileError`].
    pub fn next_frame(&mut self) -> Result<Option<(Message<'_>, &[u8])>, FileError> {
        if self.at == self.end {
            return Ok(None);
        }
        let at = self.at;
        let damaged = |error: DecodeError| FileError::Damaged { at, what: error.to_string() };
        self.frame.resize(FRAME_HEADER, 0);
        self.file.read_exact(&mut self.frame)?;
        let header: [u8; FRAME_HEADER] = self.frame[..].try_into().expect("it has just got this length");
        let header = Header::decode(&header).map_err(damaged)?;
        let next = at + (FRAME_HEADER + header.payload_len()) as u64;
        if next > self.end {
            return Err(FileError::Damaged { at, what: "a part of it is too long".into() });
        }
        self.frame.resize(FRAME_HEADER + header.payload_len(), 0);
        self.file.read_exact(&mut self.frame[FRAME_HEADER..])?;
        self.at = next;
        let message = header.open(&self.frame[FRAME_HEADER..]).map_err(damaged)?;
        Ok(Some((message, &self.frame)))
    }
}
