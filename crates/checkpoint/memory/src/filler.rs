//! The target side of the memory transfer: creates the mappings in the stubs and writes their pages, while the job
//! still runs on the source.
//!
//! Areas get their final protection immediately; non-writable pages are written through `/proc/PID/mem`. Addresses from
//! the source are validated: a chunk outside the layout is an error, and is never written.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use checkpoint_model::image::layout::{
    Area, Backing, Layout, MappedFile, OBJECT_BASE, ObjectKind, ProcessLayout, Protection, SharedObject,
};
use checkpoint_model::ranges::{Span, SpanSet};
use checkpoint_sandbox::files::deleted;
use checkpoint_sandbox::init::allocator::Allocator;
use checkpoint_sandbox::mounts::tmpfs::{self, provisional};
use checkpoint_sandbox::sysv;
use sys::memory::memfd;
use sys::memory::vm::{self, MAX_SEGMENTS, Memory};
use sys::{Pid, fd};

use crate::PAGE;
use crate::deferred::Deferred;
use crate::hugetlb::HugeMapping;
use crate::mapping::{self, ObjectFiles};
use crate::reopened::Reopened;
use crate::sink::MemoryChunk;
use crate::stubs::{Script, Stubs};

/// Writes a job's memory into its stubs.
#[derive(Debug, Default)]
pub struct Filler {
    layout: Layout,
    stubs: HashMap<u32, Stub>,
    objects: BTreeMap<u32, Object>,
    /// A process whose IPC and mount namespaces are the job's.
    init: Option<Pid>,
    /// In-memory file systems other than `/dev/shm`, by their device on the source.
    memory_systems: Vec<((u32, u32), OwnedFd)>,
    /// If set, mappings of all other files are [deferred](crate::deferred).
    stable: Option<HashSet<MappedFile>>,
    /// Processes that aren't in their mount namespace yet, so that all their file mappings are deferred.
    waiting: Vec<u32>,
    allocator: Allocator,
    /// The cgroups of added containers, by the objects that their processes map and by the devices of their tmpfs mounts.
    object_cgroups: HashMap<u32, PathBuf>,
    device_cgroups: HashMap<(u32, u32), PathBuf>,
}

#[derive(Debug)]
struct Stub {
    pid: Pid,
    memory: Memory,
    /// Pages that couldn't be written. This can happen during pre-copy: the source reads a page of a mapping that has
    /// just replaced another, while the target still has the old one, whose file may be shorter. The next layout
    /// resolves that; pages that remain at the end are an error.
    failed: SpanSet,
    deferred: Deferred,
}

#[derive(Debug)]
struct Object {
    description: SharedObject,
    file: File,
    /// A read-only fd of the same file, for mappings that must never become writable.
    read_only: File,
    /// A mapping of the file if it uses huge pages, kept until its content is complete.
    huge: Option<HugeMapping>,
    /// The offsets that have been written.
    written: SpanSet,
}

impl Filler {
    /// Creates a filler that puts System V shared memory and `/dev/shm` files into the namespaces of `init`.
    #[must_use]
    pub fn in_namespace_of(init: Pid) -> Filler {
        Filler { init: Some(init), allocator: Allocator::new(init), ..Filler::default() }
    }

    pub fn allocator(&self) -> &Allocator {
        &self.allocator
    }

    /// Defers the mappings of all other files until [`Filler::map_deferred`].
    pub fn defer_all_but(&mut self, stable: HashSet<MappedFile>) {
        self.stable = Some(stable);
    }

    /// Charges the objects that a process maps to the cgroup of its added container, unless they have one.
    pub fn charge_objects(&mut self, process: &ProcessLayout, cgroup: &Path) {
        for area in &process.areas {
            if let Backing::Object { id, .. } = area.backing {
                self.object_cgroups.entry(id).or_insert_with(|| cgroup.to_owned());
            }
        }
    }

    /// Does the same for the files of a tmpfs, by its device on the source.
    pub fn charge_device(&mut self, device: (u32, u32), cgroup: PathBuf) {
        self.device_cgroups.insert(device, cgroup);
    }

