//! Applies events, and the results of effects.

use super::requests::Goal;
use super::{Directory, Machine, RETRY_MAX_MS, Retry, Run, Start};
use crate::messages::{Definition, Effect, End, Event, Failure, Operation, Outcome, Refusal, Write};
use crate::role::Role;
use crate::state::{Intent, State, Transit};
use crate::store_view::{Ownership, StoreView};

/// How long after a migration the disk and the store are left alone, because the job is catching up with its clients.
const QUIET_MS: u64 = 250;
/// The longest delay between the attempts to start a job that waits for a volume, or for a repair of its node.
const START_RETRY_MAX_MS: u64 = 10_000;

impl<D: Definition> Machine<D> {
    /// Takes an observation.
    pub fn handle_event(&mut self, event: Event<D>, now_ms: u64) {
        self.now_ms = now_ms;
        match event {
            _ if matches!(self.run, Run::Left) => {}
            Event::Running(epoch) => {
                self.confirm_launch();
                if matches!(self.run, Run::Migrating | Run::Unknown) && self.state.transit.is_some() {
                    self.link.is_outdated = true;
                    if !self.is_awaited() {
                        (self.save_retry.at_ms, self.link.retry.at_ms) = (now_ms + QUIET_MS, now_ms + QUIET_MS);
                    }
                }
                (self.run, self.state.version.epoch) = (Run::Running, epoch);
            }
            Event::Migrating => (self.run, self.state.transit) = (Run::Migrating, Some(Transit::Migration)),
            Event::Returning(state) => self.state = state,
            Event::Ended(end) => {
                self.confirm_launch();
                self.end(end);
            }
            Event::NotExecuted(end, error) => {
                self.end(end);
                self.fail_start(error);
            }
            Event::Settled => {
                if let Run::Ended { is_settled, .. } = &mut self.run {
                    *is_settled = true;
                }
            }
            Event::Left => (self.run, self.save_retry) = (Run::Left, Retry::default()),
            Event::Disowned => self.disown(),
            Event::StoreChanged => (self.link.is_outdated, self.link.retry) = (true, Retry::default()),
            Event::Finished => self.link.is_outdated |= self.operation.take() != Some(Operation::Update),
        }
    }

    /// Takes the result of the last effect.
    ///
    /// # Panics
    /// If no effect is in progress.
    pub fn handle_outcome(&mut self, outcome: Result<Outcome<D>, Failure<D::Error>>, now_ms: u64) {
        self.now_ms = now_ms;
        let (effect, before) = self.in_flight.take().expect("an outcome follows an effect");
        match outcome {
            Ok(Outcome::Done) => self.complete(effect, before),
            Ok(Outcome::Stored(stored)) => self.take_records(effect, stored),
            Ok(Outcome::Ready(definition, stored)) => {
                stored.into_iter().for_each(|stored| self.take_records(effect, stored));
                self.get_ready(definition);
            }
            Err(Failure::Conflict) => self.retry_store(),
            Err(Failure::Store(error)) => {
                self.link.has_unconfirmed_write |= effect != Effect::Read;
                self.lose_store(error);
            }
            Err(Failure::Other(error)) => self.fail(effect, error),
        }
    }

    fn complete(&mut self, effect: Effect, before: State) {
        match effect {
            Effect::Save => (self.saved, self.former, self.save_retry.delay_ms) = (Some(before), None, 0),
            Effect::Signal(signal) => self.signalled = Some(signal),
            Effect::CutOff => self.disown(),
            Effect::DeleteVolumes => (self.directory, self.save_retry) = (Directory::Emptied, Retry::default()),
            Effect::DeleteDirectory if matches!(self.run, Run::Left) || self.state.is_retired => {
                self.directory = Directory::Closed;
            }
            Effect::DeleteDirectory => self.directory = Directory::Deleted,
            _ => {}
        }
    }

    fn take_records(&mut self, effect: Effect, stored: StoreView) {
        if std::mem::take(&mut self.link.is_down) {
            self.start.retry = Retry::default();
        }
        self.stored = Some(stored);
        match (effect, stored.ownership) {
            (Effect::Write(write @ (Write::Fence | Write::Reclaim | Write::Release), version), _) if self.is_idle() => {
                (self.state.version.epoch, self.state.transit) = (version.epoch, None);
                self.needs_fence &= write != Write::Fence;
            }
            (Effect::Claim(_), Some(Ownership::Own(epoch))) => {
                (self.state.version.epoch, self.state.restore) = (epoch, stored.restore);
                (self.needs_fence, self.may_be_elsewhere) = (false, false);
            }
            // The claim must not be mistaken for a permission to restart without the store.
            _ if self.role(&stored) == Some(Role::Superseded) && self.link.is_outdated => self.stored = None,
            _ => {}
        }
    }

