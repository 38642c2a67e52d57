//! Queries the state that only a process itself can read. All processes are queried in parallel, each with one batch of
//! injected syscalls.

use checkpoint_memory::KEYS;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::accounts::ResourceUsage;
use checkpoint_model::image::thread_settings::ThreadSettings;
use checkpoint_model::image::{IntervalTimer, PosixTimer, SignalAction};
use checkpoint_sandbox::freeze::Frozen;
use serde_bytes::ByteBuf;
use sys::inject::{self, Address, Region, Results, Slot, SyscallBatch};
use sys::libc;
use sys::proc::Timer;
use sys::ptrace::{Cause, Stopped};

use super::thread::UsageQuery;
use super::{ACTION_BYTES, ProcessInfo, SIGNAL_SET_BYTES, SIGNALS, thread};
use crate::process::state::interval_timers::ClockReading;
use crate::process::state::{amx, ldt, memory_barriers, posix_timers};

/// A process's query before its syscalls have run.
pub(crate) struct PendingQuery {
    facts: ProcessInfo,
    pending: Vec<ByteBuf>,
    /// The timers whose signals were dequeued, with their expiration counts.
    expired: Vec<(i32, u64)>,
    /// The main thread's saved XSAVE area if the query probes protection keys, because pkey_alloc(2) modifies PKRU.
    xstate: Option<Vec<u8>>,
    process: Query,
    leader: thread::Query,
}

/// The results of a process's query.
pub(crate) struct QueryResults {
    pub(super) facts: ProcessInfo,
    pub(super) pending: Vec<ByteBuf>,
    pub(super) stopped_by: Option<i32>,
    pub(super) timers_read_ns: Option<i64>,
    pub(super) process: InjectedState,
    pub(super) leader: thread::Queried,
}

impl PendingQuery {
    /// Prepares the query, and returns it with the syscalls to inject into the main thread.
    pub fn new(frozen: &mut Frozen, region: Region, facts: ProcessInfo) -> Result<(PendingQuery, SyscallBatch)> {
        let number = frozen.process;
        let failed = |what: &'static str| move |error: std::io::Error| Error::process(number, what, error);
        let leader = frozen.leader()?;
        let mut pending = pending_signals(number, leader)?;
        // An expired one-shot timer needs no special handling: its pending signal is its whole state.
        let periodic = periodic_timers(leader, region, &facts.private.timers, &pending)
            .map_err(|error| Error::process(number, "querying its timers", error))?;
        let expired = posix_timers::take_expired(leader, region, &mut pending, |timer| periodic.contains(&timer))
            .map_err(|error| Error::process(number, "dequeuing its timer signals", error))?;
        let mut batch = SyscallBatch::new();
        let process = Query::append(&mut batch, &facts.private.timers);
        let xstate = (!process.free_keys.is_empty()).then(|| leader.xstate());
        let xstate = xstate.transpose().map_err(failed("reading its registers"))?;
        let pending_query =
            PendingQuery { facts, pending, expired, xstate, process, leader: thread::Query::append(&mut batch) };
        Ok((pending_query, batch))
    }

    /// Parses the results of the injected syscalls, and reverts their side effects.
    pub fn parse(self, frozen: &mut Frozen, results: Results) -> Result<QueryResults> {
        let PendingQuery { facts, pending, expired, xstate, process, leader } = self;
        let number = frozen.process;
        let thread = frozen.leader()?;
        if let Some(xstate) = xstate {
            thread.set_xstate(&xstate).map_err(|error| Error::process(number, "setting its registers", error))?;
        }
        let (stopped_by, leader) = (stopped_by(thread), leader.parse(&results));
        let (read_ns, mut process) = (process.clock.ns(&results), process.parse(&results, &facts.private.timers));
        let has_timers = !process.posix_timers.is_empty() || process.interval_timers[0] != IntervalTimer::default();
        process.settings.extend(&leader.settings.changed);
        for (id, times) in expired {
            process.posix_timers.iter_mut().filter(|timer| timer.id == id).for_each(|timer| timer.expired = times);
        }
        Ok(QueryResults { facts, pending, stopped_by, timers_read_ns: has_timers.then_some(read_ns), process, leader })
    }
}

