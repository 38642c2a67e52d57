//! This node's images, and the requests of `migd image`.

use std::cell::Cell;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;

use api::{ApiError, Connection, ErrorKind, ImageRef, ImageRemoval, Reply};
use daemon_node::node::{Node, ping};
use daemon_node::store::census::Census;
use daemon_node::store::manifests::Records;
use daemon_node::task::boxed;
use host::text::ShellWord;
use images::{Digest, Image, ImageInfo, Removed, Store};
use lifecycle::Custody;

use crate::context::StorageContext;
use crate::copies::records;
use crate::upkeep::registration;

#[boxed]
pub async fn find(node: &Arc<StorageContext>, name: String) -> Result<Option<ImageInfo>, ApiError> {
    with(node, move |_, store| Ok(store.find(&name)?.map(|image| image.info()))).await
}

/// Handles [`api::request::ReceiveImage`].
#[boxed]
pub async fn receive_from_client(node: &Arc<StorageContext>, mut connection: Connection) -> io::Result<()> {
    connection.send(&Reply::Ok(())).await?;
    connection.receive::<()>().await?;
    let stream = UnixStream::from(connection.take_descriptor().ok_or(io::ErrorKind::InvalidInput)?);
    connection.send(&Reply::from(receive(node, stream).await)).await
}

/// Handles [`api::request::BorrowImage`].
#[boxed]
pub async fn borrow(node: &Arc<StorageContext>, id: String, layers: Vec<PathBuf>) -> Result<(), ApiError> {
    let id = id_of(&ImageRef { id, name: None })?;
    with(node, move |_, store| store.borrow(&id, layers)).await
}

#[boxed]
pub async fn list(node: &Arc<StorageContext>) -> Result<Vec<ImageInfo>, ApiError> {
    let mut images = with(node, |_, store| store.list()).await?;
    // The listing works without the cluster store.
    let others =
        if node.store.is_unreachable() { Vec::new() } else { dependents(node, true).await.unwrap_or_default() };
    images.iter_mut().for_each(|image| image.jobs = users_of(node, &others, &image.id));
    Ok(images)
}

#[boxed]
pub async fn remove(node: &Arc<StorageContext>, mut request: ImageRemoval) -> Result<Removed, ApiError> {
    let (mut is_dry_run, mut is_forced) = (false, false);
    let (name, all) = loop {
        match request {
            ImageRemoval::DryRun(inner) => (is_dry_run, request) = (true, *inner),
            ImageRemoval::Force(inner) => (is_forced, request) = (true, *inner),
            ImageRemoval::Remove(name) => break (Some(name), false),
            ImageRemoval::Prune { all } => break (None, all),
        }
    };
    let force = format!("migd image rm --force {}", ShellWord(name.as_deref().unwrap_or("IMAGE")));
    let unknown = |error: ApiError| {
        ApiError::new(error.kind, format!("node {} can't tell which images other jobs need: {error}", node.name))
            .hint(format!("to remove one anyway: {force}"))
    };
    let mut others = Vec::new();
    if !is_forced {
        registration::require_complete(node).await.map_err(unknown)?;
        if name.is_none() {
            require_known_layers(node).await?;
        }
        others = dependents(node, name.is_none()).await.map_err(unknown)?;
    }
    with(node, move |node, store| {
        let store = if is_dry_run { store.dry_run() } else { Arc::clone(store) };
        let hint = Cell::new(None);
        let in_use = |id: &Digest| {
            let job = users_of(node, &others, id).into_iter().next()?;
            let anyway =
                users_of(node, &[], id).is_empty().then(|| format!("; or, to remove the image anyway: {force}"));
            hint.set(Some(format!("remove the job first: migd rm -f {job}{}", anyway.unwrap_or_default())));
            Some(job)
        };
        match name.map_or_else(|| store.prune(all, &in_use), |name| store.remove(&name, &in_use)) {
            Err(error) if error.kind() == images::ErrorKind::InUse => Ok(Err(ApiError {
                hint: hint.take(),
                ..ApiError::new(ErrorKind::Conflict, format!("node {}: {error}", node.name))
            })),
            removed => removed.map(Ok),
        }
    })
    .await?
}

/// Stores the image that the other end of a blocking stream sends.
///
/// # Errors
/// If the image is invalid or can't be stored. The sender learns that too.
pub(crate) async fn receive(
    node: &Arc<StorageContext>,
    stream: impl Read + Write + Send + 'static,
) -> Result<ImageInfo, ApiError> {
    with(node, |_, store| Ok(store.receive(stream)?.info())).await
}

/// An image, if this node has it. It can't be removed while the result exists.
///
/// # Errors
/// If the store can't be read.
pub(crate) async fn get(node: &Arc<StorageContext>, image: &ImageRef) -> Result<Option<Image>, ApiError> {
    let id = id_of(image)?;
    with(node, move |_, store| store.get(&id)).await
}

