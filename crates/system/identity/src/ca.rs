//! The cluster's certificate ca (CA), which issues node certificates.
//!
//! The CA is one file, [`FILE`], in the state directory of the node that created the cluster. Only a node with this
//! file can admit other nodes. A copy of the file is a complete backup of the CA, and works on any node.

use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData, SanType, SignatureAlgorithm, SigningKey,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use webpki::EndEntityCert;

use crate::credentials::{Credentials, CredentialsError, Fingerprint, Subject, write_private};

/// The file with the CA's key and certificate, in the `identity` subdirectory of a state directory.
pub const FILE: &str = "authority.pem";
/// The file with a node key that has no certificate yet.
const KEY_FILE: &str = "key.pem";
/// How long a node's certificate is valid. A node renews it after a third of this time, so the CA may be unreachable
/// for the remaining two thirds.
pub const CERTIFICATE_LIFETIME: Duration = Duration::from_hours(24 * 365);
const CA_LIFETIME: Duration = Duration::from_hours(24 * 365 * 30);
/// The algorithm of all keys. Signing with rcgen's default curve, P-384, is many times slower.
const KEY_ALGORITHM: &SignatureAlgorithm = &rcgen::PKCS_ECDSA_P256_SHA256;
/// The clock skew between nodes that certificates tolerate.
const MAX_CLOCK_SKEW: Duration = Duration::from_hours(24);
/// Prefix of the CA's common name; the cluster ID follows.
const NAME: &str = "migd cluster ";

/// An error in a CA operation.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    /// The file can't be read or written, or is damaged.
    #[error(transparent)]
    File(#[from] CredentialsError),
    /// The random number generator failed, or a name or key can't be encoded in a certificate.
    #[error("can't create a certificate: {0}")]
    Certificate(#[from] rcgen::Error),
    /// The node's public key is not a P-256 key.
    #[error("the public key is not a P-256 key")]
    Key,
}

/// The cluster's CA, including its private key.
pub struct CertificateAuthority {
    cluster: String,
    certificate: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
}

impl std::fmt::Debug for CertificateAuthority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CertificateAuthority").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

/// A node's key pair, for which a certificate is to be requested.
pub struct NodeKey(KeyPair);

impl std::fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("NodeKey").field(&self.fingerprint()).finish()
    }
}

impl NodeKey {
    /// Generates a key.
    ///
    /// # Errors
    /// The random number generator failed.
    pub fn generate() -> Result<NodeKey, CaError> {
        Ok(NodeKey(KeyPair::generate_for(KEY_ALGORITHM)?))
    }

    /// Loads the key from `folder`, or generates one and saves it there. A machine that missed the response to a
    /// granted join request thus retries with the key that its name is already bound to.
    ///
    /// # Errors
    /// When the file can't be read or written.
    pub fn load_or_generate(folder: &Path) -> Result<NodeKey, CaError> {
        let kept = std::fs::read_to_string(folder.join(KEY_FILE)).ok();
        if let Some(key) = kept.and_then(|text| KeyPair::from_pem(&text).ok()) {
            return Ok(NodeKey(key));
        }
        let key = NodeKey::generate()?;
        write_private(folder, KEY_FILE, key.0.serialize_pem().as_bytes())?;
        Ok(key)
    }

    /// Removes the key file from `folder`. Call this once the key has been saved together with its certificate.
    pub fn remove(folder: &Path) {
        // A leftover file is harmless: the next join from this state directory reuses the key.
        let _ = std::fs::remove_file(folder.join(KEY_FILE));
    }

    /// The key of existing credentials, for renewing their certificate.
    ///
    /// # Errors
    /// The key's algorithm is not supported.
    pub fn of(credentials: &Credentials) -> Result<NodeKey, CaError> {
        Ok(NodeKey(KeyPair::try_from(credentials.private_key())?))
    }

    /// The public key, as a SubjectPublicKeyInfo in DER.
    #[must_use]
    pub fn public(&self) -> Vec<u8> {
        self.0.subject_public_key_info()
    }

    /// The fingerprint of the public key.
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.public())
    }

    /// Combines the key with the certificate that the CA has issued for it.
    ///
    /// # Errors
    /// When the certificate is for another key.
    pub fn into_credentials(
        self,
        certificate: CertificateDer<'static>,
        ca: CertificateDer<'static>,
    ) -> Result<Credentials, CredentialsError> {
        Credentials::new(certificate, PrivatePkcs8KeyDer::from(self.0.serialize_der()), ca)
    }
}

/// A node's public key: an uncompressed P-256 point.
struct NodePublicKey(Vec<u8>);

