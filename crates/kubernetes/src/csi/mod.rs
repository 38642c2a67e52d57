//! The node's part of the CSI driver. One socket serves the kubelet's plug-in registration, Identity and Node.
//!
//! It mounts nothing: the runtime gives the job the managed volume in place of the published directory. The controller
//! provisions the volumes.

mod messages;

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::task::Poll;

use anyhow::Context;
use api::{ApiError, ClientError, VolumeRequest, request};
use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use tokio::net::UnixListener;
use tonic::Status;
use tonic_prost::ProstCodec;

use crate::{CSI_DRIVER, RUNTIME_CLASS, binding, paths};
use messages::{
    Empty, GetPluginInfoResponse, NodeGetCapabilitiesResponse, NodeGetInfoResponse, NodeGetVolumeStatsRequest,
    NodeGetVolumeStatsResponse, NodePublishVolumeRequest, NodeServiceCapability, NodeUnpublishVolumeRequest,
    PluginInfo, RegistrationStatus, Rpc, VolumeUsage,
};

/// The socket in the kubelet's root. The kubelet sends its percent-encoded path as the HTTP/2 `:authority`, which `h2`
/// accepts only as the user information before an `@`.
const SOCKET: &str = "plugins_registry/volumes@migd.internal.sock";

/// The parameter of a StorageClass, and the attribute of its volumes, with the interval of their standby copies.
pub const STANDBY_INTERVAL: &str = "standbyInterval";
/// The file in a published directory that passes it to the runtime.
pub const STANDBY_FILE: &str = ".migd-standby-interval";
/// The file in a published directory that the runtime makes unreadable. A backup's error shows its name.
pub const UNREADABLE_FILE: &str = "THE-DATA-IS-NOT-HERE--USE-migd-volume-export";

/// Registers with the kubelet, and serves it.
///
/// # Errors
/// If it can't listen.
pub async fn serve(kube: kube::Client, daemon: api::Client, node: &str, kubelet_root: &Path) -> anyhow::Result<()> {
    let path = kubelet_root.join(SOCKET);
    let listen = || ignore(ErrorKind::NotFound, std::fs::remove_file(&path)).and_then(|()| UnixListener::bind(&path));
    let listener = listen().with_context(|| format!("can't listen on {}", path.display()))?;
    let plugin = Arc::new(Plugin { kube, daemon, node: node.to_owned() });
    loop {
        let (stream, _) = listener.accept().await.context("can't accept the kubelet's connection")?;
        let plugin = Arc::clone(&plugin);
        let service = hyper::service::service_fn(move |request| Arc::clone(&plugin).route(request));
        let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        tokio::spawn(server.serve_connection(TokioIo::new(stream), service));
    }
}

struct Plugin {
    kube: kube::Client,
    daemon: api::Client,
    node: String,
}

impl Plugin {
    async fn route(self: Arc<Self>, request: hyper::Request<Incoming>) -> Result<Response, !> {
        let name = CSI_DRIVER.to_owned();
        Ok(match request.uri().path() {
            "/pluginregistration.Registration/GetInfo" => {
                let info = PluginInfo { kind: "CSIPlugin".into(), name, supported_versions: vec!["1.0.0".into()] };
                unary(request, |Empty {}| async { Ok(info) }).await
            }
            "/pluginregistration.Registration/NotifyRegistrationStatus" => {
                let log = |status: RegistrationStatus| async move {
                    if !status.plugin_registered {
                        tracing::error!("the kubelet has rejected the CSI driver: {}", status.error);
                    }
                    Ok(Empty {})
                };
                unary(request, log).await
            }
            "/csi.v1.Identity/GetPluginInfo" => {
                let info = GetPluginInfoResponse { name, vendor_version: env!("CARGO_PKG_VERSION").into() };
                unary(request, |Empty {}| async { Ok(info) }).await
            }
            "/csi.v1.Identity/Probe" | "/csi.v1.Identity/GetPluginCapabilities" => {
                unary(request, |Empty {}| async { Ok(Empty {}) }).await
            }
            "/csi.v1.Node/NodeGetCapabilities" => {
                let capabilities = vec![NodeServiceCapability { rpc: Rpc::GET_VOLUME_STATS }];
                unary(request, |Empty {}| async { Ok(NodeGetCapabilitiesResponse { capabilities }) }).await
            }
            "/csi.v1.Node/NodeGetVolumeStats" => {
                let failed = |error: anyhow::Error| Status::unavailable(error.to_string());
                unary(request, |volume| async move { self.measure(volume).await.map_err(failed) }).await
            }
            "/csi.v1.Node/NodeGetInfo" => {
                let info = NodeGetInfoResponse { node_id: self.node.clone() };
                unary(request, |Empty {}| async { Ok(info) }).await
            }
            "/csi.v1.Node/NodePublishVolume" => {
                unary(request, |volume| async move { self.publish(volume).await }).await
            }
            "/csi.v1.Node/NodeUnpublishVolume" => unary(request, unpublish).await,
            other => Status::unimplemented(other).into_http(),
        })
    }

