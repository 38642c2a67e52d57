//! The TLS client configuration of a joining machine, which has no certificate yet.
//!
//! The machine knows only the CA fingerprint from its join token. The server sends the CA certificate after its own.

use std::sync::Arc;

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, ClientConfig, Error, OtherError};
use webpki::{EndEntityCert, KeyUsage};

use crate::credentials::{Fingerprint, Rejection, Subject};
use crate::provider::provider;
use crate::verifier::{PeerVerifier, Verifier};

/// The configuration for connecting to any node of the cluster whose CA has this fingerprint.
#[must_use]
pub fn client_config(ca: Fingerprint) -> Arc<ClientConfig> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("the provider has TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier(ClusterVerifier(ca))))
        .with_no_client_auth();
    config.resumption = rustls::client::Resumption::disabled();
    config.enable_sni = false;
    Arc::new(config)
}

/// The server doesn't belong to the cluster that issued the join token.
#[derive(Debug, thiserror::Error)]
#[error("the join token is for a different cluster")]
pub struct OtherCluster;

/// Accepts any node certified by the CA with this fingerprint.
#[derive(Debug)]
struct ClusterVerifier(Fingerprint);

impl PeerVerifier for ClusterVerifier {
    fn verify_certificate(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
        usage: KeyUsage,
    ) -> Result<(), Error> {
        let other_cluster = || CertificateError::Other(OtherError(Arc::new(OtherCluster)));
        let ca = others.iter().find(|other| Fingerprint::of(other) == self.0).ok_or_else(other_cluster)?;
        let anchor = webpki::anchor_from_trusted_cert(ca).map_err(|_| CertificateError::BadEncoding)?;
        let parsed = EndEntityCert::try_from(certificate).map_err(|_| CertificateError::BadEncoding)?;
        let subject = Subject::of(certificate).map_err(Rejection::from)?;
        parsed
            .verify_for_usage(provider().signature_verification_algorithms.all, &[anchor], &[], now, usage, None, None)
            .map_err(|reason| Rejection::of(subject.node, reason))?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ca::CertificateAuthority;
    use rustls::pki_types::ServerName;
    use rustls::{ClientConnection, ServerConnection};

    /// Connects to a node of `ca` as a joining machine that expects the CA `expected`.
    fn handshake(ca: &CertificateAuthority, expected: &CertificateAuthority) -> Result<(), Error> {
        let node = ca.issue("a").unwrap();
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
    fn a_certificate_from_the_future_is_explained() {
        let ca = CertificateAuthority::create("c1").unwrap();
        let node = ca.issue("a").unwrap();
        let early = node.not_before().duration_since(std::time::UNIX_EPOCH).unwrap() / 2;
        let (early, chain) = (UnixTime::since_unix_epoch(early), [ca.certificate().clone()]);
        let verifier = ClusterVerifier(node.ca_fingerprint());
        let error = verifier.verify_certificate(node.certificate(), &chain, early, KeyUsage::server_auth());
        let refusal = crate::credentials::describe_handshake_error(&error.unwrap_err());
        assert!(refusal.contains("node a is not valid yet") && refusal.contains("clocks"), "{refusal}");
    }

    #[test]
    fn a_joining_machine_accepts_only_the_cluster_of_its_token() {
        let (ours, other) = (CertificateAuthority::create("c1").unwrap(), CertificateAuthority::create("c1").unwrap());
        assert_eq!(handshake(&ours, &ours), Ok(()));
        let refusal = crate::credentials::describe_handshake_error(&handshake(&other, &ours).unwrap_err());
        assert!(refusal.contains("different cluster"), "{refusal}");
    }
}