impl NodePublicKey {
    /// Parses a SubjectPublicKeyInfo in DER, whose last 65 bytes are the point.
    fn from_der(der: &[u8]) -> Option<Self> {
        let key = Self(der.last_chunk::<65>()?.to_vec());
        (key.subject_public_key_info() == der).then_some(key)
    }
}

impl PublicKeyData for NodePublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        KEY_ALGORITHM
    }
}

impl CertificateAuthority {
    /// Creates a CA for a cluster.
    ///
    /// # Errors
    /// [`CaError::Certificate`].
    pub fn create(cluster: &str) -> Result<CertificateAuthority, CaError> {
        let key = KeyPair::generate_for(KEY_ALGORITHM)?;
        let params = ca_parameters(cluster);
        let certificate = params.self_signed(&key)?.der().clone();
        Ok(CertificateAuthority { cluster: cluster.to_owned(), certificate, issuer: Issuer::new(params, key) })
    }

    /// Loads the CA from the `identity` subdirectory of a state directory; `None` if the file doesn't exist.
    ///
    /// # Errors
    /// When the file can't be read, or is damaged.
    pub fn load(folder: &Path) -> Result<Option<CertificateAuthority>, CaError> {
        let path = folder.join(FILE);
        let text = match std::fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(CredentialsError::File { path: path.display().to_string(), source }.into()),
        };
        match parse(&text) {
            Ok(ca) => Ok(Some(ca)),
            Err(reason) => {
                let reason = format!("the CA file is damaged ({reason}); restore it from a backup");
                Err(CredentialsError::Content { path: path.display().to_string(), reason }.into())
            }
        }
    }

    /// Saves the CA in `folder`, readable only by the file's owner.
    ///
    /// # Errors
    /// [`CaError::File`].
    pub fn save(&self, folder: &Path) -> Result<(), CaError> {
        let certificate = pem::Pem::new("CERTIFICATE", self.certificate.as_ref());
        let line_end = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
        let text = self.issuer.key().serialize_pem() + &pem::encode_config(&certificate, line_end);
        Ok(write_private(folder, FILE, text.as_bytes())?)
    }

    /// The cluster ID.
    #[must_use]
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// The CA certificate.
    #[must_use]
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// Signs a message with the CA key. Nodes check it with [`verify_signature`].
    ///
    /// # Errors
    /// The random number generator failed.
    pub fn sign(&self, message: &[u8]) -> Result<Vec<u8>, CaError> {
        Ok(self.issuer.key().sign(message)?)
    }

    /// Generates a key and issues its certificate. Used for the node that holds the CA itself.
    ///
    /// # Errors
    /// [`CaError::Certificate`].
    pub fn issue(&self, node: &str) -> Result<Credentials, CaError> {
        self.issue_until(node, SystemTime::now() + CERTIFICATE_LIFETIME)
    }

    /// As [`CertificateAuthority::issue`], with a certificate that expires at this time.
    ///
    /// # Errors
    /// As [`CertificateAuthority::issue`].
    pub fn issue_until(&self, node: &str, not_after: SystemTime) -> Result<Credentials, CaError> {
        let key = NodeKey::generate()?;
        let certificate = self.certify_until(node, &key.public(), not_after)?;
        Ok(key.into_credentials(certificate, self.certificate.clone())?)
    }

    /// Issues a node certificate for a public key (a SubjectPublicKeyInfo in DER). The certificate is useless without
    /// the private key, so it need not be kept secret.
    ///
    /// # Errors
    /// [`CaError::Certificate`].
    pub fn certify(&self, node: &str, key: &[u8]) -> Result<CertificateDer<'static>, CaError> {
        self.certify_until(node, key, SystemTime::now() + CERTIFICATE_LIFETIME)
    }

    /// As [`CertificateAuthority::certify`], with a certificate that expires at this time.
    ///
    /// # Errors
    /// As [`CertificateAuthority::certify`].
    pub fn certify_until(
        &self,
        node: &str,
        key: &[u8],
        not_after: SystemTime,
    ) -> Result<CertificateDer<'static>, CaError> {
        self.certify_with(node, key, parameters(node, not_after))
    }

    /// As [`CertificateAuthority::certify`], with a certificate that becomes valid at this time.
    ///
    /// # Errors
    /// As [`CertificateAuthority::certify`].
    pub fn certify_from(&self, node: &str, key: &[u8], start: SystemTime) -> Result<CertificateDer<'static>, CaError> {
        let mut params = parameters(node, start + CERTIFICATE_LIFETIME);
        params.not_before = start.into();
        self.certify_with(node, key, params)
    }

    fn certify_with(
        &self,
        node: &str,
        key: &[u8],
        mut params: CertificateParams,
    ) -> Result<CertificateDer<'static>, CaError> {
        params.subject_alt_names = vec![SanType::URI(Subject::uri(&self.cluster, node).try_into()?)];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        Ok(params.signed_by(&NodePublicKey::from_der(key).ok_or(CaError::Key)?, &self.issuer)?.der().clone())
    }
}

