//! Executes the system calls for the usage that aren't [redirected](super::redirects), such as those of Go programs.
//!
//! Linux doesn't let a supervisor change a call's result, so it is put together from `/proc`. The division into user and
//! system time is then exact only to a clock tick.
//!
//! A trapped call can fail with EINTR, so the filter selects only the regions of the address space in which the job had
//! code on the source. A program that starts later is nearly always elsewhere.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::mpsc::{self, Sender};

use checkpoint_model::image::accounts::ResourceUsage;
use checkpoint_model::job::REGION_AT;
use checkpoint_sandbox::sandbox::Sandbox;
use checkpoint_sandbox::view::ledger::{Ledger, Subject};
use sys::proc::{Proc, Task};
use sys::process::seccomp::{self, ARCH_X86_64, Action, Assembler, Listener, Notification, Program};
use sys::process::{PidNamespace, usage_routine};
use sys::{Pid, libc};

use super::OfferedCode;
use super::redirects::{self, CALLS, ROUTINE};

const REGION_BITS: u32 = 28;
/// With more regions than this, the filter selects all addresses.
const REGIONS_MAX: usize = 256;
/// The clocks that don't measure CPU time.
const OTHER_CLOCKS: [i32; 9] = [0, 1, 4, 5, 6, 7, 8, 9, 11];

/// The number of the region with this address.
pub(super) fn region(address: u64) -> u64 {
    address >> REGION_BITS
}

impl OfferedCode {
    /// Extends the seccomp filter of the job's sandbox by the calls for [`serve`].
    pub fn extend_filter(&self, filter: &Program) -> Program {
        // The kernel's vDSO follows the injection region if the job uses a proxy.
        let regions = self.regions.iter().copied().chain([ROUTINE.start, REGION_AT].map(region));
        let notify = |program: &mut Assembler| program.finish(Action::Notify);
        let mut program = Assembler::new();
        program.if_arch(ARCH_X86_64, |program| {
            program.if_number(&CALLS, |program| {
                program.if_argument(5, u32::MAX, &[usage_routine::MARK], |program| program.finish(Action::Allow));
                program.if_number(&[libc::SYS_clock_gettime], |program| {
                    program.if_argument(0, u32::MAX, &OTHER_CLOCKS, |program| program.finish(Action::Allow));
                });
                if self.regions.len() > REGIONS_MAX {
                    return notify(program);
                }
                regions.for_each(|region| program.if_address(region << REGION_BITS, REGION_BITS, notify));
            });
        });
        program.before(filter)
    }
}

/// Starts a thread that responds to these calls of a sandbox, until the returned sender is dropped.
///
/// # Errors
/// If the thread can't be created.
pub fn serve(sandbox: &Sandbox, listener: OwnedFd) -> io::Result<Sender<Notification>> {
    let (inside, listener, (sender, calls)) = (sandbox.inside(), Listener::from(listener), mpsc::channel());
    let job = Job { proc: Arc::clone(&inside.proc), pids: Arc::clone(&inside.pids), ledger: inside.ledger.clone() };
    let respond = move |call: Notification| {
        let Some(Response { value, address, words }) = job.execute(&call) else { return listener.proceed(call.id) };
        let bytes = Vec::from_iter(words.into_iter().flat_map(u64::to_ne_bytes));
        if !listener.is_valid(call.id) {
            return Ok(());
        }
        let is_written = bytes.is_empty() || seccomp::write_memory(call.thread, address, &bytes).is_ok();
        listener.respond(call.id, if is_written { Ok(value) } else { Err(libc::EFAULT) })
    };
    // A response fails if a signal has cancelled its call.
    std::thread::Builder::new().name("usage".into()).spawn(move || calls.into_iter().map(respond).for_each(drop))?;
    Ok(sender)
}

struct Job {
    proc: Arc<Proc>,
    pids: Arc<PidNamespace>,
    ledger: Ledger,
}

/// The result of a call, and the words that it writes to an address.
struct Response {
    value: i64,
    address: u64,
    words: Vec<u64>,
}

