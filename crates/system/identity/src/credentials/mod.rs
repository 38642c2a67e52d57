//! A node's certificate and key, and the cluster's CA certificate.
//!
//! A certificate identifies its node by a single URI, `migd://CLUSTER/NODE`. Client and server verify each other in the
//! same way: the certificate must be issued by the CA, unexpired and for this cluster, and its key must not belong to
//! an expelled node. A client that connects to a specific node also checks the node's name.
//!
//! TLS 1.2 and session resumption are disabled: a resumed session would skip the check for expelled nodes. Without
//! session tickets the server sends no unsolicited data, so a socket can be passed to a shim after a response.

use std::collections::HashSet;
use std::fmt;
use std::fs;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;
use std::time::SystemTime;

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, UnixTime};
use rustls::{CertificateError, ClientConfig, Error, OtherError, ServerConfig};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use webpki::{EndEntityCert, KeyUsage};

use crate::expiry::validity;
use crate::provider::provider;
use crate::verifier::{PeerVerifier, Verifier};

/// Holds the node's key, its certificate and the CA certificate, in this order. A single file can be replaced
/// atomically.
const FILE: &str = "node.pem";
const KEY: &str = "PRIVATE KEY";
const CERTIFICATE: &str = "CERTIFICATE";
/// Prefix of the URI that identifies a node.
const SCHEME: &str = "migd://";

