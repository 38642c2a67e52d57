//! Process operations other than tracing: pidfds, signals, waiting, clocks, scheduling, limits and CPU features.
//!
//! [`clone`] starts processes, [`identity`] sets their credentials, and [`seccomp`] filters their system calls.

pub mod activation;
pub mod clone;
pub mod identity;
pub mod keyrings;
pub mod seccomp;
pub mod stat_routine;
pub mod usage_routine;

mod kill_timer;
mod pid_translation;

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::OnceLock;

use crate::Pid;
use crate::errno::{check, owned};

pub use self::kill_timer::KillTimer;

/// Reads a clock, in nanoseconds; 0 if the clock doesn't exist.
pub fn clock_ns(clock: libc::clockid_t) -> i64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is to a local timespec that outlives the call.
    let result = unsafe { libc::clock_gettime(clock, &raw mut time) };
    if result != 0 {
        return 0;
    }
    time.tv_sec.saturating_mul(1_000_000_000).saturating_add(time.tv_nsec)
}

/// The CPU time of a process, as by clock_getcpuclockid(3); 0 if it has been reaped.
pub fn cpu_time_ns(pid: Pid) -> u64 {
    /// linux/posix-timers.h
    const CPUCLOCK_SCHED: i32 = 2;
    clock_ns(!pid.as_raw() << 3 | CPUCLOCK_SCHED).unsigned_abs()
}

/// Opens a pidfd for a process (pidfd_open(2)); close-on-exec.
pub fn pidfd_open(pid: Pid) -> io::Result<OwnedFd> {
    // SAFETY: pidfd_open takes two integers and accesses no memory.
    owned(unsafe { libc::syscall(libc::SYS_pidfd_open, pid.as_raw(), 0) })
}

/// Duplicates a descriptor of the process that `thread` belongs to (pidfd_getfd(2)). For a thread other than the main
/// thread this needs Linux 6.9.
pub fn fetch_descriptor(thread: Pid, number: RawFd) -> io::Result<OwnedFd> {
    let process = match pidfd_open(thread) {
        Err(error) if matches!(error.raw_os_error(), Some(libc::EINVAL | libc::ENOENT)) => pidfd_open_thread(thread),
        other => other,
    }?;
    match pidfd_getfd(process.as_fd(), number) {
        // The main thread has exited and lost its fd table, but the other threads still have it.
        Err(error) if error.raw_os_error() == Some(libc::EBADF) => {
            pidfd_getfd(pidfd_open_thread(thread)?.as_fd(), number).map_err(|_| error)
        }
        other => other,
    }
}

/// A process's process group ID (getpgid(2)).
pub fn group(process: Pid) -> io::Result<Pid> {
    Ok(nix::unistd::getpgid(Some(process))?)
}

/// Opens a pidfd for one thread (`PIDFD_THREAD`, Linux 6.9; `EINVAL` before); close-on-exec.
pub fn pidfd_open_thread(thread: Pid) -> io::Result<OwnedFd> {
    // PIDFD_THREAD has the value of O_EXCL.
    // SAFETY: pidfd_open takes two integers and accesses no memory.
    owned(unsafe { libc::syscall(libc::SYS_pidfd_open, thread.as_raw(), libc::O_EXCL) })
}

/// The wait status of a process that has been reaped (`PIDFD_GET_INFO`). `None` before that, and before Linux 6.15.
pub fn pidfd_exit_status(pidfd: BorrowedFd<'_>) -> Option<i32> {
    // _IOWR(0xFF, 11, struct pidfd_info), in its first size of 64 bytes.
    const PIDFD_GET_INFO: libc::c_ulong = 0xc040_ff0b;
    const PIDFD_INFO_EXIT: u64 = 1 << 3;
    #[repr(C)]
    struct Info {
        mask: u64,
        others: [u32; 13],
        exit_code: i32,
    }
    let mut info = Info { mask: PIDFD_INFO_EXIT, others: [0; 13], exit_code: 0 };
    // SAFETY: the kernel reads and writes at most the 64 bytes that the request names, which `info` has.
    let result = unsafe { libc::ioctl(pidfd.as_raw_fd(), PIDFD_GET_INFO, &raw mut info) };
    (result == 0 && info.mask & PIDFD_INFO_EXIT != 0).then_some(info.exit_code)
}

