//! Sends images from node to node. Only the layers that the receiver lacks are transferred.

use std::io;
use std::net::{Shutdown, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use api::{ApiError, ErrorKind, ImageRef, NodeAddress};
use daemon_node::node::Node;
use daemon_node::peer::liveness::is_dead;
use daemon_node::peer::{PeerStream, request};
use daemon_node::task::boxed;
use images::{Image, Origin, Progress, Source, SourceOptions};

use super::image_store;
use crate::context::StorageContext;
use crate::link::connection;

/// Sends an image of this node to another, and returns the bytes sent. An error of `progress` aborts the transfer, and
/// so does dropping the future.
///
/// # Errors
/// If this node lacks the image, or the target can't store it.
pub async fn send(
    node: &Arc<StorageContext>,
    image: &ImageRef,
    target: &NodeAddress,
    mut progress: impl FnMut(&Progress) -> io::Result<()> + Send + 'static,
) -> Result<u64, ApiError> {
    let stored = image_store::get(node, image).await?.ok_or_else(|| missing(node, image))?;
    // The target refuses the job unless it has borrowed the image too.
    if stored.is_borrowed() {
        return Ok(0);
    }
    let (link, socket) = connection::open(&node.peers, target, request::Image).await?;
    let socket = Closer(socket);
    let sending = tokio::task::spawn_blocking(move || images::send(Source::stored(&stored), link, &mut progress));
    let sent = sending.await.map_err(ApiError::internal)?.map_err(|error| match is_dead(socket.0.as_fd()) {
        true => ApiError::new(ErrorKind::Unavailable, "it no longer responds"),
        false => image_store::to_api_error(error),
    });
    sent.map_err(|error| ApiError {
        message: format!("can't send image {image} to node {}: {}", target.name, error.message),
        ..error
    })
}

/// Ends a transfer that is still running on its thread.
struct Closer(TcpStream);

impl Drop for Closer {
    fn drop(&mut self) {
        // The peer may have closed it already.
        let _ = self.0.shutdown(Shutdown::Both);
    }
}

/// Stores the image that another node sends.
///
/// # Errors
/// If the stream fails before the transfer begins.
#[boxed]
pub async fn take(node: &Arc<StorageContext>, stream: PeerStream) -> io::Result<()> {
    if let Err(error) = image_store::receive(node, connection::accept(stream).await?).await {
        tracing::warn!(%error, "can't receive an image");
    }
    Ok(())
}

/// The image of a job that is to start on this node. If the node lacks it, it comes from another node or, failing that,
/// from its registry, provided that its name still leads to it.
///
/// # Errors
/// If none of them has it.
#[boxed]
pub async fn ensure(node: &Arc<StorageContext>, image: &ImageRef) -> Result<Image, ApiError> {
    if let Some(stored) = image_store::get(node, image).await? {
        return Ok(stored);
    }
    let mut failure = None;
    for member in node.members.all().into_iter().filter(|member| member.is_alive() && member.record.name != node.name) {
        let peer = member.record.peer;
        // A node that has just failed must not hide that the registry has the image.
        if node.peers.features(peer).await.is_err() {
            continue;
        }
        let request = request::SendImage { image: image.clone(), to: node.address() };
        match node.peers.request_without_timeout(peer, request).await.map_err(ApiError::from) {
            Ok(_) => return image_store::get(node, image).await?.ok_or_else(|| missing(node, image)),
            Err(error) if error.kind == ErrorKind::NotFound => {}
            Err(error) => failure = Some(error),
        }
    }
    if let Some(error) = failure {
        return Err(error);
    }
    pull(node, image).await.map_err(|error| {
        let missing = missing(node, image);
        ApiError {
            message: format!("{}, and no other node that responds has it: {}", missing.message, error.message),
            ..missing
        }
    })
}

/// [`ensure`] for the images of all of a job's containers, in the order of [`api::JobStorage::images`].
///
/// # Errors
/// As [`ensure`].
#[boxed]
pub async fn ensure_all(node: &Arc<StorageContext>, storage: &api::JobStorage) -> Result<Vec<Image>, ApiError> {
    let mut all = Vec::new();
    for image in storage.images() {
        all.push(ensure(node, image).await?);
    }
    Ok(all)
}

/// Pulls an image with the daemon's own logins.
async fn pull(node: &Arc<StorageContext>, image: &ImageRef) -> Result<Image, ApiError> {
    let conflict = |message: &str| ApiError::new(ErrorKind::Conflict, message);
    let name = image.name.as_deref().ok_or_else(|| conflict("it has no name in a registry"))?;
    let origin: Origin = format!("docker://{name}").parse().map_err(image_store::to_api_error)?;
    let (id, (ours, theirs)) = (image_store::id_of(image)?, UnixStream::pair().map_err(ApiError::internal)?);
    let sending = tokio::task::spawn_blocking(move || {
        let source = Source::open(&origin, &SourceOptions::default())?;
        (*source.id() == id).then(|| images::send(source, theirs, &mut |_| Ok(()))).transpose()
    });
    let (sent, _) = tokio::join!(sending, image_store::receive(node, ours));
    let sent = sent.map_err(ApiError::internal)?.map_err(image_store::to_api_error)?;
    sent.ok_or_else(|| conflict("the registry has another image under that name now"))?;
    image_store::get(node, image).await?.ok_or_else(|| conflict("it was removed again"))
}

fn missing(node: &Node, image: &ImageRef) -> ApiError {
    ApiError::new(ErrorKind::NotFound, format!("node {} lacks the image {image}", node.name))
        .hint("store it on any node, with `migd image pull`, `migd image import` or `migd run --rootfs`")
}
