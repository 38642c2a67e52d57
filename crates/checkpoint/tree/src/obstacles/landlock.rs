//! Detects threads confined by Landlock. The kernel doesn't expose their rules, so a migration would remove the
//! confinement.
//!
//! The kernel doesn't even report whether a thread is confined. But a thread can have at most 16 rulesets, so a
//! temporary clone of it tests how many more it can add.

use std::io;

use checkpoint_model::error::{Error, Result};
use checkpoint_model::job::REGION_AT;
use checkpoint_model::obstacles::blocker::Blocker;
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_sandbox::freeze::Frozen;
use sys::inject::{Region, SyscallBatch};
use sys::libc;
use sys::ptrace::{Seized, Stopped};

use crate::process::stubs::FIRST_STOP_TIMEOUT;

/// See landlock_restrict_self(2).
const RULE_SETS_MAX: usize = 16;
const LANDLOCK_ACCESS_FS_EXECUTE: u64 = 1;

/// Reports each process that has a confined thread.
pub(crate) fn obstacles<'a>(processes: impl Iterator<Item = &'a mut Frozen>) -> Result<Vec<Blocker>> {
    let mut obstacles = Vec::new();
    for frozen in processes {
        let process = frozen.process;
        let failed = |error| Error::process(process, "checking for Landlock rules", error);
        let region = Region::install(frozen.leader()?, REGION_AT, true).map_err(failed)?;
        let any = frozen.threads.values_mut().try_fold(false, |any, thread| Ok(any || is_confined(thread, region)?));
        region.remove(frozen.leader()?).map_err(failed)?;
        if any.map_err(failed)? {
            obstacles.push(Blocker::process(process, Cause::Landlock));
        }
    }
    Ok(obstacles)
}

fn is_confined(thread: &mut Stopped, region: Region) -> io::Result<bool> {
    let mut batch = SyscallBatch::new();
    // No CLONE_FILES: the clone's file descriptors are closed when it exits.
    batch.require(libc::SYS_clone, &[(libc::CLONE_VM | libc::CLONE_SIGHAND | libc::CLONE_THREAD).into()]);
    batch.run(thread, region)?;
    let born = thread.take_children().pop().ok_or(io::ErrorKind::NotFound)?;
    let mut copy = Seized::auto_attached(born).wait_stop(FIRST_STOP_TIMEOUT)?.ok_or(io::ErrorKind::NotFound)?;

    let mut batch = SyscallBatch::new();
    // Free an fd for the ruleset, in case the table is full.
    batch.syscall(libc::SYS_close, &[0.into()]);
    batch.require(libc::SYS_prctl, &[libc::PR_SET_NO_NEW_PRIVS.into(), 1.into()]);
    let handled = batch.data(&LANDLOCK_ACCESS_FS_EXECUTE.to_ne_bytes());
    let rules = batch.syscall(libc::SYS_landlock_create_ruleset, &[handled.into(), 8.into()]);
    let added = [(); RULE_SETS_MAX].map(|()| batch.syscall(libc::SYS_landlock_restrict_self, &[rules.into()]));
    let results = batch.run(&mut copy, region);
    copy.exit_and_reap(region)?;
    let results = results?;
    match results.get(rules) {
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EOPNOTSUPP)) => Ok(false),
        made => made.map(|_| added.iter().any(|added| results.get(*added).is_err())),
    }
}
