//! The cluster's authority: the key that says who belongs to the cluster.
//!
//! It is a file of the state directory, [`FILE`], on the node that made the cluster. Only a node that has this file can
//! let others in. It is all that has to be backed up, and any node that gets a copy can do the same.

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

/// The file with the authority's key and certificate, in the folder `identity` of a state directory.
pub const FILE: &str = "authority.pem";
/// The file with a key that has no certificate yet.
const KEY_FILE: &str = "key.pem";
/// How long a node's certificate is valid. A node renews it when a third of this time has passed, so the authority may
/// be away for the other two.
pub const CERTIFICATE_LIFETIME: Duration = Duration::from_hours(24 * 365);
/// How long the authority's own certificate is valid.
const AUTHORITY_VALID: Duration = Duration::from_hours(24 * 365 * 30);
/// The kind of all keys. Signing with the default of rcgen, the curve P-384, takes many times as long.
const KEYS: &SignatureAlgorithm = &rcgen::PKCS_ECDSA_P256_SHA256;
/// How far the clocks of nodes may be apart.
const CLOCKS: Duration = Duration::from_hours(24);
/// What the names of authorities begin with; the cluster's id follows.
const NAME: &str = "migd cluster ";

/// Why the authority can't be used.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    /// The file can't be read or written, or is damaged.
    #[error(transparent)]
    File(#[from] CredentialsError),
    /// The system gave no random numbers, or a name or a key can't stand in a certificate.
    #[error("can't make a certificate: {0}")]
    Certificate(#[from] rcgen::Error),
    /// Nodes have keys of one kind.
    #[error("the public key isn't one of the curve P-256")]
    Key,
}

/// The cluster's authority, with its key.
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

/// The key of a node that has no certificate for it yet.
pub struct NodeKey(KeyPair);

impl std::fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("NodeKey").field(&self.fingerprint()).finish()
    }
}

impl NodeKey {
    /// Makes a key.
    ///
    /// # Errors
    /// When the system gives no random numbers.
    pub fn generate() -> Result<NodeKey, CaError> {
        Ok(NodeKey(KeyPair::generate_for(KEYS)?))
    }

    /// The key in this folder, or a new one that is kept there. So a machine whose request was granted, and that didn't get
    /// the answer, asks again with the key that has its name.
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

    /// Removes the key in this folder, when it has a certificate, with which it is stored again.
    pub fn remove(folder: &Path) {
        // What is left does no harm: the next to join from here uses it.
        let _ = std::fs::remove_file(folder.join(KEY_FILE));
    }

    /// That of these credentials, for another certificate.
    ///
    /// # Errors
    /// When it is of a kind that authorities don't certify.
    pub fn of(credentials: &Credentials) -> Result<NodeKey, CaError> {
        Ok(NodeKey(KeyPair::try_from(credentials.private_key())?))
    }

    /// The public half: a SubjectPublicKeyInfo in DER.
    #[must_use]
    pub fn public(&self) -> Vec<u8> {
        self.0.subject_public_key_info()
    }

    /// That of the public half.
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.public())
    }

    /// The credentials of the node, with what the authority has made for this key.
    ///
    /// # Errors
    /// When the certificate is for another key.
    pub fn into_credentials(
        self,
        certificate: CertificateDer<'static>,
        authority: CertificateDer<'static>,
    ) -> Result<Credentials, CredentialsError> {
        Credentials::new(certificate, PrivatePkcs8KeyDer::from(self.0.serialize_der()), authority)
    }
}

/// A point of the curve P-256, as a node sends it.
struct NodePublicKey(Vec<u8>);

impl NodePublicKey {
    /// From a SubjectPublicKeyInfo in DER, which ends with the point.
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
        KEYS
    }
}

impl CertificateAuthority {
    /// Makes the authority of a cluster.
    ///
    /// # Errors
    /// [`CaError::Certificate`].
    pub fn create(cluster: &str) -> Result<CertificateAuthority, CaError> {
        let key = KeyPair::generate_for(KEYS)?;
        let params = own_parameters(cluster);
        let certificate = params.self_signed(&key)?.der().clone();
        Ok(CertificateAuthority { cluster: cluster.to_owned(), certificate, issuer: Issuer::new(params, key) })
    }

