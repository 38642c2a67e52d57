//! Serves the Prometheus metrics over HTTP.
//!
//! Clients are not authenticated. So a connection carries one small request and has a deadline, the connections are
//! limited as unidentified ones are on the peer port, and frequent requests share one collection.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use daemon_migration::monitor::context::MonitorContext;
use daemon_migration::monitor::metrics;
use daemon_node::task;
use http_body_util::Full;
use hyper::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::connection_limits::ConnectionLimits;

/// How long a request may take to arrive.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a connection may last.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum size of a request's line and headers.
const REQUEST_BYTES: usize = 16 << 10;
/// How long a collection is served.
const MAX_AGE: Duration = Duration::from_millis(500);
/// Delay after bind(2) or accept(2) fails.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const TEXT_FORMAT: &str = "text/plain; version=0.0.4; charset=utf-8";

struct Exporter {
    node: Arc<MonitorContext>,
    /// The last collection, and when it ended.
    latest: Mutex<Option<(Instant, Bytes)>>,
}

/// Serves the metrics at `address`. Without one, it waits forever.
pub async fn serve(node: Arc<MonitorContext>, address: Option<SocketAddr>) -> ! {
    let Some(address) = address else { std::future::pending::<!>().await };
    let listener = bind(address).await;
    tracing::info!(%address, "serving metrics");
    let (exporter, limits) =
        (Arc::new(Exporter { node, latest: Mutex::default() }), Arc::new(ConnectionLimits::default()));
    loop {
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "can't accept a connection for metrics");
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
        };
        let Some(ticket) = limits.enter(from.ip()) else {
            limits.log_refusal(from.ip(), "the limit of connections for metrics is reached");
            continue;
        };
        let exporter = Arc::clone(&exporter);
        task::spawn(async move {
            if let Ok(Err(error)) = tokio::time::timeout(CONNECTION_TIMEOUT, converse(exporter, stream)).await {
                tracing::debug!(%from, %error, "a connection for metrics broke");
            }
            drop(ticket);
        });
    }
}

/// Retries, because the address's interface may not be up yet.
async fn bind(address: SocketAddr) -> TcpListener {
    let mut is_reported = false;
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => return listener,
            Err(error) if !is_reported => tracing::warn!(
                %address, %error,
                "can't serve metrics (metrics-listen), retrying; check that the address belongs to this machine and \
                 that the port is free: ss -tlnp"
            ),
            Err(_) => {}
        }
        is_reported = true;
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn converse(exporter: Arc<Exporter>, stream: TcpStream) -> hyper::Result<()> {
    let service = service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
        let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
        let (exporter, is_found) = (Arc::clone(&exporter), request.uri().path() == "/metrics");
        async move { Ok::<_, !>(respond(exporter, is_found, is_read).await) }
    });
    let mut server = http1::Builder::new();
    server.timer(TokioTimer::new()).header_read_timeout(REQUEST_TIMEOUT).max_buf_size(REQUEST_BYTES);
    server.keep_alive(false).half_close(true).serve_connection(TokioIo::new(stream), service).await
}

async fn respond(exporter: Arc<Exporter>, is_found: bool, is_read: bool) -> Response<Full<Bytes>> {
    let (status, body) = match (is_found, is_read) {
        (false, _) => (StatusCode::NOT_FOUND, "the metrics are at /metrics\n".into()),
        (true, false) => (StatusCode::METHOD_NOT_ALLOWED, "use GET\n".into()),
        // In a task, so that a client can't start one collection after another by disconnecting.
        (true, true) => match task::spawn(collect(exporter)).await {
            Ok(Ok(text)) => (StatusCode::OK, text),
            Ok(Err(error)) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n").into()),
            Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n").into()),
        },
    };
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(TEXT_FORMAT));
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
    response
}

async fn collect(exporter: Arc<Exporter>) -> prometheus::Result<Bytes> {
    let mut latest = exporter.latest.lock().await;
    if let Some((_, text)) = latest.as_ref().filter(|(collected, _)| collected.elapsed() < MAX_AGE) {
        return Ok(text.clone());
    }
    let text = Bytes::from(metrics::render(&exporter.node).await?);
    *latest = Some((Instant::now(), text.clone()));
    Ok(text)
}
