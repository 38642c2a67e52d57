//! Restores a job from a checkpoint file, by acting as the source of a migration.

use std::io;
use std::path::Path;
use std::time::Duration;

use handoff::message::{Claim, Hello, Kind, Message, Offer, ResidualEnd};
use handoff::source::{Action, Event, Outcome};
use handoff::{Limits, Source};

use super::format::{FileError, Reader};
use crate::daemon;
use crate::migration::connection::{Arrival, Peer};
use crate::migration::{SocketsOffer, error_chain, pack, undecodable};
use api::{IN_FILE, unix_ms};
use identity::LinkEnd;

/// How long the target may take to restore the job. It is long because there is no paused job that an abort would
/// resume.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(600);

/// The outcome of a restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestoreOutcome {
    /// The job runs.
    Running {
        /// The job's new epoch.
        epoch: u64,
    },
    /// The target owns the job, but didn't report whether it runs.
    Unheard {
        /// The job's new epoch.
        epoch: u64,
    },
    /// The target refused the job before creating anything. The checkpoint remains usable.
    Refused {
        /// A description for the user.
        reason: String,
    },
    /// The restore was aborted. The checkpoint remains usable.
    Aborted {
        /// A description for the user.
        reason: String,
    },
}

/// Sends the checkpointed `job`, which the file owns at `epoch`, to the shim on `node` at the other end of `stream`.
/// `control` is the control socket of that node's daemon.
///
/// # Errors
/// The connection can't be set up.
pub fn restore(
    file: Reader,
    stream: LinkEnd,
    job: &str,
    epoch: u64,
    node: &str,
    control: &Path,
) -> io::Result<RestoreOutcome> {
    let claim = Claim { job: job.to_owned(), epoch, source: IN_FILE.to_owned(), target: node.to_owned() };
    let mut peer = Peer::new(stream.client(), Limits::default())?;
    peer.allow_commit(RESTORE_TIMEOUT);
    let mut restorer = Restorer { file, peer, machine: Source::new(claim), control, ended: None };
    let mut actions = restorer.machine.handle_event(Event::Start);
    loop {
        restorer.perform_all(actions);
        if let Some(played) = restorer.ended {
            return Ok(played);
        }
        actions = match restorer.peer.next() {
            Arrival::Frame(frame) => {
                let actions = match frame.message() {
                    // Ignore the request: the file already contains all executables and libraries.
                    Ok(Message::Wanted(_)) => Vec::new(),
                    Ok(message) => restorer.machine.handle_event(Event::Message(&message)),
                    Err(error) => restorer.machine.handle_event(Event::Disconnected(error_chain(&error))),
                };
                restorer.peer.recycle(frame);
                actions
            }
            Arrival::Timeout(timer) => restorer.machine.handle_event(Event::Timeout(timer)),
            Arrival::End(reason) => restorer.machine.handle_event(Event::Disconnected(reason)),
        };
    }
}

struct Restorer<'a> {
    file: Reader,
    peer: Peer,
    machine: Source,
    control: &'a Path,
    ended: Option<RestoreOutcome>,
}

