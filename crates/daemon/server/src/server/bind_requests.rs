//! Serves other nodes' requests about [binds](daemon_storage::binds).

use std::io;
use std::sync::Arc;

use daemon_node::peer::PeerStream;
use daemon_node::peer::request::{
    BindRequest, FindBind, KeepBinds, ReclaimFile, ReturnFile, SendBind, SendBindChanges, WriteBack,
};
use daemon_node::task::boxed;
use daemon_storage::binds::{changes, transfer, write_back};
use daemon_storage::context::StorageContext;

#[boxed]
pub async fn serve(node: &Arc<StorageContext>, stream: &mut PeerStream, request: BindRequest) -> io::Result<()> {
    match request {
        BindRequest::SendBind { bind, to, copy, fingerprint } => {
            stream.reply::<SendBind>(transfer::send(node, SendBind { bind, to, copy, fingerprint }).await).await
        }
        BindRequest::SendBindChanges { bind, to, copy, known, modified_ms } => {
            let request = SendBindChanges { bind, to, copy, known, modified_ms };
            stream.reply::<SendBindChanges>(changes::send(node, request).await).await
        }
        BindRequest::FindBind(bind) => stream.reply::<FindBind>(transfer::find(node, *bind).await).await,
        BindRequest::KeepBinds { id, storage, from } => {
            stream.reply::<KeepBinds>(transfer::fetch_all(node, id, *storage, &from).await.map(drop)).await
        }
        BindRequest::WriteBack { bind, from } => {
            stream.reply::<WriteBack>(write_back::receive(node, *bind, &from).await).await
        }
        BindRequest::ReclaimFile { bind, allow_stale_ms } => {
            stream.reply::<ReclaimFile>(write_back::reclaim(node, ReclaimFile { bind, allow_stale_ms }).await).await
        }
        BindRequest::ReturnFile { id, saved } => {
            stream.reply::<ReturnFile>(write_back::give_back(node, ReturnFile { id, saved }).await).await
        }
    }
}
