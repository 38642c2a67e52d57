//! Streams a job's output and input, wherever the job runs and across migrations.
//!
//! Three layers share the interface [`Attachment`]: [`local`] attaches to a job on this node (to its shim, or to its
//! log after it has exited), [`at`] to a job on any node until it migrates, and [`following`] to a job until it exits.
//!
//! Output and input never block each other on any layer, because a job may read only after its output was consumed, or
//! write only after it got input. Output is limited by its reader's speed. Input is limited by the sender's window, so
//! the input channels are unbounded.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, AttachEvent, AttachInput, Connection, ErrorKind, Output, PartId, Reply, ShimRequest, Stream};
use daemon_node::node::containers::Part;
use daemon_node::node::registry::{LocalJob, Phase};
use daemon_node::node::{Node, locate};
use daemon_node::peer::{PeerStream, protocol, request};
use daemon_node::task::{self, boxed};
use host::job_log::{Frame, Snapshot};
use tokio::sync::mpsc;

use super::follow::{Closure, LOCATE_TIMEOUT, Retries};
use crate::run::signals;

/// Capacity of the event channel. It is small, so that a slow reader applies backpressure.
const QUEUE: usize = 16;
/// How long the report of a job's exit waits for its name and addresses to be released, so that the next job can use
/// them at once.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the job's shim may take to confirm that a client has detached.
const DETACH_TIMEOUT: Duration = Duration::from_secs(10);

/// An open stream of a job's output and input. It ends when `events` ends; dropping it detaches.
#[derive(Debug)]
pub struct Attachment {
    /// The job's output and its exit status.
    pub events: mpsc::Receiver<AttachEvent>,
    /// Input for the job.
    pub input: mpsc::UnboundedSender<AttachInput>,
}

/// The other side of an [`Attachment`].
struct Pump {
    events: mpsc::Sender<AttachEvent>,
    input: mpsc::UnboundedReceiver<AttachInput>,
}

impl Attachment {
    fn new() -> (Attachment, Pump) {
        let (events, events_receiver) = mpsc::channel(QUEUE);
        let (input, input_receiver) = mpsc::unbounded_channel();
        (Attachment { events: events_receiver, input }, Pump { events, input: input_receiver })
    }
}

/// The job to attach to, and the part of its output to send.
#[derive(Debug, Clone)]
pub struct Request {
    /// The job's full ID, or `ID/NAME` for one run of a container.
    pub id: PartId,
    /// Where in the output to begin.
    pub from_offset: u64,
    /// Whether to continue with new output after the existing output.
    pub follow: bool,
    /// Without `follow`: how many of the last lines to send.
    pub tail: Option<u64>,
    /// Whether the client will send input.
    pub input: bool,
}

/// Attaches to a job on this node until it exits or migrates.
pub fn local(part: Part, request: Request) -> Attachment {
    let (attachment, mut pump) = Attachment::new();
    task::spawn(async move {
        let job = &part.job;
        if !request.follow && send_existing_output(&part, &request, &pump).await {
            return;
        }
        let mut next = request.from_offset;
        if !matches!(job.status().phase, Phase::Ended(_)) && from_shim(&part, &request, &mut next, &mut pump).await {
            return;
        }
        // The shim sent no final event; the supervisor finds out how the job exited.
        let last = match Closure::of(job).await {
            Closure::Exited(ended) => {
                let end = ended.output_bytes.filter(|_| part.added().is_none());
                match send_rest(&part, next, end, &pump).await {
                    Ok(()) => {
                        job.wait_released(RELEASE_TIMEOUT).await;
                        let own = part.status().and_then(|(own, _)| own.exit);
                        AttachEvent::Exited(own.map_or(ended.exit, |own| own.exit))
                    }
                    Err(error) => AttachEvent::Failed(unreadable(job, &error)),
                }
            }
            Closure::Moved(to) => AttachEvent::Moved { node: to },
            Closure::Failed(error) => AttachEvent::Failed(error),
        };
        // The client may have detached.
        let _ = pump.events.send(last).await;
    });
    attachment
}

