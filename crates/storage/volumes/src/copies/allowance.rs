//! Keeps a node's transfers within the daemon's memory limit, at which the kernel would kill it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The memory that a transfer needs for an entry besides its name.
const ENTRY_BYTES: u64 = 340;
/// The rest of the daemon has this much, or half of a small limit.
const OTHER_BYTES: u64 = 128 << 20;

/// The memory of all transfers of a node.
#[derive(Debug)]
pub(crate) struct Allowance {
    limit_bytes: u64,
    used_bytes: AtomicU64,
}

/// The part of the allowance that a transfer has, until it is dropped.
#[derive(Debug)]
pub(crate) struct Share {
    allowance: Arc<Allowance>,
    bytes: u64,
}

impl Allowance {
    /// For a daemon with this limit.
    pub fn new(limit_bytes: u64) -> Arc<Allowance> {
        Arc::new(Allowance { limit_bytes, used_bytes: AtomicU64::new(0) })
    }

    pub fn share(self: &Arc<Self>) -> Share {
        Share { allowance: Arc::clone(self), bytes: 0 }
    }
}

impl Share {
    /// Adds an entry with this name. The error is transient if other transfers cause it.
    pub fn add(&mut self, name: &[u8]) -> io::Result<()> {
        let bytes = ENTRY_BYTES + name.len() as u64;
        let Allowance { limit_bytes, used_bytes } = &*self.allowance;
        let room = limit_bytes - OTHER_BYTES.min(limit_bytes / 2);
        self.bytes += bytes;
        if used_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes <= room {
            return Ok(());
        }
        let (kind, beside) = match self.bytes <= room {
            true => (io::ErrorKind::ResourceBusy, " beside the node's other transfers and standby copies"),
            false => (io::ErrorKind::OutOfMemory, ""),
        };
        let message = format!(
            "copying so many files{beside} would exceed the daemon's memory limit of {} MiB; \
             raise memory-max in its configuration, and restart it",
            limit_bytes >> 20
        );
        Err(io::Error::new(kind, message))
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.allowance.used_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_share_the_limit_and_return_their_parts() {
        let allowance = Allowance::new(2 * 3 * ENTRY_BYTES);
        let fill = |share: &mut Share, count| (0..count).try_for_each(|_| share.add(b"")).map_err(|it| it.kind());
        let mut first = allowance.share();
        assert_eq!(fill(&mut first, 2), Ok(()));
        assert_eq!(fill(&mut allowance.share(), 2), Err(io::ErrorKind::ResourceBusy));
        assert_eq!(fill(&mut first, 1), Ok(()));
        drop(first);
        assert_eq!(fill(&mut allowance.share(), 4), Err(io::ErrorKind::OutOfMemory));
    }
}
