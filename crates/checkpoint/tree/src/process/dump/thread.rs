//! Dumps frozen threads.

use std::cmp::Ordering;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::sync::{OnceLock, mpsc};

use checkpoint_model::clocks::Clocks;
use checkpoint_model::deadline::Deadline;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::accounts::ResourceUsage;
use checkpoint_model::image::thread_settings::{self, ThreadSettings};
use checkpoint_model::image::{Credentials, MemoryPolicy, Rseq, Scheduling, ThreadFsContext, ThreadImage};
use checkpoint_model::obstacles::blocker::Blocker;
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_sandbox::freeze::Frozen;
use checkpoint_sandbox::view::SandboxView;
use checkpoint_sandbox::view::ledger::Subject;
use serde_bytes::ByteBuf;
use sys::fd::{self, Compare};
use sys::inject::{self, Address, Region, Results, Slot, SyscallBatch};
use sys::proc::{Status, Task};
use sys::process::SchedulingAttributes;
use sys::ptrace::Stopped;
use sys::{Pid, libc};

use crate::process::state::memory_policy;
use crate::process::state::seccomp::Filters;
use crate::process::unshared::ThreadNamespaces;

const PR_GET_TID_ADDRESS: i32 = 40;
/// Bytes that the kernel writes for a thread's name.
const NAME_BYTES: usize = 16;

/// Returns the state of a thread, given its TID and its host TID.
type ReadInfo<'a> = &'a dyn Fn(u32, Pid) -> io::Result<ThreadInfo>;

/// Dumps stopped threads of one process.
pub(crate) struct ThreadDump<'a> {
    pub inside: &'a SandboxView,
    pub process: u32,
    /// `None` for an [idle](super::idle) process.
    region: Option<Region>,
    filters: &'a mut Filters,
    deadline: Deadline,
    now: Clocks,
    cpus: Vec<u32>,
}

impl<'a> ThreadDump<'a> {
    pub fn new(
        inside: &'a SandboxView,
        (process, region): (u32, Option<Region>),
        filters: &'a mut Filters,
        deadline: Deadline,
    ) -> ThreadDump<'a> {
        let cpus = inside.cpus.usable();
        ThreadDump { inside, process, region, filters, deadline, now: inside.clocks(), cpus }
    }

    /// Dumps the threads of a frozen process. `leader` holds the results of the main thread's query, which has already
    /// run.
    pub(super) fn frozen(
        mut self,
        frozen: &mut Frozen,
        leader: Queried,
        info: &mpsc::Receiver<io::Result<ThreadInfo>>,
    ) -> Result<Vec<ThreadImage>> {
        let info = |_, _| info.recv().map_err(io::Error::other)?;
        let mut threads = frozen.threads.iter_mut().map(|(number, thread)| (*number, thread));
        let (number, first) = threads.next().ok_or(Error::Gone)?;
        let (common, first) = (leader.settings.clone(), self.image(number, first, leader, &info)?);
        let mut images = self.query(threads.collect(), &info)?;
        images.insert(0, first);
        images.iter_mut().for_each(|image| drop(image.settings.take_if(|own| *own == common)));
        Ok(images)
    }

    /// Queries and dumps threads. Each image has its thread's settings, even if they are the main thread's.
    pub fn query(&mut self, mut threads: Vec<(u32, &mut Stopped)>, info: ReadInfo<'_>) -> Result<Vec<ThreadImage>> {
        let mut batch = SyscallBatch::new();
        let query = Query::append(&mut batch);
        let mut images = Vec::with_capacity(threads.len() + 1);
        for some in threads.chunks_mut(inject::THREADS_AT_ONCE) {
            let mut runs: Vec<_> = some.iter_mut().map(|(_, stopped)| (&mut **stopped, batch.clone())).collect();
            let results = inject::run_in_threads(&mut runs, self.region.ok_or(Error::Gone)?);
            let results = results.map_err(|error| Error::process(self.process, "querying its threads", error))?;
            for ((number, stopped), results) in some.iter_mut().zip(&results) {
                images.push(self.image(*number, stopped, query.parse(results), info)?);
            }
        }
        Ok(images)
    }

    fn image(
        &mut self,
        number: u32,
        stopped: &mut Stopped,
        queried: Queried,
        info: ReadInfo<'_>,
    ) -> Result<ThreadImage> {
        self.deadline.check()?;
        let failed = |error| Error::process(self.process, "reading a thread", error);
        let info = info(number, stopped.thread()).map_err(failed)?;
        if let Some(cause) = info.obstacle.clone() {
            return Err(Error::Blocked(vec![Blocker::process(self.process, cause)]));
        }
        thread(self.inside, number, stopped, queried, (info, self.filters), (self.now, &self.cpus)).map_err(failed)
    }
}

