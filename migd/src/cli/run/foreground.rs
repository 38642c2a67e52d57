//! `migd run`: streams a job's output from whichever node it runs on.
//!
//! The stream continues across migrations. After a daemon restart, the command reattaches at its last offset. Its
//! receipts make the job's log keep what it has yet to print. If output is missing all the same, the command fails.

use std::collections::VecDeque;
use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use tokio::sync::mpsc;

use super::environment;
use super::printer::Printer;
use crate::cli::Target;
use crate::cli::arguments::RunArgs;
use crate::cli::examine::attach::{self, AttachArgs};
use crate::cli::examine::fetch;
use crate::cli::shared::mobility;
use crate::cli::shared::output::{inform, warning};
use crate::cli::shared::streams::{forwarded_signals, open_with_retry, random_id, read_stdin};
use api::exec::ExecReply;
use api::{
    ApiError, AttachEvent, AttachInput, Client, ClientError, Connection, ContainerOptions, ErrorKind, Exit, Isolation,
    Limits, ReaderId, Receiver, RunRequest, Sender, request,
};

/// Bytes of standard input that may be sent before the job's shim has accepted them.
const WINDOW: u64 = 256 << 10;
/// After this time a job in the foreground has opened its files, and is checked for obstacles.
const CHECK_DELAY: Duration = Duration::from_secs(3);

/// `migd run`.
pub async fn run(target: &Target, args: RunArgs) -> anyhow::Result<ExitCode> {
    let (client, node) = target.client_for_run();
    let limits = Limits { memory_bytes: args.memory, milli_cpus: args.cpus, pids: args.pids };
    let isolation = Isolation {
        cap_drop: args.cap_drop.into_iter().collect(),
        cap_add: args.cap_add.into_iter().collect(),
        no_new_privileges: args.no_new_privileges,
        multicast: args.multicast,
        limits,
    };
    let notify = args.notify.then(|| ("NOTIFY_SOCKET".to_owned(), Some(api::upgrade::NOTIFY_SOCKET.to_owned())));
    let is_container = args.container.choice.is_given();
    let inherited =
        if is_container { Vec::new() } else { environment::inherited(args.preserve_env, args.user.is_some())? };
    let mut overrides = ContainerOptions {
        workdir: args.workdir.as_ref().map(|directory| directory.display().to_string()),
        ..Default::default()
    };
    (overrides.stop_signal, overrides.health) = (args.lifecycle.stop_signal, args.health.to_options());
    let request = RunRequest {
        name: args.name,
        argv: args.argv,
        env: environment::build(inherited, &args.env_file, args.env.into_iter().chain(notify))?,
        cwd: if is_container { "/".to_owned() } else { cwd(args.workdir)? },
        node,
        address: args.address,
        user: args.user,
        isolation,
        restart: args.restart,
        in_place_of: None,
    };
    let storage = args.storage.into_request(is_container);
    let network = api::NetworkRules::new(args.publish, args.allow);
    let mut definition = api::JobDefinition { storage, network, ..api::JobDefinition::new(request) };
    args.constraints.to_update().apply_to(&mut definition.constraints);
    definition
        .update_standby(&args.standby.to_update())
        .map_err(|problem| api::ApiError::new(api::ErrorKind::Invalid, problem))?;
    (definition.net_threads, definition.tcp) = (args.net_threads, args.tcp);
    definition.possible_cpus = args.possible_cpus.and_then(std::num::NonZeroU16::new);
    args.terminal.apply(&mut definition, args.detach)?;
    args.lifecycle.apply(&mut definition, args.detach, args.ready.wait);
    // This depends on the restart policy.
    args.health.apply(&mut definition)?;
    args.container.apply(&client, &mut definition, overrides).await?;
    args.settings.apply(&mut definition);
    let (is_foreground, reader) = (!args.detach && !args.ready.wait, ReaderId(random_id()?));
    definition.first_reader = is_foreground.then(|| api::FirstReader::new(reader));
    let job = match args.job {
        Some(job) => {
            let request = api::LifecycleRequest::AddContainer(Box::new(definition));
            client.call(&request::Lifecycle::new(job, request)).await?.job
        }
        None => client.call(&request::Run::new(Box::new(definition))).await?,
    };
    if !is_foreground {
        let print_failed =
            || format!("job {} ({}) runs in the background, but its ID can't be printed", job.name, job.id);
        crate::cli::shared::output::result(&job, &format!("{}\n", job.id)).with_context(print_failed)?;
        let code = super::ready::wait(&client, &job, &args.ready).await;
        // A script that starts many jobs isn't made to wait for the check.
        if code == ExitCode::SUCCESS && (args.ready.wait || io::stderr().is_terminal()) {
            mobility::warn(&client, &job).await;
        }
        return Ok(code);
    }
    let _check = (io::stderr().is_terminal() && !args.terminal.tty).then(|| {
        let (client, job) = (client.clone(), job.clone());
        AbortOnDrop(tokio::spawn(async move {
            tokio::time::sleep(CHECK_DELAY).await;
            mobility::warn(&client, &job).await;
        }))
    });
    let console = ExecReply {
        id: job.id.to_string(),
        name: job.name,
        node: job.node,
        terminal: args.terminal.tty,
        ..ExecReply::default()
    };
    let mut session = Session::new(client.clone(), &console, reader);
    let code = match console.terminal {
        true => session.interact(&console, args.terminal.interactive).await?,
        false => ExitCode::from(session.run(read_stdin()).await?.shell_status()),
    };
    if session.node != console.node {
        fetch::after_exit(&client, (&console.id, &console.name), &console.node).await?;
    }
    args.lifecycle.clean_up(&client, &console.id).await;
    Ok(code)
}