/// An error in loading, saving or assembling credentials.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// The file can't be read or written.
    #[error("{path}: {source}")]
    File {
        /// The file or directory.
        path: String,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// The file's content is invalid.
    #[error("{path}: {reason}")]
    Content {
        /// The file.
        path: String,
        /// A description of the defect.
        reason: String,
    },
    /// The certificate is not a node certificate.
    #[error("{0}")]
    Certificate(#[from] SubjectError),
    /// The key doesn't match the certificate, or its algorithm is not supported.
    #[error("the key doesn't match the certificate: {0}")]
    Key(#[source] Error),
}

/// The SHA-256 of a certificate, or of a public key (its SubjectPublicKeyInfo), in DER.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Fingerprint([u8; 32]);

impl Fingerprint {
    /// Hashes a certificate or a public key in DER.
    pub fn of(der: &[u8]) -> Self {
        let digest = ring::digest::digest(&ring::digest::SHA256, der);
        Self(digest.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }

    /// The raw hash.
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl From<[u8; 32]> for Fingerprint {
    fn from(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Fingerprint({self})")
    }
}

impl FromStr for Fingerprint {
    type Err = String;

    /// Parses 64 hexadecimal digits. Colons, as printed by openssl, are ignored.
    fn from_str(text: &str) -> Result<Self, String> {
        let digits: Option<Vec<u8>> =
            text.chars().filter(|c| *c != ':').map(|c| c.to_digit(16).and_then(|d| u8::try_from(d).ok())).collect();
        let bad = || format!("{text:?} is not a fingerprint: expected 64 hexadecimal digits");
        let digits = digits.filter(|digits| digits.len() == 64).ok_or_else(bad)?;
        let mut bytes = [0; 32];
        bytes.iter_mut().zip(digits.chunks(2)).for_each(|(byte, pair)| *byte = pair[0] << 4 | pair[1]);
        Ok(Self(bytes))
    }
}

impl From<Fingerprint> for String {
    fn from(fingerprint: Fingerprint) -> String {
        fingerprint.to_string()
    }
}

impl TryFrom<String> for Fingerprint {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

/// The node that a certificate identifies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subject {
    /// The cluster ID.
    pub cluster: String,
    /// The node's name.
    pub node: String,
    /// The fingerprint of the node's public key. Renewing the certificate doesn't change it.
    pub key: Fingerprint,
}

/// Why a certificate is not a valid node certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SubjectError {
    /// The certificate can't be parsed.
    #[error("the certificate is damaged")]
    Damaged,
    /// The certificate names no node, or several.
    #[error("the certificate doesn't name exactly one node")]
    Name,
}

impl Subject {
    /// The URI that names a node in its certificate.
    pub fn uri(cluster: &str, node: &str) -> String {
        format!("{SCHEME}{cluster}/{node}")
    }

    /// Extracts the subject from a certificate, without verifying the certificate.
    ///
    /// # Errors
    /// See [`SubjectError`].
    pub fn of(certificate: &CertificateDer<'_>) -> Result<Self, SubjectError> {
        let parsed = EndEntityCert::try_from(certificate).map_err(|_| SubjectError::Damaged)?;
        let mut names = parsed.valid_uri_names();
        let (Some(uri), None) = (names.next(), names.next()) else { return Err(SubjectError::Name) };
        let (cluster, node) =
            uri.strip_prefix(SCHEME).and_then(|rest| rest.split_once('/')).ok_or(SubjectError::Name)?;
        if cluster.is_empty() || node.is_empty() || node.contains('/') {
            return Err(SubjectError::Name);
        }
        Ok(Self {
            cluster: cluster.to_owned(),
            node: node.to_owned(),
            key: Fingerprint::of(&parsed.subject_public_key_info()),
        })
    }
}

/// The keys of expelled nodes. Clones share one list, so an update also applies to existing TLS configurations.
#[derive(Debug, Clone)]
pub struct Expelled(Arc<watch::Sender<HashSet<Fingerprint>>>);

impl Default for Expelled {
    fn default() -> Self {
        Self(Arc::new(watch::Sender::new(HashSet::new())))
    }
}

impl Expelled {
    /// Replaces the list.
    pub fn replace(&self, keys: HashSet<Fingerprint>) {
        self.0.send_replace(keys);
    }

    /// Whether the node with this key was expelled.
    pub fn contains(&self, key: &Fingerprint) -> bool {
        self.0.borrow().contains(key)
    }

    /// Waits until the node with this key is expelled.
    pub async fn wait_for(&self, key: &Fingerprint) {
        // This can't fail, because `self` keeps the sender alive.
        let _ = self.0.subscribe().wait_for(|keys| keys.contains(key)).await;
    }
}

/// A node's certificate and key, and the CA certificate.
#[derive(Debug)]
pub struct Credentials {
    subject: Subject,
    validity: Range<SystemTime>,
    certificate: CertificateDer<'static>,
    key: PrivatePkcs8KeyDer<'static>,
    ca: CertificateDer<'static>,
    expelled: Expelled,
    server: Arc<ServerConfig>,
}

impl Credentials {
    /// Assembles credentials from a certificate, its key (PKCS #8) and the CA certificate.
    ///
    /// # Errors
    /// The certificate is not a node certificate, or the key doesn't match it.
    pub fn new(
        certificate: CertificateDer<'static>,
        key: PrivatePkcs8KeyDer<'static>,
        ca: CertificateDer<'static>,
    ) -> Result<Self, CredentialsError> {
        Self::with_expelled(certificate, key, ca, Expelled::default())
    }

    fn with_expelled(
        certificate: CertificateDer<'static>,
        key: PrivatePkcs8KeyDer<'static>,
        ca: CertificateDer<'static>,
        expelled: Expelled,
    ) -> Result<Self, CredentialsError> {
        let subject = Subject::of(&certificate)?;
        let validity = validity(&certificate).ok_or(SubjectError::Damaged)?;
        let verifier = MemberVerifier::new(&ca, &subject.cluster, None, &expelled);
        let mut server = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("the provider has TLS 1.3")
            .with_client_cert_verifier(Arc::new(Verifier(verifier)))
            // Send the CA certificate too, so that a joining node can check its fingerprint.
            .with_single_cert(vec![certificate.clone(), ca.clone()], PrivateKeyDer::Pkcs8(key.clone_key()))
            .map_err(CredentialsError::Key)?;
        server.send_tls13_tickets = 0;
        Ok(Self { subject, validity, certificate, key, ca, expelled, server: Arc::new(server) })
    }

    /// Makes these credentials use an existing list of expelled nodes, for example after a renewal.
    ///
    /// # Errors
    /// As [`Credentials::new`], which has already made the same checks.
    pub fn with_expelled_keys(self, expelled: Expelled) -> Result<Self, CredentialsError> {
        Self::with_expelled(self.certificate, self.key, self.ca, expelled)
    }

    /// Loads credentials from the `identity` subdirectory of a state directory; `None` if there are none.
    ///
    /// # Errors
    /// See [`CredentialsError`].
    pub fn load(folder: &Path) -> Result<Option<Self>, CredentialsError> {
        let path = folder.join(FILE);
        let content = |reason: String| CredentialsError::Content { path: path.display().to_string(), reason };
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(CredentialsError::File { path: path.display().to_string(), source }),
        };
        let blocks = pem::parse_many(text).map_err(|error| content(error.to_string()))?;
        match &blocks[..] {
            [key, node, ca] if key.tag() == KEY && [node, ca].iter().all(|block| block.tag() == CERTIFICATE) => {
                let certificate = |block: &pem::Pem| CertificateDer::from(block.contents().to_vec());
                let key = PrivatePkcs8KeyDer::from(key.contents().to_vec());
                Self::new(certificate(node), key, certificate(ca)).map(Some)
            }
            _ => Err(content("expected a private key, the node's certificate and the CA certificate".into())),
        }
    }

    /// Saves the credentials in `folder`, readable only by the file's owner. Existing ones are replaced atomically.
    ///
    /// # Errors
    /// [`CredentialsError::File`].
    pub fn save(&self, folder: &Path) -> Result<(), CredentialsError> {
        let blocks = [
            (KEY, self.key.secret_pkcs8_der()),
            (CERTIFICATE, self.certificate.as_ref()),
            (CERTIFICATE, self.ca.as_ref()),
        ];
        let blocks = blocks.map(|(tag, der)| pem::Pem::new(tag, der));
        let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
        write_private(folder, FILE, pem::encode_many_config(&blocks, config).as_bytes())
    }

    /// The node's name.
    pub fn node(&self) -> &str {
        &self.subject.node
    }

    /// The cluster ID.
    pub fn cluster(&self) -> &str {
        &self.subject.cluster
    }

    /// The fingerprint of the node's public key.
    pub fn key(&self) -> Fingerprint {
        self.subject.key
    }

    /// The fingerprint of the CA certificate.
    pub fn ca_fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.ca)
    }

    /// When the certificate expires.
    pub fn not_after(&self) -> SystemTime {
        self.validity.end
    }

    /// When the certificate becomes valid. This is in the future if the issuer's clock was ahead.
    pub fn not_before(&self) -> SystemTime {
        self.validity.start
    }

    /// The list of expelled nodes, which every handshake checks.
    pub fn expelled(&self) -> &Expelled {
        &self.expelled
    }

    /// The node's certificate, in DER.
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// The CA certificate, in DER.
    pub fn ca_certificate(&self) -> &CertificateDer<'static> {
        &self.ca
    }

    /// The node's private key, in PKCS #8.
    pub fn private_key(&self) -> &PrivatePkcs8KeyDer<'static> {
        &self.key
    }

    /// The TLS configuration for incoming connections. It also accepts clients without a certificate, which may only
    /// request to join, so the caller must check [`peer`].
    pub fn server_config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.server)
    }

    /// The TLS configuration for connecting to `expected_node`, or to any node of the cluster if that is `None`.
    pub fn client_config(&self, expected_node: Option<&str>) -> Arc<ClientConfig> {
        let verifier = MemberVerifier::new(&self.ca, &self.subject.cluster, expected_node, &self.expelled);
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("the provider has TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Verifier(verifier)))
            .with_client_auth_cert(vec![self.certificate.clone()], PrivateKeyDer::Pkcs8(self.key.clone_key()))
            .expect("the server's configuration has taken the same key");
        config.resumption = rustls::client::Resumption::disabled();
        // Nodes are identified by their certificates, not by DNS names.
        config.enable_sni = false;
        Arc::new(config)
    }
}

