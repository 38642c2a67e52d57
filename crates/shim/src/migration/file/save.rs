//! The target of a move into a file.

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

/// What is to be recorded.
#[derive(Debug)]
pub struct SaveOptions<'a> {
    /// The job's full id.
    pub job: &'a str,
    /// The daemon's control socket.
    pub control: &'a Path,
    /// Whether the job is to run on where it is.
    pub leave_running: bool,
    /// See [`Description::about`].
    pub about: Vec<u8>,
}

/// A file that was made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedCheckpoint {
    /// Its name.
    pub path: PathBuf,
    /// Its length.
    pub bytes: u64,
    /// For how long the job stood still, if it runs on.
    pub stood_still: Option<Duration>,
}

/// Takes a job over this connection into a file. Without a result the job runs on, and nothing is left of the file.
///
/// # Errors
/// Why there is no file, in words.
pub fn save(stream: LinkEnd, file: Writer, options: SaveOptions<'_>) -> Result<SavedCheckpoint, String> {
    save_amended(stream, file, options, Ok)
}

/// As [`save`]. Once the whole job has arrived, `amend` gets [`SaveOptions::about`] and returns what the file is to have instead.
///
/// # Errors
/// As [`save`].
pub fn save_amended<'a>(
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
    /// The source reads the job's clocks after this.
    hello_sent: Instant,
    frozen: Option<Instant>,
    stood_still: Option<Duration>,
    outcome: Option<Outcome>,
}

enum State {
    Open(Writer),
    /// It has its name.
    Complete(Complete),
    /// It is of no use, and gone.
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

    /// Writes a message down, and has the machine judge it.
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
            // The file needs no more of the job, which runs on at once.
            self.stood_still = self.frozen.map(|frozen| frozen.elapsed());
            return self
                .machine
                .handle_event(Event::Failed("the checkpoint is complete, and the job keeps running".into()));
        }
        self.machine.handle_event(Event::Message(message))
    }

    /// Performs actions and those that follow from them. New actions from an event replace the remaining ones.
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
            // It is in the file already.
            Action::Apply => None,
            Action::Prepare => Some(match self.complete() {
                Ok(()) => Event::Prepared,
                Err(error) => Event::Failed(format!("can't write the file: {error}")),
            }),
            Action::Transfer => {
                // The source must learn that everything is ready before the directory answers. If it is gone, the directory decides.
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

    /// Asks for the programs and libraries as well: they may be others by the time that the job is restored.
    fn check_offer(&mut self, offer: &Offer) -> Result<(), String> {
        if offer.claim.job != self.options.job {
            return Err(format!("job {} was announced, but job {} was offered", self.options.job, offer.claim.job));
        }
        let process = checkpoint::Offer::from_bytes(&offer.process).map_err(undecodable("the offer"));
        let process = process.map_err(|error| error.to_string())?;
        let files = process.files_to_record();
        let wanted = Wanted {
            files,
            takes_early_files: process.has_early_files,
            // Only this release and later ones restore the file.
            shares_memory: process.shares_memory,
        };
        self.peer.send(&Message::Wanted(wanted)).map_err(|error| error.to_string())
    }

    /// Has the disk take all of the file, and gives it its name.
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
            // A slow disk is no reason to give up. If the source is gone, the directory decides.
            let _ = peer.send(&Message::Prepared).and_then(|()| peer.flush());
        })?;
        complete.naming.name(&complete.file)?;
        self.file = State::Complete(complete);
        Ok(())
    }

    fn finish(mut self) -> Result<SavedCheckpoint, String> {
        let outcome = self.outcome.take();
        if self.stood_still.is_some() {
            // The source need not wait for the disk.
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
