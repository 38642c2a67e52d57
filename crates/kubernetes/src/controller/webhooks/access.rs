//! Keeps clients other than the API server from using or exhausting the webhooks.
//!
//! An API server has a client certificate only if its administrator configures one. So each webhook can also have a secret
//! path. They differ, because the API server shows the path of a failed call to its own client, unless it ignores the
//! failure, as for the one webhook that changes anything.

use std::collections::HashMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use sha2::{Digest, Sha256};
use tokio_rustls::TlsAcceptor;

/// The names of the certificate and of its key.
pub const FILES: [&str; 2] = ["tls.crt", "tls.key"];
/// A drain opens one for each of a node's pods.
const CONNECTIONS_PER_CLIENT: usize = 512;

#[derive(Debug, clap::Args)]
#[group(id = "access")]
pub struct Options {
    /// The directory with the webhooks' tls.crt and tls.key
    #[arg(long, value_name = "DIR")]
    pub certificates: PathBuf,
    /// Serve each webhook only at /NAME/HASH, where HASH is the SHA-256 of NAME followed by tls.key
    #[arg(long)]
    secret_paths: bool,
    /// Serve the webhooks only to clients with a certificate from this CA
    #[arg(long, value_name = "FILE")]
    client_ca: Option<PathBuf>,
}

pub struct Access {
    pub tls: TlsAcceptor,
    secret: Option<Vec<u8>>,
    needs_certificate: bool,
}

impl Access {
    /// Without an `issued` certificate and key, it reads their files.
    pub fn new(options: &Options, issued: Option<[Vec<u8>; 2]>) -> anyhow::Result<Access> {
        let [chain, key] =
            issued.map_or_else(|| FILES.map(|it| std::fs::read(options.certificates.join(it))), |it| it.map(Ok));
        let (chain, key) = (CertificateDer::pem_slice_iter(&chain?).collect::<Result<_, _>>()?, key?);
        #[expect(deprecated, reason = "ring is the provider of all of migd; see docs/internals/decisions.md")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let verifier = match &options.client_ca {
            None => WebPkiClientVerifier::no_client_auth(),
            Some(file) => {
                let mut roots = RootCertStore::empty();
                CertificateDer::pem_file_iter(file)?.try_for_each(|root| anyhow::Ok(roots.add(root?)?))?;
                // The kubelet's probes have no certificate.
                WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone())
                    .allow_unauthenticated()
                    .build()?
            }
        };
        let config = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let config =
            config.with_client_cert_verifier(verifier).with_single_cert(chain, PrivateKeyDer::from_pem_slice(&key)?)?;
        let (secret, needs_certificate) = (options.secret_paths.then_some(key), options.client_ca.is_some());
        Ok(Access { tls: Arc::new(config).into(), secret, needs_certificate })
    }

    /// The name of the webhook at this path, if the client may use it.
    pub fn webhook<'a>(&self, path: &'a str, has_certificate: bool) -> Option<&'a str> {
        let path = path.strip_prefix('/').filter(|_| has_certificate || !self.needs_certificate)?;
        let Some(secret) = &self.secret else { return Some(path) };
        let (name, given) = path.split_once('/')?;
        let expected = secret_part(name, secret);
        // The time that comparing hashes takes tells nothing about the secret.
        (Sha256::digest(given) == Sha256::digest(expected)).then_some(name)
    }
}

/// The second part of a webhook's secret path.
pub fn secret_part(webhook: &str, key: &[u8]) -> String {
    hex::encode(Sha256::new_with_prefix(webhook).chain_update(key).finalize())
}

/// Counts the connections of each client.
#[derive(Default)]
pub struct Clients(HashMap<IpAddr, Weak<()>>);

impl Clients {
    /// Returns a value that the connection must hold; `None` if its client has too many.
    pub fn admit(&mut self, client: IpAddr) -> Option<Arc<()>> {
        self.0.retain(|_, count| count.strong_count() > 0);
        let count = self.0.get(&client).and_then(Weak::upgrade).unwrap_or_default();
        self.0.insert(client, Arc::downgrade(&count));
        (Arc::strong_count(&count) <= CONNECTIONS_PER_CLIENT).then_some(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_with_too_many_connections_locks_out_only_itself() {
        let (mut clients, greedy) = (Clients::default(), IpAddr::from([10, 0, 0, 1]));
        let mut held = Vec::from_iter(std::iter::from_fn(|| clients.admit(greedy)));
        assert_eq!(held.len(), CONNECTIONS_PER_CLIENT);
        assert!(clients.admit([10, 0, 0, 2].into()).is_some());
        held.pop();
        assert!(clients.admit(greedy).is_some());
    }
}
