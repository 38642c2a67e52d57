//! Operations on one stub: syscall injection, threads and address space.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{OwnedFd, RawFd};
use std::time::{Duration, Instant};

use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::Rseq;
use checkpoint_model::image::layout::Area;
use checkpoint_model::job::REGION_AT;
use checkpoint_model::obstacles::cause::Cause;
use sys::inject::{self, Region, Results, SyscallBatch};
use sys::libc;
use sys::memory::vm;
use sys::proc::{Proc, Task};
use sys::process::PidNamespace;
use sys::process::clone::CloneArguments;
use sys::ptrace::{Seized, Stopped};

use super::{EarlyThreads, FIRST_STOP_TIMEOUT, NAMESPACE_INIT, Stub, clone, overlaps, step};
use crate::process::state::robust_futexes;

/// The end of the user address space.
const ADDRESSES_END: u64 = 0x7fff_ffff_f000;

impl Stub {
    /// Its PID in its own PID namespace.
    pub fn innermost_pid(&self) -> u32 {
        self.levels.last().map_or(self.process, |level| level.number)
    }

    /// A sort key for killing stubs: 0, except for the init of a nested PID namespace, where outer namespaces rank
    /// higher.
    pub(super) fn kill_rank(&self) -> usize {
        let is_first = self.levels.last().is_some_and(|level| level.number == NAMESPACE_INIT);
        if is_first { usize::MAX - self.levels.len() } else { 0 }
    }

    /// Injects syscalls into the main thread.
    pub fn run(&mut self, batch: &SyscallBatch, what: &'static str) -> Result<Results> {
        if batch.is_empty() {
            return Ok(Results::default());
        }
        batch.run(&mut self.leader, self.region).map_err(|error| Error::process(self.process, what, error))
    }

    /// Injects syscalls into one of its threads.
    pub fn run_on(&mut self, thread: u32, batch: &SyscallBatch, what: &'static str) -> Result<Results> {
        let region = self.region;
        batch.run(self.thread(thread), region).map_err(|error| Error::process(self.process, what, error))
    }

    /// The thread with this TID, or else the main thread.
    pub(super) fn thread(&mut self, thread: u32) -> &mut Stopped {
        self.threads.get_mut(&thread).unwrap_or(&mut self.leader)
    }

    /// Puts it into a group-stop, of which its parent is notified.
    pub fn stop(&mut self) -> io::Result<()> {
        let mut threads: Vec<_> = std::iter::once(&mut self.leader).chain(self.threads.values_mut()).collect();
        threads.iter_mut().try_for_each(|thread| thread.settle())?;
        sys::process::kill(self.pid, libc::SIGSTOP)?;
        threads.iter_mut().try_for_each(|thread| thread.enter_group_stop())
    }

    /// Stops and continues it, which leaves its parent a notification for `WCONTINUED`.
    pub fn stop_and_continue(&mut self) -> io::Result<()> {
        self.stop()?;
        sys::process::kill(self.pid, libc::SIGCONT)?;
        // The process itself sends the SIGCHLD, when it next runs.
        self.leader.settle()
    }

    /// Creates a userfaultfd for its memory.
    pub fn userfaultfd(&mut self, flags: u64) -> io::Result<OwnedFd> {
        let mut batch = SyscallBatch::new();
        let created = batch.require(libc::SYS_userfaultfd, &[flags.into()]);
        let number =
            RawFd::try_from(batch.run(&mut self.leader, self.region)?.raw(created)).map_err(io::Error::other)?;
        let own = sys::process::fetch_descriptor(self.pid, number);
        let mut batch = SyscallBatch::new();
        batch.require(libc::SYS_close, &[number.into()]);
        batch.run(&mut self.leader, self.region)?;
        own
    }

    /// Terminates all threads except the main thread and those for which `is_kept` holds.
    pub fn end_threads(&mut self, is_kept: impl Fn(u32) -> bool) -> Result<()> {
        let ended: Vec<u32> = self.threads.keys().copied().filter(|thread| !is_kept(*thread)).collect();
        self.revert_threads(&ended)?;
        for number in ended {
            self.early_threads.numbers.remove(&number);
            if let Some(thread) = self.threads.remove(&number) {
                thread.exit_and_reap(self.region).map_err(step(self.process, "terminating a pre-created thread"))?;
            }
        }
        Ok(())
    }

