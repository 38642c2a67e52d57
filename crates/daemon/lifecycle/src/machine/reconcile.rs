//! Chooses the next effect from the differences between the intent, the processes, the disk and the store.

use super::requests::Goal;
use super::{Directory, Machine, RETRY_MAX_MS, Retry, Run};
use crate::messages::{Definition, Effect, Operation, Refusal, Signal, Write};
use crate::role::Role;
use crate::state::{Intent, Version};
use crate::store_view::{Custody, Ownership, StoreView};

impl<D: Definition> Machine<D> {
    /// The next effect; `None` while one is in progress, or if there is nothing to do.
    pub fn poll_effect(&mut self, now_ms: u64) -> Option<Effect> {
        self.now_ms = now_ms;
        if self.in_flight.is_some() {
            return None;
        }
        loop {
            self.follow_store();
            self.follow_run();
            self.reply_to_admitted();
            if !self.take_request() {
                break;
            }
        }
        let effect = self.next_effect()?;
        match (effect, &self.run) {
            (Effect::Read, _) => (self.link.is_outdated, self.link.read_ms) = (false, now_ms),
            (Effect::Launch(_), Run::Ready(last)) => self.run = Run::Starting(last.clone()),
            _ => {}
        }
        self.in_flight = Some((effect, self.state));
        Some(effect)
    }

    /// When [`Machine::poll_effect`] must be called, if there is no input until then.
    pub fn poll_timeout(&self) -> Option<u64> {
        let retries = [&self.save_retry, &self.signal_retry, &self.link.retry].map(|retry| retry.at_ms);
        let kill_ms = self.state.stop_signal.map(|_| self.state.exit_by_ms);
        let deadlines = [self.launch_at_ms(), self.remove_at_ms(), kill_ms, self.queue.front().map(|it| it.until_ms)];
        let times = retries.into_iter().chain(deadlines.into_iter().flatten());
        times.filter(|at_ms| *at_ms > self.now_ms && self.in_flight.is_none()).min()
    }

    fn remove_at_ms(&self) -> Option<u64> {
        let Run::Ended { at_ms, .. } = self.run else { return None };
        Some(at_ms.saturating_add(self.definition.remove_after_ms()?))
    }

    /// Draws the conclusions from the job's processes.
    fn follow_run(&mut self) {
        if self.is_running() {
            if self.operation != Some(Operation::Migration) {
                self.state.transit = None;
            }
            if self.intent() >= Intent::Stop && self.state.stop_signal.is_none() {
                self.terminate(self.definition.termination());
            }
        } else if self.is_idle() && !self.needs_claim() {
            let is_expired = self.remove_at_ms().is_some_and(|at_ms| at_ms <= self.now_ms);
            let is_free = self.state.transit.is_none() && self.operation.is_none() && !self.is_delivering();
            self.hold_down(if is_expired && is_free || self.is_new() { Intent::Remove } else { Intent::Exit });
            // The first request has failed before it changed anything.
            if matches!(self.run, Run::Never) && !self.is_new() && self.queue.is_empty() {
                self.directory = Directory::Closed;
            }
        }
    }

    /// Draws the conclusions from the job's records.
    fn follow_store(&mut self) {
        let Some(stored) = self.current().filter(|_| !self.state.is_retired) else { return };
        let is_listed = stored.manifest.is_some_and(|manifest| manifest.is_own && manifest.custody != Custody::Removed);
        if self.intent() == Intent::Remove
            && !is_listed
            && !matches!(self.directory, Directory::Present | Directory::Emptied)
        {
            self.directory = Directory::Closed;
        }
        if self.directory >= Directory::Deleted {
            return;
        }
        match self.role(&stored) {
            Some(Role::Holder) => self.learn(&stored),
            Some(Role::Superseded) => self.run = Run::Left,
            Some(Role::Retired) => {
                (self.state.is_retired, self.state.transit) = (true, None);
                self.hold_down(Intent::Exit);
            }
            Some(role @ (Role::Candidate | Role::Undecided)) => {
                if role == Role::Candidate && self.state.transit.is_none() {
                    self.learn(&stored);
                }
                self.reply_if(|machine, admitted| {
                    let waits = matches!(admitted.goal, Goal::Recorded | Goal::Removed | Goal::RolledBack(_));
                    (waits || matches!(admitted.goal, Goal::Stopped) && machine.is_idle())
                        .then_some(Err(Refusal::Undecided))
                });
            }
            None => {}
        }
        if self.is_recorded() && self.role(&stored) != Some(Role::Candidate) {
            self.state.restore = stored.restore;
        }
    }