/// `migd attach`.
pub async fn attach(target: &Target, args: AttachArgs) -> anyhow::Result<ExitCode> {
    let client = target.client()?;
    let console = attach::describe(&client, args.job).await?;
    Session::new(client, &console, ReaderId(random_id()?)).interact(&console, !args.no_stdin).await
}

fn cwd(workdir: Option<PathBuf>) -> anyhow::Result<String> {
    let path = match workdir {
        Some(dir) => std::path::absolute(&dir).with_context(|| format!("--workdir {}", dir.display()))?,
        None => std::env::current_dir().context("the current directory no longer exists; use --workdir DIR")?,
    };
    path.into_os_string().into_string().map_err(|path| anyhow::anyhow!("the working directory {path:?} is not UTF-8"))
}

/// A job in the foreground.
struct Session {
    client: Client,
    job: ExecReply,
    /// The node where the job runs.
    node: String,
    reader: ReaderId,
    /// Whether the current connection has announced that it takes receipts.
    sends_receipts: bool,
    input: Input,
    printer: Printer,
    /// The number of SIGPIPEs that the job was sent.
    broken_pipes: usize,
}

/// Tracks how much of standard input the job's shim has accepted.
#[derive(Debug, Default)]
struct Input {
    /// Bytes read.
    read: u64,
    /// Bytes that the job's shim has accepted.
    accepted: u64,
    /// Unacknowledged chunks with their offsets, resent after a reconnect.
    pending: VecDeque<(u64, Vec<u8>)>,
    eof: bool,
}

/// How a connection to the daemon ended.
enum Disconnect {
    Exited(Exit),
    /// The connection broke; the daemon may be restarting.
    Broken(io::Error),
}

impl Session {
    fn new(client: Client, job: &ExecReply, reader: ReaderId) -> Self {
        let input = Input { read: job.input_bytes, accepted: job.input_bytes, ..Input::default() };
        let (node, printer) = (job.node.clone(), Printer::start(job.output_bytes));
        Self { client, job: job.clone(), node, reader, sends_receipts: false, input, printer, broken_pipes: 0 }
    }

    async fn interact(&mut self, job: &ExecReply, has_input: bool) -> anyhow::Result<ExitCode> {
        attach::interact(&self.client.clone(), job, has_input, async |stdin| self.run(stdin).await).await
    }

    async fn run(&mut self, mut stdin: attach::Stdin) -> anyhow::Result<Exit> {
        let mut signals = forwarded_signals()?;
        let exit = self.follow(&mut signals, &mut stdin).await;
        tokio::select! {
            biased;
            () = self.printer.flush() => {}
            Some(signal) = signals.recv() => {
                anyhow::bail!("signal {signal} has interrupted the printing of the output of job {}", self.job.name);
            }
        }
        self.check_printer().and(exit)
    }

