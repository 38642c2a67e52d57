//! The state machine of the target, the node that receives the job.

use crate::common::{Ownership, Timer};
use crate::message::{Claim, Committed, Hello, Message, Reason, Round};

pub use crate::common::Extension;

/// The target's phases, in the order in which a migration goes through them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Phase {
    /// Not started.
    Idle,
    /// Waiting for the source's `Hello`.
    Greeting,
    /// Waiting for the offer.
    Greeted,
    /// The driver is checking the offer.
    Judging,
    /// Memory arrives while the job runs at the source.
    Receiving,
    /// The job is frozen at the source; the residual arrives.
    Residual,
    /// The image is complete; the driver is restoring the job.
    Preparing,
    /// Ownership has been requested; waiting for the cluster store's response.
    Committing,
    /// The migration has succeeded or failed.
    Done,
}

/// An input to [`Target`].
#[derive(Debug)]
pub enum Event<'a> {
    /// The connection to the source is established.
    Start,
    /// A message arrived from the source.
    Message(&'a Message<'a>),
    /// The connection was lost, for the given reason.
    Disconnected(String),
    /// The armed timer expired.
    Timeout(Timer),
    /// The result of [`Action::Judge`]. An error says why the target can't run the job.
    Judged(Result<(), String>),
    /// [`Action::Prepare`] is done: the job can run as soon as the target owns it.
    Prepared,
    /// The result of [`Action::Transfer`].
    Transferred(Ownership),
    /// [`Action::Run`] is done.
    Running {
        /// When the job's first instruction ran, CLOCK_REALTIME in nanoseconds.
        at_ns: u64,
        /// The steps since the end of the residual, as names and durations in microseconds.
        steps: Vec<(String, u64)>,
    },
    /// [`Action::Run`] failed before the job's first instruction.
    Unstarted(String),
    /// A step failed on the target, or the migration was cancelled.
    Failed(String),
}

/// An output of [`Target`]. The driver must perform the actions in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Send this message to the source.
    Send(Message<'static>),
    /// Start this timer, replacing any other.
    Arm(Timer),
    /// Check the offer just received and set up the job's environment, then report [`Event::Judged`].
    Judge,
    /// Apply the layout, pages, section chunk or [`Extension`] just received. Packets that arrive after
    /// [`Action::Run`] cause no action: the driver delivers them directly.
    Apply,
    /// Restore the job but leave it paused, then report [`Event::Prepared`].
    Prepare,
    /// Request the swap `(epoch, source) -> (epoch + 1, target)` from the cluster store, then report
    /// [`Event::Transferred`]. While the request is in flight, the driver may do any part of [`Action::Run`] that has
    /// no effect outside the job, but no part of [`Action::Prepare`]: after the swap, the source can take the job back
    /// only if it can reach the target.
    Transfer,
    /// The target owns the job: resume it, then report [`Event::Running`].
    Run {
        /// The job's new epoch.
        epoch: u64,
    },
    /// Destroy everything that was created for the job.
    Discard,
    /// The migration is over.
    Finish(Outcome),
}

/// The result of a migration on the target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The job runs on the target.
    Running {
        /// The job's new epoch.
        epoch: u64,
    },
    /// The target refused the job, or couldn't start it.
    Refused {
        /// A message for the user.
        reason: String,
    },
    /// The migration was aborted; the job doesn't run on the target.
    Aborted {
        /// A message for the user.
        reason: String,
    },
}

/// The target's state machine.
#[derive(Debug)]
pub struct Target {
    node: String,
    claim: Option<Claim>,
    phase: Phase,
    epoch: u64,
    /// An ownership request got no response, so it may have been applied.
    asked: bool,
}

impl Target {
    /// Creates the state machine for the target named `node`.
    pub fn new(node: &str) -> Target {
        Target { node: node.to_owned(), claim: None, phase: Phase::Idle, epoch: 0, asked: false }
    }

    /// The ownership transfer that this migration attempts, once the offer has arrived.
    pub fn claim(&self) -> Option<&Claim> {
        self.claim.as_ref()
    }

