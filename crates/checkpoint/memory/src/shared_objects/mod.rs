//! Copies shared memory objects on the source.
//!
//! A round reads the pages that may have changed, and sends those whose hashes have. For a large object, `tracking`
//! finds these pages, with the help of `tripwire`, `views` and `watchers`. If an object isn't tracked, or its tracking
//! was interrupted, the round reads all of it, on all CPUs. `content` has the hashes.

mod content;
pub(crate) mod tracking;
pub(crate) mod tripwire;
mod views;
mod watchers;

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use checkpoint_model::image::layout::{AreaFlags, Backing, ObjectKind, ProcessLayout, SharedObject};
use checkpoint_model::ranges::{Span, SpanSet};
use checkpoint_sandbox::files::hard_links::LinkFinder;
use checkpoint_sandbox::sysv;
use sys::memory::memfd;
use sys::{Pid, fd, libc};

use crate::PAGE;
use crate::areas::FoundObject;
use crate::excerpt::Excerpt;
use crate::sink::{MemorySink, Untracked};
use crate::stop::StopProcess;
use content::{Content, Original};
use tracking::{Scan, Tracking, Views};
use views::View;
use watchers::Watchers;

/// Smaller objects are read in about a millisecond, and aren't tracked.
const TRACKED_MIN_BYTES: u64 = 4 << 20;
/// After this many interruptions in a row, each further one suspends tracking for one more round. Tracking slows down a
/// job's forks, and starting it costs a round several milliseconds.
const INTERRUPTIONS_MAX: u32 = 3;

/// A file whose times are older than this has no write in progress.
const SETTLED: Duration = Duration::from_secs(3);

/// Waits for the reads that a process has begun: see [`crate::direct_io`].
type AwaitReads<'a> = &'a dyn Fn(Pid) -> io::Result<()>;

/// Device and inode.
type Identity = ((u32, u32), u64);

/// All shared objects of the job, numbered in the order in which they were found.
#[derive(Debug, Default)]
pub(crate) struct Objects {
    objects: Vec<Object>,
    /// The devices of the job's own `/dev/shm` and tmpfs.
    pub shm: Vec<u64>,
    /// The devices of the job's other private in-memory file systems.
    pub memory_devices: Arc<HashSet<u64>>,
    /// Paths of files that differ on the target, so that their content is copied.
    pub copied_files: Arc<HashSet<Vec<u8>>>,
    pub names: Option<LinkFinder>,
    watchers: Watchers,
}

/// A process of the job, with its mappings as they were last listed.
#[derive(Clone, Copy)]
pub(crate) struct Mapper<'a> {
    /// Its PID in the job.
    pub process: u32,
    pub pid: Pid,
    pub layout: &'a ProcessLayout,
    /// Whether it uses `O_DIRECT`, and the tracker can't wait for its reads: see [`crate::direct_io`].
    pub bypasses_faults: bool,
}

