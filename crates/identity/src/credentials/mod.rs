//! A node's certificate and key, with the certificate of its cluster's authority.
//!
//! A certificate names its node by one URI, `migd://CLUSTER/NODE`, and nothing else. Both sides of a connection check
//! the other's in the same way: it is the authority's, in date, for this cluster, and its key isn't that of an expelled
//! node. Who connects to a certain node also checks the name.
//!
//! There is no TLS 1.2, and no resumption: a resumed session would skip the check for expelled nodes. Without tickets
//! the server also sends nothing on its own, so that a connection can be handed on after an answer.

use std::collections::HashSet;
use std::fmt;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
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

use crate::expiry::expiry;
use crate::provider::provider;
use crate::verifier::{PeerVerifier, Verifier};

#[doc(hidden)]
pub use crate::compat::in_credentials::*;

/// The file with a node's key, its certificate and the authority's, in this order. One file, so that it is replaced as
/// a whole.
const FILE: &str = "node.pem";
const KEY: &str = "PRIVATE KEY";
const CERTIFICATE: &str = "CERTIFICATE";
/// What begins the URI that names a node.
const SCHEME: &str = "migd://";

/// Why credentials are of no use.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// The file can't be read or written.
    #[error("{path}: {source}")]
    File {
        /// The file or folder.
        path: String,
        /// What failed.
        #[source]
        source: io::Error,
    },
    /// The file doesn't have what it should.
    #[error("{path}: {reason}")]
    Content {
        /// The file.
        path: String,
        /// What is wrong.
        reason: String,
    },
    /// A certificate isn't one of a node.
    #[error("{0}")]
    Certificate(#[from] SubjectError),
    /// The key isn't the certificate's, or of a kind that isn't supported.
    #[error("the key doesn't fit the certificate: {0}")]
    Key(#[source] Error),
}

/// The SHA-256 of a certificate, or of a public key (its SubjectPublicKeyInfo), in DER.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Fingerprint([u8; 32]);

impl Fingerprint {
    /// Of a certificate or a public key in DER.
    pub fn of(der: &[u8]) -> Self {
        let digest = ring::digest::digest(&ring::digest::SHA256, der);
        Self(digest.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }

    /// Its bytes.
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

    /// 64 hexadecimal digits; colons, as openssl prints them, don't matter.
    fn from_str(text: &str) -> Result<Self, String> {
        let digits: Option<Vec<u8>> =
            text.chars().filter(|c| *c != ':').map(|c| c.to_digit(16).and_then(|d| u8::try_from(d).ok())).collect();
        let bad = || format!("{text:?} is no fingerprint: 64 hexadecimal digits");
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

/// Whom a certificate is for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subject {
    /// The cluster's id.
    pub cluster: String,
    /// The node's name.
    pub node: String,
    /// The fingerprint of the node's public key. It stays when the certificate is renewed.
    pub key: Fingerprint,
}

/// Why a certificate isn't one of a node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SubjectError {
    /// It isn't a certificate.
    #[error("the certificate is damaged")]
    Damaged,
    /// It names no node, or several.
    #[error("the certificate doesn't name exactly one node")]
    Name,
}

impl Subject {
    /// The URI that names a node in its certificate.
    pub fn uri(cluster: &str, node: &str) -> String {
        format!("{SCHEME}{cluster}/{node}")
    }

    /// What a certificate says. This doesn't check whose certificate it is.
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

/// The keys of expelled nodes. Its clones are the same list, so that it can be replaced while connections are made.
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
        // The sender lives as long as `self`, so the only way out is the key.
        let _ = self.0.subscribe().wait_for(|keys| keys.contains(key)).await;
    }
}

/// A node's certificate, its key and the authority's certificate.
#[derive(Debug)]
pub struct Credentials {
    subject: Subject,
    not_after: SystemTime,
    certificate: CertificateDer<'static>,
    key: PrivatePkcs8KeyDer<'static>,
    authority: CertificateDer<'static>,
    expelled: Expelled,
    server: Arc<ServerConfig>,
}

impl Credentials {
    /// From a certificate, its key (PKCS #8) and the authority's certificate.
    ///
    /// # Errors
    /// When they don't belong together.
    pub fn new(
        certificate: CertificateDer<'static>,
        key: PrivatePkcs8KeyDer<'static>,
        authority: CertificateDer<'static>,
    ) -> Result<Self, CredentialsError> {
        Self::with_expelled(certificate, key, authority, Expelled::default())
    }

    fn with_expelled(
        certificate: CertificateDer<'static>,
        key: PrivatePkcs8KeyDer<'static>,
        authority: CertificateDer<'static>,
        expelled: Expelled,
    ) -> Result<Self, CredentialsError> {
        let subject = Subject::of(&certificate)?;
        let not_after = expiry(&certificate).ok_or(SubjectError::Damaged)?;
        let verifier = Member::new(&authority, &subject.cluster, None, &expelled);
        let mut server = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("the provider has TLS 1.3")
            .with_client_cert_verifier(Arc::new(Verifier(verifier)))
            // With the authority's certificate, so that a node that joins can compare its fingerprint.
            .with_single_cert(vec![certificate.clone(), authority.clone()], PrivateKeyDer::Pkcs8(key.clone_key()))
            .map_err(CredentialsError::Key)?;
        server.send_tls13_tickets = 0;
        Ok(Self { subject, not_after, certificate, key, authority, expelled, server: Arc::new(server) })
    }

    /// The same with another list of expelled nodes, as after a renewal.
    ///
    /// # Errors
    /// None that [`Credentials::new`] hasn't found.
    pub fn with_expelled_keys(self, expelled: Expelled) -> Result<Self, CredentialsError> {
        Self::with_expelled(self.certificate, self.key, self.authority, expelled)
    }

    /// Reads them from the folder `identity` of a state directory. `None` when there are none.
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
            [key, node, authority]
                if key.tag() == KEY && [node, authority].iter().all(|block| block.tag() == CERTIFICATE) =>
            {
                let certificate = |block: &pem::Pem| CertificateDer::from(block.contents().to_vec());
                let key = PrivatePkcs8KeyDer::from(key.contents().to_vec());
                Self::new(certificate(node), key, certificate(authority)).map(Some)
            }
            _ => Err(content("a key, the node's certificate and the authority's are expected".into())),
        }
    }

    /// Writes them into this folder, which only its owner can read. Earlier ones are replaced as a whole.
    ///
    /// # Errors
    /// [`CredentialsError::File`].
    pub fn save(&self, folder: &Path) -> Result<(), CredentialsError> {
        let blocks = [
            (KEY, self.key.secret_pkcs8_der()),
            (CERTIFICATE, self.certificate.as_ref()),
            (CERTIFICATE, self.authority.as_ref()),
        ];
        let blocks = blocks.map(|(tag, der)| pem::Pem::new(tag, der));
        let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
        write_private(folder, FILE, pem::encode_many_config(&blocks, config).as_bytes())
    }

    /// The node's name.
    pub fn node(&self) -> &str {
        &self.subject.node
    }

    /// The cluster's id.
    pub fn cluster(&self) -> &str {
        &self.subject.cluster
    }

    /// The fingerprint of the node's public key.
    pub fn key(&self) -> Fingerprint {
        self.subject.key
    }

    /// The fingerprint of the authority's certificate.
    pub fn ca_fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.authority)
    }

    /// When the certificate expires.
    pub fn not_after(&self) -> SystemTime {
        self.not_after
    }

    /// The list of expelled nodes, which every connection looks at.
    pub fn expelled(&self) -> &Expelled {
        &self.expelled
    }

    /// The node's certificate, in DER.
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// The authority's certificate, in DER.
    pub fn ca_certificate(&self) -> &CertificateDer<'static> {
        &self.authority
    }

    /// The node's private key, in PKCS #8.
    pub fn private_key(&self) -> &PrivatePkcs8KeyDer<'static> {
        &self.key
    }

    /// For connections from other nodes. A client without a certificate gets in too: it may only ask to join. So ask
    /// [`peer`] who it is.
    pub fn server_config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.server)
    }

    /// For connections to other nodes: to this one, or to any.
    pub fn client_config(&self, expected_node: Option<&str>) -> Arc<ClientConfig> {
        let verifier = Member::new(&self.authority, &self.subject.cluster, expected_node, &self.expelled);
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("the provider has TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Verifier(verifier)))
            .with_client_auth_cert(vec![self.certificate.clone()], PrivateKeyDer::Pkcs8(self.key.clone_key()))
            .expect("the server's configuration has taken the same key");
        config.resumption = rustls::client::Resumption::disabled();
        // Nodes are known by their certificates, not by names in the DNS.
        config.enable_sni = false;
        Arc::new(config)
    }
}

