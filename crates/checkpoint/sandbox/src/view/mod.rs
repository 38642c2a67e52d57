//! A sandbox's processes and shared state, for code that doesn't own the sandbox.

pub(crate) mod initial_mounts;
pub mod ledger;
pub mod libraries;

use std::cmp::Ordering;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use checkpoint_model::clocks::{ClockOffsets, Clocks, TICK_NS};
use checkpoint_model::cpus::CpuSet;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::accounts::{Account, ResourceUsage};
use checkpoint_model::job::{INIT, TrackedProcess};
use checkpoint_model::parallel;
use sys::Pid;
use sys::fd::{self, Compare};
use sys::proc::{Proc, Stat, Task};
use sys::process::PidNamespace;

use crate::container::table::Containers;
use crate::inbox::Inbox;
use crate::terminals;
use crate::threads::control_buffers::ControlBuffers;
use crate::threads::restarted_timeouts::RestartedTimeouts;
use crate::threads::timed_syscalls::InterruptedCalls;
use crate::threads::tracers::Tracers;
use crate::threads::watched::Watched;
use crate::view::initial_mounts::InitialMounts;
use crate::view::ledger::{Ledger, Subject, UncoveredProcs};

/// Handles for inspecting a sandbox from outside. They keep working if the job unmounts its /proc.
#[derive(Debug, Clone)]
pub struct SandboxView {
    /// The job's /proc, which shows the job's PIDs, without the mounts that cover its files.
    pub proc: Arc<Proc>,
    pub uncovered_procs: UncoveredProcs,
    pub ledger: Ledger,
    /// Translates between job PIDs and host PIDs.
    pub pids: Arc<PidNamespace>,
    /// Init's host PID.
    pub init: Pid,
    pub inbox: Inbox,
    /// The known deadlines of its threads' interrupted system calls.
    pub calls: InterruptedCalls,
    /// The deadlines of the calls whose timeouts a pause restarts.
    pub timeouts: RestartedTimeouts,
    pub control_buffers: ControlBuffers,
    pub libraries: libraries::Inherited,
    pub tracers: Tracers,
    /// The threads that a freeze skips.
    pub watched: Watched,
    /// The offsets of its time namespace.
    pub clock_offsets: ClockOffsets,
    /// Its possible CPUs.
    pub cpus: CpuSet,
    /// Whether the kernel lets a process choose its POSIX timer IDs.
    pub chooses_timer_ids: bool,
    /// The mounts that the job didn't create.
    pub initial_mounts: InitialMounts,
    pub containers: Containers,
    /// The sessions that `Source::ignore_sessions` has named.
    pub ignored_sessions: Vec<u32>,
}

impl SandboxView {
    /// Lists the live processes that have their own address space, parents first.
    pub fn living(&self) -> Result<Vec<TrackedProcess>> {
        let look = |&process: &u32| {
            let stat = self.proc.stat(Task::Process(process)).ok()?;
            let pid = self.pids.outside(self.living_thread(process, &stat)?).ok()?;
            let terminal = terminals::number(&stat);
            Some(TrackedProcess { process, parent: stat.parent, session: stat.session, terminal, pid })
        };
        let mut living: Vec<_> = parallel::map(&self.processes()?, look).into_iter().flatten().collect();
        // A child of vfork borrows its parent's memory until it executes a program.
        let pids: HashMap<u32, Pid> = living.iter().map(|p| (p.process, p.pid)).collect();
        living.retain(|process| pids.get(&process.parent).is_none_or(|parent| !share_memory(*parent, process.pid)));
        // A container's PID namespace is created with its PID 1.
        let mains = self.container_mains(living.iter().map(|process| (process.process, process.parent)));
        living.sort_by_key(|process| mains.contains_key(&process.process));
        sort_parents_first(&mut living, |process| (process.process, process.parent));
        Ok(living)
    }

