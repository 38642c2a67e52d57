//! The request queue. A request waits until the job's state allows it, changes that state at once, and gets its reply
//! when the machine has reached its goal.

use super::{Machine, Reply, Retry, Run, Start};
use crate::messages::{Definition, Durability, Operation, Refusal, Request, Ticket};
use crate::role::Role;
use crate::state::{Intent, Termination, Transit};

/// How long a request may wait in the queue. A shim that is awaited delivers a job's last data for up to 20 seconds.
const QUEUE_TIMEOUT_MS: u64 = 30_000;
/// How long an admitted request outlasts failures of the store, which may be electing a leader.
const STORE_TIMEOUT_MS: u64 = 5000;

#[derive(Debug)]
pub(super) struct Queued<D: Definition> {
    ticket: Ticket,
    request: Request<D>,
    pub(super) until_ms: u64,
}

#[derive(Debug)]
pub(super) struct Admitted<E> {
    ticket: Ticket,
    pub(super) goal: Goal<E>,
    since_ms: u64,
}

/// The condition for the reply to an admitted request.
#[derive(Debug)]
pub(super) enum Goal<E> {
    /// The change is on the disk or in the store, or both have failed.
    Noted,
    Saved,
    /// The transit mark is saved.
    Marked,
    Recorded,
    Stopped,
    Started,
    /// A start has failed, and its claim is released.
    RolledBack(E),
    Removed,
}

enum Verdict<E> {
    Admit,
    Wait,
    Refuse(Refusal<E>),
}

impl<D: Definition> Machine<D> {
    /// Adds a request to the queue.
    pub fn handle_request(&mut self, request: Request<D>, now_ms: u64) -> Ticket {
        self.tickets += 1;
        let ticket = Ticket(self.tickets);
        if request.needs_store() || matches!(request, Request::Stop(_)) {
            self.link.is_outdated = true;
        }
        if !matches!(request, Request::Begin(Operation::Migration)) {
            self.link.retry = Retry::default();
        }
        self.queue.push_back(Queued { ticket, request, until_ms: now_ms + QUEUE_TIMEOUT_MS });
        ticket
    }

    /// The next reply.
    pub fn poll_reply(&mut self) -> Option<(Ticket, Reply<D>)> {
        self.replies.pop_front()
    }

    pub(super) fn has_queued_relocation(&self) -> bool {
        self.queue.iter().any(|queued| matches!(queued.request, Request::Begin(Operation::Relocation)))
    }

    /// Admits or refuses the first request that need not wait. Returns whether there was one.
    pub(super) fn take_request(&mut self) -> bool {
        let decided = self.queue.iter().enumerate().find_map(|(index, queued)| match self.judge(&queued.request) {
            Verdict::Admit => Some((index, Ok(()))),
            Verdict::Refuse(refusal) => Some((index, Err(refusal))),
            Verdict::Wait => (queued.until_ms <= self.now_ms).then_some((index, Err(Refusal::Busy))),
        });
        let Some((index, verdict)) = decided else { return false };
        let Queued { ticket, request, .. } = self.queue.remove(index).expect("the index is from the queue");
        match verdict.map(|()| self.admit(request)) {
            Ok(Some(goal)) => self.admitted.push(Admitted { ticket, goal, since_ms: self.now_ms }),
            reply => self.replies.push_back((ticket, reply.map(drop))),
        }
        true
    }