    /// Defers all new file mappings of these processes until [`Filler::map_deferred`].
    pub fn defer_processes(&mut self, waiting: Vec<u32>) {
        self.waiting = waiting;
    }

    /// Creates the deferred mappings and writes their private pages. No layout may follow.
    pub fn map_deferred(&mut self, stubs: &mut dyn Stubs) -> io::Result<()> {
        let due = self.stubs.iter_mut().filter(|(_, stub)| !stub.deferred.is_empty());
        let due: Vec<_> = due.map(|(process, stub)| (*process, std::mem::take(&mut stub.deferred))).collect();
        for (process, deferred) in due {
            let Some(layout) = self.layout.process(process) else { continue };
            let unmapped = deferred.unmapped(layout);
            let objects = Reopened::new(&self.objects, &unmapped, self.init, self.stubs[&process].pid);
            let mut script = Script::new(stubs, process);
            mapping::change(&ProcessLayout::default(), &unmapped, &objects, &mut script)?;
            script.run()?;
            self.batch(&deferred.chunks(process))?;
        }
        Ok(())
    }

    /// Registers an in-memory file system, by its device on the source.
    pub fn know_memory_system(&mut self, device: (u32, u32), root: OwnedFd) {
        if !self.memory_systems.iter().any(|(known, _)| *known == device) {
            self.memory_systems.push((device, root));
        }
    }

    /// Updates the stubs' mappings to match `layout`. Mappings that remain keep their content.
    ///
    /// Every process in the layout must have a stub. At the layout's addresses, a stub may only have mappings that this
    /// filler created, or that it inherited from its parent ([`ProcessLayout::begins_as_parent`]).
    ///
    /// # Errors
    /// The layout is inconsistent, or a mapping can't be created.
    pub fn layout(&mut self, layout: Layout, stubs: &mut dyn Stubs) -> io::Result<()> {
        check(&layout)?;
        self.take_objects(&layout)?;
        let nothing = ProcessLayout::default();
        for next in &layout.processes {
            let pid = stubs
                .pid(next.process)
                .ok_or_else(|| invalid(format!("process {} of the layout has no stub", next.process)))?;
            let is_same = self.stubs.get(&next.process).is_some_and(|stub| stub.pid == pid);
            let mut parents = None;
            if !is_same {
                let (mut failed, mut deferred) = (SpanSet::new(), Deferred::default());
                if next.begins_as_parent {
                    let parent = self.layout.process(next.parent).zip(self.stubs.get(&next.parent));
                    let (layout, stub) = parent.ok_or_else(|| {
                        invalid(format!("process {} is forked from a parent that isn't in the layout", next.process))
                    })?;
                    (failed, deferred) = (stub.failed.clone(), stub.deferred.clone());
                    parents = Some(layout.forked());
                }
                self.stubs.insert(next.process, Stub { pid, memory: Memory::open(pid)?, failed, deferred });
            }
            let own = self.layout.process(next.process).filter(|_| is_same);
            let before = own.or(parents.as_ref()).unwrap_or(&nothing);
            let Some(stub) = self.stubs.get_mut(&next.process) else { continue };
            let mapped = stub.deferred.mapped(before);
            let is_waiting = self.waiting.contains(&next.process);
            if self.stable.is_some() || is_waiting || !stub.deferred.is_empty() {
                stub.deferred.advance(before, next, |area| match &area.backing {
                    Backing::File { path, device, inode, .. } => {
                        let file = || MappedFile { path: path.clone(), device: *device, inode: *inode };
                        is_waiting || self.stable.as_ref().is_some_and(|stable| !stable.contains(&file()))
                    }
                    Backing::Object { id, .. } if is_waiting => self.objects.get(id).is_some_and(|object| {
                        self.memory_systems.iter().any(|(device, _)| *device == object.description.device)
                    }),
                    _ => false,
                });
            }
            let mut script = Script::new(stubs, next.process);
            if !is_same {
                mapping::clear_command_line(&mut script)?;
            }
            mapping::change(&mapped, &stub.deferred.mapped(next), &self.objects, &mut script)?;
            script.run()?;
            stub.failed = stub.failed.intersection(&before.kept(next));
        }
        self.stubs.retain(|process, _| layout.process(*process).is_some());
        self.layout = layout;
        Ok(())
    }