/// The peer's identity after the handshake; `None` if it presented no certificate.
pub fn peer(connection: &rustls::CommonState) -> Option<Subject> {
    let certificate = connection.peer_certificates()?.first()?;
    Some(Subject::of(certificate).expect("the handshake has checked it"))
}

/// Atomically writes a file with mode 0600, and creates or sets its directory to mode 0700.
///
/// # Errors
/// [`CredentialsError::File`].
pub fn write_private(folder: &Path, name: &str, content: &[u8]) -> Result<(), CredentialsError> {
    let path = folder.join(name);
    let write = || {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        fs::set_permissions(folder, fs::Permissions::from_mode(0o700))?;
        host::durable::sync_entry(folder)?;
        host::durable::replace(&path, content)
    };
    write().map_err(|source| CredentialsError::File { path: path.display().to_string(), source })
}

/// Verifies that the peer, client or server, is a member of the cluster.
#[derive(Debug)]
struct MemberVerifier {
    ca: CertificateDer<'static>,
    cluster: String,
    node: Option<String>,
    expelled: Expelled,
    algorithms: WebPkiSupportedAlgorithms,
}

/// Describes a handshake failure for an error message.
pub fn describe_handshake_error(error: &Error) -> String {
    use rustls::AlertDescription as Alert;
    match error {
        Error::InvalidCertificate(CertificateError::Other(reason)) => reason.0.to_string(),
        Error::AlertReceived(
            Alert::BadCertificate | Alert::CertificateUnknown | Alert::CertificateExpired | Alert::UnknownCA,
        ) => "the peer rejected the local node's certificate; see the peer's log for the reason".into(),
        other => other.to_string(),
    }
}

