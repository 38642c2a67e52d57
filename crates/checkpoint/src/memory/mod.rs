//! Transfers a job's memory: pre-copy with dirty page tracking on the source, and writing into stubs on the target.
//!
//! The source's [`Tracker`] sends [`Layout`]s (the mappings) and [`MemoryChunk`]s (their content) through a
//! [`MemorySink`] to the target's [`Filler`].
//!
//! | module | contents |
//! | --- | --- |
//! | `layout`, `ranges` | the layout format, and sets of address ranges |
//! | `tracker`, `policy`, `stop` | pre-copy rounds, and the decision to freeze |
//! | `address_space`, `reader`, `clean_ranges`, `pte_markers`, `direct_io` | finding and reading dirty pages |
//! | `excerpt` | sampling pages for a prediction |
//! | `areas`, `flags`, `files` | classifying mappings, their flags and their files |
//! | `shared_objects`, `hugetlb`, `cow` | shared memory, huge pages, and pages shared since a fork |
//! | `filler`, `placement`, `mapping`, `deferred`, `reopened`, `stubs` | creating and filling the mappings on the target |
//!
//! Invariants:
//! - A page that isn't sent reads on the target as its backing: zeros, or the file's bytes.
//! - The target's content depends only on the sequence of layouts and chunks, so the source always knows it
//!   ([`ProcessLayout::kept`] is computed on both sides).
//! - Tracking leaves nothing behind. The job can see it only in `/proc`, and in an extended attribute of large shared
//!   memory files (`shared_objects::tripwire`).
//!
//! Limits:
//! - Shared mappings of named files aren't copied. The file must be on the target by the time of the restore.
//! - NUMA policies aren't preserved, nor is overcommit accounting of mappings that are no longer writable.
//! - Shared memory that is small, uses huge pages or is mapped outside the job is read entirely during the pause. So is
//!   shared memory whose tracking was interrupted after the last round began (`shared_objects::tracking`).
//! - During tracking, the kernel doesn't merge a new mapping with its neighbors, so mremap(2) of both at once fails.
//! - Flags set by madvise(2), mlock(2) or mseal(2) during pre-copy can be lost; see `flags`.

mod address_space;
mod areas;
mod clean_ranges;
mod cow;
mod deferred;
mod direct_io;
mod excerpt;
mod files;
mod filler;
mod flags;
mod hugetlb;
mod layout;
mod mapping;
mod placement;
mod policy;
mod pte_markers;
mod ranges;
mod reader;
mod reopened;
mod shared_objects;
mod stop;
mod stubs;
mod tracker;

use std::io;
use std::time::Duration;

pub(crate) use areas::blockers;
pub use areas::{Obstacle, obstacles};
pub(crate) use files::{FileMapping, file_mappings};
pub use filler::Filler;
pub(crate) use flags::may_lose_protection;
pub(crate) use layout::MappedFile;
pub use layout::{
    Area, AreaFlags, Backing, KernelArea, Layout, OBJECT_BASE, ObjectKind, ProcessLayout, Protection, SharedObject,
    Zombie,
};
pub(crate) use mapping::KEYS;
pub use placement::Placement;
pub use policy::{Budget, Next, Policy, Reason};
pub use ranges::{Span, SpanSet};
pub use reader::UnreadBatch;
pub use stop::StopProcess;
pub use stubs::{Argument, Batch, Call, MAX_CALLS, MAX_DATA, Stubs};
pub use tracker::{Inject, TrackedProcess, Tracker};

/// Preferred address of the region for injected syscalls: below the usual link addresses of programs.
pub(crate) const REGION_AT: u64 = 0x10_0000;
/// Bytes in a page.
const PAGE: u64 = 4096;

/// Some of a process's memory, or of a shared object's ([`SharedObject::sink_process`]).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryChunk<'a> {
    /// The job PID, or [`OBJECT_BASE`] plus the object's id.
    pub process: u32,
    /// The page-aligned address, or the offset in a shared object.
    pub address: u64,
    /// Whole pages.
    pub data: &'a [u8],
}

/// Receives the layouts and pages that the source reads. They must reach the target's [`Filler`] in the same order.
pub trait MemorySink {
    /// Sends a new layout, to which the following chunks refer.
    ///
    /// # Errors
    /// Any error aborts the migration.
    fn layout(&mut self, layout: Layout) -> io::Result<()>;

    /// Sends one chunk of pages.
    ///
    /// # Errors
    /// Any error aborts the migration.
    fn pages(&mut self, chunk: MemoryChunk<'_>) -> io::Result<()>;

    /// Sends several ascending, non-overlapping chunks of one process, at most 1 MiB in all. Override it to write them
    /// with one `writev`.
    ///
    /// # Errors
    /// Any error aborts the migration.
    fn batch(&mut self, chunks: &[MemoryChunk<'_>]) -> io::Result<()> {
        chunks.iter().try_for_each(|chunk| self.pages(*chunk))
    }

    /// Takes a batch that another thread will [read](UnreadBatch::read) and send, or returns it to be read by the caller.
    ///
    /// # Errors
    /// Any error aborts the migration.
    fn delegate(&mut self, batch: UnreadBatch) -> io::Result<Option<UnreadBatch>> {
        Ok(Some(batch))
    }

    /// Waits until all delegated batches have been read.
    ///
    /// # Errors
    /// Any error aborts the migration.
    fn await_reads(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// Called between the steps of a pass, including those that find nothing to send.
    ///
    /// # Errors
    /// Any error aborts the migration.
    fn check_deadline(&self) -> io::Result<()> {
        Ok(())
    }
}

/// Statistics of one pre-copy round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RoundStats {
    /// Bytes handed to the sink.
    pub bytes: u64,
    /// Pages handed to the sink.
    pub pages: u64,
    /// Bytes of private memory that are dirty at the end of the round. [`Tracker::dirty`] also counts shared memory.
    pub dirty_left: u64,
}

/// A measurement of a job's memory: see [`Tracker::sample`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Sample {
    /// Bytes in all private pages and shared objects. Zero pages count, and so does each process's view of a page that
    /// is shared since a fork.
    pub resident_bytes: u64,
    /// Bytes of tracked memory that were dirtied.
    pub dirty_bytes: u64,
    /// The time in which they were dirtied, which the scans make longer than requested.
    pub interval: Duration,
    /// The memory whose writes weren't counted.
    pub untracked: Untracked,
}

/// Memory that is read during the pause whether or not it has changed: see [`Tracker::untracked`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Untracked {
    /// Bytes of processes whose writes can't be tracked. They are read and sent.
    pub private_bytes: u64,
    /// Bytes of shared memory whose writes can't be tracked. They are read and hashed, and only changed pages are sent.
    pub shared_bytes: u64,
    /// Like `shared_bytes`, but for shared memory whose tracking was interrupted, as by a fork or an exit. Another round
    /// resumes it.
    pub interrupted_bytes: u64,
    /// Bytes of tracked shared memory, counted once for each process that maps them. Only their page tables are read,
    /// which takes about 0.8 ms per GB, spread over up to four CPUs.
    pub scanned_bytes: u64,
}
