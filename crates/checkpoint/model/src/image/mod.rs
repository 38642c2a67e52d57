//! The image of a process tree: all its state except the contents of its memory and its TCP sockets.
//!
//! ```text
//! TreeImage
//! +- version, clocks, main process, last PID
//! +- layout              the mappings of each process, shared memory, nested mount, PID and user namespaces
//! +- processes[]         parents first
//! |  +- Zombie           its wait status
//! |  +- LiveProcess      signal actions, timers, limits, directories
//! |     +- threads[]     registers, credentials, scheduling; indexes into `filters`
//! +- descriptors
//! |  +- tables[]         fd -> index into `files`
//! |  +- files[]          flags, offset -> index into one of the lists below, or the key of an external socket
//! |  +- pipes[], contents[], sockets[], terminals[], queues[], removed[]
//! +- filters[], programs[], namespaces[]    shared by the processes, which refer to them by index
//! +- host, sysctls, network, system_v       the state of the job's own namespaces
//! +- shm, tmpfs[], memory_files[]           the files in memory
//! ```
//!
//! [`codec`] encodes it by the names of its fields and variants, which are therefore part of the format. Nothing here
//! refers to a live resource. Times are durations or readings of the job's own clocks, so that they keep their meaning
//! on another machine.
//!
//! # Versions
//!
//! A reader skips the fields that it doesn't know. The version must rise whenever that would lose state.
//!
//! | Version | Added |
//! | --- | --- |
//! | 1 to 5 | The first release's images, which are all read alike |
//! | 6 | Nested namespaces, unlinked directories, message queues, fds in flight, leases, packet rings, protection keys |
//! | 7 | Connections to the node's loggers, tmpfs mounts, mapped files that are copied until the restore |
//! | 8 | AppArmor labels, semaphore adjustments, and the omission of pre-copied threads and sockets |
//! | 9 | Fields for the additions of version 8, which encodes them as a sysctl; rings of native AIO |
//!
//! Every version is read, because checkpoint files last. [`VERSION`] is written for a shim that announces it, and
//! [`PREVIOUS_VERSION`] for any other shim and for a checkpoint file, which a node of the previous release may restore.
//! The module `stored` converts in both directions.

pub mod accounts;
pub mod descriptors;
pub mod file_numbers;
pub mod layout;
pub mod namespaces;
mod stored;
pub mod sysv;
pub mod terminals;
pub mod thread_settings;
pub mod tmpfs;

use std::collections::BTreeMap;

use serde::de::Error as _;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use sys::net::netlink::Entry;
use sys::proc::Status;
use sys::ptrace::{Dispatch, Register, Registers};

use crate::clocks::Clocks;
use crate::error::{Error, Result};
use crate::exit_status::{ExitStatus, Root};
use crate::image::accounts::{Account, ProcessAccount};
use crate::image::descriptors::{ContentImage, MessageQueue, TreeDescriptors};
use crate::image::layout::Layout;
use crate::image::sysv::{SemaphoreAdjustment, SystemV};
use crate::image::terminals::Controlling;
use crate::image::thread_settings::ThreadSettings;
use crate::image::tmpfs::{TmpfsEntry, TmpfsImage};

/// The version that the types in this module describe.
pub const VERSION: u32 = 9;
/// The newest version that the previous release reads.
pub const PREVIOUS_VERSION: u32 = 8;

/// The image of a job's process tree.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TreeImage {
    /// Always [`VERSION`], except in the encoded form.
    pub version: u32,
    /// The job's clocks when the dump was complete.
    pub clocks: Clocks,
    /// The PID of the job's main process, which determines the job's exit status; 0 if it has exited while others run.
    pub root: u32,
    /// The main process's exit status, if it has exited.
    pub root_exit: Option<ExitStatus>,
    /// The most recently allocated PID, so that PIDs aren't reused early.
    pub last_pid: u32,
    /// The start time of the job's init, as in an [`Account`].
    #[serde(default)]
    pub init_start_ticks: Option<u64>,
    /// The CPU time of its cgroups.
    #[serde(default)]
    pub cgroup_times: accounts::CgroupTimes,
    /// Address spaces at the freeze.
    pub layout: Layout,
    /// Processes, parents before their children.
    pub processes: Vec<ProcessImage>,
    /// Open files.
    pub descriptors: TreeDescriptors,
    /// The files that must seem to keep their numbers. The daemons don't rely on this with a reader that skips it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub file_numbers: Vec<file_numbers::KeptNumbers>,
    /// System V IPC.
    pub system_v: SystemV,
    /// The files in `/dev/shm`.
    pub shm: Vec<TmpfsEntry>,
    /// The seccomp filters that the job's programs installed, without duplicates.
    pub filters: Vec<Filter>,
    /// The contents of executables that have no path, such as deleted ones: see [`LiveProcess::program_content`].
    #[serde(default)]
    pub programs: Vec<ContentImage>,
    /// The job's host and domain names.
    #[serde(default)]
    pub host: Option<HostNames>,
    /// Namespaced sysctls that differ from their defaults: path below `/proc/sys`, and value.
    #[serde(default, rename = "settings")]
    pub sysctls: Vec<(String, ByteBuf)>,
    /// Addresses, routes and routing rules of the job's network namespace.
    #[serde(default)]
    pub network: Vec<Entry>,
    /// UTS, IPC, cgroup and network namespaces that the job's programs created.
    #[serde(default)]
    pub namespaces: Vec<OwnNamespace>,
    /// The contents of tmpfs mounts that exist only in [nested](crate::image::namespaces) mount namespaces.
    #[serde(default)]
    pub memory_files: Vec<MemoryFiles>,
    /// The contents of each `Mount::tmpfs`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tmpfs: Vec<TmpfsImage>,
}

