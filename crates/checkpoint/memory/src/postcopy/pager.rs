//! Handles the page faults of all address spaces of a job on the target.
//!
//! A thread of its own reads the userfaultfds. It never accesses the job's memory, so it can't wait for itself.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use checkpoint_model::ranges::SpanSet;
use sys::Pid;
use sys::fd::epoll::{Epoll, Events, Interest};
use sys::memory::keeper::Keeper;
use sys::process::SchedulingAttributes;

use super::backlog::{Backlog, PageRequest, Priority};
use super::space::Space;

/// How often address spaces are checked for an exit or execve(2).
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);
/// While mappings are changing, supplying pages is retried this often at once, and then after each delay.
const QUICK_RETRIES: u32 = 100;
const RETRY_DELAY: Duration = Duration::from_micros(100);
/// The epoll token of init's pidfd. The tokens of address spaces count from 1.
const INIT: u64 = 0;

/// The state of a [`Pager`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Progress {
    /// The job hasn't resumed yet.
    Preparing,
    /// The job runs, and lacks pages.
    Fetching,
    /// No page is needed any more: all have arrived, or the job has exited.
    Complete,
    /// The pager failed before the job resumed, for this reason. The job can't resume on the target.
    Cancelled(String),
    /// The pager failed while the job ran, for this reason, and has killed the job.
    Lost(String),
}

/// Supplies a job's missing pages. Clones refer to the same pager.
///
/// For each [`Priority`], a thread of the caller's takes requests from [`Pager::next_request`] and passes their pages to
/// [`Pager::supply`]. A request is handed out only once, so the caller must repeat it if a connection breaks.
#[derive(Debug, Clone)]
pub struct Pager(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    /// Notified when there is a new request, or the progress has changed.
    changed: Condvar,
    epoll: Epoll,
}

#[derive(Debug)]
struct State {
    progress: Progress,
    /// By epoll token.
    spaces: BTreeMap<u64, Space>,
    last_token: u64,
    backlog: Backlog,
    /// `None` once the userfaultfds are closed.
    keeper: Option<Keeper>,
}

impl Pager {
    /// Starts a pager for the sandbox of `init`.
    pub fn start(init: Pid) -> io::Result<Pager> {
        let (keeper, epoll) = (Keeper::start(init)?, Epoll::new()?);
        epoll.add(keeper.init(), INIT, Interest::IN)?;
        let (spaces, backlog) = (BTreeMap::new(), Backlog::default());
        let state = State { progress: Progress::Preparing, spaces, last_token: INIT, backlog, keeper: Some(keeper) };
        let pager = Pager(Arc::new(Shared { state: Mutex::new(state), changed: Condvar::new(), epoll }));
        let own = pager.clone();
        std::thread::Builder::new().name("pager".into()).spawn(move || own.serve())?;
        Ok(pager)
    }

    /// Adds the address space of a restored process, which lacks the `missing` pages.
    pub fn add(&self, space: Space, missing: &SpanSet) -> io::Result<()> {
        let mut state = self.lock();
        state.check_preparing()?;
        state.backlog.add(space.process, missing);
        self.watch(&mut state, space)
    }

    /// Records that the job is about to resume. From now on, a failure kills it.
    pub fn begin(&self) -> io::Result<()> {
        let mut state = self.lock();
        state.check_preparing()?;
        state.progress = Progress::Fetching;
        self.0.changed.notify_all();
        self.close_finished(&mut state);
        Ok(())
    }

    /// The pager's current state.
    #[must_use]
    pub fn progress(&self) -> Progress {
        self.lock().progress.clone()
    }

    /// The next pages to fetch. Waits up to `timeout` for a request, unless the pager has ended. Background requests
    /// begin when the job resumes.
    #[must_use]
    pub fn next_request(&self, priority: Priority, timeout: Duration) -> Option<PageRequest> {
        let until = Instant::now() + timeout;
        let mut state = self.lock();
        while state.is_active() {
            let request = match priority {
                Priority::Fault => state.backlog.next_fault(),
                Priority::Background if state.progress == Progress::Preparing => None,
                Priority::Background => state.backlog.next_in_background(),
            };
            match request {
                Some(request) if state.is_needed(request) => return Some(request),
                Some(request) => state.backlog.arrived(request),
                None => {
                    let left = until.checked_duration_since(Instant::now())?;
                    state = self.0.changed.wait_timeout(state, left).unwrap_or_else(PoisonError::into_inner).0;
                }
            }
        }
        None
    }

    /// Gives the pages of a request to every process that lacks them. A failure has the effect of [`Pager::abandon`].
    pub fn supply(&self, request: PageRequest, data: &[u8]) {
        if data.len() as u64 != request.span.length() {
            return self.abandon("the source sent a wrong number of pages");
        }
        for attempt in 0_u32.. {
            let mut state = self.lock();
            if let Err(error) = self.try_supply(&mut state, request, data) {
                self.fail(&mut state, &format!("can't supply a page: {error}"));
            }
            if !state.is_active() || !state.is_needed(request) {
                return state.backlog.arrived(request);
            }
            drop(state);
            // The event has to be read, and its thread has to run, before the kernel accepts pages again.
            if attempt < QUICK_RETRIES { std::thread::yield_now() } else { std::thread::sleep(RETRY_DELAY) }
        }
    }

    /// Ends the pager because the missing pages will never arrive. If the job has resumed, it is killed.
    pub fn abandon(&self, reason: &str) {
        self.fail(&mut self.lock(), reason);
    }

