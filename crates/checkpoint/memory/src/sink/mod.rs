//! The interface through which memory leaves the source, and the figures of a round.

pub(crate) mod reader;

use std::io;
use std::time::Duration;

use checkpoint_model::image::layout::Layout;

use crate::sink::reader::UnreadBatch;

/// Some of a process's memory, or of a shared object's (`SharedObject::sink_process`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryChunk<'a> {
    /// The job PID, or `OBJECT_BASE` plus the object's id.
    pub process: u32,
    /// The page-aligned address, or the offset in a shared object.
    pub address: u64,
    /// Whole pages.
    pub data: &'a [u8],
}

/// Receives the layouts and pages that the source reads. They must reach the target's [`crate::Filler`] in the same order.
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
    /// Bytes of private memory that are dirty at the end of the round. [`crate::Tracker::dirty`] also counts shared memory.
    pub dirty_left: u64,
}

/// A measurement of a job's memory: see [`crate::Tracker::sample`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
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

/// Memory that is read during the pause whether or not it has changed: see [`crate::Tracker::untracked`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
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
