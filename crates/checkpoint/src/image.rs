//! A process tree as data.
//!
//! Nothing here refers to a live resource. Times are durations or readings of the job's own clocks, so that they keep
//! their meaning on another machine.

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use sys::netlink::Entry;
use sys::proc::Status;
use sys::ptrace::{Dispatch, Register, Registers};

use crate::descriptors::TreeDescriptors;
use crate::descriptors::image::{ContentImage, MessageQueue};
use crate::error::{Error, Result};
use crate::files::tmpfs;
use crate::init::protocol::Root;
use crate::memory::Layout;
use crate::preflight::offer::Clocks;
use crate::process::state::thread_settings::ThreadSettings;
use crate::sandbox::exit_status::ExitStatus;
use crate::sysv::SystemV;
use crate::terminals::Controlling;

/// Version of [`TreeImage`]'s meaning; a higher one is refused.
pub const VERSION: u32 = 7;
/// The version of an offer whose files are copied until the restore. Earlier releases would map them too soon.
pub(crate) const VERSION_COPIED_FILES: u32 = 7;
/// The version of an offer or image with a connection to a logger, or with a tmpfs. Earlier releases would drop them.
pub(crate) const VERSION_SEVENTH: u32 = 7;
/// The highest version that the second release reads.
pub(crate) const VERSION_SIXTH: u32 = 6;
/// The version of an image that holds nothing which came with a later version: nodes of the first release read it.
pub const VERSION_PLAIN: u32 = 5;
/// The lowest version that is read. The first release gave an image a lower version than [`VERSION`] when it held less; all of them mean
/// the same.
pub const VERSION_FIRST: u32 = 1;
/// A version that the first release gave to images.
#[deprecated(note = "images have `VERSION`; those from `VERSION_FIRST` on are read")]
pub const VERSION_FOURTH: u32 = 4;
/// A version that the first release gave to images.
#[deprecated(note = "images have `VERSION`; those from `VERSION_FIRST` on are read")]
pub const VERSION_THIRD: u32 = 3;
/// A version that the first release gave to images.
#[deprecated(note = "images have `VERSION`; those from `VERSION_FIRST` on are read")]
pub const VERSION_SECOND: u32 = 2;

/// A whole tree.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TreeImage {
    /// Between [`VERSION_FIRST`] and [`VERSION`].
    pub version: u32,
    /// The job's clocks when the dump was complete.
    pub clocks: Clocks,
    /// The job's first process, whose end is what the job's exit status tells; 0 when it has ended while others go on.
    pub root: u32,
    /// How it ended, if it has.
    pub root_exit: Option<ExitStatus>,
    /// The number most recently given to a process, so that numbers aren't reused early.
    pub last_pid: u32,
    /// Address spaces at the freeze.
    pub layout: Layout,
    /// Processes, parents before their children.
    pub processes: Vec<ProcessImage>,
    /// Open files.
    pub descriptors: TreeDescriptors,
    /// System V IPC.
    pub system_v: SystemV,
    /// What is in `/dev/shm`.
    pub shm: Vec<tmpfs::Entry>,
    /// System call filters that programs have set for themselves, each once.
    pub filters: Vec<Filter>,
    /// Programs that processes run and whose files have no name: see [`LiveProcess::program_content`].
    #[serde(default)]
    pub programs: Vec<ContentImage>,
    /// What the job calls its host.
    #[serde(default)]
    pub host: Option<HostNames>,
    /// Settings of the job's namespaces (sysctl(8)) that aren't what they are at first: path below `/proc/sys`, and value.
    #[serde(default)]
    pub settings: Vec<(String, ByteBuf)>,
    /// Addresses, routes and rules of the job's network.
    #[serde(default)]
    pub network: Vec<Entry>,
    /// Namespaces that programs have made for themselves.
    #[serde(default)]
    pub namespaces: Vec<OwnNamespace>,
    /// What is in file systems in memory that only [nested](crate::namespaces::nested) mount namespaces have.
    #[serde(default)]
    pub memory_files: Vec<MemoryFiles>,
    /// What is in each [`crate::Mount::tmpfs`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tmpfs: Vec<tmpfs::TmpfsImage>,
}

/// The files of a file system in memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryFiles {
    /// `(major, minor)` of its device at the source.
    pub device: (u32, u32),
    /// What is in it.
    pub entries: Vec<tmpfs::Entry>,
}

/// A namespace.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OwnNamespace {
    /// Its inode at the source.
    pub inode: u64,
    /// `CLONE_NEW*`.
    pub kind: i32,
    /// What it has.
    pub content: NamespaceContent,
}

