//! Keeps the start times and the resource usage of a job's processes and threads.
//!
//! Linux sets both when it creates a task, and has no call that changes them. Yet programs identify a process by its PID
//! and start time, and fail if their CPU time decreases. So the image has each task's [`Account`], the target keeps it in
//! its [`Ledger`](checkpoint_sandbox::view::ledger::Ledger), and the ways to read it are corrected:
//!
//! | module | corrects |
//! | --- | --- |
//! | [`covers`], [`stat_files`] | `/proc/PID/stat`, with a FUSE file that is mounted over it |
//! | [`redirects`] | the system calls of the C library and the vDSO, with code in the process |
//! | [`trapped_calls`] | all other system calls, in the shim |
//!
//! A job has none of this before its first restore.

mod covers;
mod redirects;
mod stat_files;
mod trapped_calls;

use std::collections::{BTreeMap, BTreeSet};

use checkpoint_model::image::accounts::{Account, TICK_NS};
use checkpoint_model::image::{ProcessState, TreeImage};
use checkpoint_model::job::INIT;
use checkpoint_sandbox::view::SandboxView;
use checkpoint_sandbox::view::ledger::Subject;
use serde::{Deserialize, Serialize};
use sys::Pid;
use sys::memory::vm::Mapping;
use sys::process::usage_routine;

pub(crate) use covers::Covers;
pub(crate) use redirects::{ROUTINE, Redirects};
pub(crate) use stat_files::is_available as has_fuse;
pub use trapped_calls::serve;

/// Where a job's programs make the system calls that read their usage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferedCode {
    /// The [regions](trapped_calls::region) of the address space in which any process has code.
    regions: BTreeSet<u64>,
    /// The calls in the C libraries, by the address and the inode of their code.
    libraries: BTreeMap<(u64, u64), redirects::CallSites>,
}

impl OfferedCode {
    pub(crate) fn add_process(&mut self, pid: Pid, mappings: &[Mapping]) {
        for mapping @ Mapping { start, end, inode, .. } in mappings.iter().filter(|mapping| mapping.execute) {
            self.regions.extend(trapped_calls::region(*start)..=trapped_calls::region(end - 1));
            if !self.libraries.contains_key(&(*start, *inode)) {
                self.libraries.extend(redirects::CallSites::of_library(pid, mapping).map(|it| ((*start, *inode), it)));
            }
        }
    }
}

/// How far a process's result of times(2) is ahead of the job's `CLOCK_MONOTONIC`.
pub(crate) fn lead_ticks(inside: &SandboxView, pid: Pid) -> i64 {
    usage_routine::elapsed_ticks() + redirects::added_ticks(pid) - inside.clocks().monotonic_ns / TICK_NS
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
    inside.ledger.fill(accounts.into_iter());
}
