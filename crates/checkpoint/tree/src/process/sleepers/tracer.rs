//! The thread that traces the sleepers: it dumps them early, detaches those that wake up, and dumps those that have
//! changed by the pause.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use checkpoint_model::deadline::Deadline;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::accounts::Account;
use checkpoint_model::image::thread_settings::ThreadSettings;
use checkpoint_model::image::{EarlyThreadImages, InterruptedCall, ThreadImage};
use checkpoint_model::job::{INIT, REGION_AT};
use checkpoint_model::parallel;
use checkpoint_sandbox::freeze::interruption;
use checkpoint_sandbox::view::SandboxView;
use sys::fd::{self, Compare};
use sys::inject::{Region, THREADS_AT_ONCE};
use sys::proc::Task;
use sys::ptrace::{self, Cause, Register, Registers, Seized, Stopped, Waiting, restart};
use sys::{Pid, libc};

use super::attributes::{AttributeFiles, Attributes};
use crate::process::dump::{ThreadDump, ThreadInfo};
use crate::process::state::robust_futexes;
use crate::process::state::seccomp::Filters;
use crate::process::unshared::ThreadNamespaces;

/// How long a sleeper may take to stop. It only needs a CPU for that.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a thread that was seen sleeping may take to stop. It may be in an uninterruptible wait by now.
const FIRST_STOP_TIMEOUT: Duration = Duration::from_millis(50);

pub(super) struct Tracer {
    inside: SandboxView,
    /// By PID, the host PID and the namespaces of the main thread at the early dump.
    processes: BTreeMap<u32, (Pid, ThreadNamespaces)>,
    /// By host TID.
    asleep: BTreeMap<Pid, Sleeper>,
    /// The former sleepers that a freeze keeps from running, by host TID.
    held: BTreeMap<Pid, Held>,
    /// Set if a sleeper was lost during a freeze.
    failure: Option<Error>,
    /// The seccomp filters to which the early images refer.
    pub filters: Option<Filters>,
}

struct Sleeper {
    process: u32,
    thread: Waiting,
    files: AttributeFiles,
    attributes: Attributes,
    image: Box<ThreadImage>,
}

struct Held {
    process: u32,
    number: u32,
    thread: Stopped,
    /// The early image of a thread that was stopped only to verify it.
    expected: Option<Box<ThreadImage>>,
}

/// The sleepers of a frozen process.
pub(crate) struct Dumped {
    pub changed: Vec<ThreadImage>,
    pub unchanged: Vec<u32>,
}

impl Tracer {
    pub fn new(inside: SandboxView) -> Tracer {
        Tracer {
            inside,
            processes: BTreeMap::new(),
            asleep: BTreeMap::new(),
            held: BTreeMap::new(),
            failure: None,
            filters: None,
        }
    }

    /// Dumps and watches threads of a running process. After an error, the remaining ones are left to the pause.
    pub fn watch(&mut self, process: u32, threads: &[u32]) {
        let Ok(pid) = self.inside.pids.outside(process) else { return };
        self.processes.insert(process, (pid, ThreadNamespaces::of(pid)));
        for some in threads.chunks(THREADS_AT_ONCE) {
            if let Err(error) = self.watch_some(process, pid, some) {
                tracing::debug!(process, %error, "can't dump sleeping threads early");
                break;
            }
            self.handle_wakeups();
        }
    }

    /// Waits until only sleepers are traced, so that a freeze can seize all other threads.
    pub fn detach_others(&mut self) {
        let start = Instant::now();
        self.handle_wakeups();
        while ptrace::detach_pending() && start.elapsed() < STOP_TIMEOUT {
            ptrace::back_off(start.elapsed());
            self.handle_wakeups();
        }
    }

