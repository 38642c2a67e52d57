//! Notices the machine's processes whose send on a socket fails with a given error, without trapping any call.

use std::io;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use super::ebpf::{Shared, Tracepoint};
use crate::bpf_loader;

/// The attached program.
#[derive(Debug)]
pub struct FailedSends {
    /// A process has the slot of its PID's low bits.
    pids: Shared<[AtomicU32; 256]>,
    _tracepoint: Tracepoint,
}

impl FailedSends {
    /// Starts watching for this errno.
    ///
    /// # Errors
    /// Before Linux 6.3, and without the privileges for eBPF.
    pub fn watch(errno: i32) -> io::Result<FailedSends> {
        let pids = Shared::new()?;
        let program =
            bpf_loader!("failed_sends").set("errno", errno).share("pids", &pids).load()?.program("note_send")?;
        Ok(FailedSends { _tracepoint: Tracepoint::attach(c"sock_send_length", program)?, pids })
    }

    /// The processes that have had the error since the last call, by their PIDs in the initial namespace.
    pub fn take(&self) -> Vec<u32> {
        self.pids.iter().map(|slot| slot.swap(0, Relaxed)).filter(|pid| *pid != 0).collect()
    }
}