    /// Takes over the changes that reached the store but not the disk.
    fn learn(&mut self, stored: &StoreView) {
        let manifest =
            stored.manifest.filter(|manifest| manifest.is_own && manifest.version.epoch >= self.state.since_epoch);
        let is_lost = manifest.is_some_and(|manifest| manifest.custody == Custody::Lost);
        if let Some(theirs) = manifest.map(|manifest| manifest.version) {
            let ours = self.state.version;
            if (theirs.starts, theirs.intent) > (ours.starts, ours.intent) {
                // A start that isn't on the disk has failed, unless the state was unreadable.
                let intent = if theirs.intent == Intent::Run && ours.starts > 0 { ours.intent } else { theirs.intent };
                self.state.version = Version { starts: theirs.starts, intent, ..ours };
            }
            self.state.version.generation = ours.generation.max(theirs.generation);
            // An operator has stopped the job while this node counted as lost.
            // A restored store doesn't say that, but the start that the stop overrides was never carried out.
            let is_overridden = stored.restore != self.state.restore
                && (theirs.epoch, theirs.intent) == (ours.epoch, Intent::Stop)
                && self.state.is_due
                && self.needs_fence;
            if (is_lost || is_overridden) && self.start.fallback.is_none() {
                self.state.version.raise(theirs.intent);
            }
            self.state.is_due &= self.intent() == Intent::Run;
        }
        if !self.is_idle() {
            return;
        }
        let claimed = if let Some(Ownership::Own(epoch)) = stored.ownership { epoch } else { 0 };
        let epoch = &mut self.state.version.epoch;
        *epoch = claimed.max(*epoch).max(manifest.map_or(0, |manifest| manifest.version.epoch));
        let is_in_doubt = match stored.restore == self.state.restore {
            // The claim was released, so the job was stopped or has been replaced.
            true => stored.ownership.is_none() && !is_lost && !self.state.is_due,
            // The job may have been stopped or removed on the other node.
            false => self.state.transit.is_some(),
        };
        if is_in_doubt {
            self.hold_down(Intent::Exit);
        }
    }

    fn next_effect(&mut self) -> Option<Effect> {
        let is_disk_due = self.save_retry.at_ms <= self.now_ms;
        let is_discarded =
            matches!(self.run, Run::Left) || self.state.is_retired && self.intent() == Intent::Remove && self.is_idle();
        match self.directory {
            Directory::Closed => return None,
            directory if is_discarded || directory == Directory::Emptied => {
                return is_disk_due.then_some(Effect::DeleteDirectory);
            }
            _ if matches!(self.run, Run::Unknown) => return None,
            Directory::Present if !self.is_saved() && is_disk_due => return Some(Effect::Save),
            _ => {}
        }
        if matches!(self.run, Run::Ready(_)) {
            return Some(Effect::Launch(self.cause()));
        }
        self.next_signal().or_else(|| self.restart_without_store()).or_else(|| self.next_store_effect())
    }

    fn next_signal(&self) -> Option<Effect> {
        if !self.is_running() || self.signal_retry.at_ms > self.now_ms {
            return None;
        }
        if self.state.is_retired && !self.is_disowned {
            return Some(Effect::CutOff);
        }
        match (self.state.stop_signal?, self.signalled) {
            (signal, None) => Some(Effect::Signal(Signal::Stop(signal))),
            (_, Some(Signal::Stop(_))) if self.state.exit_by_ms <= self.now_ms => Some(Effect::Signal(Signal::Kill)),
            _ => None,
        }
    }

