//! Hands connections between nodes over to a job's shim, which encrypts them with a key that is passed along.

use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use api::{Connection, Reply, ShimRequest};
use identity::{Fingerprint, LinkKey};

use super::registry::Registry;
use crate::peer::PeerStream;
use crate::task::boxed;

/// A connection to another node's shim.
#[derive(Debug)]
pub struct Link {
    socket: std::net::TcpStream,
    key: Option<LinkKey>,
    /// The node at the other end, if it has a certificate.
    node: Option<Fingerprint>,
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
        Ok(Link { socket, key: stream.link_key()?, node })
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

/// Sends a request and `links` to the shim at this socket path, and returns the connection on which it responds.
///
/// # Errors
/// If the shim can't be reached.
#[boxed]
pub async fn request(shim: &Path, request: ShimRequest, links: Vec<Link>) -> io::Result<Connection> {
    let keys = links.iter().map(|link| link.key.clone()).collect();
    let nodes = links.iter().map(|link| link.node).collect();
    let descriptors: Vec<_> = links.iter().map(|link| link.socket.as_fd()).collect();
    let mut connection = Connection::connect(shim).await?;
    connection.send_with(&request.encrypted(keys, nodes), &descriptors).await?;
    Ok(connection)
}

/// As [`request`], with one link. `request` gets the link's key and the node at its other end.
///
/// # Errors
/// If the shim can't be reached.
pub async fn depart(
    shim: &Path,
    link: Link,
    request: impl FnOnce((Option<LinkKey>, Option<Fingerprint>)) -> ShimRequest,
) -> io::Result<Connection> {
    let mut connection = Connection::connect(shim).await?;
    connection.send_with(&request((link.key, link.node)), &[link.socket.as_fd()]).await?;
    Ok(connection)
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
        // Harmless: an exited shim has no connections.
        if let Err(error) = ended.await {
            tracing::debug!(job = job.label(), %error, "can't tell the shim to close its connections");
        }
    }
}
