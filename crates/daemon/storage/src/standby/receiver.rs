//! The standby node's side of a link.
//!
//! # Invariants
//!
//! No link writes to a copy that a job of this node uses. A link registers and then checks that the store names its
//! sender for each volume. A start changes those records and then ends the registered links. One always sees the other.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex, PoisonError};

use api::{ApiError, ErrorKind};
use daemon_node::node::shim_link::Link;
use daemon_node::peer::PeerStream;
use daemon_node::peer::client::wait_until_dead;
use daemon_node::peer::protocol::Arriving;
use daemon_node::task::boxed;
use tokio::sync::watch;

use crate::context::StorageContext;
use crate::transfers::Incoming;
use crate::{leaving, receive, records};

/// Serves a link from node `from` until it ends.
///
/// # Errors
/// If the stream fails before the transfer begins.
#[boxed]
pub async fn serve(
    node: &Arc<StorageContext>,
    mut stream: PeerStream,
    (job, from): (String, String),
    volumes: Vec<String>,
) -> io::Result<()> {
    let arriving = Arriving { job: Some(job), needs_files_closed: true };
    receive::await_leftovers(node, &arriving).await;
    for id in &volumes {
        end(node, id).await;
    }
    let socket = Link::of(&stream)?.into_parts().0;
    let watched: OwnedFd = socket.as_fd().try_clone_to_owned()?;
    let ((_running, ended), since_ms) = (watch::channel(()), Arc::<Mutex<Option<u64>>>::default());
    let incoming = Arc::new(Incoming { volumes, socket, since_ms: Arc::clone(&since_ms), ended });
    node.transfers.add_incoming(&incoming);
    if let Err(error) = check_sender(node, &from, &incoming.volumes).await {
        return stream.refuse(error).await;
    }
    let (link, storage) = (receive::accept(stream).await?, Arc::clone(&node.volumes));
    let on_point =
        move |time: volumes::Time| *since_ms.lock().unwrap_or_else(PoisonError::into_inner) = Some(time.unix_ms());
    super::release_memory().await;
    let mut serving = tokio::task::spawn_blocking(move || volumes::transfer::serve_standby(link, &storage, on_point));
    let served = tokio::select! {
        served = &mut serving => served,
        () = wait_until_dead(&watched) => {
            incoming.close();
            serving.await
        }
    };
    // Deciding a migration's outcome may take long, and leaves the copy consistent.
    drop((incoming, _running));
    receive::conclude(node, served.map_err(io::Error::other)?, &arriving).await
}

/// Ends the link that writes to this node's copy of a volume, and completes its last refresh.
pub(crate) async fn end(node: &Arc<StorageContext>, id: &str) {
    while let Some(incoming) = node.transfers.incoming(id) {
        let mut ended = incoming.ended.clone();
        incoming.close();
        drop(incoming);
        // Nothing is ever sent.
        let _ = ended.changed().await;
    }
    leaving::settle(node).await;
}

async fn check_sender(node: &StorageContext, from: &str, ids: &[String]) -> Result<(), ApiError> {
    let all = records::list(&node.store).await?;
    let is_senders = |id: &&String| all.iter().any(|it| it.record.id == **id && it.record.node == from);
    let Some(id) = ids.iter().find(|id| !is_senders(id)) else { return Ok(()) };
    let message =
        format!("according to the cluster store, node {from} doesn't have the current copy of volume {id:.12}");
    Err(ApiError::new(ErrorKind::Conflict, message))
}
