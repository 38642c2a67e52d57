//! Further commands in a container: `kubectl exec`, probes and [hooks]. They run wherever the job is.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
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
    /// A hook whose container isn't really starting or stopping.
    Skipped,
    Request(Arc<Container>, u16, String),
    Command(Arc<Container>, Command),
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
    if let Some((moment, action)) = hooks::decode(&argv) {
        let is_due = match moment {
            Moment::PostStart => is_launched(&container).await,
            Moment::PreStop => container.pod.view().await?.is_holder,
        };
        argv = match action {
            _ if !is_due => return Ok(Started::Skipped),
            Action::Exec(argv) => argv,
            Action::HttpGet { port, path, headers } => {
                let headers = String::from_iter(headers.iter().map(|header| format!("{header}\r\n")));
                let text = format!("GET /{} HTTP/1.0\r\n{headers}\r\n", path.trim_start_matches('/'));
                return Ok(Started::Request(container, port, text));
            }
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
            Started::Request(container, port, text) => tokio::select! {
                sent = get(&container, port, &text) => sent.map(|()| 0),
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

/// Like the kubelet, this accepts any response.
async fn get(container: &Container, port: u16, request: &str) -> anyhow::Result<()> {
    let job = container.pod.view().await?.job.context("the pod's job is gone")?;
    let mut stream = TcpStream::connect((job.address, port)).await?;
    stream.write_all(request.as_bytes()).await?;
    Ok(stream.read_u8().await.map(drop)?)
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
