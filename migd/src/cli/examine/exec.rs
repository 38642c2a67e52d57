//! `migd exec`: runs a command in a job, and resumes its streams after each migration or broken connection.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context;
use api::exec::{ExecCommand, ExecEvent, ExecInput, ExecReply, ExecRequest, WINDOW_BYTES};
use api::{Client, ClientError, Connection, ErrorKind, Exit, Output, Stream, request};
use nix::libc;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

use crate::cli::Target;
use crate::cli::shared::env_file;
use crate::cli::shared::streams::{forwarded_signals, read_stdin};
use crate::cli::shared::terminal::{self, RawMode, TerminalArgs};

/// How long to wait for a daemon or node that is down. The shim keeps the command for longer.
const RESUME_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between attempts to resume.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// After this time without a connection, the user is told, and Ctrl-C works locally.
const NOTICE_DELAY: Duration = Duration::from_secs(5);

const HELP: &str = "\
The command is part of the job: it has the job's address, files, user, limits and environment, migrates with the job, \
and is killed when the job exits. If migd exits first, the command gets SIGHUP. Works on any node.

Exit status:
  the command's status, or 128+N if signal N killed it
  125  migd failed
  126  the command is not executable
  127  the command was not found

Examples:
  migd exec -it web bash
  migd exec cache redis-cli ping
  migd exec -u nobody -w /tmp web id";

/// Arguments of `migd exec`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub struct ExecArgs {
    #[command(flatten)]
    terminal: TerminalArgs,
    /// Run the command in the background, and discard its output
    #[arg(short, long)]
    detach: bool,
    /// Set an environment variable; NAME alone passes its current value (repeatable)
    #[arg(short, long = "env", value_name = "NAME[=VALUE]", value_parser = env_file::parse_variable)]
    env: Vec<(String, Option<String>)>,
    /// Read environment variables from a file, one `NAME[=VALUE]` per line (repeatable)
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Working directory of the command [default: the job's]
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// User and group to run as, by name or ID [default: the job's]
    #[arg(short, long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// Job name, ID or unique ID prefix
    #[arg(value_name = "JOB")]
    job: String,
    /// Program to run, followed by its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND")]
    argv: Vec<String>,
}

impl ExecArgs {
    fn command(&self) -> anyhow::Result<ExecCommand> {
        let TerminalArgs { interactive, tty } = if self.detach { TerminalArgs::default() } else { self.terminal };
        TerminalArgs { interactive, tty }.check()?;
        let mut command = ExecCommand::new(self.argv.clone());
        (command.cwd, command.user) = (self.workdir.clone(), self.user.clone());
        (command.input, command.detach) = (interactive, self.detach);
        if tty {
            command.terminal = Some(terminal::window().unwrap_or_default());
            command
                .env
                .push(("TERM".to_owned(), std::env::var("TERM").unwrap_or_else(|_| terminal::DEFAULT_TERM.to_owned())));
        }
        let mut settings = Vec::new();
        for file in &self.env_file {
            settings.extend(env_file::read(file)?);
        }
        for (name, value) in settings.into_iter().chain(self.env.clone()) {
            // As in Docker, a NAME without a value is skipped if it is unset in this process.
            command.env.extend(value.or_else(|| std::env::var(&name).ok()).map(|value| (name, value)));
        }
        Ok(command)
    }
}

/// `migd exec`.
pub async fn exec(target: &Target, args: ExecArgs) -> anyhow::Result<ExitCode> {
    let client = target.client()?;
    let command = args.command()?;
    let (has_input, has_terminal) = (command.input, command.terminal.is_some());
    let id = RandomState::new().hash_one(std::process::id());
    let request = ExecRequest::Start { id, command: Box::new(command) };
    let (job, connection) = client.stream(&request::Exec::new(args.job, request)).await?;
    if args.detach {
        return Ok(ExitCode::SUCCESS);
    }
    let (output, printed) = print_in_background();
    // Signals are caught before raw mode begins, so that none of them leaves the terminal in it.
    let (signals, resized) = (forwarded_signals()?, signal(SignalKind::window_change())?);
    let raw_mode = if has_input && has_terminal { RawMode::enter() } else { None };
    let streams = Streams {
        client,
        job,
        id,
        has_terminal,
        raw_mode,
        signals,
        resized,
        stdin: has_input.then(read_stdin),
        sent: Unacknowledged::default(),
        output,
        printed,
        received_bytes: 0,
        printed_bytes: 0,
    };
    Ok(ExitCode::from(streams.run(connection).await?.shell_status()))
}