/// Why a certificate isn't accepted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Rejection {
    #[error(transparent)]
    Subject(#[from] SubjectError),
    #[error("the certificate of node {node} was not issued by this cluster's CA: {reason}")]
    Untrusted { node: String, reason: webpki::Error },
    #[error("the certificate of node {0} has expired; check the clocks of both machines")]
    Expired(String),
    #[error(
        "the certificate of node {0} is not valid yet; correct the clocks of both machines (timedatectl set-ntp true), \
         and the node renews it"
    )]
    NotYetValid(String),
    #[error("the certificate is for cluster {theirs}, not for cluster {own}")]
    OtherCluster { theirs: String, own: String },
    #[error("the certificate is for node {theirs}, not for node {expected}")]
    OtherNode { theirs: String, expected: String },
    #[error("node {0} was expelled from the cluster")]
    Expelled(String),
}

impl Rejection {
    /// Explains why the certificate of this node failed verification.
    pub(crate) fn of(node: String, reason: webpki::Error) -> Self {
        match reason {
            webpki::Error::CertExpired { .. } => Self::Expired(node),
            webpki::Error::CertNotValidYet { .. } => Self::NotYetValid(node),
            reason => Self::Untrusted { node, reason },
        }
    }
}

impl From<Rejection> for Error {
    fn from(refusal: Rejection) -> Self {
        CertificateError::Other(OtherError(Arc::new(refusal))).into()
    }
}

impl MemberVerifier {
    fn new(ca: &CertificateDer<'static>, cluster: &str, node: Option<&str>, expelled: &Expelled) -> Self {
        Self {
            ca: ca.clone(),
            cluster: cluster.to_owned(),
            node: node.map(Into::into),
            expelled: expelled.clone(),
            algorithms: provider().signature_verification_algorithms,
        }
    }
}

impl PeerVerifier for MemberVerifier {
    /// A machine without a certificate may request to join.
    const CLIENT_AUTH_MANDATORY: bool = false;

    fn verify_certificate(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        now: UnixTime,
        usage: KeyUsage,
    ) -> Result<(), Error> {
        let anchors = [webpki::anchor_from_trusted_cert(&self.ca).map_err(|_| CertificateError::UnknownIssuer)?];
        let parsed = EndEntityCert::try_from(certificate).map_err(|_| CertificateError::BadEncoding)?;
        let subject = Subject::of(certificate).map_err(Rejection::from)?;
        let verified = parsed.verify_for_usage(self.algorithms.all, &anchors, &[], now, usage, None, None);
        verified.map_err(|reason| Rejection::of(subject.node.clone(), reason))?;
        if subject.cluster != self.cluster {
            return Err(Rejection::OtherCluster { theirs: subject.cluster, own: self.cluster.clone() }.into());
        }
        if self.expelled.contains(&subject.key) {
            return Err(Rejection::Expelled(subject.node).into());
        }
        match &self.node {
            Some(expected) if *expected != subject.node => {
                Err(Rejection::OtherNode { theirs: subject.node, expected: expected.clone() }.into())
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;
