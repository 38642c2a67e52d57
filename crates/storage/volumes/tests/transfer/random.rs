//! Seeded file operations between and during rounds, with aborts, broken connections and returns to stale and partial
//! copies.
//!
//! A transfer must leave the source's tree as it is and make the target's equal to it, so the operations go on as on
//! one disk.
//! `FILES_SEED` and `FILES_SECONDS` choose other and longer runs.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::fs::{CWD, FallocateFlags, FileType, Mode, OFlags, RenameFlags, XattrFlags};
use sys::fs::flags;
use volumes::transfer::Transfer;
use volumes::{ImageSpec, Location, StorageError};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::snapshot::{Snapshot, assert_same, snapshot};
use super::support::{DATA, Link, Node, OWNER, Python, directory, isolated, settle};

const FILES: [&str; 4] = ["f0", "f1", "f2", "f3"];

pub struct Random(pub u64);

impl Random {
    pub fn below(&mut self, end: u64) -> u64 {
        self.0 = xxh3_64_with_seed(b"next", self.0);
        self.0 % end
    }

    fn path(&mut self, depth: u64, is_directory: bool) -> PathBuf {
        let above: PathBuf = (0..depth).map(|_| format!("d{}", self.below(2))).collect();
        above.join(if is_directory { format!("d{}", self.below(2)) } else { format!("f{}", self.below(4)) })
    }

    /// Often a multiple of the page size.
    fn offset(&mut self) -> u64 {
        self.below(12) * 4096 + self.below(2) * self.below(4096)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Directory,
    Image,
    Files,
}

/// One operation. Many fail, since their paths are random.
pub fn operate(root: &Path, kind: Kind, random: &mut Random) -> io::Result<()> {
    let is_tree = kind != Kind::Files;
    let depth = if is_tree { random.below(3) } else { 0 };
    let is_directory = is_tree && random.below(4) == 0;
    let (any, peer) = (root.join(random.path(depth, is_directory)), root.join(random.path(depth, is_directory)));
    let other_depth = random.below(depth + 1);
    let (file, other) = (root.join(random.path(depth, false)), root.join(random.path(other_depth, false)));
    // Mostly away from the start, because a write to the first page counts as a change of the following 2 MiB.
    let (at, length) = (random.offset() + random.below(4) * 13 * 4096, random.offset() / 2 + 1);
    let (page, pages) = (at / 4096 * 4096, length.next_multiple_of(4096));
    let how = OFlags::RDWR | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let open = || rustix::fs::open(&file, how, Mode::from_raw_mode(0o644)).map(File::from);
    let allocate = |flags| Ok(rustix::fs::fallocate(open()?, flags, at, length)?);
    let shift = |flags| Ok(rustix::fs::fallocate(open()?, flags, page, pages)?);
    match random.below(if is_tree { 37 } else { 27 }) {
        0..=4 => open()?.write_all_at(&vec![random.below(4) as u8; length as usize], at),
        5 => open()?.set_len(at),
        6 => open()?.set_len(open()?.metadata()?.len()),
        7 | 8 => allocate(FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE),
        9 => allocate(FallocateFlags::KEEP_SIZE),
        10 => allocate(FallocateFlags::empty()),
        11 => fs::rename(file, other),
        12 => fs::rename(any, peer),
        13 => Ok(rustix::fs::renameat_with(CWD, any, CWD, peer, RenameFlags::EXCHANGE)?),
        14 => fs::hard_link(file, other),
        15 => fs::remove_file(file),
        16 if !any.is_symlink() => fs::set_permissions(any, fs::Permissions::from_mode(random.below(0o10000) as u32)),
        17 => lchown(any, Some(random.below(3) as u32), Some(random.below(3) as u32)),
        18 => Ok(rustix::fs::lsetxattr(any, "user.a", &at.to_le_bytes(), XattrFlags::empty())?),
        16 | 19 => Ok(rustix::fs::lremovexattr(any, "user.a")?),
        20 => allocate(FallocateFlags::ZERO_RANGE),
        21 => shift([FallocateFlags::COLLAPSE_RANGE, FallocateFlags::INSERT_RANGE][random.below(2) as usize]),
        22 | 23 => {
            let (file, buffer) = (open()?, vec![random.below(256) as u8; pages as usize + 4096]);
            rustix::fs::fcntl_setfl(&file, OFlags::DIRECT)?;
            file.write_all_at(&buffer[buffer.as_ptr().addr().wrapping_neg() % 4096..][..pages as usize], page)
        }
        24 => {
            let from = rustix::fs::open(&other, how - OFlags::CREATE, Mode::empty())?;
            let (mut from_at, mut at) = (random.offset(), at);
            Ok(rustix::fs::copy_file_range(from, Some(&mut from_at), open()?, Some(&mut at), length as usize)
                .map(drop)?)
        }
        25 | 26 => {
            let file = open()?;
            file.write_all_at(&random.below(u64::MAX).to_le_bytes(), at)?;
            file.sync_data()
        }
        27 => symlink(format!("nowhere{at}"), any),
        28 => Ok(rustix::fs::mknodat(CWD, file, FileType::Fifo, Mode::from_raw_mode(0o640), 0)?),
        29 if random.below(3) == 0 => fs::remove_dir_all(any),
        // A directory with this many entries is renamed on the target too.
        33 if any.is_dir() => (0..20).try_for_each(|number| fs::write(any.join(format!("p{number}")), "")),
        34 => fs::rename(root.join(random.path(depth, true)), root.join(random.path(other_depth, true))),
        // Immutable, append-only, no-dump and no-atime, mostly without the first two.
        35 | 36 if any.symlink_metadata().is_ok_and(|found| found.is_file() || found.is_dir()) => {
            let (file, wanted) = (File::open(any)?, random.below(16) as u32 * 0x10);
            let wanted = if random.below(3) == 0 { wanted } else { wanted & !flags::PROTECTIVE };
            flags::set(file.as_fd(), flags::get(file.as_fd())? & !0xf0 | wanted)
        }
        _ => fs::create_dir(root.join(random.path(depth.min(1), true))),
    }
}

/// A volume that migrates between three nodes.
struct World {
    kind: Kind,
    location: Location,
    nodes: [Node; 3],
    at: usize,
    random: Random,
    /// Whether some rounds wait until the files' times are settled, so that later rounds skip the unchanged ones.
    is_slow: bool,
}

impl World {
    fn new(kind: Kind, name: &str, seed: u64, is_slow: bool) -> World {
        let make = if kind == Kind::Image { Node::on_tmpfs } else { Node::on_ext4 };
        let nodes = ["a", "b", "c"].map(|node| make(&format!("{name}{node}")));
        let location = match kind {
            Kind::Image => Location::Image(ImageSpec::new(OWNER.to_owned(), 32 << 20, 0)),
            _ => directory(),
        };
        for node in &nodes[..if kind == Kind::Files { 3 } else { 1 }] {
            fs::create_dir_all(node.data()).unwrap();
        }
        nodes[0].storage.open_or_create(&location).unwrap();
        World { kind, location, nodes, at: 0, random: Random(seed), is_slow }
    }