    /// The latest layout.
    pub fn current_layout(&self) -> &Layout {
        &self.layout
    }

    /// Writes pages.
    ///
    /// # Errors
    /// The chunk lies outside the layout, or the stub is gone.
    pub fn pages(&mut self, process: u32, address: u64, data: &[u8]) -> io::Result<()> {
        self.batch(&[MemoryChunk { process, address, data }])
    }

    /// Writes several chunks.
    ///
    /// # Errors
    /// As [`Filler::pages`].
    pub fn batch(&mut self, chunks: &[MemoryChunk<'_>]) -> io::Result<()> {
        let mut rest = chunks;
        while let Some(first) = rest.first() {
            if first.process >= OBJECT_BASE {
                let own;
                (own, rest) = rest.split_at(rest.iter().take_while(|chunk| chunk.process == first.process).count());
                self.allocate(first.process - OBJECT_BASE, own);
                own.iter().try_for_each(|chunk| self.write_object(*chunk))?;
                continue;
            }
            let own = rest.iter().take(MAX_SEGMENTS).take_while(|chunk| chunk.process == first.process).count();
            let (own, others) = rest.split_at(own);
            self.write_process(first.process, own)?;
            rest = others;
        }
        Ok(())
    }

    /// The layout of the chunks' process, if they can be written without this filler: all are in its writable anonymous
    /// memory.
    pub fn layout_if_plain(&self, chunks: &[MemoryChunk<'_>]) -> Option<&ProcessLayout> {
        let layout = self.layout.process(chunks.first()?.process)?;
        let is_plain = |area: &Area| area.backing == Backing::Anonymous && area.protection.contains(Protection::WRITE);
        let are_plain =
            chunks.iter().all(|chunk| chunk.process == layout.process && area_of(layout, chunk).is_ok_and(is_plain));
        (are_plain && chunks.len() <= MAX_SEGMENTS && self.stubs.get(&layout.process)?.failed.is_empty())
            .then_some(layout)
    }

    /// Finds the shared object that had this inode on the source, for fds that refer to it.
    #[must_use]
    pub fn object(&self, device: (u32, u32), inode: u64) -> Option<BorrowedFd<'_>> {
        let known = |object: &&Object| (object.description.device, object.description.inode) == (device, inode);
        self.objects.values().find(known).map(|object| object.file.as_fd())
    }

    /// Lists the files created in the job's `/dev/shm`: the object id, and the device and inode on the source.
    #[must_use]
    pub fn shm(&self) -> Vec<(u32, (u32, u32), u64)> {
        let own = self.objects.values().map(|object| &object.description);
        own.filter(|own| own.kind == ObjectKind::Shm).map(|own| (own.id, own.device, own.inode)).collect()
    }

    /// Completes the memory after the last page: discards the pages that the source dropped, installs guard pages, and
    /// applies mlock and seals.
    ///
    /// # Errors
    /// A page couldn't be written, or a syscall failed in a stub.
    pub fn finish(&mut self, stubs: &mut dyn Stubs) -> io::Result<()> {
        for process in &self.layout.processes {
            let failed = self.stubs.get(&process.process).map(|stub| stub.failed.difference(&process.discards));
            if let Some(span) = failed.as_ref().and_then(|failed| failed.spans().first()) {
                let area = process.area_at(span.start).map(ToString::to_string).unwrap_or_default();
                let what = format!("page {:x} of process {}, in {area}, can't be written", span.start, process.process);
                return Err(io::Error::other(what));
            }
        }
        self.allocator.stop();
        for object in self.objects.values_mut() {
            // A writable mapping would prevent sealing.
            let huge = object.huge.take();
            for hole in object.description.discards.spans() {
                match &huge {
                    Some(huge) => huge.zero(*hole)?,
                    None => memfd::punch_hole(&object.file, hole.start, hole.end)?,
                }
            }
            // Close the writable fd: the file may be a program, which can't be executed while it is open for writing.
            if object.description.kind == ObjectKind::Shm {
                object.file = object.read_only.try_clone()?;
            }
            drop(huge);
            // These files report F_SEAL_SEAL only because they don't support seals.
            let is_unsealable = matches!(
                object.description.kind,
                ObjectKind::SystemV { .. } | ObjectKind::Shm | ObjectKind::Deleted(_)
            );
            if object.description.seals != 0 && !is_unsealable {
                // F_SEAL_EXEC on an executable file also seals its content. Without that seal, the original wasn't
                // executable (MFD_NOEXEC_SEAL).
                const MODE: u32 = 0x20;
                if object.description.seals & (MODE | sys::libc::F_SEAL_WRITE.cast_unsigned()) == MODE {
                    fd::set_mode(object.file.as_fd(), 0o666)?;
                }
                memfd::add_seals(&object.file, object.description.seals)?;
            }
        }
        for process in &self.layout.processes {
            let mut script = Script::new(stubs, process.process);
            mapping::finish(process, &mut script)?;
            script.run()?;
        }
        Ok(())
    }

    fn take_objects(&mut self, layout: &Layout) -> io::Result<()> {
        for description in &layout.objects {
            if let Some(object) = self.objects.get_mut(&description.id) {
                if object.description.inode != description.inode || object.description.device != description.device {
                    return Err(invalid(format!("shared memory {} changed its device or inode", description.id)));
                }
                if object.description.size != description.size {
                    object.file.set_len(description.size)?;
                    if object.huge.is_some() && description.size > 0 {
                        object.huge = Some(HugeMapping::new(&object.file, description.size)?);
                    }
                }
                object.description = description.clone();
                continue;
            }
            let huge = description.huge_page_size.and_then(|page_size| {
                let warn = |error: &io::Error| {
                    tracing::warn!(%error, bytes = description.size, "no huge pages for shared memory; using ordinary pages");
                };
                self.make_huge(description, page_size).inspect_err(warn).ok()
            });
            let (file, huge) = match huge {
                Some((file, mapping)) => (file, Some(mapping)),
                None => (self.make(description, description.was_unmapped)?, None),
            };
            let read_only = File::open(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
            let object = Object { description: description.clone(), file, read_only, huge, written: SpanSet::new() };
            self.objects.insert(description.id, object);
        }
        Ok(())
    }

    fn init(&self) -> io::Result<Pid> {
        self.init.ok_or_else(|| invalid("shared memory needs the job's namespaces, which weren't set".to_owned()))
    }

    fn make_huge(&self, description: &SharedObject, page_size: u64) -> io::Result<(File, HugeMapping)> {
        let create = |name: &[u8]| {
            let file = memfd::create_huge(&object_name(name), page_size)?;
            file.set_len(description.size).map(|()| file)
        };
        let file = match &description.kind {
            ObjectKind::SystemV { id, key } => {
                let bytes = description.segment_bytes.unwrap_or(description.size);
                sysv::make_segment(self.init()?, *id, *key, bytes, Some(page_size))?
            }
            ObjectKind::Memfd(name) => create(name)?,
            ObjectKind::Anonymous => create(b"shared")?,
            _ => return Err(io::ErrorKind::Unsupported.into()),
        };
        HugeMapping::new(&file, description.size).map(|mapping| (file, mapping))
    }

    fn make(&self, description: &SharedObject, is_unmapped: bool) -> io::Result<File> {
        let name = match &description.kind {
            ObjectKind::SystemV { id, key } => {
                return sysv::make_segment(self.init()?, *id, *key, description.size, None);
            }
            ObjectKind::Shm => {
                let own = self.memory_systems.iter().find(|(device, _)| *device == description.device);
                let top = match own {
                    Some((_, root)) => format!("/proc/self/fd/{}", root.as_raw_fd()).into(),
                    None => tmpfs::directory(self.init()?),
                };
                let file = provisional::open(&top, description.inode, own.is_some())?;
                file.set_len(description.size)?;
                return Ok(file);
            }
            ObjectKind::Deleted(path) if is_unmapped => {
                let file = deleted::make_deleted_beside(self.init()?, path)?;
                file.set_len(description.size)?;
                return Ok(file);
            }
            ObjectKind::Anonymous => b"shared".as_slice(),
            ObjectKind::Memfd(name) => name,
            ObjectKind::Deleted(path) => path.rsplit(|byte| *byte == b'/').next().unwrap_or_default(),
        };
        let file = memfd::create(&object_name(name))?;
        file.set_len(description.size)?;
        Ok(file)
    }

    /// Charges the pages that an object gets for the first time to the job.
    fn allocate(&mut self, id: u32, chunks: &[MemoryChunk<'_>]) {
        let Some(object) = self.objects.get_mut(&id).filter(|object| object.huge.is_none()) else { return };
        let end = |chunk: &MemoryChunk<'_>| chunk.address.saturating_add(chunk.data.len() as u64);
        let spans =
            chunks.iter().map(|chunk| Span { start: chunk.address, end: end(chunk).min(object.description.size) });
        let new = Vec::from_iter(spans.filter(|span| span.start < span.end && !object.written.covers(*span)));
        let cgroup = self.device_cgroups.get(&object.description.device).or(self.object_cgroups.get(&id));
        let ranges = new.iter().map(|span| (span.start, span.length())).collect();
        self.allocator.allocate(&object.file, ranges, cgroup.map(PathBuf::as_path));
        match (object.written.spans().last(), new.first()) {
            (Some(last), Some(first)) if first.start < last.start => {
                object.written = object.written.union(&new.into_iter().collect());
            }
            _ => new.into_iter().for_each(|span| object.written.push(span)),
        }
    }

    fn write_object(&self, chunk: MemoryChunk<'_>) -> io::Result<()> {
        let object = self
            .objects
            .get(&(chunk.process - OBJECT_BASE))
            .filter(|object| chunk.address < object.description.size)
            .ok_or_else(|| invalid(format!("pages of shared memory outside the layout: {:x}", chunk.address)))?;
        // The last page may reach beyond the end of the file.
        let room = usize::try_from(object.description.size - chunk.address).unwrap_or(usize::MAX);
        let data = &chunk.data[..chunk.data.len().min(room)];
        match &object.huge {
            Some(huge) => huge.write(chunk.address, data),
            None => object.file.write_all_at(data, chunk.address),
        }
    }

    fn write_process(&mut self, process: u32, chunks: &[MemoryChunk<'_>]) -> io::Result<()> {
        let (Some(stub), Some(layout)) = (self.stubs.get_mut(&process), self.layout.process(process)) else {
            return Err(invalid(format!("pages of process {process}, which isn't in the layout")));
        };
        for chunk in chunks {
            area_of(layout, chunk)?;
        }
        let undeferred = (!stub.deferred.is_empty()).then(|| stub.deferred.store(chunks));
        let chunks = undeferred.as_deref().unwrap_or(chunks);
        if !stub.failed.is_empty() {
            stub.failed = stub.failed.difference(&chunks.iter().map(span_of).collect());
        }
        let writable = |chunk: &&MemoryChunk<'_>| {
            area_of(layout, chunk).is_ok_and(|area| area.protection.contains(Protection::WRITE))
        };
        let mut rest = chunks;
        while !rest.is_empty() {
            let (direct, others) = rest.split_at(rest.iter().take_while(writable).count());
            stub.write_direct(direct)?;
            let (protected, others) = others.split_at(others.iter().take_while(|chunk| !writable(chunk)).count());
            for chunk in protected {
                stub.write_protected(chunk, 0)?;
            }
            rest = others;
        }
        Ok(())
    }
}

impl Stub {
    fn write_direct(&mut self, chunks: &[MemoryChunk<'_>]) -> io::Result<()> {
        let mut rest = chunks;
        while !rest.is_empty() {
            let mut left = vm::write_vectored(self.pid, rest.iter().map(|chunk| (chunk.address, chunk.data)))?;
            let whole = rest.iter().take_while(|chunk| {
                let fits = left >= chunk.data.len();
                left -= if fits { chunk.data.len() } else { 0 };
                fits
            });
            rest = &rest[whole.count()..];
            if let Some((first, others)) = rest.split_first() {
                // process_vm_writev(2) stopped at this page; try `/proc/PID/mem`.
                self.write_protected(first, left - left % PAGE as usize)?;
                rest = others;
            }
        }
        Ok(())
    }

    /// Writes a chunk from offset `done` through `/proc/PID/mem`, which ignores page protection.
    fn write_protected(&mut self, chunk: &MemoryChunk<'_>, done: usize) -> io::Result<()> {
        if self.memory.write(chunk.address + done as u64, &chunk.data[done..]).is_ok() {
            return Ok(());
        }
        for (page, address) in
            chunk.data[done..].chunks(PAGE as usize).zip((chunk.address + done as u64..).step_by(PAGE as usize))
        {
            match self.memory.write(address, page) {
                Ok(()) => {}
                Err(error) if error.raw_os_error() == Some(sys::libc::EIO) => {
                    self.failed.push(Span { start: address, end: address + PAGE });
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

fn span_of(chunk: &MemoryChunk<'_>) -> Span {
    Span { start: chunk.address, end: chunk.address + chunk.data.len() as u64 }
}

impl ObjectFiles for BTreeMap<u32, Object> {
    fn file(&self, id: u32, writable: bool) -> Option<BorrowedFd<'_>> {
        let object = self.get(&id)?;
        Some(if writable { object.file.as_fd() } else { object.read_only.as_fd() })
    }

    fn segment(&self, id: u32) -> Option<(i32, u64)> {
        let description = &self.get(&id)?.description;
        match description.kind {
            ObjectKind::SystemV { id, .. } => Some((id, description.size)),
            _ => None,
        }
    }
}

/// Finds the area that contains the whole chunk.
fn area_of<'a>(layout: &'a ProcessLayout, chunk: &MemoryChunk<'_>) -> io::Result<&'a Area> {
    let end = chunk.address.checked_add(chunk.data.len() as u64);
    layout
        .area_at(chunk.address)
        .filter(|area| area.has_own_pages() && end.is_some_and(|end| end <= area.end))
        .filter(|_| chunk.address.is_multiple_of(PAGE))
        .ok_or_else(|| {
            invalid(format!(
                "pages at {:x} of process {}, where the layout has no memory",
                chunk.address, chunk.process
            ))
        })
}

fn check(layout: &Layout) -> io::Result<()> {
    let mut seen = HashSet::new();
    for process in &layout.processes {
        if process.process >= OBJECT_BASE || !seen.insert(process.process) || !process.is_well_formed() {
            return Err(invalid(format!("the layout of process {} is inconsistent", process.process)));
        }
    }
    let mut seen = HashSet::new();
    if !layout.objects.iter().all(|object| object.id < OBJECT_BASE && seen.insert(object.id)) {
        return Err(invalid("the layout has a duplicate or invalid shared memory id".to_owned()));
    }
    Ok(())
}

fn object_name(bytes: &[u8]) -> CString {
    // memfd_create takes at most 249 bytes.
    let name: Vec<u8> = bytes.iter().copied().filter(|byte| *byte != 0).take(200).collect();
    CString::new(name).unwrap_or_default()
}

fn invalid(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_memory_that_exceeds_the_pool_of_huge_pages_gets_ordinary_ones() {
        let (device, inode, size) = ((0, 15), 7, 1 << 40);
        let object = SharedObject {
            id: 0,
            kind: ObjectKind::Anonymous,
            device,
            inode,
            size,
            seals: 0,
            discards: SpanSet::new(),
            huge_page_size: Some(2 << 20),
            was_unmapped: false,
            segment_bytes: None,
        };
        let mut filler = Filler::default();
        filler.take_objects(&Layout { objects: vec![object], ..Layout::default() }).unwrap();
        filler.pages(OBJECT_BASE, PAGE, b"data").unwrap();
        let mut read = [0; 4];
        filler.objects[&0].file.read_exact_at(&mut read, PAGE).unwrap();
        assert_eq!(&read, b"data");
    }
}
