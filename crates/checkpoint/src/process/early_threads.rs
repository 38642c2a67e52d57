//! Threads that the target makes before the freeze.
//!
//! To make a thread with a certain number, and to give it a user and rights, takes longer than all else that a thread needs. So the source
//! says while the job runs which threads there are, and the target makes them at once. In the freeze those that are no longer there, or
//! are others by then, end, and missing ones are made. A preview is a guess: nothing may depend on it but time.

use std::collections::HashSet;
use std::os::fd::RawFd;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use sys::libc;
use sys::proc::Place;
use sys::process::PidNamespace;
use sys::ptrace::Stopped;
use sys::tape::{self, Tape};

use crate::descriptors::{self, Preview};
use crate::error::{Error, Result};
use crate::image::{Credentials, LiveProcess, ProcessState, TreeImage};
use crate::memory::TrackedProcess;
use crate::process::restore;
use crate::process::stubs::{EarlyThreads, Stub, Stubs};
use crate::sandbox::Inside;

/// A larger table grows in the freeze.
const DESCRIPTORS_MAX: RawFd = 1 << 20;

/// The threads of a running process, but for its first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ThreadsPreview {
    /// Their numbers.
    numbers: Vec<u32>,
    /// What the first thread has, and as a rule all others.
    credentials: Credentials,
    /// How many descriptors its table has room for.
    #[serde(default)]
    descriptors: RawFd,
}

/// The threads of these processes, of those that have more than one.
pub(crate) fn preview(inside: &Inside, processes: &[TrackedProcess]) -> Vec<Preview> {
    let Ok(inherited) = inside.proc.status(Place::Process(1)).map(|init| init.seccomp_filters) else {
        return Vec::new();
    };
    let threads = |process: &TrackedProcess| {
        // It may have ended.
        let mut numbers = inside.proc.threads(process.process).ok()?;
        numbers.retain(|number| *number != process.process);
        if numbers.is_empty() {
            return None;
        }
        let status = inside.proc.status(Place::Process(process.process)).ok()?;
        // Filters of its own must be there before its threads are.
        let credentials = Credentials::new(&status, 0);
        let descriptors = descriptors::table_size(process.pid).unwrap_or_default();
        (status.seccomp_filters == inherited).then_some(ThreadsPreview { numbers, credentials, descriptors })
    };
    let preview = |process: &TrackedProcess| {
        let threads = codec::to_vec(&threads(process)?).ok().map(ByteBuf::from);
        Some(Preview { process: process.process, slots: Vec::new(), epolls: Vec::new(), threads })
    };
    processes.iter().filter_map(preview).collect()
}

/// Makes threads of a stub that has none yet. `owner` is the number of a descriptor that it has.
pub(crate) fn make(stub: &mut Stub, preview: &[u8], pids: &PidNamespace, owner: RawFd) -> Result<()> {
    let preview: ThreadsPreview = codec::from_slice(preview).map_err(|error| Error::Image(error.to_string()))?;
    if !stub.threads.is_empty() {
        return Ok(());
    }
    if let Err(error) = make_room(stub, preview.descriptors, owner) {
        tracing::debug!(process = stub.process, %error, "its table of descriptors grows in the freeze");
    }
    // Some numbers may be taken still by what the source has no longer.
    let numbers: Vec<Vec<u32>> = preview.numbers.iter().map(|number| vec![*number]).collect();
    if let Err(error) = stub.make_threads(&numbers, pids) {
        tracing::debug!(process = stub.process, %error, "threads are made in the freeze");
    }
    let mut identity = Tape::new();
    restore::set_identity(&mut identity, &preview.credentials, restore::set_same_users);
    let mut all: Vec<(&mut Stopped, Tape)> =
        stub.threads.values_mut().map(|thread| (thread, identity.clone())).collect();
    if let Err(error) = tape::run_together(&mut all, stub.region) {
        tracing::debug!(process = stub.process, %error, "threads are made in the freeze");
        return stub.end_threads(|_| false);
    }
    let numbers = stub.threads.keys().copied().collect();
    stub.early_threads = EarlyThreads { numbers, credentials: preview.credentials };
    Ok(())
}

/// Makes the table of a stub large enough for so many descriptors. Once there are threads, the kernel waits for a grace period with it.
fn make_room(stub: &mut Stub, descriptors: RawFd, owner: RawFd) -> Result<()> {
    let failed = |error| Error::process(stub.process, "raising its limit of descriptors", error);
    let (_, most) = sys::process::limit(stub.pid, libc::RLIMIT_NOFILE).map_err(failed)?;
    sys::process::set_limit(stub.pid, libc::RLIMIT_NOFILE, most, most).map_err(failed)?;
    let mut tape = Tape::new();
    let last = descriptors.clamp(1, DESCRIPTORS_MAX) - 1;
    let arguments = [owner.into(), libc::F_DUPFD_CLOEXEC.into(), last.into()];
    let duplicate = tape.require(libc::SYS_fcntl, &arguments);
    tape.require(libc::SYS_close, &[duplicate.into()]);
    stub.run(&tape, "making room for descriptors").map(drop)
}

/// Ends the threads of all stubs that aren't as the image has them.
pub(crate) fn keep_fitting(stubs: &mut Stubs, image: &TreeImage) -> Result<()> {
    for process in &image.processes {
        let ProcessState::Alive(live) = &process.state else { continue };
        if !stubs.contains(process.process) {
            continue;
        }
        let stub = stubs.get(process.process)?;
        if stub.threads.is_empty() {
            continue;
        }
        let early = std::mem::take(&mut stub.early_threads);
        let is_nested = image.layout.namespaces.member(process.process).is_some();
        let fitting = if is_nested || has_inherited(live) { HashSet::new() } else { fitting(live, &early) };
        stub.end_threads(|thread| fitting.contains(&thread))?;
        stub.early_threads = EarlyThreads { numbers: fitting, ..early };
    }
    Ok(())
}

/// Whether threads of a process have anything from the one that made them which the stub has only in the freeze, or which can only be set
/// while there is one thread.
fn has_inherited(live: &LiveProcess) -> bool {
    !live.namespaces.is_empty() || !live.settings.is_empty() || live.personality != 0 || live.memory_barriers != 0
}

fn fitting(live: &LiveProcess, early: &EarlyThreads) -> HashSet<u32> {
    let fits = live.threads.iter().filter(|thread| {
        early.contains(thread.thread)
            && thread.credentials == early.credentials
            && thread.filters.is_empty()
            && thread.places.is_none()
    });
    fits.map(|thread| thread.thread).collect()
}