/// An injected getrusage(2).
#[derive(Clone, Copy)]
pub(super) struct UsageQuery(Address);

impl UsageQuery {
    pub fn append(batch: &mut SyscallBatch, who: i32) -> UsageQuery {
        let room = batch.reserve(ResourceUsage::WORDS * 8);
        batch.require(libc::SYS_getrusage, &[who.into(), room.into()]);
        UsageQuery(room)
    }

    pub fn parse(self, results: &Results) -> ResourceUsage {
        ResourceUsage::from_rusage(|index| results.word(self.0.plus(index * 8)))
    }
}

/// Injected syscalls that read the state which only the thread itself can access.
pub(super) struct Query {
    stack: Address,
    tid_address: Address,
    death_signal: Address,
    slack: Slot,
    secure_bits: Slot,
    name: Address,
    usage: UsageQuery,
    cpu_time: Address,
    settings: thread_settings::Query,
    memory_policy: memory_policy::Query,
}

impl Query {
    pub fn append(batch: &mut SyscallBatch) -> Query {
        let stack = batch.reserve(24);
        batch.require(libc::SYS_sigaltstack, &[0.into(), stack.into()]);
        let tid_address = batch.reserve(8);
        batch.require(libc::SYS_prctl, &[PR_GET_TID_ADDRESS.into(), tid_address.into()]);
        let death_signal = batch.reserve(8);
        batch.require(libc::SYS_prctl, &[libc::PR_GET_PDEATHSIG.into(), death_signal.into()]);
        let name = batch.reserve(NAME_BYTES);
        batch.require(libc::SYS_prctl, &[libc::PR_GET_NAME.into(), name.into()]);
        let slack = batch.require(libc::SYS_prctl, &[libc::PR_GET_TIMERSLACK.into()]);
        let secure_bits = batch.require(libc::SYS_prctl, &[libc::PR_GET_SECUREBITS.into()]);
        let cpu_time = batch.reserve(16);
        batch.require(libc::SYS_clock_gettime, &[libc::CLOCK_THREAD_CPUTIME_ID.into(), cpu_time.into()]);
        Query {
            usage: UsageQuery::append(batch, libc::RUSAGE_THREAD),
            cpu_time,
            stack,
            tid_address,
            death_signal,
            slack,
            secure_bits,
            name,
            settings: thread_settings::Query::append(batch),
            memory_policy: memory_policy::Query::append(batch),
        }
    }

    pub fn parse(&self, results: &Results) -> Queried {
        let low = |word: u64| u32::try_from(word & 0xffff_ffff).unwrap_or_default();
        let stack = |at| results.word(self.stack.plus(at));
        let cpu_ns = results.word(self.cpu_time) * 1_000_000_000 + results.word(self.cpu_time.plus(8));
        Queried {
            usage: ResourceUsage { cpu_ns, ..self.usage.parse(results) },
            alternate_stack: (stack(0), low(stack(8)), stack(16)),
            clear_child_tid: results.word(self.tid_address),
            parent_death_signal: low(results.word(self.death_signal)).cast_signed(),
            timer_slack_ns: results.get(self.slack).unwrap_or_default(),
            secure_bits: low(results.get(self.secure_bits).unwrap_or_default()),
            name: results.data(self.name, NAME_BYTES).split(|byte| *byte == 0).next().unwrap_or_default().to_vec(),
            settings: self.settings.parse(results),
            memory_policy: self.memory_policy.parse(results),
        }
    }
}

/// The result of a [`Query`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Queried {
    pub alternate_stack: (u64, u32, u64),
    clear_child_tid: u64,
    parent_death_signal: i32,
    pub timer_slack_ns: u64,
    secure_bits: u32,
    pub name: Vec<u8>,
    pub usage: ResourceUsage,
    pub settings: ThreadSettings,
    memory_policy: Option<MemoryPolicy>,
}

