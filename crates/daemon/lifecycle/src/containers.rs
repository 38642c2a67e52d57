//! The containers of one run of a job: when each starts, stops and restarts, and when the run is over.
//!
//! The job's shim drives this machine, and a migration carries it to the next shim. Times are those of a clock that
//! migrates too.
//!
//! # Invariants
//!
//! * A container has at most one run at a time.
//! * A container that was told to exit is not restarted until it is told to start.
//! * The first container leads. When it exits permanently and wasn't stopped singly, the others are stopped, and nothing
//!   starts any more. So they see its last output, and the job's own restart policy applies to all of them. Once
//!   it is removed, none leads.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::state::{Termination, next_delay_ms};

/// A container of a job.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Member {
    /// The one with which the job was created.
    First,
    /// The added one with this name.
    Added(String),
}

impl Member {
    /// The added container with this name, or the first one.
    pub fn new(name: Option<&str>) -> Member {
        name.map_or(Member::First, |name| Member::Added(name.to_owned()))
    }

    /// The inverse of [`Member::new`].
    pub fn name(&self) -> Option<&str> {
        if let Member::Added(name) = self { Some(name) } else { None }
    }
}

/// The phase of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// It waits for its start.
    Due {
        /// When it starts.
        at_ms: u64,
    },
    /// It has processes.
    Running {
        /// When it started.
        since_ms: u64,
    },
    /// It has processes, and was told to exit.
    Stopping {
        /// When it is killed: never if it may take any time, and `u64::MAX` once that has happened.
        kill_at_ms: Option<u64>,
    },
    /// It has exited, and isn't restarted.
    Exited,
}

/// The state of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Container<E> {
    pub phase: Phase,
    /// How its latest finished run ended.
    pub exit: Option<E>,
    /// How often its policy has restarted it since it was told to start.
    pub restarts: u32,
    /// The delay before the last restart.
    delay_ms: u64,
}

impl<E> Container<E> {
    /// Whether it has processes.
    pub fn runs(&self) -> bool {
        matches!(self.phase, Phase::Running { .. } | Phase::Stopping { .. })
    }
}

/// What the shim has to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Start the container. If that fails, report an exit.
    Start(Member),
    /// Send a signal to its main process.
    Signal(Member, i32),
    /// Kill it.
    Kill(Member),
}

/// How the run goes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Outlook {
    Continues,
    /// The job was told to exit, so the next exit of its first container ends it.
    EndsWithFirst,
    Ending,
}

/// The containers of a job. `E` describes an exit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group<E> {
    /// In the order of their members.
    all: Vec<(Member, Container<E>)>,
    outlook: Outlook,
}

impl<E> Group<E> {
    /// A job whose first container runs.
    pub fn new(now_ms: u64) -> Group<E> {
        let first = Container { phase: Phase::Running { since_ms: now_ms }, exit: None, restarts: 0, delay_ms: 0 };
        Group { all: vec![(Member::First, first)], outlook: Outlook::Continues }
    }

    /// A job whose first container has been removed. The others are due.
    pub fn without_first(names: impl IntoIterator<Item = String>, now_ms: u64) -> Group<E> {
        let due = || Container { phase: Phase::Due { at_ms: now_ms }, exit: None, restarts: 0, delay_ms: 0 };
        let all = BTreeMap::from_iter(names.into_iter().map(|name| (Member::Added(name), due())));
        Group { all: Vec::from_iter(all), outlook: Outlook::Continues }
    }

    /// The containers that have been told to start.
    pub fn iter(&self) -> impl Iterator<Item = (&Member, &Container<E>)> {
        self.all.iter().map(|(member, container)| (member, container))
    }

    /// One of them.
    pub fn get(&self, member: &Member) -> Option<&Container<E>> {
        self.iter().find(|(own, _)| *own == member).map(|(_, container)| container)
    }

    /// Whether a container other than this one runs or is due.
    pub fn has_other_than(&self, member: &Member) -> bool {
        self.iter().any(|(other, container)| other != member && container.phase != Phase::Exited)
    }

    /// Whether no container runs or is due.
    pub fn is_over(&self) -> bool {
        self.iter().all(|(_, container)| container.phase == Phase::Exited)
    }

    /// Makes a container due now, unless it runs. Returns `false` if the job is ending.
    pub fn handle_start(&mut self, member: &Member, now_ms: u64) -> bool {
        if self.outlook == Outlook::Ending || self.is_over() {
            return false;
        }
        let mut all: BTreeMap<_, _> = std::mem::take(&mut self.all).into_iter().collect();
        let new = Container { phase: Phase::Exited, exit: None, restarts: 0, delay_ms: 0 };
        let container = all.entry(member.clone()).or_insert(new);
        if !container.runs() {
            (container.phase, container.restarts, container.delay_ms) = (Phase::Due { at_ms: now_ms }, 0, 0);
        }
        self.all = Vec::from_iter(all);
        true
    }