    async fn publish(&self, request: NodePublishVolumeRequest) -> Result<Empty, Status> {
        let NodePublishVolumeRequest { volume_id: volume, target_path, volume_context } = request;
        let field = |name| volume_context.get(&format!("csi.storage.k8s.io/pod.{name}"));
        let (namespace, name) = field("namespace").zip(field("name")).ok_or(Status::invalid_argument("no pod"))?;
        let pod = Api::<Pod>::namespaced(self.kube.clone(), namespace).get(name).await;
        let pod = pod.map_err(|error| Status::unavailable(format!("can't read pod {name}: {error}")))?;
        if pod.spec.and_then(|spec| spec.runtime_class_name).as_deref() != Some(RUNTIME_CLASS) {
            let remedy = format!("give pod {name} `runtimeClassName: {RUNTIME_CLASS}`");
            return Err(Status::failed_precondition(format!(
                "only migd's runtime can mount volume {volume}; {remedy}"
            )));
        }
        // Otherwise the job would start with a new, empty volume.
        match self.daemon.call(&request::Volumes::new(VolumeRequest::List { volume: Some(volume) })).await {
            Ok(_) => {}
            Err(ClientError::Api(error @ ApiError { kind: api::ErrorKind::NotFound, .. })) => {
                return Err(Status::not_found(error.full_message()));
            }
            Err(error) => return Err(Status::unavailable(format!("migd on node {}: {error}", self.node))),
        }
        ignore(ErrorKind::AlreadyExists, tokio::fs::create_dir(&target_path).await)?;
        if let Some(interval) = volume_context.get(STANDBY_INTERVAL) {
            tokio::fs::write(Path::new(&target_path).join(STANDBY_FILE), interval).await?;
        }
        Ok(Empty {})
    }

    /// Only the job's node has figures, so that they aren't counted twice.
    async fn measure(&self, request: NodeGetVolumeStatsRequest) -> anyhow::Result<NodeGetVolumeStatsResponse> {
        let list = request::Volumes::new(VolumeRequest::List { volume: Some(request.volume_id) });
        let user =
            self.daemon.call(&list).await?.volumes.pop().and_then(|it| it.job).context("no job has the volume")?;
        let job = binding::describe(&self.daemon, &user).await?.filter(|job| job.node == self.node);
        let first =
            job.and_then(|job| job.pid).with_context(|| format!("job {user} doesn't run on node {}", self.node))?;
        let name = request.volume_path.rsplit('/').nth(1).context("the path isn't that of a published directory")?;
        let target = paths::claim_target(name);
        let found = crate::job_root::visit(first, || Ok(rustix::fs::statvfs(target)?)).await?;
        let usage =
            |unit, [available, total, free]: [u64; 3]| VolumeUsage { available, total, used: total - free, unit };
        let bytes = [found.f_bavail, found.f_blocks, found.f_bfree].map(|blocks| blocks * found.f_frsize);
        let inodes = [found.f_ffree, found.f_files, found.f_ffree];
        Ok(NodeGetVolumeStatsResponse {
            usage: vec![usage(VolumeUsage::BYTES, bytes), usage(VolumeUsage::INODES, inodes)],
        })
    }
}

/// For each `subPath`, the kubelet has created a directory in the published one.
async fn unpublish(request: NodeUnpublishVolumeRequest) -> Result<Empty, Status> {
    // Removing the file then unmounts it on the node too. A pod that has never started has none.
    let _ =
        nix::mount::umount2(&Path::new(&request.target_path).join(UNREADABLE_FILE), nix::mount::MntFlags::MNT_DETACH);
    ignore(ErrorKind::NotFound, tokio::fs::remove_dir_all(request.target_path).await)?;
    Ok(Empty {})
}

fn ignore(kind: ErrorKind, result: std::io::Result<()>) -> std::io::Result<()> {
    result.or_else(|error| if error.kind() == kind { Ok(()) } else { Err(error) })
}

type Response = hyper::Response<tonic::body::Body>;

/// Decodes a call's one message, and encodes the handler's result.
async fn unary<Q, R, F>(request: hyper::Request<Incoming>, handler: impl FnOnce(Q) -> F + Send) -> Response
where
    Q: prost::Message + Default + 'static,
    R: prost::Message + 'static,
    F: Future<Output = Result<R, Status>> + Send + 'static,
{
    tonic::server::Grpc::new(ProstCodec::<R, Q>::default()).unary(Handler(Some(handler)), request).await
}

struct Handler<H>(Option<H>);

impl<Q, R, F, H> tower_service::Service<tonic::Request<Q>> for Handler<H>
where
    H: FnOnce(Q) -> F,
    F: Future<Output = Result<R, Status>> + Send + 'static,
{
    type Response = tonic::Response<R>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Self::Response, Status>>;

    fn poll_ready(&mut self, _: &mut std::task::Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: tonic::Request<Q>) -> Self::Future {
        let response = self.0.take().expect("a unary call has one message")(request.into_inner());
        Box::pin(async { response.await.map(tonic::Response::new) })
    }
}
