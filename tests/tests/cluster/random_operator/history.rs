//! The states that a job may be in after concurrent commands, some of which have failed.

use std::mem::discriminant;
use std::time::Instant;

/// The value of one property of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fact {
    State(State),
    /// The version of its command line.
    Version(u64),
    /// The limit of its restarts.
    Limit(u64),
    Engine(api::TcpEngine),
    /// The value of its label `turn`, or 0.
    Label(u64),
    /// Whether a network policy closes its other ports.
    HasPolicy(bool),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    Running,
    Down,
    InFile,
    Removed,
}

#[derive(Debug, Default)]
pub struct History {
    /// The facts that may hold, each with the time after which a command overrides it.
    possible: Vec<(Fact, Option<Instant>)>,
    /// The facts that commands have overridden in this round.
    overridden: Vec<Fact>,
}

impl History {
    /// Records a command that has just succeeded. It overrides those that had ended when it began.
    pub fn confirm(&mut self, fact: Fact, began: Instant) {
        let is_alike = |other: &Fact| discriminant(other) == discriminant(&fact);
        let overridden =
            self.possible.extract_if(.., |(other, ended)| is_alike(other) && ended.is_some_and(|it| it < began));
        self.overridden.extend(overridden.map(|(other, _)| other));
        self.possible.push((fact, Some(Instant::now())));
    }

    /// Records a fact that may come about at any time in this round.
    pub fn allow(&mut self, fact: Fact) {
        self.possible.push((fact, None));
    }

    /// A failover knows only the store, so it undoes the commands that a node has acknowledged without that.
    pub fn allow_overridden(&mut self) {
        self.possible.extend(self.overridden.drain(..).map(|fact| (fact, None)));
    }

    pub fn allows(&self, fact: Fact) -> bool {
        self.possible.iter().any(|(other, _)| *other == fact)
    }

    /// Checks the facts at the end of a round, and begins the next with them.
    pub fn conclude(&mut self, facts: &[Fact]) -> Result<(), String> {
        let possible = Vec::from_iter(self.possible.iter().map(|(fact, _)| *fact));
        if let Some(fact) = facts.iter().find(|fact| !possible.contains(fact)) {
            return Err(format!("{fact:?} is not among {possible:?}"));
        }
        self.possible.retain(|(other, _)| facts.iter().all(|fact| discriminant(fact) != discriminant(other)));
        self.possible.extend(facts.iter().map(|fact| (*fact, Some(Instant::now()))));
        self.overridden.retain(|other| facts.iter().all(|fact| discriminant(fact) != discriminant(other)));
        Ok(())
    }
}