/// The files of a tmpfs in a nested mount namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryFiles {
    /// `(major, minor)` of its device at the source.
    pub device: (u32, u32),
    /// Its files and directories.
    pub entries: Vec<TmpfsEntry>,
}

/// A UTS, IPC, cgroup or network namespace that a program of the job created.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OwnNamespace {
    /// Its inode at the source.
    pub inode: u64,
    /// `CLONE_NEW*`.
    pub kind: i32,
    /// Its state.
    pub content: NamespaceContent,
    /// Its sysctls that differ from a new namespace's, by their path in `/proc/sys`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sysctls: Vec<(String, ByteBuf)>,
}

/// The state of an [`OwnNamespace`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum NamespaceContent {
    /// The namespace has no state to save.
    Nothing,
    /// A UTS namespace.
    Host(HostNames),
    /// System V IPC and POSIX message queues.
    Ipc(SystemV, Vec<MessageQueue>),
    /// A network namespace that has only a loopback interface.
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
    /// Encodes the image for a reader that supports the versions up to `readable`.
    pub fn into_bytes(mut self, readable: u32) -> std::result::Result<Vec<u8>, codec::Error> {
        if readable < VERSION {
            stored::downgrade(&mut self)?;
        }
        codec::to_vec(&self)
    }

    /// Decodes an image of any version up to [`VERSION`].
    pub fn from_bytes(bytes: &[u8]) -> std::result::Result<Self, codec::Error> {
        let mut image: TreeImage = codec::from_slice(bytes)?;
        match image.version {
            VERSION => {}
            1..VERSION => stored::upgrade(&mut image)?,
            version => {
                return Err(codec::Error::custom(format!(
                    "it has version {version}, this release reads 1 to {VERSION}: run the same release on both nodes"
                )));
            }
        }
        Ok(image)
    }

    /// The processes that haven't exited, with their PIDs.
    pub fn living_mut(&mut self) -> impl Iterator<Item = (u32, &mut LiveProcess)> {
        self.processes.iter_mut().filter_map(|image| match &mut image.state {
            ProcessState::Alive(live) => Some((image.process, &mut **live)),
            ProcessState::Zombie { .. } => None,
        })
    }

    /// The PID of the job's main process, or its exit status.
    pub fn first(&self) -> Result<Root> {
        if let Some(status) = self.root_exit {
            return Ok(Root::Ended(status));
        }
        let known = self.processes.iter().any(|process| process.process == self.root);
        let root = i32::try_from(self.root).ok().filter(|_| known);
        root.map(Root::Runs).ok_or_else(|| Error::Image(format!("the main process {} is missing", self.root)))
    }
}

/// One process.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ProcessImage {
    /// Its PID in the job.
    pub process: u32,
    /// Its parent; 1 is init.
    pub parent: u32,
    /// Its process group.
    pub group: u32,
    /// Its session.
    pub session: u32,
    /// Its controlling terminal.
    pub terminal: Option<Controlling>,
    /// The name of its main thread.
    pub name: ByteBuf,
    /// The signal that its parent receives when it exits.
    pub exit_signal: i32,
    /// Missing in the images of release 0.5 and earlier.
    #[serde(default)]
    pub account: Option<ProcessAccount>,
    /// Alive or zombie.
    pub state: ProcessState,
}

/// Whether a process still runs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ProcessState {
    /// The process has exited, and its parent hasn't reaped it.
    Zombie {
        /// As wait(2) reports it.
        status: i32,
    },
    /// Alive.
    Alive(Box<LiveProcess>),
}

