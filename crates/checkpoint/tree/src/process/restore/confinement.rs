//! Returns threads to their AppArmor profiles. This follows the steps of a restore that a profile would deny.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::AsFd;
use std::sync::Arc;

use checkpoint_model::error::{Error, Result};
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_sandbox::threads::security_labels::{enter_profile, profile};
use sys::inject::SyscallBatch;
use sys::libc;
use sys::proc::Task;

use crate::process::stubs::Stubs;

const STEP: &str = "entering its AppArmor profile";

/// Gives the threads of a process these labels, by TID.
pub(crate) fn confine(stubs: &mut Stubs, process: u32, labels: &BTreeMap<u32, String>) -> Result<()> {
    let failed = |error| Error::process(process, STEP, error);
    let proc = Arc::clone(&stubs.inside.proc);
    // The process may have no /proc below its root directory.
    let tasks = File::open(proc.path(Task::Process(process), "task")).map_err(failed)?;
    let tasks =
        checkpoint_descriptors::hand_over(process, stubs.get(process)?.pid, tasks.as_fd(), stubs).map_err(failed)?;
    let stub = stubs.get(process)?;
    for (&thread, label) in labels {
        stub.run_on(thread, &enter_profile(tasks, thread, label), STEP)?;
        if profile(&proc, Task::Thread(process, thread)).map_err(failed)?.as_ref() != Some(label) {
            return Err(Error::rejected(process, Cause::ApparmorProfileMissing { label: label.clone() }));
        }
    }
    let mut batch = SyscallBatch::new();
    batch.require(libc::SYS_close, &[tasks.into()]);
    stub.run(&batch, STEP).map(drop)
}
