//! The source of a move out of a file.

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

/// How long the target may take to complete the job. Nothing stands still that could run on instead.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(600);

/// How a restoration ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestoreOutcome {
    /// The job runs.
    Running {
        /// Its epoch.
        epoch: u64,
    },
    /// The target owns the job, and did not say whether it runs.
    Unheard {
        /// Its epoch.
        epoch: u64,
    },
    /// Refused before anything was made; the job is in the file.
    Refused {
        /// In words.
        reason: String,
    },
    /// Given up; the job is in the file.
    Aborted {
        /// In words.
        reason: String,
    },
}

/// Gives a job that a file owns at this epoch to the shim at the other end of the connection, which is on this node. `control` is the
/// daemon to ask.
///
/// # Errors
/// When the connection can't be used.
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
                    // The file has all programs and libraries.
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
    /// Performs actions and those that follow from them. New actions from an event replace the remaining ones.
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

    /// What follows from the reason that the target gave before it closed the connection.
    fn final_frame(&mut self) -> Option<Vec<Action>> {
        let frame = self.peer.final_frame()?;
        let actions = self.machine.handle_event(Event::Message(&frame.message().ok()?));
        (!actions.is_empty()).then_some(actions)
    }

    fn perform(&mut self, action: Action) -> Result<Option<Event<'static>>, Failure> {
        Ok(match action {
            Action::Send(Message::Hello(hello)) => {
                // The target must understand the words in the file.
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
            // All of them in one: nothing is written to the memory meanwhile.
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
            // Nothing of the job is here.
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

    /// The offer in the file, from the file itself. The job's clocks go on from where they stopped; that of the time since the start of
    /// the machine also counts the time in the file, as it counts a suspended machine's.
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
        process.set_stopped(i64::try_from(stopped_ms).unwrap_or(i64::MAX).saturating_mul(1_000_000));
        let net = SocketsOffer { at: IN_FILE.to_owned(), sockets_stay: false };
        Ok(Offer { claim: self.machine.claim().clone(), process: pack(&process)?, net: pack(&net)?, spec: offer.spec })
    }

    /// Sends what the file has before the next message of a kind, which the machine sends itself. Returns the sections that the end names.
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
