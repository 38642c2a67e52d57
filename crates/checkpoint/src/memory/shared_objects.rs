//! Copies shared memory objects on the source.
//!
//! Page tables can't track writes to shared memory: it can be written through any mapping in any process, including
//! short-lived ones, and by write(2). Each round therefore reads the whole object, and sends the pages whose hashes
//! have changed. During the pause this costs one full read, spread over all CPUs.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use sys::fd;
use sys::memory::memfd;
use xxhash_rust::xxh3::xxh3_64;

use super::areas::FoundObject;
use super::layout::{ObjectKind, SharedObject};
use super::ranges::{Span, SpanSet};
use super::reader::is_zero;
use super::{MemoryChunk, MemorySink, PAGE, Untracked};
use crate::files::hard_links::LinkFinder;

/// Bytes per read.
const READ_BYTES: u64 = 256 << 10;
/// Number of reads that are buffered before their changed pages are sent.
const READ_BATCH: usize = 64;
/// Pages in a block of hashes.
const BLOCK_PAGES: u64 = 512;

/// A file whose times are older than this has no write in progress.
const SETTLED: Duration = Duration::from_secs(3);

/// Device and inode.
type Identity = ((u32, u32), u64);

/// All shared objects of the job, numbered in the order in which they were found.
#[derive(Debug, Default)]
pub(super) struct Objects {
    objects: Vec<Object>,
    /// The devices of the job's own `/dev/shm` and tmpfs.
    pub shm: Vec<u64>,
    /// The devices of the job's other private in-memory file systems.
    pub memory_devices: Arc<HashSet<u64>>,
    /// Paths of files that differ on the target, so that their content is copied.
    pub copied_files: Arc<HashSet<Vec<u8>>>,
    pub names: Option<LinkFinder>,
}

#[derive(Debug)]
struct Object {
    description: SharedObject,
    file: File,
    /// The size of its pages, if they are huge.
    huge_page_size: Option<u64>,
    /// Whether a process currently maps it. Unmapped objects stay listed, because the target keeps their content.
    is_mapped: bool,
    /// Whether it is copied even while unmapped, as large deleted files are.
    is_kept: bool,
    /// Whether a mapping can change the content without updating the file's timestamps.
    is_writable: bool,
    /// Size and times of the file when it was last read.
    read: Option<(u64, i64, i64, i64, i64)>,
    /// Hashes of the pages that the target has, 0 for none, by block of [`BLOCK_PAGES`] pages.
    hashes: HashMap<u64, Vec<u64>>,
    sent: SpanSet,
}

/// The result of one read.
struct Piece {
    start: u64,
    /// One hash per page.
    hashes: Vec<u64>,
    /// Empty if the target already has all of these pages.
    data: Vec<u8>,
}

impl Objects {
    /// Returns an object's id, opening the object if it is new.
    pub fn number(&mut self, found: &FoundObject, is_frozen: bool) -> io::Result<u32> {
        let known = self.objects.iter_mut().find(|object| object.identity() == (found.device, found.inode));
        if let Some(object) = known {
            object.is_writable |= found.writable;
            return Ok(object.description.id);
        }
        let file = File::open(&found.opener)?;
        // A running process may have replaced the mapping. Its new file must not be recorded under the old inode
        // number, which may be reused.
        if !is_frozen && file.metadata()?.ino() != found.inode {
            return Err(io::ErrorKind::NotFound.into());
        }
        let mut kind = found.kind.clone();
        if let ObjectKind::SystemV { id, key } = &mut kind {
            // The mapping's name has the original key, which may have been reused for another segment.
            *key = crate::sysv::key(found.pid, *id)?.unwrap_or_default();
        }
        self.add(kind, (found.device, found.inode), file, found.writable).map(|object| object.description.id)
    }

    /// Adds a file that is copied although no process maps it.
    pub fn keep(&mut self, kind: ObjectKind, file: File) -> io::Result<()> {
        let metadata = file.metadata()?;
        let identity = (fd::device_numbers(metadata.dev()), metadata.ino());
        if !self.objects.iter().any(|object| object.identity() == identity) {
            self.add(kind, identity, file, true)?.is_kept = true;
        }
        Ok(())
    }

