//! The log file of a job's output.
//!
//! `output.log` is a sequence of frames, each a header and the bytes of one write:
//!
//! ```text
//!  0        1   4        8        16        24
//!  | stream | 0 | length | offset | time_ms | bytes ... |
//! ```
//!
//! Numbers are big-endian. `offset` counts the bytes of both streams together since the job was started, on any node.
//! It continues across rotations and migrations, so a reader can detect gaps. A full file is renamed to `output.log.1`,
//! replacing the previous one, unless a reader [still needs](Log::keep_from) that.
//!
//! A frame is appended with one write and never changed, so a reader needs no lock. Readers ignore a truncated frame at
//! the end of the file, which results if the shim was killed or the disk is full.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tokio::signal::unix::SignalKind;

/// Size of a frame's header in bytes.
const HEADER: usize = 24;
/// The size at which a log file is rotated, if there is enough free space.
pub const SEGMENT_BYTES: u64 = 16 << 20;
/// A log file may use at most the free space divided by this, so that the logs never fill the state directory, which
/// may be a tmpfs.
const FREE_SPACE_DIVISOR: u64 = 64;
/// The space that logs leave free for other files in the state directory.
const RESERVED_BYTES: u64 = 64 << 20;
/// SIGXFSZ, which by default kills a process that writes beyond its file size limit (`ulimit -f`). The daemon and the
/// shims handle it, so that only the write fails and a large log doesn't kill a job. Programs that they execute don't
/// inherit the handler.
pub const FILE_TOO_LARGE: SignalKind = SignalKind::from_raw(libc::SIGXFSZ);
/// Maximum number of output bytes in one frame.
pub const MAX_PIECE: usize = 64 << 10;

/// Maximum number of entries in [`Times`].
const TIMES_MAX: usize = 1 << 15;

/// One of the job's two output streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stream {
    /// Standard output.
    Out,
    /// Standard error.
    Err,
}

/// A piece of output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// The stream to which the job wrote.
    pub stream: Stream,
    /// The number of bytes that the job wrote to both streams before this frame.
    pub offset: u64,
    /// When the shim read the piece from the job, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The bytes.
    pub bytes: Vec<u8>,
}

impl Frame {
    /// The frame as stored in the file.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEADER + self.bytes.len());
        let length = u32::try_from(self.bytes.len()).expect("pieces are at most MAX_PIECE");
        out.extend_from_slice(&[stream_number(self.stream), 0, 0, 0]);
        out.extend_from_slice(&length.to_be_bytes());
        out.extend_from_slice(&self.offset.to_be_bytes());
        out.extend_from_slice(&self.time_ms.to_be_bytes());
        out.extend_from_slice(&self.bytes);
        out
    }

    /// Encodes the frame for a stream that interleaves several logs. Number 0 gives the same bytes as [`Frame::encode`].
    pub fn encode_for(&self, log: u8) -> Vec<u8> {
        let mut bytes = self.encode();
        bytes[LOG_NUMBER_AT] = log;
        bytes
    }

    /// Returns the number of [`Frame::encode_for`] in the first frame, and clears it for [`Frame::decode`]. `None` unless
    /// that frame is complete.
    pub fn take_log_number(bytes: &mut [u8]) -> Option<u8> {
        let number = std::mem::take(bytes.get_mut(LOG_NUMBER_AT)?);
        if matches!(Frame::decode(bytes), Ok(None)) {
            bytes[LOG_NUMBER_AT] = number;
            return None;
        }
        Some(number)
    }

    /// Decodes the first frame in `bytes`, and returns it with its encoded length; `None` if it is incomplete.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] if the bytes are not a valid frame.
    pub fn decode(bytes: &[u8]) -> io::Result<Option<(Frame, usize)>> {
        let Some(header) = bytes.first_chunk::<HEADER>() else { return Ok(None) };
        let (mut frame, length) = decode_header(header)?;
        let Some(body) = bytes.get(HEADER..HEADER + length) else { return Ok(None) };
        frame.bytes = body.to_vec();
        Ok(Some((frame, HEADER + length)))
    }
}

/// A byte of the header that is 0 in a file.
const LOG_NUMBER_AT: usize = 1;

