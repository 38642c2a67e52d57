//! Saves a job to a checkpoint file, by acting as the target of a migration.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use handoff::message::{Message, Offer, Wanted};
use handoff::target::{Action, Event, Outcome};
use handoff::{Limits, Target};

use super::format::{Complete, Description, Writer};
use crate::daemon;
use crate::migration::connection::{Arrival, Peer};
use crate::migration::target::realtime_ns;
use crate::migration::{error_chain, undecodable};
use api::{IN_FILE, unix_ms};
use identity::LinkEnd;

/// The parameters of a checkpoint.
#[derive(Debug)]
pub struct SaveOptions<'a> {
    /// The job's full id.
    pub job: &'a str,
    /// The daemon's control socket.
    pub control: &'a Path,
    /// Whether the job keeps running after the checkpoint.
    pub leave_running: bool,
    /// See [`Description::about`].
    pub about: Vec<u8>,
}

/// A checkpoint file that was written successfully.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedCheckpoint {
    /// The file's path.
    pub path: PathBuf,
    /// The file's size in bytes.
    pub bytes: u64,
    /// The job's downtime, if it keeps running.
    pub stood_still: Option<Duration>,
}

/// Receives a job over `stream` and writes it to `file`. [`SaveOptions::about`] passes through `amend` once the whole job
/// has arrived. On failure the job keeps running, the file is removed, and the error is a message for the user.
pub fn save<'a>(
    stream: LinkEnd,
    file: Writer,
    options: SaveOptions<'a>,
    amend: impl Fn(Vec<u8>) -> io::Result<Vec<u8>> + 'a,
) -> Result<SavedCheckpoint, String> {
    let peer = Peer::new(stream.server(), Limits::default()).map_err(|error| error.to_string())?;
    let mut saver = Saver {
        options,
        amend: Box::new(amend),
        peer,
        machine: Target::new(IN_FILE),
        file: State::Open(file),
        hello_sent: Instant::now(),
        frozen: None,
        stood_still: None,
        outcome: None,
    };
    let actions = saver.machine.handle_event(Event::Start);
    saver.perform_all(actions, None);
    while saver.outcome.is_none() {
        saver.wait();
    }
    saver.finish()
}

struct Saver<'a> {
    options: SaveOptions<'a>,
    amend: Box<dyn Fn(Vec<u8>) -> io::Result<Vec<u8>> + 'a>,
    peer: Peer,
    machine: Target,
    file: State,
    /// When our hello was sent. The source reads the job's clocks after that.
    hello_sent: Instant,
    frozen: Option<Instant>,
    stood_still: Option<Duration>,
    outcome: Option<Outcome>,
}

enum State {
    Open(Writer),
    /// The file is synced and has its final name.
    Complete(Complete),
    /// The file was removed.
    Discarded,
}