    /// Receives the job's output until it exits.
    async fn follow(&mut self, signals: &mut mpsc::Receiver<i32>, stdin: &mut attach::Stdin) -> anyhow::Result<Exit> {
        loop {
            let (receiver, sender) = self.connect(signals).await?.split();
            match self.relay(receiver, sender, signals, stdin).await? {
                Disconnect::Exited(exit) => {
                    if exit == Exit::Lost {
                        inform(&format!("job {} was lost: its shim on node {} died", self.job.name, self.node));
                    }
                    return Ok(exit);
                }
                Disconnect::Broken(error) => {
                    inform(&format!(
                        "lost the connection to the daemon ({error}); job {} is still running; reconnecting",
                        self.job.name
                    ));
                }
            }
        }
    }

    /// Attaches at the offset reached; waits for a daemon that is restarting.
    async fn connect(&mut self, signals: &mut mpsc::Receiver<i32>) -> anyhow::Result<Connection> {
        let request = request::Attach::new(self.job.id.clone(), self.printer.queued(), true);
        self.sends_receipts = false;
        // Signals end this wait only while the daemon is down; otherwise the daemon forwards them to the job.
        match self.client.stream(&request).await {
            Ok((_, connection)) => return Ok(connection),
            Err(ClientError::Api(error)) if error.kind != ErrorKind::Unavailable => {
                return Err(ClientError::Api(error).into());
            }
            Err(_) => {}
        }
        tokio::select! {
            opened = open_with_retry(&self.client, &request) => Ok(opened?),
            Some(signal) = signals.recv() => {
                let name = &self.job.name;
                anyhow::bail!("can't forward signal {signal}, because the daemon is down; job {name} is still running");
            }
        }
    }

    async fn relay(
        &mut self,
        mut receiver: Receiver,
        mut sender: Sender,
        signals: &mut mpsc::Receiver<i32>,
        stdin: &mut mpsc::Receiver<Option<Vec<u8>>>,
    ) -> anyhow::Result<Disconnect> {
        // Sending must not block receiving: a job may read its input only after its output has been read. `WINDOW`
        // bounds the data in the channel.
        let (outbox, mut messages) = mpsc::unbounded_channel::<AttachInput>();
        let sending = tokio::spawn(async move {
            while let Some(message) = messages.recv().await {
                // The receiving side sees the broken connection, too.
                if sender.send(&message).await.is_err() {
                    return;
                }
            }
        });
        let _sending = AbortOnDrop(sending);
        for message in self.input.pending.iter().map(chunk).chain(self.input.eof.then_some(AttachInput::StdinEof)) {
            let _ = outbox.send(message);
        }
        loop {
            let may_read = !self.input.eof && self.input.read - self.input.accepted < WINDOW;
            let message = tokio::select! {
                event = receiver.receive::<AttachEvent>(), if self.printer.has_room() => match event {
                    Ok(Some(event)) => match self.handle_event(event)? {
                        Action::Exited(exit) => return Ok(Disconnect::Exited(exit)),
                        Action::Reply(message) => Some(message),
                        Action::Nothing => None,
                    },
                    Ok(None) => return Ok(Disconnect::Broken(io::ErrorKind::UnexpectedEof.into())),
                    Err(error) => return Ok(Disconnect::Broken(error)),
                },
                () = self.printer.advanced() => {
                    self.check_printer()?;
                    // When the reader of the output is gone, the job gets SIGPIPE, as it would without migd.
                    let broken_pipes = self.printer.progress().broken_pipes;
                    if std::mem::replace(&mut self.broken_pipes, broken_pipes) < broken_pipes {
                        let _ = outbox.send(AttachInput::Signal { signal: nix::libc::SIGPIPE });
                    }
                    self.sends_receipts.then(|| self.receipt())
                }
                Some(signal) = signals.recv() => Some(AttachInput::Signal { signal }),
                bytes = stdin.recv(), if may_read => Some(self.input.take(bytes.flatten())),
            };
            if let Some(message) = message {
                let _ = outbox.send(message);
            }
        }
    }