/// Why an action failed.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("the file can't be used: {0}")]
    File(#[from] FileError),
    #[error(transparent)]
    Connection(#[from] io::Error),
}

impl Restorer<'_> {
    /// Performs the actions and any that result from them. If an event produces new actions, they replace the remaining
    /// ones.
    fn perform_all(&mut self, actions: Vec<Action>) {
        let mut actions = actions.into_iter();
        while let Some(action) = actions.next() {
            let event = match self.perform(action) {
                Ok(None) => continue,
                Ok(Some(event)) => event,
                Err(Failure::File(error)) => Event::Cancel(Failure::File(error).to_string()),
                Err(Failure::Connection(error)) => match self.final_frame() {
                    Some(more) => {
                        actions = more.into_iter();
                        continue;
                    }
                    None => Event::Disconnected(error.to_string()),
                },
            };
            let more = self.machine.handle_event(event);
            if !more.is_empty() {
                actions = more.into_iter();
            }
        }
        if let Err(error) = self.peer.flush() {
            let more = self.final_frame();
            let more = more.unwrap_or_else(|| self.machine.handle_event(Event::Disconnected(error.to_string())));
            if !more.is_empty() {
                self.perform_all(more);
            }
        }
    }

    /// Handles a final message that the target sent before closing the connection, and returns the resulting actions.
    fn final_frame(&mut self) -> Option<Vec<Action>> {
        let frame = self.peer.final_frame()?;
        let actions = self.machine.handle_event(Event::Message(&frame.message().ok()?));
        (!actions.is_empty()).then_some(actions)
    }

    fn perform(&mut self, action: Action) -> Result<Option<Event<'static>>, Failure> {
        Ok(match action {
            Action::Send(Message::Hello(hello)) => {
                // Offer only the protocol version that the file's frames use.
                let protocol = self.file.description().protocol;
                self.peer.send(&Message::Hello(Hello { protocol_min: protocol, protocol_max: protocol, ..hello }))?;
                None
            }
            Action::Send(message) => {
                self.peer.send(&message)?;
                None
            }
            Action::SendOffer => {
                let offer = self.offer()?;
                self.peer.send(&Message::Offer(offer))?;
                None
            }
            Action::Arm(timer) => {
                self.peer.flush()?;
                self.peer.arm(timer)?;
                None
            }
            // Send all pre-copy rounds as one, since the memory can't change.
            Action::CopyRound { .. } => {
                self.forward_until(Kind::Freezing)?;
                Some(Event::RoundCopied { again: false })
            }
            Action::Freeze => Some(Event::Frozen),
            Action::SendResidual => {
                let ResidualEnd { sections } = self.forward_until(Kind::ResidualEnd)?;
                Some(Event::ResidualSent { sections })
            }
            Action::Fence => Some(Event::Fenced(daemon::transfer(self.control, self.machine.claim(), IN_FILE, None))),
            // There is no running job to resume or discard.
            Action::Resume | Action::Discard => None,
            Action::Finish(outcome) => {
                self.ended = Some(match outcome {
                    Outcome::Moved { epoch, committed: Some(_) } => RestoreOutcome::Running { epoch },
                    Outcome::Moved { epoch, committed: None } => RestoreOutcome::Unheard { epoch },
                    Outcome::Refused { reason } => RestoreOutcome::Refused { reason },
                    Outcome::Aborted { reason, .. } => RestoreOutcome::Aborted { reason },
                });
                None
            }
        })
    }

    /// Reads the offer from the file and adjusts it. CLOCK_MONOTONIC continues from where it stopped; CLOCK_BOOTTIME
    /// also includes the time since the checkpoint, as after a suspend.
    fn offer(&mut self) -> Result<Offer, Failure> {
        let (ran_ns, stopped_ms) = (self.file.description().ran_ns, self.file.description().stopped_ms);
        let Some((Message::Offer(offer), _)) = self.file.next_frame()? else {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the file does not begin with an offer").into());
        };
        let mut process = checkpoint::Offer::from_bytes(&offer.process).map_err(undecodable("the offer"))?;
        let ran_ns = i64::try_from(ran_ns).unwrap_or(0);
        let away_ms = i64::try_from(unix_ms().saturating_sub(stopped_ms)).unwrap_or(0);
        let clocks = &mut process.clocks;
        clocks.monotonic_ns = clocks.monotonic_ns.saturating_add(ran_ns);
        clocks.boottime_ns =
            clocks.boottime_ns.saturating_add(ran_ns).saturating_add(away_ms.saturating_mul(1_000_000));
        process.stopped_ns = Some(i64::try_from(stopped_ms).unwrap_or(i64::MAX).saturating_mul(1_000_000));
        let net = SocketsOffer { at: IN_FILE.to_owned(), sockets_stay: false };
        Ok(Offer { claim: self.machine.claim().clone(), process: pack(&process)?, net: pack(&net)?, spec: offer.spec })
    }

    /// Forwards frames from the file up to the next message of `kind`, which the state machine sends itself. Returns
    /// the section lengths if that message is `ResidualEnd`.
    fn forward_until(&mut self, kind: Kind) -> Result<ResidualEnd, Failure> {
        while let Some((message, frame)) = self.file.next_frame()? {
            match message {
                Message::ResidualEnd(end) if kind == Kind::ResidualEnd => return Ok(end),
                message if message.kind() == kind => return Ok(ResidualEnd { sections: Vec::new() }),
                Message::RoundEnd(_) => {}
                _ => self.peer.forward(frame)?,
            }
        }
        Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the file ends too early").into())
    }
}