    fn operate(&mut self, root: &Path) {
        for _ in 0..self.random.below(40) {
            let _ = operate(root, self.kind, &mut self.random);
        }
    }

    fn snapshot(&self, node: usize) -> Snapshot {
        let Some(root) = self.nodes[node].storage.open(&self.location).unwrap() else { return Snapshot::new() };
        let mut snapshot = snapshot(&root.proc_path(), self.kind == Kind::Image);
        snapshot.retain(|path, _| self.kind != Kind::Files || path != Path::new(""));
        snapshot
    }

    /// Runs a round, often with concurrent operations.
    fn race(&mut self, transfer: &mut Transfer, root: &Path) -> Result<(), StorageError> {
        let (is_done, kind) = (AtomicBool::new(self.random.below(2) == 0), self.kind);
        let mut random = Random(self.random.below(u64::MAX));
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for _ in (0..200).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                    let _ = operate(root, kind, &mut random);
                }
            });
            let round = transfer.round();
            is_done.store(true, Ordering::Relaxed);
            round.map(drop)
        })
    }

    /// Runs one long transfer with many aborted pauses, so that a missed change has no walk to repair it. A second
    /// process writes through a mapping. Returns the number of pauses.
    fn follow(&mut self, time: Duration, when: &str) -> u32 {
        let source = self.nodes[0].storage.open(&self.location).unwrap().unwrap();
        let (root, mut link) = (source.proc_path(), Link::new(&self.nodes[0], &self.nodes[1]));
        let mut job = Python::in_directory(Path::new("/"));
        job.run(&format!("os.chdir({root:?})"));
        job.run("import random; file = os.open('mapped', os.O_RDWR | os.O_CREAT); os.write(file, bytes(1 << 20))");
        job.run("memory = mmap.mmap(file, 0); import threading, time; writer = None");
        job.run("def write(): [(memory.__setitem__(random.randrange(3 << 12, 1 << 20), random.randrange(256)), time.sleep(1e-4)) for _ in range(20)]");
        assert_eq!(link.transfer.plan_tree(&[OWNER], &self.location, &self.location).unwrap(), None);
        let (begin, mut pauses) = (Instant::now(), 0);
        while pauses == 0 || begin.elapsed() < time {
            job.run("writer = threading.Thread(target=write); writer.start()");
            for _ in 0..self.random.below(3) + u64::from(pauses == 0) {
                self.race(&mut link.transfer, &root).unwrap_or_else(|error| panic!("{when}: {error}"));
            }
            self.operate(&root);
            job.run("writer.join()");
            link.transfer.last_round().unwrap_or_else(|error| panic!("{when}: {error}"));
            assert_same(&self.snapshot(0), &self.snapshot(1), &format!("in pause {pauses} {when}"));
            link.transfer.resume();
            pauses += 1;
        }
        link.commit();
        pauses
    }

    /// Returns whether the last round has run.
    fn copy(&mut self, transfer: &mut Transfer, root: &Path) -> Result<bool, StorageError> {
        match self.kind {
            Kind::Files => transfer.plan_files(OWNER, Path::new(DATA), &FILES.map(str::as_bytes), &self.location)?,
            _ => assert_eq!(transfer.plan_tree(&[OWNER], &self.location, &self.location)?, None),
        }
        if self.random.below(4) == 0 {
            transfer.disable_tracking();
        }
        if self.is_slow {
            (0..10).for_each(|_| self.operate(root));
            settle();
            transfer.round()?;
        }
        for _ in 0..self.random.below(6) {
            self.operate(root);
            self.race(transfer, root)?;
        }
        self.operate(root);
        if !self.is_slow && self.random.below(8) == 0 {
            return Ok(false);
        }
        let before = self.snapshot(self.at);
        transfer.last_round()?;
        assert_same(&before, &self.snapshot(self.at), "at the source");
        Ok(true)
    }

    /// Returns whether the volume has moved.
    fn step(&mut self, when: &str) -> bool {
        let to = (self.at + 1 + self.random.below(2) as usize) % 3;
        let source = self.nodes[self.at].storage.open(&self.location).unwrap().unwrap();
        let root = source.proc_path();
        self.operate(&root);
        let is_fragile = !self.is_slow && self.random.below(4) == 0;
        let magnitude = 1 << (8 + self.random.below(12));
        let bytes = if is_fragile { self.random.below(magnitude) as usize } else { usize::MAX };
        let had_copy = self.nodes[to].storage.open(&self.location).unwrap().is_some();
        let mut link = Link::breaking_after(bytes, &self.nodes[self.at], &self.nodes[to]);
        let is_complete = match self.copy(&mut link.transfer, &root) {
            Err(StorageError::Connection(_)) if is_fragile => false,
            copied => copied.unwrap_or_else(|error| panic!("{when}: {error}")),
        };
        if !is_complete || self.random.below(8) == 0 {
            link.abort();
            assert!(had_copy || self.snapshot(to).is_empty(), "{when}: an abort has left a copy");
            return false;
        }
        link.commit();
        assert_same(&self.snapshot(self.at), &self.snapshot(to), when);
        self.at = to;
        true
    }
}

