//! The system calls that a job's seccomp filter traps so that a migration stays unnoticed, and the thread that executes them.
//!
//! | module | calls | trapped |
//! | --- | --- | --- |
//! | [`usage`] | clock_gettime(2), getrusage(2), times(2) | after a restore |
//! | [`affinity`] | sched_setaffinity(2) | on a node with CPUs that the job doesn't know |
//! | [`truncation`] | truncate(2) | if the job's files are recorded |
//!
//! The filter also traps two kinds of madvise(2) after a migration with post-copy. The net thread executes those.

mod affinity;
mod truncation;
mod usage;

use std::io;
use std::os::fd::BorrowedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, Sender};

use checkpoint_model::cpus::CpuSet;
use checkpoint_sandbox::sandbox::Sandbox;
use checkpoint_sandbox::view::ledger::Ledger;
use sys::proc::Proc;
use sys::process::PidNamespace;
use sys::process::seccomp::{self, ARCH_X86_64, Action, Assembler, Listener, Notification, Program};
use sys::{Pid, libc};

use crate::preflight::offer::Offer;
use crate::process::accounting::OfferedCode;

/// The calls that one sandbox traps.
#[derive(Clone, Debug)]
pub struct TrappedCalls {
    code: Option<OfferedCode>,
    is_confined: bool,
    is_recorded: bool,
    may_lack_pages: bool,
}

impl TrappedCalls {
    /// A job that arrives has an offer. `cpus` are its possible CPUs unless they are the node's.
    pub fn new(offer: Option<&Offer>, cpus: Option<&CpuSet>, is_recorded: bool) -> TrappedCalls {
        TrappedCalls {
            code: offer.and_then(|offer| offer.code.clone()),
            is_confined: cpus.and_then(CpuSet::part_of_node).is_some(),
            is_recorded,
            may_lack_pages: offer.is_some_and(|offer| !offer.excludes_post_copy),
        }
    }

    /// Adds them to the filter for the sandbox.
    pub fn add_to(&self, filter: &Program) -> Program {
        let mut program = Assembler::new();
        program.if_arch(ARCH_X86_64, |program| {
            self.code.iter().for_each(|code| usage::trap(program, code));
            if self.is_confined {
                program.if_number(&[libc::SYS_sched_setaffinity], |program| program.finish(Action::Notify));
            }
            if self.is_recorded {
                program.if_number(&[libc::SYS_truncate], |program| program.finish(Action::Notify));
            }
            if self.may_lack_pages {
                // A child must not get these pages, which the pager would supply if they were still missing.
                program.if_number(&[libc::SYS_madvise], |program| {
                    let advice = [libc::MADV_DONTFORK, libc::MADV_WIPEONFORK];
                    program.if_argument(2, u32::MAX, &advice, |program| program.finish(Action::Notify));
                    program.finish(Action::Allow);
                });
            }
        });
        program.before(filter)
    }

    /// Starts a thread that responds to them until the returned sender is dropped; `None` if there are none.
    /// `on_truncate` gets a thread and the file that it is about to truncate.
    ///
    /// # Errors
    /// If the thread can't be created.
    pub fn serve(
        &self,
        sandbox: &Sandbox,
        listener: BorrowedFd<'_>,
        on_truncate: impl Fn(Pid, PathBuf) + Send + 'static,
    ) -> io::Result<Option<Sender<Notification>>> {
        if self.code.is_none() && !self.is_confined && !self.is_recorded {
            return Ok(None);
        }
        let (inside, listener) = (sandbox.inside(), Listener::from(listener.try_clone_to_owned()?));
        let (proc, pids) = (Arc::clone(&inside.proc), Arc::clone(&inside.pids));
        let job = Job {
            proc,
            pids,
            ledger: inside.ledger.clone(),
            cpus: inside.cpus.clone(),
            on_truncate: Box::new(on_truncate),
        };
        let (sender, calls) = mpsc::channel();
        // A response fails if a signal has cancelled its call.
        let serve = move || calls.into_iter().for_each(|call| drop(job.respond(&listener, &call)));
        std::thread::Builder::new().name("trapped".into()).spawn(serve)?;
        Ok(Some(sender))
    }
}

struct Job {
    proc: Arc<Proc>,
    pids: Arc<PidNamespace>,
    ledger: Ledger,
    cpus: CpuSet,
    on_truncate: Box<dyn Fn(Pid, PathBuf) + Send>,
}

impl Job {
    fn respond(&self, listener: &Listener, call: &Notification) -> io::Result<()> {
        let result = if call.number == libc::SYS_sched_setaffinity {
            self.set_affinity(call)
        } else if call.number == libc::SYS_truncate {
            truncation::file_of(call).into_iter().for_each(|path| (self.on_truncate)(Pid::from_raw(call.thread), path));
            None
        } else {
            self.read_usage(call).map(|usage::Response { value, address, words }| {
                let bytes = Vec::from_iter(words.into_iter().flat_map(u64::to_ne_bytes));
                let write =
                    || listener.is_valid(call.id) && seccomp::write_memory(call.thread, address, &bytes).is_ok();
                if bytes.is_empty() || write() { Ok(value) } else { Err(libc::EFAULT) }
            })
        };
        result.map_or_else(|| listener.proceed(call.id), |result| listener.respond(call.id, result))
    }

    /// The job's ID of the task that a caller knows by this one. 0 means `own`.
    fn named(&self, caller: Pid, number: u32, own: u32) -> Option<u32> {
        if number == 0 {
            Some(own)
        } else {
            self.pids.inside(PidNamespace::of(caller).ok()?.outside(number).ok()?).ok()
        }
    }
}
