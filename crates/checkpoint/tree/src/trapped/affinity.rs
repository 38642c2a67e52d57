//! Keeps a job on its possible CPUs if it asks for others, as programs do that reset their affinity with a full mask.

use sys::proc::Task;
use sys::process::seccomp::{self, Notification};
use sys::{Pid, libc};

use super::Job;

/// The mask for the most CPUs that Linux supports.
const MASK_BYTES_MAX: u64 = 1024;
const CAP_SYS_NICE: u64 = 1 << 23;

impl Job {
    /// Executes sched_setaffinity(2) as a cpuset would. `None` if the kernel's own result is right.
    pub(super) fn set_affinity(&self, call: &Notification) -> Option<Result<i64, i32>> {
        let (caller, [number, length, address, ..]) = (Pid::from_raw(call.thread), call.args);
        // The kernel reads 32 bits of the first two arguments.
        let mut mask = vec![0; u64::from(length as u32).min(MASK_BYTES_MAX) as usize];
        seccomp::read_memory(call.thread, address, &mut mask).ok()?;
        let bits = mask.iter().flat_map(|byte| (0..u8::BITS).map(move |bit| byte >> bit & 1 == 1));
        let wanted = (0..).zip(bits).filter_map(|(cpu, is_set)| is_set.then_some(cpu));
        let (known, unknown): (Vec<u32>, Vec<u32>) = wanted.partition(|cpu| self.cpus.contains(*cpu));
        unknown.first()?;
        let own = self.pids.inside(caller).ok()?;
        let target = self.named(caller, number as u32, own)?;
        let [ours, theirs] = [own, target].map(|thread| self.proc.status(Task::Process(thread)).ok());
        let (ours, theirs) = (ours?, theirs?);
        if !theirs.uids[..2].contains(&ours.uids[1]) && ours.effective & CAP_SYS_NICE == 0 {
            return Some(Err(libc::EPERM));
        }
        let set = sys::process::set_affinity(self.pids.outside(target).ok()?, &known);
        Some(set.map(|()| 0).map_err(|error| error.raw_os_error().unwrap_or(libc::EINVAL)))
    }
}