    /// Reads the authority from the folder `identity` of a state directory; `None` if it isn't there.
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
            Ok(authority) => Ok(Some(authority)),
            Err(reason) => {
                let reason = format!("the authority's file is damaged ({reason}); restore a copy of it");
                Err(CredentialsError::Content { path: path.display().to_string(), reason }.into())
            }
        }
    }

    /// Writes the file into this folder, which only its owner can read.
    ///
    /// # Errors
    /// [`CaError::File`].
    pub fn save(&self, folder: &Path) -> Result<(), CaError> {
        let certificate = pem::Pem::new("CERTIFICATE", self.certificate.as_ref());
        let line_end = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
        let text = self.issuer.key().serialize_pem() + &pem::encode_config(&certificate, line_end);
        Ok(write_private(folder, FILE, text.as_bytes())?)
    }

    /// The cluster's id.
    #[must_use]
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// The certificate by which nodes know the authority.
    #[must_use]
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// Signs a message, so that nodes know that it comes from somebody with this key ([`verify_signature`]).
    ///
    /// # Errors
    /// When the system gives no random numbers.
    pub fn sign(&self, message: &[u8]) -> Result<Vec<u8>, CaError> {
        Ok(self.issuer.key().sign(message)?)
    }

    /// Makes the credentials of a node, with a key that nobody else has seen: for the node that has the authority's.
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

    /// Makes a certificate for a node with this public key (a SubjectPublicKeyInfo in DER). It is of no use without the
    /// key's other half, so it can be given to anybody.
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
        let mut params = parameters(node, not_after);
        params.subject_alt_names = vec![SanType::URI(Subject::uri(&self.cluster, node).try_into()?)];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        Ok(params.signed_by(&NodePublicKey::from_der(key).ok_or(CaError::Key)?, &self.issuer)?.der().clone())
    }
}

/// Whether the authority with this certificate has signed the message.
pub fn verify_signature(authority: &CertificateDer<'_>, message: &[u8], signature: &[u8]) -> bool {
    let certificate = EndEntityCert::try_from(authority);
    certificate.is_ok_and(|it| it.verify_signature(webpki::ring::ECDSA_P256_SHA256, message, signature).is_ok())
}

/// Reads the text of the file.
fn parse(text: &str) -> Result<CertificateAuthority, String> {
    let words = |error: &dyn std::fmt::Display| error.to_string();
    let key = KeyPair::from_pem(text).map_err(|error| words(&error))?;
    let certificate = CertificateDer::from_pem_slice(text.as_bytes()).map_err(|error| words(&error))?;
    let parsed = EndEntityCert::try_from(&certificate).map_err(|error| words(&error))?;
    if parsed.subject_public_key_info().as_ref() != key.subject_public_key_info() {
        return Err("the key is another than the certificate's".into());
    }
    // The subject is this name alone, which ends it.
    let subject = String::from_utf8_lossy(parsed.subject());
    let (_, cluster) = subject.split_once(NAME).ok_or("the certificate names no cluster")?;
    let issuer = Issuer::new(own_parameters(cluster), key);
    Ok(CertificateAuthority { cluster: cluster.to_owned(), issuer, certificate: certificate.clone() })
}

/// What the authority's own certificate says.
fn own_parameters(cluster: &str) -> CertificateParams {
    let mut params = parameters(&format!("{NAME}{cluster}"), SystemTime::now() + AUTHORITY_VALID);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

fn parameters(name: &str, not_after: SystemTime) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = (SystemTime::now().min(not_after) - CLOCKS).into();
    params.not_after = not_after.into();
    params
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_names_one_node_and_fits_one_key() {
        let authority = CertificateAuthority::create("c1").unwrap();
        let credentials = authority.issue("Node_1.x").unwrap();
        assert_eq!((credentials.cluster(), credentials.node()), ("c1", "Node_1.x"));
        let other = NodeKey::generate().unwrap();
        assert!(other.into_credentials(credentials.certificate().clone(), authority.certificate().clone()).is_err());
        assert!(authority.certify("a", b"no key").is_err());
    }

    #[test]
    fn a_signature_is_one_authoritys_and_one_messages() {
        let (authority, other) =
            (CertificateAuthority::create("c1").unwrap(), CertificateAuthority::create("c1").unwrap());
        let signature = authority.sign(b"true").unwrap();
        assert!(verify_signature(authority.certificate(), b"true", &signature));
        assert!(!verify_signature(authority.certificate(), b"false", &signature));
        assert!(!verify_signature(other.certificate(), b"true", &signature));
        assert!(!verify_signature(authority.certificate(), b"true", b""));
    }

    #[test]
    fn the_authority_is_one_file() {
        let folder = tempfile::tempdir().unwrap();
        assert!(CertificateAuthority::load(folder.path()).unwrap().is_none());
        let authority = CertificateAuthority::create("c1").unwrap();
        authority.save(folder.path()).unwrap();
        let again = CertificateAuthority::load(folder.path()).unwrap().unwrap();
        assert_eq!((again.cluster(), again.certificate()), ("c1", authority.certificate()));
        assert_eq!(again.issue("a").unwrap().ca_fingerprint(), Fingerprint::of(authority.certificate()));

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
