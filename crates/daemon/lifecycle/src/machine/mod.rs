//! The state machine of one job on one node.
//!
//! | module | purpose |
//! | --- | --- |
//! | `requests` | admits requests from the queue, and replies to them |
//! | `reconcile` | chooses the next effect |
//! | `outcomes` | applies events, and the results of effects |

mod outcomes;
mod reconcile;
mod requests;

use std::collections::VecDeque;

use crate::messages::{Cause, Definition, Effect, End, Operation, Refusal, Signal, Ticket};
use crate::role::Role;
use crate::state::{DELAY_MIN_MS, Intent, State};
use crate::store_view::{Custody, Ownership, StoreView};
use requests::{Admitted, Queued};

/// The longest delay between the attempts of an effect that fails.
const RETRY_MAX_MS: u64 = 3000;

/// The state machine of one job on one node.
///
/// Feed it with [`handle_request`](Self::handle_request) and [`handle_event`](Self::handle_event) at any time. After
/// each input, and at [`poll_timeout`](Self::poll_timeout), call [`poll_effect`](Self::poll_effect) and then drain
/// [`poll_reply`](Self::poll_reply). The next effect comes only after [`handle_outcome`](Self::handle_outcome) of the
/// last. Times are milliseconds on a clock that doesn't jump, and is close to Unix time.
#[derive(Debug)]
pub struct Machine<D: Definition> {
    state: State,
    definition: D,
    /// The state on the disk, if that is known.
    saved: Option<State>,
    /// The definition before a change that isn't saved yet.
    former: Option<D>,
    directory: Directory,
    run: Run<D::Exit>,
    /// The job's records as they were last read or written.
    stored: Option<StoreView>,
    link: Link,
    start: Start<D>,
    operation: Option<Operation>,
    /// The last signal that the current run was sent.
    signalled: Option<Signal>,
    /// See [`Event::Disowned`](crate::Event::Disowned).
    is_disowned: bool,
    /// Whether the last run ended unobserved. It may have been migrating with a mark that couldn't be saved, so the next
    /// run or version needs a new epoch, which keeps that target from taking the claim.
    needs_fence: bool,
    /// Whether that run may have migrated without a transit mark, or may have been replaced. A stopped job can't have.
    may_be_elsewhere: bool,
    /// The effect in progress, with the state at its beginning.
    in_flight: Option<(Effect, State)>,
    save_retry: Retry,
    signal_retry: Retry,
    queue: VecDeque<Queued<D>>,
    admitted: Vec<Admitted<D::Error>>,
    replies: VecDeque<(Ticket, Reply<D>)>,
    tickets: u64,
    now_ms: u64,
}

type Reply<D> = Result<(), Refusal<<D as Definition>::Error>>;

/// The job's processes on this node.
#[derive(Debug, Clone)]
enum Run<X> {
    /// The job is new.
    Never,
    /// The shim has not reported yet.
    Unknown,
    /// The job has its claim and its volumes, and is launched once that is saved.
    Ready(Box<Run<X>>),
    /// The shim is executing the program. Both this and `Ready` keep the run before.
    Starting(Box<Run<X>>),
    Running,
    Migrating,
    Ended {
        end: End<X>,
        at_ms: u64,
        is_settled: bool,
    },
    Left,
}

/// How far the job's latest run on this node has got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// Its shim has not reported yet.
    Starting,
    /// Its processes run.
    Running,
    /// Its shim sends or receives the job, or keeps only its sockets.
    Migrating,
    /// Its processes have exited, or its shim has died.
    Ended,
    /// Another node has the job.
    Left,
}

/// The stages of a job's directory, in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Directory {
    /// A new job gets it with its first claim.
    Absent,
    Present,
    /// The job's own volumes are deleted.
    Emptied,
    Deleted,
    /// The machine has nothing more to do.
    Closed,
}

/// The state of the requests to the store.
#[derive(Debug, Default)]
struct Link {
    /// Whether the records must be read before the next decision.
    is_outdated: bool,
    /// When the last read began.
    read_ms: u64,
    /// Whether the last request has failed.
    is_down: bool,
    /// Whether a write has got no response, and so may still be applied.
    has_unconfirmed_write: bool,
    retry: Retry,
}

/// The next or current attempt to start the job.
#[derive(Debug)]
struct Start<D: Definition> {
    /// The intent to return to after a failure.
    fallback: Option<Intent>,
    options: D::Options,
    /// Why the last attempt failed.
    error: Option<D::Error>,
    retry: Retry,
}