/// What a namespace has.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum NamespaceContent {
    /// Nothing that can be said.
    Nothing,
    /// Names of the host.
    Host(HostNames),
    /// System V IPC and POSIX message queues.
    Ipc(SystemV, Vec<MessageQueue>),
    /// A network without connections.
    Network {
        /// Its loopback device is up.
        is_up: bool,
        /// Its addresses, routes and rules.
        #[serde(default)]
        entries: Vec<Entry>,
    },
}

/// Names of the job's UTS namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostNames {
    /// sethostname(2).
    pub host: ByteBuf,
    /// setdomainname(2).
    pub domain: ByteBuf,
}

impl TreeImage {
    /// As it travels, packed. Here rather than where it is sent, so that it is compiled once, and for speed.
    ///
    /// # Errors
    /// When it holds what an image can't.
    pub fn to_bytes(&self) -> std::result::Result<Vec<u8>, codec::Error> {
        codec::to_vec(self)
    }

    /// Of [`TreeImage::to_bytes`].
    ///
    /// # Errors
    /// When the bytes are none.
    pub fn from_bytes(bytes: &[u8]) -> std::result::Result<Self, codec::Error> {
        codec::from_slice(bytes)
    }
}

impl TreeImage {
    /// The lowest version that says all of it.
    pub(crate) fn version_needed(&self) -> u32 {
        if !self.descriptors.loggers.is_empty() || !self.tmpfs.is_empty() {
            return VERSION_SEVENTH;
        }
        let alive = self.processes.iter().filter_map(|process| match &process.state {
            ProcessState::Alive(live) => Some(live),
            ProcessState::Zombie { .. } => None,
        });
        let is_new = |live: &LiveProcess| {
            live.working_directory.is_some()
                || live.program_content.is_some()
                || live.first_thread_ended
                || live.protection_keys != 0
                || live.posix_timers.iter().any(|timer| timer.expired > 0)
                || live.threads.iter().any(|thread| thread.places.is_some() || thread.dispatch.is_some())
                || !live.segments.is_empty()
        };
        let needs_all = !self.namespaces.is_empty()
            || !self.layout.namespaces.is_empty()
            || self.descriptors.needs_version_6()
            || alive.into_iter().any(|live| is_new(live));
        if needs_all { VERSION_SIXTH } else { VERSION_PLAIN }
    }

    /// The job's first process, or how it ended.
    pub(crate) fn first(&self) -> Result<Root> {
        if let Some(status) = self.root_exit {
            return Ok(Root::Ended(status));
        }
        let known = self.processes.iter().any(|process| process.process == self.root);
        let root = i32::try_from(self.root).ok().filter(|_| known);
        root.map(Root::Runs).ok_or_else(|| Error::Image(format!("its first process, {}, isn't in it", self.root)))
    }
}

/// One process.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ProcessImage {
    /// Its number in the job.
    pub process: u32,
    /// Its parent; 1 is init.
    pub parent: u32,
    /// Its process group.
    pub group: u32,
    /// Its session.
    pub session: u32,
    /// Its controlling terminal.
    pub terminal: Option<Controlling>,
    /// Name of its first thread.
    pub name: ByteBuf,
    /// The signal its parent gets when it ends.
    pub exit_signal: i32,
    /// Running or ended.
    pub state: ProcessState,
}

/// Whether a process still runs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ProcessState {
    /// Ended, with its wait status not yet collected.
    Zombie {
        /// As wait(2) reports it.
        status: i32,
    },
    /// Alive.
    Alive(Box<LiveProcess>),
}

