//! A process's registrations for membarrier(2).

use sys::inject::{Results, Slot, SyscallBatch};
use sys::libc;

/// Since Linux 6.3.
const MEMBARRIER_CMD_GET_REGISTRATIONS: i32 = 1 << 9;
/// The barriers that fail without a registration, each with the command that registers for it.
const PRIVATE: [(i32, i32); 3] = [
    (libc::MEMBARRIER_CMD_PRIVATE_EXPEDITED, libc::MEMBARRIER_CMD_REGISTER_PRIVATE_EXPEDITED),
    (libc::MEMBARRIER_CMD_PRIVATE_EXPEDITED_SYNC_CORE, libc::MEMBARRIER_CMD_REGISTER_PRIVATE_EXPEDITED_SYNC_CORE),
    (libc::MEMBARRIER_CMD_PRIVATE_EXPEDITED_RSEQ, libc::MEMBARRIER_CMD_REGISTER_PRIVATE_EXPEDITED_RSEQ),
];

/// Injected syscalls that ask for the registrations, and try each barrier in case the kernel can't list them.
pub(crate) struct Query {
    listed: Slot,
    tried: [(Slot, i32); 3],
}

impl Query {
    pub fn append(batch: &mut SyscallBatch) -> Query {
        let mut call = |command: i32| batch.syscall(libc::SYS_membarrier, &[command.into(), 0.into(), 0.into()]);
        let listed = call(MEMBARRIER_CMD_GET_REGISTRATIONS);
        Query { listed, tried: PRIVATE.map(|(barrier, register)| (call(barrier), register)) }
    }

    /// The commands that repeat the registrations, as a bit mask.
    pub fn parse(&self, results: &Results) -> u64 {
        results.get(self.listed).unwrap_or_else(|_| {
            let private = self.tried.iter().filter(|(barrier, _)| results.get(*barrier).is_ok());
            private.fold(assumed(), |all, (_, register)| all | u64::from(register.unsigned_abs()))
        })
    }
}

/// The registrations that every dump on this kernel contains. No barrier reveals the global one, and a needless
/// registration is harmless.
pub(crate) fn assumed() -> u64 {
    let commands = sys::process::memory_barrier_commands();
    let global = commands & libc::MEMBARRIER_CMD_REGISTER_GLOBAL_EXPEDITED;
    if commands & MEMBARRIER_CMD_GET_REGISTRATIONS == 0 { global.unsigned_abs().into() } else { 0 }
}

/// Appends the syscalls that repeat registrations. In a process with several threads, a new one waits for an RCU grace
/// period.
pub(crate) fn register(batch: &mut SyscallBatch, commands: u64) {
    for command in (0..64).map(|bit| 1u64 << bit).filter(|command| commands & command != 0) {
        batch.require(libc::SYS_membarrier, &[command.into(), 0.into(), 0.into()]);
    }
}
