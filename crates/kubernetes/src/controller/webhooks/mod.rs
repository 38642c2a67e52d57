//! The HTTPS server of the admission webhooks. The chart decides which requests reach which path.

mod eviction;
mod mutation;
mod support;
mod validation;

use std::convert::Infallible;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderValue};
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
use tokio_rustls::TlsAcceptor;

use eviction::Policy;

/// A review holds two objects, each within the API server's limit of 3 MiB.
const BODY_MAX_BYTES: usize = 7 << 20;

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

/// Serves the webhooks.
///
/// # Errors
/// If it can't listen.
pub async fn serve(kube: kube::Client, options: &Options) -> anyhow::Result<()> {
    let directory = &options.certificates;
    let tls = acceptor(options).with_context(|| format!("can't read the certificate in {}", directory.display()))?;
    let addresses = [(Ipv6Addr::UNSPECIFIED, options.port).into(), (Ipv4Addr::UNSPECIFIED, options.port).into()];
    let listener = TcpListener::bind::<&[std::net::SocketAddr]>(&addresses).await.context("can't listen")?;
    loop {
        let (stream, _) = listener.accept().await.context("can't accept a connection")?;
        let (tls, kube, policy) = (tls.clone(), kube.clone(), options.on_obstacle);
        tokio::spawn(async move {
            let service = hyper::service::service_fn(|request| respond(&kube, policy, request));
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
    request: Request<Incoming>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let path = request.uri().path().to_owned();
    let (status, kind, body) = match review(kube, policy, request).await {
        Ok(body) => (StatusCode::OK, "application/json", body),
        Err(error) => {
            tracing::warn!(path, "can't review a request: {error:#}");
            (StatusCode::INTERNAL_SERVER_ERROR, "text/plain", format!("{error:#}").into_bytes())
        }
    };
    let mut response = Response::new(Full::from(body));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    Ok(response)
}

async fn review(kube: &kube::Client, policy: Policy, request: Request<Incoming>) -> anyhow::Result<Vec<u8>> {
    let (head, body) = request.into_parts();
    if head.uri.path() == "/ready" {
        return Ok(b"true".to_vec());
    }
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