pub fn seed_and_time() -> (u64, Duration) {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse::<u64>().unwrap());
    (number("FILES_SEED", 1), Duration::from_secs(number("FILES_SECONDS", 2)))
}

fn run(kind: Kind) {
    let (first, time) = seed_and_time();
    std::thread::scope(|scope| {
        if kind != Kind::Files {
            scope.spawn(move || {
                let pauses = World::new(kind, "long", first, false).follow(time, &format!("with FILES_SEED={first}"));
                println!("{kind:?}, one transfer: {pauses} pauses");
            });
        }
        for index in 0..4 {
            scope.spawn(move || {
                let mut world = World::new(kind, &index.to_string(), first * 4 + index, index > 0);
                let (begin, mut steps, mut moves) = (Instant::now(), 0, 0);
                while begin.elapsed() < time {
                    moves += u32::from(world.step(&format!("in step {steps} of world {index}, FILES_SEED={first}")));
                    steps += 1;
                }
                println!("{kind:?}, world {index}: {steps} transfers, {moves} committed");
            });
        }
    });
}

#[test]
fn random_operations_on_a_directory_are_replicated() {
    isolated(|| run(Kind::Directory));
}

#[test]
fn random_operations_on_an_image_are_replicated() {
    isolated(|| run(Kind::Image));
}

#[test]
fn random_operations_on_single_files_are_replicated() {
    isolated(|| run(Kind::Files));
}
