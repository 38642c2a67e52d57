//! A job's driver, its shim, and the watcher between them. Inputs and failures can come between the choice of an
//! effect, its execution and its outcome.

use std::collections::VecDeque;

use lifecycle::{Cause, Effect, Event, Failure, Machine, Outcome, Request, State, StoreView, Ticket};

use super::commands::Command;
use super::job::{Definition, Error, Exit, Phase};
use super::promises::Violation;
use super::store::Records;
use super::world::{Place, World};

/// How many effects may follow one another without an input, a reply or a pause.
const STREAK_MAX: usize = 30;

pub struct Driver {
    pub machine: Machine<Definition>,
    pub due_ms: Option<u64>,
    /// The state and the definition that this driver has written.
    pub saved: Option<(State, Definition)>,
    pub records: Records,
    pub stored: StoreView,
    pub waiting: Vec<(Ticket, Command)>,
    stage: Option<Stage>,
    events: VecDeque<Event<Definition>>,
    streak: usize,
}

enum Stage {
    Chosen(Effect, Snapshot),
    Performed(Result<Outcome<Definition>, Failure<Error>>),
}

/// The machine's data at the beginning of an effect.
#[derive(Clone, Copy)]
pub struct Snapshot {
    pub state: State,
    pub definition: Definition,
    pub exit: Option<Exit>,
    pub is_new: bool,
}

impl Driver {
    pub fn has_event(&self) -> bool {
        match self.events.front() {
            Some(Event::Settled) if self.machine.exit() == Some(&Exit::Lost) => self.machine.state().transit.is_none(),
            event => event.is_some(),
        }
    }
}

impl World {
    pub fn spawn_driver(&mut self, place: Place, machine: Machine<Definition>) {
        let (due_ms, saved, records, stored, waiting, stage, events, streak) = Default::default();
        self[place].driver =
            Some(Box::new(Driver { machine, due_ms, saved, records, stored, waiting, stage, events, streak }));
    }

    /// Starts a driver for a job's directory, if there is one.
    pub fn adopt(&mut self, place: Place) {
        let Some(directory) = self[place].directory else { return };
        self.spawn_driver(place, Machine::resume(directory.state, directory.definition));
        match self[place].shim.map(|shim| (shim.phase, shim.epoch)) {
            Some((Phase::Starting(..), _)) => {}
            Some((Phase::Running, epoch)) => self.emit(place, Event::Running(epoch)),
            Some(_) => self.emit(place, Event::Migrating),
            None => {
                self.emit(place, Event::Ended(directory.exit.unwrap_or(Exit::Lost).end()));
                self.emit(place, Event::Settled);
            }
        }
    }

    pub fn driver(&mut self, place: Place) -> &mut Driver {
        self[place].driver.as_mut().expect("the job has a driver")
    }

    pub fn request(&mut self, place: Place, request: Request<Definition>, command: Command) {
        trace!(self, "{place:?} is asked: {request:?}");
        let (now_ms, Some(driver)) = (self.now_ms, &mut self[place].driver) else { return };
        driver.waiting.push((driver.machine.handle_request(request, now_ms), command));
        driver.streak = 0;
        self.poll(place);
    }

    /// Hands an event to the job's driver at once.
    pub fn notify(&mut self, place: Place, event: Event<Definition>) {
        if self[place].driver.is_some() {
            trace!(self, "{place:?} sees {event:?}");
            let (now_ms, driver) = (self.now_ms, self.driver(place));
            driver.machine.handle_event(event, now_ms);
            driver.streak = 0;
            self.poll(place);
        }
    }

    /// Sends an event through the watcher.
    pub fn emit(&mut self, place: Place, event: Event<Definition>) {
        if let Some(driver) = &mut self[place].driver {
            driver.events.push_back(event);
        }
    }

    pub fn step_watcher(&mut self, place: Place) {
        let event = self.driver(place).events.pop_front().expect("an event is due");
        self.notify(place, event);
    }

