//! Creates threads on the target during pre-copy.
//!
//! Creating a thread with a given TID and setting its credentials is the slowest part of restoring it. So the source
//! lists the threads while the job runs, and the target creates them right away. During the pause, threads that have
//! since exited or changed are terminated, and missing ones are created. A preview is only a prediction: it may affect
//! timing, never correctness.

use std::collections::{HashMap, HashSet};
use std::os::fd::RawFd;

use checkpoint_descriptors::Preview;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::namespaces::Namespaces;
use checkpoint_model::image::{Credentials, LiveProcess, ProcessState, TreeImage};
use checkpoint_model::job::TrackedProcess;
use checkpoint_sandbox::view::SandboxView;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use sys::inject::{self, SyscallBatch};
use sys::libc;
use sys::proc::Task;
use sys::process::PidNamespace;
use sys::ptrace::Stopped;

use crate::process::restore;
use crate::process::state::{memory_barriers, seccomp};
use crate::process::stubs::{EarlyThreads, Stub, Stubs};

/// The largest fd table that is preallocated. A larger one grows during the pause.
const DESCRIPTORS_MAX: RawFd = 1 << 20;

/// The threads of a running process, except its main thread.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ThreadsPreview {
    /// Their TIDs.
    numbers: Vec<u32>,
    /// By TID, a thread's TIDs in nested PID namespaces.
    #[serde(default)]
    inner_numbers: HashMap<u32, Vec<u32>>,
    /// The main thread's credentials, which the others usually share.
    credentials: Credentials,
    /// The capacity of the process's fd table.
    #[serde(default)]
    descriptors: RawFd,
    /// Registrations for membarrier(2) that the image is certain to have.
    #[serde(default)]
    memory_barriers: u64,
}

/// Lists the threads of each multithreaded process.
pub(crate) fn preview(inside: &SandboxView, processes: &[TrackedProcess]) -> Vec<Preview> {
    let threads = |process: &TrackedProcess| {
        // The process may have exited.
        let mut numbers = inside.proc.threads(process.process).ok()?;
        numbers.retain(|number| *number != process.process);
        if numbers.is_empty() {
            return None;
        }
        let status = inside.proc.status(Task::Process(process.process)).ok()?;
        let credentials = Credentials::new(&status, 0);
        let inner = |&number: &u32| {
            let own = inside.proc.status(Task::Thread(process.process, number)).ok()?;
            Some((number, own.numbers.get(1..)?.to_vec()))
        };
        let inner_numbers = numbers.iter().filter(|_| status.numbers.len() > 1).filter_map(inner).collect();
        let descriptors = checkpoint_descriptors::table_size(process.pid).unwrap_or_default();
        Some(ThreadsPreview {
            numbers,
            inner_numbers,
            credentials,
            descriptors,
            memory_barriers: memory_barriers::assumed(),
        })
    };
    let preview = |process: &TrackedProcess| {
        let threads = codec::to_vec(&threads(process)?).ok().map(ByteBuf::from);
        Some(Preview { threads, ..Preview::empty(process.process) })
    };
    processes.iter().filter_map(preview).collect()
}

/// Whether a process has no nested namespace that it must enter while it is single-threaded.
pub(crate) fn are_possible(namespaces: &Namespaces, process: u32) -> bool {
    namespaces.member(process).is_none_or(|member| (member.mounts, member.users, member.children) == (0, 0, None))
}

