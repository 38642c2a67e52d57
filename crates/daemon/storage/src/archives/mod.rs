//! Tar streams of volumes and of a job's files ([`api::archive`]).
//!
//! A request is served by a thread on the node with the files. For a client on another node, both daemons copy the
//! frames through a peer connection, without decoding them.
//!
//! | module | purpose |
//! | --- | --- |
//! | `session` | the thread's connection to its client |
//! | `export`, `point` | sends volumes, from a copy of one point in time if their job runs |
//! | `import`, `restore` | replace a volume's content for `migd volume import` and `migd restore` |
//! | `incoming` | fills a new image or directory, and puts it in the volume's place in one step |
//! | [`leftovers`] | deletes what a crash has left of these |
//! | `job_files`, `idle_root` | `migd cp`, and the files of a job that doesn't run |

mod export;
mod idle_root;
mod import;
mod incoming;
mod job_files;
pub mod leftovers;
mod point;
mod restore;
mod session;

use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use api::archive::{ArchiveOutcome, ArchiveRequest};
use api::{ApiError, Connection, ErrorKind, Reply};
use daemon_node::node::locate;
use daemon_node::peer::liveness::Watchdog;
use daemon_node::peer::{PeerStream, request};
use daemon_node::task::{self, boxed};

use self::session::Session;
use crate::context::StorageContext;

const RELAY_BYTES: usize = 256 << 10;
/// The thread polls the futures of requests to the store, which are large in an unoptimized build.
const STACK_BYTES: usize = 8 << 20;

/// Handles [`api::DaemonRequest::Archive`].
#[boxed]
pub async fn serve_client(
    node: &Arc<StorageContext>,
    mut client: Connection,
    request: ArchiveRequest,
) -> io::Result<()> {
    let opened = match Box::pin(node_for(node, &request)).await {
        Ok(other) if other != node.name => Box::pin(forward(node, &other, request)).await,
        found => found.and_then(|_| start(node, request)),
    };
    match opened {
        Ok(socket) => client.send_with(&Reply::Ok(()), &[socket.as_fd()]).await,
        Err(error) => client.send(&Reply::<()>::Error(error)).await,
    }
}

/// Handles [`request::Archive`].
#[boxed]
pub async fn serve_peer(node: &Arc<StorageContext>, mut peer: PeerStream, request: ArchiveRequest) -> io::Result<()> {
    match start(node, request) {
        Ok(socket) => {
            peer.reply::<request::Archive>(Ok(())).await?;
            relay(peer, socket).await
        }
        Err(error) => peer.refuse(error).await,
    }
}

/// The node that serves a request.
async fn node_for(node: &Arc<StorageContext>, request: &ArchiveRequest) -> Result<String, ApiError> {
    Ok(match request {
        ArchiveRequest::Export { volumes } => export::select(node, volumes).await?.swap_remove(0).record.node,
        ArchiveRequest::Import { volume, .. } => import::node_for(node, volume).await?,
        ArchiveRequest::CopyOut { job, .. } | ArchiveRequest::CopyIn { job, .. } => {
            job_files::find(node, job).await?.node
        }
        ArchiveRequest::SaveVolumes { job } => export::require_running(locate::find(node, job).await?)?.node,
        ArchiveRequest::RestoreVolume { node: Some(target), .. } => target.clone(),
        _ => node.name.clone(),
    })
}

async fn forward(node: &StorageContext, other: &str, request: ArchiveRequest) -> Result<UnixStream, ApiError> {
    let unavailable = |cause: &dyn std::fmt::Display| {
        ApiError::new(ErrorKind::Unavailable, format!("node {other}, which has the files, doesn't respond: {cause}"))
            .hint("`migd nodes` shows whether it is up")
    };
    let address = node.members.find(other).await?.peer;
    let mut peer = node.peers.connect(address).await.map_err(|error| unavailable(&error))?;
    Result::from(peer.request(request::Archive(Box::new(request))).await.map_err(|error| unavailable(&error))?)?;
    let (ours, theirs) = UnixStream::pair().map_err(ApiError::internal)?;
    task::spawn(relay(peer.stream, ours));
    Ok(theirs)
}

async fn relay(mut peer: PeerStream, local: UnixStream) -> io::Result<()> {
    let _watchdog = Watchdog::start(peer.socket().as_fd())?;
    local.set_nonblocking(true)?;
    let mut local = tokio::net::UnixStream::from_std(local)?;
    tokio::io::copy_bidirectional_with_sizes(&mut peer, &mut local, RELAY_BYTES, RELAY_BYTES).await.map(drop)
}

/// Starts the thread, and returns the client's end of its connection.
fn start(node: &Arc<StorageContext>, request: ArchiveRequest) -> Result<UnixStream, ApiError> {
    let (ours, theirs) = UnixStream::pair().map_err(ApiError::internal)?;
    let session = Session::new(node, ours);
    let thread = std::thread::Builder::new().name("archive".into()).stack_size(STACK_BYTES);
    thread.spawn(move || session.run(|session| serve(session, request))).map_err(ApiError::internal)?;
    Ok(theirs)
}

fn serve(session: &Session, request: ArchiveRequest) -> Result<ArchiveOutcome, ApiError> {
    match request {
        ArchiveRequest::Export { volumes } => export::export(session, &volumes),
        ArchiveRequest::SaveVolumes { job } => export::at_checkpoint(session, &job),
        ArchiveRequest::Import { volume, from, size_bytes, replace } => {
            import::import(session, &volume, from.as_deref(), size_bytes, replace)
        }
        ArchiveRequest::RestoreVolume { cluster, job, snapshot, mount, .. } => {
            restore::restore(session, &cluster, &job, &snapshot, mount)
        }
        ArchiveRequest::CopyOut { job, path, follow_link } => job_files::send(session, &job, &path, follow_link),
        ArchiveRequest::CopyIn { job, path, extract, preserve } => {
            job_files::receive(session, &job, &path, extract, preserve)
        }
    }
}
