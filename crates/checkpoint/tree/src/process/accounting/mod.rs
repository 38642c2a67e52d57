//! Keeps the start times and the resource usage of a job's processes and threads.
//!
//! Linux sets both when it creates a task, and has no call that changes them. Yet programs identify a process by its PID
//! and start time, and fail if their CPU time decreases. So the image has each task's [`Account`], the target keeps it in
//! its [`Ledger`](checkpoint_sandbox::view::ledger::Ledger), and the ways to read it are corrected:
//!
//! | module | corrects |
//! | --- | --- |
//! | [`covers`], [`proc_files`], [`proc_text`] | the files in `/proc/PID`, with FUSE files that are mounted over them |
//! | [`cgroup_times`] | `cpu.stat` of the job's cgroups, with such files too |
//! | [`redirects`] | the system calls of the C library and the vDSO, with code in the process |
//! | [`crate::trapped`] | all other system calls, in the shim |
//!
//! A job has none of this before its first restore.

mod cgroup_times;
mod covers;
mod proc_files;
mod proc_text;
mod redirects;

use std::collections::{BTreeMap, BTreeSet};

use checkpoint_model::clocks::TICK_NS;
use checkpoint_model::image::accounts::{Account, IoCounters, ProcessAccount};
use checkpoint_model::image::{ProcessState, TreeImage};
use checkpoint_model::job::INIT;
use checkpoint_sandbox::view::SandboxView;
use checkpoint_sandbox::view::ledger::Subject;
use serde::{Deserialize, Serialize};
use sys::Pid;
use sys::memory::vm::Mapping;
use sys::proc::Task;
use sys::process::usage_routine;

pub(crate) use cgroup_times::{CgroupFiles, totals as cgroup_totals};
pub(crate) use covers::Covers;
pub(crate) use proc_files::is_available as has_fuse;
pub(crate) use redirects::{CALLS, MAPPING, ROUTINE, Redirects, added_ticks, has_mapping};

/// An address's *region* is its number without these lowest bits.
pub(crate) const REGION_BITS: u32 = 28;

/// Where a job's programs make the system calls that read their usage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferedCode {
    /// The [regions](REGION_BITS) in which any process has code.
    pub(crate) regions: BTreeSet<u64>,
    /// The calls in the C libraries, by the address and the inode of their code.
    libraries: BTreeMap<(u64, u64), redirects::CallSites>,
}

impl OfferedCode {
    pub(crate) fn add_process(&mut self, pid: Pid, mappings: &[Mapping]) {
        for mapping @ Mapping { start, end, inode, .. } in mappings.iter().filter(|mapping| mapping.execute) {
            self.regions.extend(start >> REGION_BITS..=(end - 1) >> REGION_BITS);
            if !self.libraries.contains_key(&(*start, *inode)) {
                self.libraries.extend(redirects::CallSites::of_library(pid, mapping).map(|it| ((*start, *inode), it)));
            }
        }
    }
}

/// How far a process's result of times(2) is ahead of the job's `CLOCK_MONOTONIC`.
pub(crate) fn lead_ticks(inside: &SandboxView, pid: Pid) -> i64 {
    usage_routine::elapsed_ticks() + added_ticks(pid) - inside.clocks().monotonic_ns / TICK_NS
}

/// The counters in a process's `io` on this node. They are zero if the kernel has no such file.
pub(crate) fn io_counters(inside: &SandboxView, process: u32) -> IoCounters {
    let text = inside.proc.read_text(Task::Process(process), "io").unwrap_or_default();
    let mut numbers = text.split_ascii_whitespace().filter_map(|word| word.parse().ok());
    std::array::from_fn(|_| numbers.next().unwrap_or(0))
}

/// A process's account as the job sees it, given that on this node.
pub(crate) fn total(inside: &SandboxView, process: u32, here: ProcessAccount) -> ProcessAccount {
    let start_time = here.own.start_ticks;
    let carried_io = inside.ledger.carried_io(process, start_time);
    ProcessAccount {
        own: inside.account(Subject::Process(process), start_time, here.own.usage),
        children: inside.account(Subject::Children(process), start_time, here.children).usage,
        io: std::array::from_fn(|index| here.io[index].saturating_add(carried_io[index])),
        lead_ticks: here.lead_ticks,
    }
}

/// Enters the accounts of a restored job into its ledger.
pub(crate) fn record(inside: &SandboxView, image: &TreeImage) {
    let init = image.init_start_ticks.map(|start_ticks| Account { start_ticks, ..Account::default() });
    let mut accounts = Vec::from_iter(init.map(|init| (Subject::Process(INIT), init)));
    for process in &image.processes {
        let (Some(account), number) = (process.account, process.process) else { continue };
        accounts.push((Subject::Process(number), account.own));
        accounts.push((Subject::Children(number), Account { usage: account.children, ..account.own }));
        // This applies if the main thread has exited.
        accounts.push((Subject::Thread(number), account.own));
        if let ProcessState::Alive(live) = &process.state {
            accounts.extend(live.threads.iter().filter_map(|it| Some((Subject::Thread(it.thread), it.account?))));
        }
    }
    let io = image.processes.iter().filter_map(|process| Some((process.process, process.account?.io)));
    inside.ledger.fill(accounts.into_iter(), io, image.cgroup_times.clone());
}