fn decode_header(header: &[u8; HEADER]) -> io::Result<(Frame, usize)> {
    let [kind, 0, 0, 0, l0, l1, l2, l3, rest @ ..] = *header else { return Err(corrupt()) };
    let stream = match kind {
        1 => Stream::Out,
        2 => Stream::Err,
        _ => return Err(corrupt()),
    };
    let length = u32::from_be_bytes([l0, l1, l2, l3]) as usize;
    if length == 0 || length > MAX_PIECE {
        return Err(corrupt());
    }
    let [o0, o1, o2, o3, o4, o5, o6, o7, time @ ..] = rest;
    let offset = u64::from_be_bytes([o0, o1, o2, o3, o4, o5, o6, o7]);
    if offset.checked_add(length as u64).is_none() {
        return Err(corrupt());
    }
    Ok((Frame { stream, offset, time_ms: u64::from_be_bytes(time), bytes: Vec::new() }, length))
}

fn corrupt() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the output log is damaged")
}

fn stream_number(stream: Stream) -> u8 {
    match stream {
        Stream::Out => 1,
        Stream::Err => 2,
    }
}

/// The total size of the log at `path`, including its rotated file.
pub fn stored_bytes(path: &Path) -> u64 {
    files(path).iter().filter_map(|file| Some(file.metadata().ok()?.len())).sum()
}

/// The files that the log at `path` may consist of.
pub fn files(path: &Path) -> [PathBuf; 2] {
    [path.to_owned(), rotated(path)]
}

/// The size at which a new log file is rotated, given the file system's free bytes.
fn segment_bytes(free: u64) -> u64 {
    (free.saturating_sub(RESERVED_BYTES) / FREE_SPACE_DIVISOR).clamp((HEADER + MAX_PIECE) as u64, SEGMENT_BYTES)
}

fn rotated(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".1");
    name.into()
}

/// Writes the log. A job has only one writer, in its shim.
#[derive(Debug)]
pub struct Log {
    path: PathBuf,
    file: File,
    file_bytes: u64,
    /// The size at which the current file is rotated.
    file_max: u64,
    /// Offset of the first byte in the current file.
    file_start: u64,
    next: u64,
    /// See [`Log::keep_from`].
    kept_from: Option<u64>,
}