/// The state of a process that hasn't exited.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LiveProcess {
    /// The kernel's record of segment boundaries and the auxiliary vector.
    pub memory: MemoryFields,
    /// Path of its program.
    pub program: String,
    /// Working directory.
    pub directory: String,
    /// Root directory; "/" unless chroot(2) was used.
    pub root_directory: String,
    /// File mode creation mask.
    pub umask: u32,
    /// Signal dispositions, starting with signal 1.
    pub actions: Vec<SignalAction>,
    /// Process-directed pending signals.
    pub pending: Vec<ByteBuf>,
    /// ITIMER_REAL, ITIMER_VIRTUAL, ITIMER_PROF.
    pub interval_timers: [IntervalTimer; 3],
    /// timer_create(2) timers.
    pub posix_timers: Vec<PosixTimer>,
    /// The job's CLOCK_MONOTONIC when its timers were read, if it has any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timers_read_ns: Option<i64>,
    /// Resource limits by number: (soft, hard).
    pub limits: Vec<(u64, u64)>,
    /// The signal that stopped it, when it is stopped.
    pub stopped_by: Option<i32>,
    /// Its parent has already collected the stop notification (wait(2) with WUNTRACED).
    pub stop_seen: bool,
    /// Its parent has yet to collect the notification that it was continued (wait(2) with WCONTINUED).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_continued: bool,
    /// PR_SET_DUMPABLE.
    pub dumpable: u32,
    /// PR_SET_CHILD_SUBREAPER.
    pub subreaper: bool,
    /// PR_SET_THP_DISABLE.
    pub huge_pages_disabled: bool,
    /// PR_SET_MDWE.
    pub memory_deny_write_execute: u64,
    /// Its membarrier(2) registrations, as reported by `MEMBARRIER_CMD_GET_REGISTRATIONS`.
    pub memory_barriers: u64,
    /// It has the permission to use AMX (`ARCH_REQ_XCOMP_PERM`).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_use_amx: bool,
    /// oom_score_adj.
    pub oom_score_adjust: i32,
    /// Coredump filter.
    pub coredump_filter: u32,
    /// The execution domain; see personality(2).
    pub personality: u32,
    /// Its threads, main thread first.
    pub threads: Vec<ThreadImage>,
    /// The main thread has exited, and isn't among [`LiveProcess::threads`].
    #[serde(default)]
    pub first_thread_ended: bool,
    /// Its LDT entries (modify_ldt(2)), with their indexes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub segments: Vec<(u32, u64)>,
    /// Its working directory, if [`LiveProcess::directory`] can't represent it.
    #[serde(default)]
    pub working_directory: Option<WorkingDirectory>,
    /// The index of its executable in [`TreeImage::programs`], if [`LiveProcess::program`] no longer names that file.
    #[serde(default)]
    pub program_content: Option<u32>,
    /// [`LiveProcess::program`] is a path in the job's mount namespace, not in the process's nested one.
    #[serde(default)]
    pub program_is_the_jobs: bool,
    /// The mlockall(2) flags for future mappings: MCL_FUTURE, possibly with MCL_ONFAULT.
    #[serde(default)]
    pub locks_memory_to_come: i32,
    /// prctl(2) settings that differ from their defaults: the option that sets each, and two arguments.
    #[serde(default)]
    pub settings: Vec<(i32, u64, u64)>,
    /// Its memory protection keys (pkeys(7)): bit 1 is key 1.
    #[serde(default)]
    pub protection_keys: u16,
    /// Its namespaces that differ from the job's, as indexes into [`TreeImage::namespaces`].
    #[serde(default)]
    pub namespaces: Vec<u32>,
    /// The AppArmor labels of its confined threads, by TID. This includes the unchanged threads.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub apparmor_labels: BTreeMap<u32, String>,
    /// Its semaphore adjustments that aren't zero.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub semaphore_adjustments: Vec<SemaphoreAdjustment>,
    /// Its contexts of io_setup(2). A release that would skip them can't read their mappings in the layout.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aio_rings: Vec<AioRing>,
    /// The TIDs that [`LiveProcess::threads`] omits, because their [`EarlyThreadImages`] are still valid.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unchanged_threads: Vec<u32>,
}

/// A context of io_setup(2) without requests in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AioRing {
    /// The address of its mapping, which is also its ID.
    pub address: u64,
    /// The size of its mapping.
    pub bytes: u64,
    /// The position of the first unread event.
    pub head: u64,
    /// The unread events, as `struct io_event`.
    pub events: ByteBuf,
}

impl LiveProcess {
    /// The job's clocks when its timers were read. `frozen_at` is [`TreeImage::clocks`].
    pub fn timers_read_at(&self, frozen_at: Clocks) -> Clocks {
        let earlier_ns = self.timers_read_ns.map_or(0, |read_ns| frozen_at.monotonic_ns.saturating_sub(read_ns));
        let [monotonic_ns, boottime_ns, realtime_ns] =
            [frozen_at.monotonic_ns, frozen_at.boottime_ns, frozen_at.realtime_ns]
                .map(|ns| ns.saturating_sub(earlier_ns));
        Clocks { monotonic_ns, boottime_ns, realtime_ns }
    }
}

