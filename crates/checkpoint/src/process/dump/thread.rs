//! Dumps frozen threads.

use std::cmp::Ordering;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::sync::mpsc;

use serde_bytes::ByteBuf;
use sys::fds::{self, Compare};
use sys::proc::{Place, Status};
use sys::process::SchedulingAttributes;
use sys::ptrace::Stopped;
use sys::tape::{self, Address, Region, Results, Slot, Tape};
use sys::{Pid, libc};

use crate::error::{Error, Result};
use crate::image::{Credentials, Rseq, Scheduling, ThreadImage, ThreadPlaces};
use crate::namespaces::unshared::ThreadNamespaces;
use crate::obstacles::blocker::Blocker;
use crate::obstacles::cause::Cause;
use crate::process::freeze::Frozen;
use crate::process::state::seccomp::Filters;
use crate::process::state::thread_settings::{self, ThreadSettings};
use crate::sandbox::Inside;

const PR_GET_TID_ADDRESS: i32 = 40;
/// Bytes that the kernel writes for a thread's name.
const NAME_BYTES: usize = 16;

/// Dumps all threads of a frozen process. `leader` holds the results of the main thread's query, which has already run.
pub(super) fn threads(
    inside: &Inside,
    frozen: &mut Frozen,
    region: Region,
    leader: (Question, Results),
    filters: &mut Filters,
    shown: &mpsc::Receiver<io::Result<Shown>>,
) -> Result<Vec<ThreadImage>> {
    let process = frozen.process;
    let now_ns = inside.clocks().monotonic_ns;
    let mut tape = Tape::new();
    let question = Question::ask(&mut tape);
    let processors = sys::process::affinity(sys::process::MYSELF).unwrap_or_default();
    let mut images = Vec::with_capacity(frozen.threads.len());
    let common = leader.0.settings(&leader.1);
    let mut add = |number: u32, stopped: &mut Stopped, answer: (&Question, &Results)| {
        let failed = |error| Error::process(process, "reading a thread", error);
        let shown = shown.recv().map_err(|_| Error::Gone)?.map_err(failed)?;
        if let Some(cause) = shown.obstacle.clone() {
            return Err(Error::Blocked(vec![Blocker::process(process, cause)]));
        }
        let image = thread(inside, number, stopped, answer, (shown, filters), (now_ns, &processors)).map_err(failed)?;
        let settings = Some(answer.0.settings(answer.1)).filter(|own| *own != common);
        images.push(ThreadImage { settings, ..image });
        Ok(())
    };
    let mut threads = Vec::from_iter(&mut frozen.threads);
    let ((number, first), others) = threads.split_first_mut().ok_or(Error::Gone)?;
    add(**number, first, (&leader.0, &leader.1))?;
    for some in others.chunks_mut(tape::THREADS_AT_ONCE) {
        let mut asked: Vec<_> = some.iter_mut().map(|(_, stopped)| (&mut **stopped, tape.clone())).collect();
        let results = tape::run_together(&mut asked, region);
        let results = results.map_err(|error| Error::process(process, "asking its threads", error))?;
        for ((number, stopped), results) in some.iter_mut().zip(&results) {
            add(**number, stopped, (&question, results))?;
        }
    }
    Ok(images)
}

/// Injected syscalls that read the state which only the thread itself can access.
pub(super) struct Question {
    stack: Address,
    tid_address: Address,
    death_signal: Address,
    slack: Slot,
    secure_bits: Slot,
    name: Address,
    settings: thread_settings::Question,
}

impl Question {
    pub fn ask(tape: &mut Tape) -> Question {
        let stack = tape.room(24);
        tape.require(libc::SYS_sigaltstack, &[0.into(), stack.into()]);
        let tid_address = tape.room(8);
        tape.require(libc::SYS_prctl, &[PR_GET_TID_ADDRESS.into(), tid_address.into()]);
        let death_signal = tape.room(8);
        tape.require(libc::SYS_prctl, &[libc::PR_GET_PDEATHSIG.into(), death_signal.into()]);
        let name = tape.room(NAME_BYTES);
        tape.require(libc::SYS_prctl, &[libc::PR_GET_NAME.into(), name.into()]);
        let slack = tape.require(libc::SYS_prctl, &[libc::PR_GET_TIMERSLACK.into()]);
        let secure_bits = tape.require(libc::SYS_prctl, &[libc::PR_GET_SECUREBITS.into()]);
        Question {
            stack,
            tid_address,
            death_signal,
            slack,
            secure_bits,
            name,
            settings: thread_settings::Question::ask(tape),
        }
    }