    fn judge(&self, request: &Request<D>) -> Verdict<D::Error> {
        use Verdict::{Admit, Refuse, Wait};
        let is_local =
            matches!(request, Request::ExpectExit | Request::Resume | Request::Redefine(_, Durability::Disk));
        match (&self.run, request) {
            (Run::Left, _) => return Refuse(Refusal::Left),
            (Run::Unknown | Run::Ready(_) | Run::Starting(_), _) => return Wait,
            (_, Request::Remove) if self.intent() == Intent::Remove => return Admit,
            _ if self.intent() == Intent::Remove => return Refuse(Refusal::Removed),
            _ if self.former.is_some() => return Wait,
            (Run::Running | Run::Migrating, _) if is_local => return Admit,
            (
                Run::Running | Run::Migrating,
                Request::Remove | Request::Begin(Operation::Relocation | Operation::Handover),
            ) => return Refuse(Refusal::Running),
            // The replacement would start all the same.
            (_, Request::Stop(_) | Request::ExpectExit) if self.operation == Some(Operation::Handover) => {
                return Refuse(Refusal::Busy);
            }
            (Run::Running | Run::Migrating, Request::Start(_))
                if self.intent() == Intent::Run && !self.state.is_due && self.state.transit.is_some() =>
            {
                return Admit;
            }
            (Run::Migrating, _) => return Refuse(Refusal::Migrating),
            (Run::Running, _) if self.operation == Some(Operation::Migration) => return Refuse(Refusal::Migrating),
            (_, Request::Stop(_) | Request::Remove) if self.state.is_retired => return Admit,
            _ if self.state.is_retired => return Refuse(Refusal::Retired),
            _ => {}
        }
        if request.needs_store() || self.state.transit.is_some() {
            match self.current().and_then(|stored| self.role(&stored)) {
                Some(Role::Holder) if self.state.transit.is_none() => {}
                Some(Role::Candidate | Role::Undecided) => return Refuse(Refusal::Undecided),
                _ => return Wait,
            }
        }
        let is_ending = self.admitted.iter().any(|other| matches!(other.goal, Goal::Stopped | Goal::RolledBack(_)));
        match request {
            Request::Start(_) | Request::Restart(_) if self.state.is_due => Wait,
            Request::Start(_) | Request::Restart(_) | Request::Begin(_) if self.state.stop_signal.is_some() => {
                Refuse(Refusal::Stopping)
            }
            Request::Begin(Operation::Migration) if self.is_idle() => Refuse(Refusal::NotRunning),
            Request::Remove | Request::Begin(Operation::Relocation) if self.needs_claim() => {
                Refuse(Refusal::Restarting)
            }
            Request::Remove if self.is_delivering() => Refuse(Refusal::Delivering),
            // The update may be copying the job's files.
            Request::Start(_) | Request::Restart(_) if self.is_idle() && self.operation == Some(Operation::Update) => {
                Wait
            }
            Request::Start(_) | Request::Restart(_) | Request::Remove if is_ending => Wait,
            Request::Begin(_) | Request::Remove if self.operation.is_some() || !self.admitted.is_empty() => Wait,
            // The last run's shim may still have the job's log and volumes open.
            Request::Begin(Operation::Relocation)
                if !self.is_recorded() || matches!(self.run, Run::Ended { is_settled: false, .. }) =>
            {
                Wait
            }
            _ => Admit,
        }
    }

    /// Makes a request's change. Returns its goal, unless that is reached already.
    fn admit(&mut self, request: Request<D>) -> Option<Goal<D::Error>> {
        self.save_retry = Retry::default();
        match request {
            Request::Start(options) if self.is_idle() => Some(self.begin_start(options)),
            Request::Restart(_) if self.is_idle() => Some(self.begin_start(D::Options::default())),
            Request::Start(_) | Request::Resume => {
                let is_suspended = self.intent() == Intent::Exit && !self.is_idle() && !self.is_disowned;
                is_suspended.then(|| {
                    self.state.version.reset(Intent::Run);
                    Goal::Saved
                })
            }
            Request::Restart(termination) => {
                self.state.version.reset(Intent::Run);
                self.state.is_due = true;
                self.terminate(termination);
                Some(Goal::Started)
            }
            Request::Stop(termination) => {
                if self.is_running() {
                    self.terminate(termination);
                }
                if self.is_running() || self.needs_claim() || self.is_delivering() {
                    self.hold_down(Intent::Stop);
                }
                Some(Goal::Stopped)
            }
            Request::ExpectExit => {
                self.hold_down(Intent::Exit);
                if self.state.stop_signal.is_none() {
                    self.state.exit_by_ms = self.now_ms.saturating_add(self.definition.termination().timeout_ms);
                }
                Some(Goal::Noted)
            }
            Request::Unreserve => (self.intent() == Intent::Stop && self.is_idle()).then(|| {
                self.state.version.reset(Intent::Exit);
                Goal::Recorded
            }),
            Request::Redefine(edit, durability) => {
                self.former = Some(self.definition.clone());
                self.definition.apply(edit);
                self.state.version.generation = self.state.version.generation.saturating_add(1);
                Some(if durability == Durability::Store { Goal::Recorded } else { Goal::Saved })
            }
            Request::Remove => {
                self.hold_down(Intent::Remove);
                Some(Goal::Removed)
            }
            Request::Begin(operation) => {
                self.operation = Some(operation);
                self.state.transit = Some(match operation {
                    Operation::Update | Operation::Handover => return None,
                    Operation::Migration => Transit::Migration,
                    Operation::Relocation => Transit::Leaving,
                });
                Some(Goal::Marked)
            }
        }
    }