/// A working directory whose path isn't UTF-8, or that was removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkingDirectory {
    /// This path.
    Path(ByteBuf),
    /// A directory that was removed: index in [`TreeDescriptors::removed`].
    Removed(u32),
}

/// The root directory, working directory and umask of a thread that has unshared them (`CLONE_FS`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ThreadFsContext {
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
    /// The period; 0 for a one-shot timer.
    pub interval_us: u64,
    /// The remaining time. 0 means disarmed or, with a period, an expired ITIMER_REAL whose signal is still pending.
    pub left_us: u64,
}

/// timer_create(2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PosixTimer {
    /// The timer ID.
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
    /// The period in nanoseconds; 0 for a one-shot timer.
    pub interval_ns: u64,
    /// The remaining time in nanoseconds; 0 if disarmed.
    pub left_ns: u64,
    /// Expirations since its last signal was delivered, if the kernel rearms the timer only on the next delivery.
    #[serde(default)]
    pub expired: u64,
}

/// A seccomp filter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Filter {
    /// Its code: the kernel's `struct sock_filter`, 8 bytes each.
    pub code: ByteBuf,
    /// The SECCOMP_FILTER_FLAG_* flags that the kernel stores with the filter.
    pub flags: u64,
}

/// Sleeping threads of one process, which are sent during pre-copy.
#[derive(Debug, Serialize, Deserialize)]
pub struct EarlyThreadImages {
    pub process: u32,
    /// The time to which their timeouts are relative.
    pub clocks: Clocks,
    pub threads: Vec<ThreadImage>,
}

/// One thread.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ThreadImage {
    /// Its TID in the job.
    pub thread: u32,
    /// Its name.
    pub name: ByteBuf,
    /// `struct user_regs_struct`, 27 words.
    pub registers: Vec<u64>,
    /// The XSAVE area in the standard format.
    pub xstate: ByteBuf,
    /// The interrupted system call, if the kernel keeps that call's deadline internally.
    pub interrupted: Option<InterruptedCall>,
    /// Blocked signals.
    pub blocked: u64,
    /// Thread-directed pending signals.
    pub pending: Vec<ByteBuf>,
    /// sigaltstack: address, flags, size.
    pub alternate_stack: (u64, u32, u64),
    /// Restartable sequences area.
    pub rseq: Option<Rseq>,
    /// Robust futex list: head and length.
    pub robust_list: (u64, u64),
    /// The address that the kernel clears when the thread exits (set_tid_address(2)).
    pub clear_child_tid: u64,
    /// User IDs, group IDs and capabilities.
    pub credentials: Credentials,
    /// Scheduling.
    pub scheduling: Scheduling,
    /// PR_SET_PDEATHSIG.
    pub parent_death_signal: i32,
    /// PR_SET_TIMERSLACK in nanoseconds.
    pub timer_slack_ns: u64,
    /// The seccomp filters that the program installed, oldest first, as indexes into [`TreeImage::filters`].
    pub filters: Vec<u32>,
    /// Its directories and umask, if it doesn't share them with the main thread.
    #[serde(default)]
    pub places: Option<ThreadFsContext>,
    /// Its TIDs in the PID namespaces nested in the job's, outermost first.
    #[serde(default)]
    pub numbers: Vec<u32>,
    #[serde(default)]
    pub account: Option<Account>,
    /// Its syscall user dispatch configuration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dispatch: Option<Dispatch>,
    /// Its settings, if they differ from its process's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<ThreadSettings>,
    /// Its NUMA policy, unless that is the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_policy: Option<MemoryPolicy>,
}

/// The arguments of set_mempolicy(2).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryPolicy {
    pub mode: u32,
    /// A bit mask.
    pub nodes: ByteBuf,
}

impl ThreadImage {
    /// The address of the instruction that it executes next.
    pub fn instruction(&self) -> Option<u64> {
        let registers: [u64; 27] = self.registers.as_slice().try_into().ok()?;
        Some(Registers(registers).get(Register::Rip))
    }

    pub fn set_instruction(&mut self, address: u64) {
        self.registers.get_mut(Register::Rip as usize).into_iter().for_each(|register| *register = address);
    }
}

/// A call that the kernel would continue with restart_syscall(2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InterruptedCall {
    /// The system call number.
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

/// The user IDs, group IDs and capabilities of a thread.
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
    /// Combines a thread's /proc status with its securebits, which /proc doesn't show.
    pub fn new(status: &Status, secure_bits: u32) -> Credentials {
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
    /// Its time slice, unless that is the kernel's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slice_ns: Option<u64>,
    /// ioprio_get(2).
    pub io_priority: i32,
    /// Its CPU affinity; `None` if it may run on all of the job's CPUs.
    pub affinity: Option<Vec<u32>>,
}
