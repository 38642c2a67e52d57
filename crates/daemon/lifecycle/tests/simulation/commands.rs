//! The operators' commands. Each goes to the node that the store names, or to any that has the job.

use lifecycle::{Durability, Event, Intent, Machine, Operation, Refusal, Request, Transit};

use super::job::{Definition, Edit, Error, NodeId, Policy, Shim, TERMINATION};
use super::store::{JOBS_MAX, NODES, Status};
use super::world::{Place, World};

const POLICIES: [Policy; 4] = [Policy::No, Policy::OnFailure, Policy::UnlessStopped, Policy::UnlessStopped];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verb {
    Start,
    Restart,
    Stop,
    Kill,
    Unreserve,
    Update,
    Upgrade,
    Remove,
    Migrate,
    Relocate,
    /// Not a command: the job's node gives up restarting it.
    HandOver,
    /// A stop that doesn't reach the job's node.
    StopElsewhere,
    /// The second request of an update or an upgrade.
    Redefine(Edit, Durability),
    /// The second request of a kill whose signal could not be sent.
    Resume,
}

#[derive(Debug, Clone, Copy)]
pub struct Command {
    pub verb: Verb,
    /// The job's count of commands, unless another one was in progress that contradicts this one.
    pub turn: Option<u32>,
    pub former_intent: Intent,
}

impl World {
    pub fn choose_commands(&mut self) -> Vec<Verb> {
        use Verb::*;
        let all = [Restart, Stop, Stop, Kill, Unreserve, Update, Upgrade, Remove, Migrate, Migrate, Relocate, Relocate];
        let with_copies = [Migrate, HandOver, HandOver, StopElsewhere].map(|verb| self.volume.as_ref().map(|_| verb));
        all.into_iter().chain(with_copies.into_iter().flatten()).filter(|_| self.chance(60)).chain([Start]).collect()
    }

    /// Issues a command, or runs another job while there are fewer than `jobs`.
    pub fn issue_one_of(&mut self, verbs: &[Verb], jobs: usize) {
        let exists = |job: &usize| self.slots[*job].iter().any(|it| it.directory.is_some() || it.driver.is_some());
        let (existing, node) = (Vec::from_iter(self.jobs().filter(exists)), self.rng.usize(..NODES));
        if existing.is_empty() || existing.len() < jobs && self.chance(30) {
            let (name, policy, volume) = (self.rng.u8(..2), self.pick(&POLICIES), self.slots.len());
            let is_temporary = policy == Policy::No && self.chance(40);
            let lender = self.rng.choice(existing).filter(|_| self.chance(50));
            let borrows = lender.map(|job| self.promises[job].definition.volume);
            let fails_over = policy != Policy::No && self.chance(50);
            let definition =
                Definition { name, policy, is_temporary, fails_over, volume, borrows, replaces: None, edits: 0 };
            return self.create(node, definition);
        }
        let (job, verb) = (self.pick(&existing), self.pick(verbs));
        match self.store.jobs[job].owner() {
            _ if verb == Verb::StopElsewhere => self.stop_elsewhere((job, node)),
            _ if self[(job, node)].driver.is_some() => self.issue((job, node), verb),
            _ if self.store.jobs[job].is_lost() => self.issue_for_lost((job, node), verb),
            Some(owner) => self.issue((job, owner.node), verb),
            None => {}
        }
    }

    pub fn create(&mut self, node: NodeId, definition: Definition) {
        let place = (self.slots.len(), node);
        if place.0 < JOBS_MAX && !self.nodes[node].is_daemon_down {
            trace!(self, "{place:?} is new: {definition:?}");
            self.slots.push(Default::default());
            self.note_creation(definition);
            self.spawn_driver(place, Machine::create(definition));
            self.issue(place, Verb::Start);
        }
    }