impl Log {
    /// A new log at `path` that begins at `offset`.
    ///
    /// # Errors
    /// As open(2).
    pub fn create(path: &Path, offset: u64) -> io::Result<Log> {
        match std::fs::remove_file(rotated(path)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let (file, file_max) = create_segment(path)?;
        Ok(Log {
            path: path.to_owned(),
            file,
            file_bytes: 0,
            file_max,
            file_start: offset,
            next: offset,
            kept_from: None,
        })
    }

    /// Continues the log at `path` after its last whole frame, or creates it.
    ///
    /// # Errors
    /// As open(2) and ftruncate(2).
    pub fn resume(path: &Path) -> io::Result<Log> {
        let mut next = 0;
        cut_after_last_frame(&rotated(path), &mut next)?;
        let file_start = next;
        let (file, file_bytes, file_max) = match cut_after_last_frame(path, &mut next)? {
            Some((file, bytes)) => {
                let file_max = segment_max(&file)?;
                (file, bytes, file_max)
            }
            None => create_segment(path).map(|(file, file_max)| (file, 0, file_max))?,
        };
        Ok(Log { path: path.to_owned(), file, file_bytes, file_max, file_start, next, kept_from: None })
    }

    /// Bytes of output so far.
    pub fn next_offset(&self) -> u64 {
        self.next
    }

    /// Postpones any rotation that would delete output from `offset` on. The current file grows meanwhile, so the
    /// writer should pause while the log [is full](Log::is_full).
    pub fn keep_from(&mut self, offset: Option<u64>) {
        self.kept_from = offset;
    }

    /// Whether the next frame may need a rotation that [`Log::keep_from`] postpones.
    pub fn is_full(&self) -> bool {
        self.would_rotate(MAX_PIECE) && !self.may_rotate()
    }

    fn may_rotate(&self) -> bool {
        self.kept_from.is_none_or(|offset| offset >= self.file_start)
    }

    /// Whether appending `length` bytes would rotate the log.
    pub(crate) fn would_rotate(&self, length: usize) -> bool {
        self.file_bytes > 0 && self.file_bytes + (HEADER + length) as u64 > self.file_max
    }

    /// Appends output. The offset advances even if the write fails, so that readers see the gap.
    ///
    /// # Errors
    /// As write(2).
    pub fn append(&mut self, stream: Stream, time_ms: u64, bytes: &[u8]) -> io::Result<()> {
        for piece in bytes.chunks(MAX_PIECE) {
            let frame = Frame { stream, offset: self.next, time_ms, bytes: piece.to_vec() };
            self.append_frame(&frame)?;
        }
        Ok(())
    }

    /// Appends a frame that comes from the job's log on another node.
    ///
    /// # Errors
    /// As write(2); [`io::ErrorKind::InvalidData`] when the log has output beyond the frame's offset already.
    pub fn append_frame(&mut self, frame: &Frame) -> io::Result<()> {
        if frame.offset < self.next {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the log already holds this output"));
        }
        self.next = frame.offset + frame.bytes.len() as u64;
        if self.would_rotate(frame.bytes.len()) && self.may_rotate() {
            std::fs::rename(&self.path, rotated(&self.path))?;
            (self.file, self.file_max) = create_segment(&self.path)?;
            self.file_bytes = 0;
            self.file_start = frame.offset;
        }
        let encoded = frame.encode();
        match self.file.write_all(&encoded) {
            Ok(()) => {
                self.file_bytes += encoded.len() as u64;
                Ok(())
            }
            Err(error) => {
                // Remove the partially written frame, which would corrupt the following ones.
                self.file.set_len(self.file_bytes)?;
                Err(error)
            }
        }
    }

    /// Continues the log at `offset`, with a gap if that is beyond its end.
    pub fn skip_to(&mut self, offset: u64) {
        self.next = self.next.max(offset);
    }
}

/// Creates a log file, and returns it with the size at which to rotate it.
fn create_segment(path: &Path) -> io::Result<(File, u64)> {
    // The old file, if any, stays unchanged for readers that have it open.
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let file = OpenOptions::new().append(true).create_new(true).open(path)?;
    let file_max = segment_max(&file)?;
    Ok((file, file_max))
}

/// The size at which to rotate this log file.
fn segment_max(file: &File) -> io::Result<u64> {
    let system = rustix::fs::fstatvfs(file)?;
    Ok(segment_bytes(system.f_bavail.saturating_mul(system.f_frsize)))
}

/// Removes a partial or damaged frame, as a power failure leaves it, and everything after it. Advances the offset `next`
/// to the file's end, and returns the file, open for appending, with its length.
fn cut_after_last_frame(path: &Path, next: &mut u64) -> io::Result<Option<(File, u64)>> {
    let file = match OpenOptions::new().read(true).append(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let (mut reader, end, mut position) = (io::BufReader::new(&file), file.metadata()?.len(), 0);
    let mut header = [0; HEADER];
    while position + HEADER as u64 <= end {
        io::Read::read_exact(&mut reader, &mut header)?;
        let Ok((frame, length)) = decode_header(&header) else { break };
        let after = position + (HEADER + length) as u64;
        if after > end {
            break;
        }
        reader.seek_relative(length as i64)?;
        (position, *next) = (after, frame.offset + length as u64);
    }
    file.set_len(position)?;
    Ok(Some((file, position)))
}

/// Reads a log, which may be written concurrently.
#[derive(Debug)]
pub struct Reader {
    path: PathBuf,
    file: Option<File>,
    position: u64,
    next: u64,
}

impl Reader {
    /// Reads the log at `path`, starting with the oldest available output at or after `offset`.
    pub fn new(path: &Path, offset: u64) -> Reader {
        // An error recurs in `next_frame`.
        let file = successor(path, None).ok().flatten();
        Reader { path: path.to_owned(), file, position: 0, next: offset }
    }

    /// The offset of the next byte.
    pub fn offset(&self) -> u64 {
        self.next
    }

    /// The next frame; `None` at the current end. A frame that begins after [`Reader::offset`] follows a gap.
    ///
    /// # Errors
    /// As read(2), or [`io::ErrorKind::InvalidData`] when the log is damaged.
    pub fn next_frame(&mut self) -> io::Result<Option<Frame>> {
        loop {
            // Check before reading: a file that has already been rotated gets no more frames, so its end is final.
            let current = match std::fs::metadata(&self.path) {
                Ok(metadata) => Some((metadata.dev(), metadata.ino())),
                Err(error) if error.kind() == io::ErrorKind::NotFound => None,
                Err(error) => return Err(error),
            };
            if let Some(file) = &self.file
                && let Some(frame) = next_in_file(file, u64::MAX, &mut self.position, &mut self.next)?
            {
                return Ok(Some(frame));
            }
            let mine = identity(self.file.as_ref())?;
            if mine.is_some() && mine == current {
                return Ok(None);
            }
            let Some(file) = successor(&self.path, mine)? else { return Ok(None) };
            (self.file, self.position) = (Some(file), 0);
        }
    }
}

/// Opens the oldest file of a log, other than the one with the device and inode `finished`.
fn successor(path: &Path, finished: Option<(u64, u64)>) -> io::Result<Option<File>> {
    for (file, _) in Snapshot::take(path)?.files {
        if identity(Some(&file))? != finished {
            return Ok(Some(file));
        }
    }
    Ok(None)
}

/// A place in a log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// The offset in the job's output.
    pub offset: u64,
    /// The probable position of that offset's frame in a log file. It saves a search, and is ignored if it is wrong.
    position: u64,
}

/// When consecutive parts of a job's output were written.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Times {
    /// For each part, the offset of its end and its [`Frame::time_ms`]. Empty at the end of the log.
    pub parts: Vec<(u64, u64)>,
    /// The end of the last part.
    pub next: Cursor,
}

