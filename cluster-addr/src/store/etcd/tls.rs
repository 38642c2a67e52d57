//! The TLS configuration for `https://` endpoints.

use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use tokio_rustls::TlsConnector;

use super::location::TlsFiles;
use crate::store::StoreError;

/// Builds a TLS connector from the PEM files.
#[expect(deprecated, reason = "ring is the provider of the whole workspace")]
pub(super) fn connector(files: &TlsFiles) -> Result<TlsConnector, StoreError> {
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

/// Reads the certificates in a PEM file; fails if there are none.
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
        pem::Error::NoItemsFound => format!("{}: the expected PEM certificate or key is missing", path.display()),
        error => format!("{}: {error}", path.display()),
    })
}

fn invalid(path: &Path, error: &rustls::Error) -> StoreError {
    StoreError::Invalid(format!("{}: {error}", path.display()))
}
