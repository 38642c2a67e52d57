//! The files of a job that moves with them (`migd move --ship`).
//!
//! They travel over a connection of their own, between the two daemons, which have the files as the job sees them. Most of them are at the
//! target before the job stops. Then its shim asks for the last changes ([`finish`]), and the target runs the job only after that.

use std::io;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use identity::LinkEnd;
use tokio::sync::mpsc::UnboundedSender;
use volumes::{Error, Sender};

use super::handover::Link;
use super::jobs::LocalJob;
use super::launch;
use super::node::Node;
use super::peer::PeerStream;
use super::peer::protocol::{self, CHECKPOINT, PeerRequest};
use super::shipments::Files;
use super::tasks;
use api::{ApiError, ErrorKind, MoveEvent, NodeAddress, OpenFile, Reply, ShimRequest};

/// Most rounds while the job runs.
const ROUNDS_MAX: u32 = 8;
/// So little is left for the time in which the job stands still.
const LITTLE_BYTES: u64 = 4 << 20;

/// The files of a job that is about to move. Without [`Shipment::leave`] they stay the job's here.
pub struct Shipment {
    node: Arc<Node>,
    job: String,
    files: Files,
    paths: Vec<PathBuf>,
    logs: Vec<PathBuf>,
}

impl Drop for Shipment {
    fn drop(&mut self) {
        self.node.shipments.lock().remove(&self.job);
    }
}

impl Shipment {
    /// The files and directories.
    pub fn paths(&self) -> Vec<String> {
        self.paths.iter().chain(&self.logs).map(|path| path.to_string_lossy().into_owned()).collect()
    }

    /// The job runs at the target.
    pub async fn leave(self) {
        let files = Arc::clone(&self.files);
        // A panic there is in the log.
        let _ = tasks::spawn_blocking(move || take_out(&files).map(Sender::leave)).await;
    }
}

fn take_out(files: &Files) -> Option<Sender> {
    files.lock().unwrap_or_else(PoisonError::into_inner).take()
}

/// Brings a job's files to the target of its move while the job runs. Returns why they can't go there, if that is so.
///
/// # Errors
/// When the target or the job's shim doesn't answer.
pub async fn ship(
    node: &Arc<Node>,
    job: &LocalJob,
    target: &NodeAddress,
    directories: &[String],
    events: &UnboundedSender<MoveEvent>,
) -> Result<Result<Shipment, String>, ApiError> {
    let mut connection = node.peers.connect(target.peer).await?;
    if connection.welcome.revision < CHECKPOINT {
        return Ok(Err(launch::too_old(&target.name, "takes no files").in_full()));
    }
    let (paths, logs) = match find(job, directories).await? {
        Ok(found) => found,
        Err(reason) => return Ok(Err(reason)),
    };
    let broken = |error: io::Error| {
        ApiError::new(ErrorKind::Unavailable, format!("the connection to node {} broke: {error}", target.name))
    };
    Result::from(connection.exchange::<Reply<()>>(&PeerRequest::Files).await.map_err(broken)?)?;
    let (socket, key) = Link::of(&connection.stream).map_err(broken)?.into_parts();
    drop(connection);
    socket.set_nonblocking(false).map_err(broken)?;
    let link: identity::Link<TcpStream> = LinkEnd::new(socket.into(), key).client();
    let (id, sent, events) = (job.id().to_owned(), (paths.clone(), logs.clone()), events.clone());
    let sender = tasks::spawn_blocking(move || {
        let mut sender = Sender::new(link, &id, &sent.0, &sent.1)?;
        for round in 1..=ROUNDS_MAX {
            let shipped = sender.round(false)?;
            tracing::info!(job = id, round, ?shipped, "files are at the target");
            let (phase, bytes) = ("files".to_owned(), shipped.bytes);
            // The client may have disconnected.
            let _ = events.send(MoveEvent::Progress { phase, round: Some(round), bytes, total_bytes: None });
            if round > 1 && shipped.bytes < LITTLE_BYTES {
                break;
            }
        }
        Ok::<_, Error>(sender)
    });
    let sender = match sender.await.map_err(ApiError::internal)? {
        Ok(sender) => sender,
        Err(error) => return Ok(Err(error.to_string())),
    };
    let files = Arc::new(Mutex::new(Some(sender)));
    node.shipments.lock().insert(job.id().to_owned(), Arc::clone(&files));
    Ok(Ok(Shipment { node: Arc::clone(node), job: job.id().to_owned(), files, paths, logs }))
}

/// Files and directories by paths without symbolic links, and logs.
type Found = (Vec<PathBuf>, Vec<PathBuf>);

/// The directories, and the files that the job has open outside them.
async fn find(job: &LocalJob, directories: &[String]) -> Result<Result<Found, String>, ApiError> {
    let mut paths: Vec<PathBuf> = Vec::new();
    for directory in directories {
        match std::fs::canonicalize(directory) {
            Ok(path) if path.is_dir() => paths.push(path),
            Ok(_) => return Ok(Err(format!("{directory} is no directory on node {}", job.file.node.name))),
            Err(error) => return Ok(Err(format!("{directory} on node {}: {error}", job.file.node.name))),
        }
    }
    sys::sort::by(&mut paths, Ord::cmp);
    paths.dedup_by(|inner, outer| inner.starts_with(outer));
    let mut logs = Vec::new();
    for OpenFile { path, is_log } in job.ask::<Vec<OpenFile>>(&ShimRequest::OpenFiles).await? {
        // A file that is gone by now can't be sent, and is missed by nobody.
        let Ok(path) = std::fs::canonicalize(path) else { continue };
        if !paths.iter().any(|there| path.starts_with(there)) {
            if is_log { logs.push(path) } else { paths.push(path) }
        }
    }
    logs.retain(|log| !paths.contains(log));
    logs.dedup();
    Ok(Ok((paths, logs)))
}

/// Brings the last changes to the target, now that the job stands still.
///
/// # Errors
/// When the target has not got them.
pub async fn finish(node: &Node, id: &str) -> Result<(), ApiError> {
    let missing = || ApiError::new(ErrorKind::NotFound, format!("job {id} is not moving with its files"));
    let files = node.shipments.lock().get(id).cloned().ok_or_else(missing)?;
    let sent = tasks::spawn_blocking(move || {
        let mut files = files.lock().unwrap_or_else(PoisonError::into_inner);
        files.as_mut().map(|sender| sender.round(true))
    });
    match sent.await.map_err(ApiError::internal)?.ok_or_else(missing)? {
        Ok(shipped) => {
            tracing::info!(job = id, ?shipped, "the target has all files");
            Ok(())
        }
        Err(error) => Err(ApiError::new(ErrorKind::Conflict, error.to_string())),
    }
}

/// The target's side: takes files until the source closes the connection.
///
/// # Errors
/// When the stream fails.
pub async fn take(mut stream: PeerStream) -> io::Result<()> {
    protocol::write(&mut stream, &Reply::Ok(())).await?;
    let (socket, key) = Link::of(&stream)?.into_parts();
    drop(stream);
    socket.set_nonblocking(false)?;
    let link = LinkEnd::new(socket.into(), key).server::<TcpStream>();
    let taken = tasks::spawn_blocking(move || volumes::receive(link, Path::new("/"))).await;
    taken.map_err(io::Error::other)?.map_err(io::Error::other)
}