    fn begin_start(&mut self, options: D::Options) -> Goal<D::Error> {
        let fallback = if matches!(self.run, Run::Never) { Intent::Remove } else { self.intent() };
        self.start = Start::new(Some(fallback).filter(|intent| *intent != Intent::Run), options);
        self.state.version.reset(Intent::Run);
        (self.state.is_due, self.state.restarts) = (true, 0);
        Goal::Started
    }

    /// Begins to terminate the current run. A second termination can only bring the deadline forward.
    pub(super) fn terminate(&mut self, Termination { signal, timeout_ms }: Termination) {
        let former_ms = self.state.stop_signal.replace(signal).map_or(u64::MAX, |_| self.state.exit_by_ms);
        self.state.exit_by_ms = self.now_ms.saturating_add(timeout_ms).min(former_ms);
        (self.signalled, self.signal_retry) = (None, Retry::default());
    }

    /// Replies to the requests that have reached their goals, or never will.
    pub(super) fn reply_to_admitted(&mut self) {
        self.reply_if(|machine, admitted| {
            let is_recorded = machine.is_recorded() || machine.state.is_retired;
            match &admitted.goal {
                _ if matches!(machine.run, Run::Left) => Some(Err(Refusal::Left)),
                Goal::Noted => (machine.is_saved() || is_recorded).then_some(Ok(())),
                Goal::Saved | Goal::Marked => machine.is_saved().then_some(Ok(())),
                Goal::Recorded | Goal::Started if machine.state.is_retired => Some(Err(Refusal::Retired)),
                // Not the claim: a start gets that only after the update that waits here.
                Goal::Recorded => machine.current().is_some_and(|it| machine.is_published(&it)).then_some(Ok(())),
                Goal::Stopped => (machine.is_idle() && is_recorded).then_some(Ok(())),
                Goal::Started => (machine.intent() != Intent::Run).then_some(Err(Refusal::Stopping)),
                Goal::RolledBack(error) => {
                    let is_over = machine.is_closed() || !machine.is_new() && (is_recorded || machine.needs_claim());
                    is_over.then(|| Err(Refusal::Failed(error.clone())))
                }
                Goal::Removed => machine.is_closed().then_some(Ok(())),
            }
        });
    }

    /// Fails the requests that can't do without the store.
    pub(super) fn reply_without_store(&mut self, error: &D::Error) {
        let is_in_doubt = self.is_idle() && self.state.transit.is_some();
        self.queue.retain(|queued| {
            let fails = is_in_doubt || queued.request.needs_store();
            self.replies.extend(fails.then(|| (queued.ticket, Err(Refusal::Failed(error.clone())))));
            !fails
        });
        self.reply_if(|machine, admitted| match &admitted.goal {
            Goal::Noted => Some(Ok(())),
            Goal::RolledBack(error) => Some(Err(Refusal::Failed(error.clone()))),
            Goal::Stopped if !machine.is_idle() => None,
            Goal::Recorded | Goal::Stopped | Goal::Removed => (machine.now_ms >= admitted.since_ms + STORE_TIMEOUT_MS)
                .then(|| Err(Refusal::Unrecorded(error.clone()))),
            Goal::Saved | Goal::Marked | Goal::Started => None,
        });
    }

    pub(super) fn reply_if(&mut self, reply: impl Fn(&Self, &Admitted<D::Error>) -> Option<Reply<D>>) {
        for admitted in std::mem::take(&mut self.admitted) {
            match reply(self, &admitted) {
                Some(reply) => self.replies.push_back((admitted.ticket, reply)),
                None => self.admitted.push(admitted),
            }
        }
    }
}

impl<D: Definition> Request<D> {
    /// Whether the request is refused, and changes nothing, while the store is unreachable.
    fn needs_store(&self) -> bool {
        match self {
            Request::Start(_) | Request::Restart(_) | Request::Unreserve | Request::Remove => true,
            Request::Stop(_) | Request::ExpectExit | Request::Resume => false,
            Request::Redefine(_, durability) => *durability == Durability::Store,
            Request::Begin(operation) => matches!(operation, Operation::Relocation | Operation::Handover),
        }
    }
}
