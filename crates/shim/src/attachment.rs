//! Serves a client that is attached to the job's standard streams.
//!
//! The client's frames are read even while the job takes no input, because the job may be waiting for a receipt that
//! follows that input. The daemon limits how much input a client may send ahead.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use api::{ApiError, AttachEvent, AttachInput, Connection, ErrorKind, Output, Receiver, Sender, ShimEvent, Stream};
use host::job_log::{Frame, Reader};
use tokio::sync::{oneshot, watch};

use crate::commands::{Command, CommandSender};
use crate::stdio::{Hold, Stdio};

/// The most frames of output that are sent before the client's frames are read again.
const FRAMES_IN_A_ROW: usize = 16;

/// See the module documentation.
pub struct Attachment {
    commands: CommandSender,
    stdio: Arc<Stdio>,
    reader: Reader,
    /// The offset up to which the client has got the output, or has been told of a gap.
    sent: u64,
    /// Set for a client in the foreground.
    hold: Option<Hold>,
    sender: Sender,
    receiver: Receiver,
    event: watch::Receiver<Option<ShimEvent>>,
    /// The input that the job's buffer hasn't taken yet, with its offsets.
    input: VecDeque<(u64, Vec<u8>)>,
    /// Whether end of file follows that input.
    has_eof: bool,
}

impl Attachment {
    /// Begins at `offset`, or at the end of the output if that is shorter.
    pub fn new(
        connection: Connection,
        commands: CommandSender,
        stdio: Arc<Stdio>,
        event: watch::Receiver<Option<ShimEvent>>,
        offset: u64,
        is_foreground: bool,
    ) -> Attachment {
        let ((receiver, sender), sent) = (connection.split(), offset.min(stdio.written()));
        let hold = is_foreground.then(|| stdio.hold(sent));
        let reader = Reader::new(stdio.log_path(), sent);
        Attachment {
            commands,
            stdio,
            reader,
            sent,
            hold,
            sender,
            receiver,
            event,
            input: VecDeque::new(),
            has_eof: false,
        }
    }

    /// Serves the client until the job exits or migrates. Without `follow`, it gets only the output up to now.
    pub async fn run(mut self, follow: bool) -> io::Result<()> {
        let (mut offset, mut accepted) = (self.stdio.output_offset(), self.stdio.input_accepted());
        let limit = if follow { u64::MAX } else { self.stdio.written() };
        let mut reported = None;
        let last = loop {
            // Read the event before the log, so that after an exit event the log holds all of the job's output.
            let event = self.event.borrow_and_update().clone();
            offset.mark_unchanged();
            accepted.mark_unchanged();
            if let Err(error) = self.feed_input() {
                break AttachEvent::Failed(ApiError::new(ErrorKind::Invalid, error.to_string()));
            }
            let bytes = *accepted.borrow();
            if self.hold.is_some() && reported.replace(bytes) != Some(bytes) {
                self.sender.send(&AttachEvent::Accepted { bytes, takes_receipts: true }).await?;
            }
            let has_more = self.send_output(self.stdio.written().min(limit)).await?;
            match event {
                _ if has_more => {}
                Some(ShimEvent::Exited(exit)) => break AttachEvent::Exited(exit),
                Some(ShimEvent::Moved { to, .. } | ShimEvent::Home { to, .. }) => {
                    break AttachEvent::Moved { node: to };
                }
                Some(ShimEvent::Failed(error)) => break AttachEvent::Failed(error),
                _ if !follow => break AttachEvent::CaughtUp,
                _ => {}
            }
            tokio::select! {
                biased;
                frame = self.receiver.receive::<AttachInput>() => match frame? {
                    Some(AttachInput::Stdin { offset, bytes }) => self.input.push_back((offset, bytes)),
                    Some(AttachInput::StdinEof) => self.has_eof = true,
                    Some(AttachInput::Signal { signal }) => {
                        // The result is ignored: the job may have just exited.
                        self.commands.send(Command::Signal { signal, reply: oneshot::channel().0 });
                    }
                    Some(AttachInput::Receipt { reader, offset }) => {
                        self.hold.iter().for_each(|hold| hold.note_receipt(reader, offset));
                    }
                    Some(AttachInput::Detach) => {
                        self.hold.iter().for_each(Hold::detach);
                        break AttachEvent::CaughtUp;
                    }
                    None => return Ok(()),
                },
                () = std::future::ready(()), if has_more => {}
                changed = self.event.changed() => changed.map_err(io::Error::other)?,
                changed = offset.changed() => changed.map_err(io::Error::other)?,
                changed = accepted.changed() => changed.map_err(io::Error::other)?,
            }
        };
        self.sender.send(&last).await
    }

    /// Sends some of the output before `end`, which the job has written. Returns whether there may be more.
    async fn send_output(&mut self, end: u64) -> io::Result<bool> {
        for _ in 0..FRAMES_IN_A_ROW {
            if self.sent >= end {
                return Ok(false);
            }
            let output = match self.reader.next_frame()? {
                Some(Frame { stream, offset, bytes, .. }) => Output { stream, offset, bytes },
                // The log could not be written.
                None => Output { stream: Stream::Out, offset: end, bytes: Vec::new() },
            };
            self.sent = output.offset + output.bytes.len() as u64;
            self.sender.send(&AttachEvent::Output(output)).await?;
            self.hold.iter().for_each(|hold| hold.note_sent(self.sent));
        }
        Ok(true)
    }

    /// Passes as much input to the job as its buffer takes.
    fn feed_input(&mut self) -> io::Result<()> {
        while let Some((offset, bytes)) = self.input.front() {
            if self.stdio.accept_input(*offset, bytes)? < offset + bytes.len() as u64 {
                return Ok(());
            }
            self.input.pop_front();
        }
        self.has_eof = self.has_eof && !self.stdio.end_input();
        Ok(())
    }
}
