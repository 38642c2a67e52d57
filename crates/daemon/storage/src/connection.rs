//! The connections over which files are sent to other nodes.

use std::io;
use std::net::TcpStream;

use api::{ApiError, ErrorKind, NodeAddress};
use daemon_node::node::shim_link::Link;
use daemon_node::peer::{Peers, Request};
use identity::LinkEnd;

/// Opens a blocking connection that `request` dedicates to files. Returns it with its socket.
///
/// # Errors
/// If the target doesn't respond.
pub async fn open(
    peers: &Peers,
    target: &NodeAddress,
    request: impl Request<Response = ()>,
) -> Result<(identity::Link<TcpStream>, TcpStream), ApiError> {
    let broken = |error: io::Error| {
        ApiError::new(ErrorKind::Unavailable, format!("the connection to node {} broke: {error}", target.name))
    };
    let mut connection = peers.connect(target.peer).await?;
    Result::from(connection.request_without_timeout(request).await.map_err(broken)?)?;
    let (socket, key) = Link::of(&connection.stream).map_err(broken)?.into_parts();
    drop(connection);
    socket.set_nonblocking(false).map_err(broken)?;
    Ok((LinkEnd::new(socket.try_clone().map_err(broken)?.into(), key).client(), socket))
}