    /// Since when the job is due to be launched, if nothing on this node prevents that.
    fn launchable_since_ms(&self) -> Option<u64> {
        let is_free = matches!(self.run, Run::Never | Run::Ended { is_settled: true, .. })
            && self.state.transit.is_none()
            && self.operation.is_none();
        self.launch_at_ms().filter(|at_ms| is_free && *at_ms <= self.now_ms)
    }

    /// A restart without the store is as safe as the last run's survival would have been, provided that this machine
    /// has seen the claim. After a reboot it hasn't, and the node may have been declared lost meanwhile.
    fn restart_without_store(&self) -> Option<Effect> {
        let is_safe =
            self.stored.is_some_and(|stored| self.has_claim(&stored)) && !self.state.is_due && !self.needs_fence;
        (self.link.is_down && is_safe && self.launchable_since_ms().is_some()).then_some(Effect::Prepare)
    }

    fn next_store_effect(&mut self) -> Option<Effect> {
        let has_role = (self.is_idle() || self.is_running()) && !self.is_offered();
        if !has_role || self.state.is_retired || self.link.retry.at_ms > self.now_ms {
            return None;
        }
        let Some(stored) = self.current() else { return Some(Effect::Read) };
        let version = self.state.version;
        if self.directory == Directory::Deleted {
            if stored.ownership.is_some() {
                return Some(Effect::Write(Write::Release, version));
            }
            // Without a tombstone, a directory on a former node could bring the job back; after a restore, also one on
            // a node that never got the job. So could a delayed write that expects no manifest.
            let may_return = self.state.since_epoch > 0 || stored.restore > 0 || self.link.has_unconfirmed_write;
            return Some(Effect::Write(if may_return { Write::Bury } else { Write::Erase }, version));
        }
        match self.role(&stored)? {
            Role::Holder => self.next_as_holder(&stored),
            Role::Candidate if stored.ownership.is_some() && self.state.transit.is_none() && !self.needs_claim() => {
                Some(Effect::Write(Write::Release, version))
            }
            Role::Candidate if !self.is_published(&stored) => Some(Effect::Write(Write::Publish, version)),
            _ => {
                self.link.is_outdated = true;
                self.link.retry.postpone(self.now_ms, RETRY_MAX_MS);
                None
            }
        }
    }

    fn next_as_holder(&mut self, stored: &StoreView) -> Option<Effect> {
        let version = self.state.version;
        let next = Version { epoch: version.epoch.saturating_add(1), ..version };
        let is_lost = stored.manifest.is_some_and(|manifest| manifest.custody == Custody::Lost);
        // A restart that the node's loss has interrupted gets its claim back, so that it outlasts a failed attempt.
        let is_starting = self.is_idle() && self.state.is_due && !(is_lost && self.start.fallback.is_none());
        let has_claim = self.has_claim(stored);
        if stored.ownership.is_some() && (!self.keeps_claim(stored) || is_starting && !has_claim) {
            return Some(Effect::Write(Write::Release, version));
        }
        if self.is_idle() && self.state.transit.is_some() {
            let write = if self.needs_claim() && !has_claim { Write::Reclaim } else { Write::Fence };
            return Some(Effect::Write(write, next));
        }
        if self.needs_claim() && !has_claim && !is_starting {
            return Some(Effect::Write(Write::Reclaim, version));
        }
        match self.launchable_since_ms() {
            // Volumes are fetched before the transaction, so the records must be recent.
            Some(since_ms) if self.link.read_ms < since_ms => Some(Effect::Read),
            Some(_) => Some(Effect::Claim(if has_claim && !self.needs_fence { version } else { next })),
            // A target that took the claim afterwards would bring back the former version.
            None if !self.is_published(stored) && has_claim && self.needs_fence => {
                Some(Effect::Write(Write::Fence, next))
            }
            None if !self.is_published(stored) => Some(Effect::Write(Write::Publish, version)),
            None if self.intent() == Intent::Remove && self.is_idle() => Some(Effect::DeleteVolumes),
            None => {
                self.link.retry = Retry::default();
                None
            }
        }
    }
}
