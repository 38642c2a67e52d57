//! Estimates the memory that a dump or a restore allocates, so that it can be [prefaulted](sys::heap) before the
//! pause.

/// For each item: its part of the image, encoded and decoded, and the system calls that are injected for it. Most of a
/// thread's part is its vector registers.
const PROCESS_BYTES: usize = 24 << 10;
const THREAD_BYTES: usize = 5 << 10;
const SOCKET_BYTES: usize = 384;
/// What a thread that reads /proc keeps for each process and thread.
const PROCESS_INFO_BYTES: usize = 8 << 10;
const THREAD_INFO_BYTES: usize = 128;

/// The items of a job that its image grows with.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ItemCounts {
    pub processes: usize,
    pub threads: usize,
    pub sockets: usize,
}

impl ItemCounts {
    /// The bytes that the tracer allocates.
    pub fn tracer_bytes(self) -> usize {
        self.processes * PROCESS_BYTES + self.threads * THREAD_BYTES + self.sockets * SOCKET_BYTES
    }

    /// The bytes that each other thread of a dump allocates.
    pub fn reader_bytes(self) -> usize {
        self.processes * PROCESS_INFO_BYTES + self.threads * THREAD_INFO_BYTES
    }
}
