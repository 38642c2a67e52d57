//! Lends the layers of a container's snapshot to the daemon. The snapshot's own upper directory stays unused.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use api::{Client, ImageRef, request};
use bytes::{BufMut, Bytes, BytesMut};
use containerd_shim::protos::api::Mount;
use http_body_util::{BodyExt, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::net::UnixStream;

const SNAPSHOTTER: &str = "overlayfs";
/// A gRPC message follows a flag and its length.
const GRPC_HEADER_LEN: usize = 5;

/// containerd's gRPC socket, and the namespace of the shim's containers.
#[derive(Debug, Clone)]
pub struct Containerd {
    pub address: String,
    pub namespace: String,
}

#[derive(Message)]
struct StatSnapshotRequest {
    #[prost(string, tag = "1")]
    snapshotter: String,
    #[prost(string, tag = "2")]
    key: String,
}

#[derive(Message)]
struct StatSnapshotResponse {
    #[prost(message, tag = "1")]
    info: Option<Info>,
}

#[derive(Message)]
struct Info {
    #[prost(string, tag = "2")]
    parent: String,
}

impl Containerd {
    /// Lends the image of the container with this ID. Its ID in migd is its chain ID, so a job doesn't migrate to a
    /// node on which the same tag has other content.
    pub async fn lend(&self, daemon: &Client, container: &str, rootfs: &[Mount]) -> anyhow::Result<ImageRef> {
        let options = rootfs.iter().filter(|mount| mount.type_ == "overlay").flat_map(|mount| &mount.options);
        let lower = options.filter_map(|option| option.strip_prefix("lowerdir=")).next();
        let lower = lower.with_context(|| format!("migd needs containerd's snapshotter {SNAPSHOTTER}"))?;
        let id = self.parent_of(container).await.context("can't ask containerd for the container's snapshot")?;
        daemon.call(&request::BorrowImage::new(id.clone(), lower.rsplit(':').map(PathBuf::from).collect())).await?;
        Ok(ImageRef { id, name: None })
    }

    async fn parent_of(&self, key: &str) -> anyhow::Result<String> {
        let stream = TokioIo::new(UnixStream::connect(&self.address).await?);
        let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await?;
        tokio::spawn(connection);
        let (message, mut body) =
            (StatSnapshotRequest { snapshotter: SNAPSHOTTER.into(), key: key.into() }, BytesMut::new());
        body.put_u8(0);
        body.put_u32(message.encoded_len().try_into()?);
        message.encode(&mut body)?;
        let request = hyper::Request::post("http://localhost/containerd.services.snapshots.v1.Snapshots/Stat")
            .header("content-type", "application/grpc")
            .header("containerd-namespace", &self.namespace)
            .body(Full::<Bytes>::from(body.freeze()))?;
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        ensure!(body.len() > GRPC_HEADER_LEN, "{:?}", head.headers.get("grpc-message"));
        Ok(StatSnapshotResponse::decode(&body[GRPC_HEADER_LEN..])?.info.unwrap_or_default().parent)
    }
}