/// Duplicates another process's descriptor (pidfd_getfd(2)). The duplicate shares the open file description and is
/// close-on-exec.
#[inline]
pub fn pidfd_getfd(process: BorrowedFd<'_>, number: RawFd) -> io::Result<OwnedFd> {
    // SAFETY: pidfd_getfd takes three integers and accesses no memory.
    owned(unsafe { libc::syscall(libc::SYS_pidfd_getfd, process.as_raw_fd(), number, 0) })
}

/// Sends a signal through a pidfd, which is safe against PID reuse.
pub fn pidfd_send_signal(process: BorrowedFd<'_>, signal: i32) -> io::Result<()> {
    let info: *const libc::siginfo_t = std::ptr::null();
    // SAFETY: with a null siginfo this behaves like kill(2); no memory is touched.
    check(unsafe { libc::syscall(libc::SYS_pidfd_send_signal, process.as_raw_fd(), signal, info, 0) }).map(drop)
}

/// Sends a signal to a process (kill(2)).
pub fn kill(pid: Pid, signal: i32) -> io::Result<()> {
    // SAFETY: kill takes two integers.
    check(unsafe { libc::kill(pid.as_raw(), signal) }).map(drop)
}

/// Sends a signal to one thread (tgkill(2)).
pub(crate) fn tgkill(process: Pid, thread: Pid, signal: i32) -> io::Result<()> {
    // SAFETY: tgkill takes three integers.
    check(unsafe { libc::syscall(libc::SYS_tgkill, process.as_raw(), thread.as_raw(), signal) }).map(drop)
}

/// The caller's parent.
pub fn parent() -> Pid {
    Pid::parent()
}

/// Terminates the calling process immediately, without destructors or exit handlers (_exit(2)).
pub(crate) fn exit_now(code: i32) -> ! {
    // SAFETY: _exit doesn't return and runs no code of this process.
    unsafe { libc::_exit(code) }
}

/// A child's status from wait(2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WaitStatus(pub i32);

impl WaitStatus {
    /// The exit code, when it exited.
    pub fn code(self) -> Option<i32> {
        libc::WIFEXITED(self.0).then(|| libc::WEXITSTATUS(self.0))
    }

    /// The signal, when one killed it.
    pub fn signal(self) -> Option<i32> {
        libc::WIFSIGNALED(self.0).then(|| libc::WTERMSIG(self.0))
    }
}

/// Reaps any child that has exited; `None` if none has. `ECHILD` if there are no children.
pub fn reap_any() -> io::Result<Option<(Pid, WaitStatus)>> {
    wait(-1, libc::WNOHANG)
}

/// Waits for a child to exit, and reaps it.
pub fn reap(pid: Pid) -> io::Result<WaitStatus> {
    loop {
        if let Some((_, status)) = wait(pid.as_raw(), 0)? {
            return Ok(status);
        }
    }
}

/// Reaps a child or a traced thread if it has exited. `ECHILD` if it is no longer a child or tracee.
pub fn reap_if_ended(pid: Pid) -> io::Result<Option<WaitStatus>> {
    Ok(wait(pid.as_raw(), libc::WNOHANG)?.map(|(_, status)| status))
}

fn wait(pid: libc::pid_t, options: libc::c_int) -> io::Result<Option<(Pid, WaitStatus)>> {
    loop {
        let mut status = 0;
        // SAFETY: the status pointer is to a local int that outlives the call.
        let result = unsafe { libc::waitpid(pid, &raw mut status, options | libc::__WALL) };
        match result {
            -1 => {
                let error = io::Error::last_os_error();
                if error.kind() != io::ErrorKind::Interrupted {
                    return Err(error);
                }
            }
            0 => return Ok(None),
            // Ignore ptrace stops; only termination counts here.
            pid if libc::WIFEXITED(status) || libc::WIFSIGNALED(status) => {
                return Ok(Some((Pid::from_raw(pid), WaitStatus(status))));
            }
            _ => {}
        }
    }
}

/// Blocks SIGCHLD for the calling thread, and returns a descriptor from which the signal is read (signalfd(2)).
pub fn child_signals() -> io::Result<OwnedFd> {
    let mut set = std::mem::MaybeUninit::<libc::sigset_t>::uninit();
    // SAFETY: sigemptyset initialises the set it is given.
    check(unsafe { libc::sigemptyset(set.as_mut_ptr()) })?;
    // SAFETY: the set was initialised above.
    let mut set = unsafe { set.assume_init() };
    // SAFETY: the set is initialised and ours.
    check(unsafe { libc::sigaddset(&raw mut set, libc::SIGCHLD) })?;
    // SAFETY: blocking a signal touches only the calling thread's mask; the old mask isn't requested.
    check(unsafe { libc::sigprocmask(libc::SIG_BLOCK, &raw const set, std::ptr::null_mut()) })?;
    // SAFETY: the set is initialised; -1 requests a new descriptor.
    owned(unsafe { libc::signalfd(-1, &raw const set, libc::SFD_CLOEXEC | libc::SFD_NONBLOCK) })
}

