//! Shared memory at the source.
//!
//! A page of shared memory can be written through any mapping in any process, by processes that live only between two
//! rounds, and by write(2): no page table tells. So what was sent is remembered as one hash a page, and a round reads the
//! object and sends what differs. That costs a reading of the whole object in the freeze, on all processors.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;

use sys::memfd;
use xxhash_rust::xxh3::xxh3_64;

use super::areas::FoundObject;
use super::layout::{ObjectKind, SharedObject};
use super::ranges::{Span, SpanSet};
use super::reader::is_zero;
use super::{MemoryChunk, MemorySink, PAGE};

/// What is read at once.
const READ_BYTES: u64 = 256 << 10;
/// How many such pieces are read before what has changed in them is sent: they are in memory meanwhile.
const PIECES_AT_ONCE: usize = 64;
/// Pages in a block of hashes.
const BLOCK_PAGES: u64 = 512;

/// All shared objects of the job, numbered in the order in which they were found.
#[derive(Debug, Default)]
pub(super) struct Objects {
    objects: Vec<Object>,
    /// The device of the job's own `/dev/shm`.
    pub shm: Option<u64>,
    /// Those of other file systems in memory that only the job has.
    pub memory_devices: Arc<HashSet<u64>>,
    /// Paths of files that the target hasn't as they are here.
    pub travelling: Arc<HashSet<Vec<u8>>>,
}

#[derive(Debug)]
struct Object {
    description: SharedObject,
    file: File,
    /// Some process maps it now. One that nobody maps stays in the books, because the target keeps what it got.
    is_mapped: bool,
    /// Some mapping can change the content without a trace in the file's times.
    is_writable: bool,
    /// Size and times of the file when it was last read.
    read: Option<(u64, i64, i64, i64, i64)>,
    /// Hashes of the pages that the target has, 0 for none, by block of [`BLOCK_PAGES`] pages.
    hashes: HashMap<u64, Vec<u64>>,
    sent: SpanSet,
}

/// What was read at once.
struct Piece {
    start: u64,
    /// One a page.
    hashes: Vec<u64>,
    /// Nothing if the target has all of it.
    data: Vec<u8>,
}

impl Objects {
    /// The number of an object, which is opened when it's new.
    pub fn number(&mut self, found: &FoundObject) -> io::Result<u32> {
        let known = self
            .objects
            .iter_mut()
            .find(|object| (object.description.device, object.description.inode) == (found.device, found.inode));
        if let Some(object) = known {
            object.is_writable |= found.writable;
            return Ok(object.description.id);
        }
        let file = File::open(&found.opener)?;
        let mut kind = found.kind.clone();
        if let ObjectKind::SystemV { id, key } = &mut kind {
            // The mapping's name tells the first key, which may belong to another by now.
            *key = crate::sysv::key(found.pid, *id)?.unwrap_or_default();
        }
        let id = u32::try_from(self.objects.len()).map_err(|_| io::Error::other("too many shared objects"))?;
        let description = SharedObject {
            id,
            kind,
            device: found.device,
            inode: found.inode,
            size: file.metadata()?.len(),
            seals: memfd::seals(&file)?,
            discards: SpanSet::new(),
        };
        self.objects.push(Object {
            description,
            file,
            is_mapped: true,
            is_writable: found.writable,
            read: None,
            hashes: HashMap::new(),
            sent: SpanSet::new(),
        });
        Ok(id)
    }

    /// Takes note of which objects are mapped.
    pub fn note_mapped(&mut self, ids: &HashSet<u32>) {
        for object in &mut self.objects {
            object.is_mapped = ids.contains(&object.description.id);
        }
    }

    /// What the layout says about the mapped objects, as of now. The discards are those of the last round.
    pub fn describe(&mut self, with_discards: bool) -> io::Result<Vec<SharedObject>> {
        let mut descriptions = Vec::with_capacity(self.objects.len());
        for object in self.objects.iter_mut().filter(|object| object.is_mapped) {
            object.description.size = object.file.metadata()?.len();
            object.description.seals = memfd::seals(&object.file)?;
            let mut description = object.description.clone();
            if !with_discards {
                description.discards = SpanSet::new();
            }
            descriptions.push(description);
        }
        Ok(descriptions)
    }

    /// Sends what differs from what was sent; returns the bytes.
    pub fn round(&mut self, sink: &mut dyn MemorySink) -> io::Result<u64> {
        let mut bytes = 0;
        for object in self.objects.iter_mut().filter(|object| object.is_mapped) {
            bytes += object.round(sink)?;
        }
        Ok(bytes)
    }
}