impl<D: Definition> Start<D> {
    fn new(fallback: Option<Intent>, options: D::Options) -> Self {
        Start { fallback, options, error: None, retry: Retry::default() }
    }
}

/// Exponential backoff.
#[derive(Debug, Default)]
struct Retry {
    at_ms: u64,
    delay_ms: u64,
}

impl Retry {
    fn postpone(&mut self, now_ms: u64, most_ms: u64) {
        self.delay_ms = (self.delay_ms * 2).clamp(DELAY_MIN_MS, most_ms);
        self.at_ms = now_ms + self.delay_ms;
    }
}

impl<D: Definition> Machine<D> {
    /// The machine of a new job. Its first request must be a start; if that fails, nothing is left of the job.
    pub fn create(definition: D) -> Self {
        let mut state = State::default();
        (state.version.generation, state.version.intent) = (1, Intent::Exit);
        Machine { directory: Directory::Absent, run: Run::Never, ..Self::resume(state, definition) }
    }

    /// The machine of a job that has its directory. It waits for an event that tells whether the job runs.
    pub fn resume(state: State, definition: D) -> Self {
        Machine {
            state,
            definition,
            // A crash may have left the files unsynced.
            saved: None,
            former: None,
            directory: Directory::Present,
            run: Run::Unknown,
            stored: None,
            link: Link { is_outdated: true, ..Link::default() },
            start: Start::new(None, D::Options::default()),
            operation: None,
            signalled: None,
            is_disowned: false,
            needs_fence: false,
            may_be_elsewhere: false,
            in_flight: None,
            save_retry: Retry::default(),
            signal_retry: Retry::default(),
            queue: VecDeque::new(),
            admitted: Vec::new(),
            replies: VecDeque::new(),
            tickets: 0,
            now_ms: 0,
        }
    }

    /// The job's state, which may not be saved yet.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// The job's definition.
    pub fn definition(&self) -> &D {
        &self.definition
    }

    /// The options of the start in progress.
    pub fn start_options(&self) -> &D::Options {
        &self.start.options
    }

    /// Why the last attempt to start the job failed.
    pub fn start_error(&self) -> Option<&D::Error> {
        self.start.error.as_ref()
    }

    /// The operation that has reserved the job.
    pub fn operation(&self) -> Option<Operation> {
        self.operation
    }

    /// How far the latest run has got. The next one counts from its launch.
    pub fn progress(&self) -> Progress {
        match if let Run::Ready(last) = &self.run { last } else { &self.run } {
            Run::Never | Run::Unknown | Run::Ready(_) | Run::Starting(_) => Progress::Starting,
            Run::Running => Progress::Running,
            Run::Migrating => Progress::Migrating,
            Run::Ended { .. } => Progress::Ended,
            Run::Left => Progress::Left,
        }
    }

    /// How the job's last run ended, unless the next has begun.
    pub fn exit(&self) -> Option<&D::Exit> {
        let run = if let Run::Ready(last) | Run::Starting(last) = &self.run { last } else { &self.run };
        if let Run::Ended { end, .. } = run { Some(&end.exit) } else { None }
    }

    /// Whether the job's program has never been executed.
    pub fn is_new(&self) -> bool {
        self.cause() == Cause::Run
    }

    /// When the job is to be restarted, if it has exited and keeps its claim for that.
    pub fn restart_at_ms(&self) -> Option<u64> {
        match self.run {
            _ if self.cause() != Cause::Restart => None,
            Run::Ready(_) | Run::Starting(_) => Some(self.now_ms),
            _ => self.launch_at_ms(),
        }
    }

    /// Whether the job has exited, and is known to have no claim on this node.
    pub fn is_released(&self) -> bool {
        let is_unclaimed = self.stored.is_some_and(|stored| !matches!(stored.ownership, Some(Ownership::Own(_))));
        self.is_closed() || self.is_idle() && (self.state.is_retired || is_unclaimed && !self.needs_claim())
    }

    /// Whether the job has exited, but keeps its claim while its shim delivers its last data. A stop or a start ends that.
    pub fn is_delivering(&self) -> bool {
        let is_left_alone = self.intent() <= Intent::Exit && self.delay_ms().is_none() && !self.is_disowned;
        self.has_delivering_shim() && is_left_alone
    }

    /// Whether the last run's shim must cut its delivery short, because the job's addresses are released or needed.
    pub fn awaits_shim(&self) -> bool {
        self.has_delivering_shim() && (!self.is_delivering() || self.has_queued_relocation())
    }