/// Gives every signal its default action and unblocks all, as a newly started program may expect. Makes system calls
/// only, so that it can be called between fork and exec.
pub(crate) fn reset_signals() -> io::Result<()> {
    const SIGNALS: i32 = 64;
    const SET_BYTES: usize = 8;
    // The kernel's struct sigaction: handler, flags, restorer, mask.
    let default = [0u64; 4];
    for signal in (1..=SIGNALS).filter(|signal| ![libc::SIGKILL, libc::SIGSTOP].contains(signal)) {
        let old: *mut [u64; 4] = std::ptr::null_mut();
        // SAFETY: the array has the size of the kernel's struct sigaction, and a null old action is allowed. The raw
        // call also resets the signals that glibc reserves, which are unused between fork and exec.
        check(unsafe { libc::syscall(libc::SYS_rt_sigaction, signal, &raw const default, old, SET_BYTES) })?;
    }
    let none = 0u64;
    let old: *mut u64 = std::ptr::null_mut();
    // SAFETY: the kernel reads a set of eight bytes; the old one isn't requested.
    check(unsafe { libc::syscall(libc::SYS_rt_sigprocmask, libc::SIG_SETMASK, &raw const none, old, SET_BYTES) })
        .map(drop)
}

/// Head and length of another thread's robust futex list (get_robust_list(2)).
pub fn robust_list(thread: Pid) -> io::Result<(u64, u64)> {
    let mut head = 0u64;
    let mut length = 0u64;
    // SAFETY: both pointers are to local words that outlive the call.
    check(unsafe { libc::syscall(libc::SYS_get_robust_list, thread.as_raw(), &raw mut head, &raw mut length) })?;
    Ok((head, length))
}

/// The kernel's `struct sched_attr`, its first version (sched_setattr(2)).
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SchedulingAttributes {
    /// Size of this structure.
    pub size: u32,
    /// SCHED_*.
    pub policy: u32,
    /// SCHED_FLAG_*.
    pub flags: u64,
    /// Nice value.
    pub nice: i32,
    /// Real-time priority.
    pub priority: u32,
    /// For SCHED_DEADLINE the runtime, for SCHED_OTHER the slice, in nanoseconds.
    pub runtime: u64,
    /// For SCHED_DEADLINE the deadline, in nanoseconds.
    pub deadline: u64,
    /// For SCHED_DEADLINE the period, in nanoseconds.
    pub period: u64,
}

/// How a thread is scheduled (sched_getattr(2)).
pub fn scheduling(thread: Pid) -> io::Result<SchedulingAttributes> {
    let mut attributes = SchedulingAttributes::default();
    let size = size_of::<SchedulingAttributes>();
    // SAFETY: the kernel writes at most `size` bytes into the structure, which outlives the call.
    check(unsafe { libc::syscall(libc::SYS_sched_getattr, thread.as_raw(), &raw mut attributes, size, 0) })?;
    Ok(attributes)
}

/// Sets how a thread is scheduled (sched_setattr(2)).
pub fn set_scheduling(thread: Pid, attributes: &SchedulingAttributes) -> io::Result<()> {
    let attributes = SchedulingAttributes { size: 48, ..*attributes };
    // SAFETY: the kernel reads `size` bytes, which is the size of the structure.
    check(unsafe { libc::syscall(libc::SYS_sched_setattr, thread.as_raw(), &raw const attributes, 0) }).map(drop)
}

/// Makes the calling thread run as soon as it wakes up.
pub fn prioritize_thread() -> io::Result<()> {
    let policy = libc::SCHED_FIFO.cast_unsigned();
    let real_time = SchedulingAttributes { policy, priority: 1, ..SchedulingAttributes::default() };
    // A cgroup may have no real-time budget. Since Linux 6.12, a short slice also gets a thread scheduled early.
    let fair = SchedulingAttributes { nice: -20, runtime: 100_000, ..SchedulingAttributes::default() };
    set_scheduling(CALLER, &real_time).or_else(|_| set_scheduling(CALLER, &fair))
}

