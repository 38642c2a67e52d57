//! Dirty page tracking of shared memory, and everything that must interrupt it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use checkpoint_memory::Tracker;
use checkpoint_memory::sink::{MemoryChunk, MemorySink, Untracked};
use checkpoint_model::image::layout::{Backing, Layout, OBJECT_BASE};
use checkpoint_model::job::TrackedProcess;
use sys::libc::{self, MAP_SHARED};
use sys::memory::memfd::SharedMapping;
use sys::memory::vm;

use super::puppet::{MEMFD, Migration, PAGE, Puppet};
use super::support::{Scratch, inject, stop_by_pid};
use super::{Source, processes};

/// The size of an object, of which the first [`FILLED`] pages have data.
const PAGES: u64 = 2048;
const FILLED: u64 = 1100;
const BYTES: u64 = PAGES * PAGE;

/// A target for shared objects alone, which needs no namespaces.
#[derive(Default)]
struct Copies(BTreeMap<u32, Vec<u8>>);

impl MemorySink for Copies {
    fn layout(&mut self, layout: Layout) -> io::Result<()> {
        for object in layout.objects {
            let copy = self.0.entry(object.id).or_insert_with(|| vec![0; object.size as usize]);
            copy.resize(object.size as usize, 0);
            object.discards.spans().iter().for_each(|span| copy[span.start as usize..span.end as usize].fill(0));
        }
        Ok(())
    }

    fn pages(&mut self, MemoryChunk { process, address, data }: MemoryChunk<'_>) -> io::Result<()> {
        if let Some(id) = process.checked_sub(OBJECT_BASE) {
            self.0.get_mut(&id).unwrap()[address as usize..][..data.len()].copy_from_slice(data);
        }
        Ok(())
    }
}

/// The migration of a program's shared objects.
struct Transfer {
    source: Source,
    tracker: Tracker,
    copies: Copies,
}

impl Transfer {
    fn new(source: Source) -> Transfer {
        let tracker = Tracker::in_namespace_of(processes(&source.group)[0].pid).stopping_with(stop_by_pid());
        Transfer { tracker, source, copies: Copies::default() }
    }

    fn round(&mut self) {
        let Source { group, mailbox, .. } = &mut self.source;
        let inject = &mut |process: TrackedProcess| {
            let is_brief = fs::read(format!("/proc/{}/comm", process.pid))? == b"brief\n";
            if is_brief { Ok(None) } else { inject(process.pid, mailbox).map(Some) }
        };
        self.tracker.round(&processes(group), inject, &mut self.copies).unwrap();
    }

    fn is_tracked(&mut self) -> bool {
        let Untracked { shared_bytes, interrupted_bytes, .. } = self.tracker.untracked().unwrap();
        shared_bytes + interrupted_bytes == 0
    }

    /// Runs rounds until all objects are tracked. One suffices unless other tests create many processes.
    fn track(&mut self, what: &str) {
        let is_tracked = (0..20).any(|_| {
            self.round();
            self.is_tracked()
        });
        assert!(is_tracked, "{what}: {:?}", self.tracker.untracked());
    }

    /// Freezes the program, sends the rest, and compares every mapped object with its copy.
    fn finish(mut self, what: &str) {
        self.source.group.freeze();
        let frozen = processes(&self.source.group);
        let (layout, _) = self.tracker.finish(&frozen, &mut self.copies).unwrap();
        let mut compared = Vec::new();
        for process in frozen {
            for mapping in vm::maps(process.pid).unwrap().iter().filter(|mapping| mapping.shared) {
                let area = layout.process(process.process).unwrap().area_at(mapping.start).unwrap();
                let Backing::Object { id, .. } = area.backing else { continue };
                if compared.contains(&id) {
                    continue;
                }
                compared.push(id);
                let path = format!("/proc/{}/map_files/{:x}-{:x}", process.pid, mapping.start, mapping.end);
                assert!(!has_attributes(&path), "{what}: {area} has a tripwire");
                let (original, copy) = (fs::read(path).unwrap(), &self.copies.0[&id]);
                let page = original.chunks(4096).zip(copy.chunks(4096)).position(|(one, other)| one != other);
                assert_eq!((page, original.len()), (None, copy.len()), "{what}: {area} differs");
            }
        }
        assert!(!compared.is_empty(), "{what}: the program has ended");
    }
}