/// The content of the log at one moment. Later writes and rotations don't change it.
#[derive(Debug)]
pub struct Snapshot {
    /// The older file first, each with its length at that moment.
    files: Vec<(File, u64)>,
}

impl Snapshot {
    /// The present content of the log at `path`; empty if there is no log.
    ///
    /// # Errors
    /// As open(2).
    pub fn take(path: &Path) -> io::Result<Snapshot> {
        let rotated = rotated(path);
        loop {
            let older = open_if_exists(&rotated)?;
            let current = open_if_exists(path)?;
            // A rotation between the two opens would skip a file. The first file is still open, so its inode number
            // can't have been reused.
            if identity(open_if_exists(&rotated)?.as_ref())? != identity(older.as_ref())? {
                continue;
            }
            let files = older.into_iter().chain(current);
            let files = files.map(|file| file.metadata().map(|metadata| (file, metadata.len())));
            return Ok(Snapshot { files: files.collect::<io::Result<_>>()? });
        }
    }

    /// The frames, starting with the oldest available output at or after `offset`.
    pub fn frames(&self, offset: u64) -> impl Iterator<Item = io::Result<Frame>> + '_ {
        let (mut files, mut position, mut next) = (self.files.iter(), 0, offset);
        let mut file = files.next();
        std::iter::from_fn(move || {
            while let Some((opened, end)) = file {
                match next_in_file(opened, *end, &mut position, &mut next).transpose() {
                    None => (file, position) = (files.next(), 0),
                    found => return found,
                }
            }
            None
        })
    }

    /// The times of the output from `from` on. A long log takes several calls.
    ///
    /// # Errors
    /// As read(2), or [`io::ErrorKind::InvalidData`] when the log is damaged.
    pub fn times(&self, from: Cursor) -> io::Result<Times> {
        let mut header = [0; HEADER];
        let resumed = self.files.iter().position(|(file, _)| {
            file.read_exact_at(&mut header, from.position).is_ok()
                && decode_header(&header).is_ok_and(|(frame, _)| frame.offset == from.offset)
        });
        let mut times = Times { parts: Vec::new(), next: from };
        for (index, (file, end)) in self.files.iter().enumerate().skip(resumed.unwrap_or(0)) {
            let mut position = if resumed == Some(index) { from.position } else { 0 };
            let mut reader = BufReader::with_capacity(MAX_PIECE, file);
            reader.seek(SeekFrom::Start(position))?;
            while position + HEADER as u64 <= *end && times.parts.len() < TIMES_MAX {
                reader.read_exact(&mut header)?;
                let (frame, length) = decode_header(&header)?;
                position += (HEADER + length) as u64;
                if position > *end {
                    break;
                }
                reader.seek_relative(i64::try_from(length).expect("it is at most MAX_PIECE"))?;
                let offset = frame.offset + length as u64;
                if offset > from.offset {
                    times.parts.pop_if(|(_, time_ms)| *time_ms == frame.time_ms);
                    times.parts.push((offset, frame.time_ms));
                    times.next = Cursor { offset, position };
                }
            }
        }
        Ok(times)
    }

    /// The offset at which the last `lines` lines begin.
    ///
    /// # Errors
    /// As read(2), or [`io::ErrorKind::InvalidData`] when the log is damaged.
    pub fn tail_offset(&self, lines: u64) -> io::Result<u64> {
        // The offsets after the last `lines + 1` newlines. The first frame's offset counts as a line start.
        let kept = usize::try_from(lines).unwrap_or(usize::MAX).saturating_add(1);
        let mut starts = VecDeque::new();
        let mut end = 0;
        for frame in self.frames(0) {
            let Frame { offset, bytes, .. } = frame?;
            if starts.is_empty() {
                starts.push_back(offset);
            }
            // Search backwards, because only the last lines of a frame matter.
            let newlines = bytes.iter().enumerate().rev().filter(|(_, byte)| **byte == b'\n');
            let newest: Vec<u64> = newlines.take(kept).map(|(index, _)| offset + index as u64 + 1).collect();
            starts.extend(newest.into_iter().rev());
            starts.drain(..starts.len().saturating_sub(kept));
            end = offset + bytes.len() as u64;
        }
        // Text after the last newline counts as a line of its own.
        let complete = starts.back() == Some(&end);
        let wanted = usize::try_from(lines).unwrap_or(usize::MAX).saturating_add(usize::from(complete));
        let first = starts.len().saturating_sub(wanted);
        Ok(starts.get(first).copied().unwrap_or(end))
    }
}