    /// Of these processes with their parents, the children of init that have entered a container, each with that
    /// container's PID 1.
    pub fn container_mains(&self, processes: impl Iterator<Item = (u32, u32)>) -> HashMap<u32, u32> {
        let children = Vec::from_iter(processes.filter(|(_, parent)| *parent == INIT).map(|(process, _)| process));
        if children.len() < 2 || !self.containers.have_images() {
            return HashMap::new();
        }
        let namespace = |process: u32| self.proc.namespace(Task::Process(process), "pid").ok();
        let is_main =
            |process: &u32| self.proc.status(Task::Process(*process)).is_ok_and(|it| matches!(it.numbers[..], [_, 1]));
        let (mains, others): (Vec<_>, Vec<_>) = children.into_iter().partition(is_main);
        let main_of = |process| mains.iter().copied().find(|main| namespace(*main) == namespace(process));
        others.into_iter().filter_map(|process| Some((process, main_of(process)?))).collect()
    }

    /// The thread whose /proc entries represent the process: the main thread, or another one if that has exited. `None`
    /// for a zombie.
    pub fn living_thread(&self, process: u32, stat: &Stat) -> Option<u32> {
        if !stat.is_zombie() {
            return Some(process);
        }
        if stat.threads < 2 {
            return None;
        }
        let runs = |thread: &u32| self.proc.stat(Task::Thread(process, *thread)).is_ok_and(|stat| !stat.is_zombie());
        self.proc.threads(process).ok()?.into_iter().find(runs)
    }

    /// The PIDs of all processes except init and the ignored sessions, including zombies, in ascending order.
    pub fn processes(&self) -> Result<Vec<u32>> {
        let mut processes = self.proc.processes().map_err(|error| Error::system("listing the job", error))?;
        let is_ignored = |process| {
            !self.ignored_sessions.is_empty()
                && self.proc.stat(Task::Process(process)).is_ok_and(|it| self.ignored_sessions.contains(&it.session))
        };
        processes.retain(|process| *process != 1 && !is_ignored(*process));
        Ok(processes)
    }

    /// The process that a thread belongs to.
    pub fn process_of(&self, thread: u32) -> Option<u32> {
        // /proc/TID exists for every thread, though it isn't listed.
        Some(self.proc.status(Task::Process(thread)).ok()?.process)
    }

    /// A subject's account as the job sees it, given the start time and the usage that the kernel reports.
    pub fn account(&self, subject: Subject, start_time: u64, usage: ResourceUsage) -> Account {
        let start_ticks = start_time.saturating_add_signed(self.clock_offsets.boottime_ns.div_euclid(TICK_NS));
        self.ledger.total(subject, start_time, usage).unwrap_or(Account { start_ticks, usage })
    }

    /// The job's clocks now.
    pub fn clocks(&self) -> Clocks {
        let read = sys::process::clock_ns;
        Clocks {
            monotonic_ns: read(sys::libc::CLOCK_MONOTONIC).saturating_add(self.clock_offsets.monotonic_ns),
            boottime_ns: read(sys::libc::CLOCK_BOOTTIME).saturating_add(self.clock_offsets.boottime_ns),
            realtime_ns: read(sys::libc::CLOCK_REALTIME),
        }
    }
}

pub(crate) fn share_memory(one: Pid, other: Pid) -> bool {
    matches!(fd::kcmp(Compare::Memory, (one, 0), (other, 0)), Ok(Ordering::Equal))
}

/// Sorts parents before their children. `numbers` returns an item's PID and its parent's.
pub fn sort_parents_first<T>(items: &mut Vec<T>, numbers: impl Fn(&T) -> (u32, u32)) {
    let mut rest: Vec<T> = std::mem::take(items);
    let all: HashSet<u32> = rest.iter().map(|item| numbers(item).0).collect();
    let mut placed: HashSet<u32> = HashSet::new();
    while !rest.is_empty() {
        let before = rest.len();
        let mut later = Vec::new();
        for item in rest {
            let (number, parent) = numbers(&item);
            if !all.contains(&parent) || placed.contains(&parent) || number == parent {
                placed.insert(number);
                items.push(item);
            } else {
                later.push(item);
            }
        }
        rest = later;
        if rest.len() == before {
            // A cycle can't occur in a real process tree; keep the order rather than loop forever.
            items.append(&mut rest);
        }
    }
}
