//! Writes a batch of private anonymous pages into a stub, from any thread.

use std::io;
use std::sync::Arc;

use sys::Pid;
use sys::memory::uffd::WriteTracker;
use sys::memory::vm;

use crate::sink::MemoryChunk;

/// The permission to write one batch: see `Target::plan_batch`.
#[derive(Debug)]
pub struct Placement {
    pub pid: Pid,
    /// Set if the pages are probably absent, and their mapping is registered with this userfaultfd.
    pub fresh: Option<Arc<WriteTracker>>,
}

impl Placement {
    /// Writes the chunks for which it was planned.
    ///
    /// # Errors
    /// The stub is gone, or the node has no memory.
    pub fn write(self, mut chunks: &[MemoryChunk<'_>]) -> io::Result<()> {
        if let Some(fresh) = &self.fresh {
            chunks = &chunks[chunks.iter().take_while(|chunk| fresh.copy(chunk.address, chunk.data).is_ok()).count()..];
        }
        if chunks.is_empty() {
            return Ok(());
        }
        let written = vm::write_vectored(self.pid, chunks.iter().map(|chunk| (chunk.address, chunk.data)))?;
        let is_whole = written == chunks.iter().map(|chunk| chunk.data.len()).sum::<usize>();
        is_whole
            .then_some(())
            .ok_or_else(|| io::Error::other("a page of the job can't be written; is the memory full?"))
    }
}
