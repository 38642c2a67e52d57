//! Serves other nodes' requests about [binds](crate::storage::binds).

use std::io;
use std::sync::Arc;

use crate::peer::PeerStream;
use crate::peer::request::{BindRequest, FindBind, KeepBinds, ReclaimFile, ReturnFile, SendBind, WriteBack};
use crate::storage::binds::{transfer, write_back};
use crate::storage::context::StorageContext;

pub async fn serve(node: &Arc<StorageContext>, stream: &mut PeerStream, request: BindRequest) -> io::Result<()> {
    match request {
        BindRequest::SendBind { bind, to, copy, fingerprint } => {
            stream.reply::<SendBind>(transfer::send(node, SendBind { bind, to, copy, fingerprint }).await).await
        }
        BindRequest::FindBind(bind) => stream.reply::<FindBind>(transfer::find(node, *bind).await).await,
        BindRequest::KeepBinds { id, storage, from } => {
            stream.reply::<KeepBinds>(transfer::fetch_all(node, &id, *storage, &from).await.map(drop)).await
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
