//! The stops that dirty page tracking needs during pre-copy.

use std::cell::RefCell;
use std::io;
use std::os::fd::OwnedFd;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use checkpoint_memory::StopProcess;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::job::{REGION_AT, TrackedProcess};
use checkpoint_sandbox::freeze::{self, Frozen};
use checkpoint_sandbox::view::SandboxView;
use sys::inject::Region;
use sys::libc;
use sys::proc::Task;
use sys::ptrace::back_off;

use super::userfaultfd;
use crate::process::dump::IdleProcesses;
use crate::process::early_filter::OldestFilters;
use crate::process::state::aio;
use crate::throttle::Throttle;
use crate::throttle::hold::Hold;

/// The calls in which a device may write to a process's memory.
const READS: [i64; 5] = [libc::SYS_read, libc::SYS_pread64, libc::SYS_readv, libc::SYS_preadv, libc::SYS_preadv2];
/// How long such a call may take.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

/// A stopped process, and the children that it has forked meanwhile.
type Stop = RefCell<Vec<Frozen>>;

/// Stops the processes of a job, one at a time.
#[derive(Debug)]
pub(super) struct BriefStops {
    inside: SandboxView,
    throttle: Throttle,
    /// The latest stop, and the PID of its process.
    latest: RefCell<(Weak<Stop>, u32)>,
    /// Set if processes are queried in their first stop.
    pub idle: RefCell<Option<IdleProcesses>>,
    pub filters: RefCell<OldestFilters>,
}

impl BriefStops {
    pub fn new(inside: SandboxView, throttle: Throttle) -> Rc<BriefStops> {
        Rc::new(BriefStops {
            inside,
            throttle,
            latest: RefCell::default(),
            idle: RefCell::default(),
            filters: RefCell::default(),
        })
    }

    pub fn callbacks(self: &Rc<Self>) -> StopProcess {
        let (stops, waits) = (Rc::clone(self), Rc::clone(self));
        StopProcess::new(move |process| Ok(Box::new(stops.stop(process).map_err(io::Error::other)?)))
            .awaiting_reads(move |process| waits.await_reads(process).map_err(io::Error::other))
    }

    /// See `Inject`.
    pub fn inject(&self, process: TrackedProcess) -> io::Result<Option<OwnedFd>> {
        let stop = self.stop(process.process).map_err(io::Error::other)?;
        let all = &mut stop.borrow_mut();
        let injected = match &mut *self.idle.borrow_mut() {
            Some(idle) => idle.excuse(process.process, |idle| self.inject_stopped(all, process, Some(idle))),
            None => self.inject_stopped(all, process, None),
        };
        injected.map_err(io::Error::other)
    }

    fn inject_stopped(
        &self,
        all: &mut [Frozen],
        process: TrackedProcess,
        idle: Option<&mut IdleProcesses>,
    ) -> Result<Option<OwnedFd>> {
        let TrackedProcess { process, pid, .. } = process;
        let failed = |what: &'static str| move |error: io::Error| Error::process(process, what, error);
        let frozen = all.iter_mut().find(|frozen| frozen.process == process).ok_or(Error::Gone)?;
        self.filters.borrow_mut().note(&self.inside, frozen)?;
        let region = Region::install(frozen.leader()?, REGION_AT, true)
            .map_err(failed("mapping pages for injected syscalls"))?;
        let made = userfaultfd::inject(frozen.leader()?, region, pid);
        if let Some(Err(error)) = idle.map(|idle| idle.query(&self.inside, frozen, region)) {
            tracing::debug!(process, %error, "can't query a process early");
        }
        region.remove(frozen.leader()?).map_err(failed("unmapping the pages for injected syscalls"))?;
        made.map_err(failed("creating a userfaultfd"))
    }

    /// Stops a process, or shares the stop that it is in.
    fn stop(&self, process: u32) -> Result<Rc<Stop>> {
        let mut latest = self.latest.borrow_mut();
        if let Some(stop) = latest.0.upgrade().filter(|_| latest.1 == process) {
            return Ok(stop);
        }
        let stop = Rc::new(RefCell::new(self.throttle.suspended(|| freeze::stop(&self.inside, Some(process)))?));
        *latest = (Rc::downgrade(&stop), process);
        Ok(stop)
    }

    /// Waits until each thread that may be reading a file has left the kernel. No thread waits for another, unless the process has
    /// asynchronous reads.
    fn await_reads(&self, process: u32) -> Result<()> {
        let has_contexts = |pid: &sys::Pid| sys::file_internals::aio::contexts(*pid).is_ok_and(|all| !all.is_empty());
        if let Some(pid) = self.inside.pids.outside(process).ok().filter(has_contexts) {
            let _stop = self.stop(process)?;
            return aio::drain(process, pid);
        }
        let mut threads = freeze::unwatched_threads(&self.inside, process);
        threads.retain(|thread| self.may_be_reading(Task::Thread(process, *thread)));
        if threads.is_empty() { Ok(()) } else { self.throttle.suspended(|| self.interrupt(process, threads)) }
    }

    fn may_be_reading(&self, task: Task) -> bool {
        let call = match self.inside.proc.read_text(task, "syscall") {
            Ok(call) => call,
            Err(error) => return error.kind() != io::ErrorKind::NotFound,
        };
        let mut words = call.split(' ');
        // The kernel doesn't show the call of a running thread.
        let Some(Ok(number)) = words.next().map(str::parse::<i64>) else { return true };
        let descriptor = words.next().and_then(|word| u32::from_str_radix(word.strip_prefix("0x")?, 16).ok());
        let link = |descriptor| self.inside.proc.link(task, &format!("fd/{descriptor}")).ok();
        READS.contains(&number) && descriptor.and_then(link).is_none_or(|target| target.is_absolute())
    }

    /// Stops these threads, and resumes each as soon as it has stopped.
    fn interrupt(&self, process: u32, threads: Vec<u32>) -> Result<()> {
        let (inside, mut holds) = (&self.inside, Vec::new());
        for thread in threads {
            match Hold::begin(inside, process, thread, Duration::ZERO) {
                Ok(hold) => holds.push((thread, hold)),
                Err(error) if freeze::has_exited(inside, process, thread, &error) => {}
                Err(error) => return Err(Error::process(process, "tracing a thread", error)),
            }
        }
        let start = Instant::now();
        loop {
            let stopping =
                |(thread, hold): (u32, Hold)| Some((thread, hold.poll(inside).filter(|hold| hold.due().is_none())?));
            holds = holds.into_iter().filter_map(stopping).collect();
            match holds.first() {
                None => return Ok(()),
                Some((thread, _)) if start.elapsed() > READ_TIMEOUT => return Err(freeze::stuck(inside, *thread)),
                Some(_) => back_off(start.elapsed()),
            }
        }
    }
}