    fn watch_some(&mut self, process: u32, pid: Pid, numbers: &[u32]) -> Result<()> {
        let inside = &self.inside;
        let failed = |error| Error::process(process, "watching a thread", error);
        let (mut threads, mut baselines) = (Vec::new(), Vec::new());
        for (number, thread) in stop_sleeping(inside, process, numbers) {
            let files = AttributeFiles::open(&inside.proc, process, number).map_err(failed)?;
            // These are read before the image, so that a change in between counts as one.
            baselines.push((Attributes::read(&files, thread.thread(), pid).map_err(failed)?.0, files));
            threads.push((number, thread));
        }
        let Some((_, first)) = threads.first_mut() else { return Ok(()) };
        let inherited = inside.proc.status(Task::Process(INIT)).map_err(failed)?.seccomp_filters;
        let filters = self.filters.get_or_insert_with(|| Filters::new(inherited));
        // One thread maps and unmaps the region. An execve(2) kills it, so it can't unmap the next program's memory.
        let region = Region::install(first, REGION_AT, true).map_err(failed)?;
        let dump = ThreadDump::new(inside, (process, Some(region)), filters, Deadline::default());
        let images = dump_all(dump, pid, threads.iter_mut().map(|(number, thread)| (*number, thread)).collect());
        region.remove(&mut threads[0].1).map_err(failed)?;
        for (((number, thread), (attributes, files)), image) in threads.into_iter().zip(baselines).zip(images?) {
            let tid = thread.thread();
            if is_self_contained(&thread, &image)
                && let Some(thread) = thread.wait_again().map_err(failed)?
            {
                inside.watched.lock().threads.entry(process).or_default().insert(number);
                self.asleep.insert(tid, Sleeper { process, thread, files, attributes, image: Box::new(image) });
            }
        }
        Ok(())
    }

    /// Detaches the threads that have woken up, or stops them during a freeze, and reaps those that were killed.
    pub fn handle_wakeups(&mut self) {
        let watched = self.inside.watched.clone();
        ptrace::detach_pending();
        while let Some(tid) = Waiting::next_woken() {
            let mut registry = watched.lock();
            if let Some(killed) = self.held.remove(&tid) {
                registry.remove(killed.process, killed.number);
                continue;
            }
            let Some(sleeper) = self.asleep.remove(&tid) else { break };
            if registry.has_barrier() {
                drop(registry);
                self.hold(vec![sleeper], false);
            } else {
                registry.remove(sleeper.process, sleeper.image.thread);
                sleeper.thread.release();
            }
        }
        let mut registry = watched.lock();
        if registry.has_barrier() {
            return;
        }
        std::mem::take(&mut self.held).into_values().for_each(|held| registry.remove(held.process, held.number));
        if std::mem::take(&mut registry.is_recalled) {
            self.detach_all();
            registry.threads.clear();
        }
    }

    pub fn images(&self) -> Vec<EarlyThreadImages> {
        let clocks = self.inside.clocks();
        let current = |Sleeper { image, .. }: &Sleeper| ThreadImage {
            interrupted: registers(image)
                .and_then(|registers| self.inside.calls.interrupted(image.thread, &registers, clocks)),
            // A thread whose settings differ from the main thread's counts as changed.
            settings: None,
            ..ThreadImage::clone(image)
        };
        let mut parts = Vec::new();
        for &process in self.processes.keys() {
            let own = Vec::from_iter(self.asleep.values().filter(|sleeper| sleeper.process == process));
            for some in own.chunks(THREADS_AT_ONCE) {
                parts.push(EarlyThreadImages { process, clocks, threads: some.iter().copied().map(current).collect() });
            }
        }
        parts
    }

