//! Gets this machine its certificate, from the authority of its cluster.
//!
//! All this goes over connections on which this side shows no certificate: the other side answers nothing there but
//! requests for one ([`super::newcomers`]). So a node whose certificate has expired can renew it as well.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use api::{ApiError, ErrorKind, Reply};
use identity::authority::{Authority, NodeKey};
use identity::request::{Admission, CertificateRequest, Granted};
use identity::token::Token;
use identity::{Credentials, Fingerprint, joining};
use rustls::pki_types::ServerName;
use serde::de::DeserializeOwned;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::ids::random;
use crate::peer::client::{in_words, set_options};
use crate::peer::protocol::{self, Hello, MAGIC, PROTOCOL, PeerRequest, Welcome};
use crate::peer::trust::FOLDER;
use crate::peer::{PeerError, Peers, Trust};

/// How long a node may take to answer all that is asked here.
const LIMIT: Duration = Duration::from_secs(10);

/// How a machine gets its first certificate.
#[derive(Debug, Clone, Default)]
pub enum Enrolment {
    /// It needs none: its cluster is an open one, or it has a certificate.
    #[default]
    Open,
    /// It makes the authority of the new cluster.
    Authority,
    /// It has a token.
    Token(Token),
}

/// Makes a cluster's authority and, with that, this node's certificate. What is there already stays.
///
/// # Errors
/// When the state directory can't be read or written.
pub fn found(state: &Path, node: &str) -> anyhow::Result<()> {
    let folder = &state.join(FOLDER);
    if Credentials::load(folder)?.is_some() {
        return Ok(());
    }
    let authority = match Authority::load(folder)? {
        Some(authority) => authority,
        None => {
            let mut id = [0; 8];
            random(&mut id)?;
            let authority = Authority::create(&format!("{:016x}", u64::from_be_bytes(id)))?;
            authority.save(folder)?;
            authority
        }
    };
    Ok(authority.issue(node)?.save(folder)?)
}

/// Joins the cluster of the node at this address with a token: stores a certificate in the state directory.
///
/// # Errors
/// Why the cluster doesn't let this machine in.
pub async fn join_with_token(through: SocketAddr, node: &str, token: &Token, state: &Path) -> anyhow::Result<()> {
    let folder = &state.join(FOLDER);
    if let Some(there) = Credentials::load(folder)? {
        if there.node() == node && there.authority() == token.authority() {
            return Ok(());
        }
        bail!(
            "this machine has the certificate of node {} of cluster {} already; if it has left that cluster, remove {}",
            there.node(),
            there.cluster(),
            folder.display()
        );
    }
    // Kept until there is a certificate for it: should the answer get lost, the name belongs to this key.
    let key = NodeKey::keep(folder)?;
    let asked = CertificateRequest::new(node, &key, Some(token));
    request(through, token.authority(), &asked).await?.into_credentials(key)?.save(folder)?;
    NodeKey::forget(folder);
    Ok(())
}

/// Whether the node with this state directory has a certificate.
///
/// # Errors
/// When it is damaged.
pub fn has_certificate(state: &Path) -> anyhow::Result<bool> {
    Ok(Credentials::load(&state.join(FOLDER))?.is_some())
}

/// Asks the node at this address whether it lets this machine in without a token.
///
/// # Errors
/// When it doesn't, with what to do.
pub async fn check_admission(through: SocketAddr, node: &str, state: &Path) -> anyhow::Result<()> {
    match Peers::new(node, Trust::load(state)?).connect(through).await {
        Err(PeerError::Api(refusal)) => Err(refusal.into()),
        // The daemon will find out, and has the patience.
        _ => Ok(()),
    }
}

/// Makes a new certificate for the key of these credentials.
///
/// # Errors
/// Why the authority gives none.
pub async fn renew(through: SocketAddr, credentials: &Credentials) -> anyhow::Result<Credentials> {
    let key = NodeKey::of(credentials)?;
    let asked = CertificateRequest::new(credentials.node(), &key, None);
    Ok(request(through, credentials.authority(), &asked).await?.into_credentials(key)?)
}

/// Asks the node at this address for a certificate, or those to which it points.
async fn request(through: SocketAddr, authority: Fingerprint, asked: &CertificateRequest) -> anyhow::Result<Granted> {
    let question = PeerRequest::Certify(asked.clone());
    let others = match ask::<Admission>(through, authority, &asked.node, &question).await? {
        Admission::Granted(granted) => return Ok(granted),
        Admission::Elsewhere(others) => others,
    };
    let mut failure = anyhow::anyhow!("the node at {through} names no node with the authority's key");
    for other in others {
        match ask::<Admission>(other, authority, &asked.node, &question).await {
            Ok(Admission::Granted(granted)) => return Ok(granted),
            Ok(Admission::Elsewhere(_)) => {}
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Asks a node of this authority's cluster something as a machine without a certificate does.
///
/// # Errors
/// When it doesn't answer, or refuses.
pub async fn ask<T: DeserializeOwned>(
    peer: SocketAddr,
    authority: Fingerprint,
    node: &str,
    question: &PeerRequest,
) -> anyhow::Result<T> {
    let conversation = async {
        let socket = TcpStream::connect(peer).await?;
        set_options(&socket)?;
        let connector = TlsConnector::from(joining::client_config(authority));
        let mut stream = connector.connect(ServerName::from(peer.ip()), socket).await?;
        let (magic, node) = (MAGIC.to_owned(), node.to_owned());
        let hello = Hello { magic, protocol: PROTOCOL, cluster: None, node, jobs: Vec::new() };
        protocol::write(&mut stream, &hello).await?;
        let closed = || std::io::Error::from(std::io::ErrorKind::UnexpectedEof);
        if let Reply::Error(error) = protocol::read::<Reply<Welcome>>(&mut stream).await?.ok_or_else(closed)? {
            return Ok(Reply::Error(error));
        }
        protocol::write(&mut stream, question).await?;
        protocol::read::<Reply<T>>(&mut stream).await?.ok_or_else(closed)
    };
    match timeout(LIMIT, conversation).await {
        Ok(Ok(reply)) => Ok(Result::from(reply)?),
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::UnexpectedEof => {
            let message = format!("the node at {peer} ended the connection");
            Err(ApiError::new(ErrorKind::Unavailable, message)
                .hint("if its cluster takes any machine (`migd nodes` says so there), join without --token")
                .into())
        }
        Ok(Err(error)) => bail!("the node at {peer} can't be asked for a certificate: {}", in_words(&error)),
        Err(_) => Err(anyhow::anyhow!("nothing within {} s", LIMIT.as_secs()))
            .with_context(|| format!("the node at {peer} does not answer")),
    }
}