fn open_if_exists(path: &Path) -> io::Result<Option<File>> {
    match File::open(path) {
        Ok(file) => Ok(Some(file)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn identity(file: Option<&File>) -> io::Result<Option<(u64, u64)>> {
    file.map(|file| file.metadata().map(|metadata| (metadata.dev(), metadata.ino()))).transpose()
}

/// Reads the next frame that has output at or after the offset `next`, and advances `next` and `position`. Ignores the
/// file beyond `end`.
fn next_in_file(file: &File, end: u64, position: &mut u64, next: &mut u64) -> io::Result<Option<Frame>> {
    loop {
        let mut header = [0; HEADER];
        let body = *position + HEADER as u64;
        if body > end || !read_full(file, &mut header, *position)? {
            return Ok(None);
        }
        let (mut frame, length) = decode_header(&header)?;
        let after = body + length as u64;
        if after > end {
            return Ok(None);
        }
        let skipped = usize::try_from(next.saturating_sub(frame.offset)).unwrap_or(usize::MAX);
        if skipped >= length {
            *position = after;
            continue;
        }
        frame.bytes = vec![0; length];
        if !read_full(file, &mut frame.bytes, body)? {
            return Ok(None);
        }
        *position = after;
        frame.bytes.drain(..skipped);
        frame.offset += skipped as u64;
        *next = frame.offset + frame.bytes.len() as u64;
        return Ok(Some(frame));
    }
}

fn read_full(file: &File, buffer: &mut [u8], position: u64) -> io::Result<bool> {
    match file.read_exact_at(buffer, position) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Directory(PathBuf);

    impl Directory {
        fn new(name: &str) -> Directory {
            let path = std::env::temp_dir().join(format!("migd-output-{name}-{}", std::process::id()));
            let _ = std::fs::remove_dir_all(&path);
            std::fs::create_dir_all(&path).unwrap();
            Directory(path)
        }

        fn log(&self) -> PathBuf {
            self.0.join("output.log")
        }
    }

    impl Drop for Directory {
        fn drop(&mut self) {
            let _ = std::fs::remove_dir_all(&self.0);
        }
    }

    fn read_all(reader: &mut Reader) -> Vec<(u64, Vec<u8>)> {
        std::iter::from_fn(|| reader.next_frame().unwrap()).map(|frame| (frame.offset, frame.bytes)).collect()
    }

    #[test]
    fn reader_starts_at_any_offset_and_follows_writes() {
        let directory = Directory::new("along");
        let mut early = Reader::new(&directory.log(), 0);
        assert_eq!(early.next_frame().unwrap(), None);
        let mut log = Log::create(&directory.log(), 0).unwrap();
        log.append(Stream::Out, 1, b"hello ").unwrap();
        log.append(Stream::Err, 2, b"world").unwrap();
        assert_eq!(read_all(&mut early), [(0, b"hello ".to_vec()), (6, b"world".to_vec())]);
        assert_eq!(early.next_frame().unwrap(), None);
        log.append(Stream::Out, 3, b"!").unwrap();
        assert_eq!(read_all(&mut early), [(11, b"!".to_vec())]);
        let mut late = Reader::new(&directory.log(), 8);
        assert_eq!(read_all(&mut late), [(8, b"rld".to_vec()), (11, b"!".to_vec())]);
        assert_eq!(late.offset(), 12);
    }

    #[test]
    fn rotation_loses_output_only_for_a_stalled_reader() {
        let directory = Directory::new("rotation");
        let mut log = Log::create(&directory.log(), 100).unwrap();
        let mut along = Reader::new(&directory.log(), 100);
        let mut stalled = Reader::new(&directory.log(), 100);
        let piece = vec![7; MAX_PIECE];
        log.append(Stream::Out, 0, &piece).unwrap();
        assert_eq!(read_all(&mut stalled).len(), 1);
        let total = 100 + 3 * SEGMENT_BYTES;
        let mut read = 0;
        while log.next_offset() < total {
            log.append(Stream::Out, 0, &piece).unwrap();
            read += read_all(&mut along).iter().map(|(_, bytes)| bytes.len() as u64).sum::<u64>();
        }
        assert_eq!(read, log.next_offset() - 100);
        let rest = read_all(&mut stalled);
        // The reader's own file was still open; after it, the reader was two rotations behind.
        assert!(rest.windows(2).any(|pair| pair[0].0 + pair[0].1.len() as u64 != pair[1].0));
        assert_eq!(stalled.offset(), log.next_offset());
        let files = [directory.log(), rotated(&directory.log())].map(|path| std::fs::metadata(path).unwrap().len());
        assert!(files.iter().all(|bytes| *bytes <= SEGMENT_BYTES));
    }

    #[test]
    fn rotation_waits_for_the_output_that_is_kept() {
        let directory = Directory::new("kept");
        let mut log = Log::create(&directory.log(), 0).unwrap();
        let oldest = || Reader::new(&directory.log(), 0).next_frame().unwrap().unwrap().offset;
        log.keep_from(Some(1));
        while !log.is_full() {
            log.append(Stream::Out, 0, &[7; MAX_PIECE]).unwrap();
        }
        log.append(Stream::Out, 0, &[7; 2 * MAX_PIECE]).unwrap();
        assert_eq!(oldest(), 0);
        log.keep_from(Some(log.next_offset()));
        assert!(!log.is_full());
        log.append(Stream::Out, 0, b"more").unwrap();
        assert!(oldest() > 0);
    }

    #[test]
    fn snapshot_is_unaffected_by_later_writes() {
        let directory = Directory::new("snapshot");
        assert_eq!(Snapshot::take(&directory.log()).unwrap().frames(0).count(), 0, "there is no log yet");
        let mut log = Log::create(&directory.log(), 0).unwrap();
        let piece = vec![7; MAX_PIECE];
        while !log.would_rotate(MAX_PIECE) {
            log.append(Stream::Out, 0, &piece).unwrap();
        }
        log.append(Stream::Out, 0, b"one\ntwo\nthree\n").unwrap();
        log.append(Stream::Err, 0, b"four").unwrap();
        let end = log.next_offset();
        let snapshot = Snapshot::take(&directory.log()).unwrap();
        while log.next_offset() < end + 3 * SEGMENT_BYTES {
            log.append(Stream::Out, 0, &piece).unwrap();
        }
        let from = |offset| snapshot.frames(offset).map(Result::unwrap).collect::<Vec<_>>();
        let all = from(0);
        assert_eq!(all.iter().map(|frame| frame.bytes.len() as u64).sum::<u64>(), end, "both files, and no more");
        let tail = |lines| from(snapshot.tail_offset(lines).unwrap()).into_iter().flat_map(|frame| frame.bytes);
        assert_eq!(tail(2).collect::<Vec<_>>(), b"three\nfour");
        assert_eq!(tail(0).count(), 0);
        assert_eq!(tail(u64::MAX).count() as u64, end);
    }

    #[test]
    fn times_continue_at_a_cursor_whether_or_not_its_position_is_right() {
        let directory = Directory::new("times");
        let mut log = Log::create(&directory.log(), 0).unwrap();
        let times = |from| Snapshot::take(&directory.log()).unwrap().times(from).unwrap();
        for (time_ms, bytes) in [(5, "one"), (5, "two"), (7, "three")] {
            log.append(Stream::Out, time_ms, bytes.as_bytes()).unwrap();
        }
        let first = times(Cursor::default());
        assert_eq!(first.parts, [(6, 5), (11, 7)]);
        assert_eq!(times(first.next), Times { parts: Vec::new(), next: first.next });
        log.append(Stream::Err, 9, b"four").unwrap();
        for position in [first.next.position, 0, 1, u64::MAX] {
            assert_eq!(times(Cursor { offset: 11, position }).parts, [(15, 9)]);
        }
        while !rotated(&directory.log()).exists() {
            log.append(Stream::Out, 10, &[7; MAX_PIECE]).unwrap();
        }
        assert_eq!(times(first.next).parts, [(15, 9), (log.next_offset(), 10)]);
    }

    #[test]
    fn many_logs_do_not_fill_the_file_system() {
        let mut free = 800 << 20;
        for _ in 0..200 {
            free -= 2 * segment_bytes(free);
        }
        assert!(free > RESERVED_BYTES / 2, "{free}");
        assert_eq!(segment_bytes(4 << 30), SEGMENT_BYTES);
    }

    #[test]
    fn truncated_frame_is_ignored() {
        let directory = Directory::new("cut");
        let mut log = Log::create(&directory.log(), 0).unwrap();
        log.append(Stream::Out, 0, b"whole").unwrap();
        let whole = std::fs::metadata(directory.log()).unwrap().len();
        log.append(Stream::Out, 0, b"cut").unwrap();
        let file = OpenOptions::new().write(true).open(directory.log()).unwrap();
        for length in (whole..whole + 27).rev() {
            file.set_len(length).unwrap();
            assert_eq!(read_all(&mut Reader::new(&directory.log(), 0)).len(), 1);
        }
    }

    #[test]
    fn a_resumed_log_continues_after_its_last_whole_frame() {
        let directory = Directory::new("resume");
        for (text, damage) in [(b"one", &[1, 0, 0][..]), (b"two", &[0; 100]), (b"six", &[])] {
            let mut log = Log::resume(&directory.log()).unwrap();
            log.append(Stream::Out, 0, text).unwrap();
            log.file.write_all(damage).unwrap();
        }
        let pieces = read_all(&mut Reader::new(&directory.log(), 0));
        assert_eq!(pieces, [(0, b"one".to_vec()), (3, b"two".to_vec()), (6, b"six".to_vec())]);
    }

    #[test]
    fn frames_from_another_node_keep_their_offsets() {
        let (source, target) = (Directory::new("source"), Directory::new("target"));
        let mut log = Log::create(&source.log(), 0).unwrap();
        log.append(Stream::Out, 5, b"one").unwrap();
        log.append(Stream::Err, 6, b"two").unwrap();
        let mut moved = Log::create(&target.log(), 0).unwrap();
        let mut reader = Reader::new(&source.log(), 0);
        while let Some(frame) = reader.next_frame().unwrap() {
            let bytes = frame.encode();
            let (decoded, length) = Frame::decode(&bytes).unwrap().unwrap();
            assert_eq!((&decoded, length), (&frame, bytes.len()));
            moved.append_frame(&decoded).unwrap();
        }
        assert!(moved.append_frame(&Frame { stream: Stream::Out, offset: 2, time_ms: 0, bytes: vec![1] }).is_err());
        moved.append(Stream::Out, 7, b"three").unwrap();
        let pieces = read_all(&mut Reader::new(&target.log(), 0));
        assert_eq!(pieces, [(0, b"one".to_vec()), (3, b"two".to_vec()), (6, b"three".to_vec())]);
    }

    #[test]
    fn invalid_frames_are_rejected() {
        assert!(Frame::decode(&[9; HEADER]).is_err());
        assert!(Frame::decode(&[0; HEADER]).is_err());
        assert!(Frame::decode(&[1; 3]).unwrap().is_none());
    }
}