#[derive(Debug)]
struct Object {
    description: SharedObject,
    file: File,
    /// Whether a process currently maps it. Unmapped objects stay listed, because the target keeps their content.
    is_mapped: bool,
    /// Whether a mapping can change the content without updating the file's timestamps.
    is_writable: bool,
    /// Size and times of the file when it was last read.
    read: Option<(u64, i64, i64, i64, i64)>,
    content: Content,
    tracking: Option<Tracking>,
    /// Whether the target has every page that `tracking` doesn't report.
    is_compared: bool,
    /// How often in a row tracking was interrupted or couldn't be started.
    interruptions: u32,
    /// The number of rounds for which tracking is suspended.
    suspended_rounds: u32,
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
        let (mut kind, mut segment_bytes) = (found.kind.clone(), None);
        if let ObjectKind::SystemV { id, key } = &mut kind {
            // The mapping's name has the original key, which may have been reused for another segment.
            let (current, bytes) = sysv::key_and_size(found.pid, *id)?.unzip();
            (*key, segment_bytes) = (current.unwrap_or_default(), bytes);
        }
        let description = &mut self.add(kind, (found.device, found.inode), file, found.writable)?.description;
        description.segment_bytes = segment_bytes.filter(|bytes| *bytes != description.size);
        Ok(description.id)
    }

    /// Adds a file that is copied although no process maps it.
    pub fn keep(&mut self, kind: ObjectKind, file: File) -> io::Result<()> {
        let metadata = file.metadata()?;
        let identity = (fd::device_numbers(metadata.dev()), metadata.ino());
        if !self.objects.iter().any(|object| object.identity() == identity) {
            self.add(kind, identity, file, true)?.description.was_unmapped = true;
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

    fn add(
        &mut self,
        kind: ObjectKind,
        (device, inode): Identity,
        file: File,
        is_writable: bool,
    ) -> io::Result<&mut Object> {
        let id = u32::try_from(self.objects.len()).map_err(|_| io::Error::other("too many shared objects"))?;
        // Reading must not set off the object's tripwire. If this fails, so does tracking.
        let _ = fd::set_status_flags(file.as_fd(), libc::O_NOATIME);
        let description = SharedObject {
            id,
            kind,
            device,
            inode,
            size: file.metadata()?.len(),
            seals: memfd::seals(&file)?,
            discards: SpanSet::new(),
            huge_page_size: crate::hugetlb::page_size(&file)?,
            was_unmapped: false,
            segment_bytes: None,
        };
        self.objects.push(Object {
            description,
            file,
            is_mapped: true,
            is_writable,
            read: None,
            content: Content::default(),
            tracking: None,
            is_compared: false,
            interruptions: 0,
            suspended_rounds: 0,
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
        for object in self.objects.iter_mut().filter(|object| object.is_due()) {
            object.resize(object.file.metadata()?.len());
            object.description.seals = memfd::seals(&object.file)?;
            let discards = if with_discards { object.content.discards() } else { SpanSet::new() };
            descriptions.push(SharedObject { discards, ..object.description.clone() });
        }
        Ok(descriptions)
    }

    /// The size of all pages of the objects in bytes.
    pub fn allocated(&self) -> io::Result<u64> {
        self.objects.iter().filter(|object| object.is_due()).map(Object::allocated).sum()
    }

    /// Starts tracking the objects that aren't tracked or were interrupted, while the job runs. `inject` is as
    /// [`crate::tracker::Inject`].
    pub fn track(
        &mut self,
        job: &[Mapper<'_>],
        stop: &StopProcess,
        inject: &mut dyn FnMut(Pid) -> io::Result<Option<OwnedFd>>,
    ) -> io::Result<()> {
        self.note_mapped(&job.iter().flat_map(|mapper| mapper.layout.objects()).collect());
        self.confirm(job);
        let mut due = Vec::new();
        for object in &mut self.objects {
            match &object.tracking {
                Some(tracking) if tracking.is_intact() => object.interruptions = 0,
                Some(_) => object.interrupt(),
                None => {}
            }
            if object.suspended_rounds > 0 {
                object.suspended_rounds -= 1;
            } else if object.tracking.is_none() && object.is_trackable()? && object.views(job).is_some() {
                due.push(object);
            }
        }
        if !due.is_empty() {
            let files: Vec<&File> = due.iter().map(|object| &object.file).collect();
            let pids: Vec<(Pid, u32)> = job.iter().map(|mapper| (mapper.pid, mapper.process)).collect();
            let started = tracking::start(&files, &pids, &mut self.watchers, stop, inject)?;
            for (object, tracking) in due.into_iter().zip(started) {
                match tracking {
                    Some(_) => (object.tracking, object.is_compared) = (tracking, false),
                    None => object.interrupt(),
                }
            }
        }
        self.watchers.prune();
        Ok(())
    }

    /// Interrupts the tracking of objects that the job doesn't map as it did at the start. The final pass depends on
    /// this check of the frozen job.
    pub fn confirm(&mut self, job: &[Mapper<'_>]) {
        for object in &mut self.objects {
            if let Some(tracking) = &object.tracking
                && !object.views(job).is_some_and(|views| tracking.has_views(&views))
            {
                object.interrupt();
            }
        }
    }

    /// The addresses of a process that tracking has write-protected, and at which the last round found no guard page.
    pub fn without_guards(&self, pid: Pid) -> SpanSet {
        let protected = self.objects.iter().filter_map(|object| object.tracking.as_ref()?.protected(pid));
        protected
            .filter(|(_, has_guards)| !has_guards)
            .fold(SpanSet::new(), |all, (addresses, _)| all.union(&addresses))
    }

    /// Marks every tracked page as clean without sending it, so that [`Objects::dirty`] counts from now.
    pub fn start_sample(&mut self) {
        for object in &mut self.objects {
            object.scan(Scan::Round);
            object.is_compared = false;
        }
    }

    /// The number of bytes in tracked objects that may have changed since the last round.
    pub fn dirty(&mut self) -> u64 {
        self.objects.iter_mut().filter_map(|object| object.scan(Scan::Estimate)).map(|pages| pages.length()).sum()
    }

    /// The shared memory that the final pass would read whether or not it has changed.
    pub fn untracked(&self) -> io::Result<Untracked> {
        let mut untracked = Untracked::default();
        for object in self.objects.iter().filter(|object| object.is_due() && object.read.is_none()) {
            let interruptions = match &object.tracking {
                Some(tracking) if tracking.is_intact() => {
                    untracked.scanned_bytes += tracking.protected_bytes();
                    continue;
                }
                Some(_) => object.interruptions + 1,
                None => object.interruptions,
            };
            match interruptions {
                1..=INTERRUPTIONS_MAX => untracked.interrupted_bytes += object.allocated()?,
                _ => untracked.shared_bytes += object.allocated()?,
            }
        }
        Ok(untracked)
    }

    /// Sends the pages that have changed, and returns their size in bytes. `is_last` means that the job is frozen.
    pub fn round(&mut self, sink: &mut dyn MemorySink, is_last: bool, await_reads: AwaitReads<'_>) -> io::Result<u64> {
        let scan = if is_last { Scan::Last } else { Scan::Round };
        self.objects
            .iter_mut()
            .filter(|object| object.is_due())
            .map(|object| object.round(sink, scan, await_reads))
            .sum()
    }

    /// Offers the pages of all objects to `excerpt`.
    pub fn add_to(&self, excerpt: &mut Excerpt) -> io::Result<()> {
        for Object { file, description, .. } in &self.objects {
            let pages = content::data_within(file, Span { start: 0, end: description.size }, PAGE)?;
            excerpt.offer(&pages, |offset, page| file.read_exact_at(page, offset));
        }
        Ok(())
    }

    /// Removes the tripwires, which a dump of the files would record. Write protection stays until the drop, because
    /// removing it is slow.
    pub fn end_tracking(&mut self) {
        self.objects.iter_mut().for_each(|object| object.tracking = None);
    }
}

impl Object {
    fn identity(&self) -> Identity {
        (self.description.device, self.description.inode)
    }

    /// Whether the object is copied.
    fn is_due(&self) -> bool {
        self.is_mapped || self.description.was_unmapped
    }

    fn allocated(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.blocks() * 512)
    }

    fn is_trackable(&self) -> io::Result<bool> {
        let is_suitable = match self.description.kind {
            ObjectKind::Anonymous | ObjectKind::Memfd(_) | ObjectKind::SystemV { .. } => self.is_due(),
            // Programs can see the tripwire on a named file, so only one that serves as memory gets it.
            ObjectKind::Shm => self.is_mapped && self.is_writable,
            ObjectKind::Deleted(_) => false,
        };
        // The block size shows whether the file uses huge pages, whose page table entries get no markers.
        Ok(is_suitable
            && self.allocated()? >= TRACKED_MIN_BYTES
            && self.file.metadata()?.blksize() == PAGE
            && tracking::is_supported())
    }

    /// The job's views of the object, or `None` if one of them can't be tracked.
    fn views(&self, job: &[Mapper<'_>]) -> Option<Views> {
        let mut views = Views::new();
        for mapper in job {
            for area in &mapper.layout.areas {
                let Backing::Object { id, offset, writable: true } = area.backing else { continue };
                if id != self.description.id {
                    continue;
                }
                if mapper.bypasses_faults || area.flags.contains(AreaFlags::HUGE_PAGE) {
                    return None;
                }
                View { addresses: area.span(), offset }.append_to(views.entry(mapper.pid).or_default());
            }
        }
        Some(views)
    }

    fn interrupt(&mut self) {
        self.tracking = None;
        self.interruptions += 1;
        self.suspended_rounds = self.interruptions.saturating_sub(INTERRUPTIONS_MAX);
    }

    /// The offsets that may have changed since the last round, if they are known.
    fn scan(&mut self, scan: Scan) -> Option<SpanSet> {
        let changed = self.tracking.as_mut()?.scan(&self.file, scan);
        if changed.is_none() {
            self.interrupt();
        }
        changed
    }

    /// Records the new size of the target's copy. Truncated pages must be sent again if the file regrows.
    fn resize(&mut self, size: u64) {
        if size < self.description.size {
            self.content.truncate(size);
        }
        self.is_compared &= size == self.description.size;
        self.description.size = size;
    }

    /// Sends the changed pages, up to the size in the last layout. The file may have grown since.
    fn round(&mut self, sink: &mut dyn MemorySink, scan: Scan, await_reads: AwaitReads<'_>) -> io::Result<u64> {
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
        let changed = self.scan(scan).filter(|_| self.is_compared);
        if changed.as_ref().is_none_or(|pages| !pages.is_empty()) {
            self.tracking.iter().flat_map(Tracking::writers).try_for_each(await_reads)?;
        }
        self.is_compared = true;
        tracing::debug!(id = self.description.id, ?scan, changed = ?changed.as_ref().map(SpanSet::length), "shared memory");
        let original =
            Original { file: &self.file, size: self.description.size, process: self.description.sink_process() };
        match changed {
            Some(pages) => self.content.compare(original, &pages, sink),
            None => self.content.compare_all(original, sink),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sink::MemoryChunk;
    use checkpoint_model::image::layout::Layout;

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
                    objects.round(&mut copy, false, &|_| Ok(())).unwrap();
                }
                assert!(copy.0 == content, "{before} bytes, then {announced} and {read}");
            }
        }
    }
}
