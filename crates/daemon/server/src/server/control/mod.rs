//! Serves `control.sock`, for the command line and the shims.

mod dispatch;
mod streams;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, Connection, DaemonRequest, ErrorKind, Reply, Request};
use daemon_node::task;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::context::Daemon;
use super::control_access;

/// Delay after accept(2) fails, for example because no file descriptors are left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Maximum number of concurrent connections. Each foreground `migd run` and each `migd logs -f` keeps one open.
const CONNECTIONS_MAX: usize = 4096;
/// Maximum number of concurrent connections of users other than root. They count against no other limit, so that they
/// can't delay root or the shims.
const READERS_MAX: usize = 128;
/// Maximum size of a request of such a user, in bytes.
const READER_REQUEST_BYTES: usize = 64 << 10;
/// Maximum number of requests that are being read at once. Further clients wait.
const ARRIVING_MAX: usize = 32;
/// How long a request may take to arrive.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a request, in bytes. The largest requests start jobs: the kernel allows 6 MB of arguments and
/// environment.
const REQUEST_BYTES: usize = 16 << 20;

/// Accepts and serves connections.
pub async fn serve(node: Arc<Daemon>, listener: UnixListener) -> ! {
    let (connections, arriving) = (Semaphore::new(CONNECTIONS_MAX), Semaphore::new(ARRIVING_MAX));
    let (connections, arriving) = (Arc::new(connections), Arc::new(arriving));
    let readers = Arc::new(Semaphore::new(READERS_MAX));
    let mut spare = None;
    loop {
        let arriving = Arc::clone(&arriving).acquire_owned().await.expect("it is never closed");
        match control_access::accept(&listener, &mut spare).await {
            Ok((stream, _)) => {
                let node = Arc::clone(&node);
                let arriving = control_access::is_privileged(&stream).then_some(arriving);
                let slots = if arriving.is_some() { &connections } else { &readers };
                let connection = Arc::clone(slots).try_acquire_owned().ok();
                if connection.is_none() && arriving.is_none() {
                    // Waiting for the request in order to respond would take a descriptor for each such client.
                    continue;
                }
                task::spawn(async move {
                    if let Err(error) = handle(&node, stream, connection, arriving).await {
                        tracing::debug!(%error, "a control connection broke");
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%error, "can't accept a control connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Handles one request. `slot` is `None` if the connection limit is reached. `arriving` is released once the request
/// has been read; only root has one.
async fn handle(
    node: &Arc<Daemon>,
    stream: UnixStream,
    slot: Option<OwnedSemaphorePermit>,
    arriving: Option<OwnedSemaphorePermit>,
) -> io::Result<()> {
    let access = match slot {
        Some(_) => control_access::admit(&stream),
        None => Err(ApiError::new(ErrorKind::Unavailable, format!("the daemon has {CONNECTIONS_MAX} clients already"))
            .hint("stop some of them: pgrep -af 'migd (run|logs)'")),
    };
    let mut connection = Connection::from(stream);
    connection.accept_up_to(REQUEST_BYTES);
    if arriving.is_none() {
        connection.accept_up_to(READER_REQUEST_BYTES);
        connection.discard_descriptors();
    }
    let request = tokio::time::timeout(ARRIVAL_TIMEOUT, receive(&mut connection)).await;
    drop(arriving);
    let request = match request.unwrap_or_else(|late| Err(late.into())) {
        Ok(Some(request)) => request,
        Ok(None) => return Ok(()),
        Err(error) if error.kind() == io::ErrorKind::TimedOut => {
            let message = format!("the request did not arrive within {} s", ARRIVAL_TIMEOUT.as_secs());
            return refuse(&mut connection, ApiError::new(ErrorKind::Unavailable, message)).await;
        }
        Err(error) if error.kind() == io::ErrorKind::FileTooLarge => {
            let error = ApiError::new(ErrorKind::Invalid, format!("the request is too long: {error}"))
                .hint("shorten the job's arguments and environment: the kernel allows at most 6 MB");
            return refuse(&mut connection, error).await;
        }
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            let message =
                format!("the daemon (version {}) can't decode the request: {error}", env!("CARGO_PKG_VERSION"));
            let error = ApiError::new(ErrorKind::Invalid, message)
                .hint("use the same version of migd for the command and the daemon");
            return refuse(&mut connection, error).await;
        }
        Err(error) => return Err(error),
    };
    // Refuse only after reading the request: closing a socket with unread data would discard the response.
    let access = match access.and_then(|access| access.check(&request).map(|()| access)) {
        Ok(access) => access,
        Err(error) => return refuse(&mut connection, error).await,
    };
    let request = match request {
        DaemonRequest::Hold => match receive(&mut connection).await? {
            Some(request) => request,
            None => return Ok(()),
        },
        request => request,
    };
    tracing::trace!(?request, "control");
    dispatch::serve(node, connection, access, request).await
}

async fn receive(connection: &mut Connection) -> io::Result<Option<DaemonRequest>> {
    connection.receive_body().await?.map(|body| DaemonRequest::decode(&body)).transpose()
}

fn reply<Q: Request>(
    connection: &mut Connection,
    result: Result<Q::Response, ApiError>,
) -> impl Future<Output = io::Result<()>> {
    connection.send(&Reply::from(result))
}

async fn refuse(connection: &mut Connection, error: ApiError) -> io::Result<()> {
    connection.send(&Reply::<()>::Error(error)).await
}
