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
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    Running,
    Down,
    InFile,
    Removed,
}

/// The facts that may hold, each with the time after which a command overrides it.
#[derive(Debug, Default)]
pub struct History(Vec<(Fact, Option<Instant>)>);

impl History {
    /// Records a command that has just succeeded. It overrides those that had ended when it began.
    pub fn confirm(&mut self, fact: Fact, began: Instant) {
        let is_alike = |other: &Fact| discriminant(other) == discriminant(&fact);
        self.0.retain(|(other, ended)| !is_alike(other) || ended.is_none_or(|ended| ended >= began));
        self.0.push((fact, Some(Instant::now())));
    }

    /// Records a fact that may come about at any time in this round.
    pub fn allow(&mut self, fact: Fact) {
        self.0.push((fact, None));
    }

    pub fn allows(&self, fact: Fact) -> bool {
        self.0.iter().any(|(other, _)| *other == fact)
    }

    /// Checks the facts at the end of a round, and begins the next with them.
    pub fn conclude(&mut self, facts: &[Fact]) -> Result<(), String> {
        let possible = Vec::from_iter(self.0.iter().map(|(fact, _)| *fact));
        if let Some(fact) = facts.iter().find(|fact| !possible.contains(fact)) {
            return Err(format!("{fact:?} is not among {possible:?}"));
        }
        self.0.retain(|(other, _)| facts.iter().all(|fact| discriminant(fact) != discriminant(other)));
        self.0.extend(facts.iter().map(|fact| (*fact, Some(Instant::now()))));
        Ok(())
    }
}
