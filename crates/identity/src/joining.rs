//! The connection of a machine that has no certificate yet.
//!
//! The machine knows nothing of the cluster but the fingerprint of its authority, from its token. The other side shows
//! the authority's certificate behind its own.

use std::sync::Arc;

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, ClientConfig, Error, OtherError};
use webpki::{EndEntityCert, KeyUsage};

use crate::credentials::Fingerprint;
use crate::provider::provider;
use crate::verifier::{PeerVerifier, Verifier};

/// For a connection to any node of the cluster with this authority.
#[must_use]
pub fn client_config(authority: Fingerprint) -> Arc<ClientConfig> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("the provider has TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier(AnyNode(authority))))
        .with_no_client_auth();
    config.resumption = rustls::client::Resumption::disabled();
    config.enable_sni = false;
    Arc::new(config)
}

/// Why a machine doesn't go on: the node isn't one of the cluster that the token is for.
#[derive(Debug, thiserror::Error)]
#[error("this is another cluster than the one that the token is for")]
pub struct OtherCluster;

/// Accepts the nodes of the cluster with this authority.
#[derive(Debug)]
struct AnyNode(Fingerprint);

impl PeerVerifier for AnyNode {
    fn verify_certificate(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
        usage: KeyUsage,
    ) -> Result<(), Error> {
        let other_cluster = || CertificateError::Other(OtherError(Arc::new(OtherCluster)));
        let authority = others.iter().find(|other| Fingerprint::of(other) == self.0).ok_or_else(other_cluster)?;
        let anchor = webpki::anchor_from_trusted_cert(authority).map_err(|_| CertificateError::BadEncoding)?;
        let parsed = EndEntityCert::try_from(certificate).map_err(|_| CertificateError::BadEncoding)?;
        parsed
            .verify_for_usage(provider().signature_verification_algorithms.all, &[anchor], &[], now, usage, None, None)
            .map_err(|error| CertificateError::Other(OtherError(Arc::new(error))))?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ca::CertificateAuthority;
    use rustls::pki_types::ServerName;
    use rustls::{ClientConnection, ServerConnection};

    /// What the new machine says to a node of `authority`, knowing the fingerprint of `expected`.
    fn greet(authority: &CertificateAuthority, expected: &CertificateAuthority) -> Result<(), Error> {
        let node = authority.issue("a").unwrap();
        let config = client_config(Fingerprint::of(expected.certificate()));
        let address = ServerName::from(std::net::IpAddr::from([127, 0, 0, 1]));
        let mut client = ClientConnection::new(config, address).unwrap();
        let mut server = ServerConnection::new(node.server_config()).unwrap();
        while client.is_handshaking() || server.is_handshaking() {
            let mut wire = Vec::new();
            client.write_tls(&mut wire).unwrap();
            server.read_tls(&mut &wire[..]).unwrap();
            server.process_new_packets()?;
            wire.clear();
            server.write_tls(&mut wire).unwrap();
            client.read_tls(&mut &wire[..]).unwrap();
            client.process_new_packets()?;
        }
        assert!(crate::credentials::peer(&server).is_none(), "the machine has no certificate");
        Ok(())
    }

    #[test]
    fn a_machine_talks_to_the_cluster_of_its_token_alone() {
        let (ours, other) = (CertificateAuthority::create("c1").unwrap(), CertificateAuthority::create("c1").unwrap());
        assert_eq!(greet(&ours, &ours), Ok(()));
        let refusal = crate::credentials::describe_handshake_error(&greet(&other, &ours).unwrap_err());
        assert!(refusal.contains("another cluster"), "{refusal}");
    }
}
