//! Slows down the threads that dirty memory faster than it can be copied.
//!
//! A thread of the caller's measures the job's `writers`, and pauses each one (`hold`) as the `budget` decides. No other
//! thread of the job is touched. Nothing is left in the job when throttling ends: if the caller dies, the kernel
//! detaches its tracees.

mod budget;
pub(crate) mod hold;
mod writers;

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use checkpoint_sandbox::freeze::exec_guard::ExecGuard;
use checkpoint_sandbox::freeze::interruption;
use checkpoint_sandbox::view::SandboxView;
use rustc_hash::FxHashMap;

use budget::Budget;
use hold::Hold;
use writers::{Counter, Search};

/// The bounds of the polling interval. A writer runs for at least the shorter one between two pauses.
const TICK_MIN: Duration = Duration::from_micros(50);
const TICK_MAX: Duration = Duration::from_millis(1);
/// The longest rest after a slow pass, which may have been blocked rather than busy.
const REST_MAX: Duration = Duration::from_millis(100);
/// A thread that hasn't written for this long is no longer watched.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Reads for how long a job's threads have been paused by throttling.
#[derive(Debug, Clone, Default)]
pub struct ThrottleMeter(Arc<Signals>);

impl ThrottleMeter {
    /// The total time during which at least one thread was paused.
    pub fn paused(&self) -> Duration {
        Duration::from_nanos(self.0.paused_ns.load(Ordering::Relaxed))
    }
}

/// The state that the worker shares with its owner.
#[derive(Debug, Default)]
struct Signals {
    bytes_per_second: AtomicU64,
    paused_ns: AtomicU64,
    must_stop: AtomicBool,
}

/// The throttling of one job. It ends when the last clone is dropped.
#[derive(Debug, Clone)]
pub(crate) struct Throttle(Rc<RefCell<Owner>>);

#[derive(Debug)]
struct Owner {
    inside: SandboxView,
    signals: Arc<Signals>,
    worker: Option<JoinHandle<Work>>,
}

impl Throttle {
    /// Creates a throttle that doesn't act yet.
    pub fn new(inside: SandboxView) -> Throttle {
        Throttle(Rc::new(RefCell::new(Owner { inside, signals: Arc::default(), worker: None })))
    }

    pub fn meter(&self) -> ThrottleMeter {
        ThrottleMeter(Arc::clone(&self.0.borrow().signals))
    }

    /// Starts throttling, or changes its rate.
    pub fn limit(&self, bytes_per_second: u64, longest_pause: Duration) -> io::Result<()> {
        let mut owner = self.0.borrow_mut();
        owner.signals.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
        if owner.worker.is_some() {
            return Ok(());
        }
        let budget = Budget::new(bytes_per_second, longest_pause);
        owner.start(Work { budget, writers: FxHashMap::default(), search: Search::default() })
    }

    /// Ends throttling. On return, no thread is traced.
    pub fn stop(&self) {
        self.0.borrow_mut().stop();
    }

    /// Suspends throttling during `trace`, because a thread can have only one tracer.
    pub fn suspended<T>(&self, trace: impl FnOnce() -> T) -> T {
        let work = self.0.borrow_mut().stop();
        let result = trace();
        if let Some(Err(error)) = work.map(|work| self.0.borrow_mut().start(work)) {
            tracing::warn!(%error, "can't resume throttling");
        }
        result
    }
}

impl Owner {
    fn start(&mut self, work: Work) -> io::Result<()> {
        self.signals.must_stop.store(false, Ordering::Relaxed);
        let (inside, signals) = (self.inside.clone(), Arc::clone(&self.signals));
        let guard = ExecGuard::start(&inside).map_err(io::Error::other)?;
        let guarded = move || {
            let _guard = guard;
            run(&inside, &signals, work)
        };
        self.worker = Some(thread::Builder::new().name("throttle".into()).spawn(guarded)?);
        Ok(())
    }