/// Whether the CA with this certificate has signed the message.
pub fn verify_signature(ca: &CertificateDer<'_>, message: &[u8], signature: &[u8]) -> bool {
    let certificate = EndEntityCert::try_from(ca);
    certificate.is_ok_and(|it| it.verify_signature(webpki::ring::ECDSA_P256_SHA256, message, signature).is_ok())
}

/// Parses the content of [`FILE`].
fn parse(text: &str) -> Result<CertificateAuthority, String> {
    let describe = |error: &dyn std::fmt::Display| error.to_string();
    let key = KeyPair::from_pem(text).map_err(|error| describe(&error))?;
    let certificate = CertificateDer::from_pem_slice(text.as_bytes()).map_err(|error| describe(&error))?;
    let parsed = EndEntityCert::try_from(&certificate).map_err(|error| describe(&error))?;
    if parsed.subject_public_key_info().as_ref() != key.subject_public_key_info() {
        return Err("the key doesn't match the certificate".into());
    }
    // The common name is the subject's only attribute, so it extends to the end of the encoding.
    let subject = String::from_utf8_lossy(parsed.subject());
    let (_, cluster) = subject.split_once(NAME).ok_or("the certificate names no cluster")?;
    let issuer = Issuer::new(ca_parameters(cluster), key);
    Ok(CertificateAuthority { cluster: cluster.to_owned(), issuer, certificate: certificate.clone() })
}

/// The parameters of the CA certificate.
fn ca_parameters(cluster: &str) -> CertificateParams {
    let mut params = parameters(&format!("{NAME}{cluster}"), SystemTime::now() + CA_LIFETIME);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

fn parameters(name: &str, not_after: SystemTime) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = (SystemTime::now().min(not_after) - MAX_CLOCK_SKEW).into();
    params.not_after = not_after.into();
    params
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_names_one_node_and_matches_one_key() {
        let ca = CertificateAuthority::create("c1").unwrap();
        let credentials = ca.issue("Node_1.x").unwrap();
        assert_eq!((credentials.cluster(), credentials.node()), ("c1", "Node_1.x"));
        let other = NodeKey::generate().unwrap();
        assert!(other.into_credentials(credentials.certificate().clone(), ca.certificate().clone()).is_err());
        assert!(ca.certify("a", b"no key").is_err());
    }

    #[test]
    fn a_signature_is_valid_for_one_ca_and_one_message() {
        let (ca, other) = (CertificateAuthority::create("c1").unwrap(), CertificateAuthority::create("c1").unwrap());
        let signature = ca.sign(b"true").unwrap();
        assert!(verify_signature(ca.certificate(), b"true", &signature));
        assert!(!verify_signature(ca.certificate(), b"false", &signature));
        assert!(!verify_signature(other.certificate(), b"true", &signature));
        assert!(!verify_signature(ca.certificate(), b"true", b""));
    }

    #[test]
    fn the_ca_is_saved_and_loaded_as_one_file() {
        let folder = tempfile::tempdir().unwrap();
        assert!(CertificateAuthority::load(folder.path()).unwrap().is_none());
        let ca = CertificateAuthority::create("c1").unwrap();
        ca.save(folder.path()).unwrap();
        let again = CertificateAuthority::load(folder.path()).unwrap().unwrap();
        assert_eq!((again.cluster(), again.certificate()), ("c1", ca.certificate()));
        assert_eq!(again.issue("a").unwrap().ca_fingerprint(), Fingerprint::of(ca.certificate()));

        let file = folder.path().join(FILE);
        let whole = std::fs::read_to_string(&file).unwrap();
        CertificateAuthority::create("c1").unwrap().save(folder.path()).unwrap();
        let other = std::fs::read_to_string(&file).unwrap();
        let key = |text: &str| text[..text.find("-----BEGIN CERTIFICATE").unwrap()].to_owned();
        for bad in ["", &whole[..whole.len() / 2], &whole.replacen(&key(&whole), &key(&other), 1)] {
            std::fs::write(&file, bad).unwrap();
            let error = CertificateAuthority::load(folder.path()).unwrap_err().to_string();
            assert!(error.contains("damaged"), "{error}");
        }
    }
}