/// Sends the current content of a running job's log, without later output. Returns `false` if the job doesn't run on
/// this node.
async fn send_existing_output(part @ Part { job, .. }: &Part, request: &Request, pump: &Pump) -> bool {
    let snapshot = Snapshot::take(&part.log());
    // Checked after the log was opened, because the log of a job that moves away is removed.
    if !matches!(job.status().phase, Phase::Running | Phase::Moving { .. }) {
        return false;
    }
    let last = match send_log(snapshot, request, pump).await {
        Ok(()) => AttachEvent::CaughtUp,
        Err(error) => AttachEvent::Failed(unreadable(job, &error)),
    };
    // The client may have detached.
    let _ = pump.events.send(last).await;
    true
}

async fn send_log(snapshot: io::Result<Snapshot>, request: &Request, pump: &Pump) -> io::Result<()> {
    let snapshot = snapshot?;
    let tail = request.tail.map_or(Ok(0), |lines| snapshot.tail_offset(lines))?;
    send_frames(&snapshot, request.from_offset.max(tail), pump).await.map(drop)
}

/// Sends the output from `next` on, and returns the offset reached.
async fn send_frames(snapshot: &Snapshot, mut next: u64, pump: &Pump) -> io::Result<u64> {
    for frame in snapshot.frames(next) {
        let Frame { stream, offset, bytes, .. } = frame?;
        next = offset + bytes.len() as u64;
        if pump.events.send(AttachEvent::Output(Output { stream, offset, bytes })).await.is_err() {
            break;
        }
    }
    Ok(next)
}

/// Forwards events and input between a shim and the pump. `true` after a final event, or when the client has detached.
async fn from_shim(part @ Part { job, container }: &Part, request: &Request, next: &mut u64, pump: &mut Pump) -> bool {
    let Request { from_offset, follow, input, .. } = *request;
    let Ok(mut connection) = Connection::connect(&job.paths.socket()).await else { return false };
    let name = part.added().map(str::to_owned);
    let sent = match container {
        Some(_) => connection.send(&ShimRequest::AttachContainer { name, from_offset, follow, input }).await,
        None => connection.send(&ShimRequest::Attach { from_offset, follow, input }).await,
    };
    if sent.is_err() {
        return false;
    }
    match connection.receive::<Reply<()>>().await {
        Ok(Some(Reply::Ok(()))) => {}
        Ok(Some(Reply::Error(error))) => {
            let _ = pump.events.send(AttachEvent::Failed(error)).await;
            return true;
        }
        Ok(None) | Err(_) => return false,
    }
    let (mut receiver, mut sender) = connection.split();
    let output = async {
        loop {
            let event = tokio::select! {
                event = receiver.receive::<AttachEvent>() => event,
                () = pump.events.closed() => return true,
            };
            let Ok(Some(event)) = event else { return false };
            if let AttachEvent::Output(output) = &event {
                *next = output.offset + output.bytes.len() as u64;
            }
            let last = is_final(&event);
            if matches!(event, AttachEvent::Exited(_)) && container.is_none() {
                job.wait_released(RELEASE_TIMEOUT).await;
            }
            if pump.events.send(event).await.is_err() || last {
                return true;
            }
        }
    };
    let input = async {
        while let Some(message) = pump.input.recv().await {
            if sender.send(&message).await.is_err() {
                break;
            }
        }
        // Only the output decides when the stream ends.
        std::future::pending::<()>().await;
    };
    tokio::select! {
        ended = output => ended,
        () = input => false,
    }
}

/// Sends the output of an exited job from `next` on, and marks a gap if the log stops short of `end`. The snapshot
/// outlasts the job's removal.
async fn send_rest(part: &Part, next: u64, end: Option<u64>, pump: &Pump) -> io::Result<()> {
    let reached = send_frames(&Snapshot::take(&part.log())?, next, pump).await?;
    if let Some(offset) = end.filter(|end| *end > reached) {
        // The client may have detached.
        let _ = pump.events.send(AttachEvent::Output(Output { stream: Stream::Out, offset, bytes: Vec::new() })).await;
    }
    Ok(())
}