    pub fn step_driver(&mut self, place: Place) {
        let (now_ms, driver) = (self.now_ms, self.driver(place));
        if let Some(Stage::Chosen(effect, snapshot)) = driver.stage {
            let outcome = self.perform(place, effect, snapshot);
            trace!(self, "{place:?} does {effect:?}: {:?}", outcome.as_ref().map(drop));
            if let Some(driver) = &mut self[place].driver {
                driver.stage = Some(Stage::Performed(outcome));
            }
            return;
        }
        match driver.stage.take() {
            Some(Stage::Performed(outcome)) => {
                driver.streak += 1;
                driver.machine.handle_outcome(outcome, now_ms);
            }
            _ => driver.streak = 0,
        }
        self.poll(place);
    }

    fn poll(&mut self, place: Place) {
        let (restore, machine) = (self.store.restore, &self.driver(place).machine);
        if machine.state().transit.is_some() && machine.state().restore != restore && machine.exit().is_some() {
            self.promises[place.0].excuse_for_transit();
        }
        let (now_ms, driver) = (self.now_ms, self.driver(place));
        let machine = &mut driver.machine;
        if driver.stage.is_some() {
            return;
        }
        driver.stage = machine.poll_effect(now_ms).map(|effect| {
            let (state, definition, exit) = (*machine.state(), *machine.definition(), machine.exit().copied());
            Stage::Chosen(effect, Snapshot { state, definition, exit, is_new: machine.is_new() })
        });
        driver.due_ms = if driver.stage.is_some() { Some(0) } else { machine.poll_timeout() };
        let mut replies = Vec::new();
        while let Some((ticket, reply)) = machine.poll_reply() {
            let index = driver.waiting.iter().position(|it| it.0 == ticket).expect("a request has one reply");
            driver.streak = 0;
            replies.push((driver.waiting.remove(index).1, reply));
        }
        let (is_closed, is_awaited) = (machine.is_closed(), !driver.waiting.is_empty());
        if driver.streak > STREAK_MAX {
            self.violate(Violation::BusyLoop, place.0);
        }
        if is_closed {
            let Driver { machine, stored, .. } = self.driver(place);
            if machine.is_new() || stored.restore > machine.state().restore {
                self.request_sweep(place.1);
            }
            self[place].driver = None;
            self.require(!is_awaited, Violation::NoReply, place.0);
        }
        replies.into_iter().for_each(|(command, reply)| self.take_reply(place, command, reply));
    }

    pub fn step_shim(&mut self, place: Place) {
        let shim = self[place].shim.expect("the job has a shim");
        match shim.phase {
            Phase::Starting(cause, last) if self.flakes() => {
                let exit = last.filter(|_| cause == Cause::Start).unwrap_or(Exit::Failure);
                self[place].shim = None;
                self.emit(place, Event::NotExecuted(exit.end(), "no such program"));
                if cause != Cause::Run || !self[place].driver.as_ref().is_some_and(|it| it.machine.is_new()) {
                    self.emit(place, Event::Settled);
                }
            }
            Phase::Starting(..) => self.let_run(place, shim.epoch),
            _ => {
                let exit = self.pick(&[Exit::Success, Exit::Failure]);
                self.end_run(place, exit);
            }
        }
    }

    pub fn let_run(&mut self, place: Place, epoch: u64) {
        let Some(shim) = &mut self[place].shim else { return };
        (shim.phase, shim.epoch) = (Phase::Running, epoch);
        self.emit(place, Event::Running(epoch));
        self.check_instances(place);
        self.check_volume(place.1);
    }

    pub fn end_run(&mut self, place: Place, exit: Exit) {
        trace!(self, "{place:?} exits: {exit:?}");
        self[place].shim = None;
        if let (false, Some(directory)) = (self.nodes[place.1].is_disk_full, &mut self[place].directory) {
            directory.exit = Some(exit);
        }
        self.emit(place, Event::Ended(exit.end()));
        self.emit(place, Event::Settled);
    }
}