/// The node at the other side of a connection, after the handshake; `None` if it has shown no certificate.
pub fn peer(connection: &rustls::CommonState) -> Option<Subject> {
    let certificate = connection.peer_certificates()?.first()?;
    Some(Subject::of(certificate).expect("the handshake has checked it"))
}

/// Replaces a file that only its owner can read, in a folder that only its owner can open.
///
/// # Errors
/// [`CredentialsError::File`].
pub fn write_private(folder: &Path, name: &str, content: &[u8]) -> Result<(), CredentialsError> {
    let path = folder.join(name);
    let write = || {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        fs::set_permissions(folder, fs::Permissions::from_mode(0o700))?;
        let new = folder.join(format!(".{name}.new"));
        match fs::remove_file(&new) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(&new)?;
        file.write_all(content)?;
        file.sync_all()?;
        fs::rename(&new, &path)?;
        File::open(folder)?.sync_all()
    };
    write().map_err(|source| CredentialsError::File { path: path.display().to_string(), source })
}

/// Checks the other side's certificate, whichever side that is.
#[derive(Debug)]
struct Member {
    authority: CertificateDer<'static>,
    cluster: String,
    node: Option<String>,
    expelled: Expelled,
    algorithms: WebPkiSupportedAlgorithms,
}

/// Why a handshake failed, in words for people.
pub fn describe_handshake_error(error: &Error) -> String {
    use rustls::AlertDescription as Alert;
    match error {
        Error::InvalidCertificate(CertificateError::Other(reason)) => reason.0.to_string(),
        Error::AlertReceived(
            Alert::BadCertificate | Alert::CertificateUnknown | Alert::CertificateExpired | Alert::UnknownCA,
        ) => "it refuses this node's certificate; its log says why".into(),
        other => other.to_string(),
    }
}

