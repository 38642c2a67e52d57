//! Per-thread settings from prctl(2) and personality(2), which new threads inherit. Usually all threads of a process
//! have the same.

use serde::{Deserialize, Serialize};
use sys::inject::{Address, Results, Slot, SyscallBatch};
use sys::libc;

const PR_SET_IO_FLUSHER: i32 = 57;
const PR_GET_IO_FLUSHER: i32 = 58;
/// PR_SPEC_STORE_BYPASS, PR_SPEC_INDIRECT_BRANCH and PR_SPEC_L1D_FLUSH.
const SPECULATIONS: [u64; 3] = [0, 1, 2];
const SPECULATION_ENABLED: u64 = 1 << 1;
/// The argument with which personality(2) returns the current value without changing it.
const PERSONALITY_QUERY: u32 = u32::MAX;

/// A prctl(2) option and two arguments.
pub(crate) type Setting = (i32, u64, u64);

/// The settings of a thread.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ThreadSettings {
    /// personality(2).
    pub personality: u32,
    /// The settings that differ from their defaults, each as the prctl(2) option and arguments that set it.
    pub changed: Vec<(i32, u64, u64)>,
}

/// Injected syscalls that read the settings.
pub struct Query {
    personality: Slot,
    time_stamps: Address,
    memory_errors: Slot,
    speculation: [Slot; 3],
    flushes: Slot,
}

fn prctl(batch: &mut SyscallBatch, (what, first, second): Setting) -> Slot {
    batch.syscall(libc::SYS_prctl, &[what.into(), first.into(), second.into(), 0.into(), 0.into()])
}

impl Query {
    pub fn append(batch: &mut SyscallBatch) -> Query {
        let time_stamps = batch.reserve(8);
        batch.syscall(libc::SYS_prctl, &[libc::PR_GET_TSC.into(), time_stamps.into()]);
        Query {
            time_stamps,
            personality: batch.require(libc::SYS_personality, &[PERSONALITY_QUERY.into()]),
            speculation: SPECULATIONS.map(|which| prctl(batch, (libc::PR_GET_SPECULATION_CTRL, which, 0))),
            memory_errors: prctl(batch, (libc::PR_MCE_KILL_GET, 0, 0)),
            flushes: prctl(batch, (PR_GET_IO_FLUSHER, 0, 0)),
        }
    }

    pub fn parse(&self, results: &Results) -> ThreadSettings {
        let mut changed = Vec::new();
        if results.word(self.time_stamps) & 0xffff_ffff == libc::PR_TSC_SIGSEGV as u64 {
            changed.push((libc::PR_SET_TSC, libc::PR_TSC_SIGSEGV as u64, 0));
        }
        // 0 is PR_MCE_KILL_LATE and 1 is PR_MCE_KILL_EARLY; any other value is the system default.
        if let Ok(kill @ (0 | 1)) = results.get(self.memory_errors) {
            changed.push((libc::PR_MCE_KILL, libc::PR_MCE_KILL_SET as u64, kill));
        }
        const CAN_BE_SET: u64 = 1;
        for (which, slot) in SPECULATIONS.into_iter().zip(self.speculation) {
            let state = results.get(slot).unwrap_or_default();
            // PR_SPEC_FORCE_DISABLE, PR_SPEC_DISABLE_NOEXEC, PR_SPEC_DISABLE.
            let disabled = [1 << 3, 1 << 4, 1 << 2].into_iter().find(|bit| state & bit != 0);
            if let Some(disabled) = disabled.filter(|_| state & CAN_BE_SET != 0) {
                changed.push((libc::PR_SET_SPECULATION_CTRL, which, disabled));
            }
        }
        if let Ok(1) = results.get(self.flushes) {
            changed.push((PR_SET_IO_FLUSHER, 1, 0));
        }
        let personality = results.get(self.personality).ok().and_then(|value| value.try_into().ok());
        ThreadSettings { personality: personality.unwrap_or_default(), changed }
    }
}

/// Appends the syscalls that apply these settings. Failures of prctl(2) are ignored: the target may lack a feature that
/// was disabled.
pub fn change(batch: &mut SyscallBatch, personality: u32, changed: &[Setting]) {
    batch.require(libc::SYS_personality, &[personality.into()]);
    for &setting in changed {
        prctl(batch, setting);
    }
}

/// Like [`change`], for a thread that inherited other settings from its creator.
pub fn replace(batch: &mut SyscallBatch, inherited: &[Setting], own: &ThreadSettings) {
    let undo = |&(what, first, _): &Setting| match what {
        libc::PR_SET_TSC => Some((what, libc::PR_TSC_ENABLE as u64, 0)),
        libc::PR_MCE_KILL => Some((what, libc::PR_MCE_KILL_CLEAR as u64, 0)),
        libc::PR_SET_SPECULATION_CTRL => Some((what, first, SPECULATION_ENABLED)),
        PR_SET_IO_FLUSHER => Some((what, 0, 0)),
        _ => None,
    };
    let calls: Vec<Setting> = inherited.iter().filter_map(undo).chain(own.changed.iter().copied()).collect();
    change(batch, own.personality, &calls);
}