/// Parses an image's ID.
///
/// # Errors
/// [`ErrorKind::Invalid`].
pub(crate) fn id_of(image: &ImageRef) -> Result<Digest, ApiError> {
    image.id.parse().map_err(|_| ApiError::new(ErrorKind::Invalid, format!("{:?} is not an image ID", image.id)))
}

/// Runs an operation of the store on a thread that may block.
///
/// # Errors
/// The error of `work`, prefixed with the node's name.
pub(crate) async fn with<T: Send + 'static>(
    node: &Arc<StorageContext>,
    work: impl FnOnce(&StorageContext, &Arc<Store>) -> images::Result<T> + Send + 'static,
) -> Result<T, ApiError> {
    let open = || {
        let directory = node.paths.images();
        blocking(&node.name, move || Store::open(&directory))
    };
    let (store, owned) = (Arc::clone(node.images.get_or_try_init(open).await?), Arc::clone(node));
    blocking(&node.name, move || work(&owned, &store)).await
}

async fn blocking<T: Send + 'static>(
    node: &str,
    work: impl FnOnce() -> images::Result<T> + Send + 'static,
) -> Result<T, ApiError> {
    tokio::task::spawn_blocking(work).await.map_err(ApiError::internal)?.map_err(|error| {
        let error = to_api_error(error);
        ApiError { message: format!("node {node}: {}", error.message), ..error }
    })
}

/// Converts an error of the crate `images`, with its causes and its remedy.
pub fn to_api_error(error: images::Error) -> ApiError {
    let kind = match error.kind() {
        images::ErrorKind::NotFound => ErrorKind::NotFound,
        images::ErrorKind::Invalid => ErrorKind::Invalid,
        images::ErrorKind::Ambiguous => ErrorKind::Ambiguous,
        _ => ErrorKind::Conflict,
    };
    let hint = error.hint();
    ApiError { hint, ..ApiError::new(kind, format!("{:#}", anyhow::Error::new(error))) }
}

/// A container that may depend on this node's copy of its image.
struct Dependent {
    name: String,
    /// The IDs of its images. Earlier releases recorded none, so it may have any.
    images: Vec<String>,
}

/// A prune keeps the images of all jobs, because a job needs another copy once its node is lost.
async fn dependents(node: &Arc<Node>, is_prune: bool) -> Result<Vec<Dependent>, ApiError> {
    let nodes = if is_prune { Vec::new() } else { ping::all(node, None).await };
    let (volumes, all) = (records::list(&node.store).await?, Records::list(&node.store).await?);
    let dependent = |records: &Records| {
        let job = records.job()?;
        let is_up = job.owner.node != node.name
            && node.members.any(|it| it.record.name == job.owner.node && it.is_alive())
            && !nodes.iter().any(|(it, pong)| it.record.name == job.owner.node && pong.is_err());
        let images = records.manifest().into_iter().flat_map(|it| it.image.iter().chain(&it.added_images));
        let images = Vec::from_iter(images.map(|image| image.id.clone()));
        let has_layer =
            || volumes.iter().any(|it| records::is_layer(&it.record) && it.record.job.as_ref() == Some(&job.id));
        let is_served = is_up && records.custody() == Some(Custody::Held) && (!is_prune || images.is_empty());
        (!is_served && (!images.is_empty() || has_layer())).then(|| Dependent { name: job.name.clone(), images })
    };
    Ok(all.iter().filter_map(dependent).collect())
}

/// Of a container that was created and checkpointed after a backup, the restored store knows only the writable layer.
async fn require_known_layers(node: &Node) -> Result<(), ApiError> {
    let restored_ms = Census::read(&node.store).await?.restore;
    let (jobs, volumes) = (Records::list(&node.store).await?, records::list(&node.store).await?);
    let mut layers =
        volumes.iter().map(|it| &it.record).filter(|it| records::is_layer(it) && it.created_ms < restored_ms);
    let Some(layer) = layers.find(|layer| jobs.iter().all(|job| layer.job.as_ref() != Some(&job.id))) else {
        return Ok(());
    };
    let message = format!(
        "node {} can't tell which images are unused: volume {} belongs to a container that the restored cluster store lacks",
        node.name,
        layer.name()
    );
    let hint =
        format!("if it was checkpointed: migd restore FILE; to delete its files: migd volume rm {}", layer.name());
    Err(ApiError::new(ErrorKind::Conflict, message).hint(hint))
}

/// The names of the jobs of this node, in any state, and of the `others` that have the image.
fn users_of(node: &Node, others: &[Dependent], id: &Digest) -> Vec<String> {
    let id = id.to_string();
    let local = node.jobs.all().into_iter().filter(|job| job.storage().images().any(|image| image.id == id));
    let others = others.iter().filter(|job| job.images.is_empty() || job.images.contains(&id));
    let mut names =
        Vec::from_iter(local.map(|job| job.file.spec.name.clone()).chain(others.map(|job| job.name.clone())));
    names.sort();
    names.dedup();
    names
}