    /// Ends the pager if the job hasn't resumed yet.
    pub fn cancel(&self, reason: &str) {
        let mut state = self.lock();
        if state.progress == Progress::Preparing {
            self.fail(&mut state, reason);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The pager's thread.
    fn serve(&self) {
        // Faulting threads wait for this one, so the job's other threads must not preempt it.
        let attributes =
            SchedulingAttributes { policy: sys::libc::SCHED_FIFO as u32, priority: 1, ..Default::default() };
        if let Err(error) = sys::process::set_scheduling(sys::process::CALLER, &attributes) {
            tracing::debug!(%error, "the pager runs without real-time priority");
        }
        let mut events = Events::with_capacity(64);
        let mut swept = Instant::now();
        loop {
            let waited = self.0.epoll.wait(&mut events, Some(SWEEP_INTERVAL));
            let mut state = self.lock();
            if events.iter().any(|event| event.token == INIT) {
                return self.end_with_job(&mut state);
            }
            let mut served = waited.and_then(|()| events.iter().try_for_each(|it| self.handle(&mut state, it.token)));
            if swept.elapsed() >= SWEEP_INTERVAL {
                swept = Instant::now();
                served = served.and_then(|()| state.spaces.values_mut().try_for_each(Space::check_alive));
            }
            match served {
                Ok(()) => self.close_finished(&mut state),
                Err(error) => self.fail(&mut state, &format!("can't handle a page fault: {error}")),
            }
            if state.keeper.is_none() {
                return;
            }
        }
    }

    fn try_supply(&self, state: &mut State, request: PageRequest, data: &[u8]) -> io::Result<()> {
        if !state.is_active() {
            return Ok(());
        }
        let lacking = state.spaces.iter().filter(|(_, space)| needs(space, request)).map(|(token, _)| *token);
        for token in Vec::from_iter(lacking) {
            if let Some(space) = state.spaces.get_mut(&token) {
                space.supply(request.span, data)?;
            }
            self.resolve_faults(state, token)?;
        }
        self.close_finished(state);
        Ok(())
    }

    /// Handles the events and faults of an address space.
    fn handle(&self, state: &mut State, token: u64) -> io::Result<()> {
        let Some(space) = state.spaces.get_mut(&token) else { return Ok(()) };
        let mut children = Vec::new();
        let mut result = space.read_events(&mut children);
        // Every child has to be kept, even after an error.
        for child in children {
            result = result.and(self.watch(state, child));
        }
        result.and_then(|()| self.resolve_faults(state, token))
    }

    fn resolve_faults(&self, state: &mut State, token: u64) -> io::Result<()> {
        let Some(space) = state.spaces.get_mut(&token) else { return Ok(()) };
        let process = space.process;
        space.resolve_faults(|missing| {
            if state.backlog.add_fault(process, missing) {
                self.0.changed.notify_all();
            }
        })
    }

    fn watch(&self, state: &mut State, space: Space) -> io::Result<()> {
        state.last_token += 1;
        let space = state.spaces.entry(state.last_token).or_insert(space);
        self.0.epoll.add(space.as_fd(), state.last_token, Interest::IN)
    }

    fn close_finished(&self, state: &mut State) {
        for (_, space) in state.spaces.extract_if(.., |_, space| space.is_finished()) {
            // A child that is being spawned may hold a duplicate, which would keep the watch.
            let _ = self.0.epoll.remove(space.as_fd());
        }
        if state.spaces.is_empty() && state.progress == Progress::Fetching {
            self.end(state, Progress::Complete);
        }
    }

    fn fail(&self, state: &mut State, reason: &str) {
        match state.progress {
            Progress::Preparing => self.end(state, Progress::Cancelled(reason.to_owned())),
            Progress::Fetching => {
                // The userfaultfds stay open until the last process is dead.
                for space in state.spaces.values() {
                    let _ = self.0.epoll.remove(space.as_fd());
                }
                if let Some(keeper) = &state.keeper {
                    // This fails only if init has exited already.
                    let _ = sys::process::pidfd_send_signal(keeper.init(), sys::libc::SIGKILL);
                }
                state.progress = Progress::Lost(reason.to_owned());
                self.0.changed.notify_all();
            }
            _ => {}
        }
    }

    /// Ends the pager after all processes of the sandbox have exited.
    fn end_with_job(&self, state: &mut State) {
        let progress = match state.progress.clone() {
            Progress::Preparing => Progress::Cancelled("the job's init has exited".to_owned()),
            Progress::Fetching => Progress::Complete,
            ended => ended,
        };
        self.end(state, progress);
    }

    fn end(&self, state: &mut State, progress: Progress) {
        state.spaces.clear();
        state.keeper = None;
        state.progress = progress;
        self.0.changed.notify_all();
    }
}

impl State {
    fn is_active(&self) -> bool {
        matches!(self.progress, Progress::Preparing | Progress::Fetching)
    }

    fn is_needed(&self, request: PageRequest) -> bool {
        self.spaces.values().any(|space| needs(space, request))
    }

    fn check_preparing(&self) -> io::Result<()> {
        match &self.progress {
            Progress::Preparing => Ok(()),
            Progress::Cancelled(reason) => Err(io::Error::other(reason.clone())),
            _ => Err(io::Error::other("the job has resumed already")),
        }
    }
}

fn needs(space: &Space, request: PageRequest) -> bool {
    space.process == request.process && space.lacks(request.span).next().is_some()
}
