//! The HTTPS server of the admission webhooks. The chart decides which requests reach which path.

mod eviction;
mod mutation;
mod support;
mod validation;

use std::convert::Infallible;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{CONNECTION, CONTENT_TYPE, HeaderValue};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use kube::api::DynamicObject;
use kube::core::admission::{AdmissionRequest, AdmissionResponse, AdmissionReview};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

use eviction::Policy;

/// A review holds two objects, each within the API server's limit of 3 MiB.
const BODY_MAX_BYTES: usize = 7 << 20;
/// How long a replica that terminates must have had no review. `kubectl drain` retries after five seconds.
const QUIET_PERIOD: Duration = Duration::from_secs(6);

/// The webhooks' options.
#[derive(Debug, clap::Args)]
#[group(id = "webhooks")]
pub struct Options {
    /// The port of the webhooks
    #[arg(long, default_value_t = 8443)]
    port: u16,
    /// The directory with their tls.crt and tls.key
    #[arg(long, value_name = "DIR")]
    certificates: PathBuf,
    /// What the eviction of a pod that can't migrate does, unless the pod has its own policy
    #[arg(long, value_enum, default_value = "Block")]
    on_obstacle: Policy,
}

/// The use that the API server makes of this replica.
#[derive(Debug, Default)]
pub struct Traffic {
    /// Each review in progress holds a receiver, and marks a change when it ends.
    reviews: watch::Sender<()>,
    is_draining: AtomicBool,
}

impl Traffic {
    /// Returns once the API server has turned to another replica. A drain evicts this one too, and a single review that
    /// fails ends the drain. The API server keeps using its open connections, so each is closed after a response.
    pub async fn drain(&self) {
        self.is_draining.store(true, Ordering::Relaxed);
        loop {
            self.reviews.closed().await;
            let mut ended = self.reviews.subscribe();
            if tokio::time::timeout(QUIET_PERIOD, ended.changed()).await.is_err() && self.reviews.receiver_count() == 1
            {
                return;
            }
        }
    }

    async fn count<T>(&self, review: impl Future<Output = T>) -> T {
        let _in_progress = self.reviews.subscribe();
        let result = review.await;
        self.reviews.send_replace(());
        result
    }
}

/// Serves the webhooks.
///
/// # Errors
/// If it can't listen.
pub async fn serve(kube: kube::Client, options: &Options, traffic: &Arc<Traffic>) -> anyhow::Result<()> {
    let directory = &options.certificates;
    let tls = acceptor(options).with_context(|| format!("can't read the certificate in {}", directory.display()))?;
    let addresses = [(Ipv6Addr::UNSPECIFIED, options.port).into(), (Ipv4Addr::UNSPECIFIED, options.port).into()];
    let listener = TcpListener::bind::<&[std::net::SocketAddr]>(&addresses).await.context("can't listen")?;
    loop {
        let (stream, _) = listener.accept().await.context("can't accept a connection")?;
        let (tls, kube, policy, traffic) = (tls.clone(), kube.clone(), options.on_obstacle, Arc::clone(traffic));
        tokio::spawn(async move {
            let service = hyper::service::service_fn(|request| respond(&kube, policy, &traffic, request));
            let served = async {
                stream.set_nodelay(true)?;
                let stream = TokioIo::new(tls.accept(stream).await?);
                let mut server = hyper::server::conn::http1::Builder::new();
                anyhow::Ok(server.timer(TokioTimer::new()).serve_connection(stream, service).await?)
            };
            if let Err(error) = served.await {
                tracing::debug!(%error, "a connection failed");
            }
        });
    }
}

fn acceptor(options: &Options) -> anyhow::Result<TlsAcceptor> {
    let chain = CertificateDer::pem_file_iter(options.certificates.join("tls.crt"))?.collect::<Result<_, _>>()?;
    let key = PrivateKeyDer::from_pem_file(options.certificates.join("tls.key"))?;
    #[expect(deprecated, reason = "ring is the provider of all of migd; see docs/internals/decisions.md")]
    let config = rustls::ServerConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
    Ok(Arc::new(config.with_safe_default_protocol_versions()?.with_no_client_auth().with_single_cert(chain, key)?)
        .into())
}

async fn respond(
    kube: &kube::Client,
    policy: Policy,
    traffic: &Traffic,
    request: Request<Incoming>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let path = request.uri().path().to_owned();
    let body = if path == "/ready" { Ok(b"true".to_vec()) } else { traffic.count(review(kube, policy, request)).await };
    let (status, kind, body) = match body {
        Ok(body) => (StatusCode::OK, "application/json", body),
        Err(error) => {
            tracing::warn!(path, "can't review a request: {error:#}");
            (StatusCode::INTERNAL_SERVER_ERROR, "text/plain", format!("{error:#}").into_bytes())
        }
    };
    let mut response = Response::new(Full::from(body));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    if traffic.is_draining.load(Ordering::Relaxed) {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    Ok(response)
}

async fn review(kube: &kube::Client, policy: Policy, request: Request<Incoming>) -> anyhow::Result<Vec<u8>> {
    let (head, body) = request.into_parts();
    let body = Limited::new(body, BODY_MAX_BYTES).collect().await.map_err(anyhow::Error::from_boxed)?.to_bytes();
    let request: AdmissionRequest<DynamicObject> = serde_json::from_slice::<AdmissionReview<_>>(&body)?.try_into()?;
    let response = AdmissionResponse::from(&request);
    let namespace = request.namespace.as_deref().unwrap_or_default();
    let object = serde_json::to_value(&request.object)?;
    let response = match head.uri.path() {
        "/evictions" => {
            let verdict = eviction::review(kube, policy, namespace, &parse(&object)?, request.dry_run).await?;
            verdict.respond(response, &object)?
        }
        "/new-pods" => {
            let mut pod = parse(&object)?;
            match mutation::prepare(kube, namespace, &mut pod).await? {
                Ok(()) => with_changes(response, &object, &pod)?,
                Err(refusal) => response.deny(refusal),
            }
        }
        "/pod-statuses" => {
            let mut pod = parse(&object)?;
            mutation::hide_duplicate_address(&mut pod);
            with_changes(response, &object, &pod)?
        }
        "/pods" => validation::pod(kube, namespace, &parse(&object)?).await?.respond(response),
        "/services" => validation::service(kube, namespace, &parse(&object)?).await?.respond(response),
        other => anyhow::bail!("there is no webhook {other}"),
    };
    Ok(serde_json::to_vec(&response.into_review())?)
}

fn parse<K: DeserializeOwned>(object: &Value) -> serde_json::Result<K> {
    K::deserialize(object)
}

/// Adds the patch from `original` to `changed`. Both pass through `K`, so that fields which it lacks are left alone.
fn with_changes<K>(response: AdmissionResponse, original: &Value, changed: &K) -> anyhow::Result<AdmissionResponse>
where
    K: Serialize + DeserializeOwned,
{
    let original = serde_json::to_value(parse::<K>(original)?)?;
    Ok(response.with_patch(json_patch::diff(&original, &serde_json::to_value(changed)?))?)
}