/// Sets the I/O priority of a thread (ioprio_set(2)).
pub fn set_io_priority(thread: Pid, priority: i32) -> io::Result<()> {
    const IOPRIO_WHO_PROCESS: i32 = 1;
    // SAFETY: ioprio_set takes three integers.
    check(unsafe { libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, thread.as_raw(), priority) }).map(drop)
}

/// PID 0, which system calls interpret as the calling thread or process.
pub const CALLER: Pid = Pid::from_raw(0);

/// Sets the CPUs that a thread may run on (sched_setaffinity(2)).
pub fn set_affinity(thread: Pid, cpus: &[u32]) -> io::Result<()> {
    let mut mask = [0u8; 1024];
    for cpu in cpus {
        if let Some(byte) = mask.get_mut(*cpu as usize / 8) {
            *byte |= 1 << (cpu % 8);
        }
    }
    // SAFETY: the kernel reads the given number of bytes from the array.
    check(unsafe { libc::syscall(libc::SYS_sched_setaffinity, thread.as_raw(), mask.len(), mask.as_ptr()) }).map(drop)
}

/// I/O priority of a thread (ioprio_get(2)).
pub fn io_priority(thread: Pid) -> io::Result<i32> {
    const IOPRIO_WHO_PROCESS: i32 = 1;
    // SAFETY: ioprio_get takes two integers.
    let value = check(unsafe { libc::syscall(libc::SYS_ioprio_get, IOPRIO_WHO_PROCESS, thread.as_raw()) })?;
    Ok(i32::try_from(value).unwrap_or_default())
}

/// The CPUs that a thread may run on, in ascending order (sched_getaffinity(2)).
pub fn affinity(thread: Pid) -> io::Result<Vec<u32>> {
    let mut mask = [0u8; 1024];
    // SAFETY: the kernel writes at most the given number of bytes into the array.
    let written =
        check(unsafe { libc::syscall(libc::SYS_sched_getaffinity, thread.as_raw(), mask.len(), mask.as_mut_ptr()) })?;
    let mask = mask.get(..usize::try_from(written).unwrap_or_default()).unwrap_or(&mask);
    let bytes = (0u32..).zip(mask).filter(|(_, bits)| **bits != 0);
    let cpus =
        bytes.flat_map(|(byte, bits)| (0..8).filter(move |bit| bits >> bit & 1 == 1).map(move |bit| byte * 8 + bit));
    Ok(cpus.collect())
}

/// The soft and hard limit of a process (prlimit(2)); PID 0 is the caller.
pub fn limit(pid: Pid, resource: u32) -> io::Result<(u64, u64)> {
    let mut old = libc::rlimit64 { rlim_cur: 0, rlim_max: 0 };
    let new: *const libc::rlimit64 = std::ptr::null();
    // SAFETY: nothing is set, and the result goes to a local structure that outlives the call.
    check(unsafe { libc::syscall(libc::SYS_prlimit64, pid.as_raw(), resource, new, &raw mut old) })?;
    Ok((old.rlim_cur, old.rlim_max))
}

/// Sets the soft and hard limit of a process (prlimit(2)); PID 0 is the caller.
pub fn set_limit(pid: Pid, resource: u32, soft: u64, hard: u64) -> io::Result<()> {
    let new = libc::rlimit64 { rlim_cur: soft, rlim_max: hard };
    let old: *mut libc::rlimit64 = std::ptr::null_mut();
    // SAFETY: the new limits are read from a local structure that outlives the call; the old aren't requested.
    check(unsafe { libc::syscall(libc::SYS_prlimit64, pid.as_raw(), resource, &raw const new, old) }).map(drop)
}

/// Raises this process's soft limit of open descriptors to the hard limit, and returns it.
pub fn raise_descriptor_limit() -> io::Result<u64> {
    let (_, hard) = limit(CALLER, libc::RLIMIT_NOFILE)?;
    set_limit(CALLER, libc::RLIMIT_NOFILE, hard, hard)?;
    Ok(hard)
}

/// A PID namespace, for translating PIDs and TIDs.
#[derive(Debug)]
pub struct PidNamespace {
    namespace: OwnedFd,
    /// The fallback for kernels without the translation ioctls.
    numbers: Option<pid_translation::Translator>,
}

