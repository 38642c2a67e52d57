//! Queries idle processes before the pause.
//!
//! A single-threaded process is queried in the stop that starts its dirty page tracking. It is *idle* as long as it makes
//! only [`NEUTRAL`] system calls from then on. The pause injects no query into it.
//!
//! The early state covers only what the process's own system calls change. Its registers, pages and descriptors, and the
//! attributes that other processes can set, are always read in the pause.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, mpsc};

use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::{IntervalTimer, SignalAction};
use checkpoint_sandbox::freeze::Frozen;
use checkpoint_sandbox::view::SandboxView;
use sys::inject::Region;
use sys::syscall_counter::SyscallCounter;
use sys::{Pid, libc};

use super::query::{self, InjectedState};
use super::thread::Queried;
use super::{PendingQuery, PrivateInfo, ProcessInfo, QueryResults};

/// System calls that don't change an [`EarlyState`], and reveal no usage that only a query can read.
#[rustfmt::skip]
const NEUTRAL: &[i64] = {
    use libc::*;
    &[
        SYS_read, SYS_write, SYS_readv, SYS_writev, SYS_pread64, SYS_pwrite64, SYS_preadv, SYS_pwritev, SYS_preadv2,
        SYS_pwritev2, SYS_sendfile, SYS_splice, SYS_lseek, SYS_fsync, SYS_fdatasync, SYS_sync_file_range,
        SYS_ftruncate, SYS_fallocate, SYS_fadvise64, SYS_flock, SYS_fcntl,
        SYS_open, SYS_openat, SYS_close, SYS_dup, SYS_dup2, SYS_dup3, SYS_pipe2, SYS_stat, SYS_fstat, SYS_lstat,
        SYS_newfstatat, SYS_statx, SYS_access, SYS_readlink, SYS_getdents64, SYS_getcwd, SYS_rename, SYS_unlink,
        SYS_socket, SYS_connect, SYS_accept, SYS_accept4, SYS_shutdown, SYS_recvfrom, SYS_recvmsg, SYS_recvmmsg,
        SYS_sendto, SYS_sendmsg, SYS_sendmmsg, SYS_getsockname, SYS_getpeername, SYS_getsockopt, SYS_setsockopt,
        SYS_poll, SYS_ppoll, SYS_select, SYS_pselect6, SYS_epoll_ctl, SYS_epoll_wait, SYS_epoll_pwait,
        SYS_epoll_pwait2, SYS_futex, SYS_nanosleep, SYS_clock_nanosleep, SYS_pause, SYS_wait4, SYS_waitid, SYS_semop,
        SYS_semtimedop, SYS_sched_yield, SYS_restart_syscall,
        SYS_kill, SYS_rt_sigprocmask, SYS_rt_sigsuspend, SYS_rt_sigtimedwait, SYS_getpid, SYS_getppid, SYS_gettid,
        SYS_times, SYS_clock_gettime, SYS_getrandom,
    ]
};

/// The processes of a running job that may still be idle.
#[derive(Debug)]
pub(crate) struct IdleProcesses {
    counter: SyscallCounter,
    states: BTreeMap<u32, EarlyState>,
    /// A process is queried only in its first stop.
    queried: BTreeSet<u32>,
}

#[derive(Clone, Debug)]
struct EarlyState {
    pid: Pid,
    info: PrivateInfo,
    process: InjectedState,
    leader: Queried,
}

impl IdleProcesses {
    pub fn new() -> std::io::Result<IdleProcesses> {
        let counter = SyscallCounter::attach(NEUTRAL)?;
        Ok(IdleProcesses { counter, states: BTreeMap::new(), queried: BTreeSet::new() })
    }

    /// Runs `inject` on a stopped process without counting the calls that it injects.
    pub fn excuse<T>(&mut self, process: u32, inject: impl FnOnce(&mut IdleProcesses) -> T) -> T {
        if self.states.get(&process).is_some_and(|state| !is_idle(&self.counter, state)) {
            self.states.remove(&process);
        }
        let result = inject(self);
        if self.states.get(&process).is_some_and(|state| self.counter.reset(state.pid).is_err()) {
            self.states.remove(&process);
        }
        result
    }

    /// Queries a stopped process, within [`IdleProcesses::excuse`].
    pub fn query(&mut self, inside: &SandboxView, frozen: &mut Frozen, region: Region) -> Result<()> {
        let (number, pid) = (frozen.process, frozen.pid);
        if !self.queried.insert(number) || inside.proc.thread_count(number).ok() != Some(1) {
            return Ok(());
        }
        let facts = ProcessInfo::read(inside, number, number, None, mpsc::channel().1)?;
        // The query would dequeue the signals of timers. With locked memory, the dump needs the region.
        if !facts.private.timers.is_empty() || facts.status.locked > 0 || self.counter.reset(pid).is_err() {
            return Ok(());
        }
        let (query, batch) = PendingQuery::new(frozen, region, facts)?;
        let results = batch.run(frozen.leader()?, region);
        let results = results.map_err(|error| Error::process(number, "querying its state", error))?;
        let QueryResults { facts, process, leader, .. } = query.parse(frozen, results)?;
        let state = EarlyState { pid, info: facts.private, process, leader };
        // The query's own calls prove that the counter sees this process.
        if state.is_stable() && self.counter.count(pid).is_ok_and(|count| count > 0) {
            self.states.insert(number, state);
        }
        Ok(())
    }