    /// Stops the sleepers of a frozen job that have changed, or with `verifies` all of them.
    pub fn stop_changed(&mut self, verifies: bool) {
        let same = self.processes.iter().filter(|(_, (pid, namespaces))| ThreadNamespaces::of(*pid) == *namespaces);
        let pids: BTreeMap<u32, Pid> = same.map(|(process, (pid, _))| (*process, *pid)).collect();
        // A thread that was just woken may not have reached its stop yet, but it no longer sleeps.
        let changed = parallel::map(&Vec::from_iter(&self.asleep), |&(&tid, sleeper)| {
            let now = pids.get(&sleeper.process).and_then(|pid| Attributes::read(&sleeper.files, tid, *pid).ok());
            now.is_none_or(|(attributes, sleeps)| !sleeps || attributes != sleeper.attributes).then_some(tid)
        });
        let changed = changed.iter().flatten().filter_map(|tid| self.asleep.remove(tid)).collect();
        self.hold(changed, false);
        if verifies {
            let all = self.take_sleepers(|_| true);
            self.hold(all, true);
        }
    }

    pub fn dump_changed(
        &mut self,
        (process, region): (u32, Region),
        (first, common): (Pid, &ThreadSettings),
        filters: &mut Filters,
        deadline: Deadline,
    ) -> Result<Dumped> {
        let (pid, _) = self.processes.get(&process).ok_or(Error::Gone)?;
        let is_alike = fd::kcmp(Compare::Directories, (*pid, 0), (first, 0)).is_ok_and(Ordering::is_eq);
        let is_common = |image: &ThreadImage| is_alike && image.settings.as_ref() == Some(common);
        let deviating = self.take_sleepers(|sleeper| sleeper.process == process && !is_common(&sleeper.image));
        self.hold(deviating, false);
        self.failure.take().map_or(Ok(()), Err)?;
        let mut held = Vec::from_iter(self.held.values_mut().filter(|held| held.process == process));
        let dump = ThreadDump::new(&self.inside, (process, Some(region)), filters, deadline);
        let images = dump_all(dump, first, held.iter_mut().map(|held| (held.number, &mut held.thread)).collect())?;
        let asleep = self.asleep.values().filter(|sleeper| sleeper.process == process);
        let mut dumped = Dumped { changed: Vec::new(), unchanged: asleep.map(|own| own.image.thread).collect() };
        for (held, mut image) in held.into_iter().zip(images) {
            let has_timed_out = registers(&image).is_some_and(|all| all.result() == -i64::from(libc::ETIMEDOUT));
            match held.expected.take().filter(|early| is_common(early) && !has_timed_out) {
                Some(early) => dumped.unchanged.push(verify(*early, image)?),
                None => {
                    image.settings.take_if(|own| own == common);
                    dumped.changed.push(image);
                }
            }
        }
        Ok(dumped)
    }

    fn take_sleepers(&mut self, select: impl Fn(&Sleeper) -> bool) -> Vec<Sleeper> {
        let selected = self.asleep.iter().filter(|(_, sleeper)| select(sleeper)).map(|(tid, _)| *tid);
        Vec::from_iter(selected).iter().filter_map(|tid| self.asleep.remove(tid)).collect()
    }

    /// Stops sleepers during a freeze.
    fn hold(&mut self, sleepers: Vec<Sleeper>, verifies: bool) {
        let interrupt = |Sleeper { process, thread, image, .. }| (process, image, thread.interrupt());
        for (process, image, seized) in Vec::from_iter(sleepers.into_iter().map(interrupt)) {
            let number = image.thread;
            match seized.and_then(|seized| seized.wait_stop(STOP_TIMEOUT)) {
                Ok(Some(mut thread)) => {
                    interruption::hide(&self.inside, &mut thread);
                    let expected = verifies.then_some(image);
                    self.held.insert(thread.thread(), Held { process, number, thread, expected });
                }
                Ok(None) => self.inside.watched.lock().remove(process, number),
                Err(error) => self.failure = Some(Error::process(process, "stopping a sleeping thread", error)),
            }
        }
    }

    fn detach_all(&mut self) {
        let repair = interruption::repair(&self.inside);
        self.held.clear();
        for sleeper in std::mem::take(&mut self.asleep).into_values() {
            if let Ok(seized) = sleeper.thread.interrupt() {
                drop(seized.repair_on_drop(&repair));
            }
        }
        interruption::await_detached();
    }
}