/// Whether an event is the last of its stream. In a stream of [`following`] others can come after `Moved`.
pub(crate) fn is_final(event: &AttachEvent) -> bool {
    match event {
        AttachEvent::Output(_) | AttachEvent::Accepted { .. } => false,
        AttachEvent::CaughtUp | AttachEvent::Exited(_) | AttachEvent::Moved { .. } | AttachEvent::Failed(_) => true,
    }
}

/// Attaches to a job on node `node_name` until it exits or migrates.
///
/// # Errors
/// If that node does not respond or does not have the job.
async fn at(node: &Arc<Node>, node_name: &str, request: Request) -> Result<Attachment, ApiError> {
    if node_name == node.name {
        return Ok(local(locate::local_part(&node.jobs, &request.id)?, request));
    }
    let target = node.members.find(node_name).await?;
    let mut connection = node.peers.connect(target.peer).await?;
    let Request { id, from_offset, follow, tail, input } = request;
    let ask = request::Attach { id, from_offset, follow, tail, input };
    let broken = |error: std::io::Error| {
        ApiError::new(ErrorKind::Unavailable, format!("the connection to node {node_name} broke: {error}"))
    };
    Result::from(connection.request(ask).await.map_err(broken)?)?;
    let (attachment, mut pump) = Attachment::new();
    let (mut read_half, mut write_half) = tokio::io::split(connection.stream);
    let events = pump.events.clone();
    let reader = task::spawn(async move {
        while let Ok(Some(event)) = protocol::read::<AttachEvent>(&mut read_half).await {
            let last = is_final(&event);
            if events.send(event).await.is_err() || last {
                return;
            }
        }
        let lost = ApiError::new(ErrorKind::Unavailable, "the connection to the job's node broke");
        let _ = events.send(AttachEvent::Failed(lost)).await;
    });
    task::spawn(async move {
        loop {
            let message = tokio::select! {
                message = pump.input.recv() => message,
                () = pump.events.closed() => None,
            };
            let Some(message) = message else { break };
            if protocol::write(&mut write_half, &message).await.is_err() {
                break;
            }
        }
        // Input may end long before the output does, so the connection stays open until the client has detached.
        pump.events.closed().await;
        reader.abort();
    });
    Ok(attachment)
}

/// Serves an attachment to another daemon over its connection.
#[boxed]
pub async fn serve_peer(stream: PeerStream, mut attachment: Attachment) -> std::io::Result<()> {
    let (mut read_half, mut write_half) = tokio::io::split(stream);
    let input = attachment.input.clone();
    let reader = task::spawn(async move {
        while let Ok(Some(message)) = protocol::read::<AttachInput>(&mut read_half).await {
            // Input after the job's exit is discarded. Reading continues in order to detect the peer's disconnect.
            let _ = input.send(message);
        }
    });
    let mut reader = reader;
    let result = loop {
        tokio::select! {
            event = attachment.events.recv() => {
                let Some(event) = event else { break Ok(()) };
                if let Err(error) = protocol::write(&mut write_half, &event).await {
                    break Err(error);
                }
            }
            _ = &mut reader => return Ok(()),
        }
    };
    reader.abort();
    result
}

/// Attaches to a job until it exits, and reattaches after each migration. [`AttachEvent::Moved`] doesn't end this
/// stream.
pub fn following(node: Arc<Node>, node_name: String, request: Request) -> Attachment {
    let (attachment, pump) = Attachment::new();
    task::spawn(async move {
        let follower = Follower {
            node,
            node_name,
            request,
            pump,
            pending: VecDeque::new(),
            accepted: 0,
            eof: false,
            receipt: None,
            takes_receipts: false,
            has_detached: false,
            retries: Retries::new(LOCATE_TIMEOUT),
        };
        follower.run().await;
    });
    attachment
}

struct Follower {
    node: Arc<Node>,
    node_name: String,
    /// `from_offset` advances with the output that was forwarded.
    request: Request,
    pump: Pump,
    /// Input that no shim has accepted yet; sent again to the job's next shim.
    pending: VecDeque<(u64, Vec<u8>)>,
    accepted: u64,
    eof: bool,
    /// The client's latest receipt; sent again to the job's next shim.
    receipt: Option<AttachInput>,
    /// Whether the current attachment has announced that it takes receipts.
    takes_receipts: bool,
    has_detached: bool,
    retries: Retries,
}