/// The client's side of a running command.
struct Streams {
    client: Client,
    job: ExecReply,
    id: u64,
    has_terminal: bool,
    raw_mode: Option<RawMode>,
    signals: mpsc::Receiver<i32>,
    resized: Signal,
    /// `None` without `-i`, and after end of file.
    stdin: Option<mpsc::Receiver<Option<Vec<u8>>>>,
    sent: Unacknowledged,
    output: std::sync::mpsc::Sender<Output>,
    /// The offset up to which output has been printed, after each piece.
    printed: mpsc::UnboundedReceiver<io::Result<u64>>,
    received_bytes: u64,
    printed_bytes: u64,
}

/// Why a connection is no longer used.
enum Ending {
    /// The command has exited.
    Exited(Exit),
    /// This process exits as if a signal had killed it.
    Signalled(i32),
    /// The job has migrated, or the connection broke.
    Interrupted,
}

impl Streams {
    async fn run(mut self, mut opened: Connection) -> anyhow::Result<Exit> {
        let exit = loop {
            match self.relay(opened.into_passed_stream()?.into()).await? {
                Ending::Exited(exit) => break exit,
                Ending::Signalled(signal) => return Ok(Exit::Signal(signal)),
                Ending::Interrupted => {}
            }
            opened = match self.resume().await {
                Ok(Ok(opened)) => opened,
                Ok(Err(signal)) => return Ok(Exit::Signal(signal)),
                Err(error) => {
                    self.flush().await?;
                    return Err(error).context("lost the connection to the command");
                }
            };
        };
        Ok(self.flush().await?.map_or(exit, Exit::Signal))
    }

    async fn relay(&mut self, connection: Connection) -> anyhow::Result<Ending> {
        let (mut receiver, mut sender) = connection.split();
        // Sending must not block receiving. The window bounds the data in the channel.
        let (outbox, mut messages) = mpsc::unbounded_channel::<ExecInput>();
        let sending = async {
            while let Some(message) = messages.recv().await
                && sender.send(&message).await.is_ok()
            {}
            // The receiving side sees a broken connection, too, after the last events.
            std::future::pending().await
        };
        let receiving = async {
            let send = |message| drop(outbox.send(message));
            let has_terminal = self.has_terminal;
            let resize = || terminal::window().filter(|_| has_terminal).map(ExecInput::Resize);
            send(ExecInput::Received { bytes: self.printed_bytes });
            resize().into_iter().chain(self.sent.messages.iter().cloned()).for_each(send);
            loop {
                let stdin = self.stdin.as_mut().filter(|_| self.sent.has_room());
                let input = async { stdin?.recv().await.or(Some(None)) };
                tokio::select! {
                    event = receiver.receive::<ExecEvent>() => match event {
                        Ok(Some(ExecEvent::Output(output))) => self.print(output),
                        Ok(Some(ExecEvent::Accepted { bytes, signals })) => self.sent.acknowledge(bytes, signals),
                        Ok(Some(ExecEvent::Exited(exit))) => return Ok(Ending::Exited(exit)),
                        _ => return Ok(Ending::Interrupted),
                    },
                    Some(printed) = self.printed.recv() => match self.note_printed(printed)? {
                        Some(signal) => return Ok(Ending::Signalled(signal)),
                        None => send(ExecInput::Received { bytes: self.printed_bytes }),
                    },
                    Some(bytes) = input => {
                        if bytes.is_none() {
                            self.stdin = None;
                        }
                        send(self.sent.push_input(bytes));
                    }
                    // With a terminal, the keys that send signals are input, and exiting hangs it up.
                    Some(signal) = self.signals.recv() => match self.raw_mode {
                        Some(_) => return Ok(Ending::Signalled(signal)),
                        None => send(self.sent.push_signal(signal)),
                    },
                    Some(()) = self.resized.recv() => resize().into_iter().for_each(send),
                }
            }
        };
        tokio::select! {
            ending = receiving => ending,
            ending = sending => ending,
        }
    }