/// `NS_GET_PID_FROM_PIDNS` (linux/nsfs.h): `_IOR(0xb7, 6, int)`.
const NS_GET_PID_FROM_PIDNS: libc::c_ulong = 0x8004_b706;
/// `NS_GET_PID_IN_PIDNS` (linux/nsfs.h): `_IOR(0xb7, 8, int)`.
const NS_GET_PID_IN_PIDNS: libc::c_ulong = 0x8004_b708;

impl PidNamespace {
    /// Opens the namespace that a process is in.
    pub fn of(pid: Pid) -> io::Result<PidNamespace> {
        if kernel_translates() {
            Ok(PidNamespace { namespace: open_pid_namespace(pid)?, numbers: None })
        } else {
            PidNamespace::using_procfs(pid)
        }
    }

    /// Like [`PidNamespace::of`], but always translates through /proc. This is slower, and works before Linux 6.11.
    pub fn using_procfs(pid: Pid) -> io::Result<PidNamespace> {
        let namespace = open_pid_namespace(pid)?;
        let numbers = pid_translation::Translator::of(namespace.as_fd())?;
        Ok(PidNamespace { namespace, numbers: Some(numbers) })
    }

    /// Translates a PID of this namespace into the caller's; `ESRCH` if it is unused.
    pub fn outside(&self, inside: u32) -> io::Result<Pid> {
        match &self.numbers {
            Some(numbers) => numbers.outside(inside),
            None => {
                let number = translate(self.namespace.as_fd(), NS_GET_PID_FROM_PIDNS, inside)?;
                Ok(Pid::from_raw(number.cast_signed()))
            }
        }
    }

    /// Translates the caller's PID or TID into this namespace's; `ESRCH` if the task is not in this namespace.
    pub fn inside(&self, outside: Pid) -> io::Result<u32> {
        match &self.numbers {
            Some(numbers) => numbers.inside(outside),
            None => translate(self.namespace.as_fd(), NS_GET_PID_IN_PIDNS, outside.as_raw().unsigned_abs()),
        }
    }
}

fn open_pid_namespace(pid: Pid) -> io::Result<OwnedFd> {
    Ok(std::fs::File::open(format!("/proc/{pid}/ns/pid"))?.into())
}

/// Whether the kernel has the PID translation ioctls (Linux 6.11). Probed once with the caller's own PID, because some
/// kernels return ENOTTY both for an unused PID and for an unknown ioctl.
fn kernel_translates() -> bool {
    static TRANSLATES: OnceLock<bool> = OnceLock::new();
    *TRANSLATES.get_or_init(|| {
        let own = Pid::this();
        open_pid_namespace(own)
            .and_then(|namespace| translate(namespace.as_fd(), NS_GET_PID_IN_PIDNS, own.as_raw().unsigned_abs()))
            .is_ok()
    })
}

fn translate(namespace: BorrowedFd<'_>, request: libc::c_ulong, number: u32) -> io::Result<u32> {
    // SAFETY: the argument of these requests is an integer, not a pointer.
    let result = check(unsafe { libc::ioctl(namespace.as_raw_fd(), request, libc::c_ulong::from(number)) });
    let result = result.map_err(|error| match error.raw_os_error() {
        // Some kernels from 6.12 to 6.18 return ENOTTY for an unused PID.
        Some(libc::ENOTTY) => io::Error::from_raw_os_error(libc::ESRCH),
        _ => error,
    })?;
    u32::try_from(result).map_err(|_| io::Error::from_raw_os_error(libc::ERANGE))
}

/// Whether a process can choose its POSIX timer IDs (`PR_TIMER_CREATE_RESTORE_IDS`, Linux 6.15).
pub fn can_choose_timer_ids() -> bool {
    const PR_TIMER_CREATE_RESTORE_IDS: libc::c_int = 77;
    const GET: libc::c_ulong = 2;
    let none: libc::c_ulong = 0;
    // SAFETY: this only queries the setting; the arguments are integers.
    check(unsafe { libc::prctl(PR_TIMER_CREATE_RESTORE_IDS, GET, none, none, none) }).is_ok()
}

/// The XSAVE state components that are enabled for user space (XCR0); 0 without XSAVE.
pub fn xstate_features() -> u64 {
    if !std::arch::is_x86_feature_detected!("xsave") {
        return 0;
    }
    let (low, high): (u32, u32);
    // SAFETY: the feature is reported only if the CPU has XSAVE and the kernel has enabled it. XGETBV only reads.
    unsafe {
        std::arch::asm!("xgetbv", in("ecx") 0, out("eax") low, out("edx") high, options(nomem, nostack, preserves_flags));
    }
    u64::from(high) << 32 | u64::from(low)
}

