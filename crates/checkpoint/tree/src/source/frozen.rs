//! The source's frozen processes, and syscall injection into them.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{BorrowedFd, RawFd};
use std::sync::mpsc::Receiver;

use checkpoint_descriptors::job::SyscallInjector;
use checkpoint_model::deadline::Deadline;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::job::REGION_AT;
use checkpoint_sandbox::freeze::Frozen;
use sys::inject::{Region, Results, SyscallBatch};
use sys::libc;

use crate::process::dump::{PendingQuery, ProcessInfo, QueryResults, Unchanged};
use crate::process::state::robust_futexes;

/// A frozen process and its injection region, which must be unmapped before the process resumes.
#[derive(Debug)]
pub(super) struct FrozenWithRegion {
    pub frozen: Frozen,
    pub region: Option<Region>,
}

impl FrozenWithRegion {
    /// The region, which an idle process gets only when it is needed.
    pub(super) fn region(&mut self) -> Result<Region> {
        install_regions([&mut *self])?;
        self.region.ok_or(Error::Gone)
    }

    /// See [`robust_futexes`]. This can fail only for threads that were already killed.
    pub(super) fn forget_robust(&mut self) {
        if !self.frozen.threads.values().any(robust_futexes::holds_any) {
            return;
        }
        let Ok(region) = self.region() else { return };
        for (number, thread) in &mut self.frozen.threads {
            if let Err(error) = robust_futexes::forget(thread, region) {
                tracing::debug!(thread = number, %error, "failed to clear the robust futex list");
            }
        }
    }
}

impl Drop for FrozenWithRegion {
    fn drop(&mut self) {
        if let Some(region) = self.region.take()
            && let Ok(leader) = self.frozen.leader()
            && let Err(error) = region.remove(leader)
        {
            // This fails only if the process was killed.
            tracing::debug!(process = self.frozen.process, %error, "failed to unmap the pages for injected syscalls");
        }
    }
}

/// Maps a region for injected syscalls into each of these processes that has none.
pub(super) fn install_regions<'a>(all: impl IntoIterator<Item = &'a mut FrozenWithRegion>) -> Result<()> {
    let mut without_region: Vec<&mut FrozenWithRegion> = all.into_iter().filter(|held| held.region.is_none()).collect();
    let mut leaders = without_region.iter_mut().map(|held| held.frozen.leader()).collect::<Result<Vec<_>>>()?;
    let regions = Region::install_each(&mut leaders, REGION_AT);
    // Record every region that was mapped even after an error, so that it gets unmapped.
    let mut outcome = Ok(());
    for (held, region) in without_region.into_iter().zip(regions) {
        match region {
            Ok(region) => held.region = Some(region),
            Err(error) => {
                outcome = Err(Error::process(held.frozen.process, "mapping pages for injected syscalls", error))
            }
        }
    }
    outcome
}

/// Injects syscalls into frozen processes, by PID.
pub(super) struct SourceInjector<'a, 'b>(pub &'a mut BTreeMap<u32, &'b mut FrozenWithRegion>);

impl SyscallInjector for SourceInjector<'_, '_> {
    fn run(&mut self, process: u32, batch: &SyscallBatch) -> io::Result<Results> {
        let gone = || io::Error::from_raw_os_error(libc::ESRCH);
        let held = self.0.get_mut(&process).ok_or_else(gone)?;
        let region = held.region().map_err(io::Error::other)?;
        Ok(batch.run(held.frozen.leader().map_err(io::Error::other)?, region)?)
    }

    fn run_each(&mut self, batches: &[(u32, SyscallBatch)], what: &'static str) -> Result<Vec<Results>> {
        let mut all: BTreeMap<u32, &mut FrozenWithRegion> =
            self.0.iter_mut().map(|(process, held)| (*process, &mut **held)).collect();
        let selected = batches.iter().map(|(process, _)| all.remove(process).ok_or(Error::Gone));
        let mut selected = selected.collect::<Result<Vec<_>>>()?;
        install_regions(selected.iter_mut().map(|held| &mut **held))?;
        let mut runs = Vec::with_capacity(batches.len());
        for (held, (_, batch)) in selected.into_iter().zip(batches) {
            let region = held.region.ok_or(Error::Gone)?;
            runs.push((held.frozen.leader()?, region, batch));
        }
        let results = sys::inject::run_in_processes(&mut runs).into_iter().zip(batches);
        results.map(|(result, (process, _))| result.map_err(|error| Error::process(*process, what, error))).collect()
    }

    /// Passing file descriptors to a process isn't supported on the source.
    fn import(&mut self, _: u32, _: BorrowedFd<'_>) -> io::Result<RawFd> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// Queries all processes in parallel for the state that only injected syscalls can read.
pub(super) fn query_all(
    all: &mut BTreeMap<u32, &mut FrozenWithRegion>,
    facts: &Receiver<(u32, Result<ProcessInfo>)>,
    unchanged: &Unchanged,
    deadline: Deadline,
) -> Result<BTreeMap<u32, QueryResults>> {
    let (mut queried, mut queries, mut batches) = (BTreeMap::new(), Vec::new(), Vec::new());
    for (process, facts) in facts {
        // Once the queries have run, their results are needed to rearm the timers.
        deadline.check()?;
        let (held, facts) = (all.get_mut(&process).ok_or(Error::Gone)?, facts?);
        if unchanged.suffices(process, &facts) {
            queried.insert(process, unchanged.results(&mut held.frozen, facts)?);
            continue;
        }
        let region = held.region()?;
        let (query, batch) = PendingQuery::new(&mut held.frozen, region, facts)?;
        queries.push((process, query));
        batches.push((process, batch));
    }
    let results = SourceInjector(all).run_each(&batches, "querying its state")?;
    for ((process, query), results) in queries.into_iter().zip(results) {
        queried.insert(process, query.parse(&mut all.get_mut(&process).ok_or(Error::Gone)?.frozen, results)?);
    }
    Ok(queried)
}
