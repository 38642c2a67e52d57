//! Gives connections between nodes to a job's shim.
//!
//! A shim encrypts them itself, with the key that comes along. A shim of the first release can't: it gets a connection to
//! this daemon, which encrypts for it. So jobs that were started before their cluster had certificates can still move.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::path::Path;

use api::{Connection, DepartureRequest, Reply, ShimRequest, ShimStatus};
use identity::link::nobody;
use identity::{Expelled, Fingerprint, LinkKey};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::jobs::registry::Registry;
use crate::peer::PeerStream;

/// A connection to another node's shim.
#[derive(Debug)]
pub struct Link {
    socket: std::net::TcpStream,
    key: Option<LinkKey>,
    /// The node at the other end, if it has a certificate.
    node: Option<Fingerprint>,
    /// Whether this node opened it.
    is_client: bool,
}

impl Link {
    /// The socket of a connection whose last message is the answer to the present request. The side that opened the
    /// connection speaks next, so neither daemon has read anything of what the shims say.
    ///
    /// # Errors
    /// As dup(2).
    pub fn of(stream: &PeerStream) -> io::Result<Link> {
        let socket = stream.socket().as_fd().try_clone_to_owned()?.into();
        let node = stream.subject().map(|subject| subject.key);
        Ok(Link { socket, key: stream.link_key()?, node, is_client: matches!(stream, PeerStream::Client(_)) })
    }

    /// The socket and its key, for a client of this daemon that uses the connection as a shim would.
    pub fn into_parts(self) -> (std::net::TcpStream, Option<LinkKey>) {
        (self.socket, self.key)
    }
}

/// Sends a request with connections to the shim that listens at this path, and returns the connection on which it
/// answers. The connections end when their nodes are expelled.
///
/// # Errors
/// When the shim can't be reached.
pub async fn request(
    shim: &Path,
    request: ShimRequest,
    mut links: Vec<Link>,
    expelled: &Expelled,
) -> io::Result<Connection> {
    if links.iter().any(|link| link.key.is_some()) && !can_encrypt(shim).await? {
        for link in &mut links {
            if let (Some(key), Some(node)) = (link.key.take(), link.node.take()) {
                let socket = link.socket.try_clone()?;
                let expelled = expelled.clone();
                link.socket = relay(socket, key, link.is_client, async move { expelled.wait_for(&node).await }).await?;
            }
        }
    }
    let keys = links.iter().map(|link| link.key.clone()).collect();
    let nodes = links.iter().map(|link| link.node).collect();
    let descriptors: Vec<_> = links.iter().map(|link| link.socket.as_fd()).collect();
    let mut connection = Connection::connect(shim).await?;
    connection.send_with(&request.encrypted(keys, nodes), &descriptors).await?;
    Ok(connection)
}

/// As [`request`], for a shim of this release. `request` gets the link's key and the node at its other end.
///
/// # Errors
/// When the shim can't be reached.
pub async fn depart(
    shim: &Path,
    link: Link,
    request: impl FnOnce((Option<LinkKey>, Option<Fingerprint>)) -> DepartureRequest,
) -> io::Result<Connection> {
    let mut connection = Connection::connect(shim).await?;
    connection.send_with(&request((link.key, link.node)), &[link.socket.as_fd()]).await?;
    Ok(connection)
}

/// A shim that doesn't know the request closes the connection.
async fn can_encrypt(shim: &Path) -> io::Result<bool> {
    let mut connection = Connection::connect(shim).await?;
    let request = Box::new(ShimRequest::Status);
    connection.send(&ShimRequest::Encrypted { keys: Vec::new(), nodes: Vec::new(), request }).await?;
    Ok(matches!(connection.receive::<Reply<ShimStatus>>().await, Ok(Some(_))))
}

/// Encrypts for a shim until `end`; returns the shim's end.
async fn relay(
    socket: std::net::TcpStream,
    key: LinkKey,
    is_client: bool,
    end: impl Future<Output = ()> + Send + 'static,
) -> io::Result<std::net::TcpStream> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let theirs = TcpStream::connect(listener.local_addr()?).await?;
    let mut ours = loop {
        // Any local process could connect to this port.
        let (stream, from) = listener.accept().await?;
        if from == theirs.local_addr()? {
            break stream;
        }
    };
    ours.set_nodelay(true)?;
    let socket = TcpStream::from_std(socket)?;
    tokio::spawn(async move {
        let copy = async {
            if is_client {
                let mut link = TlsConnector::from(key.client_config()).connect(nobody(), socket).await?;
                copy_bidirectional(&mut ours, &mut link).await
            } else {
                let mut link = TlsAcceptor::from(key.server_config()).accept(socket).await?;
                copy_bidirectional(&mut ours, &mut link).await
            }
        };
        tokio::select! {
            copied = copy => tracing::debug!(?copied, "a connection that this daemon encrypted for a shim has ended"),
            () = end => {}
        }
    });
    theirs.into_std()
}

/// Has the shims of this node end their connections to nodes that were expelled.
pub async fn end_links(jobs: &Registry, expelled: Vec<Fingerprint>) {
    for job in jobs.all() {
        let ended = async {
            let mut shim = Connection::connect(&job.paths.socket()).await?;
            shim.send(&ShimRequest::EndLinks { nodes: expelled.clone() }).await?;
            shim.receive::<Reply<()>>().await
        };
        // A shim that has ended has no connections, and for one of the first release this daemon encrypts.
        if let Err(error) = ended.await {
            tracing::debug!(job = job.label(), %error, "the shim ends no connections");
        }
    }
}
