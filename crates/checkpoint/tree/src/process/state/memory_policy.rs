//! A thread's NUMA policy: see set_mempolicy(2).

use checkpoint_model::image::MemoryPolicy;
use serde_bytes::ByteBuf;
use sys::inject::{Address, Results, Slot, SyscallBatch};
use sys::libc;

/// The bytes of a mask of the most nodes that Linux supports.
const MASK_BYTES: usize = 128;

/// An injected syscall that reads the policy.
pub(crate) struct Query {
    call: Slot,
    mode: Address,
    nodes: Address,
}

impl Query {
    pub fn append(batch: &mut SyscallBatch) -> Query {
        let (mode, nodes) = (batch.reserve(8), batch.reserve(MASK_BYTES));
        let arguments = [mode.into(), nodes.into(), (8 * MASK_BYTES).into(), 0.into(), 0.into()];
        Query { call: batch.syscall(libc::SYS_get_mempolicy, &arguments), mode, nodes }
    }

    /// `None` for the default policy, and on a kernel without NUMA.
    pub fn parse(&self, results: &Results) -> Option<MemoryPolicy> {
        let mode = results.get(self.call).ok().and(u32::try_from(results.word(self.mode) & 0xffff_ffff).ok())?;
        (mode != 0).then(|| MemoryPolicy { mode, nodes: ByteBuf::from(results.data(self.nodes, MASK_BYTES)) })
    }
}

/// Appends the syscall that sets a policy. The kernel ignores the NUMA nodes that this machine lacks, and keeps the
/// default policy if none remains.
pub(crate) fn set(batch: &mut SyscallBatch, policy: &MemoryPolicy) {
    let nodes = batch.data(&policy.nodes);
    // The kernel reads one bit less than it is told.
    batch.syscall(libc::SYS_set_mempolicy, &[policy.mode.into(), nodes.into(), (8 * policy.nodes.len() + 1).into()]);
}