/// What a living process has beyond its place in the tree.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LiveProcess {
    /// Addresses and vector the kernel keeps about the address space.
    pub memory: MemoryFields,
    /// Path of its program.
    pub program: String,
    /// Working directory.
    pub directory: String,
    /// Root directory; "/" unless chroot(2) was used.
    pub root_directory: String,
    /// File mode creation mask.
    pub umask: u32,
    /// What each signal does, from signal 1 on.
    pub actions: Vec<SignalAction>,
    /// Signals that wait for any of its threads.
    pub pending: Vec<ByteBuf>,
    /// ITIMER_REAL, ITIMER_VIRTUAL, ITIMER_PROF.
    pub interval_timers: [IntervalTimer; 3],
    /// timer_create(2) timers.
    pub posix_timers: Vec<PosixTimer>,
    /// Resource limits by number: (soft, hard).
    pub limits: Vec<(u64, u64)>,
    /// The signal that stopped it, when it is stopped.
    pub stopped_by: Option<i32>,
    /// Its parent has been told of that (wait(2) with WUNTRACED).
    pub stop_seen: bool,
    /// PR_SET_DUMPABLE.
    pub dumpable: u32,
    /// PR_SET_CHILD_SUBREAPER.
    pub subreaper: bool,
    /// PR_SET_THP_DISABLE.
    pub huge_pages_disabled: bool,
    /// PR_SET_MDWE.
    pub memory_deny_write_execute: u64,
    /// The membarrier(2) commands that it has registered for, as `MEMBARRIER_CMD_GET_REGISTRATIONS` tells them.
    pub memory_barriers: u64,
    /// oom_score_adj.
    pub oom_score_adjust: i32,
    /// Coredump filter.
    pub coredump_filter: u32,
    /// mlockall(MCL_FUTURE) default flags can't be read back; not part of an image.
    pub personality: u32,
    /// Its threads, first the one whose number is the process's.
    pub threads: Vec<ThreadImage>,
    /// The thread with the process's number has ended, and isn't among [`LiveProcess::threads`].
    #[serde(default)]
    pub first_thread_ended: bool,
    /// Its own segment descriptors (modify_ldt(2)), with their indexes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub segments: Vec<(u32, u64)>,
    /// Its working directory, when [`LiveProcess::directory`] can't say it.
    #[serde(default)]
    pub working_directory: Option<WorkingDirectory>,
    /// Index in [`TreeImage::programs`] of its program, when nothing is at [`LiveProcess::program`].
    #[serde(default)]
    pub program_content: Option<u32>,
    /// [`LiveProcess::program`] is the job's path, and not one in the process's own mount namespace.
    #[serde(default)]
    pub program_is_the_jobs: bool,
    /// What mlockall(2) said of memory to come: MCL_FUTURE, and perhaps MCL_ONFAULT.
    #[serde(default)]
    pub locks_memory_to_come: i32,
    /// Settings of prctl(2) that a process doesn't have at first: what sets each, with two arguments.
    #[serde(default)]
    pub settings: Vec<(i32, u64, u64)>,
    /// Its memory protection keys (pkeys(7)): bit 1 is key 1.
    #[serde(default)]
    pub protection_keys: u16,
    /// Namespaces that it is in and the job isn't: indexes of [`TreeImage::namespaces`].
    #[serde(default)]
    pub namespaces: Vec<u32>,
}

/// A working directory that isn't text, or isn't there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkingDirectory {
    /// This path.
    Path(ByteBuf),
    /// A directory that was removed: index in [`TreeDescriptors::removed`].
    Removed(u32),
}

/// Where a thread is in the file system, if that isn't where its process is (`CLONE_FS`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ThreadPlaces {
    /// Root directory.
    pub root: ByteBuf,
    /// Working directory.
    pub directory: ByteBuf,
    /// File mode creation mask.
    pub umask: u32,
}

/// `struct prctl_mm_map` without the program's descriptor.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryFields {
    /// Start of the program text.
    pub start_code: u64,
    /// End of the program text.
    pub end_code: u64,
    /// Start of initialised data.
    pub start_data: u64,
    /// End of initialised data.
    pub end_data: u64,
    /// Start of the heap.
    pub start_brk: u64,
    /// End of the heap.
    pub brk: u64,
    /// Start of the stack.
    pub start_stack: u64,
    /// Start of the arguments.
    pub arg_start: u64,
    /// End of the arguments.
    pub arg_end: u64,
    /// Start of the environment.
    pub env_start: u64,
    /// End of the environment.
    pub env_end: u64,
    /// The auxiliary vector.
    pub auxv: ByteBuf,
}

/// The kernel's `struct sigaction`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignalAction {
    /// Handler address, 0 (default) or 1 (ignore).
    pub handler: u64,
    /// SA_* flags.
    pub flags: u64,
    /// SA_RESTORER.
    pub restorer: u64,
    /// Signals blocked while the handler runs.
    pub mask: u64,
}

/// setitimer(2), in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IntervalTimer {
    /// Period; 0 is once.
    pub interval_us: u64,
    /// Time left; 0 is off, or with a period one of ITIMER_REAL that has expired and whose signal nobody has taken.
    pub left_us: u64,
}

/// timer_create(2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PosixTimer {
    /// The program's number for it.
    pub id: i32,
    /// The clock.
    pub clock: i32,
    /// SIGEV_*.
    pub notify: i32,
    /// Signal number.
    pub signal: i32,
    /// `sigev_value`.
    pub value: u64,
    /// The thread to notify, for SIGEV_THREAD_ID.
    pub thread: u32,
    /// Period in nanoseconds; 0 is once.
    pub interval_ns: u64,
    /// Time left in nanoseconds; 0 is off.
    pub left_ns: u64,
    /// How often it has expired since its last signal was taken, when it rests until then.
    #[serde(default)]
    pub expired: u64,
}