fn has_attributes(path: &str) -> bool {
    let attributes = sys::fs::inodes::attributes(File::open(path).unwrap().as_fd()).unwrap();
    attributes.iter().any(|(name, _)| name == b"security.capability")
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Kind {
    Anonymous,
    Memfd,
    Shm,
    SystemV,
}

/// A puppet and its child, which both map an object. The child executes the requests.
struct Sharing {
    puppet: Puppet,
    kind: Kind,
    address: u64,
    /// The identifier of a System V segment.
    segment: u64,
}

impl Sharing {
    fn start(scratch: &Scratch, kind: Kind) -> (Sharing, Transfer) {
        let (puppet, source) = Puppet::start(scratch);
        let mut sharing = Sharing { puppet, kind, address: 0, segment: 0 };
        let puppet = &sharing.puppet;
        match kind {
            Kind::Shm => {
                _ = puppet.call(libc::SYS_dup2, &[puppet.open("/dev/shm", libc::O_TMPFILE | libc::O_RDWR), MEMFD])
            }
            Kind::SystemV => sharing.segment = puppet.call(libc::SYS_shmget, &[0, BYTES, 0o600]),
            Kind::Anonymous | Kind::Memfd => {}
        }
        puppet.truncate(PAGES);
        sharing.address = if kind == Kind::Anonymous { puppet.allocate(PAGES, MAP_SHARED) } else { sharing.map() };
        if kind == Kind::SystemV {
            puppet.call(libc::SYS_shmctl, &[sharing.segment, libc::IPC_RMID as u64]);
        }
        puppet.fill(sharing.address, FILLED, 1);
        puppet.fork();
        (sharing, Transfer::new(source))
    }

    /// Maps the object once more.
    fn map(&self) -> u64 {
        match self.kind {
            Kind::Anonymous => self.duplicate(),
            Kind::Memfd | Kind::Shm => self.puppet.map(PAGES, MAP_SHARED),
            Kind::SystemV => self.puppet.call(libc::SYS_shmat, &[self.segment]),
        }
    }

    fn duplicate(&self) -> u64 {
        self.puppet.call(libc::SYS_mremap, &[self.address, 0, BYTES, libc::MREMAP_MAYMOVE as u64])
    }

    /// Writes through a mapping and removes it.
    fn write_and_unmap(&self, address: u64) {
        self.puppet.fill(address + 7 * PAGE, 1, 2);
        match self.kind {
            Kind::SystemV => self.puppet.call(libc::SYS_shmdt, &[address]),
            _ => self.puppet.call(libc::SYS_munmap, &[address, BYTES]),
        };
    }

    fn advise(&self, page: u64, pages: u64, advice: i32) {
        self.puppet.call(libc::SYS_madvise, &[self.address + page * PAGE, pages * PAGE, advice as u64]);
    }

    fn write(&self, page: u64, pages: u64, byte: u8) {
        self.puppet.fill(self.address + page * PAGE, pages, byte);
    }
}

const KINDS: [Kind; 4] = [Kind::Anonymous, Kind::Memfd, Kind::Shm, Kind::SystemV];

#[test]
fn writes_through_mappings_are_tracked() {
    let scratch = Scratch::new();
    for kind in KINDS {
        let (sharing, mut transfer) = Sharing::start(&scratch, kind);
        transfer.track(&format!("{kind:?}"));
        for byte in [2, 3] {
            transfer.round();
            sharing.advise(0, FILLED, libc::MADV_POPULATE_READ);
            sharing.write(100, 200, byte);
            let dirty = transfer.tracker.dirty().unwrap() / PAGE;
            assert!((200..300).contains(&dirty), "{kind:?}: {dirty} pages");
            sharing.write(500 + u64::from(byte), 1, 0);
            // A page that is reclaimed, a hole next to data, and a block without data.
            for page in [600, FILLED + 10, PAGES - 10] {
                sharing.write(page + u64::from(byte), 1, byte);
                sharing.advise(page + u64::from(byte), 1, libc::MADV_PAGEOUT);
            }
        }
        assert!(transfer.is_tracked(), "{kind:?}");
        assert_eq!(transfer.tracker.untracked().unwrap().scanned_bytes, 2 * BYTES, "{kind:?}");
        transfer.finish(&format!("{kind:?}"));
    }
}

type Operation = fn(&Sharing);

/// Changes to an object that leave no dirty page table entry. The last ones need a descriptor.
const UNTRACKED_WRITES: [(&str, Operation); 12] = [
    ("exit", |sharing| {
        sharing.write(7, 1, 2);
        sharing.puppet.exit();
    }),
    ("a brief child", |sharing| {
        sharing.puppet.fork();
        sharing.write(7, 1, 2);
        sharing.puppet.exit();
    }),
    ("a new child", |sharing| {
        sharing.puppet.fork();
        sharing.write(7, 1, 2);
    }),
    ("unmapping", |sharing| sharing.write_and_unmap(sharing.address)),
    ("a brief mapping", |sharing| sharing.write_and_unmap(sharing.map())),
    ("a brief duplicate", |sharing| sharing.write_and_unmap(sharing.duplicate())),
    ("dropped page tables", |sharing| {
        sharing.write(0, FILLED, 2);
        sharing.advise(0, PAGES, libc::MADV_DONTNEED);
    }),
    ("MADV_REMOVE", |sharing| {
        sharing.advise(7, 1, libc::MADV_REMOVE);
        sharing.advise(7, 1, libc::MADV_POPULATE_READ);
    }),
    ("write", |sharing| _ = sharing.puppet.call(libc::SYS_pwrite64, &[MEMFD, sharing.address + 1200 * PAGE, 9, PAGE])),
    ("a hole", |sharing| {
        let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
        sharing.puppet.call(libc::SYS_fallocate, &[MEMFD, mode as u64, 100, 2 * PAGE]);
    }),
    ("truncation", |sharing| {
        sharing.puppet.truncate(FILLED - 5);
        sharing.puppet.truncate(PAGES);
    }),
    ("a brief mapping without an access time", |sharing| {
        let file = sharing.puppet.open(&format!("/proc/self/fd/{MEMFD}"), libc::O_RDWR | libc::O_NOATIME);
        let protection = (libc::PROT_READ | libc::PROT_WRITE) as u64;
        let address = sharing.puppet.call(libc::SYS_mmap, &[0, BYTES, protection, MAP_SHARED as u64, file, 0]);
        sharing.puppet.call(libc::SYS_close, &[file]);
        sharing.write_and_unmap(address);
    }),
];

#[test]
fn other_writes_in_the_last_interval_are_found() {
    let scratch = Scratch::new();
    // The first writes are detected in the same way for all kinds.
    for (kind, writes) in KINDS.into_iter().zip([0..8, 4..12, 4..12, 3..8]) {
        for (name, write) in &UNTRACKED_WRITES[writes] {
            let what = format!("{kind:?}, {name}");
            let (sharing, mut transfer) = Sharing::start(&scratch, kind);
            transfer.track(&what);
            write(&sharing);
            transfer.finish(&what);
        }
    }
}

#[test]
fn a_round_resumes_interrupted_tracking() {
    let scratch = Scratch::new();
    for (name, write) in UNTRACKED_WRITES {
        let (sharing, mut transfer) = Sharing::start(&scratch, Kind::Memfd);
        transfer.track(name);
        transfer.round();
        write(&sharing);
        assert!(transfer.tracker.untracked().unwrap().interrupted_bytes > 0, "{name}");
        transfer.track(name);
        transfer.finish(name);
    }
}

#[test]
fn memory_that_is_mapped_outside_the_job_is_compared() {
    let scratch = Scratch::new();
    for is_mapped_first in [false, true] {
        let (_sharing, mut transfer) = Sharing::start(&scratch, Kind::Memfd);
        let path = format!("/proc/{}/fd/{MEMFD}", processes(&transfer.source.group)[0].pid);
        let file = File::options().read(true).write(true).open(path).unwrap();
        if !is_mapped_first {
            transfer.track("unshared");
        }
        let mapping = SharedMapping::new(&file, BYTES).unwrap();
        for _ in 0..if is_mapped_first { 5 } else { 0 } {
            transfer.round();
        }
        mapping.write(PAGE, b"outside").unwrap();
        drop(mapping);
        // Another round is promised to help only a few times.
        assert_eq!(transfer.tracker.untracked().unwrap().shared_bytes > 0, is_mapped_first);
        transfer.finish("mapped outside");
    }
}

#[test]
fn memory_of_a_process_with_direct_io_is_compared() {
    let scratch = Scratch::new();
    let (sharing, mut transfer) = Sharing::start(&scratch, Kind::Anonymous);
    transfer.track("without O_DIRECT");
    sharing.puppet.open("/bin/sh", libc::O_DIRECT);
    for _ in 0..2 {
        transfer.round();
        assert!(!transfer.is_tracked());
    }
    transfer.finish("O_DIRECT");
}

#[test]
fn a_sample_of_shared_memory_loses_nothing() {
    let scratch = Scratch::new();
    let (puppet, mut migration) = Migration::start(&scratch);
    let address = puppet.allocate(PAGES, MAP_SHARED);
    puppet.fill(address, FILLED, 1);
    migration.round();
    puppet.fill(address, 300, 2);
    let sample = migration.sample();
    assert!(sample.resident_bytes >= FILLED * PAGE && sample.dirty_bytes < 100 * PAGE, "{sample:?}");
    migration.finish();
}

#[test]
fn an_abort_leaves_shared_memory_untracked() {
    let scratch = Scratch::new();
    let (sharing, mut transfer) = Sharing::start(&scratch, Kind::Shm);
    transfer.track("abort");
    let pid = processes(&transfer.source.group)[0].pid;
    let state = || {
        let is_registered = vm::detailed_maps(pid).unwrap().iter().any(|mapping| mapping.has(b"uw"));
        (is_registered, has_attributes(&format!("/proc/{pid}/fd/{MEMFD}")))
    };
    assert_eq!(state(), (true, true));
    drop(transfer.tracker);
    // The child of a concurrent test holds the userfaultfds until its execve(2). A fork waits for that at most.
    sharing.puppet.fork();
    while state().0 {
        std::thread::sleep(Duration::from_millis(1));
    }
    assert_eq!(state(), (false, false));
}

#[test]
fn guard_pages_in_tracked_memory_are_restored() {
    const MADV_GUARD_INSTALL: u64 = 102;
    let scratch = Scratch::new();
    for rounds in 0..2 {
        let (puppet, mut migration) = Migration::start(&scratch);
        let address = puppet.allocate(PAGES, MAP_SHARED);
        puppet.fill(address, FILLED, 1);
        migration.round();
        puppet.fill(address, 9, 2);
        for page in [5, PAGES - 1] {
            puppet.call(libc::SYS_madvise, &[address + page * PAGE, PAGE, MADV_GUARD_INSTALL]);
        }
        for _ in 0..rounds {
            migration.round();
        }
        migration.finish();
    }
}

#[test]
fn randomly_changing_shared_memory_is_copied_exactly() {
    let scratch = Scratch::new();
    let seeds = std::env::var("MIGD_CHURN_SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(1_u64);
    let first = std::env::var("MIGD_CHURN_FIRST").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1);
    for seed in first..first + seeds {
        let rarity = ["300", "1500"][seed as usize % 2];
        let mut transfer = Transfer::new(Source::start(&scratch, "sharers", &[&seed.to_string(), rarity]));
        for round in 0..2 + seed % 5 {
            transfer.round();
            std::thread::sleep(Duration::from_millis((seed + round) * 7 % 20));
        }
        eprintln!("seed {seed}: {:?}", transfer.tracker.untracked().unwrap());
        transfer.finish(&format!("seed {seed}"));
    }
}