    /// Undoes the early restore of those of these threads that have had one, so that they no longer refer to memory.
    pub fn revert_threads(&mut self, numbers: &[u32]) -> Result<()> {
        let EarlyThreads { restored, by_rseq, .. } = &mut self.early_threads;
        let due: BTreeMap<_, _> = numbers.iter().filter_map(|number| restored.remove_entry(number)).collect();
        if due.is_empty() {
            return Ok(());
        }
        let with_batch =
            |(number, thread)| Some((thread, unregister(due.get(number)?.as_ref().map(|(rseq, _)| *rseq))));
        inject::run_in_threads(&mut Vec::from_iter(self.threads.iter_mut().filter_map(with_batch)), self.region)
            .map_err(|error| Error::process(self.process, "resetting its threads", error))?;
        for (rseq, content) in due.into_values().flatten() {
            by_rseq.remove(&rseq.address);
            vm::write_vectored(self.pid, [(rseq.address, content.as_slice())].into_iter())
                .map_err(step(self.process, "resetting a thread's rseq area"))?;
        }
        Ok(())
    }

    /// Creates threads in one batch. Each entry lists a thread's TIDs from the job's namespace inwards; if it is empty,
    /// the kernel allocates them.
    pub fn make_threads(&mut self, numbers: &[Vec<u32>], pids: &PidNamespace) -> Result<()> {
        const SHARED: i32 = libc::CLONE_VM
            | libc::CLONE_FS
            | libc::CLONE_FILES
            | libc::CLONE_SIGHAND
            | libc::CLONE_THREAD
            | libc::CLONE_SYSVSEM;
        if numbers.is_empty() {
            return Ok(());
        }
        let process = self.process;
        let mut batch = SyscallBatch::new();
        for numbers in numbers {
            let flags = u64::from(SHARED.unsigned_abs());
            clone(&mut batch, CloneArguments { flags, ..CloneArguments::default() }, numbers);
        }
        let made = self.run(&batch, "creating its threads");
        for tid in self.leader.take_children() {
            let failed = |error| Error::process(process, "waiting for a new thread", error);
            let number = pids.inside(tid).map_err(failed)?;
            let thread =
                Seized::auto_attached(tid).wait_stop(FIRST_STOP_TIMEOUT).map_err(failed)?.ok_or(Error::Gone)?;
            self.threads.insert(number, thread);
        }
        made.map(drop)
    }

    /// Makes the main thread exit and become a zombie. Another thread takes its place as `leader`.
    pub fn exit_main_thread(&mut self, proc: &Proc) -> Result<()> {
        let process = self.process;
        let Some((_, next)) = self.threads.pop_first() else {
            return Err(Error::Image(format!("process {process} has no live thread")));
        };
        let first = std::mem::replace(&mut self.leader, next);
        first.exit_and_detach(self.region).map_err(step(process, "terminating its main thread"))?;
        // Wait for the exit, because the thread is executing in the injection region, which is unmapped next.
        let start = Instant::now();
        while !proc.stat(Task::Process(process)).is_ok_and(|stat| stat.is_zombie()) {
            if start.elapsed() > FIRST_STOP_TIMEOUT {
                return Err(Error::process(
                    process,
                    "terminating its main thread",
                    io::Error::from(io::ErrorKind::TimedOut),
                ));
            }
            std::thread::sleep(Duration::from_micros(50));
        }
        Ok(())
    }

    /// Unmaps the vdso and its data.
    pub fn remove_kernel_areas(&mut self) -> Result<()> {
        let mut batch = SyscallBatch::new();
        for (start, end) in std::mem::take(&mut self.kernel) {
            batch.require(libc::SYS_munmap, &[start.into(), (end - start).into()]);
        }
        self.run(&batch, "unmapping the vdso")?;
        Ok(())
    }

    /// The address of the target kernel's vDSO in the stub.
    pub fn own_vdso(&self) -> Option<u64> {
        self.kernel.last().map(|(start, _)| *start)
    }