    pub fn settings(&self, results: &Results) -> ThreadSettings {
        self.settings.answer(results)
    }
}

/// Thread state that can be read without ptrace.
pub(crate) struct Shown {
    status: Status,
    attributes: SchedulingAttributes,
    affinity: Vec<u32>,
    io_priority: i32,
    robust_list: (u64, u64),
    places: Option<ThreadPlaces>,
    obstacle: Option<Cause>,
}

impl Shown {
    /// Reads the state of the thread with host TID `tid`. `first` is the thread that defines the process's directories
    /// and umask. If `namespaces` is given, it holds the namespaces of `first`, and the thread's are compared with
    /// them.
    pub fn read(
        inside: &Inside,
        here: Place,
        tid: Pid,
        first: Pid,
        namespaces: Option<&ThreadNamespaces>,
    ) -> io::Result<Shown> {
        let status = inside.proc.status(here)?;
        let is_apart = tid != first && fds::kcmp(Compare::Directories, (first, 0), (tid, 0))? != Ordering::Equal;
        Ok(Shown {
            places: is_apart.then(|| places(inside, here, status.umask)).transpose()?,
            obstacle: namespaces.and_then(|namespaces| namespaces.obstacle(tid)),
            status,
            attributes: sys::process::scheduling(tid)?,
            affinity: sys::process::affinity(tid)?,
            io_priority: sys::process::io_priority(tid)?,
            robust_list: sys::process::robust_list(tid)?,
        })
    }
}

fn thread(
    inside: &Inside,
    number: u32,
    stopped: &mut Stopped,
    (question, results): (&Question, &Results),
    (shown, filters): (Shown, &mut Filters),
    (now_ns, own_processors): (i64, &[u32]),
) -> io::Result<ThreadImage> {
    let low = |word: u64| u32::try_from(word & 0xffff_ffff).unwrap_or_default();
    let name = results.data(question.name, NAME_BYTES).split(|byte| *byte == 0).next().unwrap_or_default();
    let Question { stack, .. } = *question;
    let Shown { status, attributes, affinity, io_priority, robust_list, places, obstacle: _ } = shown;
    let registers = stopped.registers()?;
    Ok(ThreadImage {
        thread: number,
        name: ByteBuf::from(name),
        registers: registers.0.to_vec(),
        xstate: ByteBuf::from(stopped.xstate()?),
        interrupted: inside.calls.interrupted(number, &registers, now_ns),
        blocked: stopped.signal_mask()?,
        pending: stopped.pending_signals(false)?.iter().map(|info| ByteBuf::from(info.to_vec())).collect(),
        alternate_stack: (results.word(stack), low(results.word(stack.plus(8))), results.word(stack.plus(16))),
        rseq: stopped.saved_rseq()?.map(|rseq| Rseq {
            address: rseq.address,
            size: rseq.size,
            signature: rseq.signature,
        }),
        robust_list,
        clear_child_tid: results.word(question.tid_address),
        credentials: Credentials::new(&status, low(results.get(question.secure_bits).unwrap_or_default())),
        scheduling: Scheduling {
            policy: attributes.policy,
            flags: attributes.flags,
            nice: attributes.nice,
            priority: attributes.priority,
            io_priority,
            affinity: (affinity != own_processors).then_some(affinity),
        },
        parent_death_signal: low(results.word(question.death_signal)).cast_signed(),
        timer_slack_ns: results.get(question.slack).unwrap_or_default(),
        filters: filters.of(stopped, status.seccomp_filters)?,
        places,
        settings: None,
        dispatch: stopped.dispatch()?,
        numbers: status.numbers.get(1..).unwrap_or_default().to_vec(),
    })
}

/// Reads the directories of a thread that has called `unshare(CLONE_FS)`.
fn places(inside: &Inside, here: Place, umask: u32) -> io::Result<ThreadPlaces> {
    let link = |file| inside.proc.link(here, file).map(|path| ByteBuf::from(path.into_os_string().into_vec()));
    Ok(ThreadPlaces { root: link("root")?, directory: link("cwd")?, umask })
}
