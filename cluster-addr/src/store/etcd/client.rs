//! The gRPC calls to one etcd member. Each call sends its request at most once.

use std::sync::Arc;

use hyper::http::uri::PathAndQuery;
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Streaming};
use tonic_prost::ProstCodec;

use super::connection::{Connection, Transport};
use super::failure::CallError;
use super::messages::{
    MemberAddRequest, MemberIdRequest, MemberListResponse, RangeRequest, RangeResponse, StatusResponse, TxnRequest,
    TxnResponse, WatchCreateRequest, WatchRequest, WatchResponse,
};

/// A client of one member. Clones share the connection.
#[derive(Clone)]
pub(super) struct Client(Arc<Connection>);

impl Client {
    pub(super) fn new(endpoint: &str, transport: Transport) -> Self {
        Self(Arc::new(Connection::new(endpoint, transport)))
    }

    pub(super) async fn range(&self, request: &RangeRequest) -> Result<RangeResponse, CallError> {
        // A serializable read is meant to work without a leader.
        let wrap = if request.serializable { Request::new } else { require_leader };
        self.send("/etcdserverpb.KV/Range", wrap(request.clone())).await
    }

    pub(super) async fn txn(&self, request: &TxnRequest) -> Result<TxnResponse, CallError> {
        self.unary("/etcdserverpb.KV/Txn", request.clone()).await
    }

    pub(super) async fn members(&self) -> Result<MemberListResponse, CallError> {
        self.unary("/etcdserverpb.Cluster/MemberList", ()).await
    }

    pub(super) async fn add_member(&self, request: &MemberAddRequest) -> Result<(), CallError> {
        self.unary("/etcdserverpb.Cluster/MemberAdd", request.clone()).await
    }

    pub(super) async fn remove_member(&self, id: u64) -> Result<(), CallError> {
        self.unary("/etcdserverpb.Cluster/MemberRemove", MemberIdRequest { id }).await
    }

    pub(super) async fn promote_member(&self, id: u64) -> Result<(), CallError> {
        self.unary("/etcdserverpb.Cluster/MemberPromote", MemberIdRequest { id }).await
    }

    pub(super) async fn status(&self) -> Result<StatusResponse, CallError> {
        self.unary("/etcdserverpb.Maintenance/Status", ()).await
    }

    pub(super) async fn move_leader(&self, id: u64) -> Result<(), CallError> {
        self.unary("/etcdserverpb.Maintenance/MoveLeader", MemberIdRequest { id }).await
    }

    /// Starts a watch, which lasts until the stream is dropped or the connection fails.
    pub(super) async fn watch(&self, create_request: WatchCreateRequest) -> Result<WatchStream, CallError> {
        let (sender, receiver) = mpsc::channel(1);
        sender.try_send(WatchRequest { create_request }).expect("a new channel has capacity");
        let request = require_leader(ReceiverStream::new(receiver));
        let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
        let mut grpc = self.0.grpc().await?;
        grpc.ready().await?;
        let responses = grpc.streaming(request, path, ProstCodec::default()).await?.into_inner();
        Ok(WatchStream { responses, _requests: sender })
    }

    async fn unary<Q, R>(&self, path: &'static str, request: Q) -> Result<R, CallError>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        self.send(path, require_leader(request)).await
    }

    async fn send<Q, R>(&self, path: &'static str, request: Request<Q>) -> Result<R, CallError>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let mut grpc = self.0.grpc().await?;
        grpc.ready().await?;
        let response = grpc.unary(request, PathAndQuery::from_static(path), ProstCodec::default());
        Ok(response.await?.into_inner())
    }
}

/// Marks a request so that a member without a leader rejects it immediately instead of waiting for one.
fn require_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
    request
}

/// The responses of a watch. Dropping it cancels the call.
pub(super) struct WatchStream {
    responses: Streaming<WatchResponse>,
    /// Keeps the request side of the call open.
    _requests: mpsc::Sender<WatchRequest>,
}

impl WatchStream {
    /// Returns the next response, or `None` when the member ends the call. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<Option<WatchResponse>, CallError> {
        Ok(self.responses.message().await?)
    }
}
