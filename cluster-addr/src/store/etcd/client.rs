//! The calls of etcd that the engine needs: range, transaction, watch.

use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use tokio_rustls::TlsConnector;

use super::grpc::{Answers, CallError, Connection, Way};
use super::location::TlsFiles;
use super::messages::{
    Decode, Done, Encode, MemberAddRequest, MemberId, MemberListResponse, Nothing, RangeRequest, RangeResponse,
    TxnRequest, TxnResponse, WatchCreateRequest, WatchResponse,
};
use crate::store::StoreError;

/// Reads the files for https.
#[expect(deprecated, reason = "the other provider takes far longer to build; see docs/decisions.md")]
pub(super) fn read_tls(files: &TlsFiles) -> Result<TlsConnector, StoreError> {
    let mut roots = RootCertStore::empty();
    for certificate in read_certificates(&files.ca)? {
        roots.add(certificate).map_err(|error| invalid(&files.ca, &error))?;
    }
    let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| StoreError::Invalid(error.to_string()))?
        .with_root_certificates(roots);
    let mut config = match &files.client {
        Some((cert, key)) => {
            let own_key = PrivateKeyDer::from_pem_file(key).map_err(|error| unreadable(key, &error))?;
            builder.with_client_auth_cert(read_certificates(cert)?, own_key).map_err(|error| invalid(cert, &error))?
        }
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config).into())
}

/// The certificates of a file, at least one.
fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, StoreError> {
    let certificates = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    match certificates {
        Ok(certificates) if certificates.is_empty() => Err(unreadable(path, &pem::Error::NoItemsFound)),
        Ok(certificates) => Ok(certificates),
        Err(error) => Err(unreadable(path, &error)),
    }
}

fn unreadable(path: &Path, error: &pem::Error) -> StoreError {
    StoreError::Invalid(match error {
        pem::Error::Io(error) => format!("{}: {error}", path.display()),
        pem::Error::NoItemsFound => format!("{}: there is none of what it is named for in it", path.display()),
        error => format!("{}: {error}", path.display()),
    })
}

fn invalid(path: &Path, error: &rustls::Error) -> StoreError {
    StoreError::Invalid(format!("{}: {error}", path.display()))
}

/// One member of an etcd.
#[derive(Clone)]
pub(super) struct Client(Arc<Connection>);

impl Client {
    pub(super) fn new(endpoint: &str, way: Way) -> Self {
        Self(Arc::new(Connection::new(endpoint, way)))
    }

    pub(super) async fn range(&self, request: &RangeRequest) -> Result<RangeResponse, CallError> {
        self.ask("/etcdserverpb.KV/Range", request).await
    }

    pub(super) async fn txn(&self, request: &TxnRequest) -> Result<TxnResponse, CallError> {
        self.ask("/etcdserverpb.KV/Txn", request).await
    }

    pub(super) async fn members(&self) -> Result<MemberListResponse, CallError> {
        self.ask("/etcdserverpb.Cluster/MemberList", &Nothing).await
    }

    pub(super) async fn add_member(&self, request: &MemberAddRequest) -> Result<Done, CallError> {
        self.ask("/etcdserverpb.Cluster/MemberAdd", request).await
    }

    pub(super) async fn remove_member(&self, id: MemberId) -> Result<Done, CallError> {
        self.ask("/etcdserverpb.Cluster/MemberRemove", &id).await
    }

    pub(super) async fn promote_member(&self, id: MemberId) -> Result<Done, CallError> {
        self.ask("/etcdserverpb.Cluster/MemberPromote", &id).await
    }

    /// The changes come until the stream is dropped, or the connection breaks.
    pub(super) async fn watch(&self, create: &WatchCreateRequest) -> Result<Changes, CallError> {
        // The end of the requests would end the watch.
        Ok(Changes(self.0.call("/etcdserverpb.Watch/Watch", &create.encode(), true).await?))
    }

    async fn ask<A: Decode>(&self, path: &str, request: &impl Encode) -> Result<A, CallError> {
        let mut answers = self.0.call(path, &request.encode(), false).await?;
        let answer = answers.next().await?.ok_or_else(|| CallError::Unclear("an empty answer".to_owned()))?;
        // How the call went is only said after the message.
        answers.next().await?;
        A::decode(&answer).map_err(|error| CallError::Unclear(error.to_string()))
    }
}

/// What a watch reports.
pub(super) struct Changes(Answers);

impl Changes {
    /// The next message; nothing when the member ends the watch.
    pub(super) async fn next(&mut self) -> Result<Option<WatchResponse>, CallError> {
        let Some(message) = self.0.next().await? else { return Ok(None) };
        WatchResponse::decode(&message).map(Some).map_err(|error| CallError::Unclear(error.to_string()))
    }
}