/// Creates the threads of a stub, besides those that have forked other stubs. `open` is any open fd in the stub.
pub(crate) fn make(stub: &mut Stub, preview: &[u8], pids: &PidNamespace, open: RawFd) -> Result<()> {
    let preview: ThreadsPreview = codec::from_slice(preview).map_err(|error| Error::Image(error.to_string()))?;
    if !stub.early_threads.numbers.is_empty() {
        return Ok(());
    }
    if let Err(error) = grow_fd_table(stub, preview.descriptors, open) {
        tracing::debug!(process = stub.process, %error, "failed to preallocate the fd table");
    }
    let mut barriers = SyscallBatch::new();
    memory_barriers::register(&mut barriers, preview.memory_barriers);
    stub.run(&barriers, "registering for memory barriers")?;
    // Some TIDs may still be in use by stubs of processes that have exited on the source.
    let inner = |number: &u32| preview.inner_numbers.get(number).cloned().unwrap_or_default();
    let mut numbers = Vec::from_iter(preview.numbers.iter().map(|number| [vec![*number], inner(number)].concat()));
    let parents: HashSet<u32> = stub.threads.keys().copied().collect();
    numbers.retain(|own| own.len() == 1 + stub.levels.len() && !parents.contains(&own[0]));
    if let Err(error) = stub.make_threads(&numbers, pids) {
        tracing::debug!(process = stub.process, %error, "failed to create threads during pre-copy");
    }
    let mut identity = SyscallBatch::new();
    restore::set_identity(&mut identity, &preview.credentials, restore::set_same_users);
    let made = stub.threads.iter_mut().filter(|(number, _)| !parents.contains(number));
    let mut all: Vec<(&mut Stopped, SyscallBatch)> = made.map(|(_, thread)| (thread, identity.clone())).collect();
    if let Err(error) = inject::run_in_threads(&mut all, stub.region) {
        tracing::debug!(process = stub.process, %error, "failed to create threads during pre-copy");
        return stub.end_threads(|thread| parents.contains(&thread));
    }
    let made = stub.threads.keys().filter(|number| !parents.contains(number));
    let numbers = made.map(|number| (*number, inner(number))).collect();
    stub.early_threads = EarlyThreads {
        numbers,
        credentials: preview.credentials,
        memory_barriers: preview.memory_barriers,
        ..EarlyThreads::default()
    };
    Ok(())
}

/// Grows a stub's fd table to this capacity. In a multithreaded process, growing it would wait for an RCU grace period.
fn grow_fd_table(stub: &mut Stub, descriptors: RawFd, open: RawFd) -> Result<()> {
    let failed = |error| Error::process(stub.process, "raising RLIMIT_NOFILE", error);
    let (_, hard_limit) = sys::process::limit(stub.pid, libc::RLIMIT_NOFILE).map_err(failed)?;
    sys::process::set_limit(stub.pid, libc::RLIMIT_NOFILE, hard_limit, hard_limit).map_err(failed)?;
    let mut batch = SyscallBatch::new();
    let last = descriptors.clamp(1, DESCRIPTORS_MAX) - 1;
    let arguments = [open.into(), libc::F_DUPFD_CLOEXEC.into(), last.into()];
    let duplicate = batch.require(libc::SYS_fcntl, &arguments);
    batch.require(libc::SYS_close, &[duplicate.into()]);
    stub.run(&batch, "growing the fd table").map(drop)
}

/// Terminates the pre-created threads that don't match the image.
pub(crate) fn discard_mismatched(stubs: &mut Stubs, image: &TreeImage) -> Result<()> {
    let mut kept = 0;
    for process in &image.processes {
        let ProcessState::Alive(live) = &process.state else { continue };
        if !stubs.contains(process.process) {
            continue;
        }
        let stub = stubs.get(process.process)?;
        if stub.threads.is_empty() {
            continue;
        }
        let is_possible = are_possible(&image.layout.namespaces, process.process);
        let matching = if !is_possible || has_inherited_state(live, &stub.early_threads) {
            HashSet::new()
        } else {
            matching(live, &stub.early_threads)
        };
        stub.end_threads(|thread| matching.contains(&thread))?;
        kept += stub.threads.len();
    }
    tracing::info!("{kept} threads were created before the pause");
    Ok(())
}

/// Whether the process has state that threads inherit at creation but that the stub gets only during the pause, or that
/// can be set only while it is single-threaded.
fn has_inherited_state(live: &LiveProcess, early: &EarlyThreads) -> bool {
    !live.namespaces.is_empty()
        || !live.settings.is_empty()
        || live.personality != 0
        || live.memory_barriers != early.memory_barriers
}

fn matching(live: &LiveProcess, early: &EarlyThreads) -> HashSet<u32> {
    // A thread can't install filters of its own once it has dropped its privileges.
    let common = seccomp::common(&live.threads);
    let fits = live.threads.iter().filter(|thread| {
        // A thread that was created to fork a stub is still privileged.
        !early.contains(thread.thread)
            || early.numbers.get(&thread.thread) == Some(&thread.numbers)
                && thread.credentials == early.credentials
                && thread.filters.len() == common
                && thread.places.is_none()
    });
    fits.map(|thread| thread.thread).collect()
}
