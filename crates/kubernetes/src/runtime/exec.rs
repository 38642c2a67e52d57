//! Further commands in a container: `kubectl exec`, probes and [hooks]. They run wherever the job is.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use api::exec::{ExecCommand, ExecEvent, ExecInput, ExecRequest, WindowSize};
use api::{Connection, Output, Stream, request};
use oci_spec::runtime::Process;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;

use super::container::{Container, KILLED, Phase, status_of};
use super::definition::environment;
use super::pod::{POLL_INTERVAL, explain};
use super::stdio::{Input, Outputs};
use crate::hooks::{self, Action, Moment};
use crate::startup_probes::{self, Check};

/// How long a command waits for a daemon that is down. The job keeps it for longer.
const RESUME_TIMEOUT: Duration = Duration::from_secs(60);

/// What containerd has asked of a command so far. It is sent again on each connection.
#[derive(Debug, Clone, Default)]
pub struct Controls {
    pub signals: Vec<i32>,
    pub window: Option<WindowSize>,
}

/// A command that has started.
#[derive(Debug)]
pub enum Started {
    /// A hook or startup probe whose container isn't really starting or stopping.
    Skipped,
    Request(Arc<Container>, Request),
    Command(Arc<Container>, Command),
}

/// A connection to a port of the pod.
#[derive(Debug)]
pub struct Request {
    port: u16,
    /// The path and the headers of a GET request.
    get: Option<(String, Vec<String>)>,
    /// Like the kubelet, a hook accepts any response.
    is_probe: bool,
}

/// A command in the job.
#[derive(Debug)]
pub struct Command {
    selector: String,
    id: u64,
    connection: Connection,
}

/// Starts a command.
pub async fn start(container: Arc<Container>, process: &Process, has_input: bool) -> anyhow::Result<Started> {
    let mut argv = process.args().clone().unwrap_or_default();
    let hook = hooks::decode(&argv).map(|(moment, action)| (moment, Check::Act(action)));
    let is_probe = hook.is_none();
    if let Some((moment, check)) = hook.or_else(|| Some((Moment::PostStart, startup_probes::decode(&argv)?))) {
        let is_due = match moment {
            Moment::PostStart => is_launched(&container).await,
            Moment::PreStop => container.pod.view().await?.is_holder,
        };
        argv = match check {
            _ if !is_due => return Ok(Started::Skipped),
            Check::Act(Action::Exec(argv)) => argv,
            Check::Act(Action::HttpGet { port, path, headers }) => {
                return Ok(Started::Request(container, Request { port, get: Some((path, headers)), is_probe }));
            }
            Check::Connect(port) => return Ok(Started::Request(container, Request { port, get: None, is_probe })),
        };
    }
    let mut command = ExecCommand::new(argv);
    // The job's own environment stays, also where this pod would have another.
    command.env = environment(process).into_iter().filter(|(name, _)| name == "TERM").collect();
    (command.input, command.terminal) = (has_input, (process.terminal() == Some(true)).then(WindowSize::default));
    let (selector, id) = (container.selector()?, RandomState::new().hash_one(()));
    let request = ExecRequest::Start { id, command: Box::new(command) };
    let connection = open(&container, &selector, request).await?;
    Ok(Started::Command(container, Command { selector, id, connection }))
}

/// Whether this pod has really started the container. The holder waits for that.
async fn is_launched(container: &Container) -> bool {
    while matches!(container.phase(), Phase::Waiting) && container.pod.was_holder() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    matches!(container.phase(), Phase::Running { is_adopted: false, .. })
}

impl Started {
    /// Copies its streams, and returns its exit status.
    pub async fn finish(self, input: Input, mut outputs: Outputs, mut controls: watch::Receiver<Controls>) -> u32 {
        let result = match self {
            Started::Skipped => Ok(0),
            Started::Request(container, request) => tokio::select! {
                sent = request.send(&container) => sent.map(|()| 0),
                _ = controls.changed() => Ok(KILLED),
            },
            Started::Command(container, command) => command.follow(&container, input, &mut outputs, controls).await,
        };
        let error = match result {
            Ok(status) => return status,
            Err(error) => format!("migd: {}\n", explain(&error)),
        };
        let _ = outputs.write(&Output { stream: Stream::Err, offset: outputs.offset, bytes: error.into() }).await;
        KILLED
    }
}

