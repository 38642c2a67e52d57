//! The state machine of the source, the node that the job is leaving.

use crate::common::{Ownership, Timer};
use crate::message::{Claim, Committed, Hello, Message, PROTOCOL_MAX, PROTOCOL_MIN, ResidualEnd, Round, SectionKind};

pub use crate::common::Extension;

/// The source's phases, in the order in which a migration goes through them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Phase {
    /// Not started.
    Idle,
    /// Waiting for the target's `Hello`.
    Greeting,
    /// Waiting for the target's response to the offer.
    Offered,
    /// The driver is copying memory; the job runs.
    Copying,
    /// Waiting for the target to acknowledge the round; the job runs.
    RoundSent,
    /// The job is being paused.
    Freezing,
    /// The residual is being sent; the job is frozen.
    Residual,
    /// The image has been sent, so the target may take ownership at any moment; the job is frozen.
    Committing,
    /// Aborting: waiting for the cluster store to confirm that the source keeps the job.
    Fencing,
    /// The migration has succeeded or failed.
    Done,
}

/// An input to [`Source`].
#[derive(Debug)]
pub enum Event<'a> {
    /// The connection to the target is established.
    Start,
    /// A message arrived from the target.
    Message(&'a Message<'a>),
    /// The connection was lost, for the given reason.
    Disconnected(String),
    /// The armed timer expired.
    Timeout(Timer),
    /// [`Action::CopyRound`] is done: the round's pages have been sent.
    RoundCopied {
        /// Whether to run another pre-copy round.
        again: bool,
    },
    /// [`Action::Freeze`] is done.
    Frozen,
    /// [`Action::SendResidual`] is done.
    ResidualSent {
        /// The total length of each section sent during the migration.
        sections: Vec<(SectionKind, u64)>,
    },
    /// The result of [`Action::Fence`].
    Fenced(Ownership),
    /// The user cancelled the migration, or a step failed on the source.
    Cancel(String),
}

/// An output of [`Source`]. The driver must perform the actions in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Send this message to the target.
    Send(Message<'static>),
    /// Send the offer (the driver holds its content).
    SendOffer,
    /// Start this timer, replacing any other.
    Arm(Timer),
    /// Send one pre-copy round while the job runs, then report [`Event::RoundCopied`]. Dirty page tracking starts with
    /// the first round.
    CopyRound {
        /// Counted from 1.
        number: u32,
    },
    /// Stop the job's threads and freeze its sockets, then report [`Event::Frozen`].
    Freeze,
    /// Send the remaining state, then report [`Event::ResidualSent`].
    SendResidual,
    /// Request the swap `(epoch, source) -> (epoch + 1, source)` from the cluster store, then report [`Event::Fenced`].
    /// If the target owns the job but never ran it (see [`Source::has_promise`]), request
    /// `(epoch + 1, target) -> (epoch + 2, source)` instead.
    Fence,
    /// Let the job continue on the source, undoing the freeze if there was one.
    Resume,
    /// The job runs on the target: kill the source's copy without any effect that the job's peers could observe.
    Discard,
    /// The migration is over.
    Finish(Outcome),
}

/// The result of a migration on the source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The job runs at the target.
    Moved {
        /// The job's new epoch.
        epoch: u64,
        /// The target's report, unless it never arrived.
        committed: Option<Committed>,
    },
    /// The target refused the job, which was never paused.
    Refused {
        /// A message for the user.
        reason: String,
    },
    /// The migration was aborted; the job runs on the source.
    Aborted {
        /// A message for the user.
        reason: String,
        /// The epoch the job has now.
        epoch: u64,
    },
}

/// The source's state machine.
#[derive(Debug)]
pub struct Source {
    claim: Claim,
    phase: Phase,
    round: u32,
    again: bool,
    /// The negotiated protocol version.
    protocol: u16,
    /// The reason for the abort, kept until the fence completes.
    reason: String,
    /// The target promised during the fence never to run the job. The job has been resumed; only its epoch is
    /// undecided.
    promised: bool,
    /// A fence was lost and has been repeated after the target's promise.
    reclaimed: bool,
    /// A fence request got no response, so it may have been applied.
    asked: bool,
    /// The target has reported that it is requesting ownership.
    prepared: bool,
}

impl Source {
    /// Creates the state machine for the migration that `claim` describes.
    pub fn new(claim: Claim) -> Source {
        Source {
            claim,
            phase: Phase::Idle,
            round: 0,
            again: false,
            protocol: PROTOCOL_MIN,
            reason: String::new(),
            promised: false,
            reclaimed: false,
            asked: false,
            prepared: false,
        }
    }

    /// The negotiated protocol version, or [`PROTOCOL_MIN`] before the target's `Hello`.
    pub fn protocol(&self) -> u16 {
        self.protocol
    }

