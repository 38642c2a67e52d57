//! A program whose every memory operation the test dictates, and a migration of it.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use checkpoint_memory::Tracker;
use checkpoint_memory::sink::{MemoryChunk, MemorySink, RoundStats, Sample};
use checkpoint_model::image::layout::Layout;
use checkpoint_model::job::TrackedProcess;
use sys::libc;

use super::support::{Scratch, Target, inject, new_tracker};
use super::{Source, assert_same, processes};

pub const PAGE: u64 = 4096;
/// The descriptor of the program's memfd.
pub const MEMFD: u64 = 100;

const FILL: i64 = -1;
const FORK: i64 = -2;
const STRING: i64 = -3;

/// Sends requests to `fixtures/puppet.c`.
pub struct Puppet(UnixStream);

impl Puppet {
    pub fn start(scratch: &Scratch) -> (Puppet, Source) {
        let source = Source::start(scratch, "puppet", &[]);
        (Puppet(source.mailbox.try_clone().unwrap()), source)
    }

    /// Runs a syscall that must succeed.
    pub fn call(&self, number: i64, arguments: &[u64]) -> u64 {
        let mut words = [0; 7];
        words[0] = number.cast_unsigned();
        words[1..=arguments.len()].copy_from_slice(arguments);
        (&self.0).write_all(&words.map(u64::to_ne_bytes).concat()).unwrap();
        let mut response = [0; 8];
        (&self.0).read_exact(&mut response).unwrap();
        let result = i64::from_ne_bytes(response);
        u64::try_from(result).unwrap_or_else(|_| panic!("syscall {number} with {arguments:x?} returned {result}"))
    }

    /// Maps the start of the memfd for reading and writing.
    pub fn map(&self, pages: u64, flags: i32) -> u64 {
        let protection = (libc::PROT_READ | libc::PROT_WRITE) as u64;
        self.call(libc::SYS_mmap, &[0, pages * PAGE, protection, flags as u64, MEMFD, 0])
    }

    /// Maps anonymous memory for reading and writing.
    pub fn allocate(&self, pages: u64, flags: i32) -> u64 {
        self.map(pages, flags | libc::MAP_ANONYMOUS)
    }

    /// Sets the size of the memfd.
    pub fn truncate(&self, pages: u64) {
        self.call(libc::SYS_ftruncate, &[MEMFD, pages * PAGE]);
    }

    /// Forks. The child executes all requests until [`Puppet::exit`].
    pub fn fork(&self) {
        self.call(FORK, &[]);
    }

    pub fn exit(&self) {
        self.call(libc::SYS_exit, &[0]);
    }

    /// Opens a path of at most 47 bytes.
    pub fn open(&self, path: &str, flags: i32) -> u64 {
        let mut bytes = [0; 48];
        bytes[..path.len()].copy_from_slice(path.as_bytes());
        let words: Vec<u64> = bytes.as_chunks().0.iter().copied().map(u64::from_ne_bytes).collect();
        self.call(libc::SYS_open, &[self.call(STRING, &words), flags as u64, 0o600])
    }

    pub fn fill(&self, address: u64, pages: u64, byte: u8) {
        self.call(FILL, &[address, byte.into(), pages * PAGE]);
    }
}

/// The migration of a puppet's memory.
pub struct Migration {
    pub source: Source,
    pub tracker: Tracker,
    pub target: Target,
}

impl Migration {
    pub fn start(scratch: &Scratch) -> (Puppet, Migration) {
        let (puppet, source) = Puppet::start(scratch);
        (puppet, Migration { source, tracker: new_tracker(), target: Target::new(scratch) })
    }

    pub fn round(&mut self) -> RoundStats {
        self.source.round(&mut self.tracker, &mut self.target)
    }

    /// Starts tracking without sending pages.
    pub fn sample(&mut self) -> Sample {
        let Source { group, mailbox, .. } = &mut self.source;
        let inject = &mut |process: TrackedProcess| inject(process.pid, mailbox).map(Some);
        self.tracker.sample(&processes(group), inject, Duration::ZERO).unwrap()
    }

    /// Runs a round, and calls `action` between its layout, which must have changed, and its pages.
    pub fn round_with(&mut self, action: impl FnOnce()) {
        let mut sink = AfterLayout { target: &mut self.target, action: Some(action) };
        self.source.round(&mut self.tracker, &mut sink);
        assert!(sink.action.is_none(), "the round sent no layout");
    }

    /// Freezes the program, sends the rest, and compares the memory on both sides.
    pub fn finish(&mut self) -> RoundStats {
        self.source.group.freeze();
        let (_, stats) = self.tracker.finish(&processes(&self.source.group), &mut self.target).unwrap();
        self.target.filler.finish(&mut self.target.stubs).unwrap();
        assert_same(&self.source, &self.target);
        stats
    }
}

struct AfterLayout<'a, F> {
    target: &'a mut Target,
    action: Option<F>,
}

impl<F: FnOnce()> MemorySink for AfterLayout<'_, F> {
    fn layout(&mut self, layout: Layout) -> io::Result<()> {
        self.target.layout(layout)?;
        self.action.take().into_iter().for_each(|action| action());
        Ok(())
    }

    fn pages(&mut self, chunk: MemoryChunk<'_>) -> io::Result<()> {
        self.target.pages(chunk)
    }
}