    /// The [`StoreView::restore`] of the last store that has learned all that this node knows of the job.
    pub fn registered_in(&self) -> u64 {
        let has_told = |stored: &StoreView| match self.role(stored) {
            Some(Role::Candidate) => self.is_published(stored),
            Some(Role::Undecided) => self.is_idle(),
            _ => self.start.error.is_some() && self.is_published(stored),
        };
        self.stored.filter(has_told).map_or(self.state.restore, |stored| stored.restore)
    }

    /// Whether the job may have left this node. Only then does [`StoreView::is_complete`] matter.
    pub fn may_have_left(&self) -> bool {
        self.state.transit.is_some() || self.may_be_elsewhere
    }

    /// Whether a client or a restart waits for the next effect.
    pub fn is_awaited(&self) -> bool {
        !self.queue.is_empty() || !self.admitted.is_empty() || self.stored.is_some() && self.launch_at_ms().is_some()
    }

    /// Whether the job has left this node or was removed. Drop the machine after its last reply.
    pub fn is_closed(&self) -> bool {
        self.directory == Directory::Closed
    }

    fn intent(&self) -> Intent {
        self.state.version.intent
    }

    fn is_idle(&self) -> bool {
        matches!(self.run, Run::Never | Run::Ended { .. })
    }

    fn has_delivering_shim(&self) -> bool {
        matches!(&self.run, Run::Ended { end, is_settled: false, .. } if end.is_delivering)
    }

    fn is_running(&self) -> bool {
        matches!(self.run, Run::Running)
    }

    fn is_saved(&self) -> bool {
        self.saved == Some(self.state)
    }

    fn cause(&self) -> Cause {
        match self.start.fallback {
            Some(Intent::Remove) => Cause::Run,
            Some(_) => Cause::Start,
            None => Cause::Restart,
        }
    }

    /// The delay between the last run and the next; `None` if there is to be none.
    fn delay_ms(&self) -> Option<u64> {
        match &self.run {
            _ if self.intent() != Intent::Run || !self.is_idle() => None,
            _ if self.state.is_due => Some(0),
            Run::Ended { end, .. } if self.definition.restarts_after(end, self.state.restarts) => {
                Some(if end.is_shutdown { 0 } else { self.state.next_delay_ms(end.ran_ms) })
            }
            _ => None,
        }
    }

    fn launch_at_ms(&self) -> Option<u64> {
        let ended_ms = if let Run::Ended { at_ms, .. } = self.run { at_ms } else { 0 };
        Some((ended_ms + self.delay_ms()?).max(self.start.retry.at_ms))
    }

    fn needs_claim(&self) -> bool {
        if self.is_idle() { self.delay_ms().is_some() } else { !self.is_disowned }
    }

    /// Whether a claim that the job has must not be released.
    fn keeps_claim(&self, stored: &StoreView) -> bool {
        self.needs_claim() || self.is_delivering() && self.has_claim(stored)
    }

    /// The job's records, unless they must be read again.
    fn current(&self) -> Option<StoreView> {
        self.stored.filter(|_| !self.link.is_outdated)
    }

    /// Whether an operation may change the records of a job that doesn't run.
    fn is_offered(&self) -> bool {
        matches!(self.operation, Some(Operation::Relocation | Operation::Handover))
    }

    /// `None` while a shim or an operation may change the job's records.
    fn role(&self, stored: &StoreView) -> Option<Role> {
        match self.run {
            _ if self.is_offered() => None,
            Run::Running => Some(Role::of_running(&self.state, stored)),
            Run::Never | Run::Ended { .. } => Some(Role::of_idle(&self.state, stored, self.may_be_elsewhere)),
            _ => None,
        }
    }

    fn has_claim(&self, stored: &StoreView) -> bool {
        matches!(stored.ownership, Some(Ownership::Own(epoch)) if epoch >= self.state.version.epoch)
    }

    fn is_published(&self, stored: &StoreView) -> bool {
        let version = self.state.version;
        stored
            .manifest
            .is_some_and(|manifest| manifest.is_own && manifest.version == version && manifest.custody == Custody::Held)
    }

    /// Whether the store agrees with this node.
    fn is_recorded(&self) -> bool {
        self.current().is_some_and(|stored| {
            let is_claim_right =
                if self.keeps_claim(&stored) { self.has_claim(&stored) } else { stored.ownership.is_none() };
            is_claim_right && self.is_published(&stored) && (self.state.transit.is_none() || self.is_running())
        })
    }

    /// Calls off any start, and raises the intent.
    fn hold_down(&mut self, intent: Intent) {
        self.state.version.raise(intent);
        self.state.is_due = false;
    }
}