/// How one attachment of a [`Follower`] ended.
enum Ending {
    /// The job has migrated to the named node.
    Moved(String),
    /// The connection broke, and the job must be located again.
    Lost(ApiError),
    /// The job has exited, or the client has detached.
    Over,
}

impl Follower {
    async fn run(mut self) {
        loop {
            let ending = match at(&self.node, &self.node_name, self.request.clone()).await {
                Ok(mut attachment) => {
                    let ending = self.pass(&mut attachment).await;
                    self.detach(attachment).await;
                    ending
                }
                Err(error) => Ending::Lost(error),
            };
            match ending {
                Ending::Over => return,
                Ending::Moved(to) => {
                    self.node_name.clone_from(&to);
                    if self.pump.events.send(AttachEvent::Moved { node: to }).await.is_err() {
                        return;
                    }
                }
                Ending::Lost(error) => {
                    if let Err(error) = self.retries.after(error).await {
                        return drop(self.pump.events.send(AttachEvent::Failed(error)).await);
                    }
                    if self.pump.events.is_closed() {
                        return;
                    }
                    if let Some(node_name) = locate::current_node(&self.node, self.request.id.job).await {
                        self.node_name = node_name;
                    }
                }
            }
        }
    }

    /// Forwards events and input until the job moves or the connection breaks.
    async fn pass(&mut self, attachment: &mut Attachment) -> Ending {
        self.takes_receipts = false;
        let gone = || Ending::Lost(ApiError::new(ErrorKind::Unavailable, "the job's node closed the connection"));
        for (offset, bytes) in &self.pending {
            let again = AttachInput::Stdin { offset: *offset, bytes: bytes.clone() };
            if attachment.input.send(again).is_err() {
                return gone();
            }
        }
        if self.eof && attachment.input.send(AttachInput::StdinEof).is_err() {
            return gone();
        }
        let mut input_open = true;
        loop {
            tokio::select! {
                event = attachment.events.recv() => match event {
                    None => return gone(),
                    Some(AttachEvent::Moved { node }) => return Ending::Moved(node),
                    Some(AttachEvent::Failed(error)) if error.kind == ErrorKind::Unavailable => return Ending::Lost(error),
                    Some(event) => {
                        self.retries.reset();
                        let Some(event) = self.note(event, attachment) else { continue };
                        let last = is_final(&event);
                        if self.pump.events.send(event).await.is_err() || last {
                            return Ending::Over;
                        }
                    }
                },
                message = self.pump.input.recv(), if input_open => match message {
                    None => input_open = false,
                    Some(message) => self.pass_input(message, attachment),
                },
                () = self.pump.events.closed() => return Ending::Over,
            }
        }
    }

    /// Tells the job's shim if the client has left, and waits until that has arrived.
    async fn detach(&mut self, mut attachment: Attachment) {
        while self.pump.events.is_closed()
            && let Ok(message) = self.pump.input.try_recv()
        {
            self.pass_input(message, &attachment);
        }
        if self.has_detached && self.takes_receipts && attachment.input.send(AttachInput::Detach).is_ok() {
            // Otherwise the shim gives the client up after a timeout of its own.
            let _ =
                tokio::time::timeout(DETACH_TIMEOUT, async { while attachment.events.recv().await.is_some() {} }).await;
        }
    }

    /// Updates the stream offsets, and trims output that was already forwarded.
    fn note(&mut self, event: AttachEvent, attachment: &Attachment) -> Option<AttachEvent> {
        match event {
            AttachEvent::Output(mut output) => {
                let known =
                    usize::try_from(self.request.from_offset.saturating_sub(output.offset)).unwrap_or(usize::MAX);
                if known > 0 && known >= output.bytes.len() {
                    return None;
                }
                output.bytes.drain(..known);
                output.offset += known as u64;
                self.request.from_offset = output.offset + output.bytes.len() as u64;
                Some(AttachEvent::Output(output))
            }
            AttachEvent::Accepted { bytes, takes_receipts } => {
                if !std::mem::replace(&mut self.takes_receipts, takes_receipts)
                    && let Some(receipt) = self.receipt.clone()
                {
                    self.pass_input(receipt, attachment);
                }
                self.accepted = self.accepted.max(bytes);
                let accepted = self.accepted;
                self.pending.retain(|(offset, bytes)| offset + bytes.len() as u64 > accepted);
                Some(AttachEvent::Accepted { bytes: accepted, takes_receipts })
            }
            other => Some(other),
        }
    }