impl QueryResults {
    /// The settings of the main thread.
    pub fn settings(&self) -> ThreadSettings {
        self.leader.settings.clone()
    }

    /// The timers whose signals were dequeued. They have to be rearmed if the migration is aborted.
    pub fn expired_timers(&self) -> Vec<PosixTimer> {
        self.process.posix_timers.iter().filter(|timer| timer.expired > 0).copied().collect()
    }
}

pub(super) fn pending_signals(process: u32, leader: &Stopped) -> Result<Vec<ByteBuf>> {
    let pending =
        leader.pending_signals(true).map_err(|error| Error::process(process, "reading its pending signals", error))?;
    Ok(pending.into_iter().map(|info| ByteBuf::from(info.to_vec())).collect())
}

pub(super) fn stopped_by(leader: &Stopped) -> Option<i32> {
    match leader.cause() {
        Cause::Group(signal) => Some(signal),
        Cause::Interrupted => None,
    }
}

/// Lists the periodic timers, unless the process has no pending signals.
fn periodic_timers(
    leader: &mut Stopped,
    region: Region,
    timers: &[Timer],
    pending: &[ByteBuf],
) -> std::result::Result<Vec<i32>, inject::Error> {
    if timers.is_empty() || pending.is_empty() {
        return Ok(Vec::new());
    }
    let mut batch = SyscallBatch::new();
    let rooms: Vec<Address> = timers
        .iter()
        .map(|timer| {
            let room = batch.reserve(32);
            batch.syscall(libc::SYS_timer_gettime, &[timer.id.into(), room.into()]);
            room
        })
        .collect();
    let results = batch.run(leader, region)?;
    let has_period = |room: Address| results.word(room) != 0 || results.word(room.plus(8)) != 0;
    Ok(timers.iter().zip(rooms).filter(|(_, room)| has_period(*room)).map(|(timer, _)| timer.id).collect())
}

/// Injected syscalls that read process-wide state.
struct Query {
    actions: Vec<Address>,
    interval_timers: [Address; 3],
    posix_timers: Vec<Address>,
    usage: [UsageQuery; 2],
    /// It follows the timers, so that none expires early.
    clock: ClockReading,
    brk: Slot,
    dumpable: Slot,
    subreaper: Address,
    huge_pages: Slot,
    deny: Slot,
    barriers: memory_barriers::Query,
    amx: amx::Query,
    merges: Slot,
    segments: Slot,
    /// Allocates every free protection key. The kernel doesn't list a process's keys, so they are inferred from the
    /// free ones.
    free_keys: Vec<Slot>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct InjectedState {
    pub actions: Vec<SignalAction>,
    pub interval_timers: [IntervalTimer; 3],
    pub posix_timers: Vec<PosixTimer>,
    /// Its own, and that of its children.
    pub usage: [ResourceUsage; 2],
    pub brk: u64,
    pub dumpable: u32,
    pub subreaper: bool,
    pub huge_pages_disabled: bool,
    pub memory_deny_write_execute: u64,
    pub memory_barriers: u64,
    pub may_use_amx: bool,
    pub settings: Vec<(i32, u64, u64)>,
    pub protection_keys: u16,
    pub has_segments: bool,
}

const PR_SET_MEMORY_MERGE: i32 = 67;
const PR_GET_MEMORY_MERGE: i32 = 68;
const PR_GET_MDWE: i32 = 66;

impl Query {
    fn append(batch: &mut SyscallBatch, timers: &[Timer]) -> Query {
        let actions = (1..=SIGNALS)
            .map(|signal| {
                let room = batch.reserve(ACTION_BYTES);
                let set = SIGNAL_SET_BYTES;
                batch.require(libc::SYS_rt_sigaction, &[signal.into(), 0.into(), room.into(), set.into()]);
                room
            })
            .collect();
        let interval_timers = [libc::ITIMER_REAL, libc::ITIMER_VIRTUAL, libc::ITIMER_PROF].map(|which| {
            let room = batch.reserve(32);
            batch.require(libc::SYS_getitimer, &[which.into(), room.into()]);
            room
        });
        let posix_timers = timers
            .iter()
            .map(|timer| {
                let room = batch.reserve(32);
                batch.require(libc::SYS_timer_gettime, &[timer.id.into(), room.into()]);
                room
            })
            .collect();
        let clock = ClockReading::append(batch);
        let merges = batch.syscall(libc::SYS_prctl, &[PR_GET_MEMORY_MERGE.into()]);
        const PKRU: u32 = 9;
        let keys = if sys::process::xstate_features() >> PKRU & 1 == 0 { 0 } else { KEYS };
        let free_keys: Vec<Slot> =
            (0..keys).map(|_| batch.syscall(libc::SYS_pkey_alloc, &[0.into(), 0.into()])).collect();
        for key in &free_keys {
            batch.syscall(libc::SYS_pkey_free, &[(*key).into()]);
        }
        let subreaper = batch.reserve(8);
        batch.require(libc::SYS_prctl, &[libc::PR_GET_CHILD_SUBREAPER.into(), subreaper.into()]);
        Query {
            actions,
            merges,
            segments: ldt::probe(batch),
            free_keys,
            interval_timers,
            posix_timers,
            usage: [libc::RUSAGE_SELF, libc::RUSAGE_CHILDREN].map(|who| UsageQuery::append(batch, who)),
            clock,
            brk: batch.require(libc::SYS_brk, &[0.into()]),
            dumpable: batch.require(libc::SYS_prctl, &[libc::PR_GET_DUMPABLE.into()]),
            subreaper,
            huge_pages: batch.require(libc::SYS_prctl, &[libc::PR_GET_THP_DISABLE.into()]),
            deny: batch.syscall(libc::SYS_prctl, &[PR_GET_MDWE.into()]),
            barriers: memory_barriers::Query::append(batch),
            amx: amx::Query::append(batch),
        }
    }

