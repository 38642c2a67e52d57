//! Installs a job's seccomp profile on the target during pre-copy, because the kernel compiles it for each process.
//!
//! A filter can't be removed, so a process that has one in the first round still has it in the pause. A stub passes it on
//! to the stubs that it forks, which need not be its own children. So this is done only if all processes have the same
//! oldest filter, as those of a container do.

use std::collections::BTreeMap;

use checkpoint_descriptors::Preview;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::job::{INIT, TrackedProcess};
use checkpoint_sandbox::freeze::Frozen;
use checkpoint_sandbox::view::SandboxView;
use serde_bytes::ByteBuf;
use sys::proc::Task;
use sys::{Pid, libc};

use crate::process::state::seccomp::{self, Filter};
use crate::process::stubs::Stub;

/// By host PID, the oldest filter that a process doesn't inherit from init, and whether it had no other thread.
#[derive(Debug, Default)]
pub(crate) struct OldestFilters(BTreeMap<Pid, (Option<Filter>, bool)>);

impl OldestFilters {
    /// Reads the filter of a stopped process.
    pub fn note(&mut self, inside: &SandboxView, frozen: &mut Frozen) -> Result<()> {
        let (process, pid) = (frozen.process, frozen.pid);
        let failed = |error| Error::process(process, "reading its seccomp filter", error);
        let inherited = inside.proc.status(Task::Process(INIT)).map_err(failed)?.seccomp_filters;
        let is_single_threaded = frozen.threads.len() == 1 && inside.watched.count(process) == 0;
        let filter = seccomp::read(frozen.leader()?, inherited as usize).map_err(failed)?;
        self.0.insert(pid, (filter, is_single_threaded));
        Ok(())
    }

    /// The previews for the processes that were single-threaded. Other threads might lack the filter.
    pub fn preview(&self, living: &[TrackedProcess]) -> Vec<Preview> {
        let known = Vec::from_iter(living.iter().filter_map(|it| Some((it.process, self.0.get(&it.pid)?))));
        let Some((_, (Some(common), _))) = known.first() else { return Vec::new() };
        let is_common = known.iter().all(|(_, (own, _))| own.as_ref() == Some(common));
        let filter = codec::to_vec(common).ok().map(ByteBuf::from);
        let selected = known.iter().filter(|(_, (_, is_single_threaded))| is_common && *is_single_threaded);
        selected.map(|(process, _)| Preview { filter: filter.clone(), ..Preview::empty(*process) }).collect()
    }
}

/// Installs the filter of a preview, unless the stub has inherited it.
pub(crate) fn install(stub: &mut Stub, preview: &[u8]) -> Result<()> {
    if stub.filter.is_none() {
        let filter: Filter = codec::from_slice(preview).map_err(|error| Error::Image(error.to_string()))?;
        for batch in seccomp::install(std::slice::from_ref(&filter), &[0], libc::SECCOMP_FILTER_FLAG_TSYNC)? {
            stub.run(&batch, "installing its seccomp filter")?;
        }
        stub.filter = Some(filter);
    }
    Ok(())
}