    /// Handles an event and returns the actions to perform.
    pub fn handle_event(&mut self, event: Event<'_>) -> Vec<Action> {
        if self.phase == Phase::Done && !matches!(event, Event::Running { .. } | Event::Unstarted(_)) {
            return Vec::new();
        }
        match event {
            Event::Start if self.phase == Phase::Idle => {
                self.phase = Phase::Greeting;
                vec![Action::Arm(Timer::Hello)]
            }
            Event::Start => Vec::new(),
            Event::Message(message) => self.handle_message(message),
            Event::Disconnected(reason) => self.handle_disconnected(reason),
            Event::Timeout(timer) => self.handle_timeout(timer),
            Event::Judged(verdict) => self.handle_judged(verdict),
            Event::Prepared => self.handle_prepared(),
            Event::Transferred(result) => self.handle_transferred(result),
            Event::Running { at_ns, steps } => self.handle_running(at_ns, steps),
            Event::Unstarted(reason) => self.refuse(reason),
            Event::Failed(reason) => self.fail(reason),
        }
    }

    fn handle_message(&mut self, message: &Message<'_>) -> Vec<Action> {
        match (message, self.phase) {
            (Message::Hello(hello), Phase::Greeting) => self.handle_hello(hello),
            (Message::Offer(offer), Phase::Greeted) => self.handle_offer(&offer.claim),
            (
                Message::Layout(_) | Message::Pages { .. } | Message::Section { .. },
                Phase::Receiving | Phase::Residual,
            ) => vec![Action::Apply],
            (_, Phase::Preparing | Phase::Committing)
                if matches!(Extension::of(message), Some(Extension::Packet(_))) =>
            {
                vec![Action::Apply]
            }
            (Message::RoundEnd(Round { number }), Phase::Receiving) => {
                vec![Action::Send(Message::RoundAck(Round { number: *number })), Action::Arm(Timer::Precopy)]
            }
            (Message::Freezing, Phase::Receiving) => {
                self.phase = Phase::Residual;
                vec![Action::Arm(Timer::Residual)]
            }
            (Message::ResidualEnd(_), Phase::Residual) => {
                self.phase = Phase::Preparing;
                vec![Action::Prepare]
            }
            // The source sends `Abort` only when it is certain to keep the job. So it is safe to discard the job even
            // while an ownership request is pending: that request can only fail.
            (Message::Abort(abort), _) => {
                self.end(format!("the source node aborted the migration: {}", abort.reason), false)
            }
            (message, phase) => {
                self.fail(format!("unexpected {:?} message from the source node in phase {phase:?}", message.kind()))
            }
        }
    }

    fn handle_hello(&mut self, hello: &Hello) -> Vec<Action> {
        if hello.common_protocol().is_none() {
            return self.refuse(format!(
                "node {} supports migration protocol versions {} to {}, but node {} supports {} to {}: upgrade the older node",
                hello.node,
                hello.protocol_min,
                hello.protocol_max,
                self.node,
                crate::message::PROTOCOL_MIN,
                crate::message::PROTOCOL_MAX
            ));
        }
        self.phase = Phase::Greeted;
        vec![Action::Send(Message::Hello(Hello::new(&self.node))), Action::Arm(Timer::Offer)]
    }

    fn handle_offer(&mut self, claim: &Claim) -> Vec<Action> {
        if claim.target != self.node {
            return self.refuse(format!(
                "the migration is addressed to node {}, but reached node {}",
                claim.target, self.node
            ));
        }
        if claim.source == self.node {
            return self.refuse(format!("the job is already on node {}", self.node));
        }
        let Some(epoch) = claim.epoch.checked_add(1) else {
            return self.refuse("the job's epoch counter would overflow".to_owned());
        };
        self.epoch = epoch;
        self.claim = Some(claim.clone());
        self.phase = Phase::Judging;
        vec![Action::Judge]
    }

