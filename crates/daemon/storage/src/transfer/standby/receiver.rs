//! The standby node's side of a link.
//!
//! # Invariants
//!
//! No link writes to a copy that a job of this node uses. A link registers and then checks that the store names its
//! sender for each volume. A start changes those records and then ends the registered links. One always sees the other.

use std::io;
use std::sync::Arc;

use api::{ApiError, ErrorKind};
use cluster_addr::VolumeRecord;
use daemon_node::ids;
use daemon_node::node::shim_link::Link;
use daemon_node::peer::protocol::Arriving;
use daemon_node::peer::{PeerStream, request};
use daemon_node::task::boxed;
use lifecycle::copies::Refusal;
use parking_lot::Mutex;
use tokio::sync::watch;
use volumes::transfer::StandbyEvent;

use crate::blocking;
use crate::context::StorageContext;
use crate::context::transfers::Incoming;
use crate::copies::records;
use crate::link::connection;
use crate::transfer::receive;
use crate::upkeep::own_copy::{self, Scan};
use crate::upkeep::{leaving, superseded};

/// Serves a link until it ends.
///
/// # Errors
/// If the stream fails before the transfer begins.
#[boxed]
pub async fn serve(node: &Arc<StorageContext>, mut stream: PeerStream, link: request::Standby) -> io::Result<()> {
    let request::Standby { id, from, volumes, records } = link;
    let arriving = Arriving { job: Some(id), needs_files_closed: true, volumes: records };
    receive::await_leftovers(node, &arriving).await;
    for id in &volumes {
        end(node, id).await;
    }
    let socket = Link::of(&stream)?.into_parts().0;
    let ((_running, ended), since_ms) = (watch::channel(()), Arc::<Mutex<Option<u64>>>::default());
    let incoming = Arc::new(Incoming { volumes, socket, since_ms: Arc::clone(&since_ms), ended });
    node.transfers.add_incoming(&incoming);
    let admitted = async {
        check_sender(node, &from, &incoming.volumes).await?;
        admit(node, &from, &arriving.volumes).await
    };
    if let Err(error) = admitted.await {
        return stream.refuse(error).await;
    }
    let (link, storage) = (connection::accept(stream).await?, Arc::clone(&node.volumes));
    let own = Arc::downgrade(&incoming);
    let report = move |event| match event {
        StandbyEvent::Point(time) => *since_ms.lock() = Some(time.unix_ms()),
        StandbyEvent::Altered => own.upgrade().iter().for_each(|incoming| incoming.close()),
    };
    crate::link::standby_link::release_memory().await;
    let served = tokio::task::spawn_blocking(move || volumes::transfer::serve_standby(link, &storage, report)).await;
    // Deciding a migration's outcome may take long, and leaves the copy consistent.
    drop((incoming, _running));
    receive::conclude(node, served.map_err(io::Error::other)?, &arriving).await
}

/// Ends the link that writes to this node's copy of a volume, and completes its last refresh.
pub(crate) async fn end(node: &Arc<StorageContext>, volume: &str) {
    while let Some(incoming) = node.transfers.incoming(volume) {
        let mut ended = incoming.ended.clone();
        incoming.close();
        drop(incoming);
        // Nothing is ever sent.
        let _ = ended.changed().await;
    }
    leaving::settle(node).await;
}

/// Sets aside the copies of other runs, which would leave the job unprotected, and records the lineage of the new ones.
async fn admit(node: &Arc<StorageContext>, from: &str, volumes: &[VolumeRecord]) -> Result<(), ApiError> {
    let mut abandoned = Vec::new();
    for volume in volumes {
        match receive::judge(node, volume, Scan::UnlessCurrent).await? {
            Ok(()) => {}
            Err(Refusal::InUse) => own_copy::refuse_if_mounted(node, volume)?,
            Err(_) => abandoned.push(volume),
        }
    }
    let run = ids::new_job().map_err(ApiError::internal)?;
    for volume in abandoned {
        let id = volume.id.clone();
        let _lock = blocking(node, move |node| node.volumes.lock(&id)).await?;
        // The copy may have become the current one meanwhile.
        check_sender(node, from, std::slice::from_ref(&volume.id)).await?;
        superseded::keep(node, volume, run.as_str()).await?;
    }
    for volume in volumes {
        receive::expect(node, volume).await?;
    }
    Ok(())
}

async fn check_sender(node: &StorageContext, from: &str, ids: &[String]) -> Result<(), ApiError> {
    let all = records::list(&node.store).await?;
    let is_senders = |id: &&String| all.iter().any(|it| it.record.id == **id && it.record.node == from);
    let Some(id) = ids.iter().find(|id| !is_senders(id)) else { return Ok(()) };
    let message =
        format!("according to the cluster store, node {from} doesn't have the current copy of volume {id:.12}");
    Err(ApiError::new(ErrorKind::Conflict, message))
}