/// Thread state that can be read without ptrace.
pub(crate) struct ThreadInfo {
    status: Status,
    start_time: u64,
    attributes: SchedulingAttributes,
    affinity: Vec<u32>,
    io_priority: i32,
    robust_list: (u64, u64),
    places: Option<ThreadFsContext>,
    obstacle: Option<Cause>,
}

impl ThreadInfo {
    /// Reads the state of the thread with host TID `tid`. `first` is the thread that defines the process's directories
    /// and umask. If `namespaces` is given, it holds the namespaces of `first`, and the thread's are compared with
    /// them.
    pub fn read(
        inside: &SandboxView,
        task: Task,
        (status, start_time): (Status, u64),
        tid: Pid,
        first: Pid,
        namespaces: Option<&ThreadNamespaces>,
    ) -> io::Result<ThreadInfo> {
        let has_own_fs_context =
            tid != first && fd::kcmp(Compare::Directories, (first, 0), (tid, 0))? != Ordering::Equal;
        Ok(ThreadInfo {
            places: has_own_fs_context.then(|| places(inside, task, status.umask)).transpose()?,
            obstacle: namespaces.and_then(|namespaces| namespaces.obstacle(tid)),
            status,
            start_time,
            attributes: sys::process::scheduling(tid)?,
            affinity: sys::process::affinity(tid)?,
            io_priority: sys::process::io_priority(tid)?,
            robust_list: sys::process::robust_list(tid)?,
        })
    }
}

fn thread(
    inside: &SandboxView,
    number: u32,
    stopped: &mut Stopped,
    queried: Queried,
    (info, filters): (ThreadInfo, &mut Filters),
    (now, own_cpus): (Clocks, &[u32]),
) -> io::Result<ThreadImage> {
    let Queried {
        alternate_stack,
        clear_child_tid,
        parent_death_signal,
        timer_slack_ns,
        secure_bits,
        name,
        usage,
        settings,
        memory_policy,
    } = queried;
    let ThreadInfo { status, start_time, attributes, affinity, io_priority, robust_list, places, obstacle: _ } = info;
    let registers = stopped.registers()?;
    Ok(ThreadImage {
        thread: number,
        name: ByteBuf::from(name),
        registers: registers.0.to_vec(),
        xstate: ByteBuf::from(stopped.xstate()?),
        interrupted: inside.calls.interrupted(number, &registers, now),
        blocked: stopped.signal_mask()?,
        pending: stopped.pending_signals(false)?.iter().map(|info| ByteBuf::from(info.to_vec())).collect(),
        alternate_stack,
        rseq: stopped.saved_rseq()?.map(|rseq| Rseq {
            address: rseq.address,
            size: rseq.size,
            signature: rseq.signature,
        }),
        robust_list,
        clear_child_tid,
        credentials: Credentials::new(&status, secure_bits),
        scheduling: Scheduling {
            policy: attributes.policy,
            flags: attributes.flags,
            nice: attributes.nice,
            priority: attributes.priority,
            slice_ns: Some(attributes.runtime).filter(|slice_ns| ![0, default_slice_ns(inside)].contains(slice_ns)),
            io_priority,
            affinity: (affinity != own_cpus).then_some(affinity),
        },
        parent_death_signal,
        timer_slack_ns,
        filters: filters.of(stopped, status.seccomp_filters)?,
        places,
        settings: Some(settings),
        account: Some(inside.account(Subject::Thread(number), start_time, usage)),
        memory_policy,
        dispatch: stopped.dispatch()?,
        numbers: status.numbers.get(1..).unwrap_or_default().to_vec(),
    })
}

/// The time slice of a thread that hasn't chosen one, which depends on the number of CPUs.
fn default_slice_ns(inside: &SandboxView) -> u64 {
    static KNOWN: OnceLock<u64> = OnceLock::new();
    *KNOWN.get_or_init(|| sys::process::scheduling(inside.init).map_or(0, |init| init.runtime))
}

/// Reads the directories of a thread that has called `unshare(CLONE_FS)`.
fn places(inside: &SandboxView, task: Task, umask: u32) -> io::Result<ThreadFsContext> {
    let link = |file| inside.proc.link(task, file).map(|path| ByteBuf::from(path.into_os_string().into_vec()));
    Ok(ThreadFsContext { root: link("root")?, directory: link("cwd")?, umask })
}
