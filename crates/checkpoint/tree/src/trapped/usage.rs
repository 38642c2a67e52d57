//! Executes the system calls for the usage that aren't redirected by [`crate::process::accounting`], such as those
//! of Go programs.
//!
//! Linux doesn't let a supervisor change a call's result, so it is put together from `/proc`. The division into user and
//! system time is then exact only to a clock tick.
//!
//! A trapped call can fail with EINTR, so the filter selects only the regions of the address space in which the job had
//! code on the source. A program that starts later is nearly always elsewhere.

use checkpoint_model::image::accounts::ResourceUsage;
use checkpoint_model::job::REGION_AT;
use checkpoint_sandbox::view::ledger::Subject;
use sys::proc::Task;
use sys::process::seccomp::{Action, Assembler, Notification};
use sys::process::usage_routine;
use sys::{Pid, libc};

use super::Job;
use crate::process::accounting::{self, CALLS, OfferedCode, REGION_BITS, ROUTINE};

/// With more regions than this, the filter selects all addresses.
const REGIONS_MAX: usize = 256;
/// The clocks that don't measure CPU time.
const OTHER_CLOCKS: [i32; 9] = [0, 1, 4, 5, 6, 7, 8, 9, 11];

/// Adds the rules for these calls to a filter.
pub(super) fn trap(program: &mut Assembler, code: &OfferedCode) {
    let notify = |program: &mut Assembler| program.finish(Action::Notify);
    program.if_number(&CALLS, |program| {
        program.if_argument(5, u32::MAX, &[usage_routine::MARK], |program| program.finish(Action::Allow));
        program.if_number(&[libc::SYS_clock_gettime], |program| {
            program.if_argument(0, u32::MAX, &OTHER_CLOCKS, |program| program.finish(Action::Allow));
        });
        if code.regions.len() > REGIONS_MAX {
            return notify(program);
        }
        // The kernel's vDSO follows the injection region if the job uses a proxy.
        let addresses = code.regions.iter().map(|region| region << REGION_BITS).chain([ROUTINE.start, REGION_AT]);
        addresses.for_each(|address| program.if_address(address, REGION_BITS, notify));
    });
}

/// The result of a call, and the words that it writes to an address.
pub(super) struct Response {
    pub value: i64,
    pub address: u64,
    pub words: Vec<u64>,
}

impl Job {
    /// `None` if the kernel's own result is right.
    pub(super) fn read_usage(&self, call: &Notification) -> Option<Response> {
        let (caller, [first, second, ..]) = (Pid::from_raw(call.thread), call.args);
        let thread = self.pids.inside(caller).ok()?;
        let process = self.proc.status(Task::Process(thread)).ok()?.process;
        // The kernel reads an `int`.
        let selector = (first as u32).cast_signed();
        if call.number == libc::SYS_times {
            let value = usage_routine::elapsed_ticks() + accounting::added_ticks(caller);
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
        let named = |own| self.named(caller, (!selector >> 3).cast_unsigned(), own);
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
