//! Serves other nodes' requests about this node's copies of volumes.

use std::io;
use std::sync::Arc;

use daemon_cluster::replication::replicas;
use daemon_node::peer::PeerStream;
use daemon_node::peer::request::{
    CopyRequest, DeleteCopies, FetchVolume, FindKept, IsUnused, MoveReplica, RankCopy, RecoverVolume, ResizeVolume,
    Revert,
};
use daemon_node::task::boxed;
use daemon_storage::attach::fetch;
use daemon_storage::containers::own_volumes;
use daemon_storage::context::StorageContext;
use daemon_storage::deletion;
use daemon_storage::upkeep::{registration, resize};

#[boxed]
pub async fn serve(node: &Arc<StorageContext>, stream: &mut PeerStream, request: CopyRequest) -> io::Result<()> {
    match request {
        CopyRequest::DeleteCopies(volumes, which, options) => {
            stream.reply::<DeleteCopies>(deletion::here(node, volumes, which, options).await).await
        }
        CopyRequest::IsUnused(layer) => stream.reply::<IsUnused>(Ok(own_volumes::is_unused_here(node, &layer))).await,
        CopyRequest::FetchVolume(id) => stream.reply::<FetchVolume>(fetch::take_over(node, &id).await).await,
        CopyRequest::RecoverVolume { id, allow_stale_ms } => {
            stream.reply::<RecoverVolume>(fetch::recover(node, &id, allow_stale_ms).await).await
        }
        CopyRequest::MoveReplica(to) => stream.reply::<MoveReplica>(replicas::hand_over(node, to).await).await,
        CopyRequest::ResizeVolume { id, size_bytes } => {
            stream.reply::<ResizeVolume>(resize::here(node, &id, size_bytes).await).await
        }
        CopyRequest::RankCopy(volume) => stream.reply::<RankCopy>(registration::rank(node, volume).await).await,
        CopyRequest::FindKept(volumes) => {
            stream.reply::<FindKept>(daemon_storage::commands::revert::find(node, volumes).await).await
        }
        CopyRequest::Revert(copies) => {
            stream.reply::<Revert>(daemon_storage::commands::revert::revert(node, copies).await).await
        }
    }
}