impl Object {
    fn round(&mut self, sink: &mut dyn MemorySink) -> io::Result<u64> {
        // Programs and libraries that were replaced are read once.
        if matches!(self.description.kind, ObjectKind::Deleted(_)) && !self.is_writable {
            let now = self.file.metadata()?;
            let state = (now.size(), now.mtime(), now.mtime_nsec(), now.ctime(), now.ctime_nsec());
            if self.read.replace(state) == Some(state) {
                return Ok(0);
            }
        }
        let mut pieces = Vec::new();
        let mut at = 0;
        while let Some((start, end)) = memfd::next_data(&self.file, at)? {
            let (start, end) = (start - start % PAGE, end.next_multiple_of(PAGE));
            let starts = (start..end).step_by(READ_BYTES as usize);
            pieces.extend(starts.map(|start| Span { start, end: end.min(start + READ_BYTES) }));
            at = end;
        }
        let mut bytes = 0;
        let mut content = SpanSet::new();
        for some in pieces.chunks(PIECES_AT_ONCE) {
            for piece in self.look_at(some)? {
                bytes += self.send(&piece, &mut content, sink)?;
            }
        }
        // A hole where there was content: the target is told with the last layout.
        self.description.discards = self.sent.difference(&content);
        Ok(bytes)
    }

    /// Reads these pieces, on all processors if they are many.
    fn look_at(&self, pieces: &[Span]) -> io::Result<Vec<Piece>> {
        let read = |pieces: &[Span]| -> io::Result<Vec<Piece>> {
            let mut buffer = Vec::new();
            pieces.iter().map(|span| self.read(*span, &mut buffer)).collect()
        };
        if pieces.len() < PIECES_AT_ONCE / 4 {
            return read(pieces);
        }
        let share = pieces.len().div_ceil(std::thread::available_parallelism().map_or(1, usize::from));
        std::thread::scope(|scope| {
            let readers: Vec<_> = pieces.chunks(share).map(|own| scope.spawn(move || read(own))).collect();
            let mut all = Vec::with_capacity(pieces.len());
            for reader in readers {
                all.extend(reader.join().map_err(|_| io::Error::other("a reader of shared memory panicked"))??);
            }
            Ok(all)
        })
    }

    fn read(&self, span: Span, buffer: &mut Vec<u8>) -> io::Result<Piece> {
        buffer.resize((span.end - span.start) as usize, 0);
        read_padded(&self.file, buffer, span.start)?;
        let hash = |page: &[u8]| if is_zero(page) { 0 } else { xxh3_64(page).max(1) };
        let hashes: Vec<u64> = buffer.chunks(PAGE as usize).map(hash).collect();
        let is_same = (span.start / PAGE..).zip(&hashes).all(|(page, hash)| *hash == self.hash(page));
        let data = if is_same { Vec::new() } else { std::mem::take(buffer) };
        Ok(Piece { start: span.start, hashes, data })
    }

    fn send(&mut self, piece: &Piece, content: &mut SpanSet, sink: &mut dyn MemorySink) -> io::Result<u64> {
        let process = self.description.sink_process();
        let mut changed = SpanSet::new();
        for (&hash, address) in piece.hashes.iter().zip((piece.start..).step_by(PAGE as usize)) {
            let span = Span { start: address, end: address + PAGE };
            if hash != 0 {
                content.push(span);
            }
            if !piece.data.is_empty() && std::mem::replace(self.hash_mut(address / PAGE), hash) != hash && hash != 0 {
                changed.push(span);
            }
        }
        if changed.is_empty() {
            return Ok(0);
        }
        let chunks: Vec<MemoryChunk<'_>> = changed
            .spans()
            .iter()
            .map(|span| {
                let data = &piece.data[(span.start - piece.start) as usize..(span.end - piece.start) as usize];
                MemoryChunk { process, address: span.start, data }
            })
            .collect();
        sink.batch(&chunks)?;
        self.sent = self.sent.union(&changed);
        Ok(changed.length())
    }

    fn hash(&self, page: u64) -> u64 {
        self.hashes.get(&(page / BLOCK_PAGES)).map_or(0, |block| block[(page % BLOCK_PAGES) as usize])
    }

    fn hash_mut(&mut self, page: u64) -> &mut u64 {
        let block = self.hashes.entry(page / BLOCK_PAGES).or_insert_with(|| vec![0; BLOCK_PAGES as usize]);
        &mut block[(page % BLOCK_PAGES) as usize]
    }
}

/// Reads at `offset`; what lies beyond the end of the file is zeros, as it is in a mapping.
fn read_padded(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    let mut done = 0;
    while done < buffer.len() {
        match file.read_at(&mut buffer[done..], offset + done as u64) {
            Ok(0) => break,
            Ok(read) => done += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    buffer[done..].fill(0);
    Ok(())
}