    fn handle_judged(&mut self, verdict: Result<(), String>) -> Vec<Action> {
        if self.phase != Phase::Judging {
            return Vec::new();
        }
        match verdict {
            Ok(()) => {
                self.phase = Phase::Receiving;
                vec![Action::Send(Message::Accept), Action::Arm(Timer::Precopy)]
            }
            Err(reason) => self.refuse(reason),
        }
    }

    fn refuse(&mut self, reason: String) -> Vec<Action> {
        self.phase = Phase::Done;
        vec![
            Action::Discard,
            Action::Send(Message::Refuse(Reason { reason: reason.clone() })),
            Action::Finish(Outcome::Refused { reason }),
        ]
    }

    fn handle_prepared(&mut self) -> Vec<Action> {
        if self.phase != Phase::Preparing {
            return Vec::new();
        }
        self.phase = Phase::Committing;
        vec![Action::Send(Message::Prepared), Action::Transfer]
    }

    fn handle_transferred(&mut self, result: Ownership) -> Vec<Action> {
        if self.phase != Phase::Committing {
            return Vec::new();
        }
        // `epoch` is the claim's plus one.
        match result.interpreted_for(&self.node, self.epoch - 1) {
            Ownership::Won { epoch } => {
                self.phase = Phase::Done;
                self.epoch = epoch;
                vec![Action::Run { epoch }]
            }
            Ownership::Lost { owner, epoch } => {
                self.end(format!("the cluster store lists {owner} as the job's owner (epoch {epoch})"), true)
            }
            // No request of the target can have been applied, so it may still abort.
            Ownership::Unasked if !self.asked => self.end(
                format!(
                    "the cluster store did not accept the change of owner; see the daemon log on node {}",
                    self.node
                ),
                true,
            ),
            Ownership::Unasked => vec![Action::Arm(Timer::Retry)],
            Ownership::Unknown => {
                self.asked = true;
                vec![Action::Arm(Timer::Retry)]
            }
        }
    }

    fn handle_running(&mut self, at_ns: u64, steps: Vec<(String, u64)>) -> Vec<Action> {
        if self.phase != Phase::Done {
            return Vec::new();
        }
        vec![
            Action::Send(Message::Committed(Committed { epoch: self.epoch, running_at_ns: at_ns, steps })),
            Action::Finish(Outcome::Running { epoch: self.epoch }),
        ]
    }

    fn handle_disconnected(&mut self, reason: String) -> Vec<Action> {
        match self.phase {
            // The image is complete, so continue. If the source has died, this is the job's only copy; otherwise
            // the cluster store decides which side runs it.
            Phase::Preparing | Phase::Committing => Vec::new(),
            _ => self.end(format!("lost the connection to the source node: {reason}"), false),
        }
    }

    fn handle_timeout(&mut self, timer: Timer) -> Vec<Action> {
        let waited_for = match timer {
            Timer::Retry if self.phase == Phase::Committing => return vec![Action::Transfer],
            // These phases wait for the driver or the cluster store, so any timer event is stale.
            _ if matches!(self.phase, Phase::Judging | Phase::Preparing | Phase::Committing) => {
                return Vec::new();
            }
            Timer::Retry => return Vec::new(),
            Timer::Hello => "the source node's handshake",
            Timer::Offer => "the source node's offer",
            Timer::Precopy => "pre-copy data from the source node",
            Timer::Residual | Timer::Commit => "the final copy from the source node",
        };
        self.fail(format!("timed out waiting for {waited_for}"))
    }

    /// Aborts, unless ownership has been requested: then only the response or the source's `Abort` ends the migration.
    fn fail(&mut self, reason: String) -> Vec<Action> {
        match self.phase {
            Phase::Committing => Vec::new(),
            _ => self.end(reason, true),
        }
    }

    fn end(&mut self, reason: String, notify_peer: bool) -> Vec<Action> {
        self.phase = Phase::Done;
        let mut actions = vec![Action::Discard];
        if notify_peer {
            actions.push(Action::Send(Message::abort(reason.clone())));
        }
        actions.push(Action::Finish(Outcome::Aborted { reason }));
        actions
    }
}