    /// All objects, whether or not they are still mapped.
    pub fn identities(&self) -> impl Iterator<Item = Identity> {
        self.objects.iter().map(Object::identity)
    }

    /// The size of an object as it was last described.
    pub fn size(&self, id: u32) -> u64 {
        self.objects.get(id as usize).map_or(0, |object| object.description.size)
    }

    /// The ids of the objects that use huge pages, with their page size.
    pub fn huge(&self) -> Vec<(u32, u64)> {
        self.objects.iter().filter_map(|object| Some((object.description.id, object.huge_page_size?))).collect()
    }

    /// The files that were given to [`Objects::keep`].
    pub fn kept(&self) -> impl Iterator<Item = &SharedObject> {
        self.objects.iter().filter(|object| object.is_kept).map(|object| &object.description)
    }

    fn add(
        &mut self,
        kind: ObjectKind,
        (device, inode): Identity,
        file: File,
        is_writable: bool,
    ) -> io::Result<&mut Object> {
        let id = u32::try_from(self.objects.len()).map_err(|_| io::Error::other("too many shared objects"))?;
        let description = SharedObject {
            id,
            kind,
            device,
            inode,
            size: file.metadata()?.len(),
            seals: memfd::seals(&file)?,
            discards: SpanSet::new(),
        };
        self.objects.push(Object {
            description,
            huge_page_size: super::hugetlb::page_size(&file)?,
            file,
            is_mapped: true,
            is_kept: false,
            is_writable,
            read: None,
            hashes: HashMap::new(),
            sent: SpanSet::new(),
        });
        Ok(&mut self.objects[id as usize])
    }

    /// Records which objects are currently mapped.
    pub fn note_mapped(&mut self, ids: &HashSet<u32>) {
        for object in &mut self.objects {
            object.is_mapped = ids.contains(&object.description.id);
        }
    }

    /// Describes the objects to copy, for the layout. The discards are from the most recent round.
    pub fn describe(&mut self, with_discards: bool) -> io::Result<Vec<SharedObject>> {
        let mut descriptions = Vec::with_capacity(self.objects.len());
        for object in self.objects.iter_mut().filter(|object| object.is_mapped || object.is_kept) {
            object.resize(object.file.metadata()?.len());
            object.description.seals = memfd::seals(&object.file)?;
            let mut description = object.description.clone();
            if !with_discards {
                description.discards = SpanSet::new();
            }
            descriptions.push(description);
        }
        Ok(descriptions)
    }

    /// The size of all pages of the objects in bytes.
    pub fn allocated(&self) -> io::Result<u64> {
        self.objects.iter().filter(|object| object.is_mapped || object.is_kept).map(Object::allocated).sum()
    }

    /// The shared memory that the next round reads whether or not it has changed.
    pub fn untracked(&self) -> io::Result<Untracked> {
        let due = self.objects.iter().filter(|object| (object.is_mapped || object.is_kept) && object.read.is_none());
        Ok(Untracked { shared_bytes: due.map(Object::allocated).sum::<io::Result<u64>>()?, ..Untracked::default() })
    }

    /// Sends the pages that have changed, and returns their size in bytes.
    pub fn round(&mut self, sink: &mut dyn MemorySink) -> io::Result<u64> {
        let mut bytes = 0;
        for object in self.objects.iter_mut().filter(|object| object.is_mapped || object.is_kept) {
            bytes += object.round(sink)?;
        }
        Ok(bytes)
    }
}

impl Object {
    fn identity(&self) -> Identity {
        (self.description.device, self.description.inode)
    }