    /// Finds a free address range for the target kernel's vvar and vDSO.
    pub(super) fn room_for_vdso(&self, areas: &[Area]) -> Result<u64> {
        const ROOM: u64 = 1 << 20;
        const STEP: u64 = 16 << 20;
        let taken = areas.iter().map(|area| (area.start, area.end)).chain([(self.region.start, self.region.end())]);
        let taken: Vec<(u64, u64)> = taken.collect();
        let mut places = (1..1 << 16).map(|index| REGION_AT + index * STEP + STEP / 2);
        let is_free = |place: &u64| !taken.iter().any(|span| overlaps((*place, place + ROOM), *span));
        places.find(is_free).ok_or_else(|| Error::rejected(self.process, Cause::AddressSpaceFull))
    }

    /// Discards the state inherited from the creator, including its memory unless `keeps_memory` is set.
    pub(super) fn drop_inherited_state(&mut self, inbox: RawFd, lead_session: bool, keeps_memory: bool) -> Result<()> {
        let process = self.process;
        let rseq = self.leader.rseq().map_err(step(process, "reading restartable sequences"))?;
        let mut batch =
            unregister(rseq.map(|own| Rseq { address: own.address, size: own.size, signature: own.signature }));
        if lead_session {
            batch.require(libc::SYS_setsid, &[]);
        }
        if inbox > 0 {
            batch.require(libc::SYS_close_range, &[0.into(), (inbox - 1).into()]);
        }
        batch.require(libc::SYS_close_range, &[(inbox + 1).into(), u32::MAX.into()]);
        if !keeps_memory {
            batch.require(libc::SYS_munmap, &[0.into(), self.region.start.into()]);
            let end = self.region.end();
            batch.require(libc::SYS_munmap, &[end.into(), (ADDRESSES_END - end).into()]);
        }
        self.run(&batch, "clearing a new process")?;
        Ok(())
    }

    /// Relocates the injection region if it overlaps one of these mappings.
    pub(super) fn relocate_region(&mut self, areas: &[Area]) -> Result<()> {
        let length = self.region.length;
        let free = |start: u64| !areas.iter().any(|area| area.start < start + length && start < area.end);
        if free(self.region.start) {
            return Ok(());
        }
        const STEP: u64 = 16 << 20;
        for at in (1..1 << 16).map(|index| REGION_AT + index * STEP).filter(|at| free(*at)) {
            match self.region.relocate(&mut self.leader, at) {
                Ok(region) => {
                    self.region = region;
                    return Ok(());
                }
                Err(error) if error.raw_os_error() == Some(libc::EEXIST) => {}
                Err(error) => {
                    return Err(Error::process(
                        self.process,
                        "moving the syscall injection pages to a free address",
                        error,
                    ));
                }
            }
        }
        Err(Error::rejected(self.process, Cause::AddressSpaceFull))
    }

    pub(super) fn kill(mut self) {
        if !self.has_region
            && let Ok(region) = Region::install(&mut self.leader, REGION_AT, false)
        {
            self.region = region;
        }
        for thread in std::iter::once(&mut self.leader).chain(self.threads.values_mut()) {
            if let Err(error) = robust_futexes::forget(thread, self.region) {
                tracing::debug!(process = self.process, %error, "failed to clear the robust futex list");
            }
        }
        // This can't fail: the stub is traced and stopped.
        let _ = sys::process::kill(self.pid, libc::SIGKILL);
        Stopped::reap_all(self.threads.into_values().chain([self.leader]).collect());
    }
}

/// The syscalls after which the kernel no longer writes to memory for a thread, neither while it runs nor at its exit.
fn unregister(rseq: Option<Rseq>) -> SyscallBatch {
    const UNREGISTER: i32 = 1;
    let mut batch = SyscallBatch::new();
    if let Some(Rseq { address, size, signature }) = rseq {
        batch.require(libc::SYS_rseq, &[address.into(), size.into(), UNREGISTER.into(), signature.into()]);
    }
    batch.require(libc::SYS_set_robust_list, &[0.into(), 24.into()]);
    batch.require(libc::SYS_set_tid_address, &[0.into()]);
    batch
}