    /// Notes that a container is told to exit, and is to be killed at `kill_at_ms`. The caller sends the signal.
    /// Returns whether it ran or was due.
    pub fn handle_stop(&mut self, member: &Member, kill_at_ms: Option<u64>) -> bool {
        let Some(container) = self.get_mut(member).filter(|it| it.phase != Phase::Exited) else { return false };
        container.phase = match container.phase {
            Phase::Due { .. } | Phase::Exited => Phase::Exited,
            Phase::Running { .. } => Phase::Stopping { kill_at_ms },
            Phase::Stopping { kill_at_ms: earlier } => {
                Phase::Stopping { kill_at_ms: earlier.into_iter().chain(kill_at_ms).min() }
            }
        };
        true
    }

    /// Notes that the whole job is told to exit. The caller sends the signal to its first container.
    pub fn handle_end(&mut self) {
        let first_runs = self.get(&Member::First).is_some_and(Container::runs);
        self.outlook = self.outlook.max(if first_runs { Outlook::EndsWithFirst } else { Outlook::Ending });
    }

    /// Notes the exit of a container, if it runs. `is_restarted` is its policy, given its restarts so far.
    pub fn handle_exit(&mut self, member: &Member, exit: E, is_restarted: impl FnOnce(u32) -> bool, now_ms: u64) {
        let (outlook, has_others) = (self.outlook, self.has_other_than(member));
        let Some(container) = self.get_mut(member).filter(|container| container.runs()) else { return };
        let may_restart = match member {
            Member::First => outlook == Outlook::Continues && has_others,
            Member::Added(_) => outlook != Outlook::Ending,
        };
        container.exit = Some(exit);
        let was_stopped = match std::mem::replace(&mut container.phase, Phase::Exited) {
            Phase::Running { since_ms } if may_restart && is_restarted(container.restarts) => {
                container.delay_ms = next_delay_ms(container.delay_ms, now_ms.saturating_sub(since_ms));
                container.restarts = container.restarts.saturating_add(1);
                container.phase = Phase::Due { at_ms: now_ms.saturating_add(container.delay_ms) };
                return;
            }
            phase => matches!(phase, Phase::Stopping { .. }),
        };
        if *member == Member::First && !(was_stopped && outlook == Outlook::Continues) {
            self.outlook = Outlook::Ending;
        }
    }

    /// Forgets a container. Returns `false` if it runs.
    pub fn remove(&mut self, member: &Member) -> bool {
        self.all.retain(|(own, container)| own != member || container.runs());
        self.get(member).is_none()
    }

    /// The next action that is due. `termination` says how a container is stopped at the end of the job.
    pub fn poll_action(&mut self, now_ms: u64, termination: impl Fn(&Member) -> Termination) -> Option<Action> {
        let is_ending = self.outlook == Outlook::Ending;
        self.all.iter_mut().find_map(|(member, container)| {
            let (phase, action) = match container.phase {
                Phase::Due { .. } if is_ending => (Phase::Exited, None),
                Phase::Due { at_ms } if at_ms <= now_ms => {
                    (Phase::Running { since_ms: now_ms }, Some(Action::Start(member.clone())))
                }
                Phase::Running { .. } if is_ending => {
                    let Termination { signal, timeout_ms } = termination(member);
                    let kill_at_ms = Some(now_ms.saturating_add(timeout_ms));
                    (Phase::Stopping { kill_at_ms }, Some(Action::Signal(member.clone(), signal)))
                }
                // One that has ignored a signal without a timeout must not outlast the job.
                Phase::Stopping { kill_at_ms: None } if is_ending => {
                    (Phase::Stopping { kill_at_ms: Some(now_ms.saturating_add(termination(member).timeout_ms)) }, None)
                }
                Phase::Stopping { kill_at_ms: Some(at_ms) } if at_ms <= now_ms => {
                    (Phase::Stopping { kill_at_ms: Some(u64::MAX) }, Some(Action::Kill(member.clone())))
                }
                phase => (phase, None),
            };
            container.phase = phase;
            action
        })
    }

    /// When [`Group::poll_action`] has the next action, after it has returned `None`.
    pub fn poll_timeout(&self) -> Option<u64> {
        let due = |(_, container): (_, &Container<E>)| match container.phase {
            Phase::Due { at_ms } | Phase::Stopping { kill_at_ms: Some(at_ms) } => Some(at_ms),
            _ => None,
        };
        self.iter().filter_map(due).min().filter(|at_ms| *at_ms != u64::MAX)
    }

    fn get_mut(&mut self, member: &Member) -> Option<&mut Container<E>> {
        self.all.iter_mut().find(|(own, _)| own == member).map(|(_, container)| container)
    }
}