    /// The ownership transfer that this migration attempts.
    pub fn claim(&self) -> &Claim {
        &self.claim
    }

    /// Whether the target has promised never to run the job. If so, the source keeps it whichever owner the store
    /// names.
    pub fn has_promise(&self) -> bool {
        self.promised
    }

    /// Replaces the `again` of the last [`Event::RoundCopied`]. A driver calls this just before it passes on the round's
    /// acknowledgement, to decide by the pages that were dirtied until then.
    pub fn copy_again(&mut self, again: bool) {
        self.again = again;
    }

    /// Whether the image has been sent and the target's result is awaited. Only then may the driver send
    /// [`Extension::Packet`]. It must keep each packet for [`Action::Resume`], and must not forward it again after
    /// [`Action::Discard`].
    pub fn is_committing(&self) -> bool {
        self.phase == Phase::Committing
    }

    /// Whether the target has reported that it is requesting ownership. From then on, [`Event::Cancel`] is unlikely to
    /// end the pause sooner than the commit does.
    pub fn is_prepared(&self) -> bool {
        self.prepared
    }

    /// Handles an event and returns the actions to perform.
    pub fn handle_event(&mut self, event: Event<'_>) -> Vec<Action> {
        if self.phase == Phase::Done {
            return Vec::new();
        }
        match event {
            Event::Start => self.handle_start(),
            Event::Message(message) => self.handle_message(message),
            Event::Disconnected(reason) | Event::Cancel(reason) => self.fail(reason),
            Event::Timeout(Timer::Retry) if self.phase == Phase::Fencing => vec![Action::Fence],
            Event::Timeout(timer) => self.handle_timeout(timer),
            Event::RoundCopied { again } => self.handle_round_copied(again),
            Event::Frozen => self.handle_frozen(),
            Event::ResidualSent { sections } => self.handle_residual_sent(sections),
            Event::Fenced(result) => self.handle_fenced(result),
        }
    }

    fn handle_start(&mut self) -> Vec<Action> {
        if self.phase != Phase::Idle {
            return Vec::new();
        }
        self.phase = Phase::Greeting;
        vec![Action::Send(Message::Hello(Hello::new(&self.claim.source))), Action::Arm(Timer::Hello)]
    }

    fn handle_message(&mut self, message: &Message<'_>) -> Vec<Action> {
        match (message, self.phase) {
            (Message::Hello(hello), Phase::Greeting) => self.handle_hello(hello),
            (Message::Accept, Phase::Offered) => self.start_round(),
            (Message::Refuse(refusal), Phase::Greeting | Phase::Offered) => {
                self.phase = Phase::Done;
                vec![Action::Resume, Action::Finish(Outcome::Refused { reason: refusal.reason.clone() })]
            }
            (Message::RoundAck(Round { number }), Phase::RoundSent) if *number == self.round => {
                if self.again {
                    self.start_round()
                } else {
                    self.phase = Phase::Freezing;
                    vec![Action::Arm(Timer::Residual), Action::Send(Message::Freezing), Action::Freeze]
                }
            }
            // The target may already own the job, so only a fence can take it back.
            (Message::Refuse(refusal), Phase::Committing) => {
                self.fail(format!("node {} cannot start the job: {}", self.claim.target, refusal.reason))
            }
            (Message::Prepared, Phase::Committing) => {
                self.prepared = true;
                vec![Action::Arm(Timer::Commit)]
            }
            (Message::Prepared, Phase::Fencing) => Vec::new(),
            (Message::Committed(committed), Phase::Committing | Phase::Fencing) => {
                self.discarded(committed.epoch, Some(committed.clone()))
            }
            (Message::Abort(_), Phase::Fencing) => self.handle_promise(),
            (Message::Abort(abort), _) => {
                self.abort(format!("node {} aborted the migration: {}", self.claim.target, abort.reason), false)
            }
            (message, phase) => self.fail(format!(
                "unexpected {:?} message from node {} in phase {phase:?}",
                message.kind(),
                self.claim.target
            )),
        }
    }

    fn handle_hello(&mut self, hello: &Hello) -> Vec<Action> {
        let Some(protocol) = hello.common_protocol() else {
            return self.fail(format!(
                "node {} supports migration protocol versions {} to {}, but node {} supports {} to {}: upgrade the older node",
                hello.node, hello.protocol_min, hello.protocol_max, self.claim.source, PROTOCOL_MIN, PROTOCOL_MAX
            ));
        };
        self.protocol = protocol;
        if hello.node != self.claim.target {
            return self.fail(format!("connected to node {} instead of node {}", hello.node, self.claim.target));
        }
        self.phase = Phase::Offered;
        vec![Action::SendOffer, Action::Arm(Timer::Offer)]
    }