    pub fn issue(&mut self, place: Place, verb: Verb) {
        let Some(machine) = self[place].driver.as_ref().map(|driver| &driver.machine) else { return };
        let runs = self[place].shim.is_some_and(Shim::runs);
        let request = match verb {
            // The daemon finds a job by its run.
            _ if machine.state().version.epoch == 0 && machine.is_awaited() && verb != Verb::Remove => return,
            Verb::Kill if !runs && machine.restart_at_ms().is_none() => return,
            Verb::Upgrade | Verb::Migrate if !runs => return,
            Verb::HandOver if machine.definition().fails_over && self.is_waiting(place) => {
                Request::Begin(Operation::Handover)
            }
            Verb::HandOver | Verb::StopElsewhere => return,
            Verb::Start => Request::Start(()),
            Verb::Restart => Request::Restart(TERMINATION),
            Verb::Stop => Request::Stop(TERMINATION),
            Verb::Kill => Request::ExpectExit,
            Verb::Resume => Request::Resume,
            Verb::Unreserve => Request::Unreserve,
            Verb::Update | Verb::Upgrade => Request::Begin(Operation::Update),
            Verb::Redefine(edit, durability) => Request::Redefine(edit, durability),
            Verb::Remove => Request::Remove,
            Verb::Migrate => Request::Begin(Operation::Migration),
            Verb::Relocate => Request::Begin(Operation::Relocation),
        };
        let former_intent = machine.state().version.intent;
        let turn = self.note_command(place.0, verb);
        self.request(place, request, Command { verb, turn, former_intent });
    }

    fn issue_for_lost(&mut self, place @ (job, _): Place, verb: Verb) {
        trace!(self, "lost job {job}: {verb:?}");
        let turn = self.note_command(job, verb);
        let written = match verb {
            Verb::Start => return self.replace(place),
            Verb::Stop | Verb::Remove => {
                let mut records = self.store.jobs[job].marked(Status::Idle, self.now_ms);
                records.manifest.iter_mut().for_each(|manifest| manifest.version.raise(Intent::Stop));
                self.rewrite(place, records).map(|()| self.keep_receipt(place))
            }
            _ => return,
        };
        let has_receipt = written.is_ok() && !self.nodes[place.1].is_disk_full;
        if has_receipt && (verb == Verb::Stop || self.bury(place).is_ok()) {
            self.note_success(place, verb, turn);
        }
    }

    pub fn take_reply(&mut self, place: Place, command: Command, reply: Result<(), Refusal<Error>>) {
        trace!(self, "{place:?} replies to {:?}: {reply:?}", command.verb);
        if let Verb::Redefine(..) = command.verb {
            self.notify(place, Event::Finished);
        }
        match command.verb {
            _ if reply.is_err() => return,
            Verb::Update | Verb::Upgrade => {
                let is_update = command.verb == Verb::Update;
                let policy = (is_update && self.chance(30)).then(|| self.pick(&POLICIES));
                let edit = Edit { bit: self.promises[place.0].next_edit(), policy };
                self.issue(place, Verb::Redefine(edit, if is_update { Durability::Store } else { Durability::Disk }));
            }
            Verb::Start => {
                // After a failure, the driver's next write makes up for it.
                let _ = self.promises[place.0].definition.replaces.map(|former| self.supersede((former, place.1)));
            }
            Verb::HandOver => self.hand_over(place),
            Verb::Migrate => self.begin_transfer(place, Transit::Migration),
            Verb::Relocate => self.begin_transfer(place, Transit::Arriving),
            Verb::Kill if self[place].shim.is_some_and(Shim::runs) => {
                self[place].shim.iter_mut().for_each(|shim| shim.is_dying = true);
            }
            Verb::Kill if self[place].driver.as_ref().is_none_or(|it| it.machine.state().transit.is_some()) => {
                if command.former_intent == Intent::Run {
                    self.issue(place, Verb::Resume);
                }
                return;
            }
            _ => {}
        }
        self.note_success(place, command.verb, command.turn);
    }
}