    fn receipt(&self) -> AttachInput {
        AttachInput::Receipt { reader: self.reader, offset: self.printer.progress().printed }
    }

    fn check_printer(&self) -> anyhow::Result<()> {
        let (name, Some(error)) = (&self.job.name, self.printer.progress().failure) else { return Ok(()) };
        let error = ApiError::new(ErrorKind::Internal, format!("can't print the output of job {name}: {error}"));
        Err(error.hint(self.remains()).into())
    }

    /// Fails if output is missing before `offset`. A person at a terminal only gets a warning.
    fn check_continuity(&self, offset: u64) -> Result<(), ApiError> {
        let (name, node, next) = (&self.job.name, &self.node, self.printer.queued());
        let Some(missing @ 1..) = offset.checked_sub(next) else { return Ok(()) };
        let message = format!(
            "the output of job {name} is incomplete: its log on node {node} lacks {missing} bytes after the first {next}, \
             because the disk was full or the log was rotated while this command was disconnected"
        );
        if self.job.terminal {
            warning(&message);
            return Ok(());
        }
        Err(ApiError::new(ErrorKind::Internal, message).hint(self.remains()))
    }

    /// The hint for a failure that leaves the job behind.
    fn remains(&self) -> String {
        let name = &self.job.name;
        format!("the job may still be running: `migd logs {name}` shows its output, `migd kill {name}` stops it")
    }

    fn handle_event(&mut self, event: AttachEvent) -> anyhow::Result<Action> {
        match event {
            AttachEvent::Output(output) => {
                self.check_continuity(output.offset)?;
                self.printer.push(output);
                Ok(Action::Nothing)
            }
            AttachEvent::Accepted { bytes, takes_receipts } => {
                self.input.accept(bytes);
                let is_first = takes_receipts && !std::mem::replace(&mut self.sends_receipts, true);
                Ok(if is_first { Action::Reply(self.receipt()) } else { Action::Nothing })
            }
            AttachEvent::Moved { node } => {
                self.node = node;
                Ok(Action::Nothing)
            }
            AttachEvent::Exited(exit) => Ok(Action::Exited(exit)),
            AttachEvent::Failed(error) => Err(ClientError::from(error).into()),
            AttachEvent::CaughtUp => Ok(Action::Nothing),
        }
    }
}

/// Aborts a task at the end of a scope.
struct AbortOnDrop(tokio::task::JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

enum Action {
    Nothing,
    Reply(AttachInput),
    Exited(Exit),
}

fn chunk((offset, bytes): &(u64, Vec<u8>)) -> AttachInput {
    AttachInput::Stdin { offset: *offset, bytes: bytes.clone() }
}

impl Input {
    /// Records a chunk of input and returns the message for it. `None` means end of file.
    fn take(&mut self, bytes: Option<Vec<u8>>) -> AttachInput {
        let Some(bytes) = bytes else {
            self.eof = true;
            return AttachInput::StdinEof;
        };
        let entry = (self.read, bytes);
        self.read += entry.1.len() as u64;
        let message = chunk(&entry);
        self.pending.push_back(entry);
        message
    }

    fn accept(&mut self, bytes: u64) {
        if self.pending.is_empty() {
            // Another client has sent input.
            self.read = self.read.max(bytes);
        }
        self.accepted = bytes.clamp(self.accepted, self.read);
        let accepted = self.accepted;
        self.pending.retain(|(offset, bytes)| offset + bytes.len() as u64 > accepted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_is_kept_until_the_shim_accepts_it() {
        let mut input = Input::default();
        input.take(Some(b"abc".to_vec()));
        let message = input.take(Some(b"de".to_vec()));
        assert_eq!(message, AttachInput::Stdin { offset: 3, bytes: b"de".to_vec() });
        input.accept(3);
        assert_eq!(input.pending, [(3, b"de".to_vec())]);
        input.accept(1);
        assert_eq!(input.accepted, 3, "never goes back");
        input.accept(99);
        assert_eq!(input.accepted, 5, "never beyond what was read");
        assert!(input.pending.is_empty());
        assert_eq!(input.take(None), AttachInput::StdinEof);
        assert!(input.eof);
    }
}