    /// The signal actions of each queried process, by PID.
    pub fn signal_actions(&self) -> BTreeMap<u32, Vec<SignalAction>> {
        self.states.iter().map(|(process, state)| (*process, state.process.actions.clone())).collect()
    }

    /// Selects the idle processes of the frozen job.
    pub fn unchanged<'a>(mut self, frozen: impl Iterator<Item = &'a Frozen>, verifies: bool) -> Unchanged {
        let idle = frozen.filter_map(|frozen| {
            let (process, state) = self.states.remove_entry(&frozen.process)?;
            (state.pid == frozen.pid && is_idle(&self.counter, &state)).then_some((process, state))
        });
        let states: BTreeMap<_, _> = idle.collect();
        // Tracing would slow the dump's own system calls, and detaching may block.
        let _ = std::thread::Builder::new().spawn(move || drop(self));
        tracing::info!("{} processes have been idle", states.len());
        Unchanged { states: Arc::new(states), verifies }
    }
}

fn is_idle(counter: &SyscallCounter, state: &EarlyState) -> bool {
    counter.count(state.pid).is_ok_and(|count| count == 0)
}

impl EarlyState {
    /// Whether this state is complete, and neither time nor the delivery of a signal changes it.
    fn is_stable(&self) -> bool {
        let is_one_shot = |action: &SignalAction| action.flags & u64::from(libc::SA_RESETHAND.cast_unsigned()) != 0;
        // The other flags are SS_ONSTACK and SS_AUTODISARM.
        let has_plain_stack = self.leader.alternate_stack.1 & !libc::SS_DISABLE.cast_unsigned() == 0;
        has_plain_stack
            && !self.process.actions.iter().any(is_one_shot)
            && self.process.interval_timers == [IntervalTimer::default(); 3]
            && !self.process.has_segments
    }

    /// The main thread's state, with the attributes that a write to /proc changes.
    fn leader(&self, facts: &ProcessInfo, timer_slack_ns: u64) -> Queried {
        let mut leader = self.leader.clone();
        (leader.name, leader.timer_slack_ns) = (facts.stat.comm.clone(), timer_slack_ns);
        leader.usage = leader.usage.max(facts.account.own.usage);
        leader
    }
}

/// The idle processes of a frozen job.
#[derive(Clone, Debug, Default)]
pub(crate) struct Unchanged {
    states: Arc<BTreeMap<u32, EarlyState>>,
    /// Whether they are dumped in full, for [`Unchanged::verify`].
    verifies: bool,
}

impl Unchanged {
    /// Whether the dump uses the early state of a process.
    pub fn contains(&self, process: u32) -> bool {
        self.trusted(process).is_some()
    }

    pub(super) fn private_info(&self, process: u32) -> Option<&PrivateInfo> {
        self.trusted(process).map(|state| &state.info)
    }

    /// Whether [`Unchanged::results`] can replace a process's query.
    pub fn suffices(&self, process: u32, facts: &ProcessInfo) -> bool {
        self.contains(process) && facts.timer_slack_ns.is_some()
    }

    /// The results that a query of an idle process would have.
    pub fn results(&self, frozen: &mut Frozen, facts: ProcessInfo) -> Result<QueryResults> {
        let (number, thread) = (frozen.process, frozen.leader()?);
        let (state, slack) = self.trusted(number).zip(facts.timer_slack_ns).ok_or(Error::Gone)?;
        Ok(QueryResults {
            pending: query::pending_signals(number, thread)?,
            stopped_by: query::stopped_by(thread),
            timers_read_ns: None,
            process: state.process.clone(),
            leader: state.leader(&facts, slack.unsigned_abs()),
            facts,
        })
    }

    /// Fails if a process counts as idle, but a query has other results than its early one.
    pub fn verify(&self, process: u32, full: &QueryResults) -> Result<()> {
        let Some(state) = self.states.get(&process) else { return Ok(()) };
        let mut leader = state.leader(&full.facts, full.leader.timer_slack_ns);
        // This flag follows the stack pointer, and isn't restored.
        leader.alternate_stack.1 |= full.leader.alternate_stack.1 & libc::SS_ONSTACK.cast_unsigned();
        leader.usage = full.leader.usage;
        let early = InjectedState { usage: full.process.usage, ..state.process.clone() };
        if (&state.info, &early, &leader) == (&full.facts.private, &full.process, &full.leader) {
            return Ok(());
        }
        Err(Error::Image(format!("process {process} has changed unnoticed since its early query")))
    }

    fn trusted(&self, process: u32) -> Option<&EarlyState> {
        self.states.get(&process).filter(|_| !self.verifies)
    }
}
