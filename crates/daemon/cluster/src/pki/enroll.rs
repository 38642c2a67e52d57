//! Obtains this machine's certificate from its cluster's CA.
//!
//! The connections carry no client certificate, and the other side accepts little but certificate requests on them
//! (`daemon::server::join_requests`). A node whose certificate has expired can therefore renew it too.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use api::{ApiError, ErrorKind, Reply};
use daemon_node::ids::random;
use daemon_node::peer::client::{describe_error, set_options};
use daemon_node::peer::protocol::{self, Hello, Welcome};
use daemon_node::peer::trust::IDENTITY_DIR;
use daemon_node::peer::{PeerError, Peers, Request, Trust, request};
use daemon_node::release::OutdatedNode;
use identity::ca::{CertificateAuthority, NodeKey};
use identity::request::{Admission, CertificateRequest, Granted};
use identity::token::Token;
use identity::{Credentials, Fingerprint, joining};
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// Timeout of a whole exchange with one node, including the connection setup.
const TIMEOUT: Duration = Duration::from_secs(10);

/// How a machine gets its first certificate.
#[derive(Debug, Clone, Default)]
pub enum Enrollment {
    /// No certificate is requested: the cluster is unsecured, or the machine already has one.
    #[default]
    Open,
    /// The machine creates a CA, if it creates a new cluster.
    NewCa,
    /// The machine presents a join token.
    Token(Token),
}

/// Whether the state directory has the key of a CA.
///
/// # Errors
/// If its file is unreadable.
pub fn has_ca(state: &Path) -> anyhow::Result<bool> {
    Ok(CertificateAuthority::load(&state.join(IDENTITY_DIR))?.is_some())
}

/// Creates a cluster's CA and issues this node's certificate. Existing files are kept.
///
/// # Errors
/// If the state directory can't be read or written.
pub fn create_ca(state: &Path, node: &str) -> anyhow::Result<()> {
    let dir = &state.join(IDENTITY_DIR);
    if Credentials::load(dir)?.is_some() {
        return Ok(());
    }
    let ca = match CertificateAuthority::load(dir)? {
        Some(ca) => ca,
        None => {
            let mut id = [0; 8];
            random(&mut id)?;
            let ca = CertificateAuthority::create(&format!("{:016x}", u64::from_be_bytes(id)))?;
            ca.save(dir)?;
            ca
        }
    };
    Ok(ca.issue(node)?.save(dir)?)
}

/// Uses a join token to obtain a certificate from the node at `through`, and saves it in the state directory.
///
/// # Errors
/// Why the cluster refuses this machine.
pub async fn join_with_token(through: SocketAddr, node: &str, token: &Token, state: &Path) -> anyhow::Result<()> {
    let dir = &state.join(IDENTITY_DIR);
    if let Some(there) = Credentials::load(dir)? {
        if there.node() == node && there.ca_fingerprint() == token.ca_fingerprint() {
            return Ok(());
        }
        bail!(
            "this machine already has the certificate of node {} of cluster {}; if it has left that cluster, \
             remove {}",
            there.node(),
            there.cluster(),
            dir.display()
        );
    }
    // Save the key first: if the response is lost, the name is already registered to this key.
    let key = NodeKey::load_or_generate(dir)?;
    let asked = CertificateRequest::new(node, &key, Some(token));
    request(through, token.ca_fingerprint(), &asked).await?.into_credentials(key)?.save(dir)?;
    NodeKey::remove(dir);
    Ok(())
}

/// Whether the node with this state directory has a certificate.
///
/// # Errors
/// If the certificate is corrupt.
pub fn has_certificate(state: &Path) -> anyhow::Result<bool> {
    Ok(Credentials::load(&state.join(IDENTITY_DIR))?.is_some())
}

/// Checks whether the node at `through` admits this machine without a join token.
///
/// # Errors
/// The refusal, with a remedy.
pub async fn check_admission(through: SocketAddr, node: &str, state: &Path) -> anyhow::Result<()> {
    match Peers::new(node, Trust::load(state)?).connect(through).await {
        Err(PeerError::Api(refusal)) => Err(refusal.into()),
        Err(PeerError::Outdated(refusal)) => Err(refusal.into()),
        // Ignore connection errors: the daemon retries them when it starts.
        _ => Ok(()),
    }
}

/// Obtains a new certificate for the key of these credentials.
///
/// # Errors
/// Why the CA refuses.
pub(crate) async fn renew(through: SocketAddr, credentials: &Credentials) -> anyhow::Result<Credentials> {
    let key = NodeKey::of(credentials)?;
    let asked = CertificateRequest::new(credentials.node(), &key, None);
    Ok(request(through, credentials.ca_fingerprint(), &asked).await?.into_credentials(key)?)
}

/// Requests a certificate from the node at `through`, and follows its redirection to the holders of the CA key.
async fn request(through: SocketAddr, ca: Fingerprint, asked: &CertificateRequest) -> anyhow::Result<Granted> {
    let request = request::Certify(asked.clone());
    let others = match request_anonymously(through, ca, &asked.node, &request).await? {
        Admission::Granted(granted) => return Ok(granted),
        Admission::Elsewhere(others) => others,
    };
    let mut failure = anyhow::anyhow!("the node at {through} knows no node that has the CA key");
    for other in others {
        match request_anonymously(other, ca, &asked.node, &request).await {
            Ok(Admission::Granted(granted)) => return Ok(granted),
            Ok(Admission::Elsewhere(_)) => {}
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Sends a request without a client certificate. The peer's certificate must come from the CA with fingerprint
/// `ca`.
///
/// # Errors
/// If the peer doesn't respond, or refuses.
pub async fn request_anonymously<Q: Request + Clone>(
    peer: SocketAddr,
    ca: Fingerprint,
    node: &str,
    request: &Q,
) -> anyhow::Result<Q::Response> {
    let conversation = async {
        let socket = TcpStream::connect(peer).await?;
        set_options(&socket)?;
        let connector = TlsConnector::from(joining::client_config(ca));
        let mut stream = connector.connect(ServerName::from(peer.ip()), socket).await?;
        protocol::write(&mut stream, &Hello::new(node, None, Vec::new())).await?;
        let closed = || std::io::Error::from(std::io::ErrorKind::UnexpectedEof);
        let welcome = match protocol::read::<Reply<Welcome>>(&mut stream).await?.ok_or_else(closed)? {
            Reply::Ok(welcome) => welcome,
            Reply::Error(error) => return Ok(Reply::Error(error)),
        };
        if let Err(refusal) = OutdatedNode::check(&welcome.node, &welcome.version) {
            return Ok(Reply::Error(PeerError::from(refusal).into()));
        }
        protocol::write(&mut stream, &request.clone().into()).await?;
        protocol::read::<Reply<Q::Response>>(&mut stream).await?.ok_or_else(closed)
    };
    match timeout(TIMEOUT, conversation).await {
        Ok(Ok(reply)) => Ok(Result::from(reply)?),
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::UnexpectedEof => {
            let message = format!("the node at {peer} closed the connection");
            Err(ApiError::new(ErrorKind::Unavailable, message)
                .hint("if its cluster is unsecured (`migd nodes` on that node shows a warning), join without --token")
                .into())
        }
        Ok(Err(error)) => bail!("can't request a certificate from the node at {peer}: {}", describe_error(&error)),
        Err(_) => Err(anyhow::anyhow!("no response within {} s", TIMEOUT.as_secs()))
            .with_context(|| format!("the node at {peer} does not respond")),
    }
}