    fn start_round(&mut self) -> Vec<Action> {
        self.phase = Phase::Copying;
        self.round += 1;
        vec![Action::Arm(Timer::Precopy), Action::CopyRound { number: self.round }]
    }

    fn handle_round_copied(&mut self, again: bool) -> Vec<Action> {
        if self.phase != Phase::Copying {
            return Vec::new();
        }
        self.phase = Phase::RoundSent;
        self.again = again;
        vec![Action::Send(Message::RoundEnd(Round { number: self.round })), Action::Arm(Timer::Precopy)]
    }

    fn handle_frozen(&mut self) -> Vec<Action> {
        if self.phase != Phase::Freezing {
            return Vec::new();
        }
        self.phase = Phase::Residual;
        vec![Action::SendResidual]
    }

    fn handle_residual_sent(&mut self, sections: Vec<(SectionKind, u64)>) -> Vec<Action> {
        if self.phase != Phase::Residual {
            return Vec::new();
        }
        // Change phase before sending: once any of the frame is sent, the target may have the complete image.
        self.phase = Phase::Committing;
        vec![Action::Send(Message::ResidualEnd(ResidualEnd { sections })), Action::Arm(Timer::Commit)]
    }

    fn handle_timeout(&mut self, timer: Timer) -> Vec<Action> {
        let waited_for = match timer {
            Timer::Hello => "the handshake",
            Timer::Offer => "the response to the offer",
            Timer::Precopy => "progress of the pre-copy",
            Timer::Residual => "progress of the final copy",
            Timer::Commit => "the commit",
            // Only the fence uses the retry timer; in other phases the event is stale.
            Timer::Retry => return Vec::new(),
        };
        self.fail(format!("timed out waiting for {waited_for} on node {}", self.claim.target))
    }

    /// Aborts the migration, by way of a fence if the target may already have requested ownership.
    fn fail(&mut self, reason: String) -> Vec<Action> {
        match self.phase {
            Phase::Committing => {
                self.phase = Phase::Fencing;
                self.reason = reason;
                vec![Action::Fence]
            }
            // Only the fence's result matters now.
            Phase::Fencing => Vec::new(),
            _ => self.abort(reason, true),
        }
    }

    fn abort(&mut self, reason: String, notify_peer: bool) -> Vec<Action> {
        let epoch = self.claim.epoch;
        self.aborted(reason, epoch, notify_peer)
    }

    fn aborted(&mut self, reason: String, epoch: u64, notify_peer: bool) -> Vec<Action> {
        self.phase = Phase::Done;
        let mut actions = vec![Action::Resume];
        if notify_peer {
            actions.push(Action::Send(Message::abort(reason.clone())));
        }
        actions.push(Action::Finish(Outcome::Aborted { reason, epoch }));
        actions
    }

    /// Finishes the abort once the source's ownership is certain.
    fn fenced(&mut self, epoch: u64) -> Vec<Action> {
        let reason = std::mem::take(&mut self.reason);
        let mut actions = self.aborted(reason, epoch, !self.promised);
        if self.promised {
            // `handle_promise` has resumed the job.
            actions.retain(|action| *action != Action::Resume);
        }
        actions
    }

    fn discarded(&mut self, epoch: u64, committed: Option<Committed>) -> Vec<Action> {
        self.phase = Phase::Done;
        vec![Action::Discard, Action::Finish(Outcome::Moved { epoch, committed })]
    }

    /// The target has promised never to run the job, so the source resumes it at once. The pending fence determines the
    /// job's new epoch.
    fn handle_promise(&mut self) -> Vec<Action> {
        if std::mem::replace(&mut self.promised, true) { Vec::new() } else { vec![Action::Resume] }
    }

    fn handle_fenced(&mut self, result: Ownership) -> Vec<Action> {
        if self.phase != Phase::Fencing {
            return Vec::new();
        }
        match result.interpreted_for(&self.claim.source, self.claim.epoch) {
            Ownership::Won { epoch } => self.fenced(epoch),
            // Neither side has a request that may have been applied, so the record is unchanged.
            Ownership::Unasked if self.promised && !self.asked => self.fenced(self.claim.epoch),
            // This fence was sent before the promise arrived. A second one can take the job back from the target.
            Ownership::Lost { .. } if self.promised && !self.reclaimed => {
                self.reclaimed = true;
                vec![Action::Fence]
            }
            Ownership::Lost { .. } if self.promised => self.fenced(self.claim.epoch),
            Ownership::Lost { epoch, .. } => self.discarded(epoch, None),
            Ownership::Unasked => vec![Action::Arm(Timer::Retry)],
            Ownership::Unknown => {
                self.asked = true;
                vec![Action::Arm(Timer::Retry)]
            }
        }
    }
}