/// Why a certificate isn't accepted.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error(transparent)]
    Subject(#[from] SubjectError),
    #[error("the certificate of node {node} is not from the authority of this cluster: {reason}")]
    Stranger { node: String, reason: webpki::Error },
    #[error("the certificate of node {0} has expired; is the time right on both machines?")]
    Expired(String),
    #[error("the certificate is for cluster {theirs}, this node belongs to cluster {own}")]
    OtherCluster { theirs: String, own: String },
    #[error("the certificate is for node {theirs}, not for node {expected}")]
    OtherNode { theirs: String, expected: String },
    #[error("node {0} was expelled from the cluster")]
    Expelled(String),
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        CertificateError::Other(OtherError(Arc::new(refusal))).into()
    }
}

impl Member {
    fn new(authority: &CertificateDer<'static>, cluster: &str, node: Option<&str>, expelled: &Expelled) -> Self {
        Self {
            authority: authority.clone(),
            cluster: cluster.to_owned(),
            node: node.map(Into::into),
            expelled: expelled.clone(),
            algorithms: provider().signature_verification_algorithms,
        }
    }
}

impl PeerVerifier for Member {
    /// A node without a certificate may ask to join.
    const CLIENT_AUTH_MANDATORY: bool = false;

    fn verify_certificate(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        now: UnixTime,
        usage: KeyUsage,
    ) -> Result<(), Error> {
        let anchors = [webpki::anchor_from_trusted_cert(&self.authority).map_err(|_| CertificateError::UnknownIssuer)?];
        let parsed = EndEntityCert::try_from(certificate).map_err(|_| CertificateError::BadEncoding)?;
        let subject = Subject::of(certificate).map_err(Refusal::from)?;
        let verified = parsed.verify_for_usage(self.algorithms.all, &anchors, &[], now, usage, None, None);
        match verified {
            Ok(_) => {}
            Err(webpki::Error::CertExpired { .. }) => return Err(Refusal::Expired(subject.node).into()),
            Err(reason) => return Err(Refusal::Stranger { node: subject.node, reason }.into()),
        }
        if subject.cluster != self.cluster {
            return Err(Refusal::OtherCluster { theirs: subject.cluster, own: self.cluster.clone() }.into());
        }
        if self.expelled.contains(&subject.key) {
            return Err(Refusal::Expelled(subject.node).into());
        }
        match &self.node {
            Some(expected) if *expected != subject.node => {
                Err(Refusal::OtherNode { theirs: subject.node, expected: expected.clone() }.into())
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;
