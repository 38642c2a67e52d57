//! Streams a job's packets for `migd pcap`, wherever the job runs and across migrations.
//!
//! Built like [`super::attach`], but in one direction only: [`at`] streams from a job on one node, and [`following`]
//! continues after each migration.

use std::sync::Arc;

use api::{ApiError, CaptureEvent, Connection, ErrorKind, JobId, Reply, ShimRequest};
use daemon_node::node::registry::LocalJob;
use daemon_node::node::{Node, locate};
use daemon_node::peer::{protocol, request};
use daemon_node::task;
use tokio::sync::mpsc;

use super::follow::{Closure, LOCATE_TIMEOUT, Retries};

/// Capacity of the event channel. It is small, so that backpressure reaches the shim, which counts the packets it
/// drops.
const QUEUE: usize = 4;

/// The parameters of a packet capture.
#[derive(Debug, Clone)]
pub struct Request {
    /// Full ID of the job.
    pub id: JobId,
    /// Identifies the capture.
    pub number: u64,
    /// Maximum number of bytes captured from each packet.
    pub snap_length: u32,
}

fn is_final(event: &CaptureEvent) -> bool {
    !matches!(event, CaptureEvent::Packets { .. })
}

/// Streams the packets of a job on this node until it exits or migrates, which the last event reports.
pub fn local(job: Arc<LocalJob>, request: Request) -> mpsc::Receiver<CaptureEvent> {
    let (sender, receiver) = mpsc::channel(QUEUE);
    task::spawn(async move {
        if from_shim(&job, &request, &sender).await {
            return;
        }
        let last = match Closure::of(&job).await {
            Closure::Exited(_) => CaptureEvent::Ended,
            Closure::Moved(to) => CaptureEvent::Moved { node: to },
            Closure::Failed(error) => CaptureEvent::Failed(error),
        };
        // The client may have disconnected.
        let _ = sender.send(last).await;
    });
    receiver
}

/// Forwards a shim's events. `true` after a final event, or when the client has disconnected.
async fn from_shim(job: &LocalJob, request: &Request, events: &mpsc::Sender<CaptureEvent>) -> bool {
    let Request { number, snap_length, .. } = *request;
    let Ok(mut connection) = Connection::connect(&job.paths.socket()).await else { return false };
    if connection.send(&ShimRequest::Capture { number, snap_length }).await.is_err() {
        return false;
    }
    match connection.receive::<Reply<()>>().await {
        Ok(Some(Reply::Ok(()))) => {}
        Ok(Some(Reply::Error(error))) => {
            let _ = events.send(CaptureEvent::Failed(error)).await;
            return true;
        }
        _ => return false,
    }
    loop {
        let event = tokio::select! {
            event = connection.receive::<CaptureEvent>() => event,
            () = events.closed() => return true,
        };
        let Ok(Some(event)) = event else { return false };
        let last = is_final(&event);
        if events.send(event).await.is_err() || last {
            return true;
        }
    }
}

/// Streams the packets of a job on node `node_name` until it exits or migrates.
async fn at(node: &Arc<Node>, node_name: &str, request: Request) -> Result<mpsc::Receiver<CaptureEvent>, ApiError> {
    if node_name == node.name {
        let job = node.jobs.get(request.id).ok_or_else(|| locate::not_found(request.id.as_str()))?;
        return Ok(local(job, request));
    }
    let target = node.members.find(node_name).await?;
    let mut connection = node.peers.connect(target.peer).await?;
    let Request { id, number, snap_length } = request;
    let broken = |error: std::io::Error| {
        ApiError::new(ErrorKind::Unavailable, format!("the connection to node {node_name} broke: {error}"))
    };
    let ask = request::Capture { id, number, snap_length };
    Result::from(connection.request(ask).await.map_err(broken)?)?;
    let (sender, receiver) = mpsc::channel(QUEUE);
    let mut stream = connection.stream;
    task::spawn(async move {
        loop {
            let event = tokio::select! {
                event = protocol::read::<CaptureEvent>(&mut stream) => event,
                () = sender.closed() => return,
            };
            let event = event.ok().flatten().unwrap_or_else(|| {
                let lost = ApiError::new(ErrorKind::Unavailable, "the connection to the job's node broke");
                CaptureEvent::Failed(lost)
            });
            let last = is_final(&event);
            if sender.send(event).await.is_err() || last {
                return;
            }
        }
    });
    Ok(receiver)
}

/// Streams the packets of a job until it exits. [`CaptureEvent::Moved`] doesn't end this stream.
pub fn following(node: Arc<Node>, mut node_name: String, request: Request) -> mpsc::Receiver<CaptureEvent> {
    let (sender, receiver) = mpsc::channel(QUEUE);
    task::spawn(async move {
        let mut retries = Retries::new(LOCATE_TIMEOUT);
        loop {
            let lost = match at(&node, &node_name, request.clone()).await {
                Ok(events) => match pass(events, &sender, &mut retries).await {
                    Some(CaptureEvent::Moved { node: to }) => {
                        node_name.clone_from(&to);
                        if sender.send(CaptureEvent::Moved { node: to }).await.is_err() {
                            return;
                        }
                        continue;
                    }
                    Some(CaptureEvent::Failed(error)) if error.kind == ErrorKind::Unavailable => error,
                    Some(last) => {
                        let _ = sender.send(last).await;
                        return;
                    }
                    None => return,
                },
                Err(error) => error,
            };
            if let Err(error) = retries.after(lost).await {
                return drop(sender.send(CaptureEvent::Failed(error)).await);
            }
            if let Some(current) = locate::current_node(&node, request.id).await {
                node_name = current;
            }
        }
    });
    receiver
}

/// Forwards packets and returns the final event; `None` when the client has disconnected.
async fn pass(
    mut events: mpsc::Receiver<CaptureEvent>,
    sender: &mpsc::Sender<CaptureEvent>,
    retries: &mut Retries,
) -> Option<CaptureEvent> {
    loop {
        let event = tokio::select! {
            event = events.recv() => event?,
            () = sender.closed() => return None,
        };
        if is_final(&event) {
            return Some(event);
        }
        retries.reset();
        sender.send(event).await.ok()?;
    }
}