    /// Connects to the command again. The inner error is a signal that has ended the wait.
    async fn resume(&mut self) -> anyhow::Result<Result<Connection, i32>> {
        let request = request::Exec::new(self.job.id.clone(), ExecRequest::Resume { id: self.id });
        let began = Instant::now();
        let mut opening = std::pin::pin!(async {
            loop {
                match self.client.stream(&request).await {
                    Ok((_, connection)) => return Ok(connection),
                    // A daemon that has just started knows no job of another node until it reaches the cluster store.
                    Err(ClientError::Api(error))
                        if !matches!(error.kind, ErrorKind::Unavailable | ErrorKind::NotFound) =>
                    {
                        return Err(error.into());
                    }
                    Err(error) if began.elapsed() > RESUME_TIMEOUT => return Err(error),
                    Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
                }
            }
        });
        // Signals wait for the end of a migration's pause.
        if let Ok(opened) = tokio::time::timeout(NOTICE_DELAY, &mut opening).await {
            return Ok(Ok(opened?));
        }
        let was_raw = self.raw_mode.take().is_some();
        crate::cli::shared::output::inform(&format!("lost the connection to job {}; reconnecting", self.job.name));
        let opened = tokio::select! {
            opened = opening => opened?,
            Some(signal) = self.signals.recv() => return Ok(Err(signal)),
        };
        if was_raw {
            self.raw_mode = RawMode::enter();
        }
        Ok(Ok(opened))
    }

    /// Queues a piece of output, unless it was received before.
    fn print(&mut self, output: Output) {
        if output.offset >= self.received_bytes {
            self.received_bytes = output.offset + output.bytes.len() as u64;
            // If the thread has exited, it has reported why.
            let _ = self.output.send(output);
        }
    }

    /// Records the result of a write. Returns SIGPIPE if the reader of the output is gone.
    fn note_printed(&mut self, printed: io::Result<u64>) -> anyhow::Result<Option<i32>> {
        match printed {
            Ok(bytes) => self.printed_bytes = bytes,
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(Some(libc::SIGPIPE)),
            Err(error) => return Err(error).context("can't print the command's output"),
        }
        Ok(None)
    }

    /// Waits until all received output is printed. Returns a signal that has ended the wait.
    async fn flush(&mut self) -> anyhow::Result<Option<i32>> {
        while self.printed_bytes < self.received_bytes {
            let signal = tokio::select! {
                biased;
                printed = self.printed.recv() => self.note_printed(printed.context("the output thread has exited")?)?,
                signal = self.signals.recv() => signal,
            };
            if signal.is_some() {
                return Ok(signal);
            }
        }
        Ok(None)
    }
}

/// The input and signals that the shim hasn't acknowledged, in order. They are sent again on each connection.
#[derive(Debug, Default)]
struct Unacknowledged {
    messages: VecDeque<ExecInput>,
    bytes: u64,
    accepted_bytes: u64,
    signals: u64,
}

impl Unacknowledged {
    fn has_room(&self) -> bool {
        self.bytes.saturating_sub(self.accepted_bytes) < WINDOW_BYTES
    }

    /// Records a chunk of input, or end of file, and returns its message.
    fn push_input(&mut self, bytes: Option<Vec<u8>>) -> ExecInput {
        let offset = self.bytes;
        self.bytes += bytes.as_ref().map_or(0, Vec::len) as u64;
        self.push(bytes.map_or(ExecInput::StdinEof, |bytes| ExecInput::Stdin { offset, bytes }))
    }

    fn push_signal(&mut self, signal: i32) -> ExecInput {
        self.signals += 1;
        self.push(ExecInput::Signal { index: self.signals - 1, signal })
    }

    fn push(&mut self, message: ExecInput) -> ExecInput {
        self.messages.push_back(message.clone());
        message
    }

    fn acknowledge(&mut self, accepted_bytes: u64, signals: u64) {
        self.accepted_bytes = self.accepted_bytes.max(accepted_bytes);
        self.messages.retain(|message| match message {
            ExecInput::Stdin { offset, bytes } => offset + bytes.len() as u64 > accepted_bytes,
            ExecInput::Signal { index, .. } => *index >= signals,
            _ => true,
        });
    }
}

/// Prints output on a separate thread, so that a slow reader doesn't keep the streams from following a migration.
fn print_in_background() -> (std::sync::mpsc::Sender<Output>, mpsc::UnboundedReceiver<io::Result<u64>>) {
    let (output, pieces) = std::sync::mpsc::channel::<Output>();
    let (report, printed) = mpsc::unbounded_channel();
    std::thread::spawn(move || {
        for Output { stream, offset, bytes } in pieces {
            let written = match stream {
                Stream::Out => io::stdout().write_all(&bytes).and_then(|()| io::stdout().flush()),
                Stream::Err => io::stderr().write_all(&bytes),
            };
            let has_failed = written.is_err();
            if report.send(written.map(|()| offset + bytes.len() as u64)).is_err() || has_failed {
                return;
            }
        }
    });
    (output, printed)
}
