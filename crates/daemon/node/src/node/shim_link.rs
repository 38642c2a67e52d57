//! Hands connections between nodes over to a job's shim.
//!
//! The shim encrypts the connection itself, with a key that is passed along. A shim of release 0.1.0 can't, so it gets
//! a loopback connection to this daemon, which encrypts on its behalf. Jobs that were started before their cluster was
//! secured can therefore still migrate.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::path::Path;

use api::{Connection, DepartureRequest, Reply, ShimRequest, ShimStatus};
use identity::link::placeholder_server_name;
use identity::{Expelled, Fingerprint, LinkKey};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::registry::Registry;
use crate::peer::PeerStream;
use crate::task::{self, boxed};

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
    /// Duplicates the socket of a connection on which the response to the current request was the last message. The
    /// connecting side sends next, so neither daemon has read any of the shims' data.
    ///
    /// # Errors
    /// As dup(2).
    pub fn of(stream: &PeerStream) -> io::Result<Link> {
        let socket = stream.socket().as_fd().try_clone_to_owned()?.into();
        let node = stream.subject().map(|subject| subject.key);
        Ok(Link { socket, key: stream.link_key()?, node, is_client: matches!(stream, PeerStream::Client(_)) })
    }

    /// The key of the node at the other end, if it has a certificate.
    pub fn peer(&self) -> Option<Fingerprint> {
        self.node
    }

    /// The socket and its key, for a client of this daemon that uses the connection as a shim would.
    pub fn into_parts(self) -> (std::net::TcpStream, Option<LinkKey>) {
        (self.socket, self.key)
    }
}

/// Sends a request and `links` to the shim at this socket path, and returns the connection on which it responds. A link
/// is closed when its node is expelled.
///
/// # Errors
/// If the shim can't be reached.
#[boxed]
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
/// If the shim can't be reached.
pub async fn depart(
    shim: &Path,
    link: Link,
    request: impl FnOnce((Option<LinkKey>, Option<Fingerprint>)) -> DepartureRequest,
) -> io::Result<Connection> {
    let mut connection = Connection::connect(shim).await?;
    connection.send_with(&request((link.key, link.node)), &[link.socket.as_fd()]).await?;
    Ok(connection)
}

/// Whether the shim can encrypt links. An older shim closes the connection on the unknown request.
async fn can_encrypt(shim: &Path) -> io::Result<bool> {
    let mut connection = Connection::connect(shim).await?;
    let request = Box::new(ShimRequest::Status);
    connection.send(&ShimRequest::Encrypted { keys: Vec::new(), nodes: Vec::new(), request }).await?;
    Ok(matches!(connection.receive::<Reply<ShimStatus>>().await, Ok(Some(_))))
}

/// Encrypts a connection on behalf of a shim until `end` completes. Returns the socket for the shim.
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
    task::spawn(async move {
        let copy = async {
            if is_client {
                let mut link =
                    TlsConnector::from(key.client_config()).connect(placeholder_server_name(), socket).await?;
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

/// Tells all local shims to close their connections to the expelled nodes.
#[boxed]
pub async fn end_links(jobs: &Registry, expelled: Vec<Fingerprint>) {
    for job in jobs.all() {
        let ended = async {
            let mut shim = Connection::connect(&job.paths.socket()).await?;
            shim.send(&ShimRequest::EndLinks { nodes: expelled.clone() }).await?;
            shim.receive::<Reply<()>>().await
        };
        // Harmless: an exited shim has no connections, and this daemon relays those of a 0.1.0 shim.
        if let Err(error) = ended.await {
            tracing::debug!(job = job.label(), %error, "can't tell the shim to close its connections");
        }
    }
}