    fn get_ready(&mut self, definition: D) {
        // The job may have been disowned meanwhile.
        let Some(delay_ms) = self.delay_ms() else { return };
        let state = &mut self.state;
        // A restart without a delay follows a request or a shutdown, and so doesn't count.
        state.restarts = state.restarts.saturating_add((delay_ms > 0).into());
        (state.delay_ms, state.is_due) = (delay_ms, false);
        (self.definition, self.directory, self.is_disowned) = (definition, Directory::Present, false);
        (self.saved, self.save_retry) = (None, Retry::default());
        self.run = Run::Ready(Box::new(self.run.clone()));
    }

    fn fail(&mut self, effect: Effect, error: D::Error) {
        match effect {
            Effect::Save => self.fail_save(error),
            Effect::DeleteDirectory => {
                self.save_retry.postpone(self.now_ms, RETRY_MAX_MS);
                self.reply_if(|_, _| Some(Err(Refusal::Failed(error.clone()))));
            }
            Effect::Signal(_) | Effect::CutOff => self.signal_retry.postpone(self.now_ms, RETRY_MAX_MS),
            Effect::Claim(_) | Effect::Prepare | Effect::Launch(_) => {
                self.link.is_outdated = true;
                self.fail_start(error);
            }
            // Another job has the name or an address.
            Effect::Write(Write::Reclaim, _) => {
                self.start.error = Some(error);
                self.disown();
            }
            Effect::Read | Effect::Write(..) | Effect::DeleteVolumes => self.lose_store(error),
        }
    }

    fn fail_save(&mut self, error: D::Error) {
        self.saved = None;
        self.save_retry.postpone(self.now_ms, RETRY_MAX_MS);
        let is_undone = self.former.take().map(|former| self.definition = former).is_some();
        // If the store got this generation, a crash could make the node use it again for another definition.
        self.state.version.generation -= u64::from(is_undone);
        let is_marking = self.admitted.iter().any(|admitted| matches!(admitted.goal, Goal::Marked));
        self.reply_if(|machine, admitted| match admitted.goal {
            // A failing disk must not keep jobs on their node.
            Goal::Marked if machine.operation == Some(Operation::Migration) => Some(Ok(())),
            Goal::Noted if machine.state.transit.is_some() => Some(Ok(())),
            Goal::Saved | Goal::Marked => Some(Err(Refusal::Failed(error.clone()))),
            Goal::Recorded if is_undone => Some(Err(Refusal::Failed(error.clone()))),
            _ => None,
        });
        if is_marking && self.operation == Some(Operation::Relocation) {
            (self.operation, self.state.transit) = (None, None);
        }
        if self.state.is_due && self.is_running() && self.signalled.is_none() {
            self.state.stop_signal = None;
        }
        if self.state.is_due || matches!(self.run, Run::Ready(_)) {
            self.fail_start(error);
        }
    }

    fn retry_store(&mut self) {
        self.link.is_outdated = true;
        self.link.retry.postpone(self.now_ms, RETRY_MAX_MS);
    }

    fn lose_store(&mut self, error: D::Error) {
        self.link.is_down = true;
        self.retry_store();
        if self.is_idle() && self.admitted.iter().any(|admitted| matches!(admitted.goal, Goal::Started)) {
            self.fail_start(error.clone());
        } else if self.is_idle() && self.needs_claim() {
            self.start.error = Some(error.clone());
        }
        self.reply_without_store(&error);
    }

    /// Completes the start in progress, if any.
    fn confirm_launch(&mut self) {
        if matches!(self.run, Run::Starting(_)) {
            self.start = Start::new(None, D::Options::default());
            self.reply_if(|_, admitted| matches!(admitted.goal, Goal::Started).then_some(Ok(())));
        }
    }

    fn fail_start(&mut self, error: D::Error) {
        if let Run::Ready(last) | Run::Starting(last) = &self.run {
            self.run = Run::clone(last);
        }
        self.hold_down(self.start.fallback.unwrap_or(Intent::Run));
        for admitted in self.admitted.iter_mut().filter(|admitted| matches!(admitted.goal, Goal::Started)) {
            admitted.goal = Goal::RolledBack(error.clone());
        }
        (self.start.error, self.start.options) = (Some(error), D::Options::default());
        self.start.retry.postpone(self.now_ms, START_RETRY_MAX_MS);
    }

    fn end(&mut self, end: End<D::Exit>) {
        self.needs_fence = matches!(self.run, Run::Unknown);
        self.may_be_elsewhere = (self.needs_fence || self.definition.fails_over()) && self.intent() < Intent::Stop;
        self.link.is_outdated |= self.state.transit.is_some();
        (self.link.retry, self.save_retry) = Default::default();
        (self.state.stop_signal, self.signalled) = (None, None);
        self.run = Run::Ended { at_ms: self.now_ms.saturating_sub(end.age_ms), end, is_settled: false };
    }

    fn disown(&mut self) {
        self.is_disowned = true;
        self.hold_down(Intent::Exit);
    }
}