/// The CPU's instruction set extensions that programs can use but that /proc/cpuinfo doesn't list.
pub fn hidden_cpu_features() -> Vec<&'static str> {
    /// CPUID leaf 7, subleaf 1: register (EAX or EDX), bit, name.
    const FEATURES: [(bool, u32, &str); 15] = [
        (false, 0, "sha512"),
        (false, 1, "sm3"),
        (false, 2, "sm4"),
        (false, 3, "rao_int"),
        (false, 7, "cmpccxadd"),
        (false, 21, "amx_fp16"),
        (false, 23, "avx_ifma"),
        (false, 31, "movrs"),
        (true, 4, "avx_vnni_int8"),
        (true, 5, "avx_ne_convert"),
        (true, 8, "amx_complex"),
        (true, 10, "avx_vnni_int16"),
        (true, 14, "prefetchi"),
        (true, 19, "avx10"),
        (true, 21, "apx_f"),
    ];
    const LEAF: u32 = 7;
    if std::arch::x86_64::__cpuid(0).eax < LEAF || std::arch::x86_64::__cpuid_count(LEAF, 0).eax < 1 {
        return Vec::new();
    }
    let found = std::arch::x86_64::__cpuid_count(LEAF, 1);
    let has = |(high, bit, _): &&(bool, u32, &str)| if *high { found.edx } else { found.eax } >> bit & 1 == 1;
    FEATURES.iter().filter(has).map(|(_, _, name)| *name).collect()
}

/// Where a component of the register state lies in the standard XSAVE format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct XstateComponent {
    /// Its bit in XCR0.
    pub number: u32,
    /// Its first byte.
    pub offset: u32,
    /// Its length in bytes.
    pub size: u32,
}

/// The enabled XSAVE components, except x87 and SSE, whose offsets are fixed.
pub fn xstate_components() -> Vec<XstateComponent> {
    // Cached, because each CPUID traps to the hypervisor in a virtual machine.
    static KNOWN: OnceLock<Vec<XstateComponent>> = OnceLock::new();
    let features = xstate_features();
    let present = (2..63).filter(|number| features >> number & 1 == 1);
    let describe = |number| {
        let found = std::arch::x86_64::__cpuid_count(0xd, number);
        XstateComponent { number, offset: found.ebx, size: found.eax }
    };
    KNOWN.get_or_init(|| present.map(describe).collect()).clone()
}

/// The commands of membarrier(2) that the kernel supports, as a bit mask.
pub fn memory_barrier_commands() -> i32 {
    // SAFETY: the call takes three integers.
    let commands = unsafe { libc::syscall(libc::SYS_membarrier, libc::MEMBARRIER_CMD_QUERY, 0, 0) };
    i32::try_from(commands).unwrap_or_default().max(0)
}

/// The kernel's release.
pub fn kernel_release() -> String {
    std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default().trim().to_owned()
}

/// Sets close-on-exec on every descriptor except standard input, output and error.
pub fn close_all_on_exec() -> io::Result<()> {
    let first: libc::c_uint = 3;
    // SAFETY: this changes only what happens at an execve; no descriptor is closed in this process.
    check(unsafe { libc::syscall(libc::SYS_close_range, first, libc::c_uint::MAX, libc::CLOSE_RANGE_CLOEXEC) })
        .map(drop)
}

/// Closes all inherited descriptors except standard input, output and error. Call this before opening anything.
pub fn close_inherited() -> io::Result<()> {
    let first: libc::c_uint = 3;
    // SAFETY: the caller has opened nothing yet, so no object owns any of these descriptors.
    check(unsafe { libc::syscall(libc::SYS_close_range, first, libc::c_uint::MAX, 0) }).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enotty_is_reported_as_a_missing_process() {
        let own = open_pid_namespace(Pid::this()).expect("it is there");
        // An unknown ioctl yields ENOTTY on every kernel, which simulates the affected kernels' error for an unused
        // PID.
        const NO_REQUEST: libc::c_ulong = 0x8004_b77f;
        let error = translate(own.as_fd(), NO_REQUEST, 1).expect_err("there is no such request");
        assert_eq!(error.raw_os_error(), Some(libc::ESRCH));
    }
}