    fn allocated(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.blocks() * 512)
    }

    /// Records the new size of the target's copy. Truncated pages must be sent again if the file regrows.
    fn resize(&mut self, size: u64) {
        if size < self.description.size {
            for (block, hashes) in &mut self.hashes {
                let staying = (size / PAGE).saturating_sub(block * BLOCK_PAGES).min(BLOCK_PAGES);
                hashes[staying as usize..].fill(0);
            }
        }
        self.description.size = size;
    }

    /// Sends the changed pages, up to the size in the last layout. The file may have grown since.
    fn round(&mut self, sink: &mut dyn MemorySink) -> io::Result<u64> {
        // Programs and libraries that were replaced are read once.
        if matches!(self.description.kind, ObjectKind::Deleted(_)) && !self.is_writable {
            let now = self.file.metadata()?;
            let state = (self.description.size, now.mtime(), now.mtime_nsec(), now.ctime(), now.ctime_nsec());
            if self.read == Some(state) {
                return Ok(0);
            }
            // write(2) sets the timestamps before copying, and a later write may get the same ones, so only old
            // timestamps prove that the file is unchanged.
            let changed = UNIX_EPOCH + Duration::from_secs(now.ctime().try_into().unwrap_or_default());
            self.read = changed.elapsed().is_ok_and(|age| age > SETTLED).then_some(state);
        }
        let mut pieces = Vec::new();
        let mut at = 0;
        while let Some((start, end)) = memfd::next_data(&self.file, at)?
            && start < self.description.size
        {
            let (start, end) = (start - start % PAGE, end.min(self.description.size).next_multiple_of(PAGE));
            let starts = (start..end).step_by(READ_BYTES as usize);
            pieces.extend(starts.map(|start| Span { start, end: end.min(start + READ_BYTES) }));
            at = end;
        }
        let mut bytes = 0;
        let mut content = SpanSet::new();
        for some in pieces.chunks(READ_BATCH) {
            for piece in self.read_pieces(some)? {
                bytes += self.send(&piece, &mut content, sink)?;
            }
        }
        // Pages that have become holes are reported in the final layout.
        self.description.discards = self.sent.difference(&content);
        Ok(bytes)
    }

    /// Reads and hashes these ranges, on all CPUs if there are many.
    fn read_pieces(&self, pieces: &[Span]) -> io::Result<Vec<Piece>> {
        let read = |pieces: &[Span]| -> io::Result<Vec<Piece>> {
            let mut buffer = Vec::new();
            pieces.iter().map(|span| self.read(*span, &mut buffer)).collect()
        };
        if pieces.len() < READ_BATCH / 4 {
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
        let (within, beyond) = buffer.split_at_mut((span.end.min(self.description.size) - span.start) as usize);
        read_padded(&self.file, within, span.start)?;
        beyond.fill(0);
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

/// Reads at `offset`, padding with zeros beyond the end of the file, as a mapping does.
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

#[cfg(test)]
mod tests {
    use super::super::Layout;
    use super::*;

    /// The target's copy of the only object.
    struct Copy(Vec<u8>);

    impl MemorySink for Copy {
        fn layout(&mut self, _: Layout) -> io::Result<()> {
            Ok(())
        }

        fn pages(&mut self, chunk: MemoryChunk<'_>) -> io::Result<()> {
            assert!(chunk.address < self.0.len() as u64, "pages beyond the end");
            self.0[chunk.address as usize..].iter_mut().zip(chunk.data).for_each(|(byte, sent)| *byte = *sent);
            Ok(())
        }
    }

    #[test]
    fn a_file_may_change_its_size_between_a_layout_and_its_pages() {
        let content = vec![7; 3 << 20];
        // The file's size when the layout is sent, and when the pages are read.
        for (announced, read) in [(100, 4096), (100, 3 << 20), (0, 100), (3 << 20, 5000), (5000, 5000)] {
            for before in [0, 3 << 20] {
                let file = memfd::create(c"object").unwrap();
                let (mut objects, mut copy) = (Objects::default(), Copy(Vec::new()));
                objects.keep(ObjectKind::Anonymous, file.try_clone().unwrap()).unwrap();
                let resize =
                    |size: usize| file.set_len(0).and_then(|()| file.write_all_at(&content[..size], 0)).unwrap();
                for (announced, read) in [(before, before), (announced, read), (content.len(), content.len())] {
                    resize(announced);
                    copy.0.resize(objects.describe(false).unwrap()[0].size as usize, 0);
                    resize(read);
                    objects.round(&mut copy).unwrap();
                }
                assert!(copy.0 == content, "{before} bytes, then {announced} and {read}");
            }
        }
    }
}