    fn parse(&self, results: &Results, timers: &[Timer]) -> InjectedState {
        let word = |address: Address, index: usize| results.word(address.plus(index * 8));
        let value = |slot: Slot| results.get(slot).unwrap_or_default();
        let actions = self.actions.iter().map(|&at| SignalAction {
            handler: word(at, 0),
            flags: word(at, 1),
            restorer: word(at, 2),
            mask: word(at, 3),
        });
        let interval_timers = self.interval_timers.map(|at| IntervalTimer {
            interval_us: word(at, 0) * 1_000_000 + word(at, 1),
            left_us: word(at, 2) * 1_000_000 + word(at, 3),
        });
        let posix_timers = timers.iter().zip(&self.posix_timers).map(|(timer, &at)| PosixTimer {
            id: timer.id,
            clock: timer.clock,
            notify: timer.notify,
            signal: timer.signal,
            value: timer.value,
            thread: timer.target,
            interval_ns: word(at, 0) * 1_000_000_000 + word(at, 1),
            left_ns: word(at, 2) * 1_000_000_000 + word(at, 3),
            expired: 0,
        });
        InjectedState {
            actions: actions.collect(),
            interval_timers,
            posix_timers: posix_timers.collect(),
            usage: self.usage.map(|usage| usage.parse(results)),
            brk: value(self.brk),
            dumpable: u32::try_from(value(self.dumpable)).unwrap_or_default(),
            subreaper: word(self.subreaper, 0) & 0xffff_ffff != 0,
            huge_pages_disabled: value(self.huge_pages) != 0,
            memory_deny_write_execute: value(self.deny),
            memory_barriers: self.barriers.parse(results),
            may_use_amx: self.amx.parse(results),
            settings: Vec::from_iter((results.raw(self.merges) == 1).then_some((PR_SET_MEMORY_MERGE, 1, 0))),
            protection_keys: self.protection_keys(results),
            // modify_ldt(2) returns errors as 32-bit values.
            has_segments: i32::try_from(results.raw(self.segments)).is_ok_and(|bytes| bytes > 0),
        }
    }

    fn protection_keys(&self, results: &Results) -> u16 {
        if self.free_keys.is_empty() {
            return 0;
        }
        let all = (1..=KEYS).fold(0u16, |keys, key| keys | 1 << key);
        let left = self.free_keys.iter().filter_map(|key| u32::try_from(results.get(*key).ok()?).ok());
        left.fold(all, |keys, key| keys & !1u16.checked_shl(key).unwrap_or(0))
    }
}