    fn stop(&mut self) -> Option<Work> {
        let worker = self.worker.take()?;
        self.signals.must_stop.store(true, Ordering::Relaxed);
        worker.thread().unpark();
        worker.join().ok()
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.stop();
    }
}

/// The worker's state, which outlasts a suspension.
#[derive(Debug)]
struct Work {
    budget: Budget,
    /// By TID in the job.
    writers: FxHashMap<u32, Writer>,
    search: Search,
}

/// A thread that has dirtied memory recently.
#[derive(Debug)]
struct Writer {
    counter: Counter,
    last_write: Instant,
    hold: Option<Hold>,
}

/// Throttles the job until it is told to stop.
fn run(inside: &SandboxView, signals: &Signals, work: Work) -> Work {
    raise_priority();
    let Work { mut budget, mut writers, mut search } = work;
    let mut searched = Instant::now();
    let (mut last, mut tick) = (Instant::now(), TICK_MAX);
    while !signals.must_stop.load(Ordering::Relaxed) {
        let now = Instant::now();
        let elapsed = now - std::mem::replace(&mut last, now);
        if writers.values().any(|writer| writer.hold.is_some()) {
            signals.paused_ns.fetch_add(u64::try_from(elapsed.as_nanos()).unwrap_or(0), Ordering::Relaxed);
        }
        budget.set_rate(signals.bytes_per_second.load(Ordering::Relaxed));
        budget.advance(elapsed);
        if searched.elapsed() >= TICK_MAX {
            searched = now;
            let found = search.step(inside, |thread| writers.contains_key(&thread)).into_iter();
            writers.extend(found.map(|(thread, counter)| (thread, Writer { counter, last_write: now, hold: None })));
        }
        let mut is_urgent = false;
        writers.retain(|thread, writer| {
            let (was_held, last_write) = (writer.hold.is_some(), writer.last_write);
            let is_watched = writer.step(inside, *thread, &mut budget, now);
            // A writer that alternates between running and sleeping has to be caught while it runs.
            let has_escaped = writer.last_write != last_write && budget.is_due(*thread);
            is_urgent |= has_escaped || was_held != writer.hold.is_some();
            if !is_watched {
                budget.forget(*thread);
            }
            is_watched
        });
        tick = if is_urgent { TICK_MIN } else { (2 * tick).min(TICK_MAX) };
        let due = writers.values().filter_map(|writer| writer.hold.as_ref()?.due()).min();
        let next = due.map_or(tick, |due| tick.min(due.saturating_duration_since(Instant::now())));
        // A pass over many writers outlasts a tick. Without as long a rest, this real-time thread would take its CPU
        // from the thread that copies.
        thread::park_timeout(next.max(now.elapsed().min(REST_MAX)));
        sys::ptrace::detach_pending();
    }
    writers.values_mut().for_each(|writer| writer.hold = None);
    interruption::await_detached();
    Work { budget, writers, search }
}

impl Writer {
    /// Charges the thread's writes, and begins or ends its pause. Returns whether to keep watching it.
    fn step(&mut self, inside: &SandboxView, thread: u32, budget: &mut Budget, now: Instant) -> bool {
        if let Some(hold) = self.hold.take() {
            self.hold = hold.poll(inside);
            return true;
        }
        let Some(activity) = self.counter.read() else { return false };
        if activity.bytes > 0 {
            self.last_write = now;
            budget.charge(thread, activity.bytes);
        }
        // A sleeping thread dirties nothing, and an interruption would lengthen its timeout.
        if activity.is_running
            && !inside.tracers.is_wanted()
            && let Some(pause) = budget.take_pause(thread)
        {
            self.hold = Hold::begin(inside, self.counter.process, thread, pause).ok();
        }
        now - self.last_write < IDLE_TIMEOUT
    }
}

/// Lets the calling thread preempt the job. If it woke late, writers would run, and stay paused, for too long.
fn raise_priority() {
    if let Err(error) = sys::process::prioritize_thread() {
        tracing::debug!(%error, "can't raise the priority of throttling, which will be less precise");
    }
}
