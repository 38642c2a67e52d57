//! Reads the pages that stayed behind from the source's frozen processes.

use std::collections::BTreeMap;
use std::io;

use checkpoint_model::ranges::SpanSet;
use sys::Pid;
use sys::memory::vm::{self, Memory, Remote};

use super::backlog::PageRequest;
use super::notice::{Notice, Subject};

/// The pages that the target lacks. Any thread may read them, for as long as the `Source` is frozen.
#[derive(Debug, Default)]
pub struct PageStore {
    processes: BTreeMap<u32, Stored>,
    /// Whether the job has several processes. process_vm_readv(2) is faster than `/proc/PID/mem`, but would copy the
    /// pages that they share.
    may_share_pages: bool,
}

#[derive(Debug)]
struct Stored {
    pid: Pid,
    memory: Memory,
    pages: SpanSet,
}

impl PageStore {
    pub fn new(may_share_pages: bool) -> PageStore {
        PageStore { processes: BTreeMap::new(), may_share_pages }
    }

    pub fn add(&mut self, process: u32, pid: Pid, memory: Memory, pages: SpanSet) {
        self.processes.insert(process, Stored { pid, memory, pages });
    }

    /// The size of all pages in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.processes.values().map(|stored| stored.pages.length()).sum()
    }

    /// Lists the pages, as messages for `Target::take_post_copy`. The target may
    /// request pages as soon as it has them.
    ///
    /// # Errors
    /// The error of `send`.
    pub fn announce(&self, send: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        Notice::send(Subject::Missing, self.processes.iter().map(|(process, stored)| (*process, &stored.pages)), send)
    }

    /// Reads the pages of a request into `buffer`, which must have their size.
    ///
    /// # Errors
    /// The pages didn't stay behind, or their process was killed.
    pub fn read(&self, request: PageRequest, buffer: &mut [u8]) -> io::Result<()> {
        let PageRequest { process, span } = request;
        let stored = self.processes.get(&process).filter(|stored| stored.pages.covers(span));
        let Some(stored) = stored.filter(|_| buffer.len() as u64 == span.length()) else {
            let message = format!("process {process} left no pages at {:x}-{:x}", span.start, span.end);
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        };
        let remote = [Remote { address: span.start, length: buffer.len() }];
        let done = if self.may_share_pages { 0 } else { vm::read_vectored(stored.pid, buffer, &remote)? };
        stored.memory.read(span.start + done as u64, &mut buffer[done..])
    }
}