impl Drop for Tracer {
    fn drop(&mut self) {
        self.handle_wakeups();
        self.detach_all();
        // After a panic the entries remain, so that a dump in progress fails instead of omitting these threads.
        if !std::thread::panicking() {
            self.inside.watched.lock().threads.clear();
        }
    }
}

/// Stops those of these threads that are in a plain futex wait. The main thread is skipped: while it is traced, the
/// kernel queues the signals that its process ignores.
fn stop_sleeping(inside: &SandboxView, process: u32, numbers: &[u32]) -> Vec<(u32, Stopped)> {
    let repair = interruption::repair(inside);
    let interrupt = |number: &u32| -> io::Result<_> {
        let seized = Seized::new(inside.pids.outside(*number)?)?.repair_on_drop(&repair);
        seized.interrupt().map(|()| (*number, seized))
    };
    let seized = Vec::from_iter(numbers.iter().filter(|number| **number != process).flat_map(interrupt));
    let sleeping = |(number, seized): (u32, Seized)| {
        let mut thread = seized.wait_stop(FIRST_STOP_TIMEOUT).ok()??;
        thread.take_children().into_iter().map(Seized::auto_attached).for_each(drop);
        interruption::hide(inside, &mut thread);
        let registers = thread.registers().ok()?;
        let (call, arguments) = match registers.result() {
            restart::BLOCK => {
                inside.calls.interrupted(number, &registers, inside.clocks()).map(|it| (it.number, it.arguments))?
            }
            restart::SYSTEM => (registers.call()?, registers.call_arguments()),
            _ => return None,
        };
        // The other waits take a lock when they end, which would change the memory of a frozen job.
        let operation = i32::try_from(arguments[1] & 0x7f).ok()?;
        let is_plain = call == libc::SYS_futex && [libc::FUTEX_WAIT, libc::FUTEX_WAIT_BITSET].contains(&operation);
        (is_plain && thread.cause() == Cause::Interrupted).then_some((number, thread))
    };
    seized.into_iter().filter_map(sleeping).collect()
}

/// Whether an image refers to nothing but seccomp filters, and its thread can be killed without injected syscalls.
fn is_self_contained(thread: &Stopped, image: &ThreadImage) -> bool {
    let ThreadImage { pending, places, dispatch, robust_list: (head, _), .. } = image;
    let is_plain = pending.is_empty() && places.is_none() && dispatch.is_none();
    is_plain && robust_futexes::is_empty(thread, *head)
}

fn dump_all(mut dump: ThreadDump<'_>, pid: Pid, threads: Vec<(u32, &mut Stopped)>) -> Result<Vec<ThreadImage>> {
    let (inside, process, namespaces) = (dump.inside, dump.process, ThreadNamespaces::of(pid));
    dump.query(threads, &|number, tid| {
        let task = Task::Thread(process, number);
        ThreadInfo::read(
            inside,
            task,
            (inside.proc.status(task)?, inside.proc.stat(task)?.start_time),
            tid,
            pid,
            Some(&namespaces),
        )
    })
}

fn registers(image: &ThreadImage) -> Option<Registers> {
    image.registers.as_slice().try_into().ok().map(Registers)
}

/// Compares an early image with a full dump, and returns its TID. The restart of a timed wait changes the call's number
/// and its remaining time, and each dump takes CPU time.
fn verify(early: ThreadImage, full: ThreadImage) -> Result<u32> {
    let [early, full] = [early, full].map(|mut image| {
        if let (Some(call), Some(mut all)) = (image.interrupted, registers(&image)) {
            all.set(Register::OrigRax, call.number.cast_unsigned());
            (image.registers, image.interrupted) = (all.0.to_vec(), Some(InterruptedCall { left_ns: None, ..call }));
        }
        image.account = image.account.map(|account| Account { usage: Default::default(), ..account });
        image
    });
    if early == full {
        return Ok(early.thread);
    }
    Err(Error::Image(format!("thread {} has changed unnoticed since its early dump", early.thread)))
}