    fn pass_input(&mut self, message: AttachInput, attachment: &Attachment) {
        match &message {
            AttachInput::Stdin { offset, bytes } => self.pending.push_back((*offset, bytes.clone())),
            AttachInput::StdinEof => self.eof = true,
            AttachInput::Receipt { .. } => {
                self.receipt = Some(message.clone());
                if !self.takes_receipts {
                    return;
                }
            }
            AttachInput::Detach => {
                self.has_detached = true;
                return;
            }
            AttachInput::Signal { signal } => {
                // Not sent over this connection, where the signal would be lost if the job moved at this moment.
                let (node, id, signal) = (Arc::clone(&self.node), self.request.id.clone(), *signal);
                task::spawn(async move {
                    if let Err(error) = signals::kill(&node, &id, signal).await {
                        tracing::warn!(job = %id, signal, %error, "can't forward a signal");
                    }
                });
                return;
            }
        }
        // If this attachment has just ended, the next one sends the message again.
        let _ = attachment.input.send(message);
    }
}

/// The offset at which the last `lines` lines of a job's output begin, as far as the log is on this node.
///
/// # Errors
/// If the log can't be read.
pub fn tail_offset(part @ Part { job, .. }: &Part, lines: u64) -> Result<u64, ApiError> {
    let snapshot = Snapshot::take(&part.log());
    snapshot.and_then(|snapshot| snapshot.tail_offset(lines)).map_err(|error| unreadable(job, &error))
}

fn unreadable(job: &LocalJob, error: &io::Error) -> ApiError {
    ApiError::internal(format!("can't read the output of job {}: {error}", job.label()))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::net::Ipv4Addr;

    use api::{Exit, ExitFile, JobFile, JobSpec, NodeAddress};
    use cluster_addr::JobId;
    use daemon_node::node::description::Description;
    use daemon_node::node::handle::{JobHandle, Status};
    use host::paths::StatePaths;

    use super::*;

    #[tokio::test]
    async fn an_exit_is_reported_after_the_name_and_addresses_are_released() {
        let directory = tempfile::tempdir().unwrap();
        let file = JobFile {
            spec: JobSpec {
                id: JobId::from_entropy([7; 12]),
                name: "web".into(),
                argv: vec!["true".into()],
                env: Vec::new(),
                cwd: "/".into(),
                created_ms: 0,
                cpu_baseline: None,
                user: None,
                isolation: api::Isolation::default(),
            },
            address: Ipv4Addr::new(10, 77, 0, 1),
            prefix_length: 16,
            address6: None,
            prefix_length6: 0,
            node: NodeAddress { name: "A".into(), peer: "10.99.0.1:7070".parse().unwrap(), hops: Vec::new() },
            epoch: 1,
            receive: false,
            uplinks: Vec::new(),
            control: "/nowhere".into(),
        };
        let request = Request { id: file.spec.id.into(), from_offset: 0, follow: true, tail: None, input: false };
        let description = Description::of(file, None, Default::default());
        let status = Status::of(&lifecycle::Machine::resume(Default::default(), description));
        let (handle, _inputs, status) =
            JobHandle::new("A", Status { has_exited: true, progress: lifecycle::Progress::Ended, ..status });
        let job = LocalJob::new(handle, &StatePaths::new(directory.path())).unwrap();
        let exit = Exit::Code(0);
        // The shim exited before the client attached.
        job.explain(daemon_node::node::phase::Detail::Exit(ExitFile { finished_ms: 0, ..ExitFile::now(exit) }));
        let mut attachment = local(Part { job: Arc::clone(&job), container: None }, request);
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        assert!(attachment.events.try_recv().is_err(), "reported too early");
        status.send_modify(|status| status.is_released = true);
        assert_matches!(attachment.events.recv().await, Some(AttachEvent::Exited(seen)) if seen == exit);
    }
}