impl Saver<'_> {
    fn wait(&mut self) {
        let (actions, frame) = match self.peer.next() {
            Arrival::Frame(frame) => {
                let actions = match frame.message() {
                    Ok(message) => self.take(&message),
                    Err(error) => self.machine.handle_event(Event::Failed(error_chain(&error))),
                };
                (actions, Some(frame))
            }
            Arrival::Timeout(timer) => (self.machine.handle_event(Event::Timeout(timer)), None),
            Arrival::End(reason) => (self.machine.handle_event(Event::Disconnected(reason)), None),
        };
        let message = frame.as_ref().and_then(|frame| frame.message().ok());
        self.perform_all(actions, message.as_ref());
        if let Some(frame) = frame {
            self.peer.recycle(frame);
        }
    }

    /// Appends a message to the file and passes it to the state machine.
    fn take(&mut self, message: &Message<'_>) -> Vec<Action> {
        match message {
            Message::Hello(_) | Message::Abort(_) => return self.machine.handle_event(Event::Message(message)),
            Message::Freezing => self.frozen = Some(Instant::now()),
            _ => {}
        }
        if let State::Open(file) = &mut self.file
            && let Err(error) = file.append(message)
        {
            return self.machine.handle_event(Event::Failed(format!("can't write the file: {error}")));
        }
        if matches!(message, Message::ResidualEnd(_)) && self.options.leave_running {
            // The checkpoint is complete. Abort the migration, so that the job resumes immediately.
            self.stood_still = self.frozen.map(|frozen| frozen.elapsed());
            return self
                .machine
                .handle_event(Event::Failed("the checkpoint is complete, and the job keeps running".into()));
        }
        self.machine.handle_event(Event::Message(message))
    }

    /// Performs the actions and any that result from them. If an event produces new actions, they replace the remaining
    /// ones.
    fn perform_all(&mut self, actions: Vec<Action>, message: Option<&Message<'_>>) {
        let mut actions = actions.into_iter();
        while let Some(action) = actions.next() {
            let Some(event) = self.perform(action, message) else { continue };
            let more = self.machine.handle_event(event);
            if !more.is_empty() {
                actions = more.into_iter();
            }
        }
        if let Err(error) = self.peer.flush() {
            let more = self.machine.handle_event(Event::Disconnected(error.to_string()));
            if !more.is_empty() {
                self.perform_all(more, None);
            }
        }
    }

    fn perform(&mut self, action: Action, message: Option<&Message<'_>>) -> Option<Event<'static>> {
        let broken = |error: io::Error| Some(Event::Disconnected(error.to_string()));
        match action {
            Action::Send(message) => {
                if matches!(message, Message::Hello(_)) {
                    self.hello_sent = Instant::now();
                }
                self.peer.send(&message).err().and_then(broken)
            }
            Action::Arm(timer) => self.peer.flush().and_then(|()| self.peer.arm(timer)).err().and_then(broken),
            Action::Judge => Some(Event::Judged(match message {
                Some(Message::Offer(offer)) => self.check_offer(offer),
                _ => Err("there is no offer".into()),
            })),
            // The message was already written to the file.
            Action::Apply => None,
            Action::Prepare => Some(match self.complete() {
                Ok(()) => Event::Prepared,
                Err(error) => Event::Failed(format!("can't write the file: {error}")),
            }),
            Action::Transfer => {
                // Send `Prepared` before waiting for the cluster store. If the source is gone, the store still decides
                // the outcome.
                let _ = self.peer.flush();
                let claim = self.machine.claim().expect("the machine has judged the offer");
                Some(Event::Transferred(daemon::transfer(self.options.control, claim, IN_FILE, None)))
            }
            Action::Run { .. } => Some(Event::Running { at_ns: realtime_ns(), steps: Vec::new() }),
            Action::Discard => {
                if self.stood_still.is_none() {
                    self.file = State::Discarded;
                }
                None
            }
            Action::Finish(outcome) => {
                self.outcome = Some(outcome);
                None
            }
        }
    }

    /// Checks the offer, and requests the executables and libraries too, since they may change before the restore.
    fn check_offer(&mut self, offer: &Offer) -> Result<(), String> {
        if offer.claim.job != self.options.job {
            return Err(format!("job {} was announced, but job {} was offered", self.options.job, offer.claim.job));
        }
        let process = checkpoint::Offer::from_bytes(&offer.process).map_err(undecodable("the offer"));
        let process = process.map_err(|error| error.to_string())?;
        let wanted = Wanted { files: process.files_to_record(), takes_early_files: true, shares_memory: true };
        self.peer.send(&Message::Wanted(wanted)).map_err(|error| error.to_string())
    }

    /// Syncs the file and gives it its final name.
    fn complete(&mut self) -> io::Result<()> {
        let State::Open(file) = std::mem::replace(&mut self.file, State::Discarded) else {
            return Err(io::Error::other("the checkpoint was aborted"));
        };
        let stopped_ms = unix_ms();
        let description = Description {
            release: env!("CARGO_PKG_VERSION").to_owned(),
            stopped_ms,
            ran_ns: u64::try_from(self.hello_sent.elapsed().as_nanos()).unwrap_or(u64::MAX),
            protocol: handoff::message::PROTOCOL_MAX,
            about: (self.amend)(std::mem::take(&mut self.options.about))?,
        };
        let peer = &mut self.peer;
        let mut complete = file.complete(&description, || {
            // Keep the source from timing out on a slow disk. If the source is gone, the cluster store decides the
            // outcome.
            let _ = peer.send(&Message::Prepared).and_then(|()| peer.flush());
        })?;
        complete.naming.name(&complete.file)?;
        self.file = State::Complete(complete);
        Ok(())
    }

    fn finish(mut self) -> Result<SavedCheckpoint, String> {
        let outcome = self.outcome.take();
        if self.stood_still.is_some() {
            // The job has already resumed, so syncing now adds no downtime.
            self.complete().map_err(|error| format!("can't write the file: {error}"))?;
        }
        match (self.file, outcome) {
            (State::Complete(Complete { naming, bytes, .. }), _) => {
                let path = naming.path().to_owned();
                if let Err(error) = naming.keep() {
                    tracing::warn!(path = %path.display(), %error, "can't remove the replaced file");
                }
                Ok(SavedCheckpoint { path, bytes, stood_still: self.stood_still })
            }
            (_, Some(Outcome::Refused { reason } | Outcome::Aborted { reason })) => Err(reason),
            _ => Err("the checkpoint was aborted".to_owned()),
        }
    }
}