impl Job {
    /// `None` if the kernel's own result is right.
    fn execute(&self, call: &Notification) -> Option<Response> {
        let (caller, [first, second, ..]) = (Pid::from_raw(call.thread), call.args);
        let thread = self.pids.inside(caller).ok()?;
        let process = self.proc.status(Task::Process(thread)).ok()?.process;
        // The kernel reads an `int`.
        let selector = (first as u32).cast_signed();
        if call.number == libc::SYS_times {
            let value = usage_routine::elapsed_ticks() + redirects::added_ticks(caller);
            let stat = self.proc.stat(Task::Process(process)).ok()?;
            let ticks = |(subject, here): (Subject, sys::proc::Counters)| {
                let total = self.ledger.total(subject, stat.start_time, here.into());
                let total = total.map_or(here, |account| account.usage.counters());
                [total.user_ticks, total.system_ticks]
            };
            let parts = [(Subject::Process(process), stat.own), (Subject::Children(process), stat.children)];
            let words = parts.into_iter().filter(|_| first != 0).flat_map(ticks).collect();
            return Some(Response { value, address: first, words });
        }
        if call.number == libc::SYS_getrusage {
            let subject = match selector {
                libc::RUSAGE_SELF => Subject::Process(process),
                libc::RUSAGE_THREAD => Subject::Thread(thread),
                libc::RUSAGE_CHILDREN => Subject::Children(process),
                _ => return None,
            };
            let words = self.total(process, subject, true)?.rusage().into();
            return Some(Response { value: 0, address: second, words });
        }
        let named = |own: u32| match (!selector >> 3).cast_unsigned() {
            0 => Some(own),
            number => self.pids.inside(PidNamespace::of(caller).ok()?.outside(number).ok()?).ok(),
        };
        // See clock_getcpuclockid(3), and `MAKE_THREAD_CPUCLOCK` in the kernel.
        let subject = match (selector, selector & 7) {
            (libc::CLOCK_PROCESS_CPUTIME_ID, _) => Subject::Process(process),
            (libc::CLOCK_THREAD_CPUTIME_ID, _) => Subject::Thread(thread),
            (..0, 0..=2) => Subject::Process(named(process)?),
            (..0, 4..=6) => Subject::Thread(named(thread)?),
            _ => return None,
        };
        let cpu_ns = self.total(process, subject, false)?.cpu_ns;
        Some(Response { value: 0, address: second, words: vec![cpu_ns / 1_000_000_000, cpu_ns % 1_000_000_000] })
    }

    /// The usage of a subject that has an account, for a caller in `process`. Some counters have to be read from each
    /// thread, and only `with_all` are.
    fn total(&self, process: u32, subject: Subject, with_all: bool) -> Option<ResourceUsage> {
        let task = match subject {
            Subject::Process(number) | Subject::Children(number) => Task::Process(number),
            Subject::Thread(thread) => Task::Thread(process, thread),
        };
        let stat = self.proc.stat(task).ok()?;
        self.ledger.carried(subject, stat.start_time)?;
        let (cpu_ns, threads) = match subject {
            Subject::Children(_) => {
                return Some(self.ledger.total(subject, stat.start_time, stat.children.into())?.usage);
            }
            Subject::Process(number) => {
                let threads = if with_all { self.proc.threads(number).ok()? } else { Vec::new() };
                (sys::process::cpu_time_ns(self.pids.outside(number).ok()?), threads)
            }
            Subject::Thread(thread) => {
                let text = self.proc.read_text(task, "schedstat").unwrap_or_default();
                let cpu_ns = text.split(' ').next().and_then(|first| first.parse().ok()).unwrap_or(0);
                (cpu_ns, Vec::from_iter(with_all.then_some(thread)))
            }
        };
        let mut here = ResourceUsage::from(stat.own);
        here.cpu_ns = here.cpu_ns.max(cpu_ns);
        here.user_us = here.cpu_ns / 1000 - here.system_us;
        let counted = threads.into_iter().filter_map(|thread| self.counted_by(Task::Thread(process, thread)));
        Some(self.ledger.total(subject, stat.start_time, counted.fold(here, ResourceUsage::plus))?.usage)
    }

    /// A thread's counters that `stat` lacks.
    fn counted_by(&self, thread: Task) -> Option<ResourceUsage> {
        let (status, io) = (self.proc.status(thread).ok()?, self.proc.read_text(thread, "io").unwrap_or_default());
        let blocks =
            |label| io.lines().find_map(|line| line.strip_prefix(label)?.parse::<u64>().ok()).unwrap_or(0) >> 9;
        Some(ResourceUsage {
            peak_resident_kb: status.peak_resident >> 10,
            blocks_read: blocks("read_bytes: "),
            blocks_written: blocks("write_bytes: "),
            voluntary_switches: status.voluntary_switches,
            involuntary_switches: status.involuntary_switches,
            ..ResourceUsage::default()
        })
    }
}
