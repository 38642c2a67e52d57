//! Notices the machine's processes whose send on a socket fails with a given error, without trapping any call.

use std::io;
use std::sync::atomic::Ordering::Relaxed;

use super::ebpf::Arithmetic::{Add, And, Set, ShiftLeft, ShiftRight};
use super::ebpf::Register::{R0, R1, R2};
use super::ebpf::tracepoint::Tracepoint;
use super::ebpf::{Assembler, Condition, SharedWords};

const GET_CURRENT_PID_TGID: i32 = 14;
/// The index of the result among the tracepoint's arguments.
const RESULT: i16 = 1;
/// A process has the slot of its PID's low bits.
const SLOTS: i32 = 256;

/// The attached program.
#[derive(Debug)]
pub struct FailedSends {
    pids: SharedWords,
    _tracepoint: Tracepoint,
}

impl FailedSends {
    /// Starts watching for this errno.
    ///
    /// # Errors
    /// Before Linux 6.3, and without the privileges for eBPF.
    pub fn watch(errno: i32) -> io::Result<FailedSends> {
        let (pids, mut code) = (SharedWords::new(SLOTS as usize)?, Assembler::new());
        // The result is an int, so only its lower half counts.
        code.load(R2, R1, RESULT);
        code.apply(Add, R2, errno);
        code.apply(ShiftLeft, R2, 32);
        let other = code.jump_if(Condition::NotEqual, R2, 0);
        // pids[pid % SLOTS] = pid
        code.call_by_id(GET_CURRENT_PID_TGID);
        code.apply(ShiftRight, R0, 32);
        code.apply(Set, R2, R0);
        code.apply(And, R2, SLOTS - 1);
        code.apply(ShiftLeft, R2, 3);
        code.address(R1, &pids, 0);
        code.apply(Add, R1, R2);
        code.store(R1, 0, R0);
        code.patch_jumps([other]);
        code.finish(0);
        Ok(FailedSends { _tracepoint: Tracepoint::attach(c"sock_send_length", &code)?, pids })
    }

    /// The processes that have had the error since the last call, by their PIDs in the initial namespace.
    pub fn take(&self) -> Vec<u32> {
        self.pids.words().iter().map(|slot| slot.swap(0, Relaxed) as u32).filter(|pid| *pid != 0).collect()
    }
}