/// A filter of system calls.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Filter {
    /// Its code: the kernel's `struct sock_filter`, 8 bytes each.
    pub code: ByteBuf,
    /// SECCOMP_FILTER_FLAG_* that stay with it.
    pub flags: u64,
}

/// One thread.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ThreadImage {
    /// Its number in the job.
    pub thread: u32,
    /// Its name.
    pub name: ByteBuf,
    /// `struct user_regs_struct`, 27 words.
    pub registers: Vec<u64>,
    /// The XSAVE area in the standard format.
    pub xstate: ByteBuf,
    /// The call to continue, for one that keeps its deadline in the kernel.
    pub interrupted: Option<InterruptedCall>,
    /// Blocked signals.
    pub blocked: u64,
    /// Signals that wait for this thread.
    pub pending: Vec<ByteBuf>,
    /// sigaltstack: address, flags, size.
    pub alternate_stack: (u64, u32, u64),
    /// Restartable sequences area.
    pub rseq: Option<Rseq>,
    /// Robust futex list: head and length.
    pub robust_list: (u64, u64),
    /// Address cleared when the thread ends.
    pub clear_child_tid: u64,
    /// Identity and rights.
    pub credentials: Credentials,
    /// Scheduling.
    pub scheduling: Scheduling,
    /// PR_SET_PDEATHSIG.
    pub parent_death_signal: i32,
    /// PR_SET_TIMERSLACK in nanoseconds.
    pub timer_slack_ns: u64,
    /// Its own system call filters, oldest first: indexes of [`TreeImage::filters`].
    pub filters: Vec<u32>,
    /// Where it is, when it left its process in that.
    #[serde(default)]
    pub places: Option<ThreadPlaces>,
    /// Its numbers in the PID namespaces below the job's, outermost first.
    #[serde(default)]
    pub numbers: Vec<u32>,
    /// Which of its system calls are turned into signals.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dispatch: Option<Dispatch>,
    /// Its settings, when they aren't those of its process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<ThreadSettings>,
}

impl ThreadImage {
    /// The address of the instruction that it executes next.
    pub(crate) fn instruction(&self) -> Option<u64> {
        let registers: [u64; 27] = self.registers.as_slice().try_into().ok()?;
        Some(Registers(registers).get(Register::Rip))
    }
}

/// A call that the kernel would continue with restart_syscall(2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InterruptedCall {
    /// Its number.
    pub number: i64,
    /// Its arguments.
    pub arguments: [u64; 6],
    /// Time left of its timeout, in nanoseconds; `None` without one.
    pub left_ns: Option<u64>,
}

/// `PTRACE_GET_RSEQ_CONFIGURATION`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rseq {
    /// Address of the area.
    pub address: u64,
    /// Its size.
    pub size: u32,
    /// Signature before abort handlers.
    pub signature: u32,
}

/// Identity and rights of a thread.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credentials {
    /// Real, effective, saved, file system user.
    pub uids: [u32; 4],
    /// Real, effective, saved, file system group.
    pub gids: [u32; 4],
    /// Supplementary groups.
    pub groups: Vec<u32>,
    /// Inheritable capabilities.
    pub inheritable: u64,
    /// Permitted capabilities.
    pub permitted: u64,
    /// Effective capabilities.
    pub effective: u64,
    /// Bounding set.
    pub bounding: u64,
    /// Ambient capabilities.
    pub ambient: u64,
    /// Secure bits.
    pub secure_bits: u32,
    /// No new privileges.
    pub no_new_privileges: bool,
}

impl Credentials {
    /// Those that the kernel shows of a thread, with its secure bits, which it doesn't show.
    pub(crate) fn new(status: &Status, secure_bits: u32) -> Credentials {
        Credentials {
            uids: status.uids,
            gids: status.gids,
            groups: status.groups.clone(),
            inheritable: status.inheritable,
            permitted: status.permitted,
            effective: status.effective,
            bounding: status.bounding,
            ambient: status.ambient,
            secure_bits,
            no_new_privileges: status.no_new_privileges,
        }
    }
}

/// How a thread is scheduled.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scheduling {
    /// SCHED_*.
    pub policy: u32,
    /// SCHED_FLAG_*.
    pub flags: u64,
    /// Nice value.
    pub nice: i32,
    /// Real-time priority.
    pub priority: u32,
    /// ioprio_get(2).
    pub io_priority: i32,
    /// Processors it may run on, when not all of them.
    pub affinity: Option<Vec<u32>>,
}