impl Request {
    async fn send(self, container: &Container) -> anyhow::Result<()> {
        let job = container.pod.view().await?.job.context("the pod's job is gone")?;
        let mut stream = TcpStream::connect((job.address, self.port)).await?;
        let Some((path, mut headers)) = self.get else { return Ok(()) };
        for (name, value) in [("Host:", stream.peer_addr()?.to_string()), ("Connection:", "close".to_owned())] {
            if !headers.iter().any(|own| own.to_lowercase().starts_with(&name.to_lowercase())) {
                headers.push(format!("{name} {value}"));
            }
        }
        let text = format!("GET /{} HTTP/1.1\r\n{}\r\n\r\n", path.trim_start_matches('/'), headers.join("\r\n"));
        stream.write_all(text.as_bytes()).await?;
        let mut status = *b"HTTP/1.1 200";
        stream.read_exact(&mut status).await?;
        let is_good = matches!(status, [.., b'2' | b'3', _, _]);
        ensure!(is_good || !self.is_probe, "the response was {}", status.escape_ascii());
        Ok(())
    }
}

async fn open(container: &Container, selector: &str, request: ExecRequest) -> anyhow::Result<Connection> {
    let (_, reply) = container.pod.daemon.stream(&request::Exec::new(selector.to_owned(), request)).await?;
    Ok(reply.into_passed_stream()?.into())
}

impl Command {
    async fn follow(
        self,
        container: &Container,
        mut input: Input,
        outputs: &mut Outputs,
        mut controls: watch::Receiver<Controls>,
    ) -> anyhow::Result<u32> {
        let mut connection = self.connection;
        loop {
            // Any error means that the job has migrated, or a daemon has restarted.
            if let Ok(status) = relay(connection, &mut input, outputs, &mut controls).await {
                return Ok(status);
            }
            let deadline = Instant::now() + RESUME_TIMEOUT;
            connection = loop {
                match open(container, &self.selector, ExecRequest::Resume { id: self.id }).await {
                    Ok(connection) => break connection,
                    Err(error) if Instant::now() > deadline || container.selector().is_err() => return Err(error),
                    Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
                }
            };
        }
    }
}

async fn relay(
    connection: Connection,
    input: &mut Input,
    outputs: &mut Outputs,
    controls: &mut watch::Receiver<Controls>,
) -> anyhow::Result<u32> {
    let (mut receiver, mut sender) = connection.split();
    let chunk = |input: &Input| {
        input.pending().map_or(ExecInput::StdinEof, |bytes| ExecInput::Stdin { offset: input.offset, bytes })
    };
    let mut outbox = vec![ExecInput::Received { bytes: outputs.offset }, chunk(input)];
    controls.mark_changed();
    loop {
        for message in outbox.drain(..) {
            // The last events may still be waiting to be read.
            let _ = sender.send(&message).await;
        }
        tokio::select! {
            event = receiver.receive() => match event? {
                Some(ExecEvent::Output(output)) => {
                    outputs.write(&output).await?;
                    outbox.push(ExecInput::Received { bytes: outputs.offset });
                }
                Some(ExecEvent::Accepted { bytes, .. }) => input.accept(bytes),
                Some(ExecEvent::Exited(exit)) => return Ok(status_of(exit)),
                _ => bail!("the stream was interrupted"),
            },
            () = input.read() => outbox.push(chunk(input)),
            Ok(()) = controls.changed() => {
                let Controls { signals, window } = controls.borrow_and_update().clone();
                outbox.extend(window.map(ExecInput::Resize));
                outbox.extend((0..).zip(signals).map(|(index, signal)| ExecInput::Signal { index, signal }));
            }
        }
    }
}
