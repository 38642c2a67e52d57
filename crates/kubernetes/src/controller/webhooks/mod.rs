//! The HTTPS server of the admission webhooks. The chart decides which requests reach which path.

mod access;
mod eviction;
mod jobs;
mod mutation;
mod registration;
mod rollouts;
mod selection;
mod support;
mod validation;

use std::net::{Ipv4Addr, Ipv6Addr};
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
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::metrics::{self, METRICS};
use access::{Access, Clients};
use eviction::Rules;

/// A review holds two objects, each within the API server's limit of 3 MiB.
const BODY_MAX_BYTES: usize = 7 << 20;
const HEAD_MAX_BYTES: usize = 16 << 10;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause after accept(2) has failed, as for a lack of descriptors.
const ACCEPT_DELAY: Duration = Duration::from_millis(100);
/// How long a replica that terminates must have had no review. `kubectl drain` retries after five seconds.
const QUIET_PERIOD: Duration = Duration::from_secs(6);

/// The webhooks' options.
#[derive(Debug, clap::Args)]
#[group(id = "webhooks")]
pub struct Options {
    /// The port of the webhooks
    #[arg(long, default_value_t = 8443)]
    port: u16,
    #[command(flatten)]
    access: access::Options,
    #[command(flatten)]
    rules: Rules,
    /// Keep a certificate in the Secret migd-certificate instead of reading one from --certificates, and complete the
    /// webhooks' configurations with it
    #[arg(long, requires = "secret_paths")]
    register: bool,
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
    let issued = if options.register {
        Some(registration::start(&kube).await.context("can't register the webhooks")?)
    } else {
        None
    };
    let directory = options.access.certificates.display();
    let access =
        Access::new(&options.access, issued).with_context(|| format!("can't read the certificates in {directory}"))?;
    let server = Arc::new(Server { kube, access, rules: options.rules.clone(), traffic: Arc::clone(traffic) });
    let addresses = [(Ipv6Addr::UNSPECIFIED, options.port).into(), (Ipv4Addr::UNSPECIFIED, options.port).into()];
    let listener = TcpListener::bind::<&[std::net::SocketAddr]>(&addresses).await.context("can't listen")?;
    let mut clients = Clients::default();
    loop {
        let accepted = listener.accept().await.inspect_err(|error| tracing::warn!(%error, "can't accept a connection"));
        let Ok((stream, client)) = accepted else {
            tokio::time::sleep(ACCEPT_DELAY).await;
            continue;
        };
        let (Some(admission), server) = (clients.admit(client.ip()), Arc::clone(&server)) else { continue };
        tokio::spawn(async move {
            if let Err(error) = server.serve(stream).await {
                tracing::debug!(%error, "a connection failed");
            }
            drop(admission);
        });
    }
}

struct Server {
    kube: kube::Client,
    access: Access,
    rules: Rules,
    traffic: Arc<Traffic>,
}

impl Server {
    async fn serve(&self, stream: TcpStream) -> anyhow::Result<()> {
        stream.set_nodelay(true)?;
        let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, self.access.tls.accept(stream)).await??;
        let has_certificate = stream.get_ref().1.peer_certificates().is_some();
        let service = hyper::service::service_fn(|request| self.respond(request, has_certificate));
        let mut server = hyper::server::conn::http1::Builder::new();
        Ok(server
            .timer(TokioTimer::new())
            .max_buf_size(HEAD_MAX_BYTES)
            .serve_connection(TokioIo::new(stream), service)
            .await?)
    }

    async fn respond(&self, request: Request<Incoming>, has_certificate: bool) -> Result<Response<Full<Bytes>>, !> {
        const TEXT: &str = "text/plain";
        let (head, body) = request.into_parts();
        let (status, kind, body) = match (head.uri.path(), self.access.webhook(head.uri.path(), has_certificate)) {
            ("/ready", _) => (StatusCode::OK, TEXT, b"true".to_vec()),
            ("/metrics", _) => (StatusCode::OK, TEXT, metrics::render().unwrap_or_default().into_bytes()),
            (_, None) => (StatusCode::FORBIDDEN, TEXT, b"only the API server may use the webhooks".to_vec()),
            (_, Some(webhook)) => match self.traffic.count(review(&self.kube, &self.rules, webhook, body)).await {
                Ok(body) => (StatusCode::OK, "application/json", body),
                Err(error) => {
                    tracing::warn!(webhook, "can't review a request: {error:#}");
                    (StatusCode::INTERNAL_SERVER_ERROR, TEXT, format!("{error:#}").into_bytes())
                }
            },
        };
        if head.method == hyper::Method::POST {
            METRICS.reviews.with_label_values(&[status.as_str()]).inc();
        }
        let mut response = Response::new(Full::from(body));
        *response.status_mut() = status;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
        if self.traffic.is_draining.load(Ordering::Relaxed) || status == StatusCode::FORBIDDEN {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        Ok(response)
    }
}

async fn review(kube: &kube::Client, rules: &Rules, webhook: &str, body: Incoming) -> anyhow::Result<Vec<u8>> {
    let body = Limited::new(body, BODY_MAX_BYTES).collect().await.map_err(anyhow::Error::from_boxed)?.to_bytes();
    let request: AdmissionRequest<DynamicObject> = serde_json::from_slice::<AdmissionReview<_>>(&body)?.try_into()?;
    let mut response = AdmissionResponse::from(&request);
    let namespace = request.namespace.as_deref().unwrap_or_default();
    let object = serde_json::to_value(&request.object)?;
    let response = match webhook {
        "evictions" => {
            let user = request.user_info.username.as_deref().unwrap_or_default();
            let verdict = eviction::review(kube, rules, (namespace, user), &parse(&object)?, request.dry_run).await?;
            verdict.respond(response, &object)?
        }
        "new-pods" | "labeled-pods" | "labeled-namespaces" | "successors" => {
            let mut pod = parse(&object)?;
            response.warnings = selection::select(kube, rules, namespace, &mut pod).await?.map(|it| vec![it]);
            let is_ours = super::pods::has_runtime_class(&pod);
            let prepared = if is_ours { mutation::prepare(kube, rules, namespace, &mut pod).await? } else { Ok(()) };
            match prepared {
                Ok(()) => with_changes(response, &object, &pod)?,
                Err(refusal) => response.deny(refusal),
            }
        }
        "pod-statuses" => {
            let mut pod = parse(&object)?;
            mutation::hide_duplicate_address(&mut pod);
            with_changes(response, &object, &pod)?
        }
        "deployments" => {
            let mut deployment = parse(&object)?;
            response.warnings = Some(rollouts::prepare(kube, namespace, &mut deployment).await?);
            with_changes(response, &object, &deployment)?
        }
        "pods" => validation::pod(kube, rules, namespace, &parse(&object)?).await?.respond(response),
        "workloads" | "labeled-workloads" => {
            response.warnings = Some(selection::preview(kube, rules, namespace, &object).await?);
            response
        }
        "job-statuses" => match jobs::is_working(kube, namespace, &parse(&object)?).await? {
            true => response.deny("a pod of this Job has migrated, and is still working"),
            false => response,
        },
        "services" => validation::service(kube, namespace, &parse(&object)?).await?.respond(response),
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
